//! Routes S3 requests to their handlers. Each operation has its own file.
//!
//! `auth` authenticates the caller and authorizes the request head before a handler runs. POST
//! forms and IAM, STS and SNS requests are signed in the body, so their handlers do both after
//! reading it. Runs on the accepting core.

mod acl;
pub mod bucket;
pub mod events;
mod explain;
pub mod health;
pub mod iam;
pub mod ledger;
pub mod locks;
pub(crate) mod multipart;
pub mod object;
pub mod quota_reservation;
pub mod receipt;
pub mod remotes;
mod site_proxy;
pub mod snapshot;
mod write_all;

use std::{pin::Pin, rc::Rc};

use stria_api::routes::{Call, Hello};
use stria_base::Versioning;
use stria_engine::keys::UploadId;
use stria_env::LocalBoxFuture;
use stria_http::{Head, Method, response};
use stria_iam::Budget;
use stria_identity::sessions::token_of;
use stria_linux::phases::Phase;
use stria_qos::{MemoryReservation, Pool};
use stria_runtime::TcpStream;
use stria_s3::{ErrorCode, Op, S3Error, State};
use stria_store::StoreError;

use self::{object::update_encryption::update_object_encryption, site_proxy::ProxiedRequest};
use crate::{
    auth::{
        self,
        admission::{admit, assign_client},
        request::Request,
    },
    conn::{
        ConnectionInput, ForwardedClient, Handler, Outcome,
        body::Body,
        body_of, early_response,
        error_map::store_error,
        failure::Failure,
        reply::{Reply, ReplyTo},
    },
    context::CoreState,
};

/// An upload id as clients see it: 32 hex digits.
fn print_upload_id(id: UploadId) -> String {
    const_hex::encode(id.0.to_be_bytes())
}

pub use object::object_meta::{stored_class, wire_class};

/// Handles a request to the management API.
pub type ManagementApi = for<'a> fn(
    &'a Rc<CoreState>,
    &'a mut ConnectionInput,
    &'a Head,
    &'a ReplyTo<'a>,
) -> LocalBoxFuture<'a, Outcome>;

/// The handler of the S3 port.
#[derive(Clone, Copy)]
pub struct S3Handler {
    /// The management API, which belongs to a higher layer.
    pub management_api: ManagementApi,
}

impl S3Handler {
    /// Serves a connection on the least loaded core, unless there are too many. Once this core is
    /// stopping, it serves only health checks on new connections, and does not wait for those.
    ///
    /// This function is neither generic nor inlined, so the request path is compiled in this crate
    /// alone.
    #[inline(never)]
    pub fn accept(self, state: &Rc<CoreState>, stream: TcpStream, forwarded: Option<ForwardedClient>) {
        crate::conn::balance::admit(self, state, stream, forwarded);
    }
}

impl Handler for S3Handler {
    fn is_health_check(state: &CoreState, head: &Head) -> bool {
        health::is_health_check(state, head)
    }

    fn is_served_without_lease(state: &CoreState, head: &Head) -> bool {
        // Commands find the admin port through this route, also when the server has no quorum.
        Hello::PATHS.iter().any(|path| path.as_bytes() == head.path()) && !health::is_key(state, head)
    }

    async fn handle(
        self,
        state: &Rc<CoreState>,
        input: &mut ConnectionInput,
        head: &Head,
        to: &ReplyTo<'_>,
        operation: &mut Option<Op>,
    ) -> Outcome {
        if head.path().starts_with(b"/-/v1/") && !health::is_key(state, head) {
            *operation = Some(Op::QueryApi);
            return (self.management_api)(state, input, head, to).await;
        }
        handle(state, input, head, to, operation).await
    }
}

