//! Calls and exchanges between shards, over slow rings that hold four messages. Each call gets its
//! own response or an error.

use std::{pin::Pin, rc::Rc};

use bytes::Bytes;
use stria_base::{BucketId, PgId, ShardId};
use stria_drive::sync_migration_phase;
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{GetMigrationPhase, IsEmpty, Lookup, ObjectLocator, PutObject, ReadRange},
    object::VersionSelector,
    precondition::WriteCondition,
};
use stria_env::{
    Env, Port,
    sync::{Either, join_all, race},
};
use stria_pg::{DeliveryFailure, Router, RouterMessage};
use stria_sim::world::{SimEnv, SimPort, World, mesh};
use stria_store::{NewBody, StoreError};

use crate::regressions::{cut, machine, machine_of, put, run, up};

const DELAY_NS_MAX: u64 = 50_000;
/// Number of messages for which a ring has space.
const RING_MESSAGES: u32 = 4;
const IS_EMPTY: IsEmpty = IsEmpty { bucket: BucketId(7), is_final: false };

/// The routers of the shards from `first` on, and the ports of those before, which the test serves.
fn shards(world: &Rc<World>, first: u16, count: u16) -> (Vec<SimPort<RouterMessage>>, Vec<Router<SimEnv>>) {
    let mut ports = mesh(world, count, DELAY_NS_MAX, |_, _, _: &RouterMessage| ());
    let served = ports.split_off(usize::from(first));
    let start = |(shard, port)| Router::start(SimEnv::new(world.clone(), shard), port);
    (ports, (first..).zip(served).map(start).collect())
}

#[test]
fn calls_for_placement_groups_of_others_come_back() {
    let machine = machine(10);
    let (mut ports, routers) = shards(&machine.world, 1, 2);
    let (port, router, mine) = (ports.remove(0), routers[0].clone(), PgId(0));
    assert_eq!(router.owner(mine), ShardId(0));
    run(&machine, async move {
        let call = Box::new(GetMigrationPhase.into());
        port.send(1, RouterMessage::Call { id: 7, pg: Some(mine), call }).await;
        let (_, answer) = port.recv().await;
        assert!(
            matches!(answer, RouterMessage::DeliveryFailure(7, DeliveryFailure::WrongShard)),
            "{answer:?}"
        );
        // The other way round: the response reaches the caller.
        router.env().clone().spawn(async move {
            let (from, RouterMessage::Call { id: number, .. }) = port.recv().await else {
                panic!("a call was sent")
            };
            port.send(from, RouterMessage::DeliveryFailure(number, DeliveryFailure::WrongShard)).await;
        });
        assert!(matches!(router.call(mine, IS_EMPTY).await, Err(EngineError::WrongShard)));
    });
}

#[test]
fn pending_calls_fail_when_their_shard_exits() {
    let machine = machine(10);
    let (mut ports, routers) = shards(&machine.world, 1, 2);
    let (port, router) = (ports.remove(0), routers[0].clone());
    run(&machine, async move {
        router.env().clone().spawn(async move {
            for _ in 0..3 {
                port.recv().await;
            }
            port.send(1, RouterMessage::Stopped).await;
            // A response that comes after the end is not taken: its number may belong to another
            // call by now.
            port.send(1, RouterMessage::DeliveryFailure(0, DeliveryFailure::WrongShard)).await;
            loop {
                port.recv().await;
            }
        });
        // More calls than the ring has space for: some have not been sent yet when the shard ends.
        let waiting = join_all((0..10).map(|_| router.run_on(ShardId(0), GetMigrationPhase))).await;
        assert!(waiting.iter().all(|answer| *answer == Err(DeliveryFailure::Unreachable)), "{waiting:?}");
        let now_ns = router.env().mono_ns();
        assert_eq!(router.run_on(ShardId(0), GetMigrationPhase).await, Err(DeliveryFailure::Unreachable));
        assert_eq!(router.env().mono_ns(), now_ns, "later calls are not sent");
    });
}

