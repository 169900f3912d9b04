//! Backfill, as seen by the store of the drive that receives the rows.

use bytes::Bytes;
use stria_base::{DataId, Hlc, PgId};
use stria_env::Env;
use stria_placement::DriveState;
use stria_sim::{
    cluster::{SimCluster, clients},
    drive::{Drive, Machine},
    store::value::{fill_body, is_body},
};
use stria_store::{BodyRef, Change, NewBody, ReplicatedRecord, StoreError};

use crate::regressions::{checkpoint, config, cut, machine, put, run, stop, up};

const PG: PgId = PgId(0);
const KEY: &[u8] = b"copied";
/// The number of the last record at the other drive.
const REACHED: u64 = 5;

/// The row of [`KEY`] as another drive sends it, with this body.
fn row(number: u64) -> (Change, Hlc) {
    let mut body = vec![0; 5_000];
    fill_body(number, 0, &mut body);
    let body = NewBody::Inline { id: DataId(number.into()), bytes: Bytes::from(body) };
    (Change::Put { key: KEY.into(), meta: Box::default(), body }, Hlc(number))
}

/// Whether the visible row of [`KEY`] has this body.
async fn has_body(drive: &Drive, number: u64) -> Result<bool, StoreError> {
    let inline = drive.stores[0].row(PG, KEY, |row| match row.map(|row| row.body()) {
        Some(BodyRef::Inline(inline)) => inline,
        other => panic!("the body is inline: {other:?}"),
    });
    Ok(is_body(number, 0, &drive.stores[0].read_inline(&inline).await?))
}

/// Starts a backfill of [`PG`] and receives these rows.
fn begin_to_copy(machine: &Machine, drive: &Drive, rows: Vec<(Change, Hlc)>) {
    let store = drive.stores[0].clone();
    let copied = async move {
        store.set_incomplete(PG, None).await?;
        store.backfill_rows(PG, REACHED, rows).await
    };
    run(machine, copied).expect("no faults");
}

#[test]
fn a_backfill_without_rows_is_still_incomplete_after_a_restart() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    put(&machine, &drive, PG.0, b"old", 1).expect("no faults");
    begin_to_copy(&machine, &drive, Vec::new());
    // Nothing follows the backfill in the log that would flush it.
    put(&machine, &drive, 1, b"next", 2).expect("no faults");
    cut(&machine);
    assert!(up(&machine, 1).stores[0].is_incomplete(PG), "rows are missing, and the drive does not know");
}

/// A restarted backfill may deliver a row twice with the same sequence number, the second time with
/// newer contents.
#[test]
fn compaction_does_not_resurrect_rows_replaced_by_backfill() {
    let mut cleaned = 0;
    for delay_ns in (0..60).map(|nth| nth * 10_000) {
        let machine = machine(100);
        let drive = up(&machine, 1);
        begin_to_copy(&machine, &drive, vec![row(1)]);
        cut(&machine);
        // The log continues in another segment, so the one with the row may be compacted once a
        // checkpoint covers it.
        let drive = up(&machine, 1);
        put(&machine, &drive, 1, b"next", 2).expect("no faults");
        checkpoint(&machine, &drive);
        let (store, env) = (drive.stores[0].clone(), drive.envs[0].clone());
        machine.world.spawn(async move {
            env.sleep(delay_ns).await;
            store.backfill_rows(PG, REACHED, vec![row(3)]).await.expect("no faults");
        });
        let test = async move {
            let is_clean = drive.compact_eagerly(0, 0, None).await?;
            drive.envs[0].sleep(1_000_000_000).await;
            Ok::<_, StoreError>((is_clean, has_body(&drive, 3).await?))
        };
        let (is_clean, is_new) = run(&machine, test).expect("no faults");
        assert!(is_new, "copied again after {delay_ns} ns");
        cleaned += u32::from(is_clean);
    }
    assert!(cleaned > 1, "the segment was freed {cleaned} times");
}

