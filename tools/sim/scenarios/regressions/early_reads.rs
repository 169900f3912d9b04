//! Starts that serve reads before the runs are read: cases that the simulator's random seeds seldom
//! reach.

use stria_base::{PgId, VolumeId};
use stria_sim::{
    drive::{self, Machine, Starts},
    world::SimEnv,
};
use stria_store::{Change, NewBody, Store, StoreConfig, StoreError, Volumes, replay_logs};

use crate::regressions::{body_of, checkpoint, config, cut, machine, put, run, stop};

/// Before a start has read its runs, it already shows changes in the log instead of older rows in
/// runs, rows that compaction has moved, and no deleted keys.
#[test]
fn reads_during_loading_return_the_current_rows() {
    for index_bytes_max in [0, u64::MAX] {
        let machine = Machine { starts: Starts::Early, ..machine(100) };
        let config = StoreConfig { index_bytes_max, ..config(1) };
        let mut drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
        for (key, number) in [(&b"kept"[..], 1), (b"changed", 2), (b"gone", 3)] {
            put(&machine, &drive, 0, key, number).expect("no faults");
        }
        checkpoint(&machine, &drive);
        put(&machine, &drive, 0, b"changed", 4).expect("no faults");
        put(&machine, &drive, 0, b"new", 5).expect("no faults");
        let store = drive.stores[0].clone();
        run(&machine, async move {
            let _held = store.resolve(PgId(0), &[b"gone"]).await?;
            store.commit(PgId(0), vec![Change::Delete { key: (*b"gone").into() }])?.wait().await
        })
        .expect("no faults");
        let compacting = drive.clone();
        run(&machine, async move { compacting.compact_eagerly(0, 0, None).await }).expect("no faults");
        cut(&machine);
        drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
        for (key, body) in
            [(&b"kept"[..], Some(1)), (b"changed", Some(4)), (b"gone", None), (b"new", Some(5))]
        {
            assert_eq!(body_of(&machine, &drive, 0, key), body, "{key:?}");
        }
    }
}

/// Regression: a request held a row since before the runs were read, and the key was deleted
/// meanwhile. The row came back when its placement group was paged, that is, paged out.
#[test]
fn a_row_held_since_the_start_does_not_come_back() {
    let machine = machine(100);
    let config = StoreConfig { index_bytes_max: 100_000, ..config(1) };
    let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    put(&machine, &drive, 0, b"k", 1).expect("no faults");
    stop(&machine, &drive);
    let (env, disk) = (SimEnv::new(machine.world.clone(), 0), machine.disks[0].reopened());
    let disks = vec![(VolumeId(0), disk)];
    let volumes = Volumes::new(env.clone(), disks.clone(), true);
    let open = async move {
        let mut logs = replay_logs(&env, drive::STORE_UUID, disks).await?;
        assert!(logs.open_runs(&env, 1).await?, "nothing is damaged");
        let replayed = logs.defer_runs();
        let store = Store::open(env, config, volumes, replayed.volumes, replayed.pgs, true).await?;
        let held = store.resolve(PgId(0), &[b"k"]).await?;
        store.load().await?;
        for (volume, extents) in store.extents_in_use().await? {
            store.adopt(volume, &extents)?;
        }
        store.start()?;
        Ok::<_, StoreError>((store, held))
    };
    let (store, held) = run(&machine, open).expect("no faults");
    assert!(store.is_resident(PgId(0)), "one row fits");
    let changing = store.clone();
    let changed = async move {
        changing.commit(PgId(0), vec![Change::Delete { key: (*b"k").into() }])?.wait().await?;
        for number in 0..400u32 {
            let key = number.to_be_bytes().into();
            let put = Change::Put { key, meta: Box::from([7; 500]), body: NewBody::None };
            let _held = changing.resolve(PgId(0), &[number.to_be_bytes()]).await?;
            changing.commit(PgId(0), vec![put])?.wait().await?;
        }
        changing.checkpoint().await
    };
    run(&machine, changed).expect("no faults");
    let is_there = |store: &Store<SimEnv>| {
        let store = store.clone();
        run(&machine, async move {
            let _held = store.resolve(PgId(0), &[b"k"]).await.expect("no faults");
            store.row(PgId(0), b"k", |row| row.is_some())
        })
    };
    assert!(!is_there(&store), "it was deleted");
    drop(held);
    let trimming = store.clone();
    let last = Change::Put { key: (*b"last").into(), meta: Box::default(), body: NewBody::None };
    run(&machine, async move { trimming.commit(PgId(0), vec![last])?.wait().await }).expect("no faults");
    assert!(!store.is_resident(PgId(0)) && !is_there(&store), "the row is no longer held");
}
