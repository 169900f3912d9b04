//! `GetAccountSummary`: the usage of an account and the limits that the server enforces on it.

use stria_accounts::{
    ATTACHED_MAX, GROUPS_MAX, GROUPS_PER_USER_MAX, INLINE_BYTES_MAX, KEYS_MAX, Kind, MANAGED_BYTES_MAX,
    POLICIES_MAX, ROLES_MAX, USERS_MAX, VERSIONS_MAX,
};
use stria_iam::POLICY_BYTES_MAX;

use crate::{
    ApiCall, Plan,
    error::ApiError,
    response::{Node, Response},
};

const QUOTAS: &[(&str, usize)] = &[
    ("UsersQuota", USERS_MAX),
    ("GroupsQuota", GROUPS_MAX),
    ("GroupsPerUserQuota", GROUPS_PER_USER_MAX),
    ("RolesQuota", ROLES_MAX),
    ("PoliciesQuota", POLICIES_MAX),
    ("AccessKeysPerUserQuota", KEYS_MAX),
    ("AttachedPoliciesPerUserQuota", ATTACHED_MAX),
    ("AttachedPoliciesPerGroupQuota", ATTACHED_MAX),
    ("AttachedPoliciesPerRoleQuota", ATTACHED_MAX),
    ("VersionsPerPolicyQuota", VERSIONS_MAX),
    ("PolicySizeQuota", MANAGED_BYTES_MAX),
    ("UserPolicySizeQuota", INLINE_BYTES_MAX),
    ("GroupPolicySizeQuota", INLINE_BYTES_MAX),
    ("RolePolicySizeQuota", INLINE_BYTES_MAX),
    ("AssumeRolePolicySizeQuota", POLICY_BYTES_MAX),
];

/// Counters of resources that cannot exist on this server.
const ALWAYS_ZERO: [&str; 7] = [
    "AccountMFAEnabled",
    "AccountPasswordPresent",
    "AccountSigningCertificatesPresent",
    "InstanceProfiles",
    "MFADevices",
    "MFADevicesInUse",
    "ServerCertificates",
];

impl ApiCall<'_> {
    pub fn summary(&self) -> Result<Plan, ApiError> {
        self.check("*")?;
        let account = self.account;
        let usage = [
            ("Users", account.count(Kind::User)),
            ("Groups", account.count(Kind::Group)),
            ("Roles", account.count(Kind::Role)),
            ("Providers", account.providers.len()),
            ("Policies", account.policies.len()),
            ("AccountAccessKeysPresent", account.keys_of(None).next().is_some().into()),
        ];
        let rows = usage.into_iter().chain(ALWAYS_ZERO.map(|key| (key, 0))).chain(QUOTAS.iter().copied());
        let entries =
            rows.map(|(key, value)| Node::Fields(vec![("key", key.into()), ("value", value.into())]));
        Ok(self.reads(Response::with(vec![("SummaryMap", Node::Entries(entries.collect()))])))
    }
}
