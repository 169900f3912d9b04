//! The management API below `/-/v1/` on the S3 port (docs/reference/services-api.md).
//!
//! Requests are admitted by their row in [`stria_api::routes`], so the handlers check
//! only what depends on the stored state or on the body. Bodies and errors are JSON.

mod backup;
mod backup_snapshot;
mod bucket_replication;
mod diff;
mod history;
mod kms;
mod lifecycle;
mod link;
mod queues;
mod remotes;
mod restore;
mod restore_into;
mod revert;
mod site_removal;
mod sites;
mod tiers;
mod undo;

use std::rc::Rc;

use serde::{Serialize, de::DeserializeOwned};
use stria_api::{
    routes::{self, Call, Done, Endpoint, PathParameters, Port},
    server::Greeting,
};
use stria_gateway::{
    auth::{admission::admit_route, request::Request, services::PeerSite},
    conn::{
        ConnectionInput, Outcome,
        body::Body,
        body_of,
        failure::Failure,
        reply::{Reply, ReplyTo},
    },
    context::{CoreState, link::MESSAGE_BYTES_MAX},
    handlers::{iam::logins, ledger, object::store_body::read_and_reauthorize},
};
use stria_http::{
    Head, Query,
    percent::{Plus, decode},
};
use stria_iam::Budget;
use stria_identity::sessions::token_of;
use stria_s3::{ErrorCode, Op, Route, S3Error};

/// The largest body of a user's request, which may contain certificates.
const SETTINGS_BYTES_MAX: usize = 64 << 10;

pub(super) async fn handle(
    state: &Rc<CoreState>,
    input: &mut ConnectionInput,
    head: &Head,
    to: &ReplyTo<'_>,
) -> Outcome {
    let budget = &Budget::default();
    let (identities, query) = (&state.identities_with(token_of(head).as_deref()), Query::new(head.query()));
    let route = &Route { operation: Op::QueryApi.row(), bucket: None, key: None, query, virtual_host: false };
    let request = Request::anonymous(state, input, (head, route), to, identities, budget);
    let mut body = body_of(state, input, head, None);
    let reply = match admit_and_run(request, &mut body).await {
        Ok(reply) => reply,
        Err(Failure::Gone) => return Outcome::Failed(Failure::Gone),
        Err(Failure::Error(error)) => ledger::error_reply(to, &error),
    };
    Outcome::Reply(reply, body.drain().await)
}

async fn admit_and_run(request: Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let Request { state, head, .. } = request;
    let path =
        decode(head.path(), Plus::Literal).ok().and_then(|path| String::from_utf8(path.into_owned()).ok());
    let (method, path) = (String::from_utf8_lossy(head.method_bytes()), path.ok_or(ErrorCode::InvalidURI)?);
    let no_route = |_| S3Error::new(ErrorCode::MethodNotAllowed, "The management API has no such operation.");
    let (route, parameters) = routes::find(Port::S3, &method, &path).map_err(no_route)?;
    let name = parameters.optional("bucket");
    let (s3_route, bucket) = (
        Route { bucket: name.map(Into::into), ..request.route.clone() },
        name.and_then(|name| state.bucket(name)),
    );
    let request = Request { route: &s3_route, named_bucket: bucket.as_ref(), ..request };
    let (request, site) = admit_route(request, (route, &parameters), body).await?;
    if request.payload.is_streaming() {
        return Err(
            S3Error::new(ErrorCode::NotImplemented, "This API does not take aws-chunked bodies.").into()
        );
    }
    if route.endpoint != Endpoint::Hello && !state.wait_until_writable(30_000_000_000).await {
        return Err(ErrorCode::SlowDown.into());
    }
    run(&request, (route.endpoint, &parameters), site, body).await
}

/// Matches on an endpoint. A `typed` handler gets the request of its route, which may have its own
/// size limit, and must return its response. A `streamed` one builds its reply.
macro_rules! dispatch {
    (
        $endpoint:ident, $request:ident, $body:ident;
        typed { $($typed:ident $(($input:ident $(, $bytes_max:expr)?))? => $handler:expr,)+ }
        streamed { $($streamed:ident => $streamed_handler:expr,)+ }
    ) => {
        match $endpoint {
            $(Endpoint::$typed => {
                $(
                    let bytes_max = SETTINGS_BYTES_MAX $(.max($bytes_max))?;
                    let $input: <routes::$typed as Call>::Request = read_json($request, $body, bytes_max).await?;
                )?
                respond::<<routes::$typed as Call>::Response>($request, Box::pin($handler).await)
            })+
            $(Endpoint::$streamed => Box::pin($streamed_handler).await,)+
            other => {
                const HANDLED: &[Endpoint] = &[$(Endpoint::$typed,)+ $(Endpoint::$streamed,)+];
                const _: () = assert!(Port::S3.is_covered_by(HANDLED), "a route has no handler");
                unreachable!("{other:?} is a route of the admin port")
            }
        }
    };
}

