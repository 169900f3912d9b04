//! Serves the requests that the data cores send to the control thread.
//!
//! A metadata change is durable before any core sees it. It is acknowledged only after every core
//! has seen it, so a client's next request observes it on any core. The thread runs tokio, never
//! waits for a drive, and talks to the data cores through bounded queues.

mod access_turns;
mod changes;
mod logins;
mod pg_reports;
pub(super) mod signals;

use std::rc::Rc;

use stria_gateway::{
    context::control::{ControlRequest, ServerStats},
    telemetry::process,
};
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
};

pub(super) use self::changes::{MetadataWriter, SnapshotPublisher};
use self::{logins::Logins, pg_reports::PendingReports};
use super::Host;
use crate::{admin::locks::execute_for_core, task};

/// Maximum number of metadata changes in flight. At this limit, the control thread stops reading
/// requests from the cores.
const CHANGES_MAX: usize = 64;

/// Ensures that only one blocking task from the data cores runs at a time.
static BLOCKING_TASK_LOCK: Semaphore = Semaphore::const_new(1);

/// Serves the cores' requests until the process ends.
pub(super) async fn serve_requests(host: Rc<Host>, mut requests: mpsc::Receiver<ControlRequest>) {
    let (logins, mut in_flight) = (Logins::new(&host.config.logins), JoinSet::new());
    task::spawn_local(logins.clone().keep_in_sync(host.clone()));
    let reports = PendingReports::default();
    let mut proposing = std::pin::pin!(reports.run(async |batch, sync| {
        if let Some(writer) = host.writer() {
            tokio::join!(writer.apply_pg_reports(batch), writer.apply_sync_report(sync));
        }
    }));
    loop {
        tokio::select! {
            Some(request) = requests.recv(), if in_flight.len() < CHANGES_MAX => dispatch(&host, &mut in_flight, &logins, &reports, request),
            Some(_) = in_flight.join_next() => {}
            never = &mut proposing => match never {},
        }
    }
}

/// Starts handling a request from a core. One that needs a drive while none runs is dropped, which
/// yields a 503.
fn dispatch(
    host: &Host,
    in_flight: &mut JoinSet<()>,
    logins: &std::sync::Arc<Logins>,
    reports: &PendingReports,
    request: ControlRequest,
) {
    match request {
        ControlRequest::Change { command, reply } => {
            let Some(writer) = host.writer() else { return };
            let limits = *host.metadata_limits.borrow();
            in_flight
                .spawn_local(async move { drop(reply.send(writer.commit_within(limits, command).await)) });
        }
        ControlRequest::Propagate(reply) => {
            let Some(writer) = host.writer() else { return };
            in_flight.spawn_local(async move { drop(reply.send(writer.propagate().await)) });
        }
        ControlRequest::TakeAccessTurn(bucket, signer, reply) => {
            let Some(writer) = host.writer() else { return };
            task::spawn(access_turns::grant(bucket, signer, access_turns::rivals(&writer.snapshot()), reply));
        }
        ControlRequest::Progress(pgs) => reports.add(pgs),
        ControlRequest::ReportSync(report) => reports.add_sync_report(report),
        ControlRequest::Verify { client, provider, reachable, token, reply } => {
            let verifier = logins.verifier.clone();
            task::spawn(async move {
                let _ = reply.send(Ok(verifier.verify(client, &provider, reachable, &token).await));
            });
        }
        ControlRequest::CheckPassword { client, name, password, reply } => {
            let logins = logins.clone();
            task::spawn(async move {
                let Some(directory) = &logins.directory else { return };
                let _ = reply.send(Ok(directory.log_in(client, &name, &password).await));
            });
        }
        ControlRequest::FindEntry(query, reply) => {
            let logins = logins.clone();
            task::spawn(async move { drop(reply.send(Ok(logins.find_entry(&query).await))) });
        }
        ControlRequest::RedeemCode { client, grant, reply } => {
            let logins = logins.clone();
            task::spawn(async move { logins.redeem(client, grant).await.map(|token| reply.send(Ok(token))) });
        }
        ControlRequest::RunBlocking(work) => {
            task::spawn(async {
                let _permit = BLOCKING_TASK_LOCK.acquire().await;
                // If the task panics, the requester sees its reply channel close.
                let _ = tokio::task::spawn_blocking(work).await;
            });
        }
        ControlRequest::SelectWorker(request) => drop(task::spawn(request.supervise())),
        ControlRequest::Lock { request, reply } => {
            let Some(writer) = host.writer() else { return };
            let cluster = writer.drive.cluster.clone();
            task::spawn(async move { drop(reply.send(execute_for_core(&request, cluster.as_ref()).await)) });
        }
        ControlRequest::ServerStats(reply) => {
            let cores = host.cores().handle.clone();
            task::spawn(async move {
                let (reports, buckets) = (cores.reports().await, cores.buckets().await);
                let uptime_s = process::uptime_s().unwrap_or_default();
                let _ = reply.send(Ok(ServerStats { cores: reports, buckets, uptime_s }));
            });
        }
    }
}
