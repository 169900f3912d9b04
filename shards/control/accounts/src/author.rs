//! The author of a configuration that causes background work, such as a replication rule.
//!
//! The work has the permissions that its author has when it runs. The author is a user or a role
//! and not an access key, so a rule outlives the credentials that made it. The policies that
//! narrowed those credentials stay with the rule, and so do their session tags.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use stria_iam::{ExternalUserId, Principal, Session, SessionTag, WebIdentity};

use crate::{
    LoginPolicy, TemporaryKey, callers,
    record::{Document, Kind},
    state::Accounts,
};

/// The identity of an [`Author`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuthorId {
    /// The root user of the account with this canonical id.
    Root(String),
    /// The identity of the configuration file with this access key.
    Configured(String),
    /// An IAM user, or a role in a session with a name.
    Entity {
        /// The id of the account.
        account: String,
        /// The id of the user or role, which is never reused.
        id: String,
        /// The name of the role's session; `None` for a user.
        session: Option<String>,
    },
}

/// The caller that has put a configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The identity.
    pub id: AuthorId,
    /// The address of the request, which stands in for `aws:SourceIp`.
    pub address: Option<IpAddr>,
    /// The policies of the access key and of the session. One of each list has to allow an action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    limits: Vec<Vec<Document>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    web_identity: Option<WebIdentity>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    external_user: Option<ExternalUserId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    session_tags: Vec<SessionTag>,
}

impl Author {
    /// Describes `principal`, which has signed with the temporary key `session` if there is one.
    #[must_use]
    pub fn new(
        accounts: &Accounts,
        principal: &Principal,
        session: Option<&TemporaryKey>,
        address: Option<IpAddr>,
    ) -> Self {
        let (role, key) = (principal.role_session(), accounts.key(principal.permanent_key()));
        let id = match (role, key) {
            _ if principal.is_root || principal.is_operator => {
                AuthorId::Root(principal.canonical_id.to_string())
            }
            (None, None) if !principal.is_login() => {
                AuthorId::Configured(principal.permanent_key().to_owned())
            }
            _ => AuthorId::Entity {
                account: principal.arn_account().to_owned(),
                id: principal.id.split(':').next().unwrap_or_default().to_owned(),
                session: role.map(str::to_owned),
            },
        };
        let of_key = Vec::from_iter(key.filter(|_| role.is_none()).and_then(|key| key.policy.clone()));
        let of_session = session.map(|session| session.limits.clone()).unwrap_or_default();
        let limits = [of_key, of_session].into_iter().filter(|list| !list.is_empty()).collect();
        Self {
            id,
            address,
            limits,
            web_identity: principal.web_identity().cloned(),
            external_user: principal.external_user(),
            session_tags: principal.session_tags().to_vec(),
        }
    }

    /// Returns the author with its present permissions, or `None` if it was deleted or disabled, or
    /// its company login has ended. `find_static` looks up root users and the identities of the
    /// configuration file.
    #[must_use]
    pub fn principal(
        &self,
        accounts: &Accounts,
        logins: &LoginPolicy,
        now_ms: u64,
        find_static: impl FnOnce(&AuthorId) -> Option<Principal>,
    ) -> Option<Principal> {
        if !logins.admits(accounts, self.external_user.as_ref(), now_ms) {
            return None;
        }
        let principal = match &self.id {
            AuthorId::Entity { account, id, session } => {
                let (account, kind) =
                    (accounts.account(account)?, session.as_ref().map_or(Kind::User, |_| Kind::Role));
                let entity = callers::entity(account, account.entity_by_id(kind, id)?)?;
                let Some(name) = session else { return Some(self.narrow(entity)) };
                let session = Session {
                    issued_ms: 0,
                    parent: "".into(),
                    role_session: Some((**name).into()),
                    web_identity: self.web_identity.clone().map(Into::into),
                    external_user: self.external_user.clone(),
                    tags: self.session_tags.clone(),
                };
                entity.in_session(session)
            }
            id => find_static(id)?,
        };
        Some(self.narrow(principal))
    }

    fn narrow(&self, principal: Principal) -> Principal {
        let policies = |list: &Vec<Document>| list.iter().map(|document| document.policy().clone()).collect();
        callers::narrowed(principal, self.limits.iter().map(policies).collect())
    }

    /// Estimates the memory that the author takes, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let limits = self.limits.iter().flatten().map(|document| document.policy().memory_bytes());
        size_of::<Self>()
            + limits.sum::<usize>()
            + SessionTag::memory_bytes(&self.session_tags)
            + self.web_identity.as_ref().map_or(0, WebIdentity::memory_bytes)
    }
}
