//! The server side of `stria backup`: a backup hold, which prevents reuse of freed space, and the
//! list of volume ranges to copy.
//!
//! All cores have the hold before any core reports its ranges. A backup that fails to begin leaves
//! no hold behind. No object data passes through this port: the command reads the volumes itself.
//! Runs on the control thread.

use axum::{
    http::{StatusCode, Uri},
    response::Response,
};
use stria_datadir::{
    backup::{BackupStarted, Image},
    random_uuid,
};
use stria_gateway::context::shards::{BackupHoldStep, Shards};
use stria_store::BackupHoldError;

use super::{AdminState, drives::parameter, json, text};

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

/// Returns the shards of the node that `?node=ID` names. A host with one drive needs no parameter.
fn shards_of(state: &AdminState, uri: &Uri) -> Result<Shards, Box<Response>> {
    let (nodes, named) = (state.info.nodes.borrow(), parameter(uri, "node"));
    let node =
        nodes.iter().find(|node| named.as_ref().is_none_or(|named| *named == node.drive.node.to_string()));
    let message = "a backup of a directory copies one running drive\nhint: pass --data with the directory of that drive";
    node.map(|node| node.shards.clone()).ok_or_else(|| Box::new(text(StatusCode::BAD_REQUEST, message)))
}

/// Handles `POST /backup`: begins a backup hold on every shard of a node.
pub(super) async fn begin(state: &AdminState, uri: &Uri) -> Response {
    let shards = match shards_of(state, uri) {
        Ok(shards) => shards,
        Err(response) => return *response,
    };
    let id = random_uuid() as u64;
    if let Err(why) = shards.backup_hold(BackupHoldStep::Begin, id).await {
        // Roll back. Cores without a hold return an error, which does not matter.
        let _ = shards.backup_hold(BackupHoldStep::End, id).await;
        return refused(why);
    }
    tracing::info!("backup started; freed space is not reused until it ends");
    // The images are mutually consistent, because every shard has the hold.
    let images = shards.run(|shard| async move { shard.store().images() }).await;
    let volumes = images.iter().flatten().flatten().map(Image::from).collect();
    json(StatusCode::OK, &BackupStarted { id, volumes })
}

/// Handles `POST /backup/renew?id=ID` and `POST /backup/end?id=ID`.
pub(super) async fn update_hold(state: &AdminState, step: BackupHoldStep, uri: &Uri) -> Response {
    let Some(id) = parameter(uri, "id").and_then(|id| id.parse().ok()) else {
        return text(StatusCode::BAD_REQUEST, "expected ?id=ID, with the id that POST /backup returned");
    };
    // A drive that has stopped has lost its hold.
    let Ok(shards) = shards_of(state, uri) else { return refused(BackupHoldError::Ended) };
    match shards.backup_hold(step, id).await {
        Ok(()) => text(StatusCode::OK, "the backup hold was not interrupted"),
        Err(why) => refused(why),
    }
}
