//! The server side of `stria backup`: a backup hold, which prevents reuse of freed space, and the
//! list of volume ranges to copy.
//!
//! All cores have the hold before any core reports its ranges. A backup that fails to begin leaves
//! no hold behind. No object data passes through this port: the command reads the volumes itself.
//! Runs on the control thread.

use axum::{
    extract::State,
    http::{StatusCode, Uri},
    response::Response,
};
use serde::{Deserialize, Serialize};
use stria_datadir::random_uuid;
use stria_http::base64;
use stria_store::{BackupHoldError, VolumeImage};

use super::{Shared, json, text};
use crate::context::cores::{BackupHoldStep, Cores};

/// The response to `POST /backup`.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupStarted {
    /// The id with which the hold is renewed and ended.
    pub id: u64,
    /// The ranges to copy from each volume.
    pub volumes: Vec<Image>,
}

/// A [`VolumeImage`] as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Image {
    volume: u16,
    bytes: u64,
    /// The copies of superblock and device map, each as its offset in the volume, bytes, and its
    /// content in base64.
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

fn refused(why: BackupHoldError) -> Response {
    let status = match why {
        // The server is still starting. `stria backup` repeats its request after this status.
        BackupHoldError::Starting => StatusCode::SERVICE_UNAVAILABLE,
        BackupHoldError::Busy | BackupHoldError::VolumeMissing | BackupHoldError::CodedBodies => {
            StatusCode::CONFLICT
        }
        BackupHoldError::Ended => StatusCode::GONE,
    };
    text(status, &why.to_string())
}

/// Handles `POST /backup`: begins a backup hold on every core.
pub(super) async fn begin(State(state): Shared) -> Response {
    let cores = &state.queries.cores;
    let id = random_uuid() as u64;
    if let Err(why) = cores.backup_hold(BackupHoldStep::Begin, id).await {
        // Roll back. Cores without a hold return an error, which does not matter.
        let _ = cores.backup_hold(BackupHoldStep::End, id).await;
        return refused(why);
    }
    tracing::info!("backup started; freed space is not reused until it ends");
    let volumes = cores.images().await.iter().map(Image::from).collect();
    json(StatusCode::OK, &BackupStarted { id, volumes })
}

/// Handles `POST /backup/renew?id=ID`.
pub(super) async fn renew(State(state): Shared, uri: Uri) -> Response {
    update_hold(&state.queries.cores, BackupHoldStep::Renew, &uri).await
}

/// Handles `POST /backup/end?id=ID`.
pub(super) async fn end(State(state): Shared, uri: Uri) -> Response {
    update_hold(&state.queries.cores, BackupHoldStep::End, &uri).await
}

async fn update_hold(cores: &Cores, step: BackupHoldStep, uri: &Uri) -> Response {
    let Some(id) = uri.query().and_then(|query| query.strip_prefix("id=")?.parse().ok()) else {
        return text(StatusCode::BAD_REQUEST, "expected ?id=ID, with the id that POST /backup returned");
    };
    match cores.backup_hold(step, id).await {
        Ok(()) => text(StatusCode::OK, "the backup hold was not interrupted"),
        Err(why) => refused(why),
    }
}
