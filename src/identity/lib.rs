//! The identities that can sign requests and own buckets and objects, and the keys that protect
//! their secrets.
//!
//! Every access key maps to one identity. The operator (root) and the identities in the
//! configuration file are fixed while the server runs. IAM users can change, and every core has
//! such a change before it is acknowledged.
//!
//! Invariant: only [`keyring::Keyring::load`] and [`owner_ids::keep`], which run at startup, touch
//! a file, and only [`login`] uses the network. Nothing else blocks, so data cores may call it.

pub mod keyring;
pub mod login;
pub mod owner_ids;
pub mod sessions;
pub mod site_key;
pub mod transport;

use std::{collections::BTreeMap, sync::Arc};

use stria_accounts::{Accounts, Identity, SessionKind, TemporaryKey};
use stria_base::Credentials;
use stria_config::IdentityConfig;
use stria_iam::{Principal, PrincipalPattern};
use stria_s3::{config::acl::Directory, response::Owner};
use stria_sigv4::{AuthError, Secret, SecretSource};
use zeroize::Zeroizing;

/// The identities that are fixed at startup: the operator first, then those of the configuration
/// file. Shared by all cores.
#[derive(Clone, Debug)]
pub struct StaticIdentities {
    all: Vec<Identity>,
    by_access_key: BTreeMap<Box<str>, usize>,
    /// For each canonical id, the index in `all` of the first identity that has it: identities of
    /// one account may share an id.
    by_canonical_id: BTreeMap<Box<str>, usize>,
    /// Whether responses show the names of owners.
    show_names: bool,
}

impl StaticIdentities {
    /// Builds the set from the operator (`root`, with the canonical id `root_id`) and the
    /// `[[identity]]` tables of the configuration file. A table with the operator's access key
    /// describes the operator. Responses include display names only if `show_names` is set.
    #[must_use]
    pub fn new(root: &Credentials, root_id: String, tables: &[IdentityConfig], show_names: bool) -> Self {
        let described = tables.iter().find(|table| table.access_key == root.access_key);
        let operator = described.cloned().unwrap_or_else(|| IdentityConfig {
            name: "root".into(),
            access_key: root.access_key.clone(),
            secret_key: root.secret_key.clone(),
            canonical_id: root_id,
            display_name: "root".into(),
            email: None,
            account: None,
            tenant: None,
            root: true,
        });
        let operator = IdentityConfig { secret_key: root.secret_key.clone(), ..operator };
        let others = tables.iter().filter(|table| table.access_key != root.access_key).cloned();
        let configs: Vec<IdentityConfig> = std::iter::once(operator).chain(others).collect();
        let identity = |(nth, config): (usize, &IdentityConfig)| Identity {
            principal: Principal { is_operator: nth == 0, ..principal(config, &configs) },
            secret_key: Zeroizing::new(config.secret_key.0.clone()),
            display_name: if show_names { config.display_name.clone() } else { String::new() },
            email: config.email.clone(),
            expires_ms: None,
            rate: None,
        };
        let all: Vec<Identity> = configs.iter().enumerate().map(identity).collect();
        let by_access_key =
            all.iter().enumerate().map(|(i, identity)| (identity.principal.access_key.clone(), i)).collect();
        let mut by_canonical_id = BTreeMap::new();
        for (i, identity) in all.iter().enumerate() {
            by_canonical_id.entry(identity.principal.canonical_id.clone()).or_insert(i);
        }
        Self { all, by_access_key, by_canonical_id, show_names }
    }

    /// The operator.
    #[must_use]
    pub fn operator(&self) -> &Identity {
        &self.all[0]
    }

    /// Makes the operator the root user of the store's first account, unless the configuration
    /// names another one.
    pub fn join(&mut self, account: &str) {
        self.all[0].principal.account.get_or_insert_with(|| account.into());
    }

    /// Returns these identities with the operator as the root user of an account that the sites
    /// share.
    #[must_use]
    pub fn with_operator_of(&self, account: &str, canonical_id: &str) -> Self {
        let mut adopted = self.clone();
        let operator = &mut adopted.all[0].principal;
        (operator.account, operator.canonical_id) = (Some(account.into()), canonical_id.into());
        operator.owner_ids.push(canonical_id.into());
        operator.owner_ids.sort_unstable();
        adopted.by_canonical_id.insert(canonical_id.into(), 0);
        adopted
    }

