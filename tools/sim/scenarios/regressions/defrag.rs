//! Defragmentation: fragmented free space becomes free segments, and moved bodies keep their
//! contents.

use bytes::Bytes;
use stria_base::{BucketId, DataId, PgId};
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{
        CompleteUpload, CreateUpload, FindPart, FoundBody, ListParts, Lookup, ObjectLocator, PickedPart,
        PutPart, ReadRange, UploadLocator,
    },
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::Env;
use stria_pg::{BodySink, BodySource};
use stria_sim::{
    drive::{Drive, Machine},
    store::{
        space,
        value::{fill_body, is_body},
    },
};
use stria_store::{BodyRef, Change, NewBody, ScrubConfig, SpaceLevel, StoreError};

use crate::regressions::{
    compaction::change, cut, machine, machine_of, put_large, put_large_in, put_sized, read_back, run, up,
};

const PG: PgId = PgId(0);
const DAY_NS: u64 = 86_400_000_000_000;

/// Writes large bodies until the volume is full. Returns how many.
fn fill(machine: &Machine, drive: &Drive, from: u64) -> u64 {
    (from..).find(|number| put_large(machine, drive, *number).is_err()).expect("it ends") - from
}

fn delete(machine: &Machine, drive: &Drive, number: u64) {
    change(machine, drive, Change::Delete { key: number.to_be_bytes().into() })
        .expect("deletions always find room");
}

/// Regression: a full volume refused new objects until a whole segment was free. When objects were
/// deleted here and there that never happened, however many they were.
#[test]
fn space_of_deleted_bodies_is_used_again() {
    let machine = machine(60);
    let drive = up(&machine, 1);
    let written = fill(&machine, &drive, 0);
    (0..written).step_by(3).for_each(|number| delete(&machine, &drive, number));
    let again = fill(&machine, &drive, written);
    assert!(again >= written / 3, "{again} of {written}");
}

/// Regression: small objects are stored in the log, which needs whole segments. A volume with a
/// third of its space free, but in pieces, refused them.
#[test]
fn pieces_of_free_space_become_whole_segments() {
    let machine = machine(60);
    let drive = up(&machine, 1);
    let written = fill(&machine, &drive, 0);
    (0..written).step_by(3).for_each(|number| delete(&machine, &drive, number));
    let small = |number: u64| {
        let body = NewBody::Inline { id: DataId(number.into()), bytes: Bytes::from(vec![7; 30_000]) };
        Change::Put { key: number.to_be_bytes().into(), meta: Box::default(), body }
    };
    let is_refused = |number: &u64| change(&machine, &drive, small(*number)).is_err();
    let added = (written..).find(is_refused).expect("it ends") - written;
    // The small objects take at least half of the space that was freed.
    assert!(added * 30_000 > written * 500_000 / 6, "{added} small ones in place of {} large", written / 3);
    cut(&machine);
    let drive = up(&machine, 1);
    let mut left = (0..written).filter(|number| number % 3 > 0);
    assert!(left.all(|number| read_back(&machine, &drive, PG, number)));
}

/// Regression: packing left gaps that were smaller than any body. No body could be moved, so a
/// volume with a third of its space free stayed full.
#[test]
fn gaps_that_are_smaller_than_all_bodies_become_whole_segments() {
    let machine = machine(30);
    let drive = up(&machine, 1);
    let bytes_of = |number: u64| if number.is_multiple_of(2) { 500_000 } else { 280_000 };
    let is_refused = |number: &u64| put_sized(&machine, &drive, PG, *number, bytes_of(*number)).is_err();
    let written = (0..).find(is_refused).expect("it ends");
    (1..written).step_by(2).for_each(|number| delete(&machine, &drive, number));
    let store = drive.stores[0].clone();
    assert_eq!(store.space_level(), SpaceLevel::All, "{:?}", store.stats());
    cut(&machine);
    let drive = up(&machine, 1);
    assert!((0..written).step_by(2).all(|number| read_back(&machine, &drive, PG, number)));
}

/// Updating an object's tags writes a row that references the body's extents again. This must be
/// safe against a concurrent move of the body, in either order and at any distance.
#[test]
fn a_body_moves_between_changes_of_its_row() {
    for seed in 0..10 {
        let machine = machine_of(seed, 20);
        let drive = up(&machine, 1);
        put_large(&machine, &drive, 0).expect("there is space");
        let (store, env) = (drive.stores[0].clone(), drive.envs[0].clone());
        let (defragmenting, resting) = (store.clone(), env.clone());
        env.spawn(async move {
            for pick in 0..200 {
                match defragmenting.defragment_any(pick).await {
                    // The bodies at the end of this test may fill the volume already.
                    Ok(_) | Err(StoreError::Full { .. }) => {}
                    Err(error) => panic!("no faults: {error}"),
                }
                resting.sleep(100_000).await;
            }
        });
        let key = 0u64.to_be_bytes();
        let amending = async move {
            for round in 0..60u64 {
                env.sleep((seed + round) * 7_000).await;
                let (found, ticket) =
                    store.newest(PG, &key, |row, ticket| (row.map(|row| row.body()), ticket));
                if let Some(ticket) = ticket {
                    ticket.wait().await?;
                    continue;
                }
                let Some(BodyRef::Extents(body)) = found else { panic!("it is there") };
                let _stays = store.prevent_move(body.id);
                env.sleep(3_000_000).await;
                let body = NewBody::Extents(Box::new((*body).clone()));
                let put = Change::Put { key: key.into(), meta: round.to_be_bytes().into(), body };
                store.commit(PG, vec![put])?.wait().await?;
            }
            Ok::<_, StoreError>(())
        };
        run(&machine, amending).expect("no faults");
        // These bodies overwrite the space that the moved body has left. If its row still named
        // that space, the next line would find wrong bytes.
        assert!(fill(&machine, &drive, 1) > 10);
        assert!(read_back(&machine, &drive, PG, 0), "seed {seed}");
    }
}

