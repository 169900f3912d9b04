//! The keys that one worker has in one bucket, and the objects that they must hold.
//!
//! An object's size, bytes and encryption follow from the seed, its key and its generation, so a
//! key takes one byte of state.
//!
//! Invariant: only the owner writes these keys, and it repeats each write until it is acknowledged.
//! Between two operations, every key therefore has exactly one legal state.

use std::{collections::BTreeMap, io, time::Instant};

use stria_base::{KIB, MIB, hash::hash64};
use stria_bench::{Content, Random, http::Request};
use stria_hashlanes::Md5;

use super::{
    history::SnapshotStage,
    lifecycle, lock,
    session::{Session, successful},
};
use crate::{
    client::{Response, elements},
    faults::ensure,
};

const ENCRYPTION: (&str, &str) = ("x-amz-server-side-encryption", "AES256");
const PAGE_KEYS: usize = 1000;

/// The buckets of the workers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Bucket {
    /// Millions of objects whose bodies are in the WAL.
    Small,
    /// A few objects in extents, most of them erasure coded.
    Medium,
    /// A few keys with versions, which a lifecycle rule removes.
    Versioned,
    /// Objects of the sizes that are packed.
    Packed,
}

impl Bucket {
    pub const ALL: [Self; 4] = [Self::Small, Self::Medium, Self::Versioned, Self::Packed];

    pub fn name(self) -> &'static str {
        match self {
            Self::Small => "small",
            Self::Medium => "medium",
            Self::Versioned => "versioned",
            Self::Packed => "packed",
        }
    }

    fn object_bytes(self, random: &mut Random) -> u64 {
        match (self, random.below(64)) {
            (Self::Medium, _) | (Self::Versioned, 0) => 33 * KIB + random.below(MIB),
            (Self::Versioned, _) | (Self::Small, 0) => 16 + random.below(4 * KIB),
            (Self::Small, _) => 16 + random.below(128),
            (Self::Packed, _) => 4 * KIB + random.below(44 * KIB),
        }
    }
}

/// The generation of a key in the upper seven bits, and whether it holds an object in the lowest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeyState(u8);

impl KeyState {
    fn is_live(self) -> bool {
        self.0 & 1 == 1
    }

    fn next(self, is_live: bool) -> Self {
        Self((self.0 & !1).wrapping_add(2) | u8::from(is_live))
    }
}

/// The states that a snapshot has of the keys that were written since it began.
#[derive(Default)]
struct ChangedKeys {
    /// The number of that snapshot.
    snapshot: u64,
    /// `None` if a write of the key overlapped the creation, and may or may not be in the snapshot.
    states: BTreeMap<usize, Option<KeyState>>,
}

impl ChangedKeys {
    /// Records a write that has replaced the state `old` between these two stages.
    fn record(&mut self, index: usize, old: KeyState, begun: SnapshotStage, ended: SnapshotStage) {
        if self.snapshot != ended.number() {
            *self = Self { snapshot: ended.number(), states: BTreeMap::new() };
        }
        self.states.entry(index).or_insert((begun == ended && ended.is_readable()).then_some(old));
    }

    /// Returns the state that the snapshot of `stage` has of a key, if that is certain.
    fn state_in(&self, stage: SnapshotStage, index: usize, current: KeyState) -> Option<KeyState> {
        let changed = self.states.get(&index).filter(|_| self.snapshot == stage.number());
        changed.copied().unwrap_or(Some(current)).filter(|_| stage.is_readable())
    }
}

struct ExpectedObject {
    content: Content,
    is_encrypted: bool,
}

fn etag(content: Content) -> String {
    let mut md5 = Md5::new();
    for piece in content {
        md5.update(piece);
    }
    format!("{:032x}", u128::from_be_bytes(md5.finish()))
}

/// The keys of one worker in one bucket. They are numbered in the order of a listing.
pub(super) struct Keyspace {
    bucket: Bucket,
    worker: u64,
    seed: u64,
    states: Vec<KeyState>,
    live_count: u64,
    changed: ChangedKeys,
}

impl Keyspace {
    /// Creates `key_count` keys without objects. There must be at least one.
    pub fn new(bucket: Bucket, worker: u64, seed: u64, key_count: usize) -> Self {
        let states = vec![KeyState::default(); key_count];
        Self { bucket, worker, seed, states, live_count: 0, changed: ChangedKeys::default() }
    }

