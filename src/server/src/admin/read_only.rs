//! `POST /read-only/on` and `/read-only/off`: lets a host without a quorum serve reads that may be
//! stale. The routes also work while the host waits for its cluster at the start.
//!
//! Only root may use them, and only from the host itself, because the stored accounts may be stale.

use axum::{
    http::{Request, StatusCode},
    response::Response,
};
use stria_base::Credentials;
use stria_datadir::read_credentials;

use super::{PortSettings, access, text};
use crate::admin::blocking::blocking;

/// The prefix of the routes in this module.
pub(super) const PATH: &str = "/read-only/";

const ENABLED: &str = "this host now refuses writes, and serves reads from the replicas that it reaches\n\
    warning: objects may be outdated or already deleted, and revoked keys and policies may still work\n\
    hint: the mode ends when the quorum returns, at a restart, or with `stria cluster read-only off`";

async fn root_credentials(settings: &PortSettings) -> Option<Credentials> {
    if let Some(drives) = &settings.drives {
        return drives.root_credentials().await;
    }
    let (given, data) = (settings.given_root.clone(), settings.data.clone());
    blocking(move || given.or_else(|| read_credentials(&data).ok()?)).await
}

/// Handles a request whose path starts with [`PATH`].
pub(super) async fn handle(settings: &PortSettings, request: Request<()>, is_local: bool) -> Response {
    if !is_local || !access::may_be_local(&request, settings.name.as_deref()) {
        return text(StatusCode::FORBIDDEN, "run this command on the server's machine or in its container");
    }
    let root = root_credentials(settings).await;
    if root.and_then(|root| access::RootAccess::new(root).verify(&request)).is_none() {
        return text(StatusCode::FORBIDDEN, access::UNSIGNED);
    }
    let switch = &settings.read_only;
    match (request.method().as_str(), &request.uri().path()[PATH.len()..]) {
        ("POST", "on") if switch.turn_on() => {
            tracing::warn!("the operator has enabled reads without a quorum; they may be stale");
            text(StatusCode::OK, ENABLED)
        }
        ("POST", "on") => {
            text(StatusCode::CONFLICT, "this server has all its quorums, and serves reads and writes")
        }
        ("POST", "off") if !switch.is_on() => text(
            StatusCode::OK,
            "the mode was not on; a host that has lost its quorum while running serves current reads without it",
        ),
        ("POST", "off") => {
            switch.turn_off();
            text(StatusCode::OK, "this host no longer serves reads that may be stale")
        }
        _ => text(StatusCode::NOT_FOUND, "expected POST /read-only/on or /read-only/off"),
    }
}