/// Regression: a deep scrub pauses between two pieces of a body, for days on a nearly empty store.
/// The space of a deleted body was freed only after the pause.
#[test]
fn a_paused_scrub_pins_no_space() {
    let machine = machine(20);
    let drive = up(&machine, 1);
    put_large(&machine, &drive, 1).expect("there is space");
    let (store, env) = (drive.stores[0].clone(), drive.envs[0].clone());
    store.configure_scrub(ScrubConfig { deep_ns: 30 * DAY_NS, ..ScrubConfig::default() });
    let scrubbing = store.clone();
    env.spawn(async move { scrubbing.scrub_deep().await.expect("no faults") });
    run(&machine, async move { env.sleep(DAY_NS / 24).await });
    delete(&machine, &drive, 1);
    run(&machine, async move { store.flush().await }).expect("no faults");
    assert_eq!(space::used_bytes(&drive, machine.segment_log2), 0);
}

#[test]
fn a_deep_scrub_reads_nothing_until_its_pause_ends() {
    for is_expedited in [false, true] {
        let machine = machine(20);
        let drive = up(&machine, 1);
        put_large(&machine, &drive, 1).expect("there is space");
        let store = drive.stores[0].clone();
        let wait_an_hour = || {
            let env = drive.envs[0].clone();
            run(&machine, async move { env.sleep(DAY_NS / 24).await });
        };
        store.pause_scrub(true);
        let scrubbing = store.clone();
        drive.envs[0].spawn(async move { scrubbing.scrub_deep().await.expect("no faults") });
        wait_an_hour();
        assert_eq!((store.scrub_stats().bytes, store.scrub_stats().deep_passes), (0, 0));
        if is_expedited {
            store.expedite_scrub(true);
        } else {
            store.pause_scrub(false);
        }
        wait_an_hour();
        assert!(store.scrub_stats().bytes > 0 && store.scrub_stats().deep_passes == 1);
    }
}

/// Regression: reading a body back was paced like a deep scrub. On a small store, one sample held
/// up all later ones for days.
#[test]
fn a_read_back_is_not_spread_over_the_scrub_period() {
    let machine = machine(20);
    let drive = up(&machine, 1);
    let store = drive.stores[0].clone();
    let env = drive.envs[0].clone();
    store.configure_scrub(ScrubConfig {
        deep_ns: 30 * DAY_NS,
        read_back_one_in: 1,
        ..ScrubConfig::default()
    });
    put_large(&machine, &drive, 1).expect("there is space");
    let reading = store.clone();
    let read_later = async move {
        env.sleep(DAY_NS / 24).await;
        reading.read_back().await
    };
    run(&machine, read_later).expect("no faults");
    assert!(store.scrub_stats().read_back > 0);
    assert_eq!(store.scrub_stats().mark.pass_bytes, 0, "the deep pass has paced it");
}

/// Regression: a deep scrub is paced by the space used on the shard's own volumes. After a restart
/// with more shards, a new shard's volume is nearly empty and all its bodies are elsewhere, so its
/// first pass took years.
#[test]
fn a_scrub_pass_over_bodies_elsewhere_ends_in_time() {
    let machine = machine(30);
    let drive = up(&machine, 1);
    for number in 0..8 {
        put_large_in(&machine, &drive, PgId(1), number).expect("there is space");
    }
    cut(&machine);
    let drive = up(&machine, 2);
    let (store, begun_ns) = (drive.stores[1].clone(), machine.world.now_ns());
    store.configure_scrub(ScrubConfig { deep_ns: DAY_NS, ..ScrubConfig::default() });
    run(&machine, async move { store.scrub_deep().await }).expect("no faults");
    let days = (machine.world.now_ns() - begun_ns) as f64 / DAY_NS as f64;
    assert!((0.1..3.0).contains(&days), "{days} days");
}

