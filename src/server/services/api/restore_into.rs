//! The routes below `restore-into/BUCKET`, through which the operator writes objects of a backup
//! into a store that is in use.
//!
//! Each object becomes a new one, with its stored bytes. Only its data key is wrapped again,
//! because the wrapping key depends on the bucket.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_api::backup::{DestinationBucket, DestinationRequest, ObjectVerdict};
use stria_backup::protocol::{Frame, Message};
use stria_base::{BucketId, history::UndeleteWindow};
use stria_engine::{
    EngineError,
    backup::ScannedRow,
    calls::{Lookup, ObjectLocator, ReadRange},
    codec, keys,
    object::{ObjectMeta, VersionSelector},
    precondition::WriteCondition,
};
use stria_env::sync::join_all;
use stria_gateway::{
    auth::request::Request,
    conn::{body::Body, failure::Failure},
    context::{CoreState, kms::Kms},
    handlers::{health::RESERVED_BUCKET, remotes},
};
use stria_meta::{
    Bucket, BucketRecord, Command,
    services::{BucketHistoryChange, HistoryChange, SnapshotSchedule},
};
use stria_s3::{
    ErrorCode, S3Error,
    config::{
        acl::Directory,
        settings::{ACL, POLICY},
    },
};
use stria_sse::{KeyEnvelope, Method as Encryption};

use super::{
    backup::{malformed, read_messages, reserve_memory},
    commit, has_flag,
    restore::FrameReader,
};
use crate::services::{
    bodies::{OpenVersion, default_retention, locate, stored_bytes},
    bucket_replication::message::check_lock_support,
    object_writer::{CommitMode, ObjectWriter},
    reports::check_stored_here,
};

/// The largest record of a bucket, with all its configurations.
pub(super) const RECORD_BYTES_MAX: usize = 8 << 20;
/// The configurations that delete objects or send data elsewhere. The operator sets them again.
const ACTIVE_CONFIGS: [&str; 5] = ["inventory", "lifecycle", "logging", "notification", "replication"];

/// Says for each object in the request whether the bucket lacks it. With `verify`, an object counts
/// as unchanged only if it can be read.
pub(super) async fn plan(
    request: &Request<'_>,
    (name, id): (&str, &str),
    body: &mut Body<'_>,
) -> Result<Vec<ObjectVerdict>, Failure> {
    let (bucket, messages) = (&*destination(request, name, id)?, read_messages(request, body).await?);
    let verifies = has_flag(request, "verify");
    if verifies && messages.len() > 1 {
        return Err(malformed());
    }
    join_all(messages.into_iter().map(|message| check_message(request.state, bucket, message, verifies)))
        .await
        .into_iter()
        .collect()
}

/// Returns the bucket that `prepare` has returned, and not a namesake that has replaced it.
fn destination(request: &Request<'_>, name: &str, id: &str) -> Result<Arc<Bucket>, S3Error> {
    let bucket = request.bucket_named(name)?;
    if id.parse() != Ok(bucket.id) {
        return Err(ErrorCode::NoSuchBucket.into());
    }
    check_stored_here(request.state, &bucket)?;
    if request.state.snapshot.borrow().services.sites.as_ref().is_some_and(|sites| sites.is_read_only()) {
        return Err(ErrorCode::SiteReadOnly.into());
    }
    if bucket.services.ledger.is_some() {
        return Err(S3Error::new(ErrorCode::InvalidBucketState, "A ledger takes no restored objects."));
    }
    Ok(bucket)
}

pub(super) async fn prepare(
    request: &Request<'_>,
    name: &str,
    asked: DestinationRequest,
) -> Result<DestinationBucket, Failure> {
    let original = asked.original;
    let operator = &*request.identities.operator().principal.canonical_id;
    let (is_created, mut omitted_configs) = (request.state.bucket(name).is_none(), Vec::new());
    if is_created {
        if !stria_s3::bucket_name::is_valid(name) || name == RESERVED_BUCKET {
            return Err(ErrorCode::InvalidBucketName.into());
        }
        let owner = if request.identities.has_id(&original.owner) { &original.owner } else { operator };
        // A policy names its bucket, and an ACL its owner.
        let keeps_access = name == original.name && owner == original.owner;
        let is_kept = |(config, _): &(String, String)| {
            let kind = config.split_once('/').map_or(&**config, |(kind, _)| kind);
            !ACTIVE_CONFIGS.contains(&kind) && (keeps_access || ![ACL, POLICY].contains(&kind))
        };
        let (configs, omitted): (BTreeMap<_, _>, _) = original.configs.clone().into_iter().partition(is_kept);
        omitted_configs.extend(omitted.into_keys().chain(original.quota.map(|_| "quota".to_owned())));
        let create = Command::CreateBucket {
            name: name.to_owned(),
            owner: owner.to_owned(),
            region: original.region.clone(),
            pgs: request.state.default_bucket_pgs(),
            configs,
            creator: None,
            now_ms: request.state.now_ms(),
        };
        remotes::change(request, create).await?;
        omitted_configs.extend(restore_history_settings(request, name, &original).await?);
    }
    let bucket = request.bucket_named(name)?;
    // Any account may have taken the name of a deleted bucket.
    if bucket.owner != original.owner && bucket.owner != operator {
        let message =
            format!("Bucket {name} belongs to another account than the objects. Choose another one.");
        return Err(S3Error::new(ErrorCode::InvalidBucketState, message).into());
    }
    let is_original = name == original.name && bucket.owner == original.owner;
    Ok(DestinationBucket { id: bucket.id, is_original, is_created, omitted_configs })
}

