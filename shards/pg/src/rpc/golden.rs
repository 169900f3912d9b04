//! Golden test of the wire encoding. Its lines may be added to, but must never change.

use std::fmt::Write;

use bytes::Bytes;
use expect_test::expect_file;
use stria_base::{Amount, BucketId, DataId, Hlc, PgId, ShardId, VolumeId};
use stria_engine::{BucketUsage, Call, Reply, calls::Pin, calls::Unpin};
use stria_store::{ExtentBody, SpaceLevel, StoreError, VolumeRange};

use super::*;
use crate::peering::{EpochHistory, PeeringMessage};

const PG: PgId = PgId(7);
const ID: DataId = DataId(9);

fn body() -> Box<ExtentBody> {
    Box::new(ExtentBody {
        drive: 1,
        id: ID,
        bytes: 2,
        block_log2: 12,
        extents: Vec::new(),
        first_block: 0,
        crcs: vec![3],
    })
}

fn key() -> Box<[u8]> {
    (*b"k").into()
}

fn history() -> EpochHistory {
    EpochHistory::ending_with(5)
}

fn line(text: &mut String, bytes: Option<Bytes>) {
    bytes
        .expect("it may leave the host")
        .iter()
        .for_each(|byte| write!(text, "{byte:02x}").expect("writes to a string"));
    text.push('\n');
}

fn rpc<R: Rpc>(text: &mut String, request: R, response: R::Response) {
    line(text, encode(&request.into()));
    line(text, respond::<R>(Ok(response)).encode());
}

fn requests(text: &mut String) {
    let (pin, data) = (Pin::Data(ID), Bytes::from_static(b"data"));
    let call = Box::new(Call::Unpin(Unpin { pin }));
    rpc(text, ExecuteCall { pgs: vec![PG], call }, Box::new(Reply::IsEmpty(Ok(true))));
    let granted = LeasesGranted { pgs: vec![PG], space: SpaceLevel::All };
    rpc(text, RenewLeases { epochs: vec![(PG, 1)] }, granted);
    let log = FetchedLog { history: history(), records: vec![data.clone()] };
    rpc(text, FetchLog { pg: PG, epoch: 1, after: 2 }, log);
    let page =
        KeyPage { history: history(), keys: vec![(key(), 3)], has_more: true, pg_rows: 4, has_clients: true };
    let selection = KeySelection::After(Some(key()));
    rpc(text, ListKeys { pg: PG, epoch: 1, selection, last_seq: Some(2) }, page);
    let inline = RemoteBody::Inline(ID, data.clone());
    let bodies = [RemoteBody::None, inline, RemoteBody::Extents(body()), RemoteBody::Unreadable(body())];
    let rows = bodies.map(|body| RemoteRow { key: key(), hlc: Hlc(4), meta: [6].into(), body }).into();
    rpc(text, FetchRows { pg: PG, keys: vec![key()] }, FetchedRows { as_of: Some(2), rows });
    rpc(text, GetLogEnds { pgs: vec![PG] }, vec![(PG, 2)]);
    rpc(text, IsClean { pg: PG, epoch: 1 }, true);
    rpc(text, ReadBody { body: body(), offset: 1, bytes: 2 }, ChunkRead { crc: 3 });
    rpc(text, ReleasePins { incarnation: 1, pins: vec![pin] }, ());
    rpc(text, RenewPins { pins: vec![pin] }, ());
    rpc(text, HoldStandbyPins { pins: vec![pin] }, ());
    rpc(text, LocateBody { pg: PG, keys: vec![key()], id: ID }, Some(body()));
    rpc(text, AwaitInSync { pg: PG, epoch: 1, absent_holders: vec![DriveId(3)] }, ());
    rpc(text, PullBody { body: body() }, ());
    let header = BodyHeader { pg: PG, id: ID, length: Some(2), fed_by_gateway: Some(DriveId(3)) };
    rpc(text, BeginUpload(header), ());
    rpc(text, BeginRelay(header), ());
    rpc(text, WriteChunk { id: ID }, ());
    rpc(text, FinishBody { id: ID, checksum: 3 }, body());
    rpc(text, UploadBody { header, checksum: 3 }, body());
    rpc(text, AbortBody { id: ID }, ());
    rpc(text, ReadBlocks(VolumeRange { volume: VolumeId(1), offset: 4096, bytes: 3 }), ());
    let to = ShardAddress { drive: DriveId(3), shard: ShardId(4) };
    for from in [Origin::Drive(DriveId(1)), Origin::Gateway(ProcessId(2))] {
        line(text, encode(&Envelope { from, to, request: AbortBody { id: ID }.into() }));
    }
    line(text, encode(&MessageBatch { from: DriveId(1), to, messages: Vec::new() }));
}

