//! Engine calls and body transfers through a random shard. This includes slow and aborted uploads,
//! and reads that race with overwrites.
//!
//! As in the server, a client reaches the engine through the router of the core that it is
//! connected to. The clients run on simulated cores.

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use stria_base::{BucketId, DataId, PgId, ShardId};
use stria_engine::{
    EngineError,
    calls::{FindPart, FoundBody, Lookup, ObjectLocator, Operation, ReadRange},
    object::VersionSelector,
};
use stria_env::Env;
use stria_pg::{BodySink, BodySource, PinGuard, Router};
use stria_store::NewBody;

use crate::{
    engine::clients::{EngineBoot, Object, object_of},
    store::value::{fill_body, is_body},
    world::{SimEnv, Visit},
};

/// Largest body, bytes, that clients put inline.
const INLINE_BYTES_MAX: u32 = 5_000;

/// A call that is being waited for.
struct Waiting<'c>(&'c Cell<u32>);

impl<'c> Waiting<'c> {
    fn new(count: &'c Cell<u32>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// An object that was looked up, and whose body is still to be read.
pub(crate) struct Opened {
    router: Router<SimEnv>,
    locator: ObjectLocator,
    object: Object,
    body: FoundBody,
    /// Keeps the space of the body; `None` when nothing has to be kept.
    _pin: Option<PinGuard<SimEnv>>,
}

impl Opened {
    /// The object.
    pub(crate) fn object(&self) -> &Object {
        &self.object
    }
}

impl EngineBoot {
    /// Connects a client to a random live shard. The client uses that shard's router, and is killed
    /// if the shard fails while the returned guard is alive.
    pub(crate) async fn connect(&self) -> (Router<SimEnv>, Visit) {
        let live_shards: Vec<usize> = self.drive.live_shards().collect();
        let router = self.drive.routers[self.rng(|rng| *rng.pick(&live_shards))].clone();
        let visit = self.world().visit(router.env().shard()).await;
        (router, visit)
    }

    /// Runs a call on the shard that owns `pg`.
    pub(crate) async fn call<T, O>(&self, pg: PgId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        let (router, _connected) = self.connect().await;
        self.await_response(router.call(pg, operation)).await
    }

    /// Runs a call on the shard `shard`.
    pub(crate) async fn call_shard<T, O>(&self, shard: ShardId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        let (router, _connected) = self.connect().await;
        self.await_response(router.call_shard(shard, operation)).await
    }

    /// Waits for the result of a call. If a shard has failed, the outcome is unknown and the client
    /// stops.
    async fn await_response<T>(
        &self,
        call: impl Future<Output = Result<T, EngineError>>,
    ) -> Result<T, EngineError> {
        let answer = {
            let _waiting = Waiting::new(&self.waiting);
            call.await
        };
        if matches!(answer, Err(EngineError::Unreachable)) {
            assert!(self.world().failed().is_some(), "no shard has failed");
            std::future::pending::<()>().await;
        }
        answer
    }

    /// Makes the body with this number; a large one is on the disks afterwards.
    pub(crate) async fn new_body(&self, pg: PgId, body: u64, bytes: u32) -> NewBody {
        if bytes == 0 {
            return NewBody::None;
        }
        if bytes <= INLINE_BYTES_MAX {
            let mut inline = vec![0; bytes as usize];
            fill_body(body, 0, &mut inline);
            return NewBody::Inline { id: DataId(u128::from(body)), bytes: Bytes::from(inline) };
        }
        self.send_body(pg, body, u64::from(bytes)).await
    }

    async fn send_body(&self, pg: PgId, body: u64, bytes: u64) -> NewBody {
        let (router, _connected) = self.connect().await;
        let _writing = self.drive.traffic.writing([router.env().shard(), router.owner(pg)]);
        // The length is unknown when a client sends its body in chunks.
        let length = self.rng(|rng| rng.chance(3, 4)).then_some(bytes);
        let mut fan = BodySink::new(&router.pg_client(), pg, length);
        self.send(&mut fan, body, bytes, bytes).await;
        fan.finish().await.unwrap_or_else(|error| panic!("writing body {body}: {error}"))
    }

    /// Begins to send a body, and gives up.
    pub(crate) async fn give_up_body(&self, pg: PgId) {
        let (router, _connected) = self.connect().await;
        let _writing = self.drive.traffic.writing([router.env().shard(), router.owner(pg)]);
        let (body, bytes) = (self.next_id(), self.rng(|rng| rng.between(5_001, 150_000)));
        let sent = self.rng(|rng| rng.between(1, bytes));
        let mut fan = BodySink::new(&router.pg_client(), pg, Some(bytes));
        self.send(&mut fan, body, sent, bytes).await;
        fan.abort().await;
    }

    /// Sends at least `sent` bytes of a body of `bytes` bytes, in pieces, perhaps slowly.
    async fn send(&self, fan: &mut BodySink<SimEnv>, body: u64, sent: u64, bytes: u64) {
        let env = &self.drive.envs[0];
        let pause_ns_max = self.rng(|rng| *rng.pick(&[0, 0, 0, 500_000]));
        let mut at = 0;
        while at < sent {
            let piece = (bytes - at).min(self.rng(|rng| rng.between(1, 33)) * 4096);
            let mut buf = env.buf(piece as usize).expect("none is refused");
            fill_body(body, at, &mut buf);
            at += piece;
            let pushed = self.await_response(fan.push(buf)).await;
            pushed.unwrap_or_else(|error| panic!("sending body {body}: {error}"));
            if pause_ns_max > 0 {
                env.sleep(self.rng(|rng| rng.below(pause_ns_max))).await;
            }
        }
    }

    /// Looks a version of a key up, to read its body.
    pub(crate) async fn open(
        &self,
        bucket: BucketId,
        key: usize,
        version: VersionSelector,
    ) -> Result<Opened, EngineError> {
        let locator = self.locator(bucket, key);
        let (router, _connected) = self.connect().await;
        let lookup = Lookup { locator: locator.clone(), version, body: true, range: ReadRange::All };
        let found = self.await_response(router.call(locator.pg, lookup)).await?;
        let _pin = stria_pg::PinGuard::for_lookup(&router.pg_client(), locator.pg, &found);
        Ok(Opened { object: object_of(&found.meta), body: found.body, router, locator, _pin })
    }

    /// Reads all of an object, and checks every byte. The pauses between two reads have up to
    /// `pause_ns_max` nanoseconds.
    pub(crate) async fn read(&self, opened: Opened, pause_ns_max: u64) -> Object {
        let Opened { router, locator, object, body, _pin } = opened;
        let _connected = self.world().visit(router.env().shard()).await;
        let FoundBody::Parts = body else {
            let (_, number, bytes) = object.parts[0];
            self.check_body(&router, body, (number, bytes), pause_ns_max).await;
            return object;
        };
        let id = object.upload.expect("only multipart objects have parts");
        for (number, body, bytes) in &object.parts {
            let call = FindPart { locator: locator.clone(), id, number: *number, range: ReadRange::All };
            let part = self.await_response(router.call(locator.pg, call)).await;
            let part = part.unwrap_or_else(|error| panic!("part {number} of {:?}: {error}", locator.key));
            self.check_body(&router, part.body, (*body, *bytes), pause_ns_max).await;
        }
        object
    }

    async fn check_body(
        &self,
        router: &Router<SimEnv>,
        found: FoundBody,
        (body, bytes): (u64, u32),
        pause_ns_max: u64,
    ) {
        let source = match found {
            FoundBody::None => return assert_eq!(bytes, 0),
            FoundBody::Bytes(there) => {
                assert!(there.len() == bytes as usize && is_body(body, 0, &there), "wrong bytes served");
                return;
            }
            FoundBody::Extents(extents) => BodySource::new(&router.pg_client(), extents, PgId(0), Vec::new),
            FoundBody::Parts | FoundBody::Coded(..) | FoundBody::Tiered => {
                panic!("a standalone server has returned {found:?}")
            }
        };
        assert_eq!(source.bytes(), u64::from(bytes));
        let mut at = 0;
        while at < u64::from(bytes) {
            if pause_ns_max > 0 {
                router.env().sleep(self.rng(|rng| rng.below(pause_ns_max))).await;
            }
            let most = (u64::from(bytes) - at).min(self.rng(|rng| rng.between(1, 100_000)));
            let there = match self.rng(|rng| rng.below(4)) {
                0 => source.read_range(at, at + most).await,
                _ => match source.cached(at) {
                    Some(cached) => Ok(cached),
                    None => {
                        source.read(&source.plan_read(at..at + most)).await.map(|mut read| read.take(most))
                    }
                },
            };
            let there = there.unwrap_or_else(|error| panic!("reading body {body}: {error}"));
            assert!(!there.is_empty() && is_body(body, at, &there), "wrong bytes served");
            at += there.len() as u64;
        }
    }

    /// Reads an object slowly, while others may replace or delete it.
    pub(crate) fn read_slowly(self: &Rc<Self>, opened: Opened) {
        let (boot, pause_ns_max) = (self.clone(), 2_000_000 * self.plan.pause_factor);
        self.slow_readers.set(self.slow_readers.get() + 1);
        self.world().spawn(async move {
            boot.read(opened, pause_ns_max).await;
            boot.slow_readers.set(boot.slow_readers.get() - 1);
        });
    }
}
