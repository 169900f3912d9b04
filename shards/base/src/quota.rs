//! Quota limits, and the quotas that apply to each bucket.

use serde::{Deserialize, Serialize};
use std::sync::Arc;

use crate::{BucketId, SharedMap, SharedSet};

/// A number of bytes and objects: a quota limit, a usage, or the needs of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Bytes of bodies, as they are stored.
    pub bytes: u64,
    /// The number of objects. A quota also counts versions, delete markers, history and uploads.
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
    pub limits: SharedMap<Arc<str>, Amount>,
    /// The ARNs of the quotas that apply to each bucket. Only [`Self::assign`] may change it.
    pub of_bucket: SharedMap<BucketId, Vec<Arc<str>>>,
    /// The inverse of `of_bucket`.
    buckets: SharedSet<(Arc<str>, BucketId)>,
}

impl Quotas {
    /// Sets the quotas that apply to `bucket`.
    pub fn assign(&mut self, bucket: BucketId, arns: Vec<Arc<str>>) {
        for arn in self.of_bucket.remove(&bucket).into_iter().flatten() {
            self.buckets.remove(&(arn, bucket));
        }
        for arn in &arns {
            self.buckets.insert((arn.clone(), bucket));
        }
        if !arns.is_empty() {
            self.of_bucket.insert(bucket, arns);
        }
    }

    /// Returns the buckets to which the quota with this ARN applies.
    pub fn buckets_under(&self, arn: &str) -> impl Iterator<Item = BucketId> {
        let from_first = self.buckets.iter_from(&(arn.into(), BucketId(0)));
        from_first.take_while(move |(quota, _)| **quota == *arn).map(|(_, bucket)| *bucket)
    }
}
