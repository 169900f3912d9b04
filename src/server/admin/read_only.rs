//! `POST /read-only/on` and `/read-only/off`: lets a host without a quorum serve reads that may be
//! stale. The routes also work while the host waits for its cluster at the start.
//!
//! Only root may use them, and only from the host itself, because the stored accounts may be stale.

use axum::{http::StatusCode, response::Response};
use stria_gateway::context::read_only::ReadOnlySwitch;

use super::text;

const ENABLED: &str = "this host now refuses writes, and serves reads from the replicas that it reaches\n\
    warning: objects may be outdated or already deleted, and revoked keys and policies may still work\n\
    hint: the mode ends when the quorum returns, at a restart, or with `stria cluster read-only off`";

pub(super) fn enable(switch: &ReadOnlySwitch) -> Response {
    if !switch.turn_on() {
        return text(StatusCode::CONFLICT, "this server has all its quorums, and serves reads and writes");
    }
    tracing::warn!("the operator has enabled reads without a quorum; they may be stale");
    text(StatusCode::OK, ENABLED)
}

pub(super) fn disable(switch: &ReadOnlySwitch) -> Response {
    if !switch.is_on() {
        let message = "the mode was not on; a host that has lost its quorum while running serves current reads without it";
        return text(StatusCode::OK, message);
    }
    switch.turn_off();
    text(StatusCode::OK, "this host no longer serves reads that may be stale")
}
