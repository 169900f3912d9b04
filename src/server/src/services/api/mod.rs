//! The management API below `/-/v1/` on the S3 port (docs/reference/services-api.md).
//!
//! Requests are signed like those of S3, by a user or by another site, or have a user's bearer
//! token. Bodies and errors are JSON.

mod backup;
mod kms;
mod link;
mod queues;
mod remotes;
mod replica;
mod restore;
mod sites;
mod tiers;

use std::{rc::Rc, sync::Arc};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use stria_gateway::{
    auth,
    auth::{Target, request::Request, required_access, services::authenticate_site},
    conn::{
        ConnectionInput, Outcome,
        body::Body,
        body_of,
        failure::Failure,
        rate_limit,
        reply::{Reply, ReplyTo},
    },
    context::CoreState,
    handlers::{ledger, object::store_body::check_signed},
    identity::sessions::token_of,
};
use stria_http::{
    Head, Method, Query,
    percent::{Plus, decode},
};
use stria_iam::Budget;
use stria_meta::{Bucket, services::ServiceError};
use stria_placement::Feature;
use stria_s3::{ErrorCode, Op, Route, S3Error};

/// The largest body of a user's request, which may contain certificates.
const SETTINGS_BYTES_MAX: usize = 64 << 10;

pub(super) async fn handle(
    state: &Rc<CoreState>,
    input: &mut ConnectionInput,
    head: &Head,
    path: &[u8],
    to: &ReplyTo<'_>,
) -> Outcome {
    let budget = &Budget::default();
    let (identities, query) = (&state.identities_with(token_of(head).as_deref()), Query::new(head.query()));
    let route = &Route { operation: Op::QueryApi.row(), bucket: None, key: None, query, virtual_host: false };
    let request = Request::anonymous(state, input, (head, route), to, identities, budget);
    let mut body = body_of(state, input, head, None);
    let reply = match authenticate_and_run(request, path, &mut body).await {
        Ok(reply) => reply,
        Err(Failure::Gone) => return Outcome::Failed(Failure::Gone),
        Err(Failure::Error(error)) => ledger::error_reply(to, &error),
    };
    Outcome::Reply(reply, body.drain().await)
}

async fn authenticate_and_run(
    request: Request<'_>,
    path: &[u8],
    body: &mut Body<'_>,
) -> Result<Reply, Failure> {
    let Request { state, head, to, identities, .. } = request;
    let path = decode(path, Plus::Literal).ok().and_then(|path| String::from_utf8(path.into_owned()).ok());
    let path = &*path.ok_or(ErrorCode::InvalidURI)?;
    // The audit log has the changes that users make, and not the traffic between stores.
    let is_traffic =
        ["replica/", "site/poll", "site/state", "site/empty"].iter().any(|it| path.starts_with(it));
    let action = format!("{} /-/v1/{path}", String::from_utf8_lossy(head.method_bytes()));
    to.note(|subject| subject.calls(&action, &Query::new(b""), is_traffic || head.method() == Method::Get));
    let is_supported = state.snapshot.borrow().cluster.allows(Feature::Services);
    if path == "hello" && is_supported {
        return Ok(to.json(200, &json!({ "product": "stria", "protocol": 1 })));
    }
    let site = authenticate_site(state, head)?;
    let (signer, payload) = match &site {
        Some(site) => (None, site.payload),
        None if path == "hello" => (None, request.payload),
        None => match auth::bearer::authenticate(state, identities, head, request.peer)? {
            None => auth::authenticate_api_call(state, identities, head, "s3")
                .map(|(signer, verified)| (Some(signer), verified.payload))?,
            bearer => (bearer, request.payload),
        },
    };
    signer.iter().for_each(|signer| to.note(|subject| subject.signed_by(signer)));
    rate_limit::enforce(state, signer, body).await?;
    if !is_supported {
        return Err(
            S3Error::new(ErrorCode::ServiceUnavailable, ServiceError::NotSupported.to_string()).into()
        );
    }
    if payload.is_streaming() {
        return Err(
            S3Error::new(ErrorCode::NotImplemented, "This API does not take aws-chunked bodies.").into()
        );
    }
    if !state.wait_until_writable(30_000_000_000).await {
        return Err(ErrorCode::SlowDown.into());
    }
    let request = &Request { signer, payload, ..request };
    if let (["backup", route @ ..], None) = (&path.split('/').collect::<Vec<_>>()[..], &site) {
        return backup::run(request, route, body).await;
    }
    let document = match (path.strip_prefix("replica/").and_then(|rest| rest.split_once('/')), site) {
        (Some(object), site) if head.method() == Method::Put => {
            replica::put(request, object, site, body).await
        }
        (_, Some(site)) => link::run(request, path, &site, body).await,
        (_, None) => run(request, path, body).await,
    };
    Ok(to.json(200, &document?))
}

