//! The IAM and STS query APIs: turns a request form into an account change and an XML response.
//!
//! Invariant: [`plan`] changes nothing. It authorizes the action, then returns the change to apply
//! and the response to send afterwards. Runs on any core, without I/O. Source: IAM API reference
//! (version 2010-05-08), STS API reference (version 2011-06-15). MFA, certificates and operations
//! on other AWS services are not supported.

mod accounts;
mod entities;
mod error;
mod form;
mod keys;
mod login;
mod page;
mod parameters;
mod policies;
mod providers;
mod quotas;
mod response;
mod roles;
mod session_tags;
mod simulate;
mod sts;
mod summary;
mod tags;
mod unsupported;
mod web_identity;

use std::sync::Arc;

use stria_accounts::{Account, Accounts, Change, Command, Entity, Kind, LoginPolicy, TemporaryKey};
use stria_http::Query;
use stria_iam::{Call, Context, ImplicitGrant, Key, Principal, PrincipalPattern, ServiceContext};

pub use self::{
    error::{ApiError, Code, write_error},
    login::UserLogin,
    quotas::{QuotaTask, QuotaUse},
    response::{Response, write_response},
    simulate::{Buckets, KnownBucket},
    web_identity::{Claims, WebIdentityLogin, identity_of, is_web_identity},
};
use self::{form::Form, tags::Tagged};

/// A signed IAM or STS request, with the state needed to handle it.
pub struct Request<'a> {
    /// The parameters of the request.
    pub form: Query<'a>,
    /// The caller.
    pub principal: &'a Principal,
    /// The mark of the caller's permanent key, or of the one that began its session
    /// ([`stria_accounts::Identity::secret_mark`]); 0 if there is none.
    pub secret_mark: u64,
    /// The request context, for policy conditions.
    pub context: &'a dyn Context,
    /// All accounts as they are now.
    pub accounts: &'a Accounts,
    /// The company logins that this host accepts.
    pub logins: &'a LoginPolicy,
    /// The current time, in milliseconds since 1970.
    pub now_ms: u64,
    /// Gives a text of that many random letters and digits, in upper case.
    pub random: &'a dyn Fn(usize) -> String,
    /// Seals the secret of an access key; `None` when the store has no root key.
    pub seal: &'a dyn Fn(&str, &str) -> Option<String>,
    /// Seals temporary credentials into their token; `None` when the store has no root key.
    pub seal_session: &'a dyn Fn(&TemporaryKey) -> Option<String>,
    /// Whether a policy principal refers to an existing identity.
    pub knows: &'a dyn Fn(&PrincipalPattern) -> bool,
    /// The buckets of this store.
    pub buckets: &'a dyn Buckets,
}

/// The result of planning a request: an optional change, and the response to send once it has been
/// applied.
#[derive(Debug)]
pub struct Plan {
    /// The change; `None` for a request that only reads.
    pub command: Option<Command>,
    /// The response to send.
    pub response: Response,
    /// For a quota request, the remaining work, which also produces the response.
    pub quota: Option<QuotaTask>,
}

