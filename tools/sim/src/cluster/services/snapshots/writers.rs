//! The clients that change the buckets of the snapshots workload.

use stria_bucket::lifecycle::{Lifecycle, Rule, Superseded, When};
use stria_engine::{
    calls::{MetadataChange, UpdateMetadata},
    object::{StorageClass, Versioning},
};
use stria_services::lifecycle::{LifecycleBucket, LifecycleChange, LifecyclePass};

use super::*;
use crate::history::{SimObject, delete, number_of, read_object};

const KEYS_PER_CLIENT: usize = 5;
const VERSIONS_MAX: usize = 5;
/// A time by which any two clocks differ less, in nanoseconds.
const SKEW_NS_MAX: u64 = SECOND_NS;

/// A key that a client is using. It is given up after a write whose outcome is unknown.
pub(super) struct ActiveKey {
    locator: ObjectLocator,
    mode: Versioning,
    /// Its versions, newest first, each with its name.
    versions: Vec<(ModelVersion, VersionSelector)>,
    /// The Last-Modified time of the last put, and the time of its acknowledgement.
    modified: (u64, u64),
}

#[derive(Clone)]
enum KeyWrite {
    Put(SimObject),
    Delete,
    /// Deletes the version at this index.
    DeleteVersion(usize, VersionSelector),
    /// A lifecycle rule removes the oldest of this many versions.
    Expire(usize),
    Tag,
}

/// Counts the changes of a lifecycle pass in a bucket with this versioning.
struct ExpiryCounter(Versioning, Cell<u64>);

impl LifecycleBucket for ExpiryCounter {
    fn versioning(&self) -> Option<Versioning> {
        Some(self.0)
    }

    fn record(&self, _: &LifecycleChange<'_>) {
        self.1.update(|count| count + 1);
    }
}

/// Runs a lifecycle pass whose rule removes the oldest of the `count` versions of one key.
async fn expire(
    gateway: &PgClient<SimEnv>,
    locator: &ObjectLocator,
    mode: Versioning,
    count: usize,
) -> Result<(), EngineError> {
    let rule = Rule {
        prefix: String::from_utf8_lossy(&locator.key).into(),
        expiration: (count == 1).then_some(When::Days(1)),
        noncurrent: (count > 1).then(|| Superseded { days: 1, kept: count as u64 - 2 }),
        ..lifecycle::rules().0.remove(0)
    };
    let (bucket, rules) = (ExpiryCounter(mode, Cell::new(0)), Lifecycle(vec![rule]));
    let (scan, now_ms) = (scan_of(gateway, (locator.pg, locator.bucket)), gateway.env().wall_ms() + 60_000);
    LifecyclePass { scan, bucket: &bucket, rules: &rules, now_ms, day_ms: 1 }.run().await?;
    (bucket.1.get() == 1).then_some(()).ok_or(EngineError::Unreachable)
}

impl KeyWrite {
    /// Returns the name of the added version, and the Last-Modified time of a put.
    async fn run(
        self,
        gateway: PgClient<SimEnv>,
        locator: ObjectLocator,
        mode: Versioning,
    ) -> Result<(VersionSelector, u64), EngineError> {
        let current = VersionSelector::Current;
        let version = match self {
            Self::Put(object) => {
                let written = object.put(&gateway, locator, mode).await?;
                return Ok((VersionSelector::of(written.version), written.modified_ms));
            }
            Self::Delete => delete(&gateway, locator, current, mode).await?.version,
            Self::DeleteVersion(_, name) => delete(&gateway, locator, name, mode).await?.version,
            Self::Expire(count) => expire(&gateway, &locator, mode, count).await.map(|()| None)?,
            Self::Tag => {
                let change = MetadataChange::Tags { authorized_acl: Box::default(), tags: [1].into() };
                gateway.call(locator.pg, UpdateMetadata { locator, version: current, change }).await?;
                None
            }
        };
        Ok((VersionSelector::of(version), 0))
    }
}

impl ActiveKey {
    /// Returns the versions after `write`. `name` is that of the version which it adds.
    fn after(&self, write: &KeyWrite, name: VersionSelector) -> Vec<(ModelVersion, VersionSelector)> {
        let (mut versions, is_null) = (self.versions.clone(), self.mode != Versioning::Enabled);
        let mut add = |write| {
            versions.retain(|(version, _)| !(is_null && version.is_null));
            versions.insert(0, (ModelVersion { write, is_null }, name));
        };
        match write {
            KeyWrite::Put(object) => add(Some(object.number)),
            KeyWrite::Delete if self.mode == Versioning::Off => versions.clear(),
            KeyWrite::Delete => add(None),
            KeyWrite::DeleteVersion(index, _) => drop(versions.remove(*index)),
            KeyWrite::Expire(_) => drop(versions.pop()),
            KeyWrite::Tag => {}
        }
        versions
    }

    fn current_write(&self) -> Option<u64> {
        self.versions.first().and_then(|(version, _)| version.write)
    }
}