    pub fn key_count(&self) -> usize {
        self.states.len()
    }

    /// The number of keys that hold an object.
    pub fn live_count(&self) -> u64 {
        self.live_count
    }

    pub fn random_index(&self, random: &mut Random) -> usize {
        random.below(self.states.len() as u64) as usize
    }

    fn key(&self, index: usize) -> String {
        format!("{:02}-{index:09}", self.worker)
    }

    fn target(&self, index: usize) -> String {
        format!("/{}/{}", self.bucket.name(), self.key(index))
    }

    fn object(&self, index: usize, state: KeyState) -> Option<ExpectedObject> {
        state.is_live().then(|| {
            let name = format!("{} {} {}", self.seed, self.target(index), state.0);
            let mut random = Random::new(hash64(1, name.as_bytes()));
            let content = Content::of(&name, self.bucket.object_bytes(&mut random));
            ExpectedObject { content, is_encrypted: random.below(8) == 0 }
        })
    }

    fn content(&self, index: usize, state: KeyState) -> Option<Content> {
        self.object(index, state).map(|object| object.content)
    }

    /// Creates an object under a new key.
    pub fn append(&mut self, session: &mut Session<'_>) -> io::Result<()> {
        self.states.push(KeyState::default());
        self.write(session, self.states.len() - 1, true)
    }

    /// Overwrites or deletes a key. It is verified first, so that the write cannot hide a loss.
    pub fn replace(&mut self, session: &mut Session<'_>, index: usize, is_live: bool) -> io::Result<()> {
        let before = self.verify(session, index)?;
        let old = self.content(index, self.states[index]);
        let begun = Instant::now();
        self.write(session, index, is_live)?;
        self.verify_snapshot(session, index)?;
        let Some(old) = old.filter(|_| self.bucket == Bucket::Versioned) else { return Ok(()) };
        let target = self.target(index);
        let version = before.header("x-amz-version-id");
        let version = version.ok_or_else(|| io::Error::other(format!("{target} has no version id")))?;
        lifecycle::verify_until_due(session, &format!("{target}?versionId={version}"), &old, begun)
    }

    fn write(&mut self, session: &mut Session<'_>, index: usize, is_live: bool) -> io::Result<()> {
        let old = self.states[index];
        let new = old.next(is_live);
        let target = self.target(index);
        let object = self.object(index, new);
        let pieces: Vec<&[u8]> = object.iter().flat_map(|object| object.content.clone()).collect();
        let header = object.as_ref().filter(|object| object.is_encrypted).map(|_| ENCRYPTION);
        let method = if is_live { "PUT" } else { "DELETE" };
        let request = Request { method, target: &target, headers: header.as_slice(), body: &pieces };
        let begun = Instant::now();
        let stage = session.soak.snapshots.stage();
        if let Some(response) = session.attempt(&request, None)? {
            successful(&request, response)?;
        } else {
            // The write may take effect at any time, but must do so entirely.
            if !session.read(&target, self.content(index, old).as_ref())?.is_expected {
                session.read(&target, self.content(index, new).as_ref())?.verified(&target)?;
            }
            session.send(&request)?;
        }
        self.changed.record(index, old, stage, session.soak.snapshots.stage());
        self.states[index] = new;
        self.live_count = self.live_count + u64::from(is_live) - u64::from(old.is_live());
        if self.bucket == Bucket::Small {
            let mut statistics = lock(&session.soak.statistics);
            statistics.small_objects += i64::from(is_live) - i64::from(old.is_live());
            statistics.writes.record(begun.elapsed());
        }
        Ok(())
    }

    /// Verifies that a key holds its object, or none if it was deleted. Returns the response.
    pub fn verify(&self, session: &mut Session<'_>, index: usize) -> io::Result<Response> {
        let target = self.target(index);
        let object = self.object(index, self.states[index]);
        let begun = Instant::now();
        let reading = session.read(&target, object.as_ref().map(|object| &object.content))?;
        if self.bucket == Bucket::Small {
            lock(&session.soak.statistics).reads.record(begun.elapsed());
        }
        let response = reading.verified(&target)?;
        let is_encrypted = object.is_some_and(|object| object.is_encrypted);
        ensure(response.header(ENCRYPTION.0).is_some() == is_encrypted, || {
            format!("{target} has another encryption than it was written with")
        })?;
        Ok(response)
    }

