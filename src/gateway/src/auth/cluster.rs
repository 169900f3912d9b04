//! Authorizes the admin port's requests that are not signed by root.
//!
//! The admin port runs on the control thread, which has no identities. It sends such a request to a
//! data core, so that sessions, rate limits and condition keys work as on the S3 port. Only the
//! operator's account qualifies: the cluster is shared, and a tenant writes its own policies.

use stria_api::SERVICE;
use stria_http::{Head, Method};
use stria_iam::{Budget, Call, ImplicitGrant};
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::Verified;

use super::{authenticate_api_call, caller::CallerContext};
use crate::{
    conn::rate_limit,
    context::{CoreState, cores::AdminRequest},
    identity::sessions::token_of,
};

/// The action that allows reading the status, metrics and usage of the whole cluster.
const VIEW: &str = "stria:ViewCluster";
/// The action that allows cluster commands, scrubs and profiles.
const MANAGE: &str = "stria:ManageCluster";
const RESOURCE: &str = "arn:stria:stria:::cluster";

/// The groups of commands below `/cluster/` that [`MANAGE`] allows. Join tokens are missing because
/// they yield the root credentials, and disaster recovery because it discards data.
const CLUSTER_COMMANDS: [&str; 8] =
    ["buckets", "leave", "maintenance", "nodes", "rebalance", "reshard", "settings", "upgrade"];

/// Returns the action that allows a request of the admin port; `None` if no policy can allow it.
#[must_use]
pub fn action_of(head: &Head) -> Option<&'static str> {
    let mut segments = str::from_utf8(head.path()).ok()?.split('/').skip(1);
    let is_read = matches!(head.method(), Method::Get | Method::Head);
    match (segments.next()?, segments.next().unwrap_or_default()) {
        // Locks have their own action.
        ("cluster", "locks") => None,
        ("cluster" | "drives" | "health" | "metrics" | "scrub" | "top" | "usage", _) if is_read => Some(VIEW),
        ("debug" | "scrub", _) => Some(MANAGE),
        ("cluster", group) if CLUSTER_COMMANDS.contains(&group) => Some(MANAGE),
        _ => None,
    }
}

/// Verifies the signature, counts the request against its key's rate, and evaluates the caller's
/// policies.
///
/// # Errors
/// S3's authentication errors, `SlowDown` or `AccessDenied`. `ServiceUnavailable` on a partitioned
/// node, whose identities may be out of date.
pub async fn authorize(state: &CoreState, request: &AdminRequest) -> Result<Verified, S3Error> {
    let &AdminRequest { ref head, action, peer, tls_version } = request;
    if !state.has_lease().await {
        let text = "This node is partitioned from its cluster, and accepts only the root credentials.";
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, text));
    }
    let identities = state.identities_with(token_of(head).as_deref());
    let (signer, verified) = authenticate_api_call(state, &identities, head, SERVICE)?;
    rate_limit::count(state, signer).await?;
    let (principal, budget) = (&signer.principal, &Budget::default());
    let client = state.shared.proxies.client_of(head, peer);
    let peer = Some(client);
    let context = CallerContext { state, head, principal: Some(principal), peer, tls_version, budget };
    let call = Call { action, resource: RESOURCE, context: &context };
    // A user of the configuration file has no policies, which elsewhere means no restrictions. It
    // can grant itself the action through IAM, but does not have it by default.
    let is_allowed = principal.account.is_some()
        && principal.account == identities.operator().principal.account
        && (principal.is_root || principal.permissions.is_some())
        && principal.is_authorized(&call, ImplicitGrant::None);
    if !is_allowed {
        let text = format!("The caller needs {action} for {RESOURCE}, in the operator's account.");
        return Err(S3Error::new(ErrorCode::AccessDenied, text));
    }
    if action == MANAGE {
        tracing::info!(
            principal = &*principal.name,
            access_key = principal.permanent_key(),
            client = %client,
            method = ?head.method(),
            path = ?String::from_utf8_lossy(head.path()),
            "authorized a delegated admin request"
        );
    }
    Ok(verified)
}
