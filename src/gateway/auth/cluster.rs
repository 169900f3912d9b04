//! Authorizes the admin port's requests that are not signed by root.
//!
//! The admin port runs on the control thread, which has no identities. It sends such a request to a
//! data core, so that sessions, rate limits and condition keys work as on the S3 port. Only the
//! operator's account qualifies: the cluster is shared, and a tenant writes its own policies.

use std::rc::Rc;

use stria_api::{SERVICE, routes::MANAGE_CLUSTER};
use stria_iam::{Budget, Call, ImplicitGrant};
use stria_identity::sessions::token_of;
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::Verified;

use super::{admission::admit, authenticate_api_call, caller::CallerContext};
use crate::context::{CoreState, cores::AdminRequest};

const RESOURCE: &str = "arn:stria:stria:::cluster";

/// Verifies the signature, counts the request against its key's rate, and evaluates the caller's
/// policies.
///
/// # Errors
/// S3's authentication errors, `SlowDown` or `AccessDenied`. `ServiceUnavailable` on a partitioned
/// host, whose identities may be out of date.
pub async fn authorize(state: &Rc<CoreState>, request: &AdminRequest) -> Result<Verified, S3Error> {
    let &AdminRequest { ref head, action, client, tls_version } = request;
    if !state.has_lease().await {
        let text = "This host is partitioned from its cluster, and accepts only the root credentials.";
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, text));
    }
    let identities = state.identities_with(token_of(head).as_deref());
    let (signer, verified) = authenticate_api_call(state, &identities, head, SERVICE)?;
    admit(state, Some(signer), None, None).await?;
    let (principal, budget) = (&signer.principal, &Budget::default());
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
    if action == MANAGE_CLUSTER {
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
