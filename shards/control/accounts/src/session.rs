//! Temporary credentials: an access key whose session token identifies its principal.
//!
//! The server keeps no list of sessions. A session has the current permissions of its parent key or
//! role, so changing or removing those takes effect immediately. A role session needs both. The
//! token is encrypted with a root key of the store, so only the store can issue one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stria_iam::{ExternalUserId, Policy, Principal, Session, SessionTag, WebIdentity};
use zeroize::Zeroizing;

use crate::{
    callers::{self, Identity},
    record::{Document, Kind},
    state::Accounts,
};

/// Whom temporary credentials stand for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionKind {
    /// A session of the owner of the permanent access key that requested it.
    Holder {
        /// The [`Identity::secret_mark`] of that key: with another secret it is another key.
        secret_mark: u64,
    },
    /// The role with this id, in a session with a name.
    Role {
        /// Id of the role.
        id: String,
        /// Name of the session.
        session: String,
        /// The [`Identity::secret_mark`] of the parent key, if the session ends with that key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        parent_mark: Option<u64>,
    },
    /// The user with this id, who has signed in through a provider or a directory.
    Login {
        /// Id of the user.
        id: String,
    },
}

/// A temporary access key, with the contents of its session token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryKey {
    /// The access key, as requests name it.
    pub access_key: String,
    /// The secret key.
    pub secret_key: String,
    /// Id of the account to which the credentials belong.
    pub account: String,
    /// The permanent access key from which the credentials were obtained, directly or through role
    /// chaining. Empty for a web identity.
    pub parent: String,
    /// Whom the credentials stand for.
    pub of: SessionKind,
    /// When the credentials were made, in milliseconds since 1970.
    pub issued_ms: u64,
    /// When the credentials stop to work, in milliseconds since 1970.
    pub expires_ms: u64,
    /// Policies that narrow the credentials: one of them has to allow a request. Empty when nothing
    /// narrows them.
    pub limits: Vec<Document>,
    /// The claims of the OIDC token that the credentials were exchanged for, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_identity: Option<WebIdentity>,
    /// The user of a company login that has requested the credentials, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_user: Option<ExternalUserId>,
    /// The session tags of a role, including those inherited from the previous session.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<SessionTag>,
}

impl TemporaryKey {
    /// The identity of a session that the permanent key of `holder` requested.
    #[must_use]
    pub fn of_holder(&self, holder: &Identity) -> Identity {
        let ends = [holder.expires_ms, Some(self.expires_ms)];
        Identity {
            expires_ms: ends.into_iter().flatten().min(),
            rate: holder.rate,
            ..self.identity(holder.principal.clone(), holder.display_name.clone())
        }
    }

    /// The identity of this session, given its underlying principal and display name.
    fn identity(&self, principal: Principal, display_name: String) -> Identity {
        let limits: Vec<Arc<Policy>> = self.limits.iter().map(|it| it.policy().clone()).collect();
        let limits = if limits.is_empty() { Vec::new() } else { vec![limits] };
        let principal = callers::narrowed(principal, limits);
        let role_session = match &self.of {
            SessionKind::Role { session, .. } => Some((**session).into()),
            _ => None,
        };
        let session = Session {
            issued_ms: self.issued_ms,
            parent: (*self.parent).into(),
            role_session,
            web_identity: self.web_identity.clone().map(Arc::new),
            external_user: self.external_user.clone(),
            tags: self.tags.clone(),
        };
        Identity {
            principal: Principal { access_key: (*self.access_key).into(), ..principal.in_session(session) },
            secret_key: Zeroizing::new(self.secret_key.clone()),
            display_name,
            email: None,
            expires_ms: Some(self.expires_ms),
            rate: None,
        }
    }
}

impl Accounts {
    /// Returns the identity of a session from a company login (OpenID Connect or LDAP), or `None`
    /// if its user was removed or disabled.
    #[must_use]
    pub fn of_login(&self, key: &TemporaryKey) -> Option<Identity> {
        let account = self.account(&key.account)?;
        let SessionKind::Login { id } = &key.of else { return None };
        let user = account.entity_by_id(Kind::User, id)?;
        Some(key.identity(callers::entity(account, user)?, account.record.name.clone()))
    }

    /// The identity of a role session, or `None` if the role was deleted, or if its
    /// [external user](TemporaryKey::external_user) is removed, disabled or gone.
    #[must_use]
    pub fn of_role(&self, key: &TemporaryKey) -> Option<Identity> {
        let account = self.account(&key.account)?;
        let SessionKind::Role { id, .. } = &key.of else { return None };
        let principal = callers::entity(account, account.entity_by_id(Kind::Role, id)?)?;
        // Sessions share the rate limit of their parent key, so creating more of them gains
        // nothing.
        let rate = self.key(&key.parent).and_then(|parent| parent.rate);
        let has_user = key.external_user.as_ref().is_none_or(|user| self.active_external(user).is_some());
        has_user.then(|| Identity { rate, ..key.identity(principal, account.record.name.clone()) })
    }
}
