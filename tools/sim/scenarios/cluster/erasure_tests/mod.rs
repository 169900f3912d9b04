//! Scenario tests of erasure-coded bodies in a simulated cluster.

mod damage;
mod full_drives;
mod hold;
mod packs;
mod partitions;
mod profiles;
mod rebuilds;
mod reshard;

use std::{rc::Rc, sync::Arc};

use stria_base::{DataId, PgId};
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{
        CancelLayout, CommitLayout, FoundBody, LayoutLocator, Lookup, OpenLayout, PutObject, PutVersion,
        ReadRange,
    },
    keys,
    layout::{Fragment, FragmentSet, PendingSet},
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::{Env, sync::race};
use stria_pg::{BodySink, BodySource, FragmentsRequired, PinGuard, Router};
use stria_placement::{DriveId, DriveState, ErasureSetting, MapChange, RecoveryPhase};
use stria_sim::{
    cluster::{
        SimCluster, address,
        clients::{BUCKET, delete, get, locator, pg_of, put},
        erasure::{self, Census, audit, reencode, sleep, stats, wait_until_consistent, wait_until_repaired},
    },
    world::SimEnv,
};
use stria_store::{BodyRef, Change, NewBody, SpaceLevel, retired_key};

const SECOND_NS: u64 = 1_000_000_000;
/// The key that most tests use, and its PG.
const KEY: u64 = 0;
const PG: PgId = PgId(0);
/// The size of the test's bodies, which have several stripes in every profile.
const BYTES: u64 = 100_000;

/// Starts `count` drives and runs a test on them.
fn on_drives(count: u16, test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    on_seed(1, count, test);
}

fn on_seed(seed: u64, count: u16, test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    on_cluster(erasure::new_cluster(seed, count, u64::MAX), test);
}

fn on_cluster(cluster: Rc<SimCluster>, test: impl AsyncFnOnce(Rc<SimCluster>) + 'static) {
    let world = cluster.world.clone();
    let all = async move {
        erasure::start(&cluster).await;
        assert!(cluster.wait_until_clean(10).await);
        test(cluster).await;
    };
    world.run(all).expect("it ends");
    world.kill_all();
}

fn router(cluster: &SimCluster, drive: u16) -> Router<SimEnv> {
    cluster.routers(drive).remove(0)
}

fn primary(cluster: &SimCluster) -> Router<SimEnv> {
    router(cluster, cluster.primary(PG))
}

/// Returns the drives that are no replicas of [`PG`].
fn outsiders(cluster: &SimCluster) -> Vec<u16> {
    (1..cluster.count()).filter(|drive| !cluster.acting(PG).contains(drive)).collect()
}

/// Writes [`KEY`], and returns the locator and the fragments of its body.
async fn put_coded(cluster: &SimCluster) -> (LayoutLocator, FragmentSet) {
    put(&primary(cluster), KEY, 1, BYTES).await.expect("all drives are up");
    let (body, layout) = Census::take(cluster).await.layouts.pop_first().expect("the body is coded");
    (LayoutLocator { pg: PG, body }, layout.current.expect("the write has committed"))
}

/// Streams a body of zeros for [`KEY`], without sealing it.
async fn stream(router: &Router<SimEnv>) -> BodySink<SimEnv> {
    let mut sink =
        BodySink::for_object(&router.pg_client(), &locator(KEY), Some(BYTES), FragmentsRequired::Quorum)
            .await;
    let mut buffer = router.env().buf(BYTES as usize).expect("none is refused");
    buffer.fill(0);
    sink.push(buffer).await.expect("the holders are up");
    sink
}

async fn put_row(router: &Router<SimEnv>, body: NewBody) -> Result<(), EngineError> {
    let (locator, meta) = (locator(KEY), ObjectMeta::new(BYTES, [0; 16]));
    router
        .call(PG, PutObject { locator, meta, body, condition: WriteCondition::Always, reservation: None })
        .await
        .map(drop)
}

/// Returns a set of the shape of `like` that has only these slots, each with its drive and id.
fn slots(like: &FragmentSet, filled: &[(usize, u16, u128)]) -> FragmentSet {
    let mut set = like.masked(0);
    filled
        .iter()
        .for_each(|(index, drive, id)| set.slots[*index] = Some(Fragment { drive: *drive, id: DataId(*id) }));
    set
}