    fn by_access_key(&self, access_key: &str) -> Option<&Identity> {
        self.by_access_key.get(access_key).map(|i| &self.all[*i])
    }

    fn by_canonical_id(&self, id: &str) -> Option<&Identity> {
        self.by_canonical_id.get(id).map(|i| &self.all[*i])
    }
}

/// Temporary credentials whose token has been decrypted.
struct OpenSession {
    identity: Identity,
    token: Box<[u8]>,
    key: TemporaryKey,
}

impl std::fmt::Debug for OpenSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.identity.fmt(f)
    }
}

/// One core's current view of all identities.
#[derive(Clone, Debug)]
pub struct Identities {
    fixed: Arc<StaticIdentities>,
    accounts: Arc<Accounts>,
    /// The request's temporary credentials.
    session: Option<Arc<OpenSession>>,
    /// Whether the request has a session token that is corrupt or from another store.
    has_invalid_token: bool,
}

impl Identities {
    /// Joins the identities that are fixed with those of the accounts.
    #[must_use]
    pub fn new(fixed: Arc<StaticIdentities>, accounts: Arc<Accounts>) -> Self {
        Self { fixed, accounts, session: None, has_invalid_token: false }
    }

    /// The same identities with other accounts.
    #[must_use]
    pub fn with(&self, accounts: Arc<Accounts>) -> Self {
        Self::new(self.fixed.clone(), accounts)
    }

    /// The same identities, for a request whose session token cannot be decrypted.
    #[must_use]
    pub fn with_invalid_token(&self) -> Self {
        Self { has_invalid_token: true, ..self.clone() }
    }

    /// Returns these identities plus the session `key`, which was decrypted from `token`. Returns
    /// `None` if the session's parent access key or role no longer exists.
    #[must_use]
    pub fn with_session(&self, key: &TemporaryKey, token: &[u8]) -> Option<Self> {
        let parent = |mark: u64| self.by_access_key(&key.parent).filter(|it| it.secret_mark() == mark);
        let identity = match &key.of {
            SessionKind::Holder { secret_mark } => key.of_holder(parent(*secret_mark)?),
            SessionKind::Role { parent_mark: None, .. } => self.accounts.of_role(key)?,
            SessionKind::Role { parent_mark: Some(mark), .. } => {
                let ends = [parent(*mark)?.expires_ms, Some(key.expires_ms)];
                Identity { expires_ms: ends.into_iter().flatten().min(), ..self.accounts.of_role(key)? }
            }
            SessionKind::Login { .. } => self.accounts.of_login(key)?,
        };
        let session = OpenSession { identity, token: token.into(), key: key.clone() };
        Some(Self { session: Some(Arc::new(session)), ..self.clone() })
    }

    fn of_session(&self, access_key: &str) -> Option<&OpenSession> {
        self.session.as_deref().filter(|session| *session.identity.principal.access_key == *access_key)
    }

    /// The contents of the request's session token, if it has one.
    #[must_use]
    pub fn session_key(&self) -> Option<&TemporaryKey> {
        self.session.as_ref().map(|session| &session.key)
    }

    /// Returns an estimate of the memory of the session's principal, claims and policies, in bytes.
    #[must_use]
    pub fn session_bytes(&self) -> usize {
        let Some(OpenSession { identity, .. }) = self.session.as_deref() else { return 0 };
        let limits = identity.principal.permissions.iter().flat_map(|rights| rights.limits.iter().flatten());
        let claims = identity.principal.web_identity().map_or(0, stria_iam::WebIdentity::memory_bytes);
        // The claims and the session tags are in the principal and in the key.
        identity.principal.memory_bytes()
            + stria_iam::SessionTag::memory_bytes(identity.principal.session_tags())
            + 2 * claims
            + limits.map(|policy| policy.memory_bytes()).sum::<usize>()
    }