/// Gives the new bucket `name` the window and the schedule of `original`, if it takes its place. A
/// copy under another name would only be harder to delete. Returns the omitted settings.
async fn restore_history_settings(
    request: &Request<'_>,
    name: &str,
    original: &BucketRecord,
) -> Result<Vec<String>, Failure> {
    let Some(history) = &original.services.history else { return Ok(Vec::new()) };
    let window = history.window.map(|UndeleteWindow { keep_ms, evicts_when_full, .. }| {
        let now_ms = request.state.now_ms();
        ("undelete window", BucketHistoryChange::SetWindow { keep_ms, evicts_when_full, now_ms })
    });
    let schedule = Some(history.schedule).filter(|schedule| *schedule != SnapshotSchedule::default());
    let settings = window
        .into_iter()
        .chain(schedule.map(|it| ("snapshot schedule", BucketHistoryChange::SetSchedule(it))));
    if name != original.name {
        return Ok(settings.map(|(setting, _)| setting.to_owned()).collect());
    }
    let bucket = request.bucket_named(name)?;
    for (_, change) in settings {
        commit(request, HistoryChange::of_bucket(&bucket, change)).await?;
    }
    Ok(Vec::new())
}

/// The first row of an object in a backup.
struct BackedUpObject {
    /// The bucket that it had, on which its envelopes depend.
    source: BucketId,
    locator: ObjectLocator,
    meta: ObjectMeta,
}

impl BackedUpObject {
    fn parse(state: &CoreState, bucket: &Bucket, row: &ScannedRow) -> Option<Self> {
        let source = keys::bucket_of(&row.key)?;
        let plain = keys::object_key(source, &row.key).map(<[u8]>::to_vec);
        let key = plain.or_else(|| Some(keys::version_of(source, &row.key)?.0))?;
        stria_s3::route::check_key(Some(str::from_utf8(&key).ok()?)).ok()?;
        let mut meta = codec::decode(&row.meta).filter(|meta| !meta.is_delete_marker)?;
        meta.lock.retention.take_if(|retention| retention.until_ms <= state.now_ms());
        meta.lock.hold.take_if(|is_on| !*is_on);
        Some(Self { source, locator: locate(state, bucket, Bytes::from(key)), meta })
    }
}

/// Returns a row from the bucket `source` without its ties to the original.
pub(super) async fn adopt(
    state: &CoreState,
    (source, bucket): (BucketId, &Bucket),
    row: ObjectMeta,
) -> Result<ObjectMeta, S3Error> {
    let mut meta = ObjectMeta { parts: None, tier: None, version: None, replication: None, ..row };
    match KeyEnvelope::decode(&meta.seal) {
        Some(KeyEnvelope { method: Encryption::Client, .. }) if bucket.settings.blocks_client_keys => {
            return Err(S3Error::new(ErrorCode::InvalidRequest, "The destination bucket blocks SSE-C."));
        }
        Some(KeyEnvelope { method: Encryption::Client, .. }) | None => {}
        Some(seal) => {
            if let Encryption::Named { name, .. } = &seal.method {
                Kms(state).check_account(name, &bucket.owner)?;
            }
            let current = Kms(state).renewed(seal.method.clone(), bucket.bucket_id()).await?;
            let explain = |error: S3Error| match error.code {
                ErrorCode::InternalError => S3Error::new(
                    ErrorCode::InvalidRequest,
                    "This store lacks the version of the object's key, which may have been retired. Restore the whole backup into a new store.",
                ),
                _ => error,
            };
            meta.seal = Kms(state).rewrap(&seal, source, &current).await.map_err(explain)?;
        }
    }
    check_lock_support(&meta, bucket).map(|()| meta)
}