fn messages(text: &mut String) {
    let fenced = PeeringMessage::Fenced {
        epoch: 2,
        history: history(),
        is_complete: true,
        integrity: crate::peering::LogIntegrity::TornTail,
        last_active_epoch: 1,
    };
    let records = vec![Bytes::from_static(b"record")];
    for message in [
        PgMessage::Peering(PeeringMessage::Fence { epoch: 2, previous_primary_stopped: true }),
        PgMessage::Peering(fenced),
        PgMessage::Peering(PeeringMessage::Appended { epoch: 2, flushed: 3 }),
        PgMessage::Append(Append { epoch: 2, history: history(), committed: 3, after: 4, records }),
        PgMessage::AppendReject { epoch: 2, after: 4 },
        PgMessage::SpaceLevel(SpaceLevel::Deletions),
        PgMessage::LogTrimmed { epoch: 2, committed: 3 },
        PgMessage::HoldStandbyPin(Pin::Data(ID)),
        PgMessage::ReleaseStandbyPin(Pin::Data(ID)),
    ] {
        line(text, encode(&vec![(PG, message)]));
    }
}

#[test]
fn requests_and_messages_keep_their_encoding() {
    use PgError::*;
    let mut text = String::new();
    requests(&mut text);
    messages(&mut text);
    let errors = [SenderExcluded, NotPrimary, WrongShard, EpochMismatch, Incomplete, Busy, LogTrimmed];
    for error in
        errors.into_iter().chain([UnknownBody, OutcomeUnknown, Store(StoreError::Failed), ChecksumMismatch])
    {
        line(&mut text, reject(error).encode());
    }
    expect_file!["golden.txt"].assert_eq(&text);
}

#[test]
fn repair_and_consistency_requests_keep_their_encoding() {
    let mut text = String::new();
    rpc(&mut text, CheckBody { pg: PG, keys: vec![key()] }, ());
    rpc(&mut text, CompareReplicas { pgs: vec![PG] }, ());
    let ends = vec![Some(key()), None];
    rpc(&mut text, DigestRows { pg: PG, epoch: 1, after: Some(key()), ends, root: 2 }, vec![3]);
    rpc(&mut text, Resync { pg: PG, epoch: 1 }, ());
    let written = stria_engine::calls::Written { hlc: Hlc(4), modified_ms: 5, version: None };
    let reply =
        Reply::PutObjectEarly(Ok(stria_engine::calls::WrittenEarly { written, uncommitted: Some(6) }));
    let call = Box::new(Call::AwaitReplicas(stria_engine::calls::AwaitReplicas));
    rpc(&mut text, ExecuteCall { pgs: vec![PG], call }, Box::new(reply));
    line(&mut text, encode(&PeeringMessage::Abstain { epoch: 2 }));
    let changed = ChangedKeys { history: history(), since: 2, keys: vec![key()] };
    rpc(
        &mut text,
        ListChangedKeys { pg: PG, epoch: 1, history: history(), is_complete: true },
        Some(changed),
    );
    line(&mut text, encode(&KeySelection::Among(vec![key()])));
    expect_file!["golden_repair.txt"].assert_eq(&text);
}

