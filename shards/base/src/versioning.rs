//! The versioning of a bucket.

use serde::{Deserialize, Serialize};

/// The versioning of a bucket: what a write does with earlier versions of the key.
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
    /// Of two modes the one under which a write removes less.
    #[must_use]
    pub fn safer(self, other: Self) -> Self {
        if self == Self::Off || other == Self::Enabled { other } else { self }
    }
}
