//! The query APIs of IAM and STS: a form in, a change of accounts and the text of an answer out.
//!
//! Invariant: [`plan`] changes nothing. It checks that the caller's policies permit the action, then says what has to change and how
//! the answer is written from the state after the change. Runs on any core, without I/O. Source: IAM API reference (version
//! 2010-05-08), STS API reference (version 2011-06-15). Deliberately absent: MFA, certificates and whatever is about services that
//! this server does not have.

mod accounts;
mod answer;
mod entities;
mod error;
mod form;
mod keys;
mod page;
mod parameters;
mod policies;
mod providers;
mod quotas;
mod roles;
mod simulate;
mod sts;
mod summary;
mod tags;
mod unsupported;
mod web_identity;

use std::sync::Arc;

use stria_accounts::{Account, Accounts, Change, Command, Entity, Kind, TemporaryKey};
use stria_http::Query;
use stria_iam::{Call, Context, ImplicitGrant, Key, Principal, PrincipalPattern, ServiceContext};

pub use self::{
    answer::{Answer, write_answer},
    error::{ApiError, Code, write_error},
    quotas::{QuotaTask, QuotaUse},
    simulate::{Buckets, KnownBucket},
    web_identity::{Claims, Visitor, is_web_identity},
};
use self::{form::Form, tags::Tagged};

/// A signed request to IAM or STS, and what is needed to answer it.
pub struct Request<'a> {
    /// The parameters of the request.
    pub form: Query<'a>,
    /// The caller.
    pub principal: &'a Principal,
    /// The mark of the secret key with which the request was signed ([`stria_accounts::Identity::secret_mark`]); 0 without a signature.
    pub secret_mark: u64,
    /// The other facts of the request, to which policies refer.
    pub context: &'a dyn Context,
    /// All accounts as they are now.
    pub accounts: &'a Accounts,
    /// The current time, in milliseconds since 1970.
    pub now_ms: u64,
    /// Gives a text of that many random letters and digits, in upper case.
    pub random: &'a dyn Fn(usize) -> String,
    /// Seals the secret of an access key; `None` when the store has no root key.
    pub seal: &'a dyn Fn(&str, &str) -> Option<String>,
    /// Seals temporary credentials into their token; `None` when the store has no root key.
    pub seal_session: &'a dyn Fn(&TemporaryKey) -> Option<String>,
    /// Whether a principal of a policy stands for somebody who exists.
    pub knows: &'a dyn Fn(&PrincipalPattern) -> bool,
    /// The buckets of this store.
    pub buckets: &'a dyn Buckets,
}

/// What a request asks for: a change, if any, and the answer that is written once the change took effect.
#[derive(Debug)]
pub struct Plan {
    /// The change; `None` for a request that only reads.
    pub command: Option<Command>,
    /// What the answer shows.
    pub answer: Answer,
    /// What is left to do for a request about quotas, which also makes its answer; `None` for all others.
    pub quota: Option<QuotaTask>,
}