impl Snapshots {
    fn new_key(&self, bucket: BucketId) -> ActiveKey {
        let number = self.next_number();
        let key = format!("{}{number:05}", ["", "a/", "b/", "b/c/"][number as usize % 4]);
        let mode = if bucket == VERSIONED { Versioning::Enabled } else { Versioning::Off };
        ActiveKey { locator: locate(bucket, key.into()), mode, versions: Vec::new(), modified: (0, 0) }
    }

    fn next_number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    fn choose_write(&self, key: &ActiveKey, rng: &mut Rng) -> KeyWrite {
        let (count, is_plain) = (key.versions.len(), key.mode == Versioning::Off);
        match if count >= VERSIONS_MAX { rng.below(3) } else { rng.below(10) } {
            0 | 1 if count > 0 && !is_plain => {
                let index = rng.below(count as u64) as usize;
                KeyWrite::DeleteVersion(index, key.versions[index].1)
            }
            2 if count > usize::from(!is_plain) => KeyWrite::Expire(count),
            3 => KeyWrite::Delete,
            4 if key.current_write().is_some() => KeyWrite::Tag,
            _ => {
                let number = self.next_number();
                let bytes = *rng.pick(&[0, 100, 100, 5_000, 20_000, 32_900, 45_000]);
                let parts = if bytes > 0 && rng.chance(1, 4) { 2 } else { 0 };
                let class = if rng.chance(1, 4) { StorageClass::GlacierIr } else { StorageClass::Standard };
                KeyWrite::Put(SimObject {
                    number,
                    bytes,
                    parts,
                    class,
                    seal: self.rotation.seal(number as u8),
                })
            }
        }
    }

    /// Makes one write to a key of `bucket`.
    pub(super) async fn change_key(&self, run: &Run, bucket: BucketId) {
        let world = &run.cluster.world;
        let Some(gateway) = any_gateway(run) else { return };
        let slot = (bucket, world.rng(|rng| rng.below(KEYS_PER_CLIENT as u64)));
        let known =
            self.active_keys.borrow_mut().remove(&slot).filter(|_| !world.rng(|rng| rng.chance(1, 30)));
        let mut key = known.unwrap_or_else(|| self.new_key(bucket));
        if bucket == MIXED && world.rng(|rng| rng.chance(1, 5)) {
            key.mode = world.rng(|rng| *rng.pick(&[Versioning::Enabled, Versioning::Suspended]));
        }
        let write = world.rng(|rng| self.choose_write(&key, rng));
        let (name, begun_ns) = ((bucket, key.locator.key.clone()), world.now_ns());
        let after = key.after(&write, VersionSelector::Null).into_iter().map(|(version, _)| version);
        self.oracle.borrow_mut().begin(&name, after.collect(), begun_ns);
        let writing = write.clone().run(gateway.clone(), key.locator.clone(), key.mode);
        let Some(Ok((version, modified_ms))) = gateway.env().run(writing).await else { return };
        self.oracle.borrow_mut().acknowledge(&name, world.now_ns());
        run.acked.update(|count| count + 1);
        if bucket == PLAIN && begun_ns > key.modified.1 + 2 * SKEW_NS_MAX {
            check_window(run, &key).await;
        }
        key.versions = key.after(&write, version);
        if matches!(write, KeyWrite::Put(_)) {
            key.modified = (modified_ms, world.now_ns());
        }
        self.active_keys.borrow_mut().insert(slot, key);
    }

    /// Writes the keys 1, 2, 3... in their order, and quickly while a snapshot is being taken.
    pub(super) async fn extend_sequence(&self, run: &Run) {
        while !run.is_over.get() {
            let starts = self.cut_begins.notified();
            let is_burst = matches!(race(starts, run.pause(2 * SECOND_NS)).await, Either::First(()));
            for _ in 0..if is_burst { 30 } else { 1 } {
                let Some(gateway) = any_gateway(run) else { break };
                let number = self.sequence_acked.get() + 1;
                let (locator, env) = (locate(SEQUENCE, sequence_key(number)), gateway.env().clone());
                let put =
                    async move { SimObject::new(number, 0).put(&gateway, locator, Versioning::Off).await };
                let Some(Ok(_)) = env.run(put).await else { break };
                self.sequence_acked.set(number);
                if self.running_cuts.get() == 0 {
                    break;
                }
            }
        }
    }
}

/// Checks that the window still has the object that `key` had before its last write.
async fn check_window(run: &Run, key: &ActiveKey) {
    let (Some(write), (modified_ms, acked_ns)) = (key.current_write(), key.modified) else { return };
    let (locator, as_of) = (key.locator.clone(), Some(AsOf::Time(modified_ms)));
    let read = async move |gateway| read_object(&gateway, &locator, VersionSelector::Current, as_of).await;
    let found = match attempt(run, read).await {
        Some(Ok((meta, _))) => Some(number_of(meta.etag.md5)),
        Some(Err(EngineError::NoSuchKey)) => None,
        _ => return,
    };
    let may_have_expired = run.cluster.world.now_ns() + SKEW_NS_MAX > acked_ns + WINDOW_MS * 1_000_000;
    assert!(may_have_expired || found == Some(write), "the window has {found:?}, not write {write}");
}
