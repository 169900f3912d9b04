//! The size, the digest and the recent changes of the state that sites share.
//!
//! A site asks another for the changes since its position and digest. It gets a [`SharedDelta`] if
//! the other's journal has a state with both, and the whole state otherwise. The position alone
//! would not do: a primary whose metadata was rolled back uses positions again, and a site may keep
//! its own bucket under a shared name. The digest is a sum of hashes of the records. It leaves out
//! the PG counts and ciphertexts, which are local, and covers the usable secrets instead.
//!
//! The journal is never stored, and replicas have different ones. Only the size may therefore
//! decide the result of a command.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use stria_accounts::{Accounts, Record};
use stria_base::{SharedMap, hash::hash64};

use super::{SharedBucket, SharedState, SitePosition};
use crate::state::{Buckets, Snapshot};

/// The size of the entries that a journal keeps, in bytes.
pub const JOURNAL_BYTES_MAX: usize = 1 << 20;
/// The size of an entry without its records, in bytes.
const ENTRY_BYTES: usize = 512;

/// The difference between two shared states of one term.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedDelta {
    /// The position of the only state to which it applies.
    pub base: SitePosition,
    /// The new membership, and the buckets and records that were written.
    pub written: SharedState,
    /// The names of the buckets that are no longer shared.
    pub removed_buckets: Vec<String>,
    /// The keys of the accounts' records that were removed.
    pub removed_records: Vec<String>,
}

/// The changes that lead from one state to the next.
#[derive(Debug)]
struct JournalEntry {
    base: SitePosition,
    base_digest: u64,
    buckets: Vec<(String, Option<SharedBucket>)>,
    records: Vec<Record>,
    bytes: usize,
}

/// The sums over some buckets or records.
#[derive(Clone, Copy, Debug, Default)]
struct RecordTotals {
    /// Their size in the JSON of a [`SharedState`], with a comma after each.
    bytes: usize,
    digest: u64,
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the shared state has text keys")
}

impl RecordTotals {
    fn of_bucket(bucket: Option<&SharedBucket>) -> Self {
        bucket.map_or_else(Self::default, |bucket| Self {
            bytes: encode(bucket).len() + ",".len(),
            digest: hash64(0, &encode(&SharedBucket { pgs: 0, ..bucket.clone() })),
        })
    }

    fn of_records(records: &[Record]) -> Self {
        let mut totals = Self::default();
        for (key, text) in records {
            let Some(Ok(mut value)) = text.as_deref().map(serde_json::from_slice::<Value>) else { continue };
            totals.bytes += encode(key).len() + encode(&value).len() + ":,".len();
            if let Some(sealed) = value.get_mut("sealed") {
                *sealed = Value::Null;
            }
            totals.digest = totals.digest.wrapping_add(hash64(0, &encode(&(key, value))));
        }
        totals
    }

    fn replace(&mut self, old: Self, new: Self) {
        self.bytes = self.bytes + new.bytes - old.bytes;
        self.digest = self.digest.wrapping_add(new.digest).wrapping_sub(old.digest);
    }
}

/// A cache of facts about the shared state; empty in a store without sites. It holds the buckets
/// and accounts that it describes, so it can catch up with a snapshot however that was changed.
#[derive(Clone, Debug, Default)]
pub struct SharedJournal {
    position: SitePosition,
    buckets: Buckets,
    accounts: Accounts,
    bucket_totals: RecordTotals,
    record_totals: RecordTotals,
    secret_digest: u64,
    /// The entries by consecutive numbers, beginning at `first_entry`.
    entries: SharedMap<usize, Arc<JournalEntry>>,
    first_entry: usize,
    entry_bytes: usize,
}

