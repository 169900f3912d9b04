//! Compares the listings and the objects of a snapshot with the oracle.

use stria_engine::list::{ListPage, ListQuery};

use super::*;
use crate::{
    cluster::clients::content,
    history::{list_pages, number_of, read_object, write_of},
};

/// A snapshot that has become ready.
pub(super) struct TakenSnapshot {
    /// Its bucket, or the reserved one if it covers all.
    pub(super) scope: BucketId,
    pub(super) id: SnapshotId,
    /// The times at which its cuts began and ended, in nanoseconds.
    pub(super) during_ns: [u64; 2],
    /// The number of keys of the sequence that had been acknowledged at those times.
    pub(super) sequence_acked: [u64; 2],
    /// Its versions and the length of its sequence, as they were first read.
    pub(super) contents: OnceCell<Contents>,
    pub(super) sequence_length: OnceCell<u64>,
    pub(super) is_deleted: Cell<bool>,
}

/// An entry of a listing: its key, and its version with whether that is the latest. A common prefix
/// has no version.
type Listed = (Bytes, Option<(ModelVersion, bool)>);

fn listed(pages: &[ListPage], kind: ListKind) -> Vec<Listed> {
    let entries = pages.iter().flat_map(ListPage::entries).map(|entry| {
        let version = entry.head().map(|head| ModelVersion { write: write_of(&head), is_null: head.is_null });
        let is_latest = kind == ListKind::Objects || entry.is_latest();
        (Bytes::copy_from_slice(entry.key), version.map(|version| (version, is_latest)))
    });
    entries.collect()
}

/// Returns the entries that `query` must find in `bucket`.
fn expected_entries(contents: &Contents, bucket: BucketId, query: &ListQuery) -> Vec<Listed> {
    let mut entries = Vec::new();
    for ((_, key), versions) in contents.iter().filter(|((of, _), _)| *of == bucket) {
        let Some(rest) = key.strip_prefix(&*query.prefix) else { continue };
        let slash = rest.iter().position(|byte| query.delimiter.contains(byte));
        let is_listed = |(index, version): &(usize, &ModelVersion)| {
            query.kind == ListKind::Versions || *index == 0 && version.write.is_some()
        };
        entries.extend(versions.iter().enumerate().filter(is_listed).map(|(index, version)| match slash {
            Some(at) => (key.slice(..=query.prefix.len() + at), None),
            None => (key.clone(), Some((*version, index == 0))),
        }));
    }
    entries.dedup_by(|next, entry| next.1.is_none() && next == entry);
    entries
}

/// Reads one snapshot. Each method returns `None` if a call fails, or the snapshot is deleted.
pub(super) struct SnapshotReader<'a> {
    pub(super) workload: &'a Snapshots,
    pub(super) run: &'a Run,
    pub(super) snapshot: &'a TakenSnapshot,
}