/// How an operation makes its plan.
type Planner = fn(&ApiCall<'_>) -> Result<Plan, ApiError>;

/// Every operation by its name.
static OPERATIONS: &[(&str, Planner)] = &[
    ("GetCallerIdentity", |call_state| Ok(call_state.reads(response::caller(call_state)))),
    ("AssumeRole", |call_state| call_state.assume_role()),
    ("GetSessionToken", |call_state| call_state.session_token()),
    ("GetAccessKeyInfo", |call_state| call_state.key_info()),
    ("GetAccountSummary", |call_state| call_state.summary()),
    ("CreateUser", |call_state| call_state.create(Kind::User)),
    ("GetUser", |call_state| call_state.get_user()),
    ("ListUsers", |call_state| call_state.list(Kind::User)),
    ("UpdateUser", |call_state| call_state.rename(Kind::User)),
    ("DeleteUser", |call_state| call_state.delete(Kind::User)),
    ("TagUser", |call_state| call_state.tag(Tagged::Entity(Kind::User))),
    ("UntagUser", |call_state| call_state.untag(Tagged::Entity(Kind::User))),
    ("ListUserTags", |call_state| call_state.list_tags(Tagged::Entity(Kind::User))),
    ("PutUserPermissionsBoundary", |call_state| call_state.set_boundary(Kind::User, true)),
    ("DeleteUserPermissionsBoundary", |call_state| call_state.set_boundary(Kind::User, false)),
    ("CreateGroup", |call_state| call_state.create(Kind::Group)),
    ("GetGroup", |call_state| call_state.get_group()),
    ("ListGroups", |call_state| call_state.list(Kind::Group)),
    ("UpdateGroup", |call_state| call_state.rename(Kind::Group)),
    ("DeleteGroup", |call_state| call_state.delete(Kind::Group)),
    ("AddUserToGroup", |call_state| call_state.set_member(true)),
    ("RemoveUserFromGroup", |call_state| call_state.set_member(false)),
    ("ListGroupsForUser", |call_state| call_state.list_groups_for_user()),
    ("CreateRole", |call_state| call_state.create(Kind::Role)),
    ("GetRole", |call_state| call_state.get_role()),
    ("ListRoles", |call_state| call_state.list(Kind::Role)),
    ("UpdateRole", |call_state| call_state.update_role()),
    ("UpdateRoleDescription", |call_state| call_state.update_role_description()),
    ("UpdateAssumeRolePolicy", |call_state| call_state.update_trust()),
    ("DeleteRole", |call_state| call_state.delete(Kind::Role)),
    ("TagRole", |call_state| call_state.tag(Tagged::Entity(Kind::Role))),
    ("UntagRole", |call_state| call_state.untag(Tagged::Entity(Kind::Role))),
    ("ListRoleTags", |call_state| call_state.list_tags(Tagged::Entity(Kind::Role))),
    ("PutRolePermissionsBoundary", |call_state| call_state.set_boundary(Kind::Role, true)),
    ("DeleteRolePermissionsBoundary", |call_state| call_state.set_boundary(Kind::Role, false)),
    ("CreateAccessKey", |call_state| call_state.create_key()),
    ("ListAccessKeys", |call_state| call_state.list_keys()),
    ("UpdateAccessKey", |call_state| call_state.update_key()),
    ("DeleteAccessKey", |call_state| call_state.delete_key()),
    ("CreatePolicy", |call_state| call_state.create_policy()),
    ("GetPolicy", |call_state| call_state.get_policy()),
    ("ListPolicies", |call_state| call_state.list_policies()),
    ("DeletePolicy", |call_state| call_state.delete_policy()),
    ("TagPolicy", |call_state| call_state.tag(Tagged::Policy)),
    ("UntagPolicy", |call_state| call_state.untag(Tagged::Policy)),
    ("ListPolicyTags", |call_state| call_state.list_tags(Tagged::Policy)),
    ("CreatePolicyVersion", |call_state| call_state.create_version()),
    ("GetPolicyVersion", |call_state| call_state.get_version()),
    ("ListPolicyVersions", |call_state| call_state.list_versions()),
    ("DeletePolicyVersion", |call_state| call_state.delete_version()),
    ("SetDefaultPolicyVersion", |call_state| call_state.set_default_version()),
    ("ListEntitiesForPolicy", |call_state| call_state.list_entities_for_policy()),
    ("AttachUserPolicy", |call_state| call_state.set_attached(Kind::User, true)),
    ("DetachUserPolicy", |call_state| call_state.set_attached(Kind::User, false)),
    ("ListAttachedUserPolicies", |call_state| call_state.list_attached(Kind::User)),
    ("AttachGroupPolicy", |call_state| call_state.set_attached(Kind::Group, true)),
    ("DetachGroupPolicy", |call_state| call_state.set_attached(Kind::Group, false)),
    ("ListAttachedGroupPolicies", |call_state| call_state.list_attached(Kind::Group)),
    ("AttachRolePolicy", |call_state| call_state.set_attached(Kind::Role, true)),
    ("DetachRolePolicy", |call_state| call_state.set_attached(Kind::Role, false)),
    ("ListAttachedRolePolicies", |call_state| call_state.list_attached(Kind::Role)),
    ("PutUserPolicy", |call_state| call_state.put_inline(Kind::User)),
    ("GetUserPolicy", |call_state| call_state.get_inline(Kind::User)),
    ("DeleteUserPolicy", |call_state| call_state.delete_inline(Kind::User)),
    ("ListUserPolicies", |call_state| call_state.list_inline(Kind::User)),
    ("PutGroupPolicy", |call_state| call_state.put_inline(Kind::Group)),
    ("GetGroupPolicy", |call_state| call_state.get_inline(Kind::Group)),
    ("DeleteGroupPolicy", |call_state| call_state.delete_inline(Kind::Group)),
    ("ListGroupPolicies", |call_state| call_state.list_inline(Kind::Group)),
    ("PutRolePolicy", |call_state| call_state.put_inline(Kind::Role)),
    ("GetRolePolicy", |call_state| call_state.get_inline(Kind::Role)),
    ("DeleteRolePolicy", |call_state| call_state.delete_inline(Kind::Role)),
    ("ListRolePolicies", |call_state| call_state.list_inline(Kind::Role)),
    ("CreateOpenIDConnectProvider", |call_state| call_state.create_provider()),
    ("GetOpenIDConnectProvider", |call_state| call_state.get_provider()),
    ("ListOpenIDConnectProviders", |call_state| call_state.list_providers()),
    ("DeleteOpenIDConnectProvider", |call_state| call_state.delete_provider()),
    ("AddClientIDToOpenIDConnectProvider", |call_state| call_state.set_client(true)),
    ("RemoveClientIDFromOpenIDConnectProvider", |call_state| call_state.set_client(false)),
    ("UpdateOpenIDConnectProviderThumbprint", |call_state| call_state.update_thumbprints()),
    ("TagOpenIDConnectProvider", |call_state| call_state.tag(Tagged::Provider)),
    ("UntagOpenIDConnectProvider", |call_state| call_state.untag(Tagged::Provider)),
    ("ListOpenIDConnectProviderTags", |call_state| call_state.list_tags(Tagged::Provider)),
    // Tools list these before deleting a user or role. The lists are always empty here.
    ("ListInstanceProfilesForRole", |call_state| call_state.list_none(Some(Kind::Role), "InstanceProfiles")),
    ("ListMFADevices", |call_state| call_state.list_none(Some(Kind::User), "MFADevices")),
    ("ListSigningCertificates", |call_state| call_state.list_none(Some(Kind::User), "Certificates")),
    ("ListSSHPublicKeys", |call_state| call_state.list_none(Some(Kind::User), "SSHPublicKeys")),
    ("ListServiceSpecificCredentials", |call_state| {
        call_state.list_none(Some(Kind::User), "ServiceSpecificCredentials")
    }),
    ("ListAccountAliases", |call_state| call_state.list_none(None, "AccountAliases")),
    ("ListInstanceProfiles", |call_state| call_state.list_none(None, "InstanceProfiles")),
    ("ListSAMLProviders", |call_state| call_state.list_none(None, "SAMLProviderList")),
    ("ListServerCertificates", |call_state| call_state.list_none(None, "ServerCertificateMetadataList")),
    ("ListVirtualMFADevices", |call_state| call_state.list_none(None, "VirtualMFADevices")),
    ("GetLoginProfile", |call_state| call_state.find_none(Some(Kind::User), "login profile")),
    ("DeleteLoginProfile", |call_state| call_state.find_none(Some(Kind::User), "login profile")),
    ("GetSSHPublicKey", |call_state| call_state.find_none(Some(Kind::User), "SSH public key")),
    ("DeleteSSHPublicKey", |call_state| call_state.find_none(Some(Kind::User), "SSH public key")),
    ("DeleteSigningCertificate", |call_state| call_state.find_none(Some(Kind::User), "signing certificate")),
    ("DeleteServiceSpecificCredential", |call_state| call_state.find_none(Some(Kind::User), "credential")),
    ("GetMFADevice", |call_state| call_state.find_none(Some(Kind::User), "MFA device")),
    ("DeactivateMFADevice", |call_state| call_state.find_none(Some(Kind::User), "MFA device")),
    ("DeleteVirtualMFADevice", |call_state| call_state.find_none(None, "MFA device")),
    ("GetAccountPasswordPolicy", |call_state| call_state.find_none(None, "password policy")),
    ("DeleteAccountPasswordPolicy", |call_state| call_state.find_none(None, "password policy")),
    ("DeleteAccountAlias", |call_state| call_state.find_none(None, "account alias")),
    ("GetInstanceProfile", |call_state| call_state.find_none(None, "instance profile")),
    ("DeleteInstanceProfile", |call_state| call_state.find_none(None, "instance profile")),
    ("GetSAMLProvider", |call_state| call_state.find_none(None, "SAML provider")),
    ("DeleteSAMLProvider", |call_state| call_state.find_none(None, "SAML provider")),
    ("GetServerCertificate", |call_state| call_state.find_none(None, "server certificate")),
    ("DeleteServerCertificate", |call_state| call_state.find_none(None, "server certificate")),
    ("SimulatePrincipalPolicy", |call_state| call_state.simulate_principal()),
    ("SimulateCustomPolicy", |call_state| call_state.simulate_custom()),
    // These are extensions: AWS has no operation that disables a user or a group.
    ("DisableUser", |call_state| call_state.set_disabled(Kind::User, true)),
    ("EnableUser", |call_state| call_state.set_disabled(Kind::User, false)),
    ("DisableGroup", |call_state| call_state.set_disabled(Kind::Group, true)),
    ("EnableGroup", |call_state| call_state.set_disabled(Kind::Group, false)),
    // Nor are the accounts of the store of AWS, and quotas.
    ("CreateAccount", |call_state| call_state.create_account()),
    ("ListAccounts", |call_state| call_state.list_accounts()),
    ("DeleteAccount", |call_state| call_state.delete_account()),
    ("PutQuota", |call_state| call_state.put_quota()),
    ("GetQuota", |call_state| call_state.get_quota()),
    ("ListQuotas", |call_state| call_state.list_quotas()),
    ("DeleteQuota", |call_state| call_state.delete_quota()),
    ("PutAccessKeyLimit", |call_state| call_state.put_key_limit()),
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
struct ApiCall<'a> {
    request: &'a Request<'a>,
    form: Form<'a>,
    action: &'static str,
    account: &'a Account,
}

/// Authorizes a request, and returns its change and its response.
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
        let text = "Only the operator may specify an account. Other callers use their own.";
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
    let call_state = ApiCall { request, form, action, account };
    // Some operations need no permission, so the type of credentials is checked here for all.
    if !principal.credentials_permit(&call_state.policy_action()) {
        let text = format!("Cannot call {action} with session credentials");
        return Err(ApiError::new(Code::AccessDenied, text));
    }
    let mut plan = planner(&call_state)?;
    if let Some(command) = plan.command.take() {
        let change = account.authorize_key_changes(principal, request.context, command.change);
        let change = change.map_err(|denied| ApiError::new(Code::AccessDenied, denied.to_string()))?;
        plan.command = Some(Command { change, ..command });
    }
    Ok(plan)
}

