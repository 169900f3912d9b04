//! Writes that move rows to history, and the work that must see those rows or deletes them.

use stria_base::{DataId, Throttle};
use stria_engine::{
    ObjectMeta,
    batch::BatchEntry,
    calls::{BatchOutcome, CopyInPlace, IsEmpty, PutObject, WriteBatch},
    history::{CollectHistory, CollectionScope},
    object::StorageClass,
    precondition::WriteCondition,
    rewrap::{KeyFence, KeyVersion},
    tier::{Frame, SegmentId, TierPointer, TierState},
};
use stria_services::{
    BucketScan,
    rewrap::{KeyService, rewrap_pg},
};
use stria_sim::cluster::clients::content;
use stria_sse::{KeyEnvelope, KeyId, Method, WRAPPED_BYTES};
use stria_store::{NewBody, SpaceLevel};

use stria_sim::world::Injected;

use super::*;

/// Returns the snapshot that the refusal of a deletion names.
async fn refusal_of(bucket: &TestBucket, key: &str) -> Option<SnapshotId> {
    match bucket.delete(key).await {
        Err(EngineError::NoSpaceForHistory { snapshot }) => snapshot,
        other => panic!("the deletion of {key} ends with {other:?}"),
    }
}

#[test]
fn a_full_volume_refuses_only_the_deletions_whose_history_is_needed() {
    with_bucket(async |bucket| {
        let (keeping, evicting) = (bucket.sibling(1), bucket.sibling(2));
        keeping.set_window(HOUR_MS, false);
        evicting.set_window(HOUR_MS, true);
        for (key, bytes) in [("old", 100), ("gone", 100), ("large", LARGE_BYTES), ("empty", 0)] {
            bucket.put(key, 1, bytes).await?;
        }
        evicting.put("old", 1, 100).await?;
        let (id, of_evicting) = (bucket.snapshot().await?, evicting.snapshot().await?);
        bucket.delete("gone").await?;
        for it in [bucket, &keeping, &evicting] {
            it.put("new", 2, 100).await?;
        }
        let store = bucket.engine.store();
        while store.allocate(1 << 20).await.is_ok() {}
        assert_eq!(store.space_level(), SpaceLevel::Rows);
        assert_eq!(refusal_of(bucket, "old").await, Some(id));
        bucket.delete("large").await.expect("the history of a large body is only a row");

        let (wide, filler) =
            (SimObject { seal: vec![0; 30_000].into(), ..SimObject::default() }, bucket.sibling(3));
        for nth in (0..10_000).take_while(|_| store.space_level() >= SpaceLevel::Rows) {
            wide.put(&bucket.gateway, filler.locate(&nth.to_string()), Versioning::Off).await?;
        }
        assert_eq!(refusal_of(bucket, "empty").await, Some(id));
        assert_eq!(refusal_of(&keeping, "new").await, None);
        assert_eq!(refusal_of(&evicting, "new").await, None, "its window still promises to keep it");
        evicting.metadata.purge(evicting.id, store.wall_ms() + 30_000);
        evicting.deliver_metadata();
        assert_eq!(refusal_of(&evicting, "old").await, Some(of_evicting), "no snapshot is evicted");
        bucket.delete("new").await?;
        evicting.delete("new").await?;
        assert_eq!(evicting.rows(RowKind::ObjectHistory), 0);
        assert_eq!(bucket.list(ListKind::Objects, AsOf::Snapshot(id)).await?, [1; 4]);

        keeping.snapshot().await.expect("a cut needs no space");
        bucket.delete_snapshot(id);
        assert_eq!(bucket.collect().await?, 2);
        assert!(store.space_level() < SpaceLevel::Rows);
        bucket.delete("old").await
    });
}

#[test]
fn an_object_whose_inline_body_is_corrupt_can_be_deleted() {
    with_bucket(async |bucket| {
        bucket.put("key", 1, 100).await?;
        let as_of = AsOf::Snapshot(bucket.snapshot().await?);
        let BodyRef::Inline(inline) = bucket.body("key") else { panic!("the body is small") };
        bucket.disk.poke(inline.offset, &[!bucket.disk.peek(inline.offset, 1)[0]]);
        bucket.delete("key").await?;
        assert_eq!(bucket.list(ListKind::Objects, as_of).await?, [1]);
        assert!(matches!(bucket.get("key", as_of).await, Err(EngineError::HistoryCorrupt)));
        Ok(())
    });
}