impl PartialEq for SharedJournal {
    /// Always true: snapshots that differ only in their journals hold the same.
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl SharedJournal {
    /// Returns the journal of `state`, brought up to date with it.
    pub(crate) fn of(state: &Snapshot) -> Arc<Self> {
        let Some(sites) = &state.services.sites else { return Arc::default() };
        let before: &Self = &state.shared_journal;
        let mut next = Self {
            position: sites.mesh.position,
            buckets: state.buckets.clone(),
            accounts: Accounts::clone(&state.accounts),
            secret_digest: before
                .secret_digest
                .wrapping_add(state.accounts.secret_digest_since(&before.accounts)),
            ..before.clone()
        };
        let records = state.accounts.changed_since(&before.accounts);
        let replaced = before.accounts.changed_since(&state.accounts);
        next.record_totals.replace(RecordTotals::of_records(&replaced), RecordTotals::of_records(&records));
        let mut bytes = ENTRY_BYTES;
        for (key, text) in &records {
            bytes += size_of::<Record>() + key.len() + text.as_ref().map_or(0, Vec::len);
        }
        let mut buckets = Vec::new();
        for change in state.buckets.changes_since(&before.buckets) {
            let [old, new] = [change.old, change.new].map(|bucket| SharedBucket::of(bucket?));
            if old != new {
                let totals = RecordTotals::of_bucket(new.as_ref());
                next.bucket_totals.replace(RecordTotals::of_bucket(old.as_ref()), totals);
                bytes += size_of::<SharedBucket>() + totals.bytes;
                buckets.push((change.key.clone(), new));
            }
        }
        if next.position != before.position || !buckets.is_empty() || !records.is_empty() {
            next.append(JournalEntry {
                base: before.position,
                base_digest: before.digest(),
                buckets,
                records,
                bytes,
            });
        }
        Arc::new(next)
    }

    fn append(&mut self, entry: JournalEntry) {
        let number = self.first_entry + self.entries.len();
        self.entry_bytes += entry.bytes;
        self.entries.insert(number, Arc::new(entry));
        while self.entry_bytes > JOURNAL_BYTES_MAX {
            self.entry_bytes -=
                self.entries.remove(&self.first_entry).expect("entries are consecutive").bytes;
            self.first_entry += 1;
        }
    }

    fn digest(&self) -> u64 {
        self.bucket_totals.digest.wrapping_add(self.record_totals.digest).wrapping_add(self.secret_digest)
    }
}

fn without_records(state: &Snapshot) -> Option<SharedState> {
    let mesh = state.services.sites.as_ref()?.mesh.clone();
    Some(SharedState { mesh, buckets: Vec::new(), accounts: BTreeMap::new() })
}

/// Returns the size of the shared state as JSON. It must be exact, so that a Raft log always
/// replays with the same refusals.
pub(crate) fn shared_bytes(state: &Snapshot) -> usize {
    let journal = SharedJournal::of(state);
    let lists = [journal.bucket_totals, journal.record_totals].map(|it| it.bytes.saturating_sub(",".len()));
    encode(&without_records(state)).len() + lists.iter().sum::<usize>()
}

/// Returns the digest of the shared state. It depends on secrets, so it must travel encrypted.
#[must_use]
pub fn shared_digest(state: &Snapshot) -> u64 {
    SharedJournal::of(state).digest()
}

/// Returns the changes since the state with the position `base` and this [`shared_digest`]; `None`
/// if the journal has no such state in the present term.
#[must_use]
pub fn shared_delta(state: &Snapshot, base: SitePosition, digest: u64) -> Option<SharedDelta> {
    let written = without_records(state).filter(|it| it.mesh.position.is_same_term(base))?;
    let journal = SharedJournal::of(state);
    let end = journal.first_entry + journal.entries.len();
    let first = (journal.first_entry..end).rfind(|number| {
        let entry = &journal.entries[number];
        entry.base == base && entry.base_digest == digest
    })?;
    let mut buckets = BTreeMap::new();
    let mut records = BTreeMap::new();
    for (_, entry) in journal.entries.seek(|number| *number < first) {
        buckets.extend(entry.buckets.iter().cloned());
        records.extend(entry.records.iter().cloned());
    }
    let mut delta = SharedDelta { base, written, removed_buckets: Vec::new(), removed_records: Vec::new() };
    for (name, bucket) in buckets {
        match bucket {
            Some(bucket) => delta.written.buckets.push(bucket),
            None => delta.removed_buckets.push(name),
        }
    }
    for (key, text) in records {
        match text {
            Some(text) => _ = delta.written.accounts.insert(key, serde_json::from_slice(&text).ok()?),
            None => delta.removed_records.push(key),
        }
    }
    Some(delta)
}
