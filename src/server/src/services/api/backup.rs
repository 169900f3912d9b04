//! The routes below `backup`, through which the operator reads all rows and stored bodies.
//!
//! They keep no state between requests, so a backup survives restarts and failovers.

use std::rc::Rc;

use serde_json::json;
use stria_backup::protocol::{BucketInfo, ExportedMetadata, Frame, Message, StoreInfo, append_data};
use stria_base::PgId;
use stria_engine::{
    EngineError,
    backup::{ScanRows, ScannedRow},
    calls::{FindPart, Found, FoundBody, Lookup, ObjectLocator},
    codec, keys,
    object::{ObjectMeta, VersionSelector},
};
use stria_env::sync::join_all;
use stria_gateway::{
    auth::{request::Request, services::check_operator},
    conn::{body::Body, body_stream::BodyStream, failure::Failure, reply::Reply},
    context::CoreState,
    handlers::object::store_body::check_signed,
};
use stria_host::env::PinGuard;
use stria_http::Method;
use stria_meta::{
    Snapshot,
    services::{OldKeyState, ServiceError, export_for_backup},
};
use stria_pg::{BodySource, READ_CHUNK_BYTES};
use stria_placement::Feature;
use stria_qos::{MemoryReservation, Pool};
use stria_s3::{ErrorCode, S3Error};

use super::no_such_route;

/// The largest request, which names the objects of one page.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The number of objects that are looked up at the same time.
const CONCURRENT_LOOKUPS: usize = 16;
/// Frames are collected up to this size before they are sent.
const SEND_BYTES: usize = 60 << 10;
/// The memory for the small bodies of one batch, or for a chunk on its way.
const TRANSFER_BYTES: u64 = 1 << 20;

/// Checks that the caller and the cluster may back up and restore.
pub(super) fn check_allowed(request: &Request<'_>) -> Result<(), S3Error> {
    check_operator(request, "back up or restore the store")?;
    match request.state.snapshot.borrow().cluster.allows(Feature::Backups) {
        true => Ok(()),
        false => Err(S3Error::new(ErrorCode::InvalidRequest, ServiceError::NotSupported.to_string())),
    }
}

pub(super) fn parse_pg(state: &CoreState, text: &str) -> Result<PgId, S3Error> {
    let pg = text.parse().ok().filter(|pg| *pg < state.shared.pg_count).map(PgId);
    pg.ok_or(S3Error::new(ErrorCode::InvalidArgument, "The store has no such placement group."))
}

pub(super) fn malformed() -> Failure {
    S3Error::new(ErrorCode::InvalidRequest, "A frame is out of place, or holds an invalid row.").into()
}

pub(super) async fn reserve_memory(request: &Request<'_>) -> Result<MemoryReservation, S3Error> {
    let state = request.state;
    let memory = state.shares.take(&state.env, request.to.holder, Pool::Bodies, TRANSFER_BYTES, false);
    Ok(memory.await.ok_or(ErrorCode::SlowDown)?)
}

pub(super) async fn run(
    request: &Request<'_>,
    route: &[&str],
    body: &mut Body<'_>,
) -> Result<Reply, Failure> {
    check_allowed(request)?;
    let (state, snapshot) = (request.state, request.state.snapshot.borrow().clone());
    match (request.head.method(), route) {
        (Method::Get, []) => Ok(request.to.json(200, &json!(store_info(request, &snapshot)))),
        (Method::Get, ["metadata"]) => {
            let store = store_info(request, &snapshot);
            let encode = move || {
                serde_json::to_vec(&ExportedMetadata { store, records: export_for_backup(&snapshot) })
            };
            let encoding = async move { tokio::task::spawn_blocking(encode).await.ok()?.ok() };
            let text = state
                .shared
                .services
                .thread
                .spawn(encoding)
                .await
                .flatten()
                .ok_or(ErrorCode::InternalError)?;
            Ok(request.to.bytes(200, Some("application/json"), text.into(), |_| {}))
        }
        (Method::Post, ["rows", pg]) => {
            let (pg, mut response) = (parse_pg(state, pg)?, Vec::new());
            let Ok([Message::Scan(cursor)]) = <[_; 1]>::try_from(read_messages(request, body).await?) else {
                return Err(malformed());
            };
            Message::Page(state.gateway.call(pg, ScanRows { pg, cursor }).await?).append_to(&mut response);
            Ok(request.to.bytes(200, Some("application/octet-stream"), response.into(), |_| {}))
        }
        (Method::Post, ["objects", pg]) => send_objects(request, parse_pg(state, pg)?, body).await,
        _ => Err(no_such_route()),
    }
}

