//! Predicts which objects the lifecycle rules are about to expire or transition.

use std::cell::RefCell;

use stria_base::BucketId;
use stria_bucket::{
    StorageClass, TagSet,
    lifecycle::{Lifecycle, Subject, Verdict, VersionState},
};
use stria_engine::{ObjectMeta, calls::ObjectLocator};

const DAY_MS: u64 = 86_400_000;

/// The forecast of one scan, which visits one bucket after the other.
pub(super) struct ExpiryForecast<F> {
    rules_of: F,
    now_ms: u64,
    /// The last bucket, with its rules.
    current: RefCell<Option<(BucketId, Option<Lifecycle>)>>,
}

impl<F: Fn(BucketId) -> Option<Lifecycle>> ExpiryForecast<F> {
    pub(super) fn new(rules_of: F, now_ms: u64) -> Self {
        Self { rules_of, now_ms, current: RefCell::new(None) }
    }

    /// Whether a rule for current versions becomes due for an object within a day. An object that
    /// has been due for a day is evidently going to stay, because it is locked or noncurrent.
    pub(super) fn is_expiring(&self, locator: &ObjectLocator, meta: &ObjectMeta) -> bool {
        let mut current = self.current.borrow_mut();
        current.take_if(|(bucket, _)| *bucket != locator.bucket);
        let (_, rules) = current.get_or_insert_with(|| (locator.bucket, (self.rules_of)(locator.bucket)));
        let Some(rules) = rules else { return false };
        let tags = TagSet::decode(&meta.tags);
        let subject = Subject {
            key: &locator.key,
            bytes: meta.size,
            modified_ms: meta.modified_ms,
            class: StorageClass::from_name(meta.storage_class.name().as_bytes()).unwrap_or_default(),
            standing: VersionState::Current,
            tags: Some(&tags),
        };
        let is_due = |time_ms| rules.verdict(&subject, time_ms, DAY_MS) != Verdict::Keep;
        is_due(self.now_ms + DAY_MS) && !is_due(self.now_ms.saturating_sub(DAY_MS))
    }
}

#[cfg(test)]
mod tests {
    use stria_base::PgId;
    use stria_bucket::lifecycle::{Rule, When};

    use super::*;

    #[test]
    fn an_object_is_expiring_only_around_its_due_date() {
        let rule = Rule {
            id: String::new(),
            prefix: "tmp/".into(),
            tags: TagSet::default(),
            larger_than: None,
            smaller_than: None,
            expiration: Some(When::Days(10)),
            removes_markers: false,
            noncurrent: None,
            abort_days: None,
            transitions: Vec::new(),
            noncurrent_transitions: Vec::new(),
        };
        let rules_of = |bucket| (bucket == BucketId(1)).then(|| Lifecycle(vec![rule.clone()]));
        let forecast = ExpiryForecast::new(rules_of, 100 * DAY_MS + 1);
        let is_expiring = |bucket, key: &'static str, age_days: u64| {
            let locator = ObjectLocator { pg: PgId(0), bucket: BucketId(bucket), key: key.into() };
            let modified_ms = (100 - age_days) * DAY_MS + 1;
            forecast.is_expiring(&locator, &ObjectMeta { modified_ms, ..ObjectMeta::new(5_000, [0; 16]) })
        };
        assert_eq!([9, 10, 11, 12].map(|days| is_expiring(1, "tmp/a", days)), [false, true, true, false]);
        assert!(!is_expiring(1, "kept", 10) && !is_expiring(2, "tmp/a", 10));
    }
}