/// Handles one request and returns its response, which the caller sends.
async fn handle(
    state: &Rc<CoreState>,
    input: &mut ConnectionInput,
    head: &Head,
    to: &ReplyTo<'_>,
    operation: &mut Option<Op>,
) -> Outcome {
    if let Some(bucket) = stria_s3::website_bucket(head, &state.shared.route) {
        // The visit is boxed, so that the future of an API request does not contain the state of a
        // website visit.
        return Box::pin(bucket::website::handle(state, input, head, to, operation, bucket)).await;
    }
    if let Some(reply) = health::of_request(state, head, to) {
        let done = body_of(state, input, head, None).drain().await;
        return Outcome::Reply(reply, done);
    }
    if let Some(path) = locks::path_of(state, head) {
        return Box::pin(locks::handle(state, input, (head, path), to, operation)).await;
    }
    if ledger::is_call(state, head) {
        return Box::pin(ledger::handle(state, input, head, to, operation)).await;
    }
    if iam::minio_admin::is_call(state, head) {
        return Box::pin(iam::minio_admin::handle(state, input, head, to, operation)).await;
    }
    if !head.contains(site_proxy::CALLER) {
        return handle_s3(state, input, (head, None), to, operation).await;
    }
    match ProxiedRequest::admit(state, head).map(Box::new) {
        Ok(proxied) => {
            Box::pin(handle_s3(state, input, (&proxied.head, Some(&proxied)), to, operation)).await
        }
        Err(error) => refused(&mut body_of(state, input, head, None), error.into()).await,
    }
}

/// Handles a request of the S3, IAM or STS API. `proxied` is set if another site has passed it on.
async fn handle_s3(
    state: &Rc<CoreState>,
    input: &mut ConnectionInput,
    (sent, proxied): (&Head, Option<&ProxiedRequest>),
    to: &ReplyTo<'_>,
    operation: &mut Option<Op>,
) -> Outcome {
    let whole = stria_s3::presigned::with_parameters(sent);
    let head = whole.as_ref().ok().and_then(Option::as_ref).unwrap_or(sent);
    let checked = whole.as_ref().map_err(Clone::clone).and(iam::minio_admin::check_supported(state, head));
    let route = match checked.and_then(|()| stria_s3::route(head, &state.shared.route)) {
        Ok(route) => route,
        Err(error) => return refused(&mut body_of(state, input, head, None), error.into()).await,
    };
    *operation = Some(route.op());
    // The first site has charged an anonymous client, except for a form, which it does not read.
    if proxied.is_some() && route.op() != Op::PostObject {
        to.set_authenticated();
    }
    to.note(|subject| subject.names(&route));
    state.counters.hot_spots.note_key(state.env.runtime().now_ns(), &route);
    let (bucket, as_of) = route.bucket.as_deref().and_then(|name| snapshot::resolve(state, name)).unzip();
    to.set_cors(bucket::cors::of_request(state, bucket.as_deref(), head));
    let identities = state.identities_with(token_of(sent).as_deref());
    state.env.stopwatch().enter(Phase::Auth);
    let refusal = |failure| bucket::head_bucket::with_region(failure, &route, bucket.as_deref());
    let authenticated =
        auth::authenticate(state, &identities, sent, &route).and_then(|(signer, payload, aws)| {
            Ok((proxied.map_or(Ok(signer), |proxied| proxied.signer(&identities))?, payload, aws))
        });
    let (signer, payload, aws) = match authenticated {
        Ok(admitted) => admitted,
        Err(error) => return refused(&mut body_of(state, input, head, None), refusal(error.into())).await,
    };
    let budget = &Budget::default();
    let anonymous = Request::anonymous(state, input, (head, &route), to, &identities, budget);
    let (peer, tls_version) =
        proxied.map_or((anonymous.peer, anonymous.tls_version), ProxiedRequest::connection);
    let mut body = body_of(state, input, head, aws);
    let admitted = match (signer, route.op()) {
        (None, Op::QueryApi | Op::PostObject) => assign_client(state, None, Some(to)).map(|()| None),
        _ => admit(state, signer, Some(to), Some(&mut body)).await,
    };
    let signer = match admitted {
        Ok(signer) => signer,
        Err(error) => return refused(&mut body, refusal(error.into())).await,
    };
    let proxied_signature = proxied.and_then(ProxiedRequest::signature);
    let request = Request {
        payload,
        signer,
        named_bucket: bucket.as_ref(),
        as_of: as_of.flatten(),
        peer,
        tls_version,
        proxied_signature,
        ..anonymous
    };
    match dispatch(&request, &mut body, proxied.is_some()).await {
        Ok(mut reply) => {
            reply.held = reply.held.or_else(|| body.take_held());
            let done = body.drain().await;
            Outcome::Reply(reply, done)
        }
        Err(Failure::Error(error)) if snapshot::is_lack_of_space(&error) => {
            let error = Box::pin(snapshot::explain_lack_of_space(&request, error)).await;
            refused(&mut body, error.into()).await
        }
        Err(failure) => refused(&mut body, refusal(failure)).await,
    }
}

