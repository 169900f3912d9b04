//! History under failovers, and on replicas that are full or corrupt.

use stria_base::history::{AsOf, SnapshotId};
use stria_engine::{
    EngineError,
    keys::RowKind,
    object::{VersionSelector, Versioning},
};
use stria_services::history::take_cuts;
use stria_sim::{
    cluster::{
        Reachability,
        clients::{BUCKET, delete, locator, row_key},
    },
    history::{SimMetadata, SimObject, collect_pg, read_object},
};
use stria_store::BodyRef;

use super::*;

/// No metadata tells the engines of this snapshot, so only the cut row protects it.
const SNAPSHOT: SnapshotId = SnapshotId(1);

/// Writes `object` to [`KEY`], and takes [`SNAPSHOT`].
pub(super) async fn put_and_cut(gateway: &PgClient<SimEnv>, object: SimObject) {
    object.put(gateway, locator(KEY), Versioning::Off).await.expect("all drives are up");
    take_cuts(gateway, BUCKET, &[PG], SNAPSHOT).await.expect("all drives are up");
}

pub(super) async fn verify_snapshot(gateway: &PgClient<SimEnv>) {
    let as_of = Some(AsOf::Snapshot(SNAPSHOT));
    read_object(gateway, &locator(KEY), VersionSelector::Current, as_of).await.expect("the snapshot has it");
}

#[test]
fn parts_that_only_history_owns_survive_failovers_and_go_with_it() {
    for layout in [replicated(1, 6), coded(1, 6)] {
        on_hosts(1, layout, async |cluster| {
            let gateway = gateway(&cluster, 1);
            put_and_cut(&gateway, SimObject { parts: 2, ..SimObject::new(1, LARGE_BYTES) }).await;
            for _ in 0..2 {
                let primary = cluster.primary(PG);
                assert!(cluster.stop(primary).await);
                delete(&gateway, KEY).await.expect("the PG has a quorum");
                sleep(&cluster, 20 * SECOND_NS).await;
                assert_eq!(collect_pg(&gateway, PG, BUCKET, u64::MAX).await.ok(), Some(0));
                verify_snapshot(&gateway).await;
                cluster.start(primary).await;
                assert!(cluster.wait_until_clean(60).await);
            }
            let metadata = SimMetadata::default();
            metadata.delete(BUCKET, metadata.begin(BUCKET, SNAPSHOT.0).expect("it is the first"));
            (1..=cluster.count()).for_each(|drive| cluster.set_bucket_states(drive, metadata.states()));
            assert_eq!(collect_pg(&gateway, PG, BUCKET, u64::MAX).await.ok(), Some(1));
            sleep(&cluster, 5 * SECOND_NS).await;
            let store = cluster.drive(cluster.primary(PG)).store_of(PG).clone();
            assert_eq!(
                [RowKind::Part, RowKind::Cut].map(|kind| store.usage_of_prefix(BUCKET.0, kind).rows),
                [0, 0]
            );
        });
    }
}

#[test]
fn an_inline_body_that_the_primary_cannot_read_comes_from_a_replica() {
    for is_bad_sector in [false, true] {
        on_hosts(1, replicated(1, 4), async move |cluster| {
            let (gateway, primary) = (gateway(&cluster, 1), cluster.primary(PG));
            put_and_cut(&gateway, SimObject::new(1, 20_000)).await;
            let body = cluster.drive(primary).store_of(PG).row(PG, &row_key(KEY), |row| Some(row?.body()));
            let Some(BodyRef::Inline(inline)) = body else { panic!("the body is small") };
            let (disk, offset) = (cluster.disk(primary, inline.volume), inline.offset + 10_000);
            match is_bad_sector {
                true => disk.break_range(offset, 1),
                false => disk.poke(offset, &[!disk.peek(offset, 1)[0]]),
            }
            delete(&gateway, KEY).await.expect("the replicas have the body");
            verify_snapshot(&gateway).await;
        });
    }
}

#[test]
fn a_full_replica_gets_no_history() {
    on_hosts(1, replicated(3, 1), async |cluster| {
        let gateway = gateway(&cluster, cluster.primary(PG));
        put_and_cut(&gateway, SimObject::new(1, 100)).await;
        // Without new maps, the full drive is not bypassed.
        for drive in 1..=3 {
            cluster.set_reachability(drive, Reachability { receives_maps: false, ..Reachability::GOOD });
        }
        let full = cluster.drive(cluster.primary(PG) % 3 + 1).store_of(PG).clone();
        while full.allocate(1 << 20).await.is_ok() {}
        sleep(&cluster, 5 * SECOND_NS).await;
        let refused = delete(&gateway, KEY).await;
        assert!(
            matches!(refused, Err(EngineError::NoSpaceForHistory { snapshot: Some(SNAPSHOT) })),
            "{refused:?}"
        );
    });
}