impl ApiCall<'_> {
    /// Refuses a caller whose policies do not permit the operation on `resource`, an ARN.
    fn check(&self, resource: &str) -> Result<(), ApiError> {
        self.check_on(resource, None)
    }

    /// The condition context of an operation: the policies named in the request, and the tags and
    /// boundary of the target `entity`.
    fn condition_values(
        &self,
        resource: &str,
        entity: Option<&Arc<Entity>>,
    ) -> Result<ServiceContext<'_>, ApiError> {
        let of_resource = || self.tags_of(resource).map(stria_accounts::resource_tag_values);
        let mut more =
            entity.map(|entity| entity.condition_values()).or_else(of_resource).unwrap_or_default();
        let mut add = |name: String, value: Option<String>| {
            more.extend(value.map(|value| (name, vec![value])));
        };
        // Expose a parameter only if the operation uses it. Otherwise the caller could add it to
        // satisfy any condition.
        if self.action.starts_with("Attach") || self.action.starts_with("Detach") {
            add("iam:policyarn".to_owned(), self.form.get("PolicyArn")?);
        }
        if self.action == "CreateAccessKey" {
            // The key never expires, which matters to MinIO policies that limit the lifetime of
            // keys.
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
        let service = if response::is_of_sts(self.action) { "sts" } else { "iam" };
        format!("{service}:{}", self.action)
    }

    /// Does the same as [`Self::check`] for an operation on `entity`.
    fn check_on(&self, resource: &str, entity: Option<&Arc<Entity>>) -> Result<(), ApiError> {
        let action = self.policy_action();
        let condition_values = self.condition_values(resource, entity)?;
        let call = Call { action: &action, resource, context: &condition_values };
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

    fn reads(&self, response: Response) -> Plan {
        Plan { command: None, response: response.of(self.action), quota: None }
    }

    fn changes(&self, change: Change, response: Response) -> Plan {
        let command = Command { account: self.account.record.id.clone(), change };
        Plan { command: Some(command), response: response.of(self.action), quota: None }
    }
}

#[cfg(test)]
mod tests;