#[test]
fn calls_blocked_on_a_full_ring_fail_when_their_shard_exits() {
    let machine = machine(10);
    let (mut ports, routers) = shards(&machine.world, 1, 2);
    let (port, router) = (ports.remove(0), routers[0].clone());
    run(&machine, async move {
        router.env().clone().spawn(async move {
            port.send(1, RouterMessage::Stopped).await;
            // The shard receives nothing any more.
            std::future::pending::<()>().await;
        });
        let calls = join_all((0..10).map(|_| router.run_on(ShardId(0), GetMigrationPhase))).await;
        assert!(calls.iter().all(|answer| *answer == Err(DeliveryFailure::Unreachable)), "{calls:?}");
    });
}

#[test]
fn a_shard_that_has_ended_gets_no_answers() {
    let machine = machine(10);
    let (_ports, routers) = shards(&machine.world, 1, 2);
    let router = routers[0].clone();
    run(&machine, async move {
        let ending = router.clone();
        router.env().clone().spawn(async move {
            ending.env().sleep(1_000_000).await;
            ending.stop().await;
        });
        assert_eq!(
            router.run_on(ShardId(0), GetMigrationPhase).await,
            Err(DeliveryFailure::Unreachable),
            "before"
        );
        assert_eq!(
            router.run_on(ShardId(0), GetMigrationPhase).await,
            Err(DeliveryFailure::Unreachable),
            "after"
        );
        assert_eq!(router.exchange(vec![(), ()]).await, Err(DeliveryFailure::Unreachable));
    });
}

/// Waits until a call to `shard` waits for space or a response, and returns it.
async fn begun(router: &Router<SimEnv>, shard: ShardId) -> Pin<Box<dyn Future<Output = ()>>> {
    let calling = router.clone();
    let mut call: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move {
        let _ = calling.run_on(shard, GetMigrationPhase).await;
    });
    assert!(matches!(race(call.as_mut(), router.env().sleep(1_000_000)).await, Either::Second(())));
    call
}

#[test]
fn a_call_that_is_dropped_before_it_is_sent_gives_its_number_back() {
    let machine = machine(10);
    let (mut ports, routers) = shards(&machine.world, 1, 2);
    let (port, router) = (ports.remove(0), routers[0].clone());
    run(&machine, async move {
        let mut sent = Vec::new();
        for _ in 0..RING_MESSAGES {
            sent.push(begun(&router, ShardId(0)).await);
        }
        for _ in 0..10 {
            drop(begun(&router, ShardId(0)).await);
        }
        for _ in 0..RING_MESSAGES {
            port.recv().await;
        }
        let _last = begun(&router, ShardId(0)).await;
        let (_, RouterMessage::Call { id: number, .. }) = port.recv().await else {
            panic!("a call was sent")
        };
        assert_eq!(number, RING_MESSAGES);
    });
}

#[test]
fn a_number_that_was_given_back_is_that_of_its_new_call() {
    let machine = machine(10);
    let (mut ports, routers) = shards(&machine.world, 2, 3);
    let (other, ending, router) = (ports.remove(0), ports.remove(0), routers[0].clone());
    run(&machine, async move {
        let mut waiting = Vec::new();
        for _ in 0..=RING_MESSAGES {
            waiting.push(begun(&router, ShardId(1)).await);
        }
        ending.send(2, RouterMessage::Stopped).await;
        router.env().sleep(1_000_000).await;
        // All numbers are free. The new calls take them before the old ones are dropped.
        let calls = join_all((0..=RING_MESSAGES).map(|_| router.run_on(ShardId(0), GetMigrationPhase)));
        let answering = async {
            let mut numbers = Vec::new();
            for _ in 0..=RING_MESSAGES {
                let (_, RouterMessage::Call { id: number, .. }) = other.recv().await else {
                    panic!("a call was sent")
                };
                numbers.push(number);
            }
            waiting.clear();
            for number in numbers {
                other.send(2, RouterMessage::DeliveryFailure(number, DeliveryFailure::WrongShard)).await;
            }
            std::future::pending::<()>().await;
        };
        let Either::First(answers) = race(calls, answering).await else { panic!("all are answered") };
        assert!(answers.iter().all(|answer| *answer == Err(DeliveryFailure::WrongShard)), "{answers:?}");
    });
}

