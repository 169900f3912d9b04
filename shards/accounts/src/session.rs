//! Temporary credentials: an access key whose token says whom it stands for.
//!
//! Invariant: the server keeps no list of them. Whoever holds the token has what its access key or role has at that moment, so a key or
//! role that was removed or changed counts at once. The token is sealed with a root key of the store, so only the store can make one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stria_iam::{Policy, Principal, Session, WebIdentity};
use zeroize::Zeroizing;

use crate::{
    callers::{self, Identity},
    record::{Document, Kind},
    state::Accounts,
};

/// Whom temporary credentials stand for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionKind {
    /// Whoever has the permanent access key that asked for the credentials.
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
    },
}

/// A temporary access key with everything that its token says.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryKey {
    /// The access key, as requests name it.
    pub access_key: String,
    /// The secret key.
    pub secret_key: String,
    /// Id of the account to which the credentials belong.
    pub account: String,
    /// The permanent access key that asked for the credentials, perhaps by way of others; empty when a token of a provider did.
    pub parent: String,
    /// Whom the credentials stand for.
    pub of: SessionKind,
    /// When the credentials were made, in milliseconds since 1970.
    pub issued_ms: u64,
    /// When the credentials stop to work, in milliseconds since 1970.
    pub expires_ms: u64,
    /// Policies that narrow the credentials: one of them has to allow a request. Empty when nothing narrows them.
    pub limits: Vec<Document>,
    /// The claims of the OIDC token that the credentials were exchanged for, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_identity: Option<WebIdentity>,
}

impl TemporaryKey {
    /// Whoever signs with credentials that the permanent key of `holder` asked for.
    #[must_use]
    pub fn of_holder(&self, holder: &Identity) -> Identity {
        let ends = [holder.expires_ms, Some(self.expires_ms)];
        Identity {
            expires_ms: ends.into_iter().flatten().min(),
            rate: holder.rate,
            ..self.identity(holder.principal.clone(), holder.display_name.clone())
        }
    }

    /// Whoever signs with the key, given the principal it stands for, and the name that answers show for that one.
    fn identity(&self, principal: Principal, display_name: String) -> Identity {
        let limits: Vec<Arc<Policy>> = self.limits.iter().map(|it| it.policy().clone()).collect();
        let limits = if limits.is_empty() { Vec::new() } else { vec![limits] };
        let principal = callers::narrowed(principal, limits);
        let role_session = match &self.of {
            SessionKind::Role { session, .. } => Some((**session).into()),
            _ => None,
        };
        let id = match &role_session {
            Some(session) => format!("{}:{session}", principal.id).into(),
            None => principal.id.clone(),
        };
        let session = Some(Box::new(Session {
            issued_ms: self.issued_ms,
            parent: (*self.parent).into(),
            role_session,
            web_identity: self.web_identity.clone().map(Arc::new),
        }));
        Identity {
            principal: Principal { access_key: (*self.access_key).into(), id, session, ..principal },
            secret_key: Zeroizing::new(self.secret_key.clone()),
            display_name,
            email: None,
            expires_ms: Some(self.expires_ms),
            rate: None,
        }
    }
}

impl Accounts {
    /// Whoever signs with temporary credentials of a role; `None` when the role is gone.
    #[must_use]
    pub fn of_role(&self, key: &TemporaryKey) -> Option<Identity> {
        let account = self.account(&key.account)?;
        let SessionKind::Role { id, .. } = &key.of else { return None };
        let principal = callers::entity(account, account.all(Kind::Role).find(|role| role.id == *id)?)?;
        // Whoever asks for many sessions has no more requests for that.
        let rate = self.key(&key.parent).and_then(|parent| parent.rate);
        Some(Identity { rate, ..key.identity(principal, account.record.name.clone()) })
    }
}