    /// Verifies a key through the alias of the bucket's snapshot, unless that is being replaced.
    pub fn verify_snapshot(&self, session: &mut Session<'_>, index: usize) -> io::Result<()> {
        let stage = session.soak.snapshots.stage();
        let Some(state) = self.changed.state_in(stage, index, self.states[index]) else { return Ok(()) };
        let target = format!("/{}/{}", stage.alias(self.bucket), self.key(index));
        let reading = session.read(&target, self.content(index, state).as_ref())?;
        let may_be_deleted = session.soak.snapshots.stage() != stage;
        if may_be_deleted && reading.response.status == 404 {
            return Ok(());
        }
        reading.verified(&target)?;
        let mut statistics = lock(&session.soak.statistics);
        statistics.snapshot_reads += 1;
        statistics.changed_snapshot_reads += u64::from(state != self.states[index]);
        Ok(())
    }

    /// Verifies a random range of a random key's object.
    pub fn verify_range(&self, session: &mut Session<'_>, random: &mut Random) -> io::Result<()> {
        let index = self.random_index(random);
        let Some(content) = self.content(index, self.states[index]) else { return Ok(()) };
        let start = random.below(content.remaining());
        let end = start + 1 + random.below(content.remaining() - start);
        session.verify_range(&self.target(index), &content, &(start..end))
    }

    /// Compares keys, sizes and ETags with a listing from the key `first`, for at least `count`
    /// objects or to the end.
    pub fn verify_listing(&self, session: &mut Session<'_>, first: usize, count: usize) -> io::Result<()> {
        let mut expected = (first..self.states.len())
            .filter_map(|index| Some((self.key(index), self.content(index, self.states[index])?)))
            .map(|(key, content)| format!("{key} {} {}", content.remaining(), etag(content.clone())));
        let page_keys = count.min(PAGE_KEYS);
        let listing =
            format!("/{}?list-type=2&prefix={:02}-&max-keys={page_keys}", self.bucket.name(), self.worker);
        let mut target = match first.checked_sub(1) {
            Some(previous) => format!("{listing}&start-after={}", self.key(previous)),
            None => listing.clone(),
        };
        let mut listed = 0;
        while listed < count {
            let page = session.list(&target)?;
            let rows = elements(&page, "Key").zip(elements(&page, "Size")).zip(elements(&page, "ETag"));
            for ((key, size), quoted) in rows {
                let found = format!("{key} {size} {}", quoted.replace("&quot;", ""));
                let wanted = expected.next().unwrap_or_else(|| "nothing".to_owned());
                ensure(found == wanted, || format!("{target} lists {found} instead of {wanted}"))?;
                listed += 1;
            }
            let Some(token) = elements(&page, "NextContinuationToken").next() else {
                let missing = expected.next();
                return ensure(missing.is_none(), || format!("{target} lacks {missing:?}"));
            };
            let token = token.replace('+', "%2B").replace('=', "%3D");
            target = format!("{listing}&continuation-token={token}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_of_a_key_has_other_bytes() {
        let keys = Keyspace::new(Bucket::Small, 3, 7, 1);
        let first = KeyState::default().next(true);
        let deleted = first.next(false);
        let etag_of = |state| keys.content(0, state).map(etag);
        assert_eq!(etag_of(deleted), None);
        assert!(etag_of(first).is_some());
        assert_ne!(etag_of(first), etag_of(first.next(true)));
        assert_ne!(etag_of(first), etag_of(deleted.next(true)));
        assert!(KeyState(u8::MAX).next(true).is_live());
    }

    #[test]
    fn a_snapshot_has_the_state_before_the_first_later_write() {
        let [taking, taken, taking_next, taken_next] = [1, 2, 3, 4].map(SnapshotStage);
        let [first, second, third] = [1, 3, 5].map(KeyState);
        let mut changed = ChangedKeys::default();
        changed.record(0, first, taken, taken);
        changed.record(0, second, taken, taken);
        changed.record(1, first, taking, taken);
        changed.record(1, second, taken, taken);
        assert_eq!(changed.state_in(taken, 0, third), Some(first));
        assert_eq!(changed.state_in(taken, 1, third), None, "a write overlapped the creation");
        assert_eq!(changed.state_in(taken, 2, third), Some(third));
        assert_eq!(changed.state_in(taking_next, 0, third), None);
        assert_eq!(changed.state_in(taken_next, 0, third), Some(third));
    }
}