/// After a checkpoint and a restart, a drive may delete backfilled rows or backfill from another
/// drive.
#[test]
fn sequence_numbers_of_backfilled_rows_survive_a_restart() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    begin_to_copy(&machine, &drive, vec![row(1)]);
    // The second one covers the log that has the row.
    (0..2).for_each(|_| checkpoint(&machine, &drive));
    drop(drive);
    cut(&machine);
    let drive = up(&machine, 1);
    let store = drive.stores[0].clone();
    assert!(store.is_incomplete(PG) && store.last_record(PG) >= REACHED, "{}", store.last_record(PG));
    let gone = vec![(Change::Delete { key: KEY.into() }, Hlc(9))];
    run(&machine, async move { store.backfill_rows(PG, store.last_record(PG), gone).await })
        .expect("no faults");
}

/// A drive with a removed or partly backfilled PG is shut down for maintenance.
#[test]
fn a_pg_stays_incomplete_across_a_clean_shutdown() {
    for checkpoints in 0..3 {
        let machine = machine(100);
        let drive = up(&machine, 1);
        begin_to_copy(&machine, &drive, vec![row(1)]);
        for number in 0..checkpoints {
            put(&machine, &drive, 1, b"next", number).expect("no faults");
            checkpoint(&machine, &drive);
        }
        stop(&machine, &drive);
        drop(drive);
        let drive = up(&machine, 1);
        assert!(drive.stores[0].is_incomplete(PG), "after {checkpoints} checkpoints");
        // And after another one.
        stop(&machine, &drive);
        drop(drive);
        assert!(up(&machine, 1).stores[0].is_incomplete(PG), "after {checkpoints} checkpoints and two stops");
    }
}

/// The primary keeps sending records to a replica that is full and bypassed.
#[test]
fn a_replica_that_its_primary_has_filled_can_delete_its_rows() {
    let machine = machine(12);
    let store = up(&machine, 1).stores[0].clone();
    run(&machine, async move {
        let key = |seq: u64| Box::<[u8]>::from(format!("{seq:020}").as_bytes());
        let (mut last, mut has_checkpoint) = (0, false);
        loop {
            let body = NewBody::Inline { id: DataId(last.into()), bytes: vec![1; 30_000].into() };
            let changes = vec![Change::Put { key: key(last + 1), meta: Box::default(), body }];
            let record = ReplicatedRecord { pg_seq: last + 1, hlc: Hlc(last + 1), kept: None, changes };
            match store.append_replicated(PG, record).await {
                Ok(()) => last += 1,
                Err(StoreError::Full { .. }) if has_checkpoint => break,
                // The first refusal only awaits the last checkpoint for which there is space.
                Err(StoreError::Full { .. }) => has_checkpoint = store.checkpoint().await.expect("it fits"),
                Err(error) => panic!("{error}"),
            }
            store.flush().await.expect("no faults");
        }
        store.set_incomplete(PG, None).await.expect("the mark fits");
        let deletions = (1..=last).map(|seq| (Change::Delete { key: key(seq) }, Hlc(last + 1)));
        store.backfill_rows(PG, last, deletions.collect()).await.expect("the deletions fit");
    });
}

#[test]
fn a_restored_drive_serves_alone() {
    let machine = machine(100);
    let drive = up(&machine, 1);
    let store = drive.stores[0].clone();
    run(&machine, async move { store.set_incomplete(PG, None).await }).expect("no faults");
    cut(&machine);
    drop(drive);
    let drive = up(&machine, 1);
    let store = drive.stores[0].clone();
    run(&machine, async move { stria_drive::accept_incomplete_pgs(&store).await });
    put(&machine, &drive, PG.0, b"next", 2).expect("it takes writes");
    assert!(!drive.stores[0].is_incomplete(PG));
}

#[test]
fn a_restored_drive_bootstraps_a_cluster_with_its_rows() {
    let machine = machine(100);
    let shards = machine.shards();
    let drive = up(&machine, shards);
    let store = drive.stores[0].clone();
    run(&machine, async move { store.set_incomplete(PG, None).await }).expect("no faults");
    cut(&machine);
    drop(drive);
    let cluster = SimCluster::new(vec![machine.clone()], config(shards), &[DriveState::Active]);
    for start in 1..3 {
        let cluster = cluster.clone();
        let write = async move {
            cluster.start(1).await;
            let written = clients::put(&cluster.routers(1)[0], u64::from(PG.0), start, 100).await;
            cluster.kill(1, true);
            written
        };
        run(&machine, write).expect("it serves alone");
    }
}
