//! Cases in which the evidence for an irreversible action is almost there, and which no workload
//! produces. The data must stay.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll};

use bytes::Bytes;
use stria_accounts::{AccessKey, Accounts, Change, Command};
use stria_base::{BucketId, BucketState, BucketStates, DataId, PgId};
use stria_engine::{
    Engine, EngineConfig, EngineError, ObjectMeta,
    calls::{
        CompleteUpload, CreateUpload, DeleteObject, DeleteVersion, FindUpload, Lookup, ObjectLocator,
        Operation, PutObject, PutPart, PutVersion, ReadRange, UploadLocator,
    },
    events::CollectingSink,
    expire::{Expire, VersionState},
    object::{Version, VersionId, VersionSelector, Versioning},
    precondition::WriteCondition,
    rewrite::RowLocator,
    tier::{BodyMove, MoveBody},
};
use stria_placement::DriveId;
use stria_sim::{drive, world::SimEnv};
use stria_store::{NewBody, StoreConfig};
use stria_supervisor::{StateDigest, integrity::compare_digests};

use crate::regressions::{config, machine, run};

const BUCKET: BucketId = BucketId(7);

fn locator() -> ObjectLocator {
    ObjectLocator { pg: PgId(0), bucket: BUCKET, key: Bytes::from_static(b"key") }
}

fn meta(number: u8) -> ObjectMeta {
    ObjectMeta::new(1, [number; 16])
}

fn body(number: u8) -> NewBody {
    NewBody::Inline { id: DataId(number.into()), bytes: Bytes::copy_from_slice(&[number]) }
}

fn put(number: u8) -> PutObject {
    let condition = WriteCondition::Always;
    PutObject { locator: locator(), meta: meta(number), body: body(number), condition, reservation: None }
}

/// Runs `test` on an engine that has the object of `put(1)`.
fn with_object(test: impl AsyncFnOnce(&Engine<SimEnv>) -> Result<(), EngineError> + 'static) {
    with_object_in(config(1), test);
}

fn with_object_in(
    config: StoreConfig,
    test: impl AsyncFnOnce(&Engine<SimEnv>) -> Result<(), EngineError> + 'static,
) {
    let machine = machine(100);
    let drive = run(&machine, drive::open(machine.clone(), config)).expect("the drive starts");
    let config = EngineConfig::new(0, 1 << 30);
    let sink = Box::new(CollectingSink::default());
    let engine = Engine::new(drive.stores[0].clone(), drive.volumes[0].clone(), config, sink);
    let tested = async move {
        put(1).run(&engine).await?;
        test(&engine).await
    };
    run(&machine, tested).expect("the data stays");
}

/// Returns the number with which a version was put.
async fn number_of(engine: &Engine<SimEnv>, version: VersionSelector) -> Result<u8, EngineError> {
    let found =
        Lookup { locator: locator(), version, body: false, range: ReadRange::All }.run(engine).await?;
    Ok(found.meta.etag.md5[0])
}

#[test]
fn a_bucket_whose_deletion_fails_keeps_its_objects() {
    with_object(async |engine| {
        for state in [BucketState::Deleting, BucketState::Open] {
            let mut states = BucketStates::default();
            states.set(BUCKET, state);
            for deleted in engine.set_bucket_states(&Arc::new(states)) {
                engine.purge(deleted).await?;
            }
            engine.sweep().await?;
        }
        assert_eq!(number_of(engine, VersionSelector::Current).await?, 1);
        Ok(())
    });
}

#[test]
fn a_sweep_keeps_an_unfinished_upload() {
    with_object(async |engine| {
        let id = CreateUpload { locator: locator(), random: 0, meta: meta(2) }.run(engine).await?;
        let upload = || UploadLocator { locator: locator(), id };
        PutPart { upload: upload(), number: 1, meta: meta(2), body: body(2), reservation: None }
            .run(engine)
            .await?;
        engine.sweep().await?;
        assert_eq!(engine.bucket_use()[0].body_bytes, 2, "the object and the part");
        FindUpload { upload: upload() }.run(engine).await.map(drop)
    });
}

#[test]
fn a_put_that_was_prepared_before_versioning_keeps_the_old_object() {
    with_object(async |engine| {
        let mut states = BucketStates::default();
        states.set_versioning(BUCKET, Versioning::Enabled);
        drop(engine.set_bucket_states(&Arc::new(states)));
        put(2).run(engine).await?;
        assert_eq!(number_of(engine, VersionSelector::Null).await?, 1);
        Ok(())
    });
}

/// Enables versioning while `write` waits for rows from the disk.
async fn enable_versioning_during(
    engine: &Engine<SimEnv>,
    write: impl Future<Output = Result<(), EngineError>>,
) -> Result<(), EngineError> {
    engine.store().checkpoint().await?;
    let mut write = pin!(write);
    assert!(poll_fn(|context| Poll::Ready(write.as_mut().poll(context).is_pending())).await);
    let mut states = BucketStates::default();
    states.set_versioning(BUCKET, Versioning::Enabled);
    drop(engine.set_bucket_states(&Arc::new(states)));
    write.await
}

