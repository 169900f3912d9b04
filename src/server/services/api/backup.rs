//! The routes below `backup`, through which the operator reads all rows and stored bodies.
//!
//! Their only state is the backup's snapshot, which the metadata has. Any host can therefore serve
//! any request, and a backup survives restarts and failovers.

use stria_api::backup::{
    BucketInfo, EnvelopePair, ExportedMetadata, SEGMENT_PROBES_MAX, SealRequest, SegmentProbe, StoreInfo,
};
use stria_backup::protocol::{Frame, Message, append_data, open_reference, seal_reference};
use stria_base::{
    BucketId, BucketState, PgId,
    history::{AsOf, SnapshotId},
};
use stria_engine::{
    EngineError,
    backup::{ScanRows, ScannedRow},
    calls::{FindPart, Found, FoundBody, Lookup, ObjectLocator, ReadRange},
    codec, keys,
    object::{ObjectMeta, VersionSelector},
    tier::{FRAME_BYTES, SegmentId, SegmentKey, TierPointer},
};
use stria_env::sync::join_all;
use stria_gateway::{
    auth::request::Request,
    conn::{body::Body, body_stream::BodyStream, failure::Failure, reply::Reply},
    context::{
        CoreState,
        kms::Kms,
        tier::{READ_AHEAD_FRAMES, TierClient, TierReader, offload},
    },
    handlers::object::store_body::read_and_reauthorize,
};
use stria_linux::env::PinGuard;
use stria_meta::{
    Snapshot,
    services::{OldKeyState, export_for_backup},
};
use stria_pg::{BodySource, READ_CHUNK_BYTES};
use stria_qos::{MemoryReservation, Pool};
use stria_s3::{ErrorCode, S3Error};
use stria_sse::{KeyEnvelope, Method as Encryption};

use super::{has_flag, tiers::unavailable};
use crate::services::rewrap::count_secrets;

/// The largest request, which names the objects of one page.
pub(super) const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The number of objects that are looked up at the same time.
const CONCURRENT_LOOKUPS: usize = 16;
/// Frames are collected up to this size before they are sent.
const SEND_BYTES: usize = 60 << 10;
/// The memory for the small bodies of one batch, or for a chunk on its way.
const TRANSFER_BYTES: u64 = 1 << 20;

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

pub(super) async fn describe(request: &Request<'_>) -> Result<StoreInfo, Failure> {
    Ok(store_info(request, &request.state.snapshot.borrow()))
}

pub(super) async fn export_metadata(request: &Request<'_>) -> Result<Reply, Failure> {
    let snapshot = request.state.snapshot.borrow().clone();
    let store = store_info(request, &snapshot);
    let encode =
        move || serde_json::to_vec(&ExportedMetadata { store, records: export_for_backup(&snapshot) });
    let text =
        offload(request.state, encode).await.ok().and_then(Result::ok).ok_or(ErrorCode::InternalError)?;
    Ok(request.to.bytes(200, Some("application/json"), text.into(), |_| {}))
}

pub(super) async fn scan_rows(
    request: &Request<'_>,
    pg: &str,
    body: &mut Body<'_>,
) -> Result<Reply, Failure> {
    let (pg, mut response) = (parse_pg(request.state, pg)?, Vec::new());
    let Ok([Message::Scan(snapshot, cursor)]) = <[_; 1]>::try_from(read_messages(request, body).await?)
    else {
        return Err(malformed());
    };
    let message = match request.state.gateway.call(pg, ScanRows { pg, snapshot, cursor }).await {
        Ok(page) => Message::Page(page),
        Err(error) => interruption(&error).ok_or(error)?,
    };
    message.append_to(&mut response);
    Ok(request.to.bytes(200, Some("application/octet-stream"), response.into(), |_| {}))
}

