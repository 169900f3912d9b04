//! The server side of `stria backup`: a backup hold, which prevents reuse of freed space, and the
//! list of volume ranges to copy.
//!
//! All cores have the hold before any core reports its ranges. A backup that fails to begin leaves
//! no hold behind. No object data passes through this port: the command reads the volumes itself.
//! Runs on the control thread.

use axum::{
    extract::State,
    http::{StatusCode, Uri},
    response::Response,
};
use stria_datadir::{
    backup::{BackupStarted, Image},
    random_uuid,
};
use stria_gateway::context::cores::{BackupHoldStep, Cores};
use stria_store::BackupHoldError;

use super::{Shared, json, text};

fn refused(why: BackupHoldError) -> Response {
    let status = match why {
        // The server is still starting. `stria backup` repeats its request after this status.
        BackupHoldError::Starting => StatusCode::SERVICE_UNAVAILABLE,
        BackupHoldError::Busy | BackupHoldError::VolumeMissing | BackupHoldError::CodedBodies => {
            StatusCode::CONFLICT
        }
        BackupHoldError::Ended => StatusCode::GONE,
    };
    text(status, &why.to_string())
}

/// Handles `POST /backup`: begins a backup hold on every core.
pub(super) async fn begin(State(state): Shared) -> Response {
    let cores = &state.queries.cores;
    let id = random_uuid() as u64;
    if let Err(why) = cores.backup_hold(BackupHoldStep::Begin, id).await {
        // Roll back. Cores without a hold return an error, which does not matter.
        let _ = cores.backup_hold(BackupHoldStep::End, id).await;
        return refused(why);
    }
    tracing::info!("backup started; freed space is not reused until it ends");
    let volumes = cores.images().await.iter().map(Image::from).collect();
    json(StatusCode::OK, &BackupStarted { id, volumes })
}

/// Handles `POST /backup/renew?id=ID`.
pub(super) async fn renew(State(state): Shared, uri: Uri) -> Response {
    update_hold(&state.queries.cores, BackupHoldStep::Renew, &uri).await
}

/// Handles `POST /backup/end?id=ID`.
pub(super) async fn end(State(state): Shared, uri: Uri) -> Response {
    update_hold(&state.queries.cores, BackupHoldStep::End, &uri).await
}

async fn update_hold(cores: &Cores, step: BackupHoldStep, uri: &Uri) -> Response {
    let Some(id) = uri.query().and_then(|query| query.strip_prefix("id=")?.parse().ok()) else {
        return text(StatusCode::BAD_REQUEST, "expected ?id=ID, with the id that POST /backup returned");
    };
    match cores.backup_hold(step, id).await {
        Ok(()) => text(StatusCode::OK, "the backup hold was not interrupted"),
        Err(why) => refused(why),
    }
}