/// How an operation makes its plan.
type Planner = fn(&Asking<'_>) -> Result<Plan, ApiError>;

/// Every operation by its name.
static OPERATIONS: &[(&str, Planner)] = &[
    ("GetCallerIdentity", |asking| Ok(asking.reads(answer::caller(asking)))),
    ("AssumeRole", |asking| asking.assume_role()),
    ("GetSessionToken", |asking| asking.session_token()),
    ("GetAccessKeyInfo", |asking| asking.key_info()),
    ("GetAccountSummary", |asking| asking.summary()),
    ("CreateUser", |asking| asking.create(Kind::User)),
    ("GetUser", |asking| asking.get_user()),
    ("ListUsers", |asking| asking.list(Kind::User)),
    ("UpdateUser", |asking| asking.rename(Kind::User)),
    ("DeleteUser", |asking| asking.delete(Kind::User)),
    ("TagUser", |asking| asking.tag(Tagged::Entity(Kind::User))),
    ("UntagUser", |asking| asking.untag(Tagged::Entity(Kind::User))),
    ("ListUserTags", |asking| asking.list_tags(Tagged::Entity(Kind::User))),
    ("PutUserPermissionsBoundary", |asking| asking.set_boundary(Kind::User, true)),
    ("DeleteUserPermissionsBoundary", |asking| asking.set_boundary(Kind::User, false)),
    ("CreateGroup", |asking| asking.create(Kind::Group)),
    ("GetGroup", |asking| asking.get_group()),
    ("ListGroups", |asking| asking.list(Kind::Group)),
    ("UpdateGroup", |asking| asking.rename(Kind::Group)),
    ("DeleteGroup", |asking| asking.delete(Kind::Group)),
    ("AddUserToGroup", |asking| asking.set_member(true)),
    ("RemoveUserFromGroup", |asking| asking.set_member(false)),
    ("ListGroupsForUser", |asking| asking.list_groups_for_user()),
    ("CreateRole", |asking| asking.create(Kind::Role)),
    ("GetRole", |asking| asking.get_role()),
    ("ListRoles", |asking| asking.list(Kind::Role)),
    ("UpdateRole", |asking| asking.update_role()),
    ("UpdateRoleDescription", |asking| asking.update_role_description()),
    ("UpdateAssumeRolePolicy", |asking| asking.update_trust()),
    ("DeleteRole", |asking| asking.delete(Kind::Role)),
    ("TagRole", |asking| asking.tag(Tagged::Entity(Kind::Role))),
    ("UntagRole", |asking| asking.untag(Tagged::Entity(Kind::Role))),
    ("ListRoleTags", |asking| asking.list_tags(Tagged::Entity(Kind::Role))),
    ("PutRolePermissionsBoundary", |asking| asking.set_boundary(Kind::Role, true)),
    ("DeleteRolePermissionsBoundary", |asking| asking.set_boundary(Kind::Role, false)),
    ("CreateAccessKey", |asking| asking.create_key()),
    ("ListAccessKeys", |asking| asking.list_keys()),
    ("UpdateAccessKey", |asking| asking.update_key()),
    ("DeleteAccessKey", |asking| asking.delete_key()),
    ("CreatePolicy", |asking| asking.create_policy()),
    ("GetPolicy", |asking| asking.get_policy()),
    ("ListPolicies", |asking| asking.list_policies()),
    ("DeletePolicy", |asking| asking.delete_policy()),
    ("TagPolicy", |asking| asking.tag(Tagged::Policy)),
    ("UntagPolicy", |asking| asking.untag(Tagged::Policy)),
    ("ListPolicyTags", |asking| asking.list_tags(Tagged::Policy)),
    ("CreatePolicyVersion", |asking| asking.create_version()),
    ("GetPolicyVersion", |asking| asking.get_version()),
    ("ListPolicyVersions", |asking| asking.list_versions()),
    ("DeletePolicyVersion", |asking| asking.delete_version()),
    ("SetDefaultPolicyVersion", |asking| asking.set_default_version()),
    ("ListEntitiesForPolicy", |asking| asking.list_entities_for_policy()),
    ("AttachUserPolicy", |asking| asking.set_attached(Kind::User, true)),
    ("DetachUserPolicy", |asking| asking.set_attached(Kind::User, false)),
    ("ListAttachedUserPolicies", |asking| asking.list_attached(Kind::User)),
    ("AttachGroupPolicy", |asking| asking.set_attached(Kind::Group, true)),
    ("DetachGroupPolicy", |asking| asking.set_attached(Kind::Group, false)),
    ("ListAttachedGroupPolicies", |asking| asking.list_attached(Kind::Group)),
    ("AttachRolePolicy", |asking| asking.set_attached(Kind::Role, true)),
    ("DetachRolePolicy", |asking| asking.set_attached(Kind::Role, false)),
    ("ListAttachedRolePolicies", |asking| asking.list_attached(Kind::Role)),
    ("PutUserPolicy", |asking| asking.put_inline(Kind::User)),
    ("GetUserPolicy", |asking| asking.get_inline(Kind::User)),
    ("DeleteUserPolicy", |asking| asking.delete_inline(Kind::User)),
    ("ListUserPolicies", |asking| asking.list_inline(Kind::User)),
    ("PutGroupPolicy", |asking| asking.put_inline(Kind::Group)),
    ("GetGroupPolicy", |asking| asking.get_inline(Kind::Group)),
    ("DeleteGroupPolicy", |asking| asking.delete_inline(Kind::Group)),
    ("ListGroupPolicies", |asking| asking.list_inline(Kind::Group)),
    ("PutRolePolicy", |asking| asking.put_inline(Kind::Role)),
    ("GetRolePolicy", |asking| asking.get_inline(Kind::Role)),
    ("DeleteRolePolicy", |asking| asking.delete_inline(Kind::Role)),
    ("ListRolePolicies", |asking| asking.list_inline(Kind::Role)),
    ("CreateOpenIDConnectProvider", |asking| asking.create_provider()),
    ("GetOpenIDConnectProvider", |asking| asking.get_provider()),
    ("ListOpenIDConnectProviders", |asking| asking.list_providers()),
    ("DeleteOpenIDConnectProvider", |asking| asking.delete_provider()),
    ("AddClientIDToOpenIDConnectProvider", |asking| asking.set_client(true)),
    ("RemoveClientIDFromOpenIDConnectProvider", |asking| asking.set_client(false)),
    ("UpdateOpenIDConnectProviderThumbprint", |asking| asking.update_thumbprints()),
    ("TagOpenIDConnectProvider", |asking| asking.tag(Tagged::Provider)),
    ("UntagOpenIDConnectProvider", |asking| asking.untag(Tagged::Provider)),
    ("ListOpenIDConnectProviderTags", |asking| asking.list_tags(Tagged::Provider)),
    // Tools that remove users and roles ask for these first. There are none here.
    ("ListInstanceProfilesForRole", |asking| asking.list_none(Some(Kind::Role), "InstanceProfiles")),
    ("ListMFADevices", |asking| asking.list_none(Some(Kind::User), "MFADevices")),
    ("ListSigningCertificates", |asking| asking.list_none(Some(Kind::User), "Certificates")),
    ("ListSSHPublicKeys", |asking| asking.list_none(Some(Kind::User), "SSHPublicKeys")),
    ("ListServiceSpecificCredentials", |asking| {
        asking.list_none(Some(Kind::User), "ServiceSpecificCredentials")
    }),
    ("ListAccountAliases", |asking| asking.list_none(None, "AccountAliases")),
    ("ListInstanceProfiles", |asking| asking.list_none(None, "InstanceProfiles")),
    ("ListSAMLProviders", |asking| asking.list_none(None, "SAMLProviderList")),
    ("ListServerCertificates", |asking| asking.list_none(None, "ServerCertificateMetadataList")),
    ("ListVirtualMFADevices", |asking| asking.list_none(None, "VirtualMFADevices")),
    ("GetLoginProfile", |asking| asking.find_none(Some(Kind::User), "login profile")),
    ("DeleteLoginProfile", |asking| asking.find_none(Some(Kind::User), "login profile")),
    ("GetSSHPublicKey", |asking| asking.find_none(Some(Kind::User), "SSH public key")),
    ("DeleteSSHPublicKey", |asking| asking.find_none(Some(Kind::User), "SSH public key")),
    ("DeleteSigningCertificate", |asking| asking.find_none(Some(Kind::User), "signing certificate")),
    ("DeleteServiceSpecificCredential", |asking| asking.find_none(Some(Kind::User), "credential")),
    ("GetMFADevice", |asking| asking.find_none(Some(Kind::User), "MFA device")),
    ("DeactivateMFADevice", |asking| asking.find_none(Some(Kind::User), "MFA device")),
    ("DeleteVirtualMFADevice", |asking| asking.find_none(None, "MFA device")),
    ("GetAccountPasswordPolicy", |asking| asking.find_none(None, "password policy")),
    ("DeleteAccountPasswordPolicy", |asking| asking.find_none(None, "password policy")),
    ("DeleteAccountAlias", |asking| asking.find_none(None, "account alias")),
    ("GetInstanceProfile", |asking| asking.find_none(None, "instance profile")),
    ("DeleteInstanceProfile", |asking| asking.find_none(None, "instance profile")),
    ("GetSAMLProvider", |asking| asking.find_none(None, "SAML provider")),
    ("DeleteSAMLProvider", |asking| asking.find_none(None, "SAML provider")),
    ("GetServerCertificate", |asking| asking.find_none(None, "server certificate")),
    ("DeleteServerCertificate", |asking| asking.find_none(None, "server certificate")),
    ("SimulatePrincipalPolicy", |asking| asking.simulate_principal()),
    ("SimulateCustomPolicy", |asking| asking.simulate_custom()),
    // AWS has no operation that refuses all keys of a user at once, or that ends what a group may do.
    ("DisableUser", |asking| asking.set_disabled(Kind::User, true)),
    ("EnableUser", |asking| asking.set_disabled(Kind::User, false)),
    ("DisableGroup", |asking| asking.set_disabled(Kind::Group, true)),
    ("EnableGroup", |asking| asking.set_disabled(Kind::Group, false)),
    // Nor are the accounts of the store of AWS, and quotas.
    ("CreateAccount", |asking| asking.create_account()),
    ("ListAccounts", |asking| asking.list_accounts()),
    ("DeleteAccount", |asking| asking.delete_account()),
    ("PutQuota", |asking| asking.put_quota()),
    ("GetQuota", |asking| asking.get_quota()),
    ("ListQuotas", |asking| asking.list_quotas()),
    ("DeleteQuota", |asking| asking.delete_quota()),
    ("PutAccessKeyLimit", |asking| asking.put_key_limit()),
];

/// Operations that give a user or role the permissions boundary in their parameters.
const SET_BOUNDARY: [&str; 4] =
    ["CreateUser", "CreateRole", "PutUserPermissionsBoundary", "PutRolePermissionsBoundary"];
/// Operations that give a resource the tags in their parameters.
const SET_TAGS: [&str; 8] = [
    "CreateUser",
    "CreateRole",
    "CreatePolicy",
    "CreateOpenIDConnectProvider",
    "TagUser",
    "TagRole",
    "TagPolicy",
    "TagOpenIDConnectProvider",
];

/// A request whose operation is known, in the account of its caller.
struct Asking<'a> {
    request: &'a Request<'a>,
    form: Form<'a>,
    action: &'static str,
    account: &'a Account,
}

