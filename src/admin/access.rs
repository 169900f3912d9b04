//! Decides which requests the admin port accepts.
//!
//! Requests from the server's own machine are trusted. From anywhere else, only health checks and
//! `/metrics` need no signature of root. A request that a proxy has forwarded is not local, even
//! if the proxy is. Runs on the control thread.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use hyper::{HeaderMap, Request};
use stria_base::Credentials;
use stria_sigv4::{OneKey, Verified};
use tokio::sync::Mutex;

use super::signature::signer;

/// Paths that load balancers and Prometheus request.
const PUBLIC_PATHS: [&str; 3] = ["/health", "/cluster/health", "/metrics"];
/// A signature is valid from 15 minutes before its date until 15 minutes after it.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// The error message for a request without root's signature.
pub const UNSIGNED: &str = "this request is not signed with the root credentials of this node\nhint: sign it with SigV4 for the service `stria`, and include x-amz-content-sha256\n";

/// The error message for a replayed request.
pub const REPLAYED: &str = "this signature was used before\nhint: sign each request separately\n";

/// Whether `path` may be requested from other machines without a signature.
pub fn is_public(path: &str) -> bool {
    PUBLIC_PATHS.contains(&path)
}

/// Whether the headers show that a proxy has forwarded the request.
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    headers
        .keys()
        .map(|name| name.as_str())
        .any(|name| name.starts_with("x-forwarded-") || ["forwarded", "via", "x-real-ip"].contains(&name))
}

/// Verifies root's signatures. Clones share their record of used signatures.
#[derive(Clone)]
pub struct RootAccess {
    root: Arc<Credentials>,
    used: Arc<Mutex<BTreeMap<Vec<u8>, Instant>>>,
}

impl RootAccess {
    /// Accepts the signatures of `root`.
    #[must_use]
    pub fn new(root: Credentials) -> Self {
        Self { root: Arc::new(root), used: Arc::default() }
    }

    /// The proof that root signed a request; `None` if it did not.
    pub fn verify<B>(&self, request: &Request<B>) -> Option<Verified> {
        signer(request, &OneKey { access_key: &self.root.access_key, secret: &self.root.secret_key.0 })
    }

    /// Records a signature, and returns whether it was used before. The port uses plain HTTP, so
    /// requests can be captured and replayed.
    pub async fn is_replay(&self, signed: Option<&Verified>) -> bool {
        let Some(signed) = signed else { return false };
        let mut used = self.used.lock().await;
        used.retain(|_, used_at| used_at.elapsed() < SIGNATURE_LIFETIME);
        used.insert(signed.seed_signature.to_vec(), Instant::now()).is_some()
    }
}
