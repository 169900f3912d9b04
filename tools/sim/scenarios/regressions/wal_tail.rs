//! A store notices and remembers that it discarded the tail of its WAL.

use stria_base::{MIB, PgId};
use stria_sim::drive::{Drive, Machine};

use crate::regressions::{cut, machine, put, run, stop, up};

/// Writes two frames of PG 1 with two shards, cuts the power, and overwrites a part of the second.
fn crash_and_overwrite(at: u64, bytes: &[u8]) -> Machine {
    const KEY: &[u8] = b"the key of the last frame";
    let machine = machine(100);
    let drive = up(&machine, 2);
    put(&machine, &drive, 1, b"first", 1).expect("no faults");
    put(&machine, &drive, 1, KEY, 2).expect("no faults");
    cut(&machine);
    let log = machine.disks[1].peek(4 * MIB, 2 << 20);
    let key_at = log.windows(KEY.len()).position(|bytes| bytes == KEY).expect("it was written");
    machine.disks[1].poke(4 * MIB + key_at as u64 / 4096 * 4096 + at, bytes);
    machine
}

fn is_unconfirmed(drive: &Drive, pg: u16) -> bool {
    drive.store_of(PgId(pg)).has_discarded_tail()
}

#[test]
fn any_remains_of_the_last_frame_count_as_a_discarded_tail() {
    for (at, bytes) in [(0, &b"X"[..]), (16, b"X"), (100, b"XY"), (0, &[0; 64]), (0, &[0xa5; 4096])] {
        let drive = up(&crash_and_overwrite(at, bytes), 2);
        assert_eq!(
            [0, 1].map(|pg| is_unconfirmed(&drive, pg)),
            [false, true],
            "{} bytes at {at}",
            bytes.len()
        );
    }
    assert!(!is_unconfirmed(&up(&crash_and_overwrite(0, b""), 2), 1), "an intact log");
}

#[test]
fn a_discarded_tail_is_remembered_across_restarts_and_shard_counts_until_confirmed() {
    let machine = crash_and_overwrite(100, b"XY");
    for shards in [2, 1, 3, 2] {
        let drive = up(&machine, shards);
        assert!([1, 3].iter().all(|pg| is_unconfirmed(&drive, *pg)), "{shards} shards");
        put(&machine, &drive, 1, b"later", 3).expect("no faults");
        stop(&machine, &drive);
    }
    for store in up(&machine, 2).stores {
        run(&machine, async move { store.confirm_tail().await }).expect("no faults");
    }
    cut(&machine);
    assert!(up(&machine, 2).stores.iter().all(|store| !store.has_discarded_tail()));
}