/// Says what a request changes and answers.
///
/// # Errors
/// `InvalidAction` for an unknown operation, `AccessDenied`, and the errors of the operation.
pub fn plan(request: &Request<'_>) -> Result<Plan, ApiError> {
    let form = Form(request.form);
    let name = form.needed("Action")?;
    let &(action, planner) = OPERATIONS
        .iter()
        .find(|(known, _)| *known == name)
        .ok_or_else(|| unsupported::unknown_action(&name))?;
    parameters::validate(action, form)?;
    let principal = request.principal;
    let named = form.get("AccountId")?;
    if named.is_some() && !principal.is_operator {
        let text = "Only the operator may name an account: everybody else works in his own.";
        return Err(ApiError::new(Code::AccessDenied, text.to_owned()));
    }
    let id = named.as_deref().or(principal.account.as_deref()).unwrap_or_default();
    let account = request.accounts.account(id).ok_or_else(|| {
        if named.is_some() {
            return ApiError::new(Code::NoSuchEntity, format!("The account {id} cannot be found."));
        }
        let text = "The caller belongs to the configuration file, not to an account with users. Use the root user's access key.";
        ApiError::new(Code::AccessDenied, text.to_owned())
    })?;
    let asking = Asking { request, form, action, account };
    // Some operations need no permission, so the type of credentials is checked here for all.
    if !principal.credentials_permit(&asking.policy_action()) {
        let text = format!("Cannot call {action} with session credentials");
        return Err(ApiError::new(Code::AccessDenied, text));
    }
    planner(&asking)
}

