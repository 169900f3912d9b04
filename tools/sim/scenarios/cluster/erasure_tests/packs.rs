//! Small bodies in packs.

use stria_engine::{
    Operation,
    calls::{CommitPack, MetadataChange, PackedRow, UpdateMetadata},
    layout::Layout,
    pack_audit::PackMismatch,
};
use stria_placement::PolicyChange;
use stria_sim::cluster::{
    clients::{KEYS, content, row_key, write_body},
    erasure::compact,
};
use stria_store::{CodedBody, PackMember, RetiredMember};

use super::*;

/// The size of most objects. They are inline until they are packed.
const SMALL_BYTES: u64 = 10_000;

/// Returns the `nth` key of [`PG`] that has no versions.
fn key(nth: u64) -> u64 {
    nth * KEYS
}

/// Turns packing on, and writes the first `count` keys.
async fn put_small(cluster: &Rc<SimCluster>, count: u64) {
    cluster.change(&MapChange::SetPolicy(PolicyChange::Packing(true)));
    for nth in 0..count {
        put(&primary(cluster), key(nth), nth + 1, SMALL_BYTES).await.expect("all drives are up");
    }
}

/// Waits for the scans that are due, and returns the final state.
async fn settle(cluster: &SimCluster) -> Census {
    sleep(cluster, 15 * SECOND_NS).await;
    wait_until_consistent(cluster).await;
    Census::take(cluster).await
}

/// Writes twelve objects, and returns the id and the layout of their pack.
async fn put_pack(cluster: &Rc<SimCluster>) -> (DataId, Layout) {
    put_small(cluster, 12).await;
    let mut census = settle(cluster).await;
    assert_eq!(member_counts(&census), [12]);
    census.layouts.pop_first().expect("the pack has one")
}

fn member_counts(census: &Census) -> Vec<usize> {
    let mut counts = Vec::from_iter(census.members.values().map(|members| members.len()));
    counts.sort_unstable();
    counts
}

async fn check_objects(cluster: &SimCluster, range: std::ops::Range<u64>) {
    for nth in range {
        assert_eq!(get(&primary(cluster), key(nth)).await.expect("it is readable"), nth + 1);
    }
}

async fn delete_objects(cluster: &SimCluster, range: std::ops::Range<u64>) {
    for nth in range {
        delete(&primary(cluster), key(nth)).await.expect("all drives are up");
    }
}

/// The layout is pending from before the members are read until they are swapped in.
async fn until_a_pack_is_begun(cluster: &SimCluster) {
    let store = cluster.drive(cluster.primary(PG)).store_of(PG).clone();
    while store.usage_of_prefix(keys::RESERVED_BUCKET.0, keys::RowKind::Layout).rows == 0 {
        sleep(cluster, 20_000).await;
    }
}

fn lookup(nth: u64) -> Lookup {
    Lookup {
        locator: locator(key(nth)),
        version: VersionSelector::Current,
        body: true,
        range: ReadRange::All,
    }
}

#[test]
fn old_bodies_are_packed_and_keep_their_metadata() {
    on_drives(6, async |cluster| {
        put_small(&cluster, 40).await;
        let meta = async || {
            primary(&cluster).call(PG, Lookup { body: false, ..lookup(3) }).await.expect("found").meta
        };
        let before = meta().await;
        sleep(&cluster, 2 * SECOND_NS).await;
        assert!(Census::take(&cluster).await.members.is_empty(), "young bodies stay");
        // Each of the four cells of 64 KiB holds six bodies.
        assert_eq!(member_counts(&settle(&cluster).await), [16, 24]);
        assert_eq!(meta().await, before);
        check_objects(&cluster, 0..40).await;
        let stats = stats(&cluster);
        assert_eq!((stats.packed_bytes, stats.dead_bytes, stats.unpacked_bytes), (40 * SMALL_BYTES, 0, 0));
    });
}

#[test]
fn nothing_is_packed_while_packing_is_off() {
    on_drives(6, async |cluster| {
        put_small(&cluster, 12).await;
        cluster.change(&MapChange::SetPolicy(PolicyChange::Packing(false)));
        assert!(settle(&cluster).await.layouts.is_empty());
    });
}

