//! The past states of each key, and the check that a snapshot is one instant of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use stria_base::BucketId;

/// A version as a listing shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ModelVersion {
    /// The number of its write; `None` for a delete marker.
    pub(super) write: Option<u64>,
    pub(super) is_null: bool,
}

/// An object key with its bucket.
pub(super) type ModelKey = (BucketId, Bytes);

/// The versions of each key that has any, newest first.
pub(super) type Contents = BTreeMap<ModelKey, Vec<ModelVersion>>;

/// One write of a key. Times are those of the simulation, in nanoseconds.
#[derive(Debug)]
struct Transition {
    begun_ns: u64,
    /// `u64::MAX` unless the write was acknowledged.
    ended_ns: u64,
    after: Vec<ModelVersion>,
}

/// The writes of all keys. Each begins only after the previous one of its key was acknowledged.
#[derive(Default)]
pub(super) struct Oracle(BTreeMap<ModelKey, Vec<Transition>>);

/// Whether a key with these `transitions` may have had `versions` at `at_ns`.
fn may_have(transitions: &[Transition], versions: &[ModelVersion], at_ns: u64) -> bool {
    let ended = transitions.partition_point(|it| it.ended_ns < at_ns);
    let begun = transitions.partition_point(|it| it.begun_ns <= at_ns);
    (ended..=begun).any(|count| transitions[..count].last().map_or(&[][..], |it| &it.after) == versions)
}

impl Oracle {
    pub(super) fn begin(&mut self, key: &ModelKey, after: Vec<ModelVersion>, now_ns: u64) {
        let transitions = self.0.entry(key.clone()).or_default();
        assert!(transitions.last().is_none_or(|last| last.ended_ns <= now_ns), "writes of a key overlap");
        transitions.push(Transition { begun_ns: now_ns, ended_ns: u64::MAX, after });
    }

    pub(super) fn acknowledge(&mut self, key: &ModelKey, now_ns: u64) {
        self.0.get_mut(key).and_then(|it| it.last_mut()).expect("it has begun").ended_ns = now_ns;
    }

    /// Returns the keys of `buckets` that have been written.
    pub(super) fn keys<'a>(&'a self, buckets: &'a [BucketId]) -> impl Iterator<Item = &'a ModelKey> {
        self.0.keys().filter(|(bucket, _)| buckets.contains(bucket))
    }

    /// Asserts that all keys of `buckets` may have had `contents` at one instant of `during_ns`.
    pub(super) fn check(&self, buckets: &[BucketId], contents: &Contents, during_ns: [u64; 2]) {
        assert!(contents.keys().all(|key| self.0.contains_key(key)), "a snapshot has an unknown key");
        // A set of states is possible from the start of its last write.
        let starts = self.0.values().flatten().map(|it| it.begun_ns).chain([during_ns[0]]);
        let mut instants = Vec::from_iter(starts.filter(|ns| (during_ns[0]..=during_ns[1]).contains(ns)));
        for key in self.keys(buckets) {
            let (transitions, versions) = (&self.0[key], contents.get(key).map_or(&[][..], Vec::as_slice));
            instants.retain(|at_ns| may_have(transitions, versions, *at_ns));
            assert!(
                !instants.is_empty(),
                "a snapshot of {during_ns:?} is no instant: {key:?} has {versions:?} after {transitions:?}"
            );
        }
    }
}