#[test]
fn an_unreadable_inline_body_is_lost_only_if_it_stays_so() {
    with_bucket(async |bucket| {
        let env = bucket.engine.env();
        for (key, is_permanent) in [("brief", false), ("permanent", true)] {
            bucket.put(key, 1, 100).await?;
            let as_of = AsOf::Snapshot(bucket.snapshot().await?);
            let BodyRef::Inline(inline) = bucket.body(key) else { panic!("the body is small") };
            let page = inline.offset as usize / 4096;
            bucket.disk.inject(Injected::FailRead, page..page + 1, 0);
            let disk = bucket.disk.clone();
            let healing = env.sleep(if is_permanent { 10 * SECOND_NS } else { SECOND_NS / 20 });
            env.spawn(async move {
                healing.await;
                disk.inject(Injected::FailRead, 0..0, 0);
            });
            bucket.delete(key).await?;
            match bucket.get(key, as_of).await {
                Err(EngineError::HistoryCorrupt) => assert!(is_permanent),
                read => assert_eq!((read?, is_permanent), (Some(1), false)),
            }
        }
        Ok(())
    });
}

#[test]
fn a_bucket_is_not_empty_while_its_history_is_needed() {
    with_bucket(async |bucket| {
        let is_empty = || bucket.gateway.call(PG, IsEmpty { bucket: BUCKET, is_final: false });
        bucket.put("key", 1, 100).await?;
        let id = bucket.snapshot().await?;
        bucket.delete("key").await?;
        assert!(!is_empty().await?);
        bucket.delete_snapshot(id);
        assert!(is_empty().await?, "the collection need not have run");

        bucket.set_window(1_000, false);
        SimObject::new(2, 100).put(&bucket.gateway, bucket.locate("key"), Versioning::Suspended).await?;
        delete(&bucket.gateway, bucket.locate("key"), VersionSelector::Null, Versioning::Suspended).await?;
        assert!(!is_empty().await?);
        bucket.engine.env().sleep(2 * SECOND_NS).await;
        assert!(is_empty().await?);
        Ok(())
    });
}

#[test]
fn a_copy_in_place_takes_no_body_that_history_needs() {
    with_bucket(async |bucket| {
        let copy = || {
            let (locator, meta) = (bucket.locate("key"), SimObject::new(1, 0).meta(LARGE_BYTES));
            let condition = WriteCondition::Always;
            bucket.gateway.call(PG, CopyInPlace { locator, meta, source_checksum: None, condition })
        };
        bucket.put("key", 1, LARGE_BYTES).await?;
        let id = bucket.snapshot().await?;
        assert!(matches!(copy().await, Err(EngineError::ConcurrentUpdate)));
        assert_eq!(bucket.get("key", AsOf::Snapshot(id)).await?, Some(1));
        bucket.delete_snapshot(id);
        bucket.collect().await?;
        copy().await.map(drop)
    });
}

#[test]
fn a_batch_moves_all_that_it_replaces_to_history() {
    with_bucket(async |bucket| {
        bucket.put("a", 1, 100).await?;
        bucket.put("b", 2, LARGE_BYTES).await?;
        bucket.put("c", 3, LARGE_BYTES).await?;
        let before = AsOf::Snapshot(bucket.snapshot().await?);
        let entry = |key, number: Option<u64>| BatchEntry {
            locator: bucket.locate(key),
            condition: WriteCondition::Always,
            object: number.map(|number| {
                let body = NewBody::Inline { id: DataId(number.into()), bytes: content(number, 10).into() };
                (SimObject::new(number, 10).meta(10), body)
            }),
        };
        let entries = vec![entry("a", None), entry("b", Some(4)), entry("c", None), entry("d", Some(5))];
        assert!(matches!(bucket.gateway.call(PG, WriteBatch(entries)).await?, BatchOutcome::Committed));
        let after = AsOf::Snapshot(bucket.snapshot().await?);
        for (key, old, new) in
            [("a", Some(1), None), ("b", Some(2), Some(4)), ("c", Some(3), None), ("d", None, Some(5))]
        {
            assert_eq!([bucket.get(key, before).await?, bucket.get(key, after).await?], [old, new]);
        }
        Ok(())
    });
}

