//! Maps calls of the admin API to the IAM operations that they amount to, and authorizes those.
//!
//! Invariant: every change of an account that a call plans is authorized as its IAM action on the
//! ARN of its target, with the condition keys that IAM's API gives it. The decision itself is
//! [`stria_iam::Principal::is_authorized_admin`].

use std::collections::BTreeMap;

use stria_accounts::{AccessKey, Change, Entity, Kind};
use stria_iam::{Call, ImplicitGrant, ServiceContext};

use crate::{ApiCall, ApiError, Code};

/// Steps charged for turning one tag of a target into condition keys.
const TAG_STEPS: usize = 1_000;

/// The target of an IAM operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Target<'a> {
    /// The account as a whole, which policies write as `*`.
    Account,
    /// The account's root user.
    Root,
    /// A user or group, which need not exist.
    Entity(Kind, &'a str),
    /// A user or group, and the ARN of the policy that is attached or detached.
    Attachment(Kind, &'a str, &'a str),
    /// A managed policy of the account, by name.
    Policy(&'a str),
    /// Any other resource, by ARN.
    Arn(&'a str),
}

impl<'a> Target<'a> {
    /// Returns the owner of access keys: a user, or the root user for `None`.
    pub fn owner(user: Option<&'a str>) -> Self {
        user.map_or(Self::Root, |name| Self::Entity(Kind::User, name))
    }
}

/// Returns the error for a caller that lacks a permission. It does not depend on the target, so it
/// does not reveal whether that exists.
pub fn denied(caller: &str, admin_action: &str, iam_action: &str) -> ApiError {
    let text =
        format!("Access Denied. {caller} needs {admin_action} or {iam_action}, and neither may be denied.");
    ApiError::new(Code::AccessDenied, text)
}

impl ApiCall<'_> {
    /// Refuses a caller whose policies do not permit `iam_action` on `target`.
    pub fn check(&self, admin_action: &str, iam_action: &str, target: Target<'_>) -> Result<(), ApiError> {
        self.decide((admin_action, iam_action), target, ImplicitGrant::None, BTreeMap::new())
    }

    /// Does the same as [`Self::check`], but users need no permission for their own keys.
    pub fn check_self_service(
        &self,
        admin_action: &str,
        iam_action: &str,
        target: Target<'_>,
    ) -> Result<(), ApiError> {
        self.decide((admin_action, iam_action), target, self.self_service(target), BTreeMap::new())
    }

    /// Authorizes the creation of `key`, or a change that amounts to new credentials.
    pub fn check_credentials(&self, admin_action: &str, key: &AccessKey) -> Result<(), ApiError> {
        // MinIO gives a key without an expiry the longest duration.
        let ms = key.expires_ms.map_or(u64::MAX, |end| end.saturating_sub(self.request.now_ms));
        let values = BTreeMap::from([("svc:durationseconds".to_owned(), vec![(ms / 1000).to_string()])]);
        let target = Target::owner(key.user.as_deref());
        // Only the key that a user is named after does so without a permission, and removing it
        // removes the user with all its keys. A thief of another key would outlive its deletion.
        let is_users_own = key.user.as_deref() == Some(&*self.request.signer.principal.access_key);
        let grant = if is_users_own { self.self_service(target) } else { ImplicitGrant::None };
        self.decide((admin_action, "iam:CreateAccessKey"), target, grant, values)
    }

    /// Authorizes each of `changes` as the IAM operation that makes it.
    pub fn check_changes(&self, admin_action: &str, changes: &[Change]) -> Result<(), ApiError> {
        let mut previous = None;
        for operation in changes.iter().map(|change| self.operation(change)) {
            if previous.as_ref() != Some(&operation) {
                self.check(admin_action, &operation.0, operation.1)?;
            }
            previous = Some(operation);
        }
        Ok(())
    }

    /// Refuses a caller that may do `iam_action` with no user or group at all.
    pub fn check_for_any(&self, admin_action: &str, iam_action: &str, kind: Kind) -> Result<(), ApiError> {
        let principal = &self.request.signer.principal;
        let resource = format!("arn:aws:iam::{}:{}/*", self.account.record.id, kind.name());
        let call = Call { action: iam_action, resource: &resource, context: self.request.context };
        if principal.may_be_authorized_admin(admin_action, &call) {
            return Ok(());
        }
        Err(denied(&principal.arn(), admin_action, iam_action))
    }

    /// Returns the user or group `name`. If there is none, only a caller that `may_know` about
    /// entities of that name learns so.
    pub fn existing(
        &self,
        kind: Kind,
        name: &str,
        may_know: impl FnOnce(Target<'_>) -> Result<(), ApiError>,
    ) -> Result<&Entity, ApiError> {
        if self.account.entity(kind, name).is_none() {
            may_know(Target::Entity(kind, name))?;
        }
        Ok(if kind == Kind::User { self.user(name)? } else { self.group(name)? })
    }

    /// Returns the items that the caller may see.
    ///
    /// # Errors
    /// `AccessDenied` if the evaluation budget ran out, so that the list would be incomplete.
    pub fn visible<T>(
        &self,
        items: impl Iterator<Item = T>,
        may_see: impl FnMut(&T) -> bool,
    ) -> Result<Vec<T>, ApiError> {
        let budget = self.request.context.budget();
        let visible = items.take_while(|_| !budget.is_exhausted()).filter(may_see).collect();
        if budget.is_exhausted() {
            let text = "Access Denied. The caller's policies are too complex to evaluate for every item.";
            return Err(ApiError::new(Code::AccessDenied, text));
        }
        Ok(visible)
    }

    fn operation<'c>(&'c self, change: &'c Change) -> (String, Target<'c>) {
        let named = |verb: &str, kind: Kind, suffix: &str| {
            format!("iam:{verb}{}{suffix}", if kind == Kind::User { "User" } else { "Group" })
        };
        match change {
            Change::Create(kind, entity) => (named("Create", *kind, ""), Target::Entity(*kind, &entity.name)),
            Change::Delete(kind, name) => (named("Delete", *kind, ""), Target::Entity(*kind, name)),
            Change::SetInline { kind, name, document: None, .. } => {
                (named("Delete", *kind, "Policy"), Target::Entity(*kind, name))
            }
            Change::SetAttached { kind, name, arn, is_attached } => {
                let verb = if *is_attached { "Attach" } else { "Detach" };
                (named(verb, *kind, "Policy"), Target::Attachment(*kind, name, arn))
            }
            Change::SetDisabled { kind, name, is_disabled } => (
                named(if *is_disabled { "Disable" } else { "Enable" }, *kind, ""),
                Target::Entity(*kind, name),
            ),
            Change::SetMember { group, is_member, .. } => {
                let action = if *is_member { "iam:AddUserToGroup" } else { "iam:RemoveUserFromGroup" };
                (action.into(), Target::Entity(Kind::Group, group))
            }
            Change::CreatePolicy(policy) => ("iam:CreatePolicy".into(), Target::Policy(&policy.name)),
            Change::DeletePolicy(name) => ("iam:DeletePolicy".into(), Target::Policy(name)),
            Change::AddVersion { policy, .. } => ("iam:CreatePolicyVersion".into(), Target::Policy(policy)),
            Change::DeleteVersion { policy, .. } => {
                ("iam:DeletePolicyVersion".into(), Target::Policy(policy))
            }
            Change::CreateKey(key) => ("iam:CreateAccessKey".into(), Target::owner(key.user.as_deref())),
            Change::DeleteKey(id) => {
                let user = self.account.keys.get(id).and_then(|key| key.user.as_deref());
                ("iam:DeleteAccessKey".into(), Target::owner(user))
            }
            _ => unreachable!("no call of the admin API plans this change"),
        }
    }

    /// Returns the grant that a caller has on its own user. A key with limits of its own has none.
    fn self_service(&self, target: Target<'_>) -> ImplicitGrant {
        let principal = &self.request.signer.principal;
        let own = self.account.user(principal).map(|user| Target::Entity(Kind::User, &user.name));
        let is_own = own == Some(target) && self.account.is_unrestricted(principal);
        if is_own { ImplicitGrant::SelfService } else { ImplicitGrant::None }
    }

    fn decide(
        &self,
        (admin_action, iam_action): (&str, &str),
        target: Target<'_>,
        grant: ImplicitGrant,
        mut values: BTreeMap<String, Vec<String>>,
    ) -> Result<(), ApiError> {
        let principal = &self.request.signer.principal;
        // Only the root user manages the root user's keys.
        let is_in_reach = target != Target::Root || principal.is_root || principal.is_operator;
        let resource = self.describe(target, &mut values);
        let context = ServiceContext { base: self.request.context, values };
        let call = Call { action: iam_action, resource: &resource, context: &context };
        if is_in_reach && principal.is_authorized_admin(admin_action, &call, grant) {
            return Ok(());
        }
        Err(denied(&principal.arn(), admin_action, iam_action))
    }

    /// Returns whether a policy of the caller may ask about the target, and charges for its `tags`.
    fn needs_values(&self, tags: usize) -> bool {
        let mut policies =
            self.request.signer.principal.permissions.iter().flat_map(|permissions| permissions.policies());
        policies.any(|policy| policy.references_service_keys())
            && self.request.context.budget().spend(TAG_STEPS * tags)
    }

    /// Returns the ARN of `target`, and adds its condition keys to `values`.
    fn describe(&self, target: Target<'_>, values: &mut BTreeMap<String, Vec<String>>) -> String {
        let account = self.account;
        let arn = |rest: &str| format!("arn:aws:iam::{}:{rest}", account.record.id);
        if let Target::Attachment(_, _, policy) = target {
            values.insert("iam:policyarn".to_owned(), vec![policy.to_owned()]);
        }
        match target {
            Target::Account => "*".to_owned(),
            Target::Root => arn("root"),
            Target::Arn(arn) => arn.to_owned(),
            Target::Policy(name) => match account.policies.get(name) {
                Some(policy) => account.policy_arn(policy),
                None => arn(&format!("policy/{name}")),
            },
            Target::Entity(kind, name) | Target::Attachment(kind, name, _) => {
                match account.entity(kind, name) {
                    Some(entity) => {
                        if self.needs_values(entity.tags.len()) {
                            values.extend(entity.condition_values());
                        }
                        account.arn(kind, entity)
                    }
                    None => arn(&format!("{}/{name}", kind.name())),
                }
            }
        }
    }
}
