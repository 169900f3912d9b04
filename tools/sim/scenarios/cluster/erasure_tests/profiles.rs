//! Scenario tests of bodies whose profile has more fragments than the cluster has drives.

use stria_engine::calls::{CompleteUpload, CreateUpload, ListParts, PickedPart, PutPart, UploadLocator};
use stria_placement::Recovery;
use stria_sim::cluster::clients::write_body;

use super::*;

/// Returns the slot count and the fragment count of every body.
async fn widths(cluster: &SimCluster) -> Vec<(usize, usize)> {
    let layouts = Census::take(cluster).await.layouts.into_values();
    layouts
        .filter_map(|layout| layout.current)
        .map(|set| (set.slots.len(), set.fragments().count()))
        .collect()
}

/// Kills a drive that is no replica of [`PG`], and waits until the map shows it as down.
async fn kill_an_outsider(cluster: &Rc<SimCluster>) -> DriveId {
    let drive = outsiders(cluster)[0];
    cluster.kill(drive, true);
    sleep(cluster, 10 * SECOND_NS).await;
    assert!(!cluster.are_all_up());
    DriveId(drive)
}

#[test]
fn a_body_written_during_a_replacement_fits_the_remaining_drives() {
    on_drives(4, async |cluster| {
        kill_an_outsider(&cluster).await;
        cluster.start(5).await;
        sleep(&cluster, SECOND_NS).await;
        put_coded(&cluster).await;
        assert_eq!(widths(&cluster).await, [(4, 4)]);
    });
}

/// The body has an empty slot instead of a fragment on the drive that leaves. Only bodies that
/// named a leaving drive used to be converted, so this one stayed degraded permanently.
#[test]
fn a_too_wide_body_is_converted_although_it_names_no_leaving_drive() {
    on_drives(5, async |cluster| {
        let dead = kill_an_outsider(&cluster).await;
        put_coded(&cluster).await;
        assert_eq!(widths(&cluster).await, [(5, 4)]);
        cluster.change(&MapChange::SetState(dead, DriveState::Leaving));
        sleep(&cluster, 30 * SECOND_NS).await;
        wait_until_consistent(&cluster).await;
        assert_eq!(widths(&cluster).await, [(4, 4)]);
        assert_eq!(get(&primary(&cluster), KEY).await.expect("it is readable"), 1);
    });
}

/// A recovery removes drives without an evacuation.
#[test]
fn a_too_wide_body_is_converted_once_a_recovery_is_resumed() {
    on_drives(5, async |cluster| {
        put_coded(&cluster).await;
        let lost = vec![kill_an_outsider(&cluster).await];
        Arc::make_mut(&mut cluster.map.borrow_mut()).recovered.insert(1, RecoveryPhase::Frozen);
        cluster.change(&MapChange::Recover(Recovery { lost, survivors: Vec::new() }));
        sleep(&cluster, 30 * SECOND_NS).await;
        assert_eq!(widths(&cluster).await, [(5, 5)]);
        cluster.change(&MapChange::ResumeRecovery);
        sleep(&cluster, 30 * SECOND_NS).await;
        wait_until_consistent(&cluster).await;
        assert_eq!((widths(&cluster).await, stats(&cluster).margin()), (vec![(4, 4)], Some(2)));
    });
}

/// Regression: the status counted the body until it was reaped, which waits for its readers.
#[test]
fn a_deleted_body_no_longer_counts_as_unreadable_once_a_recovery_has_ended() {
    on_drives(6, async |cluster| {
        put_coded(&cluster).await;
        let reader = primary(&cluster);
        let (version, range) = (VersionSelector::Current, ReadRange::All);
        let lookup = Lookup { locator: locator(KEY), version, body: true, range };
        let found = reader.call(PG, lookup).await.expect("found");
        let _pin = PinGuard::for_lookup(&reader.pg_client(), PG, &found);
        delete(&reader, KEY).await.expect("all are up");
        Arc::make_mut(&mut cluster.map.borrow_mut()).recovered.insert(PG.0, RecoveryPhase::Frozen);
        outsiders(&cluster).into_iter().for_each(|drive| cluster.kill(drive, true));
        sleep(&cluster, 60 * SECOND_NS).await;
        assert_eq!(stats(&cluster).unreadable_bodies, 1, "the recovery may have undone the deletion");
        cluster.change(&MapChange::ResumeRecovery);
        sleep(&cluster, 30 * SECOND_NS).await;
        assert!(!cluster.map.borrow().is_recovered(PG));
        assert_eq!(stats(&cluster).unreadable_bodies, 0);
    });
}

/// Regression: the removal of a drive waited until the upload was completed or aborted.
#[test]
fn a_too_wide_part_is_converted_while_its_upload_is_open() {
    on_drives(5, async |cluster| {
        let (leaving, meta) = (DriveId(outsiders(&cluster)[0]), ObjectMeta::new(BYTES, [0; 16]));
        let router = primary(&cluster);
        let created = CreateUpload { locator: locator(KEY), random: 1, meta: meta.clone() };
        let upload =
            UploadLocator { id: router.call(PG, created).await.expect("created"), locator: locator(KEY) };
        let body = write_body(&router, &locator(KEY), 1, BYTES).await.expect("written");
        let part = PutPart { upload: upload.clone(), number: 1, meta: meta.clone(), body, reservation: None };
        router.call(PG, part).await.expect("stored");
        let listed = router.call(PG, ListParts { upload: upload.clone(), after: 0, parts_max: 1 }).await;
        let meta_hash = listed.expect("listed").parts[0].meta_hash;
        assert_eq!(widths(&cluster).await, [(5, 5)]);

        cluster.change(&MapChange::SetState(leaving, DriveState::Leaving));
        sleep(&cluster, 30 * SECOND_NS).await;
        assert_eq!(widths(&cluster).await, [(4, 4)]);
        let parts = vec![PickedPart { number: 1, meta_hash, bytes: BYTES }];
        let (condition, mode) = (WriteCondition::Always, Versioning::Off);
        let complete = CompleteUpload { upload, parts, meta, condition, mode };
        router.call(PG, complete).await.expect("a listing from before the conversion is still valid");
    });
}

#[test]
fn a_body_that_its_writer_has_replicated_is_converted_without_a_change_of_the_cluster() {
    on_drives(4, async |cluster| {
        sleep(&cluster, 20 * SECOND_NS).await;
        let router = primary(&cluster);
        let mut sink = BodySink::new(&router.pg_client(), PG, Some(BYTES));
        let mut buffer = router.env().buf(BYTES as usize).expect("none is refused");
        buffer.fill(0);
        sink.push(buffer).await.expect("all drives are up");
        put_row(&router, sink.finish().await.expect("all drives are up")).await.expect("all drives are up");
        assert_eq!(widths(&cluster).await, []);
        sleep(&cluster, 10 * SECOND_NS).await;
        assert_eq!(widths(&cluster).await, [(4, 4)]);
    });
}
