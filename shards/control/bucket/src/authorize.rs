//! Authorizes S3 requests from identity policies, the bucket's settings and the object's ACL.
//!
//! An explicit denial in any policy wins, except that the owner's root user cannot be locked out of
//! the bucket policy itself. If no bucket policy statement applies, an account has full access to
//! its own buckets and objects, the operator has access to all, and other accounts get what ACLs
//! grant. A caller with identity policies also needs their permission. Source: S3 user guide, "How
//! Amazon S3 authorizes a request" and "Blocking public access to your Amazon S3 storage"; IAM user
//! guide, "Policy evaluation logic".

use std::borrow::Cow;

use stria_iam::{AccessRequest, Action, Context, ImplicitGrant, Policy, Principal, Verdict};

use crate::{
    acl::{ANONYMOUS_ID, Acl, Grantee, Permission},
    settings::{Ownership, Settings},
};

/// The access that the caller needs if no bucket policy statement applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// No further access is needed, because the action is part of another authorized one, such as
    /// setting an ACL while writing the object.
    Nothing,
    /// The caller's account owns the bucket.
    BucketOwner,
    /// The bucket's access control list grants the permission.
    Bucket(Permission),
    /// The caller's account started the upload, or owns the bucket.
    Upload,
    /// The object's access control list grants the permission.
    Object(Permission),
    /// The caller's account owns the object.
    ObjectOwner,
    /// The caller's account owns the bucket, whose history is read. Neither a public policy nor an
    /// anonymous caller gets further.
    History,
}

impl Needs {
    /// Whether the condition is about an object or upload, which then has to be looked up first.
    #[must_use]
    pub fn is_about_object(self) -> bool {
        matches!(self, Self::Upload | Self::Object(_) | Self::ObjectOwner)
    }
}

/// The access that a kind of request needs.
#[derive(Clone, Copy, Debug)]
pub struct RequiredAccess {
    /// The policy actions of the request, in their unversioned form. All must be permitted. Empty
    /// if the request has no policy action.
    pub actions: &'static [Action],
    /// The access that the caller needs if no bucket policy statement applies.
    pub needs: Needs,
}

/// One request for access to a bucket, or to a key in it.
#[derive(Clone, Copy)]
pub struct AuthzRequest<'a> {
    /// The access that the request needs.
    pub want: RequiredAccess,
    /// The object key; `None` when the request is about the bucket itself.
    pub key: Option<&'a str>,
    /// Whether the request names a version of the key.
    pub is_version: bool,
    /// The request context, for policy conditions.
    pub context: &'a dyn Context,
}

/// The bucket data that authorization needs.
#[derive(Clone, Copy, Debug)]
pub struct BucketView<'a> {
    /// Name of the bucket.
    pub name: &'a str,
    /// Canonical id of the bucket's owner.
    pub owner: &'a str,
    /// Settings of the bucket.
    pub settings: &'a Settings,
}

/// The access control list of an existing object or upload; `None` when only the bucket's owner has
/// access.
pub type ObjectAcl<'a> = Option<&'a Acl>;

/// The result of authorizing a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is allowed.
    Allowed,
    /// The request is denied.
    Denied,
    /// The decision depends on the object or upload: look it up, then call [`decide()`] again with
    /// its access control list.
    NeedsObjectAcl,
}

/// Authorizes the request `ask` for `principal`, which is `None` for an anonymous caller. `object`
/// is the ACL of the object or upload, or `None` if it has not been looked up yet.
#[must_use]
pub fn decide(
    principal: Option<&Principal>,
    bucket: &BucketView<'_>,
    ask: &AuthzRequest<'_>,
    object: Option<ObjectAcl<'_>>,
) -> Decision {
    explain(principal, bucket, ask, object).decision
}

/// A decision, and the part that access control lists have in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExplainedDecision {
    /// The decision.
    pub decision: Decision,
    /// Whether the request is allowed by an access control list, and by no policy.
    pub relies_on_acl: bool,
}

