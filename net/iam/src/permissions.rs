//! The effective permissions of an identity: its own and its groups' policies, limited by its
//! boundary and session policies.
//!
//! Invariant: a denial in any policy wins, and a limiting policy grants nothing by itself. Source:
//! IAM user guide, "Policy evaluation logic" and "Permissions boundaries for IAM entities".

use std::sync::Arc;

use crate::{
    AccessRequest, Action, Budget, Dialect, ImplicitGrant, Policy, Verdict, minio, principal::Principal,
};

/// The policies of one identity, compiled. Shared by all cores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Permissions {
    /// Policies of the identity and of its groups: what any of them allows is permitted.
    pub granted: Vec<Arc<Policy>>,
    /// The permissions boundary of the identity: it has to allow the request too. `None` when the
    /// identity has none.
    pub boundary: Option<Arc<Policy>>,
    /// Policies that narrow what the access key and the session may do: of each list, one policy
    /// has to allow the request too.
    pub limits: Vec<Vec<Arc<Policy>>>,
    /// Whether these are the permissions of a role, whose boundary also limits what policies of
    /// buckets grant.
    pub is_of_role: bool,
    /// Names of the user's groups, for the condition key `aws:groups`.
    pub groups: Vec<Box<str>>,
    /// The claims of a user who has come from a provider or a directory.
    pub claims: Option<Arc<crate::WebIdentity>>,
}

impl Permissions {
    /// Whether the policies permit a request, given the result of `evaluate` for each. `is_granted`
    /// means that a resource policy in the identity's own account already allows it.
    #[must_use]
    pub fn permit(&self, is_granted: bool, evaluate: &dyn Fn(&Policy) -> Verdict) -> bool {
        let grant =
            if is_granted { ImplicitGrant::ResourcePolicy(Verdict::Allowed) } else { ImplicitGrant::None };
        self.permit_with(grant, evaluate)
    }

    /// Returns whether the policies permit a request, given what `evaluate` says for each of them.
    ///
    /// A resource policy's grant to a user is limited by session and key policies. A grant to a
    /// role is also limited by the boundary. A grant to a role session yields only to explicit
    /// denials.
    #[must_use]
    pub fn permit_with(&self, grant: ImplicitGrant, evaluate: &dyn Fn(&Policy) -> Verdict) -> bool {
        let any = |policies: &[Arc<Policy>]| {
            let mut verdict = Verdict::NotApplicable;
            for policy in policies {
                match evaluate(policy) {
                    Verdict::Denied => return Verdict::Denied,
                    other => verdict = verdict.max(other),
                }
            }
            verdict
        };
        let (needs_identity, needs_boundary, needs_limits) = match grant {
            ImplicitGrant::ResourcePolicy(Verdict::AllowedToSession) => (false, false, false),
            ImplicitGrant::ResourcePolicy(Verdict::Allowed) => (false, self.is_of_role, true),
            ImplicitGrant::SelfService => (false, true, true),
            ImplicitGrant::ResourcePolicy(_) | ImplicitGrant::None => (true, true, true),
        };
        let passes = |policies: &[Arc<Policy>], is_needed: bool| match any(policies) {
            Verdict::Denied => false,
            verdict => verdict == Verdict::Allowed || !is_needed,
        };
        passes(&self.granted, needs_identity)
            && self.boundary.iter().all(|policy| passes(std::slice::from_ref(policy), needs_boundary))
            && self.limits.iter().all(|policies| passes(policies, needs_limits))
    }

    /// Returns whether the policies permit a request of S3.
    #[must_use]
    pub fn permit_request(&self, grant: ImplicitGrant, request: &AccessRequest<'_>) -> bool {
        let as_minio = |action| {
            self.permit_with(grant, &|policy| match policy.dialect() {
                Dialect::Minio => policy.evaluate(&AccessRequest { action, ..*request }),
                Dialect::Aws => policy.evaluate(request),
            })
        };
        self.permit_with(grant, &|policy| policy.evaluate(request))
            || minio::fallback(request.action).is_some_and(as_minio)
    }

    /// Returns permissions that decide the same for all resources that begin with `prefix`, without
    /// the policies that cannot apply there. This saves steps in a batch of keys.
    #[must_use]
    pub fn below(&self, prefix: &str, budget: &Budget) -> Self {
        let mut permissions = self.clone();
        permissions.granted.retain(|policy| policy.may_apply_below(prefix, budget));
        permissions
    }

    /// Returns all policies: those that grant, the boundary, and those that narrow.
    pub fn policies(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.granted.iter().chain(&self.boundary).chain(self.limits.iter().flatten())
    }

    /// Whether the policies may permit the action for some resource and some request.
    #[must_use]
    pub fn could_allow(&self, action: Action, principal: Option<&Principal>) -> bool {
        self.granted.iter().any(|policy| policy.could_allow(action, principal))
    }

    /// Whether the verdict of a policy may depend on the stored object, not only on the request.
    #[must_use]
    pub fn reference_object_keys(&self) -> bool {
        self.policies().any(|policy| policy.references_object_keys())
    }
}
