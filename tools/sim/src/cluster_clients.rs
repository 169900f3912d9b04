//! Clients of a simulated cluster: they write, read and delete the same keys through any node, and give up when that takes too long.
//!
//! Invariant: what they did to a key and what they were told has an order in which each operation lies between its begin and its answer; a
//! write that was not answered may take effect at any time, or never. Runs on the simulator's thread.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{BucketId, DataId, PgId};
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{DeleteObject, DeleteVersion, FoundBody, Lookup, ObjectLocator, PutObject, PutVersion},
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::{
    Env,
    sync::{Either, Notify, race},
};
use stria_pg::{BodySink, BodySource, Router};
use stria_store::NewBody;

use crate::{
    cluster::Nodes,
    linearizable::{Call, Operation, check},
    world::{Rng, SimEnv},
};

/// Number of placement groups, and of keys, which are spread evenly over them.
pub(crate) const PGS: u16 = 6;
pub(crate) const KEYS: u64 = 12;
/// The longest time that a client waits for an answer, nanoseconds. Some wait for a small part of it.
const PATIENCE_NS_MAX: u64 = 20_000_000_000;

/// What clients write in one simulation. Most of the time that a simulation takes goes into copying bodies, and most mistakes need none that is large.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// One in so many bodies lies outside the log, and one in so many is passed on while it comes; 0 for none.
    pub(crate) staged_one_in: u64,
    pub(crate) passed_one_in: u64,
}

impl Sizes {
    /// Many bodies of each kind.
    pub(crate) const ALL: Self = Self { staged_one_in: 5, passed_one_in: 60 };

    fn pick(self, rng: &mut Rng) -> u64 {
        let mut strikes = |one_in| one_in > 0 && rng.chance(1, one_in);
        match (strikes(self.passed_one_in), strikes(self.staged_one_in)) {
            (true, _) => 1_100_000,
            (_, true) => 40_000,
            _ => *rng.pick(&[0, 100, 500, 500, 3_000]),
        }
    }
}

/// The placement group of a key.
pub(crate) fn pg_of(key: u64) -> PgId {
    PgId((key % u64::from(PGS)) as u16)
}

/// Whether the versions of a key are kept.
fn has_versions(key: u64) -> bool {
    key % 4 == 3
}

fn locator(key: u64) -> ObjectLocator {
    ObjectLocator { pg: pg_of(key), bucket: BucketId(7), key: Bytes::copy_from_slice(&key.to_be_bytes()) }
}

/// Writes the object of a key; its size and content tell the number of the write.
pub(crate) async fn put(
    router: &Router<SimEnv>,
    key: u64,
    number: u64,
    bytes: u64,
) -> Result<(), EngineError> {
    let id = DataId(u128::from(router.env().random()) << 64 | u128::from(number));
    let content = vec![number as u8; bytes as usize];
    let body = match bytes {
        0 => NewBody::None,
        1..=32_768 => NewBody::Inline { id, bytes: Bytes::from(content) },
        _ => {
            let mut fan = BodySink::new(router, pg_of(key), Some(bytes));
            for piece in content.chunks(256 << 10) {
                let mut buf = router.env().buf(piece.len()).expect("none is refused");
                buf.copy_from_slice(piece);
                if let Err(error) = fan.push(buf).await {
                    fan.abort().await;
                    return Err(error);
                }
            }
            NewBody::Extents(Box::new(fan.finish().await?))
        }
    };
    // The number of the write is in the size, so that even an empty body tells which write it is.
    let meta = ObjectMeta::new(number << 32 | bytes, [0; 16]);
    let (locator, condition) = (locator(key), WriteCondition::Always);
    if has_versions(key) {
        let put = PutVersion { locator, meta, body, condition, mode: Versioning::Enabled, reservation: None };
        return router.call(pg_of(key), put).await.map(drop);
    }
    router.call(pg_of(key), PutObject { locator, meta, body, condition, reservation: None }).await.map(drop)
}

/// Deletes the object of a key.
pub(crate) async fn delete(router: &Router<SimEnv>, key: u64) -> Result<(), EngineError> {
    let (locator, condition) = (locator(key), WriteCondition::Always);
    if !has_versions(key) {
        return router.call(pg_of(key), DeleteObject { locator, condition }).await.map(drop);
    }
    let (version, mode) = (VersionSelector::Current, Versioning::Enabled);
    let delete = DeleteVersion { locator, condition, version, mode, bypass: false, owner: Box::default() };
    router.call(pg_of(key), delete).await.map(drop)
}

/// The number of the write that made an object, whose body is compared; 0 when there is none.
pub(crate) async fn get(router: &Router<SimEnv>, key: u64) -> Result<u64, EngineError> {
    let lookup = Lookup { locator: locator(key), version: VersionSelector::Current, body: true };
    let found = match router.call(pg_of(key), lookup).await {
        Ok(found) => found,
        Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => return Ok(0),
        Err(error) => return Err(error),
    };
    let _pin = stria_pg::PinGuard::for_lookup(router, pg_of(key), &found);
    let (number, bytes) = (found.meta.size >> 32, found.meta.size & 0xffff_ffff);
    let body = match found.body {
        FoundBody::None => Bytes::new(),
        FoundBody::Bytes(bytes) => bytes,
        FoundBody::Extents(body) => {
            let rows = || locator(key).rows(found.meta.version.map(|version| version.id));
            BodySource::new(router, body, pg_of(key), rows).read_range(0, bytes).await?
        }
        FoundBody::Parts => panic!("no parts were put"),
    };
    assert!(body == vec![number as u8; bytes as usize], "write {number} of key {key}");
    Ok(number)
}