/// Ends a request with an error. The connection can carry another request when the unread rest of
/// the body is small enough to be dropped; otherwise it closes.
async fn refused(body: &mut Body<'_>, failure: Failure) -> Outcome {
    match failure {
        Failure::Gone => Outcome::Failed(Failure::Gone),
        Failure::Error(error) if body.drain().await => Outcome::FailedKeepAlive(error),
        failure => Outcome::Failed(failure),
    }
}

/// Lets writes wait after a start until every shard has read its index, because only then free
/// space is known. Reads are served at once.
async fn wait_for_index(request: &Request<'_>) -> Result<(), Failure> {
    /// Maximum wait for the index, in nanoseconds: shorter than the time after which common clients
    /// give up.
    const NS_MAX: u64 = 30_000_000_000;
    let is_read = matches!(request.head.method(), Method::Get | Method::Head);
    if is_read
        || request.state.shared.are_all_cores_writable()
        || request.state.wait_until_writable(NS_MAX).await
    {
        return Ok(());
    }
    Err(store_error(&StoreError::Starting).into())
}

/// Refuses a change under `stria cluster hold --writes`, before its body is stored. The primaries
/// and the metadata refuse those that have passed this point, or that take another way.
fn check_not_held(request: &Request<'_>) -> Result<(), S3Error> {
    let is_refused = request.state.snapshot.borrow().cluster.hold.is_some_and(|hold| hold.pauses_writes)
        && !matches!(request.head.method(), Method::Get | Method::Head | Method::Options)
        && !matches!(request.route.op(), Op::SelectObjectContent | Op::QueryApi);
    if is_refused {
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, stria_meta::MetaError::Held.to_string()));
    }
    Ok(())
}

async fn dispatch(request: &Request<'_>, body: &mut Body<'_>, is_proxied: bool) -> Result<Reply, Failure> {
    // Authorize before validating, so that error messages reveal nothing to unauthorized callers.
    snapshot::check_operation(request)?;
    auth::authorize(request)?;
    request.state.env.stopwatch().enter(Phase::Work);
    stria_s3::minio::check_headers(request.head, request.route.op())?;
    // The first site has checked the parameters, and has removed those that mark a presigned URL.
    if !is_proxied {
        stria_s3::parameters::check(request.head, request.route)?;
    }
    // Snapshots are local to their site.
    if request.state.snapshot.borrow().services.sites.is_some()
        && request.as_of.is_none()
        && let Some(reply) = Box::pin(site_proxy::route(request, body)).await?
    {
        return Ok(reply);
    }
    check_not_held(request)?;
    explain::begin(request);
    wait_for_index(request).await?;
    let held = reserve_listing_memory(request).await?;
    refuse_write_while_resharding(request)?;
    if let Some(view) = request.named_bucket.and_then(|it| ledger::LedgerView::of(request.state, it)) {
        Box::pin(ledger::check_s3_operation(request, view)).await?;
    }
    let pgs_at_all = write_all::begin(request)?;
    let mut reply = match run(request, body).await {
        Err(failure) if request.state.shared.services.config.proxies_misses && request.as_of.is_none() => {
            return Box::pin(site_proxy::retry_miss(request, body, failure)).await;
        }
        result => result?,
    };
    if !pgs_at_all.is_empty() {
        Box::pin(write_all::finish(request, pgs_at_all, &mut reply)).await?;
    }
    site_proxy::check_not_leaving(request)?;
    receipt::add(request, &mut reply);
    site_proxy::add_headers(request, &mut reply);
    confirm_payer(request, &mut reply);
    reply.held = reply.held.or(held);
    Ok(reply)
}

