//! Fragments on a holder whose WAL is damaged.

use stria_sim::cluster::clients::PGS;
use stria_store::local_pg_of;

use super::*;
use crate::cluster::repair_tests::{checkpoint, corrupt_frame, is_damaged};

/// The lost frame deletes a fragment whose space a later fragment has reused, so two rows claim it.
#[test]
fn a_holder_with_a_damaged_log_gets_its_fragments_rebuilt() {
    on_drives(4, async |cluster| {
        let holder = outsiders(&cluster)[0];
        let held = async || {
            let fragments = Census::take(&cluster).await.fragments.into_iter();
            let mut own = fragments.filter(|(fragment, _)| fragment.drive == holder);
            match own.next().map(|(fragment, row)| (fragment.id, row.body)) {
                Some((id, BodyRef::Extents(body))) => (id, body.extents[0].offset),
                _ => panic!("every drive has a fragment"),
            }
        };
        put_coded(&cluster).await;
        checkpoint(&cluster, holder).await;
        let (deleted, old_offset) = held().await;
        delete(&primary(&cluster), KEY).await.expect("all are up");
        wait_until_consistent(&cluster).await;
        put(&primary(&cluster), KEY, 2, BYTES).await.expect("all are up");
        let (reusing, new_offset) = held().await;
        assert_eq!(old_offset, new_offset, "the space is reused");
        sleep(&cluster, SECOND_NS).await;

        cluster.kill(holder, false);
        let local_pg = local_pg_of(deleted, PGS);
        corrupt_frame(&cluster, holder, local_pg, usize::from(local_pg == local_pg_of(reusing, PGS))).await;
        cluster.start(holder).await;
        assert!(is_damaged(&cluster, holder));
        sleep(&cluster, 20 * SECOND_NS).await;
        wait_until_consistent(&cluster).await;
        assert_ne!(held().await.0, reusing, "a fragment in contested space is replaced");

        cluster.kill(holder, true);
        cluster.start(holder).await;
        assert!(!is_damaged(&cluster, holder), "the repair is durable");
        wait_until_consistent(&cluster).await;
        assert_eq!(get(&router(&cluster, holder), KEY).await.expect("all are up"), 2);
    });
}

/// One flush covers a fragment and its row, so a power cut may keep only the row.
#[test]
fn a_torn_fragment_is_discarded_by_the_next_start() {
    on_drives(6, async |cluster| {
        let (_, set) = put_coded(&cluster).await;
        let fragment =
            set.fragments().find(|it| !cluster.acting(PG).contains(&it.drive)).expect("an outsider");
        let row = Census::take(&cluster).await.fragments.remove(&fragment).expect("it is sealed");
        let BodyRef::Extents(body) = row.body else { panic!("a fragment is in extents") };
        cluster.kill(fragment.drive, true);
        cluster.disk(fragment.drive, body.extents[0].volume).poke(body.extents[0].offset, &[0xee; 4096]);
        cluster.start(fragment.drive).await;
        sleep(&cluster, SECOND_NS / 10).await;
        assert!(!Census::take(&cluster).await.fragments.contains_key(&fragment));
    });
}
