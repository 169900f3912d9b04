//! Delays and rolls back commits at random, as replication does to a placement group.
//!
//! Every delayed record is released within a second, so no client waits forever. Runs on the
//! simulator's thread.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::Env;
use stria_store::StoreError;

use crate::{drive::Drive, oplog, store::model::Model, world::World};

/// Repeatedly picks a random PG and delays its commits, then releases them one by one, all at once,
/// or late. If `model` is given, some records are rolled back instead, and the model is updated.
pub async fn defer_commits(drive: Drive, world: Rc<World>, pg_count: u16, model: Option<Rc<RefCell<Model>>>) {
    loop {
        let pg = PgId(world.rng(|rng| rng.below(u64::from(pg_count))) as u16);
        let store = drive.store_of(pg);
        let mut upto = store.defer_commits(pg);
        let steps = world.rng(|rng| rng.below(5));
        for _ in 0..steps {
            drive.envs[0].sleep(world.rng(|rng| rng.between(1_000, 30_000_000))).await;
            upto = upto.max(store.published_seq(pg) + world.rng(|rng| rng.below(3)));
            store.advance(pg, upto);
        }
        drive.envs[0].sleep(world.rng(|rng| rng.between(1_000, 200_000_000))).await;
        if let Some(model) = model.as_ref().filter(|_| world.rng(|rng| rng.chance(1, 2))) {
            let (shard, kept) = (pg.owner(drive.shards()).0, upto + world.rng(|rng| rng.below(3)));
            model.borrow_mut().begin_rollback(shard, pg, kept);
            let is_over = Rc::new(Cell::new(false));
            if world.rng(|rng| rng.chance(1, 2)) {
                // Any commit limit that is set meanwhile refers to the next epoch.
                let (store, env, is_over) = (store.clone(), drive.envs[0].clone(), is_over.clone());
                let soon = world.rng(|rng| rng.between(1, 300_000));
                world.spawn(async move {
                    env.sleep(soon).await;
                    if !is_over.get() {
                        store.advance(pg, u64::MAX);
                    }
                });
            }
            let rolled_back = store.roll_back(pg, kept).await;
            is_over.set(true);
            match rolled_back {
                Ok(()) => model.borrow_mut().rolled_back(shard),
                Err(StoreError::Full { .. }) => model.borrow_mut().cancel_rollback(shard),
                Err(StoreError::Failed | StoreError::Stopping) => return,
                Err(error) => panic!("the rollback failed: {error}"),
            }
            oplog::record(
                world.now_ns(),
                "rolled back records",
                [u64::from(shard), u64::from(pg.0), 0, kept],
            );
        }
        store.advance(pg, u64::MAX);
        oplog::record(world.now_ns(), "released commits", [0, u64::from(pg.0), 0, steps]);
        drive.envs[0].sleep(world.rng(|rng| rng.between(1_000, 50_000_000))).await;
    }
}