impl Asking<'_> {
    /// Refuses a caller whose policies do not permit the operation on `resource`, an ARN.
    fn check(&self, resource: &str) -> Result<(), ApiError> {
        self.check_on(resource, None)
    }

    /// What conditions of policies may ask about an operation: the policies that it names, and tags and boundary of `entity`, which it
    /// is about.
    fn facts(&self, resource: &str, entity: Option<&Arc<Entity>>) -> Result<ServiceContext<'_>, ApiError> {
        let of_resource = || self.tags_of(resource).map(stria_accounts::resource_tag_values);
        let mut more =
            entity.map(|entity| entity.condition_values()).or_else(of_resource).unwrap_or_default();
        let mut add = |name: String, value: Option<String>| {
            more.extend(value.map(|value| (name, vec![value])));
        };
        // A parameter counts where the operation reads it: elsewhere the caller could fulfil any condition with it.
        if self.action.starts_with("Attach") || self.action.starts_with("Detach") {
            add("iam:policyarn".to_owned(), self.form.get("PolicyArn")?);
        }
        if self.action == "CreateAccessKey" {
            // The key never expires, which matters to MinIO policies that limit the lifetime of keys.
            add("svc:durationseconds".to_owned(), Some((u64::MAX / 1000).to_string()));
        }
        if SET_BOUNDARY.contains(&self.action) {
            add("iam:permissionsboundary".to_owned(), self.form.get("PermissionsBoundary")?);
        }
        let mut tag_keys = Vec::new();
        if SET_TAGS.contains(&self.action) {
            for (key, value) in self.form.tags()? {
                add(format!("{}{}", Key::REQUEST_TAG_PREFIX, key.to_lowercase()), Some(value));
                tag_keys.push(key);
            }
        } else if self.action.starts_with("Untag") {
            tag_keys = self.form.members("TagKeys")?;
        }
        more.insert(Key::TAG_KEYS.to_owned(), tag_keys);
        Ok(ServiceContext { base: self.request.context, values: more })
    }

    /// Returns the operation's action as policies name it.
    fn policy_action(&self) -> String {
        let service = if answer::is_of_sts(self.action) { "sts" } else { "iam" };
        format!("{service}:{}", self.action)
    }

    /// Does the same as [`Self::check`] for an operation on `entity`.
    fn check_on(&self, resource: &str, entity: Option<&Arc<Entity>>) -> Result<(), ApiError> {
        let action = self.policy_action();
        let facts = self.facts(resource, entity)?;
        let call = Call { action: &action, resource, context: &facts };
        if self.request.principal.is_authorized(&call, ImplicitGrant::None) {
            return Ok(());
        }
        Err(self.denied(&action, resource))
    }

    fn denied(&self, action: &str, resource: &str) -> ApiError {
        let who = self.request.principal.caller_arn();
        let text = format!("User: {who} is not authorized to perform: {action} on resource: {resource}");
        ApiError::new(Code::AccessDenied, text)
    }

    fn reads(&self, answer: Answer) -> Plan {
        Plan { command: None, answer: answer.of(self.action), quota: None }
    }

    fn changes(&self, change: Change, answer: Answer) -> Plan {
        let command = Command { account: self.account.record.id.clone(), change };
        Plan { command: Some(command), answer: answer.of(self.action), quota: None }
    }
}

#[cfg(test)]
mod tests;