#[test]
fn a_write_that_waits_while_versioning_is_enabled_keeps_the_old_object() {
    for operation in ["put", "delete", "complete"] {
        with_object_in(StoreConfig { index_bytes_max: 0, ..config(1) }, async move |engine| {
            let id = CreateUpload { locator: locator(), random: 0, meta: meta(2) }.run(engine).await?;
            let condition = WriteCondition::Always;
            let complete = CompleteUpload {
                upload: UploadLocator { locator: locator(), id },
                parts: Vec::new(),
                meta: ObjectMeta::new(0, [2; 16]),
                condition,
                mode: Versioning::Off,
            };
            let write = async {
                match operation {
                    "put" => put(2).run(engine).await.map(drop),
                    "delete" => DeleteObject { locator: locator(), condition }.run(engine).await.map(drop),
                    _ => complete.run(engine).await.map(drop),
                }
            };
            enable_versioning_during(engine, write).await?;
            assert_eq!(number_of(engine, VersionSelector::Null).await?, 1, "{operation}");
            Ok(())
        });
    }
}

#[test]
fn a_write_that_waits_while_versioning_is_resumed_keeps_the_null_version() {
    for is_put in [true, false] {
        with_object_in(StoreConfig { index_bytes_max: 0, ..config(1) }, async move |engine| {
            let mode = Versioning::Suspended;
            let PutObject { locator, meta, body, condition, reservation } = put(2);
            let write = async move {
                if is_put {
                    PutVersion { locator, meta, body, condition, mode, reservation }
                        .run(engine)
                        .await
                        .map(drop)
                } else {
                    let version = VersionSelector::Current;
                    let owner = Box::default();
                    let delete = DeleteVersion { locator, condition, version, mode, bypass: false, owner };
                    delete.run(engine).await.map(drop)
                }
            };
            enable_versioning_during(engine, write).await?;
            assert_eq!(number_of(engine, VersionSelector::Null).await?, 1);
            Ok(())
        });
    }
}

#[test]
fn an_expiration_that_waits_while_versioning_is_enabled_keeps_the_object() {
    with_object_in(StoreConfig { index_bytes_max: 0, ..config(1) }, async |engine| {
        let lookup = Lookup {
            locator: locator(),
            version: VersionSelector::Current,
            body: false,
            range: ReadRange::All,
        };
        let found = lookup.run(engine).await?;
        let version = Version { id: VersionId::of_plain(found.meta.modified_ms, found.hlc), is_null: true };
        let expire =
            Expire { locator: locator(), version, state: VersionState::Current, mode: Versioning::Off };
        let write = async { expire.run(engine).await.map(|is_expired| assert!(is_expired)) };
        enable_versioning_during(engine, write).await?;
        assert_eq!(number_of(engine, VersionSelector::Null).await?, 1);
        Ok(())
    });
}

#[test]
fn an_unversioned_deletion_respects_a_legal_hold() {
    with_object(async |engine| {
        let mut held = put(2);
        held.meta.lock.hold = Some(true);
        held.run(engine).await?;
        let deleted =
            DeleteObject { locator: locator(), condition: WriteCondition::Always }.run(engine).await;
        assert!(matches!(deleted, Err(EngineError::Locked)));
        Ok(())
    });
}

#[test]
fn an_eviction_keeps_a_body_that_is_in_no_tier() {
    with_object(async |engine| {
        let row = RowLocator::of_version(&locator(), &meta(1));
        MoveBody { row, change: BodyMove::Evict }.run(engine).await?;
        assert_eq!(engine.bucket_use()[0].body_bytes, 1);
        Ok(())
    });
}

#[test]
fn a_new_access_key_drops_only_expired_ones() {
    let create_key = |id: &str, created_ms, expires_ms| {
        Change::CreateKey(AccessKey { id: id.into(), created_ms, expires_ms, ..AccessKey::default() })
    };
    let mut accounts = Accounts::default();
    for change in [
        Change::CreateAccount { name: "first".into(), canonical_id: "c0".into(), now_ms: 1, root_key: None },
        create_key("expired", 1, Some(10)),
        create_key("valid", 1, Some(11)),
        create_key("permanent", 1, None),
        create_key("new", 10, None),
    ] {
        accounts = accounts.apply(&Command { account: "111122223333".into(), change }).expect("it is valid");
    }
    let ids = Vec::from_iter(accounts.all().flat_map(|account| account.keys.keys()));
    assert_eq!(ids, ["new", "permanent", "valid"]);
}

#[test]
fn learners_cannot_make_a_voter_discard_its_metadata() {
    let digests = |hash| [None, Some(StateDigest { index: 9, hash })];
    let learners = [4, 5].map(|id| (DriveId(id), digests(2))).into();
    let voters = [1, 2, 3].map(DriveId).into();
    assert!(!compare_digests(digests(1), &learners, &voters).is_outvoted);
}