/// Reads all stored bytes of the current version of an object, which verifies their checksums.
async fn read_through(state: &Rc<CoreState>, locator: &ObjectLocator) -> Result<(), EngineError> {
    let version = OpenVersion::find(state, locator, VersionSelector::Current).await?;
    for index in 0..version.bodies().len() {
        let mut reader = version.read(index, None).await?;
        while reader.next().await?.is_some() {}
    }
    Ok(())
}

async fn check_message(
    state: &Rc<CoreState>,
    bucket: &Bucket,
    message: Message,
    verifies: bool,
) -> Result<ObjectVerdict, Failure> {
    let Message::Row(row) = message else { return Err(malformed()) };
    let object = BackedUpObject::parse(state, bucket, &row).ok_or_else(malformed)?;
    let lookup = Lookup {
        locator: object.locator.clone(),
        version: VersionSelector::Current,
        body: false,
        range: ReadRange::All,
    };
    let is_same = |meta: &ObjectMeta| {
        let ObjectMeta { etag, user, headers, tags, .. } = &object.meta;
        (&meta.etag, &meta.user, &meta.headers, &meta.tags) == (etag, user, headers, tags)
    };
    let verdict = match state.gateway.call(object.locator.pg, lookup).await {
        Ok(found)
            if is_same(&found.meta) && (!verifies || read_through(state, &object.locator).await.is_ok()) =>
        {
            return Ok(ObjectVerdict::Unchanged);
        }
        Ok(_) | Err(EngineError::UnreadableRow) => ObjectVerdict::Differs,
        Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => ObjectVerdict::Missing,
        Err(error) => return Err(error.into()),
    };
    let adopted = adopt(state, (object.source, bucket), object.meta.clone()).await;
    Ok(adopted.map_or_else(|error| ObjectVerdict::Refused(error.message().to_owned()), |_| verdict))
}

async fn next_row(frames: &mut FrameReader<'_, '_>) -> Result<ScannedRow, Failure> {
    if let Frame::Message(Message::Row(row)) = frames.next().await? { Ok(row) } else { Err(malformed()) }
}

/// Checks that the body which follows `row` is the one that `meta` describes.
fn check_length(row: &ScannedRow, meta: &ObjectMeta) -> Result<(), Failure> {
    let is_valid = meta.size <= stria_base::limits::PUT_BYTES_MAX && stored_bytes(meta) == row.body_bytes;
    if is_valid { Ok(()) } else { Err(malformed()) }
}

/// Stores the object of a request. Returns `Differs` if a client has written its key meanwhile.
pub(super) async fn receive_object(
    request: &Request<'_>,
    (name, id): (&str, &str),
    body: &mut Body<'_>,
) -> Result<ObjectVerdict, Failure> {
    let bucket = &*destination(request, name, id)?;
    let (state, _memory) = (request.state, reserve_memory(request).await?);
    let mut frames = FrameReader::new(body);
    let row = next_row(&mut frames).await?;
    let object = BackedUpObject::parse(state, bucket, &row).ok_or_else(malformed)?;
    let mut meta = adopt(state, (object.source, bucket), object.meta.clone()).await?;
    meta.lock.retention = meta.lock.retention.or(default_retention(state, bucket));
    if !has_flag(request, "acls") {
        meta.acl = Box::default();
    }
    let condition =
        if has_flag(request, "overwrite") { WriteCondition::Always } else { WriteCondition::Absent };
    let default = Kms(state).default_of(bucket).filter(|_| meta.seal.is_empty());
    let writer =
        ObjectWriter::new(state, (bucket, &object.locator), CommitMode::NewObject(condition), default)
            .await?;
    let written = match &object.meta.parts {
        None => {
            check_length(&row, &meta)?;
            writer.write_whole(meta, &mut frames).await?
        }
        Some(table) => {
            let mut numbers = table.numbers();
            let next_part = async |frames: &mut FrameReader<'_, '_>| {
                let Some(number) = numbers.next() else { return Ok(None) };
                let row = next_row(frames).await?;
                let part = codec::decode(&row.meta).ok_or_else(malformed)?;
                check_length(&row, &part)?;
                Ok(Some((number, adopt(state, (object.source, bucket), part).await?)))
            };
            writer.write_parts(meta, &mut frames, next_part).await?
        }
    };
    match written {
        Ok(()) => Ok(ObjectVerdict::Missing),
        Err(EngineError::PreconditionFailed { .. } | EngineError::ChangedDuringUpload { .. }) => {
            Ok(ObjectVerdict::Differs)
        }
        Err(error) => Err(error.into()),
    }
}
