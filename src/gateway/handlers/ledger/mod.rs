//! The ledger API below `/-/ledger/`, and the rules for S3 operations on a ledger.
//!
//! Each request is authorized as the S3 operation that it corresponds to. Values are written and
//! read by the S3 handlers, so encryption, quotas and policies apply alike. Errors are JSON. Runs
//! on the accepting core.

mod entries;
mod manage;
pub mod manifest;
mod route;
mod tree;

use std::{borrow::Cow, rc::Rc};

use serde_json::Value;
use stria_accounts::Identity;
use stria_api::routes::ErrorBody;
use stria_base::ids::pg_in_bucket;
use stria_engine::ledger::{GetLedgerHead, LedgerLocator};
use stria_http::{Head, Query};
use stria_iam::Budget;
use stria_identity::{Identities, sessions::token_of};
use stria_meta::{Bucket, services::Ledger};
use stria_s3::{ErrorCode, Op, Route, S3Error};
use stria_sigv4::PayloadMode;

pub(super) use self::entries::append;
use self::route::Endpoint;
use super::{health, wait_for_index, write_all};
use crate::{
    auth::{self, bearer, request::Request},
    conn::{
        ConnectionInput, Outcome,
        body::Body,
        body_of,
        failure::Failure,
        reply::{Reply, ReplyTo, field},
    },
    context::CoreState,
};

/// The path of the API. No bucket can be called `-`.
const PREFIX: &str = "/-/ledger/";

/// Whether the request is for the ledger API.
pub(super) fn is_call(state: &CoreState, head: &Head) -> bool {
    head.path().starts_with(PREFIX.as_bytes()) && !health::is_key(state, head)
}

/// Handles a request for the ledger API.
pub(super) async fn handle(
    state: &Rc<CoreState>,
    input: &mut ConnectionInput,
    head: &Head,
    to: &ReplyTo<'_>,
    operation: &mut Option<Op>,
) -> Outcome {
    let identities = state.identities_with(token_of(head).as_deref());
    let admit = || {
        let (name, endpoint) = route::parse(head)?;
        let route = Route {
            operation: endpoint.operation().row(),
            bucket: Some(name.into()),
            key: endpoint.object_key().map(|key| Cow::Owned(key.to_owned())),
            // S3's parameters, such as `versionId`, mean nothing here.
            query: Query::new(b""),
            virtual_host: false,
        };
        *operation = Some(route.op());
        to.note(|subject| subject.names(&route));
        let caller = authenticate(state, &identities, head, &route, input)?;
        Ok::<_, S3Error>((endpoint, route, caller))
    };
    let (endpoint, route, (signer, payload, aws)) = match { admit }() {
        Ok(admitted) => admitted,
        Err(error) => {
            return Outcome::Reply(error_reply(to, &error), body_of(state, input, head, None).drain().await);
        }
    };
    let bucket = state.bucket(route.bucket());
    to.set_cors(super::bucket::cors::of_request(state, bucket.as_deref(), head));
    let budget = &Budget::default();
    let anonymous = Request::anonymous(state, input, (head, &route), to, &identities, budget);
    let mut body = body_of(state, input, head, aws);
    let admit_and_run = async {
        let signer = auth::admission::admit(state, signer, Some(to), Some(&mut body)).await?;
        run(&Request { payload, signer, named_bucket: bucket.as_ref(), ..anonymous }, &endpoint, &mut body)
            .await
    };
    let reply = match admit_and_run.await {
        Ok(reply) => reply,
        Err(Failure::Gone) => return Outcome::Failed(Failure::Gone),
        Err(Failure::Error(error)) if error.code == ErrorCode::AccessDenied && signer.is_none() => {
            error_reply(to, &bearer::unauthorized("Send a bearer token, or sign the request."))
        }
        Err(Failure::Error(error)) => error_reply(to, &error),
    };
    Outcome::Reply(reply, body.drain().await)
}

fn authenticate<'a>(
    state: &Rc<CoreState>,
    identities: &'a Identities,
    head: &Head,
    route: &Route<'_>,
    input: &ConnectionInput,
) -> Result<(Option<&'a Identity>, PayloadMode, Option<stria_sigv4::aws_chunked::Decoder>), S3Error> {
    if stria_sigv4::claims_v2(head) {
        return Err(bearer::unauthorized("Signature version 2 does not cover the parameters of this API."));
    }
    match bearer::authenticate(state, identities, head, input.peer())? {
        Some(identity) => Ok((Some(identity), PayloadMode::Unsigned, None)),
        None => auth::authenticate(state, identities, head, route),
    }
}

