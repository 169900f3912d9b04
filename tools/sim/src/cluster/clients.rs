//! Clients of a simulated cluster. They write, read and delete the same keys through any host, with
//! timeouts.
//!
//! The history of each key must be linearizable. A write that timed out may take effect at any
//! later time, or never.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{BucketId, DataId, PgId};
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{
        DeleteObject, DeleteVersion, FoundBody, Lookup, ObjectLocator, PutObject, PutVersion, ReadRange,
    },
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::{
    Env,
    sync::{Either, Notify, race},
};
use stria_harness::linearizable::{Call, Operation, check};
use stria_pg::{BodySink, BodySource, FragmentsRequired, PgClient, Router};
use stria_store::NewBody;

use super::SimCluster;
use crate::world::{Rng, SimEnv};

/// Number of PGs, and of the keys that are spread evenly over them.
pub const PGS: u16 = 6;
/// The number of keys that the clients use.
pub const KEYS: u64 = 12;
/// The bucket of all keys.
pub const BUCKET: BucketId = BucketId(7);
/// Longest client timeout, in nanoseconds. Some clients use a small fraction of it.
const TIMEOUT_NS_MAX: u64 = 20_000_000_000;
/// Longest time that a call may continue after the last fault has ended, in nanoseconds. It exceeds
/// the sum of the timeouts that one call can run into.
const CALL_NS_MAX: u64 = 120_000_000_000;

/// The place at which a client's requests enter the cluster.
pub trait EntryPoint {
    /// Returns the gateway that serves the client.
    fn gateway(&self) -> PgClient<SimEnv>;
}

impl EntryPoint for Router<SimEnv> {
    fn gateway(&self) -> PgClient<SimEnv> {
        self.pg_client()
    }
}

impl EntryPoint for PgClient<SimEnv> {
    fn gateway(&self) -> Self {
        self.clone()
    }
}

/// The mix of body sizes in one simulation. Large bodies dominate the run time and few bugs need
/// them, so they are rare.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// One in this many bodies is stored in extents, and one in this many is large enough to be
    /// relayed. 0 means none.
    pub(crate) extents_one_in: u64,
    pub(crate) relayed_one_in: u64,
}

impl Sizes {
    /// Many bodies of each kind.
    pub(crate) const ALL: Self = Self { extents_one_in: 5, relayed_one_in: 60 };

    fn pick(self, rng: &mut Rng) -> u64 {
        let mut occurs = |one_in| one_in > 0 && rng.chance(1, one_in);
        match (occurs(self.relayed_one_in), occurs(self.extents_one_in)) {
            (true, _) => 1_100_000,
            (_, true) => 40_000,
            _ => *rng.pick(&[0, 100, 500, 500, 3_000]),
        }
    }
}

/// The placement group of a key.
pub fn pg_of(key: u64) -> PgId {
    PgId((key % u64::from(PGS)) as u16)
}

/// Whether the key is in a versioned bucket.
pub(crate) fn has_versions(key: u64) -> bool {
    key % 4 == 3
}

/// Returns the PG, bucket and name of the object with this number.
pub fn locator(key: u64) -> ObjectLocator {
    ObjectLocator { pg: pg_of(key), bucket: BUCKET, key: Bytes::copy_from_slice(&key.to_be_bytes()) }
}

/// Returns the body of the write `number`. Neighboring pages differ, so that misplaced ones show.
pub fn content(number: u64, bytes: u64) -> Vec<u8> {
    let mut content = vec![number as u8; bytes as usize];
    content.iter_mut().step_by(4096).zip(0_u64..).for_each(|(byte, page)| *byte ^= page as u8);
    content
}

/// Returns the key of an object's row.
pub fn row_key(key: u64) -> Box<[u8]> {
    let locator = locator(key);
    stria_engine::keys::object(locator.bucket, &locator.key)
}

/// Writes the body of the write `number`.
pub async fn write_body(
    entry: &dyn EntryPoint,
    object: &ObjectLocator,
    number: u64,
    bytes: u64,
) -> Result<NewBody, EngineError> {
    let gateway = entry.gateway();
    let id = DataId(u128::from(gateway.env().random()) << 64 | u128::from(number));
    let content = content(number, bytes);
    Ok(match bytes {
        0 => NewBody::None,
        1..=32_768 => NewBody::Inline { id, bytes: Bytes::from(content) },
        _ => {
            let mut sink =
                BodySink::for_object(&gateway, object, Some(bytes), FragmentsRequired::Quorum).await;
            for piece in content.chunks(256 << 10) {
                let mut buf = gateway.env().buf(piece.len()).expect("none is refused");
                buf.copy_from_slice(piece);
                if let Err(error) = sink.push(buf).await {
                    sink.abort().await;
                    return Err(error);
                }
            }
            sink.finish().await?
        }
    })
}