#[test]
fn a_pack_is_compacted_once_a_quarter_is_dead_and_removed_with_its_last_member() {
    on_drives(6, async |cluster| {
        let (pack, _) = put_pack(&cluster).await;
        delete_objects(&cluster, 0..2).await;
        assert_eq!(Vec::from_iter(settle(&cluster).await.layouts.into_keys()), [pack]);
        assert_eq!(stats(&cluster).dead_bytes, 2 * SMALL_BYTES);
        delete_objects(&cluster, 2..3).await;
        let census = settle(&cluster).await;
        assert!(member_counts(&census) == [9] && !census.layouts.contains_key(&pack));
        assert_eq!(stats(&cluster).dead_bytes, 0);
        check_objects(&cluster, 3..12).await;
        // Too few are left for a pack.
        delete_objects(&cluster, 3..10).await;
        assert!(settle(&cluster).await.fragments.is_empty());
        check_objects(&cluster, 10..12).await;
    });
}

#[test]
fn a_requested_compaction_is_done_only_when_no_pack_has_a_deleted_member() {
    on_drives(6, async |cluster| {
        let (pack, _) = put_pack(&cluster).await;
        let reader = primary(&cluster);
        let found = reader.call(PG, lookup(0)).await.expect("found");
        let pin = PinGuard::for_lookup(&reader.pg_client(), PG, &found);
        delete_objects(&cluster, 0..1).await;
        compact(&cluster);
        let remaining = async || {
            sleep(&cluster, 20 * SECOND_NS).await;
            reader.cluster().expect("it joined").erasure_report().await.unconverted_bytes
        };
        assert!(!remaining().await.is_empty(), "the deleted member still has a reader");
        drop(pin);
        assert!(remaining().await.is_empty());
        assert!(!Census::take(&cluster).await.layouts.contains_key(&pack));
        check_objects(&cluster, 1..12).await;
    });
}

#[test]
fn a_slow_reader_keeps_the_pack_of_its_deleted_member() {
    on_drives(6, async |cluster| {
        put_pack(&cluster).await;
        let reader = router(&cluster, outsiders(&cluster)[0]).pg_client();
        let found = reader.call(PG, lookup(5)).await.expect("found");
        let pin = PinGuard::for_lookup(&reader, PG, &found);
        delete_objects(&cluster, 0..12).await;
        sleep(&cluster, 20 * SECOND_NS).await;
        let FoundBody::Coded(body, set) = found.body else { panic!("the body is packed") };
        let read = BodySource::coded(&reader, body, PG, *set).read_range(0, SMALL_BYTES).await;
        assert_eq!(read.expect("it is pinned"), content(6, SMALL_BYTES));
        drop(pin);
        assert!(settle(&cluster).await.fragments.is_empty());
    });
}

#[test]
fn an_overwrite_during_packing_wins() {
    on_drives(6, async |cluster| {
        put_small(&cluster, 12).await;
        until_a_pack_is_begun(&cluster).await;
        let overwrites = (0..2).map(async |nth| put(&primary(&cluster), key(nth), 100 + nth, 100).await);
        assert!(stria_env::sync::join_all(overwrites).await.iter().all(Result::is_ok));
        let census = settle(&cluster).await;
        assert_eq!(member_counts(&census), [10]);
        assert_eq!(get(&primary(&cluster), key(1)).await.expect("it is readable"), 101);
        check_objects(&cluster, 2..12).await;
    });
}

/// The rows did not fit into one record, so each pack began with dead bytes and was written again.
#[test]
fn objects_with_much_metadata_are_packed_once() {
    on_drives(6, async |cluster| {
        cluster.change(&MapChange::SetPolicy(PolicyChange::Packing(true)));
        for nth in 0..48 {
            let (locator, mut meta) = (locator(key(nth)), ObjectMeta::new(5_000, [0; 16]));
            meta.user.push((b"note"[..].into(), vec![7; 20_000].into()));
            let body = write_body(&primary(&cluster), &locator, nth, 5_000).await.expect("it is inline");
            let put = PutObject { locator, meta, body, condition: WriteCondition::Always, reservation: None };
            primary(&cluster).call(PG, put).await.expect("all drives are up");
        }
        assert_eq!(member_counts(&settle(&cluster).await).iter().sum::<usize>(), 48);
        assert_eq!(stats(&cluster).counters.converted_bytes, 48 * 5_000);
    });
}

#[test]
fn bodies_that_vanish_before_they_are_read_leave_no_large_gap() {
    on_drives(6, async |cluster| {
        put_small(&cluster, 40).await;
        // The first pack has 24 members. The scan has already seen the bodies of the second.
        until_a_pack_is_begun(&cluster).await;
        let deletions = (30..40).map(async |nth| delete(&primary(&cluster), key(nth)).await);
        assert!(stria_env::sync::join_all(deletions).await.iter().all(Result::is_ok));
        let census = settle(&cluster).await;
        assert_eq!(member_counts(&census).iter().sum::<usize>(), 30);
        let pack_bytes: u64 = census.layouts.values().map(|layout| layout.bytes).sum();
        assert!(pack_bytes < 32 * SMALL_BYTES, "{pack_bytes}");
    });
}