async fn run(request: &Request<'_>, endpoint: &Endpoint, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let ledger = request.named_bucket.and_then(|bucket| bucket.services.ledger.as_deref());
    if !(matches!(endpoint, Endpoint::Tree(_)) && ledger.is_some_and(|ledger| ledger.is_public)) {
        auth::authorize(request)?;
    } else if auth::is_denied_by_bucket_policy(request, request.bucket()?) {
        return Err(ErrorCode::AccessDenied.into());
    }
    if *endpoint == Endpoint::Resume {
        request.to.note(|subject| subject.action = Some("ResumeLedger".to_owned()));
        let resource = format!("arn:aws:s3:::{}", request.route.bucket());
        auth::services::check_action(request, "stria:ResumeLedger", &resource)?;
    }
    let is_read = matches!(endpoint, Endpoint::Get(_) | Endpoint::Tree(_));
    if !is_read && request.state.snapshot.borrow().services.linked_sites().is_some_and(|it| it.is_read_only())
    {
        return Err(ErrorCode::SiteReadOnly.into());
    }
    wait_for_index(request).await?;
    let view = || LedgerView::of(request.state, request.bucket()?).ok_or_else(not_a_ledger);
    let pgs_at_all = write_all::begin(request)?;
    let mut reply = match endpoint {
        Endpoint::Create => manage::create(request).await,
        Endpoint::Resume => manage::resume(request, view()?).await,
        Endpoint::Put(_) => entries::put(request, view()?, body).await,
        Endpoint::Get(_) => entries::get(request, view()?).await,
        Endpoint::Delete(_) => entries::delete(request, view()?).await,
        Endpoint::Tree(resource) => tree::get(request, view()?, resource).await,
    }?;
    if !pgs_at_all.is_empty() {
        write_all::finish(request, pgs_at_all, &mut reply).await?;
    }
    Ok(reply)
}

fn not_a_ledger() -> S3Error {
    S3Error::new(ErrorCode::NoSuchBucket, "The bucket is not a ledger.")
}

fn json_reply(to: &ReplyTo<'_>, value: &Value) -> Reply {
    to.bytes(200, Some("application/json"), format!("{value}\n").into(), |_| {})
}

/// Returns an error as JSON, with its header lines.
pub fn error_reply(to: &ReplyTo<'_>, error: &S3Error) -> Reply {
    if error.code == ErrorCode::NotModified {
        return to.empty(304, |_| {});
    }
    let body = ErrorBody { code: error.code.name().to_owned(), message: error.message().to_owned() };
    let text = serde_json::to_string(&body).expect("it has only text") + "\n";
    to.bytes(error.status(), Some("application/json"), text.into(), |out| {
        error.headers.iter().for_each(|line| field(out, line.name, &line.value));
    })
}

/// Returns the query parameter `name` as a number, if the request has it.
fn number(request: &Request<'_>, name: &'static str) -> Result<Option<u64>, S3Error> {
    let invalid =
        || S3Error::new(ErrorCode::InvalidArgument, format!("The parameter {name} must be a whole number."));
    let parse = |text| str::from_utf8(text).ok()?.parse().ok();
    Query::new(request.head.query()).get_raw(name).map(|text| parse(text).ok_or_else(invalid)).transpose()
}

/// A ledger as this core's snapshot shows it.
#[derive(Clone, Copy)]
pub(super) struct LedgerView<'a> {
    bucket: &'a Bucket,
    ledger: &'a Ledger,
    locator: LedgerLocator,
}

impl<'a> LedgerView<'a> {
    /// Returns `None` if the bucket is not a ledger.
    pub(super) fn of(state: &CoreState, bucket: &'a Bucket) -> Option<Self> {
        let (ledger, id) = (bucket.services.ledger.as_deref()?, bucket.bucket_id());
        let locator = LedgerLocator {
            pg: pg_in_bucket(id, 0, state.shared.pg_count),
            bucket: id,
            generation: ledger.generation,
            needs_flush: !state.shared.is_sync_always,
        };
        Some(Self { bucket, ledger, locator })
    }
}

/// The parameter of DeleteBucket that destroys a ledger.
const FORCED_DELETION: &str = "x-stria-delete-ledger";

/// Whether a DeleteBucket asks to destroy a ledger with its entries, which only the operator may.
pub(super) fn is_forced_deletion(request: &Request<'_>) -> Result<bool, S3Error> {
    let bucket = request.bucket()?;
    if bucket.services.ledger.is_none() || Query::new(request.head.query()).get_raw(FORCED_DELETION).is_none()
    {
        return Ok(false);
    }
    crate::auth::services::check_operator(request, "delete a ledger that has entries")?;
    if stria_sigv4::claims_v2(request.head) {
        return Err(auth::not_signed_in_v2(FORCED_DELETION));
    }
    if bucket.settings.lock.is_some() {
        return Err(S3Error::new(ErrorCode::LedgerImmutable, "A ledger with object lock cannot be deleted."));
    }
    request.to.note(|subject| subject.is_privileged = true);
    Ok(true)
}

/// Rejects an S3 operation that a ledger does not support. The engine protects the entries anyway;
/// this makes the request fail early and plainly.
pub(super) async fn check_s3_operation(request: &Request<'_>, view: LedgerView<'_>) -> Result<(), Failure> {
    let message = match request.route.op() {
        Op::PutObject | Op::CopyObject => return Ok(route::check_key(request.route.key())?),
        Op::CreateMultipartUpload => "A ledger takes no multipart uploads. Send the value in one request.",
        Op::PutBucketVersioning => "The versioning of a ledger cannot be changed.",
        Op::PutBucketLifecycleConfiguration => "The entries of a ledger cannot expire.",
        Op::UpdateObjectEncryption => "The key of a ledger's value cannot be changed.",
        Op::PutBucketReplication => "A ledger cannot be replicated.",
        Op::DeleteBucket if is_forced_deletion(request)? => return Ok(()),
        Op::DeleteBucket
            if request.state.call(view.locator.pg, GetLedgerHead(view.locator)).await?.head.tree.size()
                > 0 =>
        {
            "A ledger that has entries can be deleted only by the operator, with `stria ledger remove`."
        }
        _ => return Ok(()),
    };
    Err(S3Error::new(ErrorCode::LedgerImmutable, message).into())
}
