//! Concurrent changes of one key: they share commits, and no response depends on a pending row.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::Poll,
};

use bytes::Bytes;
use stria_base::{BucketId, DataId, PgId};
use stria_engine::{
    Call, Engine, EngineConfig, EngineError, ObjectMeta,
    calls::{
        CompleteUpload, CopyInPlace, CreateUpload, DeleteVersion, FoundBody, ListParts, Lookup,
        MetadataChange, ObjectLocator, Operation, PickedPart, PutObject, PutPart, PutVersion, ReadRange,
        UpdateMetadata, UploadLocator,
    },
    events::CollectingSink,
    expire::{Expire, VersionState},
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::{Env, sync::join_all};
use stria_sim::world::SimEnv;
use stria_store::{NewBody, StoreError};

use crate::regressions::{machine, run, up};

const PG: PgId = PgId(0);
const SECOND_NS: u64 = 1_000_000_000;

pub(super) fn with_engine(test: impl AsyncFnOnce(&Engine<SimEnv>) -> Result<(), EngineError> + 'static) {
    let machine = machine(100);
    let drive = up(&machine, 1);
    let config = EngineConfig::new(1 << 20, 1 << 30);
    let sink = Box::new(CollectingSink::default());
    let engine = Engine::new(drive.stores[0].clone(), drive.volumes[0].clone(), config, sink);
    run(&machine, async move { test(&engine).await }).expect("no faults");
}

fn locator() -> ObjectLocator {
    ObjectLocator { pg: PG, bucket: BucketId(7), key: Bytes::from_static(b"key") }
}

/// Returns a put of a version whose only byte is `content`.
fn put(content: u8) -> PutVersion {
    PutVersion {
        locator: locator(),
        meta: ObjectMeta::new(1, [content; 16]),
        body: NewBody::Inline { id: DataId(content.into()), bytes: vec![content].into() },
        condition: WriteCondition::Always,
        mode: Versioning::Enabled,
        reservation: None,
    }
}

fn delete(version: VersionSelector) -> DeleteVersion {
    let PutVersion { locator, condition, mode, .. } = put(0);
    DeleteVersion { locator, condition, version, mode, bypass: false, owner: Box::default() }
}

fn tag(value: u8) -> UpdateMetadata {
    let change = MetadataChange::Tags { authorized_acl: Box::default(), tags: [value].into() };
    UpdateMetadata { locator: locator(), version: VersionSelector::Current, change }
}

/// Returns the content and the tags of the current version.
async fn current(engine: &Engine<SimEnv>) -> Result<(u8, Vec<u8>), EngineError> {
    let found =
        Lookup { locator: locator(), version: VersionSelector::Current, body: true, range: ReadRange::All }
            .run(engine)
            .await?;
    let FoundBody::Bytes(body) = found.body else { panic!("the body is inline") };
    Ok((body[0], found.meta.tags.into()))
}

pub(super) async fn is_pending(mut future: Pin<&mut impl Future>) -> bool {
    poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_pending())).await
}

/// Runs `calls` concurrently, and returns the number of frames that they have written.
async fn frames_of(engine: &Engine<SimEnv>, calls: impl Iterator<Item = impl Into<Call>>) -> u64 {
    let before = engine.store().stats().frames;
    for reply in join_all(calls.map(|call| call.into().run(engine))).await {
        assert!(reply.reports_change(), "{reply:?}");
    }
    engine.store().stats().frames - before
}

#[test]
fn concurrent_changes_of_one_key_share_a_frame() {
    for count in [10, 100] {
        with_engine(async move |engine| {
            let mut versions = Vec::new();
            for written in join_all((0..2 * count).map(|content| put(content).run(engine))).await {
                versions.extend(written?.version);
            }
            assert_eq!(frames_of(engine, (0..count).map(tag)).await, 1);
            assert_eq!(current(engine).await?, (2 * count - 1, vec![count - 1]));

            let (older, newer) = versions.split_at(count.into());
            let deletions = newer.iter().rev().map(|version| delete(VersionSelector::Id(version.id)));
            assert_eq!(frames_of(engine, deletions).await, 1);
            assert_eq!(current(engine).await?.0, count - 1);

            assert_eq!(frames_of(engine, (0..count).map(|_| delete(VersionSelector::Current))).await, 1);
            let expirations = older.iter().map(|&version| {
                Call::from(Expire {
                    locator: locator(),
                    version,
                    state: VersionState::Noncurrent,
                    mode: Versioning::Enabled,
                })
            });
            let puts = (0..count).map(|content| put(content).into());
            assert_eq!(frames_of(engine, expirations.chain(puts)).await, 1);

            let suspended =
                (0..count).map(|content| PutVersion { mode: Versioning::Suspended, ..put(content) });
            assert_eq!(frames_of(engine, suspended).await, 1);
            let usage = engine.bucket_use()[0];
            assert_eq!([usage.noncurrent_versions, usage.delete_markers], [u64::from(count); 2]);
            Ok(())
        });
    }
}

