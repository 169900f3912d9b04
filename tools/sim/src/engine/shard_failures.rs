//! Fails one shard of a drive while the others continue.
//!
//! Invariant: no shard waits forever for the failed one. Acknowledged writes are checked after the
//! next startup, as after any crash. Runs on the simulator's thread.

use std::{cell::Cell, rc::Rc};

use stria_env::Env;
use stria_pg::Router;
use stria_store::StoreConfig;

use crate::{
    drive::{self, Machine, Starting},
    engine::clients::EngineBoot,
    oplog,
    world::SimEnv,
};

/// An upper bound on the task polls that the other shards need to notice a failure and finish their
/// work.
const STEPS_MAX: u64 = 1_000_000;

/// Begins to start the drive, and stops in the middle, where the whole machine may crash. Often one
/// shard has failed before.
pub fn interrupt_start(machine: &Machine, config: StoreConfig) {
    let starting = drive::begin(machine, config);
    machine.traffic.run_into_start(&machine.world);
    if starting.len() > 1 && machine.world.rng(|rng| rng.chance(1, 2)) {
        fail_one_of(machine, starting);
    }
}

fn fail_one_of(machine: &Machine, mut starting: Vec<Starting>) {
    let world = &machine.world;
    let failing = starting.remove(world.rng(|rng| rng.below(starting.len() as u64)) as usize);
    machine.traffic.failed_in_start(failing.is_starting() || starting.iter().any(Starting::is_starting));
    fail(machine, &failing.router);
    let are_over = Rc::new(Cell::new(false));
    let ending = are_over.clone();
    world.spawn(async move {
        for shard in starting {
            shard.end_beside_failure().await;
        }
        ending.set(true);
    });
    let limit = world.steps() + STEPS_MAX;
    world.run_until(|| are_over.get() || world.steps() >= limit);
    assert!(are_over.get(), "a shard that starts waits for one that has failed");
}

/// Lets one shard of a running drive fail. Its clients lose their connections; those of the other
/// shards continue for a while.
pub fn fail_beside_clients(machine: &Machine, boot: &EngineBoot) {
    const STEPS_TO_CALL_MAX: u64 = 2_000;
    let world = &machine.world;
    let limit = world.steps() + STEPS_TO_CALL_MAX;
    world.run_until(|| boot.waiting.get() > 0 || world.steps() >= limit);
    let shards = match machine.traffic.writers() {
        Some(shards) if world.rng(|rng| rng.chance(3, 4)) => shards.to_vec(),
        _ => boot.drive.routers[0].shards().collect(),
    };
    let shard = world.rng(|rng| *rng.pick(&shards));
    machine.traffic.failed(shard);
    fail(machine, &boot.drive.routers[usize::from(shard.0)]);
    // The others clean their logs, in which the failed shard may still have rows, and write
    // checkpoints.
    boot.wants_compaction.set(true);
    let most = world.rng(|rng| *rng.pick(&[2_000, 20_000]));
    let until = world.steps() + world.rng(|rng| rng.between(1, most));
    world.run_until(|| world.steps() >= until);
    if world.rng(|rng| rng.chance(1, 2)) {
        boot.ops_left.set(0);
        let limit = world.steps() + STEPS_MAX;
        world.run_until(|| boot.waiting.get() == 0 || world.steps() >= limit);
        assert_eq!(boot.waiting.get(), 0, "calls wait for a shard that has failed");
    }
}

/// Kills all tasks of a shard. The other shards are notified as for any shard that exits.
fn fail(machine: &Machine, router: &Router<SimEnv>) {
    let (shard, router) = (router.env().shard(), router.clone());
    oplog::record(machine.world.now_ns(), "one shard failed", [u64::from(shard.0), 0, 0, 0]);
    machine.world.fail(shard);
    machine.world.spawn(async move { router.stop().await });
}