/// Returns the message for an error that would befall all further reads of the PG.
fn interruption(error: &EngineError) -> Option<Message> {
    match error {
        EngineError::WrongShard | EngineError::Unreachable => Some(Message::PgUnavailable),
        EngineError::NoSuchSnapshot => Some(Message::SnapshotLapsed),
        _ => None,
    }
}

/// Encrypts or decrypts the key of a backup. Returns `None` if the root key is missing or wrong.
pub(super) async fn seal(
    request: &Request<'_>,
    encrypts: bool,
    asked: SealRequest,
) -> Result<Option<Vec<u8>>, Failure> {
    let roots = &request.state.shared.keyring.roots;
    Ok(if encrypts { seal_reference(&asked, roots) } else { open_reference(&asked, roots) })
}

pub(super) async fn compare_keys(
    request: &Request<'_>,
    pairs: Vec<EnvelopePair>,
) -> Result<Vec<bool>, Failure> {
    let mut verdicts = Vec::new();
    for pair in pairs {
        verdicts.push(have_same_key(request.state, &pair).await);
    }
    Ok(verdicts)
}

pub(super) async fn probe_segments(
    request: &Request<'_>,
    probes: Vec<SegmentProbe>,
) -> Result<Vec<bool>, Failure> {
    if probes.len() > SEGMENT_PROBES_MAX {
        return Err(ErrorCode::MaxMessageLengthExceeded.into());
    }
    join_all(probes.iter().map(|probe| has_segment(request.state, probe))).await.into_iter().collect()
}

/// Returns false also if either key cannot be unwrapped here.
async fn have_same_key(state: &CoreState, pair: &EnvelopePair) -> bool {
    let check_value = async |envelope: &[u8]| {
        let seal = KeyEnvelope::decode(envelope).filter(|seal| seal.method != Encryption::Client)?;
        let kek = Kms(state).kek(&seal.method, BucketId(pair.bucket)).await.ok()?;
        Some(kek.unwrap_key(&seal.wrapped).ok()?.blind([0; 16]))
    };
    let old = check_value(&pair.old).await;
    old.is_some() && old == check_value(&pair.new).await
}

async fn has_segment(state: &CoreState, probe: &SegmentProbe) -> Result<bool, Failure> {
    let id = u128::from_str_radix(&probe.segment, 16).map_err(|_| malformed())?;
    let key = SegmentKey { bucket: BucketId(probe.bucket), id: SegmentId(id) };
    let Some(tier) = state.tier(probe.class) else { return Ok(false) };
    let client = TierClient::new(state, tier).await.map_err(unavailable)?;
    Ok(client.has_segment(key, probe.bytes).await.map_err(unavailable)?)
}

fn store_info(request: &Request<'_>, snapshot: &Snapshot) -> StoreInfo {
    let (operator, shared) = (&request.identities.operator().principal, &request.state.shared);
    let buckets = snapshot.buckets.values().map(|bucket| {
        let sharding = snapshot.states.sharding(bucket.bucket_id());
        let reshardings = sharding.map_or(0, |sharding| sharding.reshard.attempt);
        let is_resharding = sharding.is_some_and(|sharding| sharding.is_changing());
        let is_elsewhere =
            !bucket.services.is_replicated_between_sites() && !snapshot.services.is_home_of(bucket);
        let only_at = bucket.services.placement.filter(|_| is_elsewhere).map(|it| it.home.to_string());
        let name = bucket.name.clone();
        (
            bucket.id,
            BucketInfo { name, reshardings, is_resharding, only_at, pgs: bucket.pgs, is_unavailable: false },
        )
    });
    let unused_keys =
        snapshot.services.old_keys.versions.iter().filter(|(_, state)| **state != OldKeyState::Fenced);
    let old_roots = shared.keyring.roots.ids().filter(|id| Some(*id) != shared.keyring.current());
    let unneeded_roots = old_roots.filter(|id| match snapshot.services.old_keys.state(id.0) {
        Some(OldKeyState::Retired) => true,
        // The state covers only rows. A retirement checks the stored secrets too.
        Some(OldKeyState::Unused) => !count_secrets(snapshot).contains_key(&id.0),
        Some(OldKeyState::Fenced) | None => false,
    });
    StoreInfo {
        unneeded_root_keys: unneeded_roots.map(|id| id.to_string()).collect(),
        unused_keys: unused_keys.map(|(id, _)| *id).collect(),
        pg_count: shared.pg_count,
        operator_account: operator.account.as_deref().unwrap_or_default().to_owned(),
        operator_id: operator.canonical_id.to_string(),
        root_keys: shared.keyring.ids(),
        buckets: buckets.collect(),
        restoring: snapshot.services.running_restore().map(str::to_owned),
    }
}