/// Tells a caller who has agreed to pay that the bucket is a Requester Pays bucket. A response that
/// was streamed has no head left to add to.
fn confirm_payer(request: &Request<'_>, reply: &mut Reply) {
    if is_charged(request) && !reply.head.is_empty() {
        reply.add_lines(b"x-amz-request-charged: requester\r\n");
    }
}

fn is_charged(request: &Request<'_>) -> bool {
    request.named_bucket.is_some_and(|bucket| bucket.settings.requester_pays && !request.owns(bucket))
        && request.head.contains("x-amz-request-payer")
}

/// Awaits the slow step of a copy or a completion, and responds early if it takes long. `fields`
/// adds the header lines that do not depend on that step.
async fn keep_alive<F: Future>(
    request: &Request<'_>,
    body: &mut Body<'_>,
    fields: impl FnOnce(&mut response::Head<'_>),
    work: Pin<&mut F>,
) -> F::Output {
    // A version's id is the timestamp of its commit, so an early head lacks it. Such a request
    // therefore waits longer, but less than the 30 s after which the first SDKs give up.
    let is_versioned = request.named_bucket.is_some_and(|it| it.settings.versioning == Versioning::Enabled);
    let delay_s = if is_versioned && request.route.op() != Op::UploadPartCopy { 20 } else { 5 };
    let known = |out: &mut response::Head<'_>| {
        fields(out);
        if is_charged(request) {
            out.constant("x-amz-request-charged", "requester");
        }
    };
    early_response::keep_alive(request.to, body, delay_s * 1_000_000_000, known, work).await
}

/// Refuses a write before its body is read, because the engine would refuse it afterwards.
fn refuse_write_while_resharding(request: &Request<'_>) -> Result<(), Failure> {
    let reshard = request.named_bucket.and_then(|bucket| bucket.reshard.as_ref());
    let is_paused = reshard.is_some_and(|reshard| reshard.phase != stria_base::reshard::ReshardPhase::Idle);
    match is_paused && receipt::written_keys(request.route.op()).is_some() {
        true => Err(stria_engine::EngineError::Resharding.into()),
        false => Ok(()),
    }
}

/// Reserves memory for a listing before it is built, because a client could request many listings
/// and read none of them. Returns `None` for other operations, and for those that use
/// [`bucket::listing::Listing`].
async fn reserve_listing_memory(request: &Request<'_>) -> Result<Option<MemoryReservation>, Failure> {
    /// Memory that is reserved for a listing, in bytes. Most listings are shorter; the rest of a
    /// longer one is counted when it is sent.
    const BYTES: u64 = 256 << 10;
    if !matches!(request.route.op(), Op::ListBuckets | Op::ListParts | Op::ListChanges) {
        return Ok(None);
    }
    let (state, client) = (request.state, request.to.holder);
    let held = state.shares.take(&state.env, client, Pool::Bodies, BYTES, false).await;
    held.map(Some).ok_or_else(|| ErrorCode::SlowDown.into())
}

fn not_implemented(op: Op) -> Failure {
    let message = "This operation is not implemented by this server yet.";
    S3Error::new(ErrorCode::NotImplemented, message).with("Operation", op.name().as_bytes()).into()
}

