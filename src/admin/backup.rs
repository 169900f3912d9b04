//! What `stria backup` asks a running server: not to reuse space that comes free during the backup (quarantine), and
//! which parts of the volumes have to be copied.
//!
//! Invariant: all cores have a quarantine before any core says what has to be copied of its volumes; a backup that
//! fails to begin leaves none behind. No data of clients leaves by this port: the command reads the volumes itself.
//! Runs on the control thread.

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use stria_http::base64;
use stria_store::{BackupHoldError, VolumeImage};

use super::TEXT;
use crate::{
    context::cores::{Cores, QuarantineStep},
    datadir::random_uuid,
};

/// The answer to `POST /backup`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Begun {
    /// The number of the backup, to renew and end it with.
    pub id: u64,
    /// What the backup has to copy of each volume (its image).
    pub volumes: Vec<Image>,
}

/// A [`VolumeImage`] as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Image {
    volume: u16,
    bytes: u64,
    /// The copies of superblock and device map, each as its offset in the volume, bytes, and its content in base64.
    header: Vec<(u64, String)>,
    ranges: Vec<(u64, u64)>,
}

impl From<&VolumeImage> for Image {
    fn from(image: &VolumeImage) -> Self {
        let header = image.header.iter().map(|(at, bytes)| (*at, base64::encode(bytes))).collect();
        Self { volume: image.volume.0, bytes: image.bytes, header, ranges: image.ranges.clone() }
    }
}

impl Image {
    /// Converts the JSON back into an image of a volume; `None` when it is malformed.
    #[must_use]
    pub fn decode(self) -> Option<VolumeImage> {
        let decode = |(at, text): &(u64, String)| Some((*at, base64::decode(text.as_bytes())?));
        let header = self.header.iter().map(decode).collect::<Option<_>>()?;
        let volume = stria_base::VolumeId(self.volume);
        Some(VolumeImage { volume, bytes: self.bytes, header, ranges: self.ranges })
    }
}

fn refused(why: BackupHoldError) -> (StatusCode, &'static str, String) {
    let status = match why {
        // The server is still starting. `stria backup` repeats its request after this status.
        BackupHoldError::Starting => StatusCode::SERVICE_UNAVAILABLE,
        BackupHoldError::Busy | BackupHoldError::VolumeMissing => StatusCode::CONFLICT,
        BackupHoldError::Ended => StatusCode::GONE,
    };
    (status, TEXT, why.to_string())
}

/// Answers `POST /backup`: every core has a quarantine from now on.
pub async fn begin(cores: &Cores) -> (StatusCode, &'static str, String) {
    let id = random_uuid() as u64;
    if let Err(why) = cores.quarantine(QuarantineStep::Begin, id).await {
        // Cores that have begun a quarantine end it. The others answer that they have none, and this error does not
        // matter.
        let _ = cores.quarantine(QuarantineStep::End, id).await;
        return refused(why);
    }
    tracing::info!("a backup begins: space that comes free is not used again until it ends");
    let volumes = cores.images().await.iter().map(Image::from).collect();
    let text = serde_json::to_string(&Begun { id, volumes }).expect("numbers and texts encode");
    (StatusCode::OK, "application/json", text)
}

/// Answers `POST /backup/renew?id=...` and `POST /backup/end?id=...`.
pub async fn go_on(
    cores: &Cores,
    step: QuarantineStep,
    query: Option<&str>,
) -> (StatusCode, &'static str, String) {
    let Some(id) = query.and_then(|query| query.strip_prefix("id=")?.parse().ok()) else {
        return (
            StatusCode::BAD_REQUEST,
            TEXT,
            "give the id that POST /backup answered: ?id=...\n".to_owned(),
        );
    };
    match cores.quarantine(step, id).await {
        Ok(()) => (StatusCode::OK, TEXT, "nothing was given out again until now\n".to_owned()),
        Err(why) => refused(why),
    }
}
