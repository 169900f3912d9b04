//! The use of a drive's space, and the thresholds that apply to it (as in Ceph).

use serde::{Deserialize, Serialize};

/// The share of a drive, in percent, from which operators are warned.
pub const NEAR_FULL_PERCENT: u8 = 85;
/// The share from which a drive receives no backfills and rebuilt fragments.
pub const BACKFILL_FULL_PERCENT: u8 = 90;
/// The share at which only a drive's reserves are left, so that it refuses new data.
pub const FULL_PERCENT: u8 = 95;

/// The space of a drive, or of one of its shards. Reserves count as neither used nor available.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceUsage {
    /// The bytes of live data.
    pub used_bytes: u64,
    /// The bytes that new data can still take.
    pub available_bytes: u64,
}

impl SpaceUsage {
    /// Returns the used share, on a scale that ends at [`FULL_PERCENT`]. Space that other programs
    /// use is not part of it.
    #[must_use]
    pub fn percent(self) -> u8 {
        let (used, available) = (u128::from(self.used_bytes), u128::from(self.available_bytes));
        (used * u128::from(FULL_PERCENT)).checked_div(used + available).unwrap_or(0) as u8
    }

    /// Returns the usage of the same drive if it held `used_bytes`.
    #[must_use]
    pub fn with_used(self, used_bytes: u64) -> Self {
        Self {
            used_bytes,
            available_bytes: (self.used_bytes + self.available_bytes).saturating_sub(used_bytes),
        }
    }

    /// Whether a backfill or a rebuild may add `bytes`.
    #[must_use]
    pub fn admits_backfill(self, bytes: u64) -> bool {
        self.with_used(self.used_bytes.saturating_add(bytes)).percent() < BACKFILL_FULL_PERCENT
    }
}

impl std::ops::Add for SpaceUsage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            used_bytes: self.used_bytes + other.used_bytes,
            available_bytes: self.available_bytes + other.available_bytes,
        }
    }
}