impl SnapshotReader<'_> {
    fn rng<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        self.run.cluster.world.rng(draw)
    }

    fn covers(&self, bucket: BucketId) -> bool {
        [bucket, RESERVED_BUCKET].contains(&self.snapshot.scope)
    }

    /// Runs a read, whose absence of a key or version is `Some(None)`.
    async fn read<T: 'static, F: Future<Output = Result<T, EngineError>> + 'static>(
        &self,
        work: impl FnOnce(PgClient<SimEnv>) -> F,
    ) -> Option<Option<T>> {
        use EngineError::*;
        match attempt(self.run, work).await.filter(|_| !self.snapshot.is_deleted.get())? {
            Ok(value) => Some(Some(value)),
            Err(NoSuchKey | NoSuchVersion | IsDeleteMarker { .. }) => Some(None),
            Err(error @ (NoSuchSnapshot | InvalidPart { .. } | HistoryCorrupt | UnreadableRow)) => {
                panic!("snapshot {} cannot be read: {error}", self.snapshot.id)
            }
            Err(_) => None,
        }
    }

    async fn list(&self, bucket: BucketId, query: ListQuery) -> Option<Vec<ListPage>> {
        let query = ListQuery { as_of: Some(AsOf::Snapshot(self.snapshot.id)), ..query };
        let list = List { bucket, pgs: pgs_of(bucket), query };
        self.read(async move |gateway| list_pages(&gateway, list).await).await?
    }

    /// Checks the listings, and one in `one_in` of the lookups.
    pub(super) async fn check(&self, one_in: u64) -> Option<()> {
        if self.covers(SEQUENCE) {
            self.check_sequence().await?;
        }
        let buckets = Vec::from_iter(MODELLED.into_iter().filter(|bucket| self.covers(*bucket)));
        let (mut contents, mut lookups) = (Contents::new(), Vec::new());
        for bucket in buckets.iter().copied() {
            let entries_max = self.rng(|rng| *rng.pick(&[2, 7, 1000]));
            let pages = self.list(bucket, ListQuery::new(ListKind::Versions, entries_max)).await?;
            for entry in pages.iter().flat_map(ListPage::entries) {
                let (id, head) = entry.version().expect("there is no delimiter");
                let (key, write) = ((bucket, Bytes::copy_from_slice(entry.key)), write_of(&head));
                contents.entry(key.clone()).or_default().push(ModelVersion { write, is_null: head.is_null });
                lookups.push((
                    key,
                    if head.is_null { VersionSelector::Null } else { VersionSelector::Id(id) },
                    write,
                ));
            }
        }
        let first = self.snapshot.contents.get_or_init(|| {
            self.workload.oracle.borrow().check(&buckets, &contents, self.snapshot.during_ns);
            contents.clone()
        });
        assert_eq!(contents, *first, "snapshot {} has changed", self.snapshot.id);
        for bucket in &buckets {
            self.check_listing(*bucket, &contents).await?;
        }
        for key in self.workload.oracle.borrow().keys(&buckets) {
            let versions = contents.get(key).map_or(&[][..], Vec::as_slice);
            lookups.push((key.clone(), VersionSelector::Current, versions.first().and_then(|it| it.write)));
            if !versions.iter().any(|it| it.is_null) {
                lookups.push((key.clone(), VersionSelector::Null, None));
            }
        }
        lookups.retain(|_| self.rng(|rng| rng.chance(1, one_in)));
        for ((bucket, key), version, write) in lookups {
            self.check_lookup(&locate(bucket, key), version, write).await?;
        }
        Some(())
    }

    async fn check_sequence(&self) -> Option<()> {
        let TakenSnapshot { id, sequence_acked: [before, after], sequence_length, .. } = self.snapshot;
        let pages = self.list(SEQUENCE, ListQuery::new(ListKind::Objects, 100)).await?;
        let mut length = 0;
        for entry in pages.iter().flat_map(ListPage::entries) {
            length += 1;
            assert!(
                *entry.key == *sequence_key(length),
                "snapshot {id} lacks key {length}, but has a later one"
            );
        }
        assert!(
            (*before..=after + 1).contains(&length),
            "snapshot {id} has {length} keys, not {before}..{after}"
        );
        assert_eq!(length, *sequence_length.get_or_init(|| length), "snapshot {id} has changed");
        Some(())
    }

    async fn check_listing(&self, bucket: BucketId, contents: &Contents) -> Option<()> {
        let query = self.rng(|rng| ListQuery {
            prefix: rng.pick(&["", "", "a", "b/"]).as_bytes().into(),
            delimiter: rng.pick(&["", "/"]).as_bytes().into(),
            ..ListQuery::new(*rng.pick(&[ListKind::Objects, ListKind::Versions]), *rng.pick(&[1, 3, 1000]))
        });
        let pages = self.list(bucket, query.clone()).await?;
        assert_eq!(listed(&pages, query.kind), expected_entries(contents, bucket, &query), "{query:?}");
        Some(())
    }

    async fn check_lookup(
        &self,
        locator: &ObjectLocator,
        version: VersionSelector,
        write: Option<u64>,
    ) -> Option<()> {
        let (id, Snapshots { rotation, tiering, .. }) = (self.snapshot.id, self.workload);
        let read = || {
            let (locator, as_of) = (locator.clone(), Some(AsOf::Snapshot(id)));
            self.read(async move |gateway| read_object(&gateway, &locator, version, as_of).await)
        };
        let retired_below = rotation.retired_below();
        let found = read().await?;
        let number = found.as_ref().map(|(meta, _)| number_of(meta.etag.md5));
        assert_eq!(number, write, "snapshot {id} has the wrong {version:?} of {locator:?}");
        let Some(((meta, bodies), number)) = found.zip(number) else { return Some(()) };
        rewrap::check_seal(&meta, retired_below);
        for (index, (meta, is_local)) in bodies.iter().enumerate() {
            rewrap::check_seal(meta, retired_below);
            let Some(pointer) = meta.pointer().filter(|_| !is_local) else { continue };
            if tiering.remote.content_of(pointer) != Some(content(number + index as u64, meta.size).into()) {
                // A pass may have moved the body since the read, and collected the old segment.
                let (_, again) = read().await??;
                assert!(again[index].0.pointer() != Some(pointer), "the tier lacks a body of snapshot {id}");
            }
        }
        Some(())
    }
}