#[test]
fn an_exchange_fails_on_all_shards_when_one_has_ended() {
    let machine = machine(10);
    let (_, routers) = shards(&machine.world, 0, 3);
    run(&machine, async move {
        let exchange = |router: &Router<SimEnv>, round| {
            let (router, me) = (router.clone(), router.env().shard().0);
            async move { router.exchange((0..3).map(|to| (round, me, to)).collect()).await }
        };
        let first = join_all(routers.iter().map(|router| exchange(router, 1))).await;
        for (me, parts) in (0..).zip(first) {
            assert_eq!(parts, Ok((0..3).map(|from| (1, from, me)).collect()));
        }
        routers[2].stop().await;
        let second = join_all(routers[..2].iter().map(|router| exchange(router, 2))).await;
        assert_eq!(second, [Err(DeliveryFailure::Unreachable), Err(DeliveryFailure::Unreachable)]);
    });
}

#[test]
fn migration_does_not_finish_while_a_shard_is_down() {
    let machine = machine(50);
    put(&machine, &up(&machine, 1), 1, b"elsewhere", 1).expect("no faults");
    cut(&machine);
    let drive = up(&machine, 2);
    run(&machine, async move {
        drive.routers[1].stop().await;
        for _ in 0..3 {
            drive.stores[0].checkpoint().await?;
            sync_migration_phase(&drive.routers[0]).await;
        }
        assert!(!drive.stores[0].rows_are_local());
        Ok::<_, StoreError>(())
    })
    .expect("no faults");
}

#[test]
fn a_call_waits_until_the_shard_has_opened_its_store() {
    let machine = machine(10);
    let engine = up(&machine, 1).routers[0].engine().clone();
    let (_, routers) = shards(&machine.world, 0, 2);
    run(&machine, async move {
        let opens_ns = routers[1].env().mono_ns() + 1_000_000_000;
        let opening = routers[1].clone();
        routers[1].env().spawn(async move {
            opening.env().sleep(1_000_000_000).await;
            opening.attach(engine);
        });
        assert!(matches!(routers[0].call_shard(ShardId(1), IS_EMPTY).await, Ok(true)));
        assert!(routers[0].env().mono_ns() >= opens_ns);
    });
}

#[test]
fn every_call_gets_its_own_answer() {
    const KEYS: u64 = 60;
    let locator = |number: u64| ObjectLocator {
        pg: PgId((number % 4) as u16),
        bucket: BucketId(7),
        key: Bytes::copy_from_slice(&number.to_be_bytes()),
    };
    for seed in 0..10 {
        let machine = machine_of(seed, 10);
        let drive = up(&machine, 3);
        run(&machine, async move {
            let put = |number| PutObject {
                locator: locator(number),
                meta: ObjectMeta::new(number, [0; 16]),
                body: NewBody::None,
                condition: WriteCondition::Always,
                reservation: None,
            };
            let any = |number: u64| &drive.routers[(number / 4 % 3) as usize];
            let written = join_all((0..KEYS).map(|number| any(number).call(locator(number).pg, put(number))));
            assert!(written.await.iter().all(Result::is_ok));
            let version = VersionSelector::Current;
            let find =
                |number| Lookup { locator: locator(number), version, body: false, range: ReadRange::All };
            let found = join_all((0..KEYS).map(|number| any(number).call(locator(number).pg, find(number))));
            for (number, found) in (0..).zip(found.await) {
                assert_eq!(found.expect("it was put").meta.size, number);
            }
        });
    }
}
