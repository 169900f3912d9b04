//! The claims of an OpenID Connect (OIDC) token as condition keys and policy variables.
//!
//! A session from `AssumeRoleWithWebIdentity` carries the claims of its token. Policies name them
//! as AWS does, `id.example.com:sub`, or as MinIO does, `jwt:sub`. Source: IAM User Guide,
//! "Available keys for AWS OIDC federation".

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// MinIO's prefix for claims. It matches every provider.
const ANY_PROVIDER: &str = "jwt:";

/// The provider of a user from a directory, whose claims are `user`, `username` and `groups`.
pub const LDAP_PROVIDER: &str = "ldap";

/// The verified claims with which a session was started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebIdentity {
    /// The provider's URL without its scheme, as in its ARN.
    pub provider: String,
    /// The values of each claim, by the claim's name in lower case.
    pub claims: BTreeMap<String, Vec<String>>,
}

impl WebIdentity {
    /// Returns the values of the condition key `key`, which is in lower case. The result is empty
    /// if the key names another provider or a claim that the token did not have.
    #[must_use]
    pub fn values(&self, key: &str) -> &[String] {
        let provider = self.provider.trim_end_matches('/');
        let of_provider = || {
            let (prefix, rest) = key.split_at_checked(provider.len())?;
            let claim = rest.trim_start_matches('/').strip_prefix(':')?;
            prefix.eq_ignore_ascii_case(provider).then_some(claim)
        };
        let claim = key.strip_prefix(ANY_PROVIDER).filter(|_| provider != LDAP_PROVIDER).or_else(of_provider);
        claim.and_then(|claim| self.claims.get(claim)).map_or(&[], Vec::as_slice)
    }

    /// Returns an estimate of the memory that the claims take, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        const STRING_OVERHEAD: usize = 64;
        let strings = self.claims.keys().chain(self.claims.values().flatten());
        strings.map(|text| STRING_OVERHEAD + text.len()).sum()
    }
}

/// Returns whether the condition key `key`, in lower case, names a claim. Its prefix is then `jwt`,
/// `ldap` or a URL, which a dot, a path or a port distinguishes from the name of a service.
pub(crate) fn is_claim(key: &str) -> bool {
    let Some((prefix, rest)) = key.split_once(':').filter(|(_, rest)| !rest.is_empty()) else {
        return false;
    };
    let has_port = rest.starts_with(|first: char| first.is_ascii_digit()) && rest.contains(':');
    key.starts_with(ANY_PROVIDER) || prefix == LDAP_PROVIDER || prefix.contains(['.', '/', '[']) || has_port
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_match_only_their_own_provider() {
        let claims = BTreeMap::from([("cognito:groups".to_owned(), vec!["staff".to_owned()])]);
        let identity = WebIdentity { provider: "Id.example/Realm/".to_owned(), claims };
        for prefix in ["id.example/realm", "id.example/realm/", "jwt"] {
            assert_eq!(identity.values(&format!("{prefix}:cognito:groups")), ["staff"], "{prefix}");
        }
        for prefix in ["id.example", "id.example/realm2", "id.example/other", "ldap"] {
            assert!(identity.values(&format!("{prefix}:cognito:groups")).is_empty(), "{prefix}");
        }
    }

    #[test]
    fn keys_of_services_are_not_claims() {
        for key in
            ["jwt:sub", "ldap:user", "id.example:sub", "dex/realm:sub", "localhost:8080:sub", "[::1]:80:sub"]
        {
            assert!(is_claim(key), "{key}");
        }
        for key in ["jwt:", "sts:externalid", "s3:existingobjecttag/a.b:1:c"] {
            assert!(!is_claim(key), "{key}");
        }
    }
}