/// Writes an object whose size and content encode the write's `number`.
pub async fn put(entry: &dyn EntryPoint, key: u64, number: u64, bytes: u64) -> Result<(), EngineError> {
    let gateway = entry.gateway();
    let body = write_body(entry, &locator(key), number, bytes).await?;
    // The number is also encoded in the size, so that it can be recovered from an empty object.
    let meta = ObjectMeta::new(number << 32 | bytes, [0; 16]);
    let (locator, condition) = (locator(key), WriteCondition::Always);
    if has_versions(key) {
        let put = PutVersion { locator, meta, body, condition, mode: Versioning::Enabled, reservation: None };
        return gateway.call(pg_of(key), put).await.map(drop);
    }
    gateway.call(pg_of(key), PutObject { locator, meta, body, condition, reservation: None }).await.map(drop)
}

/// Deletes the object of a key.
pub async fn delete(entry: &dyn EntryPoint, key: u64) -> Result<(), EngineError> {
    let gateway = entry.gateway();
    let (locator, condition) = (locator(key), WriteCondition::Always);
    if !has_versions(key) {
        return gateway.call(pg_of(key), DeleteObject { locator, condition }).await.map(drop);
    }
    let (version, mode) = (VersionSelector::Current, Versioning::Enabled);
    let delete = DeleteVersion { locator, condition, version, mode, bypass: false, owner: Box::default() };
    gateway.call(pg_of(key), delete).await.map(drop)
}

/// Reads an object, verifies its body, and returns the number of the write that created it, or 0 if
/// there is none.
pub async fn get(entry: &dyn EntryPoint, key: u64) -> Result<u64, EngineError> {
    let gateway = entry.gateway();
    let lookup = Lookup {
        locator: locator(key),
        version: VersionSelector::Current,
        body: true,
        range: ReadRange::All,
    };
    let found = match gateway.call(pg_of(key), lookup).await {
        Ok(found) => found,
        Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => return Ok(0),
        Err(error) => return Err(error),
    };
    let _pin = stria_pg::PinGuard::for_lookup(&gateway, pg_of(key), &found);
    let (number, bytes) = (found.meta.size >> 32, found.meta.size & 0xffff_ffff);
    let body = match found.body {
        FoundBody::None => Bytes::new(),
        FoundBody::Bytes(bytes) => bytes,
        FoundBody::Extents(body) => {
            let rows = || locator(key).rows(&found.meta);
            BodySource::new(&gateway, body, pg_of(key), rows).read_range(0, bytes).await?
        }
        FoundBody::Coded(body, set) => {
            BodySource::coded(&gateway, body, pg_of(key), *set).read_range(0, bytes).await?
        }
        FoundBody::Parts | FoundBody::Tiered => panic!("only whole, local bodies were put"),
    };
    assert!(body == content(number, bytes), "write {number} of key {key}");
    Ok(number)
}

/// The simulated clients and the history of their operations.
pub(crate) struct Clients {
    cluster: Rc<SimCluster>,
    sizes: Sizes,
    /// The number of keys that are used. With more than [`KEYS`], most bodies can be packed.
    pub(crate) key_count: u64,
    /// The operations on each key. A value is the number of its write, or 0 for no object.
    histories: RefCell<BTreeMap<u64, Vec<Operation<u64>>>>,
    writes: Cell<u64>,
    /// Number of acknowledged writes.
    pub(crate) acked: Cell<u64>,
    /// Notified when a write is acknowledged.
    pub(crate) acknowledged: Notify,
    are_stopped: Cell<bool>,
    /// Each running call holds a reference to this, even after its client has timed out.
    running: Rc<()>,
}

impl Clients {
    pub fn new(cluster: Rc<SimCluster>, sizes: Sizes) -> Rc<Self> {
        Self::with_keys(cluster, sizes, KEYS)
    }

    pub(crate) fn with_keys(cluster: Rc<SimCluster>, sizes: Sizes, key_count: u64) -> Rc<Self> {
        Rc::new(Self {
            cluster,
            sizes,
            key_count,
            histories: RefCell::default(),
            writes: Cell::default(),
            acked: Cell::default(),
            acknowledged: Notify::default(),
            are_stopped: Cell::default(),
            running: Rc::default(),
        })
    }

    /// Stops the clients, and waits for all calls: a write that has timed out may still change
    /// rows. The caller must hold the only other reference to the clients.
    ///
    /// # Panics
    /// If a call hangs although there are no more faults.
    pub(crate) async fn stop(self: &Rc<Self>) {
        self.are_stopped.set(true);
        let world = &self.cluster.world;
        let until_ns = world.now_ns() + CALL_NS_MAX;
        while Rc::strong_count(self) > 1 || Rc::strong_count(&self.running) > 1 {
            assert!(world.now_ns() < until_ns, "a call hangs{}", self.cluster.describe());
            world.sleep_until(world.now_ns() + 100_000_000).await;
        }
    }

    /// Returns the gateway of some core on the host of `drive`, unless the host is down.
    fn gateway(&self, drive: u16) -> Option<PgClient<SimEnv>> {
        let gateways = self.cluster.gateways(drive);
        (!gateways.is_empty()).then(|| self.cluster.world.rng(|rng| rng.pick(&gateways).clone()))
    }