    /// The accounts with their users, policies and access keys.
    #[must_use]
    pub fn accounts(&self) -> &Arc<Accounts> {
        &self.accounts
    }

    /// The operator.
    #[must_use]
    pub fn operator(&self) -> &Identity {
        self.fixed.operator()
    }

    /// Whether an access key belongs to the operator or to the configuration file.
    #[must_use]
    pub fn is_fixed(&self, access_key: &str) -> bool {
        self.fixed.by_access_key(access_key).is_some()
    }

    /// The identity with this access key; `None` when there is none, or when the key may not be
    /// used.
    #[must_use]
    pub fn by_access_key(&self, access_key: &str) -> Option<&Identity> {
        let temporary = || self.of_session(access_key).map(|session| &session.identity);
        let user = || self.accounts.identity(access_key).map(|identity| &**identity);
        self.fixed.by_access_key(access_key).or_else(temporary).or_else(user)
    }

    /// Whether a policy principal refers to an existing identity.
    #[must_use]
    pub fn know(&self, pattern: &PrincipalPattern) -> bool {
        self.fixed.all.iter().any(|identity| pattern.is(Some(&identity.principal)))
            || self.accounts.knows(pattern)
    }

    /// The account that owns things under this canonical id; `None` when there is none.
    #[must_use]
    pub fn account_of(&self, canonical_id: &str) -> Option<&str> {
        let fixed = self.fixed.by_canonical_id(canonical_id);
        let account = || self.accounts.by_canonical_id(canonical_id).map(|account| &*account.record.id);
        fixed.and_then(|identity| identity.principal.account.as_deref()).or_else(account)
    }

    /// Returns the owner with this canonical id, for responses. The display name is empty if the id
    /// is unknown or names are disabled.
    #[must_use]
    pub fn shown<'a>(&'a self, id: &'a str) -> Owner<'a> {
        let fixed = || self.fixed.by_canonical_id(id).map(|identity| &*identity.display_name);
        let account = || self.accounts.by_canonical_id(id).map(|account| &*account.record.name);
        let name = if self.fixed.show_names { fixed().or_else(account) } else { None };
        Owner { id, display_name: name.unwrap_or_default() }
    }
}

/// Converts an identity to the form in which policies and access control lists know it.
fn principal(config: &IdentityConfig, all: &[IdentityConfig]) -> Principal {
    let shares_account = |other: &&IdentityConfig| {
        config.canonical_id == other.canonical_id
            || (config.account.is_some() && config.account == other.account)
    };
    let mut owner_ids: Vec<Box<str>> =
        all.iter().filter(shares_account).map(|other| (*other.canonical_id).into()).collect();
    owner_ids.sort_unstable();
    owner_ids.dedup();
    Principal {
        name: (*config.name).into(),
        access_key: (*config.access_key).into(),
        id: (*config.access_key).into(),
        canonical_id: (*config.canonical_id).into(),
        account: config.account.as_deref().map(Into::into),
        tenant: config.tenant.as_deref().map(Into::into),
        is_root: config.root,
        is_operator: false,
        owner_ids,
        permissions: None,
        ..Principal::default()
    }
}

impl Directory for Identities {
    fn has_id(&self, id: &str) -> bool {
        self.fixed.by_canonical_id(id).is_some() || self.accounts.by_canonical_id(id).is_some()
    }

    fn id_of_email(&self, email: &str) -> Option<String> {
        let found = self.fixed.all.iter().find(|identity| {
            identity.email.as_deref().is_some_and(|known| known.eq_ignore_ascii_case(email))
        });
        found.map(|identity| identity.principal.canonical_id.to_string())
    }
}

impl SecretSource for Identities {
    fn secret(&self, access_key: &str) -> Option<Secret<'_>> {
        let identity = self.by_access_key(access_key).filter(|identity| !identity.is_bearer())?;
        let session_token = self.of_session(access_key).map(|session| &*session.token);
        Some(Secret { key: identity.secret_key.as_bytes(), session_token })
    }

    fn unknown_key(&self, access_key: &str) -> AuthError {
        match self.has_invalid_token {
            true => AuthError::InvalidToken,
            false => AuthError::UnknownAccessKey(access_key.into()),
        }
    }
}
