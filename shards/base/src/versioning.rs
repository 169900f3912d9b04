//! The versioning of a bucket.

use serde::{Deserialize, Serialize};

/// The versioning state of a bucket, which determines whether a write keeps earlier versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Versioning {
    /// A key has one version, which every write replaces in place.
    #[default]
    Off,
    /// Every write makes a new version of the key.
    Enabled,
    /// Every write replaces the null version; all other versions stay.
    Suspended,
}

impl Versioning {
    /// Returns the mode under which a write removes less data.
    #[must_use]
    pub fn safer(self, other: Self) -> Self {
        if self == Self::Off || other == Self::Enabled { other } else { self }
    }
}
