//! The `/drives` routes, and the requests with which they reach the manager of the drives.

use axum::{
    http::{StatusCode, Uri},
    response::Response,
};
use stria_api::{
    drives::{DriveCondition, LocalDriveStatus},
    routes::ListDrives,
};
use stria_base::{Credentials, SpaceUsage};
use stria_datadir::drives::DriveSpec;
use stria_gateway::telemetry::metrics::{CoreReport, shards};
use stria_http::Query;
use stria_placement::{DriveId, DriveName};
use tokio::sync::{mpsc, oneshot};

use super::{AdminState, PortSettings, reply, text};

pub(super) const RECOVERY_HINT: &str = "\
    hint: name every drive with --drive, and bring back the drives and hosts that are down\n\
    hint: `stria cluster read-only on` serves reads meanwhile\n\
    hint: if one drive of a mirror is lost, run `stria drive replace` or `remove`\n\
    hint: if too many drives are permanently lost, stop the server and run `stria cluster recover` with its options\n\
    hint: if the drives were restored from copies, start every host with --from-copies and run `stria cluster recover --from-copies`";

/// A change of the drives of a host.
#[derive(Clone, Copy, Debug)]
pub enum DriveChange {
    /// Formats an empty drive and adds it to the cluster.
    Add,
    /// Moves the data of a drive to the other drives.
    Remove,
    /// Formats an empty drive that takes the place of a failed one.
    Replace,
}

/// A request to the manager of the drives.
pub enum DriveRequest {
    /// Asks for the drives as the host alone knows them.
    LocalStatus(oneshot::Sender<Vec<LocalDriveStatus>>),
    /// Asks for the drives with their state in the cluster.
    List(oneshot::Sender<Vec<LocalDriveStatus>>),
    /// Asks for the root credentials, before any drive serves.
    RootCredentials(oneshot::Sender<Option<Credentials>>),
    /// Plans a recovery from copies.
    RecoverFromCopies {
        /// The ids or names of the drives to give up.
        lost: Vec<String>,
        /// Whether to carry out the plan.
        commits: bool,
        /// Receives the plan, or the refusal.
        reply: oneshot::Sender<Result<stria_api::recovery::CopiesReport, String>>,
    },
    /// Plans to continue without the other host of a pair.
    LeavePair {
        /// The drives of that host, unless the operator has named none.
        lost: Vec<DriveId>,
        /// Whether to carry out the plan.
        commits: bool,
        /// Receives the plan, or the refusal.
        reply: oneshot::Sender<Result<stria_api::recovery::RecoveryReport, String>>,
    },
    /// Changes the drives.
    Change {
        /// The kind of change.
        change: DriveChange,
        /// The host, if the operator has named the drive as `HOST:PATH`.
        host: Option<String>,
        /// The drive that the operator has named.
        drive: Option<DriveSpec>,
        /// The id of the drive that the operator has named.
        drive_id: Option<u16>,
        /// Receives a description of the outcome, or of the refusal.
        reply: oneshot::Sender<Result<String, String>>,
    },
}

/// Sends requests to the manager of the drives.
#[derive(Clone)]
pub struct DriveSender(pub mpsc::Sender<DriveRequest>);

impl DriveSender {
    /// Returns `None` if the manager has ended.
    pub(super) async fn call<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> DriveRequest,
    ) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.0.send(request(reply)).await.ok()?;
        response.await.ok()
    }

    pub(super) async fn local_status(&self) -> Vec<LocalDriveStatus> {
        self.call(DriveRequest::LocalStatus).await.unwrap_or_default()
    }

    pub(super) async fn root_credentials(&self) -> Option<Credentials> {
        self.call(DriveRequest::RootCredentials).await.flatten()
    }

    pub(super) async fn list(&self) -> Vec<LocalDriveStatus> {
        self.call(DriveRequest::List).await.unwrap_or_default()
    }
}

/// The response to a request that needs a drive while none runs.
pub(super) fn none_running() -> Response {
    let message =
        format!("no drive is serving; the log shows what the server is waiting for\n{RECOVERY_HINT}");
    text(StatusCode::SERVICE_UNAVAILABLE, &message)
}

/// Returns a decoded query parameter.
pub(super) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let value = Query::new(uri.query()?.as_bytes()).get(name).ok()??;
    Some(String::from_utf8_lossy(&value).into_owned())
}

/// Returns the drives of a serving host, without asking any other host.
pub(super) async fn local_status(state: &AdminState, reports: &[CoreReport]) -> Vec<LocalDriveStatus> {
    let mut drives = state.settings.drives.local_status().await;
    // A standalone drive sends no heartbeats, and keeps running with whatever it has left.
    if let (true, [drive]) = (state.settings.is_standalone, &mut drives[..]) {
        let space = shards(reports).fold(SpaceUsage::default(), |sum, shard| sum + shard.space);
        drive.pgs = Some(state.info.pg_count.into());
        drive.used_bytes = Some(space.used_bytes);
        drive.used_percent = Some(space.percent());
        drive.available_bytes = Some(space.available_bytes);
        let problems = [
            ("a log has failed", shards(reports).any(|shard| shard.store.failed)),
            ("a volume is missing", shards(reports).any(|shard| shard.store.absent)),
            ("its metadata database is lost", state.is_metadata_lost()),
        ];
        if let Some((problem, _)) = problems.into_iter().find(|(_, applies)| *applies) {
            drive.state = DriveCondition::Failed;
            drive.problem = Some(problem.to_owned());
        }
    }
    drives
}

/// `GET /drives`
pub(super) async fn list(settings: &PortSettings, state: Option<&AdminState>) -> Response {
    let drives = match state.filter(|_| settings.is_standalone) {
        Some(state) => local_status(state, &state.queries.reports().await).await,
        None => settings.drives.list().await,
    };
    reply::<ListDrives>(StatusCode::OK, &drives)
}

/// `POST /drives/add|remove|replace?drives=[HOST:]PATH[=DEVICE]&node=ID`
pub(super) async fn change(settings: &PortSettings, change: DriveChange, uri: &Uri) -> Response {
    let parse = |spec: &str| {
        spec.parse::<DriveSpec>()
            .ok()
            .filter(|_| spec.starts_with('/') || spec.starts_with(stria_nvme::spdk::PREFIX))
            .ok_or(())
    };
    let named = parameter(uri, "drives").unwrap_or_default();
    let (host, spec) = DriveName::split_host(&named);
    let host = host.map(str::to_owned);
    let drive = Some(spec).filter(|spec| !spec.is_empty()).map(parse).transpose();
    let (Ok(drive), Ok(drive_id)) = (drive, parameter(uri, "node").map(|id| id.parse()).transpose()) else {
        return text(
            StatusCode::BAD_REQUEST,
            "expected ?drives=[HOST:]PATH[=DEVICE]&node=ID, with absolute paths",
        );
    };
    match settings.drives.call(|reply| DriveRequest::Change { change, host, drive, drive_id, reply }).await {
        Some(Ok(message)) => text(StatusCode::ACCEPTED, &message),
        Some(Err(refusal)) => text(StatusCode::CONFLICT, &refusal),
        None => none_running(),
    }
}
