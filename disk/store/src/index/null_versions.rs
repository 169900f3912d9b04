//! A cache of the `null` versions of those keys of a PG that have many versions.
//!
//! A `null` version can be anywhere among the versions of its key, so finding it takes a scan. A
//! search registers its key before it scans, and every change that becomes visible updates the
//! registered keys. The result thus stays valid on primaries and replicas alike. A search also
//! learns of a version that appears at a place which it has passed. Owned by one shard.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

/// A search that has passed fewer versions is cheap enough to be repeated.
const VERSIONS_MIN: u64 = 32;
/// The number of results that a PG keeps. Those of the shortest searches are evicted first.
const RESULTS_MAX: usize = 64;

/// The end of the key of a version row, which distinguishes the versions of an object.
pub(crate) type VersionSuffix = [u8; 16];

/// The knowledge about the `null` version of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NullVersion {
    #[default]
    Unknown,
    Absent,
    At(VersionSuffix),
}

/// A search for the `null` version of one key, which concurrent callers share.
#[derive(Default)]
pub(crate) struct NullSearch {
    pub(crate) result: Cell<NullVersion>,
    pub(crate) versions_passed: Cell<u64>,
    /// The version at which the next step of any caller begins.
    pub(crate) resume_at: Cell<VersionSuffix>,
}

/// The searches of one PG, by the prefix that the version rows of their key have in common.
#[derive(Default)]
pub(crate) struct NullVersions(BTreeMap<Box<[u8]>, Rc<NullSearch>>);

impl NullVersions {
    /// Returns the search for `prefix`. It is kept up to date at least while the caller holds it.
    pub(crate) fn search(&mut self, prefix: &[u8]) -> Rc<NullSearch> {
        if let Some(search) = self.0.get(prefix) {
            return search.clone();
        }
        self.evict();
        self.0.entry(prefix.into()).or_default().clone()
    }

    fn evict(&mut self) {
        let is_running = |search: &Rc<NullSearch>| Rc::strong_count(search) > 1;
        self.0.retain(|_, search| is_running(search) || search.versions_passed.get() >= VERSIONS_MIN);
        let finished = self.0.values().filter(|search| !is_running(search)).count();
        for _ in RESULTS_MAX..finished {
            let candidates = self.0.iter().filter(|(_, search)| !is_running(search));
            let shortest = candidates.min_by_key(|(_, search)| search.versions_passed.get());
            let Some(prefix) = shortest.map(|(prefix, _)| prefix.clone()) else { return };
            self.0.remove(&prefix);
        }
    }

    /// Notes that the row `key` has become a `null` version, or has ceased to be one.
    pub(crate) fn update(&self, key: &[u8], is_null: bool) {
        let Some((prefix, suffix)) = key.split_last_chunk() else { return };
        let Some(search) = self.0.get(prefix) else { return };
        if is_null {
            search.result.set(NullVersion::At(*suffix));
        } else if search.result.get() == NullVersion::At(*suffix) {
            search.result.set(NullVersion::Absent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_and_long_searches_survive_eviction() {
        let mut cache = NullVersions::default();
        let running = cache.search(b"running");
        for versions in (0..200_u64).rev() {
            cache.search(&versions.to_be_bytes()).versions_passed.set(versions);
        }
        assert_eq!(cache.0.len(), RESULTS_MAX + 2);
        assert_eq!(cache.search(&199_u64.to_be_bytes()).versions_passed.get(), 199);
        cache.update(b"running0123456789abcdef", true);
        cache.update(b"running0000000000000000", false);
        assert_eq!(running.result.get(), NullVersion::At(*b"0123456789abcdef"));
    }
}