#[test]
fn a_deep_scrub_pass_finds_damaged_bodies_in_all_placement_groups() {
    let machine = machine(30);
    let drive = up(&machine, 1);
    let (store, disk) = (drive.stores[0].clone(), &machine.disks[0]);
    for pg in 0..4 {
        put_large_in(&machine, &drive, PgId(pg), pg.into()).expect("there is space");
        let offset =
            store.row(PgId(pg), &u64::from(pg).to_be_bytes(), |row| match row.map(|row| row.body()) {
                Some(BodyRef::Extents(body)) => body.extents[0].offset,
                other => panic!("the body must be in extents: {other:?}"),
            });
        disk.poke(offset, &[disk.peek(offset, 1)[0] ^ 1]);
    }
    let scrubbing = store.clone();
    run(&machine, async move { scrubbing.scrub_deep().await }).expect("no faults");
    let mut found: Vec<_> =
        store.take_new_corruptions().iter().map(|damage| damage.pg.map(|pg| pg.0)).collect();
    found.sort_unstable();
    assert_eq!(found, [Some(0), Some(1), Some(2), Some(3)]);
}

/// Regression: a client that read a multipart object slowly got a part of it. Another part was
/// moved after the client had learned where it is, and its old space was allocated again.
#[test]
fn a_part_can_be_read_to_its_end_while_it_moves() {
    let machine = machine(20);
    let drive = up(&machine, 1);
    let (router, locator) = (
        drive.routers[0].clone(),
        ObjectLocator { pg: PG, bucket: BucketId(7), key: Bytes::from_static(b"key") },
    );
    let reading = router.clone();
    let (body, pin) = run(&machine, async move {
        let created = CreateUpload { locator: locator.clone(), random: 1, meta: ObjectMeta::new(0, [0; 16]) };
        let upload = UploadLocator { id: router.call(PG, created).await?, locator: locator.clone() };
        let mut fan = BodySink::new(&router.pg_client(), PG, Some(500_000));
        let mut buf = router.env().buf(500_000).expect("none is refused");
        fill_body(1, 0, &mut buf);
        fan.push(buf).await?;
        let (meta, body) = (ObjectMeta::new(500_000, [0; 16]), fan.finish().await?);
        let part = PutPart { upload: upload.clone(), number: 1, meta: meta.clone(), body, reservation: None };
        router.call(PG, part).await?;
        let listed = router.call(PG, ListParts { upload: upload.clone(), after: 0, parts_max: 9 }).await?;
        let parts = vec![PickedPart { number: 1, meta_hash: listed.parts[0].meta_hash, bytes: 500_000 }];
        let (condition, mode, id) = (WriteCondition::Always, Versioning::Off, upload.id);
        router.call(PG, CompleteUpload { upload, parts, meta, condition, mode }).await?;
        let version = VersionSelector::Current;
        let found = router
            .call(PG, Lookup { locator: locator.clone(), version, body: true, range: ReadRange::All })
            .await?;
        let part = router.call(PG, FindPart { locator, id, number: 1, range: ReadRange::All }).await?;
        let FoundBody::Extents(body) = part.body else { panic!("it is large") };
        Ok::<_, EngineError>((
            body,
            stria_pg::PinGuard::for_lookup(&router.pg_client(), PG, &found).expect("it has parts"),
        ))
    })
    .expect("no faults");
    let defragmenting = drive.stores[0].clone();
    run(&machine, async move { defragmenting.defragment_any(0).await }).expect("no faults");
    assert!(fill(&machine, &drive, 1) > 10);
    let there = run(&machine, async move {
        let there = BodySource::new(&reading.pg_client(), body, PG, Vec::new).read_range(0, 500_000).await;
        drop(pin);
        there
    });
    assert!(is_body(1, 0, &there.expect("nothing is given out again while it is read")));
}

/// Regression: after the number of shards had changed, the log of another shard still had a copy of
/// a row. The copy named the old place of a body that had been moved since, and the store did not
/// open.
#[test]
fn a_body_is_not_moved_while_another_log_may_reference_it() {
    const MOVING: PgId = PgId(1);
    let machine = machine(30);
    let drive = up(&machine, 1);
    put_large_in(&machine, &drive, MOVING, 7).expect("there is space");
    cut(&machine);
    // Its row goes to the log of the second shard, its body stays on the first volume.
    let drive = up(&machine, 2);
    // The log of the first shard continues in another segment.
    put_large(&machine, &drive, 8).expect("there is space");
    let compacting = drive.clone();
    run(&machine, async move {
        compacting.run_maintenance().await?;
        for _ in 0..4 {
            compacting.compact_eagerly(0, 0, None).await?;
        }
        Ok::<_, StoreError>(())
    })
    .expect("no faults");
    cut(&machine);
    let drive = up(&machine, 1);
    let defragmenting = drive.stores[0].clone();
    run(&machine, async move {
        for pick in 0..8 {
            defragmenting.defragment_any(pick).await?;
        }
        Ok::<_, StoreError>(())
    })
    .expect("no faults");
    fill(&machine, &drive, 100);
    cut(&machine);
    let drive = up(&machine, 1);
    assert!(read_back(&machine, &drive, MOVING, 7));
}
