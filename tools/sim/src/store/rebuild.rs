//! Checks that compaction has left a log from which the index can be rebuilt.

use std::collections::BTreeSet;

use stria_base::{PgId, VolumeId};
use stria_store::{Replayed, replay, replay_whole_log};

use crate::{
    drive::{Machine, STORE_UUID},
    world::SimEnv,
};

/// Replays the logs of a stopped drive with and without its checkpoints.
///
/// # Panics
/// If the rows differ.
pub fn check(machine: &Machine) {
    let env = SimEnv::on(machine.world.clone(), machine.host, 0);
    let volume = |nth: usize| (VolumeId(nth as u16), machine.disks[nth].reopened());
    let volumes: Vec<_> = (0..machine.formatted.get()).map(volume).collect();
    let comparing = async move {
        let expected = rows(replay(&env, STORE_UUID, volumes.clone()).await.expect("no faults"));
        let rebuilt = rows(replay_whole_log(&env, STORE_UUID, volumes).await.expect("no faults"));
        let extra: Vec<_> = rebuilt.difference(&expected).collect();
        let missing: Vec<_> = expected.difference(&rebuilt).collect();
        assert!(extra.is_empty() && missing.is_empty(), "a rebuild adds {extra:?} and lacks {missing:?}");
    };
    machine.world.run(comparing).expect("replay ends");
}

/// The PG, key and sequence number of each row.
fn rows(replayed: Replayed) -> BTreeSet<(PgId, Vec<u8>, u64)> {
    let mut rows = BTreeSet::new();
    for pg in replayed.into_recovered_pgs() {
        pg.each(|key, row| {
            rows.insert((pg.pg, key.to_vec(), row.seq));
        });
    }
    rows
}