async fn open(
    cluster: &SimCluster,
    locator: LayoutLocator,
    expected: Option<&FragmentSet>,
    set: &FragmentSet,
) -> Result<(), EngineError> {
    let pending = PendingSet {
        set: set.clone(),
        writer: cluster.primary(PG),
        incarnation: 1,
        opened_ms: primary(cluster).env().wall_ms(),
    };
    primary(cluster)
        .call(
            PG,
            OpenLayout {
                locator,
                bucket: BUCKET,
                bytes: BYTES,
                expected: expected.cloned(),
                pending,
                space: SpaceLevel::Rows,
            },
        )
        .await
}

async fn fragment_count(cluster: &SimCluster) -> usize {
    Census::take(cluster).await.fragments.len()
}

fn is_refused<T>(outcome: Result<T, EngineError>) -> bool {
    matches!(outcome, Err(EngineError::LayoutChanged))
}

#[test]
fn overwrites_and_deletions_free_all_fragments_without_a_scan() {
    on_drives(6, async |cluster| {
        sleep(&cluster, 3 * SECOND_NS).await;
        for number in 1..=12 {
            put(&router(&cluster, number as u16 % 6 + 1), number % 3, number, BYTES + number)
                .await
                .expect("all are up");
        }
        delete(&primary(&cluster), 1).await.expect("all are up");
        wait_until_consistent(&cluster).await;
        assert_eq!((stats(&cluster).fragments, stats(&cluster).margin()), (2 * 6, Some(2)));
        assert_eq!(stats(&cluster).counters.decoded_bytes, 0);
    });
}

/// Regression: a survey omitted a retired body, and its removal was then subtracted again.
#[test]
fn a_body_that_is_deleted_before_a_survey_leaves_the_statistics_once() {
    on_drives(6, async |cluster| {
        for key in [0, 12] {
            put(&primary(&cluster), key, 1, BYTES).await.expect("all are up");
        }
        // A new primary keeps retired bodies for a while.
        let first = cluster.primary(PG);
        cluster.change(&MapChange::SetState(DriveId(first), DriveState::Drained));
        while cluster.primary(PG) == first {
            sleep(&cluster, SECOND_NS / 10).await;
        }
        delete(&primary(&cluster), 12).await.expect("all are up");
        sleep(&cluster, 10 * SECOND_NS).await;
        assert_eq!(fragment_count(&cluster).await, 6);
        assert_eq!(stats(&cluster).bytes_by_margin.iter().sum::<u64>(), BYTES);
    });
}

#[test]
fn an_acknowledged_body_survives_a_power_cut_of_all_hosts() {
    // A power cut may spare the unflushed writes, so one seed proves little.
    for seed in 1..=8 {
        on_seed(seed, 4, async |cluster| {
            (1..=4)
                .filter(|drive| !cluster.acting(PG).contains(drive))
                .for_each(|drive| cluster.slow_down(drive, 200));
            put(&primary(&cluster), KEY, 1, BYTES).await.expect("all are up");
            (1..=4).for_each(|drive| cluster.kill(drive, true));
            for drive in 1..=4 {
                cluster.start(drive).await;
            }
            assert_eq!(fragment_count(&cluster).await, 4);
            wait_until_repaired(&cluster).await;
            assert_eq!(get(&primary(&cluster), KEY).await.expect("all are up"), 1);
        });
    }
}

#[test]
fn scattered_corruption_in_all_fragments_is_decoded_and_repaired() {
    on_drives(4, async |cluster| {
        put(&primary(&cluster), KEY, 1, 600_000).await.expect("all are up");
        let before = Census::take(&cluster).await.fragments;
        for ((fragment, row), block) in before.iter().zip(0..) {
            let BodyRef::Extents(body) = &row.body else { panic!("a fragment is in extents") };
            let (disk, offset) = (
                cluster.disk(fragment.drive, body.extents[0].volume),
                body.extents[0].offset + (block << 16),
            );
            disk.poke(offset, &[!disk.peek(offset, 1)[0]]);
        }
        assert_eq!(get(&primary(&cluster), KEY).await.expect("each stripe has three cells"), 1);
        wait_until_repaired(&cluster).await;
        wait_until_consistent(&cluster).await;
        let replaced = Census::take(&cluster)
            .await
            .fragments
            .keys()
            .filter(|fragment| !before.contains_key(fragment))
            .count();
        assert!(replaced > 2, "the read found more than `m` fragments corrupt, but {replaced} were replaced");
    });
}

