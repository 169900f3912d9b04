//! Scenario tests in which a primary is cut off from its replicas.

use stria_sim::cluster::{Reachability, clients::PGS};
use stria_store::local_pg_of;

use super::*;

/// Cuts the primary of [`PG`] off from all drives except `holder`.
fn isolate_primary(cluster: &SimCluster, holder: u16) {
    let primary = cluster.primary(PG);
    cluster.cut_links(primary, true, true);
    cluster.network.heal(address(primary), address(holder));
    cluster.network.heal(address(holder), address(primary));
}

#[test]
fn a_deposed_primary_cannot_declare_a_new_fragment_unused() {
    on_drives(6, async |cluster| {
        let (old, [holder, gateway, ..]) = (cluster.primary(PG), &outsiders(&cluster)[..]) else {
            panic!("there are three")
        };
        cluster.set_reachability(*holder, Reachability { receives_maps: false, sends_heartbeats: true });
        cluster.set_reachability(old, Reachability { receives_maps: false, sends_heartbeats: false });
        isolate_primary(&cluster, *holder);
        sleep(&cluster, 10 * SECOND_NS).await;
        put(&router(&cluster, *gateway), KEY, 1, BYTES).await.expect("five of six drives are up");
        audit(&cluster);
        sleep(&cluster, 5 * SECOND_NS).await;
        assert!(cluster.primary(PG) != old && fragment_count(&cluster).await == 5);
    });
}

#[test]
fn a_replaced_fragment_stays_until_the_replacement_has_committed() {
    on_drives(4, async |cluster| {
        let ((locator, current), holder) = (put_coded(&cluster).await, outsiders(&cluster)[0]);
        let index = current.fragments().position(|fragment| fragment.drive == holder).expect("all hold one");
        let pending = slots(&current, &[(index, holder, 1)]);
        open(&cluster, locator, Some(&current), &pending).await.expect("all are up");
        isolate_primary(&cluster, holder);
        let (gateway, commit) = (primary(&cluster), CommitLayout { locator, pending, sealed: 1 << index });
        gateway.env().clone().spawn(async move { drop(gateway.call(PG, commit).await) });
        audit(&cluster);
        sleep(&cluster, 2 * SECOND_NS).await;
        assert_eq!(fragment_count(&cluster).await, 4);
    });
}

#[test]
fn an_evacuation_is_reported_only_once_all_replicas_have_its_records() {
    on_drives(6, async |cluster| {
        reencode(&cluster, "2+2".parse().expect("valid"));
        sleep(&cluster, SECOND_NS).await;
        let (_, current) = put_coded(&cluster).await;
        let leaving = current
            .fragments()
            .map(|fragment| fragment.drive)
            .find(|drive| outsiders(&cluster).contains(drive));
        let replica = cluster
            .acting(PG)
            .into_iter()
            .find(|drive| *drive != cluster.primary(PG))
            .expect("there are three");
        cluster.kill(replica, false);
        cluster.change(&MapChange::SetState(DriveId(leaving.expect("four holders")), DriveState::Leaving));
        sleep(&cluster, 20 * SECOND_NS).await;
        assert!(stats(&cluster).counters.repaired_bytes > 0);
        assert!(
            cluster
                .map
                .borrow()
                .erasure
                .evacuation
                .as_ref()
                .is_some_and(|evacuation| !evacuation.pgs.contains(&PG.0))
        );
        cluster.start(replica).await;
        wait_until_repaired(&cluster).await;
    });
}

#[test]
fn a_stalled_probe_does_not_postpone_the_survey_that_finds_a_lost_fragment() {
    on_drives(4, async |cluster| {
        let (_, current) = put_coded(&cluster).await;
        sleep(&cluster, 5 * SECOND_NS).await;
        let holder = outsiders(&cluster)[0];
        let lost = current.fragments().find(|fragment| fragment.drive == holder).expect("all hold one").id;
        cluster.corrupted_drive.set(Some(holder));
        let local_pg = local_pg_of(lost, PGS);
        let store = cluster.drive(holder).store_of(local_pg).clone();
        let key = keys::reserved(keys::RowKind::Fragment, lost);
        let deletion = store.commit(local_pg, vec![Change::Delete { key }]);
        deletion.expect("the drive works").wait().await.expect("the drive works");

        let (from, to) = (address(cluster.primary(PG)), address(holder));
        cluster.network.cut(from, to);
        audit(&cluster);
        // After a longer cut the holder would be marked down, which starts a survey anyway.
        sleep(&cluster, 2 * SECOND_NS).await;
        cluster.network.reset(to, false);
        assert_eq!(fragment_count(&cluster).await, 3);
        cluster.network.heal(from, to);
        sleep(&cluster, 20 * SECOND_NS).await;
        assert_eq!(fragment_count(&cluster).await, 4);
    });
}