fn store_info(request: &Request<'_>, snapshot: &Snapshot) -> StoreInfo {
    let (operator, shared) = (&request.identities.operator().principal, &request.state.shared);
    let buckets = snapshot.buckets.values().map(|bucket| {
        let sharding = snapshot.states.sharding(bucket.bucket_id());
        let reshardings = sharding.map_or(0, |sharding| sharding.reshard.attempt);
        let is_resharding = sharding.is_some_and(|sharding| sharding.is_changing());
        (bucket.id, BucketInfo { name: bucket.name.clone(), reshardings, is_resharding })
    });
    let unused_keys =
        snapshot.services.old_keys.versions.iter().filter(|(_, state)| **state != OldKeyState::Fenced);
    StoreInfo {
        unused_keys: unused_keys.map(|(id, _)| *id).collect(),
        pg_count: shared.pg_count,
        operator_account: operator.account.as_deref().unwrap_or_default().to_owned(),
        operator_id: operator.canonical_id.to_string(),
        root_keys: shared.keyring.ids(),
        buckets: buckets.collect(),
        restoring: snapshot.services.running_restore().map(str::to_owned),
    }
}

async fn read_messages(request: &Request<'_>, body: &mut Body<'_>) -> Result<Vec<Message>, Failure> {
    let bytes = body.read_all(REQUEST_BYTES_MAX, ErrorCode::MaxMessageLengthExceeded).await?;
    check_signed(request.payload, &bytes)?;
    let (mut rest, mut messages) = (&bytes[..], Vec::new());
    while !rest.is_empty() {
        let Ok(Frame::Message(message)) = Frame::read(&mut rest) else { return Err(malformed()) };
        messages.push(message);
    }
    Ok(messages)
}

/// An object or version whose row a scan has returned.
struct WantedObject {
    locator: ObjectLocator,
    version: VersionSelector,
    /// Whether the row was one from before versioning.
    is_plain: bool,
}

impl WantedObject {
    fn parse(pg: PgId, message: Message) -> Option<Self> {
        let Message::Row(row) = message else { return None };
        let (bucket, _) = keys::bucket_and_kind(&row.key)?;
        let (key, version, is_plain) = match keys::version_of(bucket, &row.key) {
            None => (keys::object_key(bucket, &row.key)?.to_vec(), VersionSelector::Null, true),
            // The null version may have been replaced by one that the scan has passed already.
            Some((key, _)) if codec::decode_head(&row.meta)?.is_null => (key, VersionSelector::Null, false),
            Some((key, id)) => (key, VersionSelector::Id(id), false),
        };
        Some(Self { locator: ObjectLocator { pg, bucket, key: key.into() }, version, is_plain })
    }

    /// Returns the object as it is now, with its bodies pinned, or `None` if it is gone. A plain
    /// object that has become a version counts as gone, because the scan has yet to reach that.
    async fn look_up(&self, state: &CoreState) -> Result<Option<PinnedObject>, EngineError> {
        let (pg, lookup) =
            (self.locator.pg, Lookup { locator: self.locator.clone(), version: self.version, body: true });
        let object = match state.gateway.call(pg, lookup).await {
            Ok(found) => {
                let _pin = PinGuard::for_lookup(&state.gateway, pg, &found);
                let Found { meta, body, .. } = found;
                PinnedObject { meta, body, _pin }
            }
            Err(EngineError::IsDeleteMarker { version, modified_ms, .. }) => {
                let (version, empty) = (Some(version), ObjectMeta::new(0, [0; 16]));
                let meta = ObjectMeta { version, modified_ms, is_delete_marker: true, ..empty };
                PinnedObject { meta, body: FoundBody::None, _pin: None }
            }
            Err(EngineError::NoSuchKey | EngineError::NoSuchVersion) => return Ok(None),
            Err(error) => return Err(error),
        };
        Ok(Some(object).filter(|object| object.meta.version.is_none() == self.is_plain))
    }
}

struct PinnedObject {
    meta: ObjectMeta,
    body: FoundBody,
    _pin: Option<PinGuard>,
}