#[test]
fn members_are_read_without_their_holder_and_their_pack_is_rebuilt() {
    on_drives(7, async |cluster| {
        let (pack, before) = put_pack(&cluster).await;
        let set = before.current.clone().expect("it is committed");
        let holders = set.fragments().take(set.data.into()).map(|fragment| fragment.drive);
        let lost =
            holders.into_iter().find(|drive| *drive != cluster.primary(PG)).expect("there are several");
        cluster.kill(lost, true);
        check_objects(&cluster, 0..12).await;
        cluster.change(&MapChange::SetState(DriveId(lost), DriveState::Leaving));
        wait_until_repaired(&cluster).await;
        assert_eq!(settle(&cluster).await.layouts[&pack].pack, before.pack);
        check_objects(&cluster, 0..12).await;
    });
}

#[test]
fn members_follow_a_re_encoding_and_leave_their_packs_without_erasure_coding() {
    on_drives(6, async |cluster| {
        put_pack(&cluster).await;
        reencode(&cluster, "2+2".parse().expect("a profile"));
        let census = settle(&cluster).await;
        assert!(census.layouts.values().all(|layout| layout.fragments().count() == 4));
        assert_eq!(member_counts(&census), [12]);
        reencode(&cluster, ErasureSetting::Off);
        let census = settle(&cluster).await;
        assert!(census.fragments.is_empty() && census.replicated == 0, "the bodies are inline again");
        check_objects(&cluster, 0..12).await;
    });
}

/// A replica in mid-backfill may have the object rows of one time, and the layouts and retired rows
/// of a later one.
#[test]
fn the_members_of_a_recovered_pg_are_recomputed_before_any_is_reaped() {
    on_drives(6, async |cluster| {
        let (pack, mut layout) = put_pack(&cluster).await;
        let set_phase = |phase| {
            Arc::make_mut(&mut cluster.map.borrow_mut()).recovered.insert(PG.0, phase);
            cluster.change(&MapChange::SetMappings(Vec::new()));
        };
        set_phase(RecoveryPhase::Frozen);
        sleep(&cluster, SECOND_NS).await;
        let store = cluster.drive(cluster.primary(PG)).store_of(PG).clone();
        let member = |nth| {
            let of_row = |row: stria_store::RowView<'_>| row.coded_body_id().zip(RetiredMember::of_row(row));
            store.row(PG, &row_key(key(nth)), |row| of_row(row?)).expect("it is packed")
        };
        let mut stale = Vec::new();
        for (id, member) in (0..6).map(member) {
            stale.push(Change::Put { key: retired_key(id), meta: member.encode(), body: NewBody::None });
        }
        let usage = layout.pack.as_mut().expect("it is a pack");
        (6..12).map(member).for_each(|(_, member)| usage.remove(member.number, member.bytes, 1));
        stale.push(Change::Put { key: keys::layout(pack), meta: layout.encode(), body: NewBody::None });
        store.commit(PG, stale).expect("accepted").wait().await.expect("committed");
        set_phase(RecoveryPhase::Resuming);
        assert_eq!(member_counts(&settle(&cluster).await), [12]);
        check_objects(&cluster, 0..12).await;
    });
}

#[test]
fn the_audit_reports_a_pack_that_disagrees_with_its_rows() {
    on_drives(6, async |cluster| {
        let (pack, layout) = put_pack(&cluster).await;
        let engine = primary(&cluster).engine().clone();
        let mismatch_with = async |layout: Option<Layout>| {
            let key = keys::layout(pack);
            let change = match layout {
                Some(layout) => Change::Put { key, meta: layout.encode(), body: NewBody::None },
                None => Change::Delete { key },
            };
            engine.store().commit(PG, vec![change]).expect("accepted").wait().await.expect("committed");
            engine.audit_packs(PG).await.expect("it is readable").pop().map(|(_, mismatch)| mismatch)
        };
        assert_eq!(mismatch_with(Some(layout.clone())).await, None);
        let (mut dead, mut leaked) = (layout.clone(), layout);
        dead.pack.as_mut().expect("it is a pack").remove(3, 0, 1);
        leaked.pack.as_mut().expect("it is a pack").insert(99, 0);
        assert_eq!(mismatch_with(Some(dead)).await, Some(PackMismatch::DeadMember(3)));
        assert_eq!(mismatch_with(Some(leaked)).await, Some(PackMismatch::LeakedMember(99)));
        assert_eq!(stats(&cluster).inconsistent_packs, 0);
        audit(&cluster);
        sleep(&cluster, 10 * SECOND_NS).await;
        assert_eq!(stats(&cluster).inconsistent_packs, 1);
        assert_eq!(mismatch_with(None).await, Some(PackMismatch::MissingLayout));
    });
}