/// Like [`decide()`], but also tells whether the request relies on an access control list.
#[must_use]
pub fn explain(
    principal: Option<&Principal>,
    bucket: &BucketView<'_>,
    ask: &AuthzRequest<'_>,
    object: Option<ObjectAcl<'_>>,
) -> ExplainedDecision {
    let asking = Authorizer { principal, bucket };
    let policy = bucket.settings.policy.as_ref();
    let needs = ask.want.needs;
    // An upload belongs to the bucket's owner; its access control list only says who started it.
    let list = if needs == Needs::Upload { None } else { object.flatten() };
    let verdict = policy.map_or(Verdict::NotApplicable, |policy| asking.verdict(policy, ask, list));
    if needs.is_about_object() && object.is_none() {
        let is_open = bucket.settings.ownership != Ownership::Enforced;
        let decision = match verdict {
            _ if depends_on_object_tags(principal, bucket) => Decision::NeedsObjectAcl,
            Verdict::Denied => Decision::Denied,
            verdict if !asking.is_permitted(ask, verdict) => Decision::Denied,
            // Uploads are begun by callers with a signature only.
            Verdict::NotApplicable if needs == Needs::Upload && principal.is_none() => Decision::Denied,
            verdict if verdict.allows() && needs == Needs::Upload => Decision::Allowed,
            Verdict::NotApplicable if needs == Needs::Upload && asking.owns() => Decision::Allowed,
            Verdict::NotApplicable if needs == Needs::Upload && policy.is_some() => Decision::NeedsObjectAcl,
            Verdict::NotApplicable if !is_open && !asking.owns() => Decision::Denied,
            _ => Decision::NeedsObjectAcl,
        };
        return ExplainedDecision { decision, relies_on_acl: false };
    }
    let may = match verdict {
        Verdict::Denied => false,
        Verdict::Allowed | Verdict::AllowedToSession | Verdict::Delegated => true,
        Verdict::NotApplicable => asking.has(needs, object.flatten()),
    };
    let is_allowed = may && asking.is_permitted(ask, verdict);
    ExplainedDecision {
        decision: if is_allowed { Decision::Allowed } else { Decision::Denied },
        relies_on_acl: is_allowed && verdict == Verdict::NotApplicable && asking.needs_acl(needs, list),
    }
}

/// Whether the bucket's policy, or one of `principal`, has a condition on a stored object's tags.
#[must_use]
pub fn depends_on_object_tags(principal: Option<&Principal>, bucket: &BucketView<'_>) -> bool {
    let permissions = principal.and_then(|principal| principal.permissions.as_ref());
    bucket.settings.policy.as_ref().is_some_and(Policy::references_object_keys)
        || permissions.is_some_and(|permissions| permissions.reference_object_keys())
}

/// The verdict of `policy` on all actions of `ask`. The bucket need not have the policy yet.
#[must_use]
pub fn would_reveal(
    policy: &Policy,
    principal: Option<&Principal>,
    bucket: &BucketView<'_>,
    ask: &AuthzRequest<'_>,
) -> Verdict {
    Authorizer { principal, bucket }.verdict(policy, ask, None)
}

/// Whether `principal` may have the wanted access to any key of the bucket. Checked before the
/// server reads a request body that names the keys.
#[must_use]
pub fn could(principal: Option<&Principal>, bucket: &BucketView<'_>, want: RequiredAccess) -> bool {
    let policy = bucket.settings.policy.as_ref();
    let could_allow =
        |policy: &Policy| want.actions.iter().all(|action| policy.could_allow(*action, principal));
    let asking = Authorizer { principal, bucket };
    let permissions = principal.and_then(|principal| principal.permissions.as_ref());
    let could_be_permitted = permissions.is_none_or(|permissions| {
        want.actions.iter().all(|action| permissions.could_allow(*action, principal))
    });
    (could_be_permitted && asking.has(want.needs, None))
        || ((could_be_permitted || asking.owns()) && policy.is_some_and(could_allow))
}

/// Whether `principal` may do something with its account that is about no existing bucket: list all
/// buckets, or make one. A caller without policies of its own may do it.
#[must_use]
pub fn may(principal: &Principal, action: Action, resource: &str, context: &dyn Context) -> bool {
    let access_request = AccessRequest { action, resource, principal: Some(principal), context };
    principal
        .permissions
        .as_ref()
        .is_none_or(|permissions| permissions.permit(false, &|policy| policy.evaluate(&access_request)))
}

/// Whether the bucket belongs to the account of `principal`, or `principal` is the operator.
#[must_use]
pub fn owns(principal: Option<&Principal>, owner: &str) -> bool {
    principal.is_some_and(|principal| principal.is_operator || principal.is_known_as(owner))
}

/// The target of a request as policies name it.
fn resource<'n>(bucket: &'n str, key: Option<&str>) -> Cow<'n, str> {
    key.map_or(Cow::Borrowed(bucket), |key| format!("{bucket}/{key}").into())
}

struct Authorizer<'a> {
    principal: Option<&'a Principal>,
    bucket: &'a BucketView<'a>,
}