#[test]
fn no_response_depends_on_a_change_that_is_rolled_back() {
    with_engine(async |engine| {
        let old = VersionSelector::of(put(1).run(engine).await?.version);
        put(2).run(engine).await?;
        let is_second = WriteCondition::Matches(Some(put(2).meta.etag));
        let bursts: [[Call; 2]; 4] = [
            [delete(old).into(), delete(old).into()],
            [put(3).into(), PutVersion { condition: is_second, ..put(4) }.into()],
            [delete(VersionSelector::Current).into(), tag(1).into()],
            [put(5).into(), tag(1).into()],
        ];
        for burst in bursts {
            let kept = engine.store().defer_commits(PG);
            let mut replies = pin!(join_all(burst.map(|call| call.run(engine))));
            assert!(is_pending(replies.as_mut()).await);
            engine.store().roll_back(PG, kept).await?;
            engine.store().advance(PG, u64::MAX);
            for reply in replies.await {
                assert!(
                    matches!(reply.error(), Some(EngineError::Store(StoreError::RolledBack))),
                    "{reply:?}"
                );
            }
            assert_eq!(current(engine).await?, (2, Vec::new()));
        }
        Ok(())
    });
}

#[test]
fn a_change_that_reads_rows_during_a_rollback_fails() {
    with_engine(async |engine| {
        put(1).run(engine).await?;
        let store = engine.store();
        store.checkpoint().await?;
        store.set_index_bytes_max(0);
        let mut write = pin!(put(2).run(engine));
        assert!(is_pending(write.as_mut()).await);
        store.roll_back(PG, store.defer_commits(PG)).await?;
        store.advance(PG, u64::MAX);
        assert!(matches!(write.await, Err(EngineError::Store(StoreError::RolledBack))));
        Ok(())
    });
}

/// A backfill discards the pending rows too, but begins no epoch.
#[test]
fn a_change_that_reads_rows_during_a_backfill_fails() {
    with_engine(async |engine| {
        put(1).run(engine).await?;
        let store = engine.store();
        store.checkpoint().await?;
        store.set_index_bytes_max(0);
        let condition = WriteCondition::Matches(Some(put(9).meta.etag));
        let mut write = pin!(PutVersion { condition, ..put(2) }.run(engine));
        assert!(is_pending(write.as_mut()).await);
        store.set_incomplete(PG, None).await?;
        assert!(matches!(write.await, Err(EngineError::Store(StoreError::RolledBack))));
        Ok(())
    });
}

#[test]
fn a_completion_survives_a_duplicate_of_a_part_but_no_other_content() {
    with_engine(async |engine| {
        let PutVersion { meta, condition, mode, .. } = put(1);
        let id = CreateUpload { locator: locator(), random: 0, meta: meta.clone() }.run(engine).await?;
        let upload = UploadLocator { locator: locator(), id };
        let part = |content| {
            let PutVersion { meta, body, .. } = put(content);
            PutPart { upload: upload.clone(), number: 1, meta, body, reservation: None }
        };
        part(1).run(engine).await?;
        let listed = ListParts { upload: upload.clone(), after: 0, parts_max: 1 }.run(engine).await?;
        let parts = vec![PickedPart { number: 1, meta_hash: listed.parts[0].meta_hash, bytes: 1 }];
        let complete = CompleteUpload { upload: upload.clone(), parts, meta, condition, mode };
        part(2).run(engine).await?;
        assert!(matches!(complete.clone().run(engine).await, Err(EngineError::InvalidPart { number: 1 })));
        engine.env().sleep(SECOND_NS).await;
        part(1).run(engine).await?;
        complete.run(engine).await?;
        let lookup = Lookup {
            locator: locator(),
            version: VersionSelector::Current,
            body: false,
            range: ReadRange::All,
        };
        assert_eq!(lookup.run(engine).await?.meta.etag.part_count, 1, "the engine counts the parts");
        Ok(())
    });
}

#[test]
fn a_copy_in_place_takes_over_only_the_body_that_it_has_read() {
    with_engine(async |engine| {
        let condition = WriteCondition::Always;
        let put_plain = |content| {
            let PutVersion { locator, meta, body, .. } = put(content);
            PutObject { locator, meta, body, condition, reservation: None }
        };
        let meta = ObjectMeta { tags: [9].into(), ..put(1).meta };
        let copy = CopyInPlace { locator: locator(), meta, source_checksum: None, condition };
        let written = put_plain(1).run(engine).await?;
        engine.env().sleep(SECOND_NS).await;
        assert!(copy.clone().run(engine).await?.modified_ms > written.modified_ms);
        assert_eq!(current(engine).await?, (1, vec![9]));
        for overwrite in [Call::from(put_plain(2)), put(1).into()] {
            let replies = join_all([overwrite, copy.clone().into()].map(|call| call.run(engine))).await;
            assert!(matches!(replies[1].error(), Some(EngineError::ConcurrentUpdate)), "{replies:?}");
            assert!(current(engine).await?.1.is_empty());
        }
        engine.set_index_bytes_max(0);
        assert!(matches!(copy.run(engine).await, Err(EngineError::OverBudget)));
        Ok(())
    });
}
