//! The ways in which a remote obtains credentials that expire.

use serde::{Deserialize, Serialize};

/// The source of a remote's credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LoginMethod {
    /// A file that another program keeps fresh: a Vault token, or AWS's JSON of credentials.
    File,
    /// Vault's AppRole. The remote's user is the role id, and its secret the secret id.
    Approle,
    /// Vault's Kubernetes login, with the token of the pod's service account.
    Kubernetes,
    /// AWS's AssumeRole, signed with the remote's access key.
    AssumeRole,
    /// AWS's AssumeRoleWithWebIdentity, with a token from a file.
    WebIdentity,
    /// The role of an EC2 instance, from its metadata service (IMDSv2).
    Instance,
}

/// The settings of a login.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The method.
    pub method: LoginMethod,
    /// The name of a Vault role, or the ARN of an AWS role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// The absolute path of the token or credentials, on every host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The mount of Vault's login method, or the URL of STS or of the metadata service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}