impl Authorizer<'_> {
    fn owns(&self) -> bool {
        owns(self.principal, self.bucket.owner)
    }

    /// Whether the canonical id `id` stands for the caller. [`ANONYMOUS_ID`] stands for a caller
    /// without a signature, unless the bucket ignores public access control lists.
    fn is(&self, id: &str) -> bool {
        match self.principal {
            Some(principal) => principal.is_known_as(id),
            None => id == ANONYMOUS_ID && !self.bucket.settings.public_access.ignore_public_acls,
        }
    }

    fn is_granted(&self, list: &Acl, wanted: Permission) -> bool {
        let public_counts = !self.bucket.settings.public_access.ignore_public_acls;
        self.is(&list.owner)
            || list.grants.iter().any(|grant| {
                let is_meant = match &grant.grantee {
                    Grantee::Id(id) => self.is(id),
                    Grantee::AllUsers => public_counts,
                    Grantee::AuthenticatedUsers => public_counts && self.principal.is_some(),
                    Grantee::LogDelivery => false,
                };
                is_meant && grant.permission.covers(wanted)
            })
    }

    /// Whether the caller fulfils the condition `needs`, by what the caller's account owns and by
    /// what access control lists grant. `list` is the access control list of the object or upload;
    /// `None` when there is none.
    fn has(&self, needs: Needs, list: ObjectAcl<'_>) -> bool {
        let settings = self.bucket.settings;
        let lists_count = settings.ownership != Ownership::Enforced;
        match (needs, list) {
            (Needs::Nothing, _) => true,
            (Needs::BucketOwner | Needs::History, _) => self.owns(),
            (Needs::Bucket(wanted), _) => {
                let list = settings.acl.as_ref().filter(|_| lists_count);
                self.owns() || list.is_some_and(|list| self.is_granted(list, wanted))
            }
            // The access control list of an upload says who started the upload. It is ignored where
            // such lists are off and the bucket has no policy, because only the bucket's owner can
            // start uploads there.
            (Needs::Upload, list) => {
                let list = list.filter(|_| lists_count || settings.policy.is_some());
                self.owns() || (self.principal.is_some() && list.is_some_and(|list| self.is(&list.owner)))
            }
            _ if self.principal.is_some_and(|principal| principal.is_operator) => true,
            (Needs::Object(wanted), Some(list)) if lists_count => self.is_granted(list, wanted),
            (Needs::ObjectOwner, Some(list)) if lists_count => self.is(&list.owner),
            (Needs::Object(_) | Needs::ObjectOwner, _) => self.owns(),
        }
    }

    /// Whether a caller who fulfils `needs` does so only through an access control list.
    fn needs_acl(&self, needs: Needs, list: ObjectAcl<'_>) -> bool {
        match needs {
            Needs::Nothing | Needs::BucketOwner | Needs::History | Needs::Upload => false,
            Needs::Bucket(_) => !self.owns(),
            _ if self.principal.is_some_and(|principal| principal.is_operator) => false,
            Needs::Object(_) | Needs::ObjectOwner => {
                !self.owns() || list.is_some_and(|list| !self.is_bucket_owners(list))
            }
        }
    }

    /// Whether the caller's own policies permit the request, after the bucket's policy has given
    /// its verdict. A caller without such policies may do everything its account may.
    fn is_permitted(&self, ask: &AuthzRequest<'_>, verdict: Verdict) -> bool {
        let Some(permissions) = self.principal.and_then(|principal| principal.permissions.as_ref()) else {
            return true;
        };
        // Another account's bucket policy can grant access to this account, but its users still
        // need their own permission.
        let grant = if self.owns() { ImplicitGrant::ResourcePolicy(verdict) } else { ImplicitGrant::None };
        let resource = resource(self.bucket.name, ask.key);
        ask.want.actions.iter().all(|action| {
            let access_request = self.access_request(ask, *action, &resource);
            permissions.permit_request(grant, &access_request)
        })
    }

    fn access_request<'q>(
        &'q self,
        ask: &'q AuthzRequest<'_>,
        action: Action,
        resource: &'q str,
    ) -> AccessRequest<'q> {
        let action = if ask.is_version { action.on_version() } else { action };
        AccessRequest { action, resource, principal: self.principal, context: ask.context }
    }

    /// The strictest verdict of a policy on the actions of a request.
    fn verdict(&self, policy: &Policy, ask: &AuthzRequest<'_>, list: ObjectAcl<'_>) -> Verdict {
        let resource = resource(self.bucket.name, ask.key);
        let verdicts = ask.want.actions.iter().map(|action| {
            self.one_verdict(policy, *action, &self.access_request(ask, *action, &resource), list)
        });
        let verdict = verdicts.min().unwrap_or(Verdict::NotApplicable);
        let is_exposed = ask.want.needs == Needs::History && (policy.is_public() || self.principal.is_none());
        if is_exposed && verdict.allows() { Verdict::NotApplicable } else { verdict }
    }

    fn one_verdict(
        &self,
        policy: &Policy,
        action: Action,
        access_request: &AccessRequest<'_>,
        list: ObjectAcl<'_>,
    ) -> Verdict {
        let owns = self.owns();
        let is_root = self.principal.is_some_and(|p| p.is_operator || (owns && p.is_root));
        let is_about_policy =
            matches!(action, Action::GetBucketPolicy | Action::PutBucketPolicy | Action::DeleteBucketPolicy);
        if is_root && is_about_policy {
            return Verdict::NotApplicable;
        }
        match policy.evaluate(access_request) {
            // A bucket's policy cannot open objects that belong to another account.
            verdict if verdict.allows() && list.is_some_and(|list| !self.is_bucket_owners(list)) => {
                Verdict::NotApplicable
            }
            verdict
                if verdict.allows()
                    && !owns
                    && self.bucket.settings.public_access.restrict_public_buckets
                    && policy.is_public() =>
            {
                Verdict::NotApplicable
            }
            verdict => verdict,
        }
    }

    fn is_bucket_owners(&self, list: &Acl) -> bool {
        self.bucket.settings.ownership == Ownership::Enforced || *list.owner == *self.bucket.owner
    }
}