/// What a call gives that runs at a node; `None` when the node died with it.
async fn unless_it_dies<T: 'static>(env: SimEnv, call: impl Future<Output = T> + 'static) -> Option<T> {
    let (sender, receiver) = stria_env::sync::oneshot();
    env.spawn(async move { sender.send(call.await) });
    receiver.await
}

/// What clients did to each key, and what they were told.
pub(crate) struct Clients {
    nodes: Rc<Nodes>,
    sizes: Sizes,
    /// The operations on each key. A value is the number of the write that made it, 0 where there is no object.
    histories: RefCell<BTreeMap<u64, Vec<Operation<u64>>>>,
    writes: Cell<u64>,
    /// Number of writes that were answered.
    pub(crate) acked: Cell<u64>,
    /// Rings when a write was answered.
    pub(crate) answered: Notify,
    pub(crate) are_over: Cell<bool>,
    /// Each call has a reference to this while it runs, also when its client has given up.
    running: Rc<()>,
}

impl Clients {
    pub(crate) fn new(nodes: Rc<Nodes>, sizes: Sizes) -> Rc<Self> {
        Rc::new(Self {
            nodes,
            sizes,
            histories: RefCell::default(),
            writes: Cell::default(),
            acked: Cell::default(),
            answered: Notify::default(),
            are_over: Cell::default(),
            running: Rc::default(),
        })
    }

    /// Whether a call still runs at some node.
    pub(crate) fn are_calling(&self) -> bool {
        Rc::strong_count(&self.running) > 1
    }

    /// Notes an operation that begins now. Returns its place in the history of the key.
    fn begin(&self, key: u64, call: Call<u64>) -> usize {
        let mut histories = self.histories.borrow_mut();
        let history = histories.entry(key).or_default();
        history.push(Operation { begun: self.nodes.world.now_ns(), ended: None, call });
        history.len() - 1
    }

    /// Notes that an operation was answered, and what it was.
    fn end(&self, key: u64, nth: usize, call: Call<u64>) {
        let mut histories = self.histories.borrow_mut();
        let operation = &mut histories.get_mut(&key).expect("it has begun")[nth];
        (operation.ended, operation.call) = (Some(self.nodes.world.now_ns()), call);
    }

    /// What a call gives that runs at a node; `None` when it is not answered in time.
    async fn wait<T: 'static>(
        &self,
        env: SimEnv,
        patience_ns: u64,
        call: impl Future<Output = Result<T, EngineError>> + 'static,
    ) -> Option<T> {
        let (until_ns, running) = (self.nodes.world.now_ns() + patience_ns, self.running.clone());
        let call = async move {
            let _running = running;
            call.await
        };
        match race(unless_it_dies(env, call), self.nodes.world.sleep_until(until_ns)).await {
            Either::First(Some(Ok(answer))) => Some(answer),
            _ => None,
        }
    }

    /// Reads a key through a node. Returns whether that was answered.
    pub(crate) async fn read(&self, node: u16, key: u64, patience_ns: u64) -> bool {
        let Some(router) = self.nodes.routers(node).pop() else { return false };
        let nth = self.begin(key, Call::Read(0));
        let env = router.env().clone();
        let found = self.wait(env, patience_ns, async move { get(&router, key).await }).await;
        found.map(|found| self.end(key, nth, Call::Read(found))).is_some()
    }

    /// Writes a key through a node, or deletes it. Returns whether that was answered.
    pub(crate) async fn write(&self, node: u16, key: u64, patience_ns: u64) -> bool {
        let Some(router) = self.nodes.routers(node).pop() else { return false };
        let (world, env) = (&self.nodes.world, router.env().clone());
        let answer = if world.rng(|rng| rng.chance(1, 8)) {
            let nth = self.begin(key, Call::Write(0));
            let deleted = self.wait(env, patience_ns, async move { delete(&router, key).await }).await;
            deleted.map(|()| (nth, 0))
        } else {
            let bytes = world.rng(|rng| self.sizes.pick(rng));
            let number = self.writes.get() + 1;
            self.writes.set(number);
            let nth = self.begin(key, Call::Write(number));
            let put = async move { put(&router, key, number, bytes).await };
            self.wait(env, patience_ns, put).await.map(|()| (nth, number))
        };
        if let Some((nth, number)) = answer {
            self.end(key, nth, Call::Write(number));
            self.acked.set(self.acked.get() + 1);
            self.answered.notify_all();
        }
        answer.is_some()
    }

    /// Writes and reads again and again through any node, until all is over.
    pub(crate) async fn work(self: Rc<Self>, pause_ns_max: u64) {
        let world = self.nodes.world.clone();
        loop {
            world.sleep_until(world.now_ns() + world.rng(|rng| rng.below(pause_ns_max))).await;
            if self.are_over.get() {
                return;
            }
            let (node, key) = (self.nodes.any(), world.rng(|rng| rng.below(KEYS)));
            let patience_ns = world.rng(|rng| PATIENCE_NS_MAX >> rng.below(8));
            if world.rng(|rng| rng.chance(1, 2)) {
                self.read(node, key, patience_ns).await;
            } else {
                self.write(node, key, patience_ns).await;
            }
        }
    }

    /// Checks what clients were told about each key.
    ///
    /// # Panics
    /// When no order of the operations explains it.
    pub(crate) fn judge(&self) {
        for (key, history) in &*self.histories.borrow() {
            let Err(at_ns) = check(0, history) else { continue };
            let near = |operation: &&Operation<u64>| {
                let end = operation.ended.unwrap_or(operation.begun);
                end + 2_000_000_000 > at_ns && operation.begun < at_ns + 200_000_000
            };
            let near: Vec<_> = history.iter().filter(near).collect();
            panic!("no order explains key {key} at {at_ns} ns: {near:#?}");
        }
    }
}