#[test]
fn fragment_requests_keep_their_encoding() {
    let (mut text, fragments) = (String::new(), vec![FragmentOfBody { id: ID, body: DataId(8) }]);
    rpc(&mut text, WriteFragment { id: ID, length: 2, offset: 1, space: SpaceLevel::Rows }, ());
    let header =
        stria_engine::layout::FragmentHeader { pg: PG, body: DataId(8), index: 1, data: 4, parity: 2 };
    rpc(&mut text, SealFragment { id: ID, checksum: 3, header }, ());
    rpc(
        &mut text,
        ReadFragment { id: ID, pg: PG, offset: 1, bytes: 2, verification: Verification::HolderAndTransfer },
        Some(3),
    );
    rpc(&mut text, ProbeFragments(vec![ID]), vec![(ID, FragmentDamage::Corrupt)]);
    rpc(&mut text, ReleaseFragments(vec![ID]), ());
    rpc(&mut text, DeleteFragments(vec![ID]), ());
    let uses = vec![FragmentUse::Unused, FragmentUse::Undecided, FragmentUse::Current];
    rpc(&mut text, CheckFragments { pg: PG, fragments: fragments.clone(), are_released: true }, uses.clone());
    rpc(&mut text, CheckLayouts { pg: PG, epoch: 1, seq: 2, fragments }, uses);
    rpc(&mut text, ReportFragmentDamage { pg: PG }, ());
    rpc(
        &mut text,
        ReserveRebuildRate { bytes: 1, is_replacement: true },
        super::RateReservation { pause_ns: 2, has_clients: true },
    );
    let unreadable =
        vec![UnreadableObject { bucket: 2, key: key().into(), version: Some(3), is_history: false }];
    let report = ErasureReport {
        pgs: vec![PG],
        unreadable_bodies: 1,
        unreadable,
        unconverted_bytes: [(4, 5)].into(),
        reader_grace_seconds: 6,
    };
    rpc(&mut text, GetErasureReport, report);
    layout_calls().into_iter().for_each(|call| line(&mut text, encode(&call)));
    expect_file!["golden_erasure.txt"].assert_eq(&text);
}

#[test]
fn limit_requests_keep_their_encoding() {
    use crate::limits::{LimitRequest, LimitResponse, QuotaOutcome, QuotaRequest, TokenGrant, TokenRequest};
    let (mut text, quota, limit) =
        (String::new(), std::sync::Arc::<str>::from("q"), Amount { bytes: 1, objects: 2 });
    let (ballot, amount) =
        (Ballot { round: 3, drive: stria_placement::DriveId(4) }, Amount { bytes: 5, objects: 6 });
    let shortage =
        stria_engine::quota::QuotaShortage { quota: quota.clone(), limit, needed: amount, is_marker: true };
    let request = LimitRequest::Quota(QuotaRequest { shortage, drive: DriveId(8), shard: ShardId(7) });
    rpc(&mut text, RequestLimit(request), LimitResponse::Quota(QuotaOutcome::Exceeded(amount)));
    let tokens = TokenRequest {
        limit: "r".into(),
        per_second: std::num::NonZeroU64::MIN,
        least: 2,
        most: 3,
        wait_ns_max: 4,
    };
    rpc(
        &mut text,
        RequestLimit(LimitRequest::Rate(tokens)),
        LimitResponse::Rate(TokenGrant { count: 5, wait_ns: 6 }),
    );
    rpc(&mut text, FreezeCredit { quota: quota.clone(), limit, ballot }, Ok(amount));
    let credit = stria_engine::quota::QuotaShare { amount, objects_with_markers: 9 };
    rpc(&mut text, GrantCredit { quota, limit, ballot, credit }, ());
    rpc(
        &mut text,
        GetUsage(vec![BucketId(8)]),
        UsageReport {
            serving: vec![PG],
            usage: vec![(PG, BucketUsage { objects: 1, body_bytes: 2, ..BucketUsage::empty(BucketId(8)) })],
        },
    );
    expect_file!["golden_limits.txt"].assert_eq(&text);
}

#[test]
fn all_messages_keep_their_schema() {
    let schema = stria_schema::Schema::default()
        .with::<Envelope>("request")
        .with::<MessageBatch>("one-way messages")
        .with::<PgError>("rejection")
        .with::<crate::PgStatus>("status of a replica");
    expect_file!["schema.txt"].assert_eq(&with_responses(schema).to_string());
}

fn layout_calls() -> [Call; 5] {
    use stria_engine::{
        calls::{CancelLayout, CommitLayout, GetLayout, LayoutLocator, OpenLayout, ReapLayouts},
        layout::{Fragment, FragmentSet, PendingSet},
    };
    let (locator, bucket) = (LayoutLocator { pg: PG, body: ID }, BucketId(5));
    let set = FragmentSet { data: 1, cell_log2: 18, slots: vec![Some(Fragment { drive: 2, id: ID }), None] };
    let pending = PendingSet { set: set.clone(), writer: 3, incarnation: 4, opened_ms: 6 };
    [
        GetLayout(locator).into(),
        OpenLayout {
            locator,
            bucket,
            bytes: 8,
            expected: Some(set.clone()),
            pending,
            space: SpaceLevel::Rows,
        }
        .into(),
        CommitLayout { locator, pending: set.clone(), sealed: 1 }.into(),
        CancelLayout { locator, pending: Some(set) }.into(),
        ReapLayouts { pg: PG, bodies: vec![ID] }.into(),
    ]
}
