//! Creates and resumes ledgers.

use serde_json::json;
use stria_base::MIB;
use stria_engine::{
    events::{EventKind, EventSink},
    object::StorageClass,
};
use stria_http::Query;
use stria_iam::Action;
use stria_meta::{
    CLOSED_CONFIGS, Command, MetaError,
    services::{
        Ledger, LedgerArchive, LedgerChange, LedgerKey, LedgerReservation, LedgerUpdate, ServiceError,
        SiteChange,
    },
};
use stria_s3::{ErrorCode, S3Error, config::settings::compile};

use super::{LedgerView, PREFIX, json_reply, number};
use crate::{
    auth::{self, request::Request},
    conn::{failure::Failure, reply::Reply},
    handlers::{bucket::create_bucket::maker, health::RESERVED_BUCKET},
};

const SEGMENT_BYTES_DEFAULT: u64 = 64 * MIB;
const ARCHIVE_AFTER_S_DEFAULT: u64 = 30 * 86_400;

pub(super) async fn create(request: &Request<'_>) -> Result<Reply, Failure> {
    let (state, name, query) = (request.state, request.route.bucket(), Query::new(request.head.query()));
    auth::check_creation(&Request { tags: Some(&Default::default()), ..*request }, Some(&[]))?;
    let flag = |name| match query.get_raw(name) {
        None | Some(b"false") => Ok(false),
        Some(b"" | b"true") => Ok(true),
        Some(_) => Err(S3Error::new(
            ErrorCode::InvalidArgument,
            format!("The parameter {name} must be true or false."),
        )),
    };
    let is_public = flag("public")?;
    if is_public {
        // A public ledger reveals its keys, which otherwise takes a bucket policy.
        auth::check_account(request, Action::PutBucketPolicy, name, Some(&[]))?;
    }
    if name == RESERVED_BUCKET {
        return Err(ErrorCode::InvalidBucketName.into());
    }
    let ledger = Ledger {
        key: new_key(request)?,
        is_public,
        allows_delete: flag("allow-delete")?,
        segment_bytes: number(request, "segment-size")?.unwrap_or(SEGMENT_BYTES_DEFAULT),
        archive: archive(request)?,
        ..Ledger::default()
    };
    let now_ms = state.now_ms();
    let bucket = Command::CreateBucket {
        name: name.to_owned(),
        owner: request.signer()?.principal.canonical_id.to_string(),
        region: state.shared.region.clone(),
        pgs: 1,
        configs: CLOSED_CONFIGS.into_iter().map(|(name, text)| (name.to_owned(), text.to_owned())).collect(),
        creator: maker(request),
        now_ms,
    };
    let snapshot = state.snapshot.borrow().clone();
    if let Some(sites) = snapshot.services.linked_sites() {
        // A creation that is bound to be refused must not hold the name.
        snapshot.apply_locally(&bucket, compile).map_err(refusal)?;
        let reservation = LedgerReservation { site: sites.local, created_ms: now_ms };
        let reserve = SiteChange::ReserveName(name.to_owned(), reservation);
        state.change_meta(request.caller(), reserve.into()).await?.map_err(refusal)?;
    }
    let key = ledger.key.clone();
    let reply = apply(request, LedgerChange::Create(Box::new(bucket), ledger).into(), &key).await?;
    state.events.note(EventKind::BucketCreated);
    Ok(reply)
}

fn archive(request: &Request<'_>) -> Result<Option<LedgerArchive>, S3Error> {
    let (class, after_s) = (Query::new(request.head.query()).get_raw("archive"), number(request, "after")?);
    if class.is_none() && after_s.is_none() {
        return Ok(None);
    }
    let class = class.and_then(StorageClass::from_name).filter(|class| *class != StorageClass::Standard);
    let message = "The parameter archive must be a storage class other than STANDARD, such as GLACIER_IR.";
    let class = class.ok_or_else(|| S3Error::new(ErrorCode::InvalidStorageClass, message))?;
    Ok(Some(LedgerArchive {
        class: class.name().to_owned(),
        after_s: after_s.unwrap_or(ARCHIVE_AFTER_S_DEFAULT),
    }))
}

pub(super) async fn resume(request: &Request<'_>, view: LedgerView<'_>) -> Result<Reply, Failure> {
    let key = new_key(request)?;
    let reply =
        apply(request, LedgerUpdate::Resume(key.clone()).of(&view.bucket.name, view.ledger), &key).await?;
    tracing::warn!(ledger = %view.bucket.name, origin = %key.origin, "resumed a ledger under a new origin and key");
    Ok(reply)
}

fn new_key(request: &Request<'_>) -> Result<LedgerKey, S3Error> {
    let origin = format!("stria/{}/{}", request.route.bucket(), stria_datadir::random_text(16));
    request.state.shared.keyring.new_ledger_key(origin).ok_or_else(|| ErrorCode::InternalError.into())
}

/// Commits a command that gives the request's ledger the key `key`, and describes the ledger.
async fn apply(request: &Request<'_>, command: Command, key: &LedgerKey) -> Result<Reply, Failure> {
    request.state.change_meta(request.caller(), command).await?.map_err(refusal)?;
    let (name, host) = (request.route.bucket(), String::from_utf8_lossy(request.head.host()));
    let url = format!("{}://{host}{PREFIX}{name}", request.scheme());
    Ok(json_reply(request.to, &json!({"name": name, "origin": key.origin, "vkey": key.vkey, "url": url})))
}

fn refusal(error: MetaError) -> S3Error {
    match error {
        MetaError::BucketExists { .. } | MetaError::Service(ServiceError::NameReserved) => {
            ErrorCode::BucketAlreadyExists.into()
        }
        limit @ MetaError::TooManyBuckets => S3Error::new(ErrorCode::TooManyBuckets, limit.to_string()),
        MetaError::NoSuchBucket => ErrorCode::NoSuchBucket.into(),
        other => S3Error::new(ErrorCode::InvalidRequest, other.to_string()),
    }
}