/// Deletes the layout row from these replicas of the acting set, whose first is the primary.
/// Checks that the fragments stay.
fn assert_fragments_outlive_lost_layouts(replicas: &'static [usize]) {
    on_drives(4, async move |cluster| {
        let (LayoutLocator { body, .. }, _) = put_coded(&cluster).await;
        sleep(&cluster, SECOND_NS).await;
        assert_eq!(cluster.acting(PG)[0], cluster.primary(PG));
        for replica in replicas {
            let store = cluster.drive(cluster.acting(PG)[*replica]).store_of(PG).clone();
            let (last, hlc) = (store.last_record(PG), store.next_hlc());
            store.set_incomplete(PG, None).await.expect("the drives work");
            store
                .backfill_rows(PG, last, vec![(Change::Delete { key: keys::layout(body) }, hlc)])
                .await
                .expect("the drives work");
            store.set_incomplete(PG, Some(last)).await.expect("the drives work");
        }
        audit(&cluster);
        sleep(&cluster, 10 * SECOND_NS).await;
        assert_eq!(fragment_count(&cluster).await, 4);
    });
}

#[test]
fn no_fragment_is_deleted_if_only_the_primary_has_lost_the_layout() {
    assert_fragments_outlive_lost_layouts(&[0]);
}

#[test]
fn no_fragment_is_deleted_while_a_replica_in_sync_has_its_layout() {
    assert_fragments_outlive_lost_layouts(&[0, 1]);
    assert_fragments_outlive_lost_layouts(&[0, 2]);
}

/// Each holder asked the primary, which asked its replicas each time.
#[test]
fn a_holder_deletes_the_fragment_of_a_deleted_object_without_asking() {
    on_drives(6, async |cluster| {
        let (_, set) = put_coded(&cluster).await;
        let fragment =
            set.fragments().find(|it| !cluster.acting(PG).contains(&it.drive)).expect("an outsider");
        sleep(&cluster, 10 * SECOND_NS).await;
        let [holder, primary_host] = [fragment.drive, cluster.primary(PG)].map(stria_sim::cluster::address);
        delete(&primary(&cluster), KEY).await.expect("all are up");
        cluster.network.cut(holder, primary_host);
        sleep(&cluster, 2 * SECOND_NS).await;
        assert!(!Census::take(&cluster).await.fragments.contains_key(&fragment));
    });
}

#[test]
fn a_read_outlives_the_deletion_of_its_object_and_the_move_of_all_fragments() {
    on_drives(4, async |cluster| {
        put_coded(&cluster).await;
        let gateway = primary(&cluster);
        let found = gateway
            .call(
                PG,
                Lookup {
                    locator: locator(KEY),
                    version: VersionSelector::Current,
                    body: true,
                    range: ReadRange::All,
                },
            )
            .await
            .expect("found");
        let pin = PinGuard::for_lookup(&gateway.pg_client(), PG, &found);
        let FoundBody::Coded(body, set) = found.body else { panic!("the body is coded") };
        delete(&gateway, KEY).await.expect("all are up");
        sleep(&cluster, 10 * SECOND_NS).await;
        let outdated = slots(&set, &[(0, 1, 1), (1, 2, 2), (2, 3, 3), (3, 4, 4)]);
        BodySource::coded(&gateway.pg_client(), body, PG, outdated)
            .read_range(0, BYTES)
            .await
            .expect("the layout is reloaded");
        drop(pin);
        wait_until_consistent(&cluster).await;
        assert_eq!(fragment_count(&cluster).await, 0);
    });
}

#[test]
fn a_body_that_moves_to_a_version_row_is_not_retired() {
    on_drives(4, async |cluster| {
        put_coded(&cluster).await;
        let (meta, condition, mode) =
            (ObjectMeta::new(0, [0; 16]), WriteCondition::Always, Versioning::Enabled);
        let version = PutVersion {
            locator: locator(KEY),
            meta,
            body: NewBody::None,
            condition,
            mode,
            reservation: None,
        };
        primary(&cluster).call(PG, version).await.expect("all are up");
        sleep(&cluster, 5 * SECOND_NS).await;
        wait_until_consistent(&cluster).await;
        assert_eq!(fragment_count(&cluster).await, 4);
    });
}

#[test]
fn nothing_is_sealed_before_the_open_has_committed() {
    on_drives(6, async |cluster| {
        let gateway = outsiders(&cluster)[0];
        cluster.network.cut(address(gateway), address(cluster.primary(PG)));
        let mut finished = Box::pin(stream(&router(&cluster, gateway)).await.finish());
        race(&mut finished, sleep(&cluster, 3 * SECOND_NS)).await;
        let census = Census::take(&cluster).await;
        assert_eq!((census.layouts.len(), census.fragments.len()), (0, 0));
    });
}

