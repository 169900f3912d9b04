//! The routes below `backup/snapshots`, which take, renew and delete the snapshot of a backup.

use stria_api::{
    backup::{BackupRenewal, BegunBackup},
    routes::Done,
};
use stria_base::{PgId, history::SnapshotId};
use stria_engine::keys::RESERVED_BUCKET;
use stria_gateway::{auth::request::Request, conn::failure::Failure, handlers::remotes::refusal};
use stria_meta::{
    MetaError,
    services::{HistoryChange, HistoryError},
};
use stria_s3::{ErrorCode, S3Error};
use stria_services::history::{take_cuts, unavailable_pgs};

use super::commit;
use crate::services::history::{begin_snapshot, propose};

const SUPERSEDED: &str = "a later one has superseded it";

fn parse_id(text: &str) -> Result<SnapshotId, S3Error> {
    text.parse().map(SnapshotId).map_err(|_| ErrorCode::InvalidURI.into())
}

/// The error for an attempt that the client repeats, which takes a new id.
fn try_again(reason: impl std::fmt::Display) -> Failure {
    S3Error::new(ErrorCode::ServiceUnavailable, format!("The snapshot could not be taken: {reason}")).into()
}

/// Takes a snapshot of all PGs that are available.
pub(super) async fn begin(request: &Request<'_>) -> Result<BegunBackup, Failure> {
    let state = request.state;
    let mut pgs = Vec::from_iter((0..state.shared.pg_count).map(PgId));
    // This may wait for failovers, and a pending snapshot would keep all others from beginning.
    let unavailable_pgs = unavailable_pgs(&state.gateway, RESERVED_BUCKET, &pgs).await;
    pgs.retain(|pg| unavailable_pgs.binary_search(pg).is_err());
    let (begun, now_ms) = begin_snapshot(state, HistoryChange::BeginBackup).await?;
    // The state may include later changes.
    let pending = begun.history.backups.last().filter(|it| it.created_ms == now_ms && it.renewals == 0);
    let snapshot = pending.ok_or_else(|| try_again(SUPERSEDED))?.id;
    if let Err(error) = take_cuts(&state.gateway, RESERVED_BUCKET, &pgs, snapshot).await {
        // If this fails too, the snapshot is deleted in the background.
        let _ = propose(state, HistoryChange::EndBackup(snapshot)).await;
        return Err(try_again(error));
    }
    if !try_renew(request, snapshot).await? {
        return Err(try_again(SUPERSEDED));
    }
    Ok(BegunBackup { snapshot, unavailable_pgs })
}

/// Returns false if the snapshot does not exist.
async fn try_renew(request: &Request<'_>, id: SnapshotId) -> Result<bool, Failure> {
    match propose(request.state, HistoryChange::RenewBackup(id)).await? {
        Ok(_) => Ok(true),
        Err(MetaError::History(HistoryError::NoSuchSnapshot)) => Ok(false),
        Err(error) => Err(refusal(&error).into()),
    }
}

pub(super) async fn renew(request: &Request<'_>, id: &str) -> Result<BackupRenewal, Failure> {
    let exists = try_renew(request, parse_id(id)?).await?;
    let pgs = (0..request.state.shared.pg_count).map(PgId);
    Ok(BackupRenewal {
        exists,
        local_pgs: pgs.filter(|pg| request.state.gateway.has_primary_of(*pg)).collect(),
    })
}

pub(super) async fn end(request: &Request<'_>, id: &str) -> Result<Done, Failure> {
    commit(request, HistoryChange::EndBackup(parse_id(id)?)).await
}