/// A change of the tags holds the key's lock while it reads the body that it writes back.
#[test]
fn a_row_whose_key_is_locked_keeps_its_body() {
    on_drives(6, async |cluster| {
        cluster.change(&MapChange::SetPolicy(PolicyChange::Packing(false)));
        put(&primary(&cluster), KEY, 1, SMALL_BYTES).await.expect("all drives are up");
        let (router, row) = (primary(&cluster), row_key(KEY));
        let expected = router.engine().store().row(PG, &row, |row| row?.body().id()).expect("it has a body");
        let pack = stream(&router).await.finish().await.expect("all drives are up");
        let NewBody::Coded { body, .. } = &pack else { panic!("the body is coded") };
        let member = PackMember { pack: body.id, pack_bytes: BYTES as u32, offset: 0, number: 0 };
        let body = CodedBody { id: DataId(7), member: Some(member), ..(**body).clone() };
        let commit =
            CommitPack { pg: PG, bucket: BUCKET, pack, rows: vec![PackedRow { row, expected, body }] };
        let change = MetadataChange::Tags { authorized_acl: Box::default(), tags: Box::default() };
        let update = UpdateMetadata { locator: locator(KEY), version: VersionSelector::Current, change };

        router.engine().cache().replace(stria_engine::cache::BodyCache::new(0));
        let mut updating = std::pin::pin!(update.run(router.engine()));
        assert!(matches!(race(&mut updating, async {}).await, stria_env::sync::Either::Second(())));
        assert!(!router.engine().store().has_pending(PG, &row_key(KEY)), "it is still reading");
        assert!(is_refused(commit.run(router.engine()).await));
        updating.await.expect("all drives are up");
        check_objects(&cluster, 0..1).await;
    });
}

/// The objects are written in no order, so each pack has keys from the whole range.
#[test]
fn scattered_deletions_free_the_space_of_full_drives() {
    const OBJECT_BYTES: u64 = 30_000;
    for seed in 1..=2 {
        let cluster = erasure::cluster_with_disks(seed, 6, u64::MAX, &[1], 32 * stria_base::MIB);
        let world = cluster.world.clone();
        // These keys have no versions. A delete marker is a new row, which a full drive refuses.
        let key_of = |nth: u64| key(nth * 7_919 % 100_003) + nth % 3;
        let test = async move {
            erasure::start(&cluster).await;
            cluster.change(&MapChange::SetPolicy(PolicyChange::Packing(true)));
            assert!(cluster.wait_until_clean(10).await);
            let (mut count, mut refusals) = (0, 0);
            while refusals < 60 {
                if put(&primary(&cluster), key_of(count), count + 1, OBJECT_BYTES).await.is_ok() {
                    (count, refusals) = (count + 1, 0);
                } else {
                    refusals += 1;
                    sleep(&cluster, SECOND_NS).await;
                }
            }
            let full_bytes = stats(&cluster).fragment_bytes;
            assert!(stats(&cluster).packed_bytes > count * OBJECT_BYTES * 8 / 10, "{:?}", stats(&cluster));
            let is_kept = Vec::from_iter((0..count).map(|_| cluster.world.rng(|rng| rng.below(2) == 0)));
            for nth in (0..count).filter(|nth| !is_kept[*nth as usize]) {
                delete(&primary(&cluster), key_of(nth)).await.expect("deletions are accepted");
            }
            sleep(&cluster, 300 * SECOND_NS).await;
            let after = stats(&cluster);
            assert!(after.fragment_bytes < full_bytes * 2 / 3, "{full_bytes} bytes before {after:?}");
            for nth in (0..count).filter(|nth| is_kept[*nth as usize]) {
                assert_eq!(get(&primary(&cluster), key_of(nth)).await.expect("it is readable"), nth + 1);
            }
            put(&primary(&cluster), key_of(count), 1, OBJECT_BYTES).await.expect("there is space again");
        };
        world.run(test).expect("it ends");
        world.kill_all();
    }
}