#[test]
fn the_purge_of_a_key_removes_all_its_history_and_no_other() {
    with_bucket(async |bucket| {
        bucket.set_window(HOUR_MS, false);
        let multipart = SimObject { parts: 2, ..SimObject::new(1, 100) };
        for key in ["ke", "key", "key\0", "keys"] {
            multipart.put(&bucket.gateway, bucket.locate(key), Versioning::Off).await?;
        }
        let as_of = AsOf::Snapshot(bucket.snapshot().await?);
        for key in ["ke", "key\0", "keys"] {
            bucket.delete(key).await?;
        }
        // These take several pages, of both kinds of history rows.
        for mode in [Versioning::Off, Versioning::Suspended] {
            for number in 2..602 {
                SimObject::new(number, 0).put(&bucket.gateway, bucket.locate("key"), mode).await?;
            }
        }
        let (mut removed, mut next) = (0, Some(Box::default()));
        while let Some(cursor) = next {
            let scope = CollectionScope::Key(Bytes::from_static(b"key"));
            let page =
                bucket.gateway.call(PG, CollectHistory { pg: PG, bucket: BUCKET, scope, cursor }).await?;
            (removed, next) = (removed + page.removed.objects, page.cursor);
        }
        bucket.engine.env().sleep(SECOND_NS).await;
        assert_eq!((removed, bucket.get("key", as_of).await?), (1_200, None));
        let kinds = [RowKind::Version, RowKind::ObjectHistory, RowKind::VersionHistory, RowKind::Part];
        assert_eq!(kinds.map(|kind| bucket.rows(kind)), [1, 3, 0, 6]);
        Ok(())
    });
}

fn envelope(version: u8) -> Box<[u8]> {
    KeyEnvelope { method: Method::Bucket { root: KeyId([version; 4]) }, wrapped: [7; WRAPPED_BYTES] }.encode()
}

struct SecondKey;

impl KeyService for SecondKey {
    async fn rewrap(&self, _: BucketId, _: KeyVersion, _: KeyEnvelope) -> Option<Box<[u8]>> {
        Some(envelope(2))
    }

    fn has_failed(&self, _: KeyVersion) -> bool {
        false
    }
}

/// Tier segments are collected on the evidence of a survey.
#[test]
fn rewraps_and_surveys_see_the_keys_and_the_segments_of_history() {
    for mode in [Versioning::Off, Versioning::Suspended] {
        with_bucket(async move |bucket| {
            let pointer = TierPointer {
                class: StorageClass::GlacierIr,
                segment: SegmentId(9),
                offset: 0,
                bytes: 1,
                frames: vec![Frame { bytes: 1, crc: [0; 4] }],
            };
            let tier = Some(Box::new(TierState { pointer: Some(pointer), restore: None }));
            let (locator, condition) = (bucket.locate("key"), WriteCondition::Always);
            let meta = ObjectMeta { tier, seal: envelope(1), ..ObjectMeta::new(1, [0; 16]) };
            let put = PutObject {
                locator: locator.clone(),
                meta,
                body: NewBody::None,
                condition,
                reservation: None,
            };
            bucket.gateway.call(PG, put).await?;
            let as_of = Some(AsOf::Snapshot(bucket.snapshot().await?));
            if mode != Versioning::Off {
                SimObject::new(2, 0).put(&bucket.gateway, locator.clone(), Versioning::Enabled).await?;
            }
            delete(&bucket.gateway, locator.clone(), VersionSelector::Null, mode).await?;

            bucket.engine.rewrapping().set_key_fence(KeyFence { epoch: 1, versions: [[1; 4]].into() });
            let scan = BucketScan::new(&bucket.gateway, (PG, BUCKET), Throttle::time_share(50), &|| Ok(()));
            assert_eq!(rewrap_pg(&scan, 1, &SecondKey).await?, 1);
            let (meta, _) = read_object(&bucket.gateway, &locator, VersionSelector::Current, as_of).await?;
            assert_eq!(meta.seal, envelope(2));
            let survey = scan.survey(1).next_page().await?.expect("there is one page");
            assert!(survey.segments.contains_key(&SegmentId(9)));
            Ok(())
        });
    }
}
