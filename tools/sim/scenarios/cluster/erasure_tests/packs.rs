//! Small bodies in packs.

use stria_base::{MIB, VolumeId};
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

/// Regression: a pack counted as one object, and also when only readers kept its members.
#[test]
fn an_unreadable_pack_counts_as_its_members_that_are_not_deleted() {
    on_drives(6, async |cluster| {
        put_pack(&cluster).await;
        let reader = primary(&cluster);
        let found = reader.call(PG, lookup(0)).await.expect("found");
        let _pin = PinGuard::for_lookup(&reader.pg_client(), PG, &found);
        delete_objects(&cluster, 0..1).await;
        outsiders(&cluster).into_iter().for_each(|drive| cluster.kill(drive, true));
        sleep(&cluster, 60 * SECOND_NS).await;
        assert_eq!(stats(&cluster).unreadable_bodies, 11);
        delete_objects(&cluster, 1..12).await;
        sleep(&cluster, 30 * SECOND_NS).await;
        assert_eq!((stats(&cluster).unreadable_bodies, stats(&cluster).degraded_bytes), (0, 0));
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

/// A lookup reads the row, and may then wait for the layout before it takes its pin.
#[test]
fn a_lookup_refuses_a_member_that_has_been_reaped_since_its_row_was_read() {
    on_drives(6, async |cluster| {
        let (pack, mut layout) = put_pack(&cluster).await;
        let store = cluster.drive(cluster.primary(PG)).store_of(PG).clone();
        let member =
            store.row(PG, &row_key(key(5)), |row| RetiredMember::of_row(row?)).expect("it is packed");
        layout.pack.as_mut().expect("it is a pack").remove(member.number, member.bytes, 1);
        let reaped = Change::Put { key: keys::layout(pack), meta: layout.encode(), body: NewBody::None };
        store.commit(PG, vec![reaped]).expect("accepted").wait().await.expect("committed");
        assert!(matches!(primary(&cluster).call(PG, lookup(5)).await, Err(EngineError::TooFewFragments)));
        check_objects(&cluster, 0..5).await;
    });
}

/// A backfill compares the timestamps and the metadata of rows, but not their bodies.
#[test]
fn a_backfill_replaces_the_members_that_have_moved_to_another_pack() {
    let cluster = erasure::new_cluster(1, 7, u64::MAX);
    cluster.log_bytes_max.set(1 << 10);
    on_cluster(cluster, async |cluster| {
        let (pack, _) = put_pack(&cluster).await;
        let behind = cluster.acting(PG).into_iter().find(|drive| *drive != cluster.primary(PG));
        let behind = behind.expect("the PG has three replicas");
        cluster.kill(behind, false);
        delete_objects(&cluster, 0..4).await;
        sleep(&cluster, 30 * SECOND_NS).await;
        let packs = Vec::from_iter(Census::take(&cluster).await.members.into_keys());
        assert!(packs.len() == 1 && packs != [pack], "the pack has been compacted");
        // The log cannot hold even the keys of these writes.
        for nth in 100..200 {
            put(&primary(&cluster), key(nth), 1, 100).await.expect("two replicas are up");
        }
        cluster.start(behind).await;
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        let store = cluster.drive(behind).store_of(PG).clone();
        for nth in 4..12 {
            let member = store.row(PG, &row_key(key(nth)), |row| RetiredMember::of_row(row?));
            assert_eq!(member.map(|member| member.pack), Some(packs[0]));
        }
    });
}

#[test]
fn a_pack_takes_the_memory_of_recovery_and_none_of_the_gateway() {
    on_drives(6, async |cluster| {
        put_small(&cluster, 12).await;
        until_a_pack_is_begun(&cluster).await;
        let gateway = cluster.gateways(cluster.primary(PG)).remove(0);
        let transport = cluster.transports(cluster.primary(PG)).remove(0);
        assert!(transport.recovery_bytes() >= 12 * SMALL_BYTES);
        assert_eq!(gateway.used_write_bytes(), 0);
        settle(&cluster).await;
        assert_eq!(transport.recovery_bytes(), 0);
    });
}

#[test]
fn the_members_of_an_unreadable_pack_are_listed() {
    on_drives(6, async |cluster| {
        put_pack(&cluster).await;
        for drive in outsiders(&cluster) {
            cluster.kill(drive, true);
        }
        sleep(&cluster, 25 * SECOND_NS).await;
        let report = primary(&cluster).cluster().expect("it joined").erasure_report().await;
        let listed = report.unreadable.iter().map(|object| object.key.clone());
        assert!(listed.eq((0..12).map(|nth| key(nth).to_be_bytes().to_vec())), "{report:?}");
    });
}

#[test]
fn a_large_pg_is_scanned_once_after_many_changes_and_not_after_few() {
    on_drives(6, async |cluster| {
        put_pack(&cluster).await;
        let scans_after = async |numbers: std::ops::Range<u64>, bytes| {
            let before = stats(&cluster).counters.scanned_layouts;
            let puts = numbers.map(async |nth| put(&primary(&cluster), key(nth), 1, bytes).await);
            assert!(stria_env::sync::join_all(puts).await.iter().all(Result::is_ok));
            sleep(&cluster, 60 * SECOND_NS).await;
            stats(&cluster).counters.scanned_layouts - before
        };
        scans_after(100..2_000, 100).await;
        assert_eq!(scans_after(2_000..2_010, 100).await, 0);
        // The scan reads the layout of the first pack. Its own records cause no further one.
        assert_eq!(scans_after(2_010..2_070, SMALL_BYTES).await, 1);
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
        let cluster = erasure::cluster_with_disks(seed, 6, u64::MAX, &[1], 32 * MIB);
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

/// New bodies of the PGs that a drive has no replicas of use up its reserve, and free none of its
/// space. It then takes no fragment of a compaction.
#[test]
fn scattered_deletions_free_the_space_of_a_drive_that_has_filled_before_the_others() {
    const OBJECT_BYTES: u64 = 30_000;
    const OBJECTS: u64 = 3_000;
    on_cluster(erasure::cluster_with_disks(1, 6, u64::MAX, &[1], 256 * MIB), async |cluster| {
        let small = outsiders(&cluster)[0];
        cluster.disk(small, VolumeId(0)).set_capacity(32 * MIB);
        cluster.change(&MapChange::SetPolicy(PolicyChange::Packing(true)));
        for nth in 0..OBJECTS {
            put(&primary(&cluster), key(nth), nth + 1, OBJECT_BYTES).await.expect("the replicas have space");
        }
        sleep(&cluster, 120 * SECOND_NS).await;
        let (full, store) = (stats(&cluster), primary(&cluster).engine().store().clone());
        assert!(full.packed_bytes > 0 && full.unpacked_bytes > 0, "{full:?}");
        let before = store.last_record(PG);
        sleep(&cluster, 120 * SECOND_NS).await;
        assert!(store.last_record(PG) - before <= 10, "one pack is tried every 30 seconds");

        for nth in (0..OBJECTS).step_by(2) {
            delete(&primary(&cluster), key(nth)).await.expect("deletions are accepted");
        }
        sleep(&cluster, 900 * SECOND_NS).await;
        let after = stats(&cluster);
        assert!(after.dead_bytes < full.packed_bytes / 10, "{after:?} after {full:?}");
        for nth in (1..OBJECTS).step_by(2) {
            assert_eq!(get(&primary(&cluster), key(nth)).await.expect("it is readable"), nth + 1);
        }
    });
}

/// An import that outruns packing fills one drive first. That drive is bypassed, so it frees
/// nothing, and the others then fill up too.
#[test]
fn a_store_that_replicas_have_filled_is_packed_although_a_drive_is_bypassed() {
    const OBJECT_BYTES: u64 = 30_000;
    on_cluster(erasure::cluster_with_disks(1, 6, u64::MAX, &[1], 64 * MIB), async |cluster| {
        let small = cluster.acting(PG)[1];
        cluster.disk(small, VolumeId(0)).set_capacity(40 * MIB);
        // No other drive has space for the replica that the small one loses.
        for drive in outsiders(&cluster) {
            cluster.disk(drive, VolumeId(0)).set_capacity(48 * MIB);
        }
        let (mut keys, mut refusals) = (Vec::new(), 0);
        for key in (0..).filter(|key| key % 4 != 3) {
            if put(&primary(&cluster), key, key + 1, OBJECT_BYTES).await.is_ok() {
                keys.push(key);
                refusals = 0;
            } else if refusals < 20 {
                refusals += 1;
            } else {
                break;
            }
        }
        let is_bypassed = || cluster.map.borrow().drives[&DriveId(small)].space.is_bypassed;
        assert!(is_bypassed(), "{}", cluster.describe());
        cluster.change(&MapChange::SetPolicy(PolicyChange::Packing(true)));
        sleep(&cluster, 600 * SECOND_NS).await;
        let after = stats(&cluster);
        assert!(
            after.packed_bytes > keys.len() as u64 * OBJECT_BYTES * 9 / 10,
            "{after:?}{}",
            cluster.describe()
        );
        assert!(after.degraded_bytes == 0 && !is_bypassed(), "{after:?}{}", cluster.describe());
        for key in keys {
            assert_eq!(get(&primary(&cluster), key).await.expect("it is readable"), key + 1);
        }
    });
}
