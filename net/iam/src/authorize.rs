//! The authorization decision for every operation outside S3: IAM, STS, MinIO's admin API and
//! locks.
//!
//! Invariant: an operation gets the same decision whichever API carries it. Restrictions on the
//! type of credentials come first, then explicit denials, then permissions. Source: IAM user guide,
//! "Policy evaluation logic"; STS API reference, "GetSessionToken".

use crate::{Call, Policy, Principal, Verdict};

/// A permission that the caller has without an identity policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImplicitGrant {
    /// The caller needs an identity policy.
    None,
    /// The operation concerns the caller's own user. Boundaries and session policies limit it.
    SelfService,
    /// A resource policy in the caller's account gave this verdict on the caller.
    ResourcePolicy(Verdict),
}

impl Principal {
    /// Returns whether this type of credentials may be used for `action`, whatever policies say.
    ///
    /// Temporary credentials of a user or root cannot call IAM, because AWS requires MFA for that.
    /// Of STS they can call only `AssumeRole`, also with session tags, and `GetCallerIdentity`.
    #[must_use]
    pub fn credentials_permit(&self, action: &str) -> bool {
        let is_session_token = self.session.is_some() && self.role_session().is_none() && !self.is_login();
        let is_restricted = (action.starts_with("iam:") || action.starts_with("sts:"))
            && !matches!(action, "sts:AssumeRole" | "sts:TagSession" | "sts:GetCallerIdentity");
        !(is_session_token && is_restricted)
    }

    /// Decides whether the principal may make `call`.
    #[must_use]
    pub fn is_authorized(&self, call: &Call<'_>, grant: ImplicitGrant) -> bool {
        self.decide(call, grant, &|policy| policy.evaluate_call(call))
    }

    /// Decides on a call of MinIO's admin API. `call` is the equivalent IAM operation on the real
    /// target. Either that or `admin_action` must be allowed, and neither may be denied.
    #[must_use]
    pub fn is_authorized_admin(&self, admin_action: &str, call: &Call<'_>, grant: ImplicitGrant) -> bool {
        self.decide(call, grant, &|policy| policy.evaluate_admin(admin_action, call, true))
    }

    /// Returns whether [`Self::is_authorized_admin`] may hold for some target. This refuses callers
    /// before the body that names the target is read. `call.resource` is a wildcard ARN that stands
    /// for all possible targets.
    #[must_use]
    pub fn may_be_authorized_admin(&self, admin_action: &str, call: &Call<'_>) -> bool {
        self.decide(call, ImplicitGrant::None, &|policy| policy.evaluate_admin(admin_action, call, false))
    }

    fn decide(&self, call: &Call<'_>, grant: ImplicitGrant, evaluate: &dyn Fn(&Policy) -> Verdict) -> bool {
        self.credentials_permit(call.action)
            && self.permissions.as_deref().is_none_or(|permissions| permissions.permit_with(grant, evaluate))
    }
}