async fn run(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    if request.route.op() == Op::QueryApi {
        return iam::query_api::query_api(request, body).await;
    }
    match request.route.operation.state {
        State::Implemented => {}
        State::UnsetError(_) | State::UnsetDocument(..) => {
            return match stria_s3::config::of_op(request.route.op()) {
                Some((kind, action)) => {
                    bucket::bucket_config::bucket_config(request, body, kind, action).await
                }
                None => bucket::default_config::unset(request).await,
            };
        }
        State::NotYet => return Err(not_implemented(request.route.op())),
    }
    match request.route.op() {
        Op::GetObject | Op::HeadObject => object::get_object::get_object(request).await,
        Op::PutObject => object::put_object::put_object(request, body).await,
        Op::DeleteObject => object::delete_object::delete_object(request).await,
        Op::ListObjectsV2 => bucket::list_objects::list_objects_v2(request).await,
        Op::ListObjects => bucket::list_objects::list_objects(request).await,
        Op::UploadPart => multipart::upload_part::upload_part(request, body).await,
        Op::CreateMultipartUpload => {
            multipart::create_multipart_upload::create_multipart_upload(request).await
        }
        Op::CompleteMultipartUpload => {
            multipart::complete_multipart_upload::complete_multipart_upload(request, body).await
        }
        Op::AbortMultipartUpload => multipart::abort_multipart_upload::abort_multipart_upload(request).await,
        Op::CopyObject => object::copy_object::copy_object(request, body).await,
        Op::UploadPartCopy => multipart::upload_part_copy::upload_part_copy(request, body).await,
        Op::WriteBatch => Box::pin(object::write_batch::write_batch(request, body)).await,
        Op::DeleteObjects => object::delete_objects::delete_objects(request, body).await,
        Op::ListParts => multipart::list_parts::list_parts(request).await,
        Op::ListMultipartUploads => multipart::list_multipart_uploads::list_multipart_uploads(request).await,
        Op::ListBuckets => bucket::list_buckets::list_buckets(request),
        Op::HeadBucket => bucket::head_bucket::head_bucket(request),
        Op::GetBucketLocation => bucket::get_bucket_location::get_bucket_location(request),
        Op::CreateBucket => bucket::create_bucket::create_bucket(request, body).await,
        Op::ListObjectVersions => object::versions::list_object_versions(request).await,
        Op::GetObjectAttributes => object::get_object_attributes::get_object_attributes(request).await,
        Op::GetBucketPolicy | Op::PutBucketPolicy | Op::DeleteBucketPolicy | Op::GetBucketPolicyStatus => {
            bucket::bucket_policy::bucket_policy(request, body).await
        }
        Op::GetBucketAcl | Op::GetObjectAcl => acl::get_acl(request).await,
        Op::PutBucketAcl | Op::PutObjectAcl => acl::put_acl(request, body).await,
        Op::SelectObjectContent => Box::pin(object::select::select_object_content(request, body)).await,
        Op::RestoreObject => Box::pin(object::restore_object::restore_object(request, body)).await,
        Op::UpdateObjectEncryption => Box::pin(update_object_encryption(request, body)).await,
        Op::PostObject => object::post_object::post_object(request, body).await,
        Op::GetObjectRetention | Op::GetObjectLegalHold => object::object_lock::get(request).await,
        Op::PutObjectRetention | Op::PutObjectLegalHold => object::object_lock::put(request, body).await,
        Op::GetObjectTagging => object::object_tagging::get_object_tagging(request).await,
        Op::PutObjectTagging => object::object_tagging::put_object_tagging(request, body).await,
        Op::DeleteObjectTagging => object::object_tagging::delete_object_tagging(request).await,
        Op::PreflightService | Op::PreflightBucket | Op::PreflightObject => bucket::cors::preflight(request),
        Op::ListTagsForResource | Op::TagResource | Op::UntagResource => {
            Box::pin(bucket::resource_tags::resource_tags(request, body)).await
        }
        Op::ListenBucketNotification => Box::pin(events::watch::watch(request, body)).await,
        Op::ListenNotification => Box::pin(events::watch_buckets::watch_buckets(request, body)).await,
        Op::ListChanges => Box::pin(events::changes::list_changes(request)).await,
        Op::DeleteBucket => bucket::delete_bucket::delete_bucket(request).await,
        other => match stria_s3::config::of_op(other) {
            Some((kind, action)) => bucket::bucket_config::bucket_config(request, body, kind, action).await,
            None => Err(not_implemented(other)),
        },
    }
}