/// Runs the request of a user.
async fn run(request: &Request<'_>, path: &str, body: &mut Body<'_>) -> Result<Value, Failure> {
    use Method::{Delete, Get, Post, Put};
    match (request.head.method(), &path.split('/').collect::<Vec<_>>()[..]) {
        (Get, ["remotes"]) => remotes::list(request).await,
        (Put, ["remotes", name]) => remotes::put(request, name, body).await,
        (Delete, ["remotes", name]) => remotes::remove(request, name).await,
        (Post, ["remotes", name, "test"]) => remotes::test(request, name).await,
        (Post, ["remotes", name, verb @ ("pause" | "resume")]) => {
            remotes::pause(request, name, *verb == "pause").await
        }
        (Get, ["queues"]) => queues::list(request).await,
        (Get | Post | Delete, ["queues", bucket, name, "failed"]) => {
            queues::failed(request, bucket, name).await
        }
        (Put | Delete, ["changes", bucket]) => queues::set_change_feed(request, bucket, body).await,
        (Post, ["replication", bucket, "resync"]) => queues::resync(request, bucket).await,
        (Post, ["inventory", bucket, id, "run"]) => queues::run_inventory(request, bucket, id).await,
        (Get, ["conflicts", bucket]) => sites::conflicts(request, bucket).await,
        (_, ["restore", backup, route @ ..]) => restore::run(request, backup, route, body).await,
        (_, ["kms", route @ ..]) => kms::run(request, route, body).await,
        (_, route @ ["tiers" | "tiering", ..]) => tiers::run(request, route, body).await,
        (_, ["sites" | "site", ..]) => sites::run(request, path, body).await,
        _ => Err(no_such_route()),
    }
}

fn no_such_route() -> Failure {
    S3Error::new(ErrorCode::MethodNotAllowed, "The management API has no such operation.").into()
}

/// Reads a JSON body of up to `bytes_max` bytes.
async fn read_json<T: DeserializeOwned>(
    request: &Request<'_>,
    body: &mut Body<'_>,
    bytes_max: usize,
) -> Result<T, Failure> {
    let text = body.read_all(bytes_max, ErrorCode::MaxMessageLengthExceeded).await?;
    check_signed(request.payload, &text)?;
    let invalid =
        |error| S3Error::new(ErrorCode::InvalidArgument, format!("The request body is invalid: {error}."));
    Ok(serde_json::from_slice(&text).map_err(invalid)?)
}

fn is_forced(request: &Request<'_>) -> bool {
    matches!(request.route.query.get_raw("force"), Some(b"" | b"true"))
}

/// Returns a bucket on which the caller has the access that the S3 operation `op` needs.
fn authorized_bucket(request: &Request<'_>, name: &str, op: Op) -> Result<Arc<Bucket>, S3Error> {
    let bucket = request.bucket_named(name)?;
    auth::check(request, &bucket, required_access::of(op), &Target::BUCKET)?;
    Ok(bucket)
}
