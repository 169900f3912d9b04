//! The ranges of a running store's volumes that `stria backup` copies.

use serde::{Deserialize, Serialize};
use stria_http::base64;
use stria_store::VolumeImage;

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