    /// Records the start of an operation, and returns its index in the key's history.
    fn begin(&self, key: u64, call: Call<u64>) -> usize {
        let mut histories = self.histories.borrow_mut();
        let history = histories.entry(key).or_default();
        history.push(Operation { begun: self.cluster.world.now_ns(), ended: None, call });
        history.len() - 1
    }

    /// Records the result of an operation.
    fn end(&self, key: u64, nth: usize, call: Call<u64>) {
        let mut histories = self.histories.borrow_mut();
        let operation = &mut histories.get_mut(&key).expect("it has begun")[nth];
        (operation.ended, operation.call) = (Some(self.cluster.world.now_ns()), call);
    }

    /// Runs a call on the host of `drive`. Returns `None` if it fails or times out.
    async fn wait<T: 'static>(
        &self,
        env: SimEnv,
        timeout_ns: u64,
        call: impl Future<Output = Result<T, EngineError>> + 'static,
    ) -> Option<T> {
        let (until_ns, running) = (self.cluster.world.now_ns() + timeout_ns, self.running.clone());
        let call = async move {
            let _running = running;
            call.await
        };
        match race(env.run(call), self.cluster.world.sleep_until(until_ns)).await {
            Either::First(Some(Ok(answer))) => Some(answer),
            _ => None,
        }
    }

    /// Reads a key through the host of `drive`. Returns whether the read succeeded.
    pub(crate) async fn read(&self, drive: u16, key: u64, timeout_ns: u64) -> bool {
        let Some(gateway) = self.gateway(drive) else { return false };
        let nth = self.begin(key, Call::Read(0));
        let env = gateway.env().clone();
        let found = self.wait(env, timeout_ns, async move { get(&gateway, key).await }).await;
        found.map(|found| self.end(key, nth, Call::Read(found))).is_some()
    }

    /// Writes or deletes a key through the host of `drive`. Returns whether that was acknowledged.
    pub(crate) async fn write(&self, drive: u16, key: u64, timeout_ns: u64) -> bool {
        let Some(gateway) = self.gateway(drive) else { return false };
        let (world, env) = (&self.cluster.world, gateway.env().clone());
        let answer = if world.rng(|rng| rng.chance(1, 8)) {
            let nth = self.begin(key, Call::Write(0));
            let deleted = self.wait(env, timeout_ns, async move { delete(&gateway, key).await }).await;
            deleted.map(|()| (nth, 0))
        } else {
            let bytes = world.rng(|rng| {
                if self.key_count > KEYS { rng.between(3_000, 45_000) } else { self.sizes.pick(rng) }
            });
            let number = self.writes.get() + 1;
            self.writes.set(number);
            let nth = self.begin(key, Call::Write(number));
            let put = async move { put(&gateway, key, number, bytes).await };
            let record = self.cluster.watch.next_record(pg_of(key));
            self.wait(env, timeout_ns, put).await.map(|()| {
                self.cluster.watch.on_acknowledged(pg_of(key), record);
                (nth, number)
            })
        };
        if let Some((nth, number)) = answer {
            self.end(key, nth, Call::Write(number));
            self.acked.set(self.acked.get() + 1);
            self.acknowledged.notify_all();
        }
        answer.is_some()
    }

    /// Reads and writes through random hosts until the clients are stopped.
    pub(crate) async fn work(self: Rc<Self>, pause_ns_max: u64) {
        let world = self.cluster.world.clone();
        loop {
            world.sleep_until(world.now_ns() + world.rng(|rng| rng.below(pause_ns_max))).await;
            if self.are_stopped.get() {
                return;
            }
            let (drive, key) = (self.cluster.any(), world.rng(|rng| rng.below(self.key_count)));
            let timeout_ns = world.rng(|rng| TIMEOUT_NS_MAX >> rng.below(8));
            if world.rng(|rng| rng.chance(1, 2)) {
                self.read(drive, key, timeout_ns).await;
            } else {
                self.write(drive, key, timeout_ns).await;
            }
        }
    }

    /// Returns the acknowledged PUTs and deletions of a key: the number of each, which is 0 for a
    /// deletion, and the time at which it began.
    pub(crate) fn acknowledged_writes(&self, key: u64) -> Vec<(u64, u64)> {
        let write = |operation: &Operation<u64>| match operation.call {
            Call::Write(number) => operation.ended.map(|_| (number, operation.begun)),
            Call::Read(_) => None,
        };
        self.histories.borrow().get(&key).into_iter().flatten().filter_map(write).collect()
    }

    /// Checks that the history of each key is linearizable.
    ///
    /// # Panics
    /// If one is not.
    pub(crate) fn check_linearizable(&self) {
        for (key, history) in &*self.histories.borrow() {
            let Err(at_ns) = check(0, history) else { continue };
            let near = |operation: &&Operation<u64>| {
                let end = operation.ended.unwrap_or(operation.begun);
                end + 2_000_000_000 > at_ns && operation.begun < at_ns + 200_000_000
            };
            let near: Vec<_> = history.iter().filter(near).collect();
            panic!("the history of key {key} is not linearizable at {at_ns} ns: {near:#?}");
        }
    }
}