/// Streams the rows and bodies of the objects that the request names, in their order.
async fn send_objects(request: &Request<'_>, pg: PgId, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let (state, messages) = (request.state, read_messages(request, body).await?);
    let wanted: Option<Vec<_>> =
        messages.into_iter().map(|message| WantedObject::parse(pg, message)).collect();
    let wanted = wanted.ok_or_else(malformed)?;
    drop(body.take_held());
    let _memory = reserve_memory(request).await?;
    let stream = request.to.stream(body, 200, |out| {
        out.constant("Content-Type", "application/octet-stream");
    });
    let mut sender = ObjectSender { state, stream: stream.await?, frames: Vec::new() };
    for batch in wanted.chunks(CONCURRENT_LOOKUPS) {
        for (wanted, found) in batch.iter().zip(join_all(batch.iter().map(|it| it.look_up(state))).await) {
            let sent = match found {
                Ok(Some(object)) => sender.send_object(&wanted.locator, object).await,
                Ok(None) => Ok(()),
                Err(error) => Err(error.into()),
            };
            let end = match sent {
                Ok(()) => Message::ObjectEnd,
                Err(Failure::Error(error)) => Message::ObjectFailed(error.message().to_owned()),
                Err(Failure::Gone) => return Err(Failure::Gone),
            };
            end.append_to(&mut sender.frames);
        }
    }
    sender.flush(0).await?;
    sender.stream.finish().await
}

struct ObjectSender<'a> {
    state: &'a Rc<CoreState>,
    stream: BodyStream<'a>,
    frames: Vec<u8>,
}

impl ObjectSender<'_> {
    /// Sends the collected frames if they have at least `bytes_min` bytes.
    async fn flush(&mut self, bytes_min: usize) -> Result<(), Failure> {
        if self.frames.len() >= bytes_min {
            self.stream.send(&self.frames).await?;
            self.frames.clear();
        }
        Ok(())
    }

    async fn send_object(&mut self, locator: &ObjectLocator, object: PinnedObject) -> Result<(), Failure> {
        let (ObjectLocator { pg, bucket, key }, version) =
            (locator, object.meta.version.map(|version| version.id));
        let row = version.map_or_else(|| keys::object(*bucket, key), |id| keys::version(*bucket, key, id));
        self.send_row(*pg, (row, &object.meta), object.body, locator.rows(version)).await?;
        let Some(parts) = &object.meta.parts else { return Ok(()) };
        for number in parts.numbers() {
            let find = FindPart { locator: locator.clone(), id: parts.id, number };
            let (part, row) =
                (self.state.gateway.call(*pg, find).await?, keys::part(*bucket, parts.id, number));
            self.send_row(*pg, (row.clone(), &part.meta), part.body, vec![row]).await?;
        }
        Ok(())
    }

    /// Sends a row and its body. Other replicas find a large body under one of `rows`.
    async fn send_row(
        &mut self,
        pg: PgId,
        (key, meta): (Box<[u8]>, &ObjectMeta),
        body: FoundBody,
        rows: Vec<Box<[u8]>>,
    ) -> Result<(), Failure> {
        let (gateway, row) =
            (&self.state.gateway, ScannedRow { key, meta: codec::encode(meta), body_bytes: 0 });
        let source = match body {
            FoundBody::Extents(body) => BodySource::new(gateway, body, pg, || rows),
            FoundBody::Coded(body, set) => BodySource::coded(gateway, body, pg, *set),
            FoundBody::Bytes(bytes) if !bytes.is_empty() => {
                Message::Row(ScannedRow { body_bytes: bytes.len() as u64, ..row })
                    .append_to(&mut self.frames);
                append_data(&mut self.frames, &bytes);
                return self.flush(SEND_BYTES).await;
            }
            FoundBody::None | FoundBody::Parts | FoundBody::Tiered | FoundBody::Bytes(_) => {
                Message::Row(row).append_to(&mut self.frames);
                return self.flush(SEND_BYTES).await;
            }
        };
        let (body_bytes, step) = (source.bytes(), source.block_bytes().max(READ_CHUNK_BYTES));
        Message::Row(ScannedRow { body_bytes, ..row }).append_to(&mut self.frames);
        for start in (0..body_bytes).step_by(step as usize) {
            append_data(&mut self.frames, &source.read_range(start, body_bytes.min(start + step)).await?);
            self.flush(SEND_BYTES).await?;
        }
        Ok(())
    }
}
