//! Backup holds: the ranges of a volume image do not change while writes, checkpoints and
//! compaction continue.

use std::{cell::Cell, rc::Rc};

use stria_base::PgId;
use stria_env::{Disk, Env};
use stria_sim::{
    node::{Machine, Node},
    world::SimDisk,
};
use stria_store::{BACKUP_HOLD_TTL_NS, BackupHoldError, Change, VolumeImage};

use crate::regressions::{checkpoint, compaction::change, cut, machine, put, put_large, read_back, run, up};

const BODIES: std::ops::RangeInclusive<u64> = 1..=12;
const SMALL: [&[u8]; 3] = [b"one", b"two", b"three"];

fn begin_hold(machine: &Machine, node: &Node, id: u64) -> Result<(), BackupHoldError> {
    let store = node.stores[0].clone();
    run(machine, async move { store.begin_backup_hold(id).await })
}

/// A node with large and small bodies, some of them in runs and some in the log only.
fn filled(machine: &Machine) -> Node {
    let node = up(machine, 1);
    for (nth, key) in SMALL.into_iter().enumerate() {
        put(machine, &node, 1, key, nth as u64).expect("no faults");
    }
    for number in BODIES {
        put_large(machine, &node, number).expect("no faults");
        if number == 6 {
            checkpoint(machine, &node);
        }
    }
    node
}

/// Deletes all that is there, writes as much again, and lets maintenance do all it finds.
fn replace_everything(machine: &Machine, node: &Node) {
    for number in BODIES {
        change(machine, node, Change::Delete { key: number.to_be_bytes().into() }).expect("no faults");
    }
    for number in BODIES {
        put_large(machine, node, 100 + number).expect("no faults");
    }
    for round in 0..60 {
        put(machine, node, 1, SMALL[0], 1_000 + round).expect("no faults");
        if round % 20 == 0 {
            checkpoint(machine, node);
            let compacting = node.clone();
            run(machine, async move { compacting.compact_eagerly(0, 0, None).await }).expect("no faults");
        }
    }
}

/// A second simulated machine, whose volume is a copy: `image` says which bytes are copied, and
/// they are copied as they are now.
fn copied(machine: &Machine, image: &VolumeImage) -> Machine {
    let copy = SimDisk::new(machine.world.clone(), 9, 1 << 30);
    let (grown, bytes) = (copy.clone(), image.bytes);
    run(machine, async move { grown.grow(bytes).await }).expect("room");
    for (at, bytes) in &image.header {
        copy.poke(*at, bytes);
    }
    for (at, bytes) in &image.ranges {
        copy.poke(*at, &machine.disks[0].peek(*at, *bytes as usize));
    }
    Machine { disks: vec![copy], formatted: Rc::new(Cell::new(1)), ..machine.clone() }
}

#[test]
fn an_image_stays_valid_while_all_data_is_replaced() {
    for is_kept in [true, false] {
        let machine = machine(40);
        let node = filled(&machine);
        begin_hold(&machine, &node, 7).expect("the node is settled");
        let [image] = &node.stores[0].images()[..] else { panic!("one volume") };
        if !is_kept {
            node.stores[0].end_backup_hold(7).expect("it lasted");
        }
        replace_everything(&machine, &node);
        let copy = copied(&machine, image);
        assert_eq!(node.stores[0].end_backup_hold(7).is_ok(), is_kept);
        cut(&machine);
        let node = up(&copy, 1);
        let whole = BODIES.filter(|number| read_back(&copy, &node, PgId(0), *number)).count();
        // Without a backup hold, new bodies reuse the space of the old ones.
        assert_eq!(whole == BODIES.count(), is_kept, "{whole} bodies are intact");
        if is_kept {
            assert!(SMALL.iter().all(|key| node.stores[0].row(PgId(1), key, |row| row.is_some())));
            assert!(!node.needs_repair(PgId(0)) && !node.needs_repair(PgId(1)));
        }
        cut(&copy);
    }
}

#[test]
fn an_abandoned_backup_hold_expires_and_frees_its_space() {
    let machine = machine(40);
    let node = filled(&machine);
    let store = &node.stores[0];
    let free_bytes = || store.stats().free_bytes;
    begin_hold(&machine, &node, 1).expect("the node is settled");
    assert_eq!(begin_hold(&machine, &node, 2), Err(BackupHoldError::Busy));
    let before = free_bytes();
    for number in BODIES {
        change(&machine, &node, Change::Delete { key: number.to_be_bytes().into() }).expect("no faults");
    }
    assert!(
        free_bytes() <= before && store.expire_backup_hold().is_none(),
        "deleted bodies are held for the backup"
    );
    let env = node.envs[0].clone();
    run(&machine, async move { env.sleep(BACKUP_HOLD_TTL_NS).await });
    assert!(store.expire_backup_hold().is_some());
    assert!(free_bytes() >= before + 12 * 500_000, "the space is back");
    assert_eq!(
        (store.renew_backup_hold(1), store.end_backup_hold(1)),
        (Err(BackupHoldError::Ended), Err(BackupHoldError::Ended))
    );
}

/// Space freed during a backup is withheld from reuse. A full volume must not wait for the backup
/// to finish, so the hold ends early.
#[test]
fn a_full_volume_does_not_wait_for_a_backup() {
    let machine = machine(16);
    let node = up(&machine, 1);
    let mut written = 0;
    while put_large(&machine, &node, written + 1).is_ok() {
        written += 1;
    }
    let tidying = node.clone();
    run(&machine, async move { tidying.run_maintenance().await }).expect("no faults");
    begin_hold(&machine, &node, 1).expect("the node is settled");
    let mut ended = None;
    for number in 1..=written {
        change(&machine, &node, Change::Delete { key: number.to_be_bytes().into() }).expect("no faults");
        ended = ended.or(node.stores[0].expire_backup_hold());
    }
    assert!(ended.is_some(), "{written} bodies were deleted");
    assert!(put_large(&machine, &node, 1_000).is_ok(), "space returns");
}