/// Identifies the process and its store, and tells commands where its admin port is.
fn hello(request: &Request<'_>) -> Greeting {
    let shared = &request.state.shared;
    let (port, tls) = shared.admin_port;
    let snapshot = request.state.snapshot.borrow();
    // The hosts of a cluster agree on its first drive. The operator's account would not do, because
    // other sites and restored stores share it.
    let first_drive = snapshot.cluster.drives.values().next();
    let store =
        stria_base::hash::hash64(0, first_drive.map_or(&shared.host_id, |drive| &drive.store).as_bytes());
    Greeting {
        product: Greeting::PRODUCT.to_owned(),
        protocol: 1,
        process: shared.host_id.to_string(),
        store: Some(format!("{store:016x}")),
        admin_port: port,
        admin_tls: tls,
    }
}

fn respond<T: Serialize>(request: &Request<'_>, outcome: Result<T, Failure>) -> Result<Reply, Failure> {
    Ok(request.to.json(200, &outcome?))
}

/// Runs an admitted request. `site` is set if another site has signed it.
async fn run(
    request: &Request<'_>,
    (endpoint, path): (Endpoint, &PathParameters<'_>),
    site: Option<PeerSite>,
    body: &mut Body<'_>,
) -> Result<Reply, Failure> {
    let (bucket, remote, peer) =
        (|| path.get("bucket"), || path.get("remote"), || site.as_ref().expect("a site was admitted"));
    dispatch! {
        endpoint, request, body;
        typed {
            ListRemotes => remotes::list(request),
            PutRemote(settings) => remotes::put(request, remote(), settings),
            DeleteRemote => remotes::remove(request, remote()),
            TestRemote => remotes::test(request, remote()),
            PauseRemote => remotes::pause(request, remote(), true),
            ResumeRemote => remotes::pause(request, remote(), false),
            ListQueues => queues::list(request),
            ListPending => queues::list_pending(request, bucket(), remote()),
            SkipPending => queues::skip_pending(request, bucket(), remote()),
            ListFailed => queues::list_failed(request, bucket(), remote()),
            RetryFailed => queues::take_failed(request, bucket(), remote(), true),
            PurgeFailed => queues::take_failed(request, bucket(), remote(), false),
            EnableChanges(settings) => queues::set_change_feed(request, Some(settings)),
            DisableChanges => queues::set_change_feed(request, None),
            ResyncBucket => queues::resync(request),
            RunInventory => queues::run_inventory(request, path.get("id")),
            ListConflicts => sites::conflicts(request),
            ListLifecycle => lifecycle::list(request),
            ResumeLifecycle => lifecycle::resume(request, path.optional("bucket")),
            GetSites => sites::status(request.state),
            AddSite(settings) => sites::add(request, path.get("site"), settings),
            RemoveSite => sites::remove(request, path.get("site")),
            PromoteSite => sites::promote(request),
            ResyncSites => sites::resync(request),
            GetBucketPlacement => sites::placement(request, bucket()),
            PlaceBucket(settings) => sites::place(request, bucket(), settings),
            ListTiers => tiers::status(request.state),
            SetTier(settings) => tiers::set(request, path, settings),
            RemoveTier => tiers::with(request, path, async |it| tiers::remove(request, it).await),
            TakeOverTier => tiers::with(request, path, async |it| tiers::take_over(request, it).await),
            RedeemCode(grant) => logins::redeem_code(request, grant),
            PlanUndo => undo::plan(request),
            RevertObject => revert::revert(request, path.get("key")),
            ListHistory => history::list(request),
            SetDefaultWindow(window) => history::set_default_window(request, window),
            GetBucketHistory => history::status(request),
            SetWindow(window) => history::set_window(request, window),
            SetSchedule(schedule) => history::set_schedule(request, schedule),
            PurgeHistory => history::purge(request),
            CreateSnapshot => history::create(request, path.get("name")),
            DeleteSnapshot => history::delete(request, path.get("name")),
            DiffSnapshot => diff::diff(request, path.get("name")),
            RunTiering => tiers::run_now(request, bucket()),
            ListKeys => kms::status(request),
            AddKey(settings) => kms::add(request, path.get("name"), settings),
            RotateKey => kms::rotate(request, path.get("name")),
            Rewrap => kms::rewrap_all(request),
            RemoveKey => kms::remove(request, path.get("name")),
            RetireKey => kms::retire(request, path.get("name"), path.get("id")),
            BeginRestore(operator) => restore::begin(request, path.get("backup"), operator),
            StageMetadata(piece, restore::PIECE_BYTES_MAX) =>
                restore::stage(request, path.get("backup"), path.get("index"), piece),
            RestoreRows => restore::draining_if_full(body, async |body| {
                restore::receive_rows(request, path.get("backup"), path.get("pg"), body).await
            }),
            FinishRestore => restore::finish(request, path.get("backup")),
            JoinMesh(invitation, MESSAGE_BYTES_MAX) => sites::join(request, invitation),
            Hello => async { Ok(hello(request)) },
            DescribeStore => backup::describe(request),
            BeginBackup => backup_snapshot::begin(request),
            RenewBackup => backup_snapshot::renew(request, path.get("id")),
            EndBackup => backup_snapshot::end(request, path.get("id")),
            SealForBackup(asked) => backup::seal(request, true, asked),
            OpenForBackup(asked) => backup::seal(request, false, asked),
            CompareKeys(pairs, backup::REQUEST_BYTES_MAX) => backup::compare_keys(request, pairs),
            ProbeSegments(probes) => backup::probe_segments(request, probes),
            PrepareBucket(asked, restore_into::RECORD_BYTES_MAX) =>
                restore_into::prepare(request, bucket(), asked),
            PlanRestore => restore_into::plan(request, (bucket(), path.get("id")), body),
            RestoreObject => restore::draining_if_full(body, async |body| {
                restore_into::receive_object(request, (bucket(), path.get("id")), body).await
            }),
            PutReplica => bucket_replication::put(request, (bucket(), path.get("key")), site, body),
            DescribeCandidate => async { Ok(sites::candidate(request)) },
            PollSite(known) => link::poll(request, peer(), known),
            FetchSharedState(known) => link::shared_state(request, peer(), known),
            ApplyCommand(command, MESSAGE_BYTES_MAX) => link::apply_command(request, peer(), command),
            CheckEmpty(query) => link::check_empty(request, peer(), query),
            HandOver(_empty) => link::hand_over(request, peer()),
            DrainSite(position) => site_removal::drain(request, peer().name, position),
            FindMissingRemotes(name) => link::find_missing_remotes(request, peer(), name),
        }
        streamed {
            ExportMetadata => backup::export_metadata(request),
            ScanRows => backup::scan_rows(request, path.get("pg"), body),
            ReadObjects => backup::send_objects(request, path.get("pg"), body),
        }
    }
}

/// Commits a change on behalf of the caller.
async fn commit(request: &Request<'_>, command: impl Into<stria_meta::Command>) -> Result<Done, Failure> {
    stria_gateway::handlers::remotes::change(request, command).await?;
    Ok(Done {})
}

/// Reads a JSON body of up to `bytes_max` bytes.
async fn read_json<T: DeserializeOwned>(
    request: &Request<'_>,
    body: &mut Body<'_>,
    bytes_max: usize,
) -> Result<T, Failure> {
    let text = read_and_reauthorize(request, body, bytes_max).await?;
    let invalid =
        |error| S3Error::new(ErrorCode::InvalidArgument, format!("The request body is invalid: {error}."));
    Ok(serde_json::from_slice(&text).map_err(invalid)?)
}

/// Returns a query parameter, if the request has it.
fn parameter(request: &Request<'_>, name: &str) -> Result<Option<String>, S3Error> {
    let value = request.route.query.get(name).map_err(|_| ErrorCode::InvalidURI)?;
    Ok(value
        .map(|value| String::from_utf8(value.into_owned()))
        .transpose()
        .map_err(|_| ErrorCode::InvalidURI)?)
}

/// Returns a query parameter that is a number of seconds, if the request has it.
fn seconds_parameter(request: &Request<'_>, name: &'static str) -> Result<Option<u64>, S3Error> {
    let invalid =
        |text: &str| S3Error::argument("The time must be a number of seconds.", name, text.as_bytes());
    parameter(request, name)?.map(|text| text.parse().map_err(|_| invalid(&text))).transpose()
}

fn is_forced(request: &Request<'_>) -> bool {
    has_flag(request, "force")
}

fn has_flag(request: &Request<'_>, name: &str) -> bool {
    matches!(request.route.query.get_raw(name), Some(b"" | b"true"))
}
