//! Quota limits, and the quotas that apply to each bucket.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

use crate::BucketId;

/// A number of bytes and objects: a quota limit, a usage, or the needs of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Bytes of bodies, as they are stored.
    pub bytes: u64,
    /// The number of objects visible in listings.
    pub objects: u64,
}

impl Amount {
    /// The sum of both amounts.
    #[must_use]
    pub fn plus(self, more: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(more.bytes),
            objects: self.objects.saturating_add(more.objects),
        }
    }

    /// The difference of both amounts, saturating at 0.
    #[must_use]
    pub fn minus(self, less: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(less.bytes),
            objects: self.objects.saturating_sub(less.objects),
        }
    }
}

/// All quotas of a store. Immutable; shared by all cores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas {
    /// The limit of each quota, by the ARN of its bucket, user or account. `u64::MAX` means
    /// unlimited.
    pub limits: BTreeMap<Arc<str>, Amount>,
    /// The ARNs of the quotas that apply to each bucket.
    pub of_bucket: BTreeMap<BucketId, Vec<Arc<str>>>,
}
