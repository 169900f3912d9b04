//! Compares two states of a bucket key by key, for `stria snapshot diff` and `stria undo`.

use std::collections::BTreeMap;

use stria_api::snapshots::{DiffPage, KeyChange};
use stria_base::history::AsOf;
use stria_engine::{
    codec::RowHead,
    list::{ListEntry, ListKind, ListMarker, ListQuery},
    object::{Version, VersionId},
};
use stria_gateway::{auth::request::Request, conn::failure::Failure, handlers::bucket::listing::Listing};

use super::{history::find_snapshot, parameter};

/// The number of versions that are listed at a time.
const PAGE_ENTRIES: usize = 500;

/// An object, a version or a delete marker.
#[derive(Clone, Copy)]
pub(super) struct ListedVersion {
    pub(super) id: VersionId,
    pub(super) head: RowHead,
    /// The time since which the bucket has it, in milliseconds since 1970.
    pub(super) stored_ms: u64,
    /// Whether only history has it.
    pub(super) is_removed: bool,
}

impl ListedVersion {
    fn of(entry: ListEntry<'_>) -> Option<Self> {
        let (id, head) = entry.version()?;
        Some(Self { id, head, stored_ms: entry.stored_ms(), is_removed: entry.is_removed() })
    }

    pub(super) fn version(&self) -> Version {
        Version { id: self.id, is_null: self.head.is_null }
    }

    /// Whether two states have the same version. The id of a `null` version changes with its row.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let identity = |it: &Self| {
            let RowHead { is_null, modified_ms, size, etag, .. } = it.head;
            ((!is_null).then_some(it.id), modified_ms, size, etag, it.is_removed)
        };
        identity(self) == identity(other)
    }
}

/// The versions of one key in one state that a comparison needs.
#[derive(Clone, Copy, Default)]
pub(super) struct KeyState {
    pub(super) newest: Option<ListedVersion>,
    pub(super) null: Option<ListedVersion>,
}

impl KeyState {
    /// Takes the next older version into account.
    pub(super) fn add(&mut self, version: ListedVersion) {
        self.newest.get_or_insert(version);
        self.null = self.null.or(version.head.is_null.then_some(version));
    }

    /// Returns the current object.
    pub(super) fn object(&self) -> Option<ListedVersion> {
        self.newest.filter(|newest| !newest.head.is_delete_marker)
    }
}

/// The next keys of some states of a bucket.
pub(super) struct ComparedPage<const N: usize> {
    /// The keys that have a version in any of the states.
    pub(super) keys: BTreeMap<String, [KeyState; N]>,
    /// The parameter `after` of the next page, if there is one.
    pub(super) next: Option<String>,
}

/// Lists the page that the parameters `prefix` and `after` select in each of `states`. `None` is
/// the present one.
pub(super) async fn compare<const N: usize>(
    request: &Request<'_>,
    states: [Option<AsOf>; N],
) -> Result<ComparedPage<N>, Failure> {
    let mut page = ComparedPage { keys: BTreeMap::new(), next: None };
    for (index, as_of) in states.into_iter().enumerate() {
        let (keys, has_more) = next_keys(&Request { as_of, ..*request }).await?;
        let last = keys.last().filter(|_| has_more).map(|(key, _)| key.clone());
        page.next = page.next.into_iter().chain(last).min();
        for (key, state) in keys {
            page.keys.entry(key).or_insert([KeyState::default(); N])[index] = state;
        }
    }
    page.keys.retain(|key, _| page.next.as_ref().is_none_or(|last| key <= last));
    Ok(page)
}

/// Returns the next keys of one state with all their versions, and whether more follow.
async fn next_keys(request: &Request<'_>) -> Result<(Vec<(String, KeyState)>, bool), Failure> {
    let after = parameter(request, "after")?.filter(|after| !after.is_empty());
    let mut query = ListQuery {
        prefix: parameter(request, "prefix")?.unwrap_or_default().into_bytes().into(),
        after: after.map(|after| ListMarker::key(after.as_bytes())),
        ..ListQuery::new(ListKind::Versions, PAGE_ENTRIES)
    };
    let start_ms = request.bucket()?.history().window.map(|window| window.start_ms(request.state.now_ms()));
    // The sender of a replica chooses its date. That counts only for a version that still exists,
    // and only where no window tells what the bucket really had.
    let is_backdated = |version: &ListedVersion| match request.as_of {
        Some(AsOf::Time(time_ms)) if version.stored_ms > time_ms => {
            version.is_removed || start_ms.is_some_and(|start_ms| start_ms <= time_ms)
        }
        _ => false,
    };
    let mut keys: Vec<(String, KeyState)> = Vec::new();
    loop {
        let listing = Listing::fetch(request, request.bucket()?, query.clone()).await?;
        for entry in listing.page.entries() {
            let key = String::from_utf8_lossy(entry.key);
            if keys.last().is_none_or(|(last, _)| *last != key) {
                keys.push((key.into_owned(), KeyState::default()));
            }
            let version = ListedVersion::of(entry).filter(|version| !is_backdated(version));
            if let Some(((_, state), version)) = keys.last_mut().zip(version) {
                state.add(version);
            }
        }
        let Some(next) = listing.page.next_marker() else { return Ok((keys, false)) };
        // The next page may have more versions of the last key. That key is left to the next
        // request, unless it is the only one.
        if keys.len() > 1 {
            keys.pop();
            return Ok((keys, true));
        }
        query.after = Some(next);
    }
}

pub(super) async fn diff(request: &Request<'_>, name: &str) -> Result<DiffPage, Failure> {
    let bucket = request.bucket()?;
    let as_of = |name: &str| find_snapshot(bucket, name).map(|snapshot| AsOf::Snapshot(snapshot.id));
    let other = parameter(request, "with")?.map(|other| as_of(&other)).transpose()?;
    let ComparedPage { keys, next } = compare(request, [Some(as_of(name)?), other]).await?;
    let change = |(key, states): (String, [KeyState; 2])| {
        let [old, mut new] = states.map(|state| state.object());
        // An object that both snapshots have may have been removed between the two listings.
        if let (Some(old), Some(new), Some(_)) = (old, &mut new, other) {
            new.is_removed = old.is_removed;
        }
        let is_same = old.zip(new).map_or(old.is_none() && new.is_none(), |(old, new)| old.is_same(&new));
        let [old_size, new_size] = [old, new].map(|object| object.map(|it| it.head.size));
        (!is_same).then_some(KeyChange { key, old_size, new_size })
    };
    Ok(DiffPage { changes: keys.into_iter().filter_map(change).collect(), next })
}