#[test]
fn a_scan_keeps_the_fragments_of_an_upload_and_a_late_cancel_changes_nothing() {
    on_drives(4, async |cluster| {
        let gateway = primary(&cluster);
        let body = stream(&gateway).await.finish().await.expect("all are up");
        audit(&cluster);
        sleep(&cluster, 5 * SECOND_NS).await;
        put_row(&gateway, body.clone()).await.expect("the layout is pending");
        // The second attempt fails, and its gateway cancels the write.
        assert!(is_refused(put_row(&gateway, body).await));
        sleep(&cluster, 5 * SECOND_NS).await;
        wait_until_consistent(&cluster).await;
        assert_eq!(fragment_count(&cluster).await, 4);
    });
}

#[test]
fn the_upload_of_a_gateway_that_crashed_is_cancelled() {
    on_drives(4, async |cluster| {
        let gateway = outsiders(&cluster)[0];
        stream(&router(&cluster, gateway)).await.finish().await.expect("all are up");
        cluster.kill(gateway, true);
        cluster.start(gateway).await;
        wait_until_consistent(&cluster).await;
        assert_eq!(fragment_count(&cluster).await, 0);
    });
}

#[test]
fn a_drive_with_a_pending_fragment_is_not_removed() {
    on_drives(4, async |cluster| {
        let leaving = outsiders(&cluster)[0];
        let body = stream(&primary(&cluster)).await.finish().await.expect("all are up");
        cluster.change(&MapChange::SetState(DriveId(leaving), DriveState::Leaving));
        sleep(&cluster, 15 * SECOND_NS).await;
        assert!(cluster.has(leaving));
        put_row(&primary(&cluster), body).await.expect("the fragment still counts");
        // Three drives cannot hold 2+2, so the body is replicated before the drive is removed.
        wait_until_repaired(&cluster).await;
        let census = Census::take(&cluster).await;
        assert_eq!((cluster.has(leaving), census.coded.len(), census.replicated), (false, 0, 1));
    });
}

#[test]
fn fragments_on_drives_that_are_out_do_not_count_towards_the_write_quorum() {
    on_drives(6, async |cluster| {
        let body = stream(&primary(&cluster)).await.finish().await.expect("all are up");
        for drive in outsiders(&cluster).into_iter().take(2) {
            cluster.kill(drive, true);
            cluster.change(&MapChange::SetLiveness { drive: DriveId(drive), incarnation: 1, is_up: false });
            cluster.change(&MapChange::SetState(DriveId(drive), DriveState::Out));
        }
        sleep(&cluster, SECOND_NS).await;
        assert!(matches!(put_row(&primary(&cluster), body).await, Err(EngineError::TooFewFragments)));
    });
}

#[test]
fn layout_changes_are_compare_and_swap() {
    on_drives(4, async |cluster| {
        let (locator, current) = put_coded(&cluster).await;
        let holder = |index: usize| current.slots[index].expect("all are up").drive;
        let (first, second) = (slots(&current, &[(0, holder(0), 1)]), slots(&current, &[(0, holder(0), 2)]));
        assert!(is_refused(open(&cluster, locator, None, &current).await), "a repeated open of a new body");
        assert!(
            is_refused(open(&cluster, locator, Some(&current.masked(7)), &first).await),
            "an outdated read"
        );
        assert!(
            is_refused(open(&cluster, locator, Some(&current), &slots(&current, &[(0, holder(1), 1)])).await),
            "two slots on one drive"
        );
        for pending in [&first, &second] {
            open(&cluster, locator, Some(&current), pending).await.expect("the second replaces the first");
        }
        assert!(is_refused(
            primary(&cluster).call(PG, CommitLayout { locator, pending: first.clone(), sealed: 1 }).await
        ));
        for (pending, is_cancelled) in [(None, false), (Some(first.clone()), false), (Some(second), true)] {
            assert_eq!(
                primary(&cluster).call(PG, CancelLayout { locator, pending }).await.expect("all are up"),
                is_cancelled
            );
        }
        assert_eq!(Census::take(&cluster).await.layouts[&locator.body].current, Some(current.clone()));
        cluster.drive(cluster.primary(PG)).store_of(PG).pin(locator.body);
        delete(&primary(&cluster), KEY).await.expect("all are up");
        assert!(is_refused(open(&cluster, locator, Some(&current), &first).await), "a retired body");
    });
}