pub(super) async fn read_messages(
    request: &Request<'_>,
    body: &mut Body<'_>,
) -> Result<Vec<Message>, Failure> {
    let bytes = read_and_reauthorize(request, body, REQUEST_BYTES_MAX).await?;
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
}

impl WantedObject {
    fn parse(pg: PgId, message: Message) -> Option<Self> {
        let Message::Row(row) = message else { return None };
        let bucket = keys::bucket_of(&row.key)?;
        let (key, version) = match keys::version_of(bucket, &row.key) {
            // This also finds the object if it has become a version since the scan.
            None => (keys::object_key(bucket, &row.key)?.to_vec(), VersionSelector::Null),
            Some((key, _)) if codec::decode_head(&row.meta)?.is_null => (key, VersionSelector::Null),
            Some((key, id)) => (key, VersionSelector::Id(id)),
        };
        Some(Self { locator: ObjectLocator { pg, bucket, key: key.into() }, version })
    }

    /// Returns the object with its bodies pinned, or `None` if its bucket has been deleted.
    async fn look_up(
        &self,
        state: &CoreState,
        snapshot: SnapshotId,
    ) -> Result<Option<PinnedObject>, EngineError> {
        let lookup = Lookup {
            locator: self.locator.clone(),
            version: self.version,
            body: true,
            range: ReadRange::All,
        };
        match state.gateway.look_up(lookup, Some(AsOf::Snapshot(snapshot))).await {
            Ok(found) => {
                let _pin = PinGuard::for_lookup(&state.gateway, self.locator.pg, &found);
                let Found { meta, body, .. } = found;
                Ok(Some(PinnedObject { meta, body, _pin }))
            }
            Err(_) if state.snapshot.borrow().states.of(self.locator.bucket) == BucketState::Gone => Ok(None),
            Err(error) => Err(error),
        }
    }
}

struct PinnedObject {
    meta: ObjectMeta,
    body: FoundBody,
    _pin: Option<PinGuard>,
}

/// Streams the rows and bodies of the objects that the request names, in their order.
pub(super) async fn send_objects(
    request: &Request<'_>,
    pg: &str,
    body: &mut Body<'_>,
) -> Result<Reply, Failure> {
    let pg = parse_pg(request.state, pg)?;
    let mut messages = read_messages(request, body).await?.into_iter();
    let Some(Message::Read(snapshot)) = messages.next() else { return Err(malformed()) };
    let wanted: Option<Vec<_>> = messages.map(|message| WantedObject::parse(pg, message)).collect();
    let wanted = wanted.ok_or_else(malformed)?;
    drop(body.take_held());
    let _memory = reserve_memory(request).await?;
    let stream = request.to.stream(body, 200, |out| {
        out.constant("Content-Type", "application/octet-stream");
    });
    let mut sender = ObjectSender { request, stream: stream.await?, frames: Vec::new() };
    sender.send_all(&wanted, snapshot).await?;
    sender.flush(0).await?;
    sender.stream.finish().await
}