#[test]
fn a_body_is_replicated_without_a_write_quorum_and_converted_only_with_all_fragments() {
    on_drives(6, async |cluster| {
        let down = outsiders(&cluster);
        down[..2].iter().for_each(|drive| cluster.kill(*drive, false));
        sleep(&cluster, 8 * SECOND_NS).await;
        put(&primary(&cluster), KEY, 1, BYTES).await.expect("the replicas are up");
        cluster.start(down[0]).await;
        sleep(&cluster, 20 * SECOND_NS).await;
        assert_eq!(Census::take(&cluster).await.replicated, 1, "five of six holders are up");
        cluster.start(down[1]).await;
        sleep(&cluster, 15 * SECOND_NS).await;
        wait_until_consistent(&cluster).await;
        assert_eq!((Census::take(&cluster).await.replicated, fragment_count(&cluster).await), (0, 6));
        assert_eq!(get(&primary(&cluster), KEY).await.expect("all are up"), 1);
    });
}

#[test]
fn a_bucket_is_reencoded_only_on_request() {
    on_drives(6, async |cluster| {
        for key in 0..4 {
            put(&primary(&cluster), key, key + 1, BYTES).await.expect("all are up");
        }
        cluster.change(&MapChange::SetPolicy(stria_placement::PolicyChange::Erasure(ErasureSetting::Off)));
        sleep(&cluster, 10 * SECOND_NS).await;
        assert_eq!(fragment_count(&cluster).await, 4 * 6);
        for (setting, fragments) in [("2+2", 4 * 4), ("off", 0), ("auto", 4 * 6)] {
            reencode(&cluster, setting.parse().expect("valid"));
            sleep(&cluster, 5 * SECOND_NS).await;
            wait_until_consistent(&cluster).await;
            assert_eq!(fragment_count(&cluster).await, fragments, "{setting}");
        }
        assert_eq!(get(&primary(&cluster), 3).await.expect("all are up"), 4);
    });
}

#[test]
fn unreadable_objects_are_listed_and_do_not_stop_other_repairs() {
    on_drives(7, async |cluster| {
        let keys = (0..10).map(|nth| nth * 12).inspect(|key| assert_eq!(pg_of(*key), PG));
        for key in keys.clone() {
            put(&primary(&cluster), key, 1, BYTES).await.expect("all are up");
        }
        for drive in outsiders(&cluster).into_iter().take(3) {
            cluster.kill(drive, true);
            cluster.change(&MapChange::SetState(DriveId(drive), DriveState::Leaving));
        }
        cluster.start(8).await;
        sleep(&cluster, 25 * SECOND_NS).await;
        let mut lost = Vec::new();
        for key in keys {
            lost.extend(get(&primary(&cluster), key).await.is_err().then(|| key.to_be_bytes().to_vec()));
        }
        let report = primary(&cluster).cluster().expect("it joined").erasure_report().await;
        assert!(
            (1..10).contains(&lost.len()) && report.unreadable.iter().map(|object| &object.key).eq(&lost),
            "{report:?}"
        );
        assert!(
            stats(&cluster).bytes_by_margin[1] == 0,
            "the others have redundancy again: {:?}",
            stats(&cluster)
        );
    });
}

#[test]
fn retired_rows_are_recomputed_before_a_recovered_pg_deletes_anything() {
    on_drives(4, async |cluster| {
        let (LayoutLocator { body, .. }, _) = put_coded(&cluster).await;
        let set_phase = |phase| {
            Arc::make_mut(&mut cluster.map.borrow_mut()).recovered.insert(PG.0, phase);
            cluster.change(&MapChange::SetMappings(Vec::new()));
        };
        set_phase(RecoveryPhase::Frozen);
        sleep(&cluster, SECOND_NS).await;
        // A replica in mid-backfill may have the retired row of a deletion, and still the object.
        let stale = Change::Put { key: retired_key(body), meta: Box::default(), body: NewBody::None };
        let store = cluster.drive(cluster.primary(PG)).store_of(PG).clone();
        store.commit(PG, vec![stale]).expect("accepted").wait().await.expect("committed");
        sleep(&cluster, 5 * SECOND_NS).await;
        set_phase(RecoveryPhase::Resuming);
        sleep(&cluster, 10 * SECOND_NS).await;
        assert!(!cluster.map.borrow().is_recovered(PG));
        wait_until_consistent(&cluster).await;
        assert_eq!(get(&primary(&cluster), KEY).await.expect("all are up"), 1);
    });
}