struct ObjectSender<'a> {
    request: &'a Request<'a>,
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

    async fn send_all(&mut self, wanted: &[WantedObject], snapshot: SnapshotId) -> Result<(), Failure> {
        for batch in wanted.chunks(CONCURRENT_LOOKUPS) {
            let lookups = join_all(batch.iter().map(|it| it.look_up(self.request.state, snapshot)));
            for (wanted, found) in batch.iter().zip(lookups.await) {
                if let Some(message) = found.as_ref().err().and_then(interruption) {
                    message.append_to(&mut self.frames);
                    return Ok(());
                }
                let sent = match found {
                    Ok(Some(object)) => self.send_object(&wanted.locator, object).await,
                    Ok(None) => Ok(()),
                    Err(error) => Err(error.into()),
                };
                let end = match sent {
                    Ok(()) => Message::ObjectEnd,
                    Err(Failure::Error(error)) => Message::ObjectFailed(error.message().to_owned()),
                    Err(Failure::Gone) => return Err(Failure::Gone),
                };
                end.append_to(&mut self.frames);
            }
        }
        Ok(())
    }

    async fn send_object(&mut self, locator: &ObjectLocator, object: PinnedObject) -> Result<(), Failure> {
        let ObjectLocator { pg, bucket, key } = locator;
        let row = ScannedRow::of_object(*bucket, key, &object.meta, 0);
        self.send_row(*pg, (row, &object.meta), object.body, locator.rows(&object.meta)).await?;
        let Some(parts) = &object.meta.parts else { return Ok(()) };
        for number in parts.numbers() {
            let find = FindPart { locator: locator.clone(), id: parts.id, number, range: ReadRange::All };
            let part = self.request.state.gateway.call(*pg, find).await?;
            let key = keys::part(*bucket, parts.id, number);
            let row = ScannedRow { key: key.clone(), meta: codec::encode(&part.meta), body_bytes: 0 };
            self.send_row(*pg, (row, &part.meta), part.body, vec![key]).await?;
        }
        Ok(())
    }

    /// Sends a row and its body. Other replicas find a large body under one of `rows`.
    async fn send_row(
        &mut self,
        pg: PgId,
        (row, meta): (ScannedRow, &ObjectMeta),
        body: FoundBody,
        rows: Vec<Box<[u8]>>,
    ) -> Result<(), Failure> {
        let gateway = &self.request.state.gateway;
        let source = match body {
            FoundBody::Extents(body) => BodySource::new(gateway, body, pg, || rows),
            FoundBody::Coded(body, set) => BodySource::coded(gateway, body, pg, *set),
            FoundBody::Bytes(bytes) if !bytes.is_empty() => {
                Message::Row(ScannedRow { body_bytes: bytes.len() as u64, ..row })
                    .append_to(&mut self.frames);
                append_data(&mut self.frames, &bytes);
                return self.flush(SEND_BYTES).await;
            }
            FoundBody::Tiered if !has_flag(self.request, "pointers") => {
                return self.send_tiered(row, meta.pointer().ok_or(EngineError::UnreadableRow)?).await;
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

    async fn send_tiered(&mut self, row: ScannedRow, pointer: &TierPointer) -> Result<(), Failure> {
        let (state, (bucket, _)) =
            (self.request.state, keys::bucket_and_kind(&row.key).ok_or_else(malformed)?);
        // A frame exists twice while it is decoded. Reading ahead needs memory that is spare.
        let ahead_bytes = 2 * pointer.bytes.min(READ_AHEAD_FRAMES as u64 * FRAME_BYTES);
        let now_ns = state.env.runtime().now_ns();
        let memory = state.shares.take_spare(self.request.to.holder, Pool::Bodies, ahead_bytes, now_ns);
        let window = if memory.is_some() { READ_AHEAD_FRAMES } else { 1 };
        let mut reader = TierReader::new(state, bucket, pointer);
        Message::Row(ScannedRow { body_bytes: pointer.bytes, ..row }).append_to(&mut self.frames);
        for frame in 0..pointer.frames.len() {
            append_data(&mut self.frames, &reader.read(frame..frame + window).await?);
            self.flush(SEND_BYTES).await?;
        }
        Ok(())
    }
}
