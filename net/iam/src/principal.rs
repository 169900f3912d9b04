//! Principals: the callers of requests, and how policies name them.
//!
//! Invariant: principals without an account share nothing with each other.

use std::{fmt, sync::Arc};

use crate::{PrincipalIds, permissions::Permissions};

/// An identity that signs requests, resolved once for each request. A request without a signature
/// has none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Principal {
    /// Name of the user, or of the role that the principal has assumed.
    pub name: Box<str>,
    /// Path of the user or role in its ARN, which begins and ends with `/`; empty stands for `/`.
    pub path: Box<str>,
    /// Id that no other user or role ever has; of an assumed role together with the session's name.
    /// Identities of the configuration file have their access key for it.
    pub id: Box<str>,
    /// Access key of the principal.
    pub access_key: Box<str>,
    /// The canonical id that responses show for the principal, and that owns the resources it
    /// creates.
    pub canonical_id: Box<str>,
    /// Account of the principal, never empty; `None` when it has no account.
    pub account: Option<Box<str>>,
    /// Tenant of the principal, which ARNs may name instead of the account; never empty, `None`
    /// when it has no tenant.
    pub tenant: Option<Box<str>>,
    /// Whether the principal is the root user of its account.
    pub is_root: bool,
    /// Whether the principal has the operator's credentials and may access all buckets.
    pub is_operator: bool,
    /// Every id under which something may belong to the principal or to its account, sorted.
    pub owner_ids: Vec<Box<str>>,
    /// Tags of the user or role, and of its session; the keys are in lower case, because policies
    /// may write them in any.
    pub tags: Vec<(Box<str>, Box<str>)>,
    /// The principal's identity policies, or `None` if it has all permissions of its account.
    pub permissions: Option<Arc<Permissions>>,
    /// The session of a principal with temporary credentials; `None` for an access key that stays.
    pub session: Option<Box<Session>>,
}

/// The time for which temporary credentials stand for a principal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// When the credentials were made, in milliseconds since 1970.
    pub issued_ms: u64,
    /// The permanent access key from which the credentials were obtained, directly or through role
    /// chaining. Empty for a web identity.
    pub parent: Box<str>,
    /// Name that the caller gave the session of the role it assumed; `None` when the principal is
    /// no role.
    pub role_session: Option<Box<str>>,
    /// The claims of the OIDC token that started the session; `None` for other sessions.
    pub web_identity: Option<Arc<crate::WebIdentity>>,
    /// The user of a company login that has obtained these credentials, also through other roles.
    pub external_user: Option<ExternalUserId>,
    /// The session tags, which [`Principal::in_session`] adds to the tags of the role.
    pub tags: Vec<SessionTag>,
}

/// A tag that was passed when a role was assumed. Source: IAM user guide, "Pass session tags in AWS
/// STS".
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SessionTag {
    /// The key as it was passed. Keys that differ only in case name the same tag.
    pub key: String,
    /// The value, which may be empty.
    pub value: String,
    /// Whether the sessions of further roles inherit the tag.
    pub is_transitive: bool,
}

impl SessionTag {
    /// Returns an estimate of the memory that `tags` take, in bytes.
    #[must_use]
    pub fn memory_bytes(tags: &[Self]) -> usize {
        tags.iter().map(|tag| 2 * size_of::<Self>() + tag.key.len() + tag.value.len()).sum()
    }
}

/// Identifies a user from an OpenID Connect provider or a directory.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ExternalUserId {
    /// The id of its account.
    pub account: Box<str>,
    /// Its unique id.
    pub id: Box<str>,
}

impl Principal {
    /// Returns the principal as it acts in `session`. A session tag replaces the role's tag with
    /// the same key.
    #[must_use]
    pub fn in_session(mut self, session: Session) -> Self {
        if let Some(name) = &session.role_session {
            self.id = format!("{}:{name}", self.id).into();
        }
        for tag in &session.tags {
            let key: Box<str> = tag.key.to_lowercase().into();
            self.tags.retain(|(known, _)| *known != key);
            self.tags.push((key, tag.value.as_str().into()));
        }
        Self { session: Some(Box::new(session)), ..self }
    }

    /// The tags that were passed to the principal's session, without those of its user or role.
    #[must_use]
    pub fn session_tags(&self) -> &[SessionTag] {
        self.session.as_ref().map_or(&[], |session| &session.tags)
    }

    /// Whether buckets and objects that belong to `id` belong to the principal's account.
    #[must_use]
    pub fn is_known_as(&self, id: &str) -> bool {
        *self.canonical_id == *id || self.owner_ids.binary_search_by(|known| (**known).cmp(id)).is_ok()
    }

    /// The account that the principal's own ARN names: its account, or its tenant when it has no
    /// account.
    #[must_use]
    pub fn arn_account(&self) -> &str {
        self.account.as_deref().or(self.tenant.as_deref()).unwrap_or_default()
    }

    /// The permanent access key that stands behind the principal; empty when a token of a identity
    /// provider does.
    #[must_use]
    pub fn permanent_key(&self) -> &str {
        self.session.as_ref().map_or(&*self.access_key, |session| &*session.parent)
    }

    /// Name of the session in which the principal has assumed a role; `None` when it has assumed
    /// none.
    #[must_use]
    pub fn role_session(&self) -> Option<&str> {
        self.session.as_ref()?.role_session.as_deref()
    }

    /// Whether a company login has issued these credentials to a user.
    #[must_use]
    pub fn is_login(&self) -> bool {
        self.session.as_ref().is_some_and(|it| it.parent.is_empty() && it.role_session.is_none())
            && self.permissions.as_ref().is_some_and(|permissions| permissions.claims.is_some())
    }

    /// Returns the user of a company login that the principal is or acts for. Whatever the
    /// principal starts must end with that user's access.
    #[must_use]
    pub fn external_user(&self) -> Option<ExternalUserId> {
        if self.permissions.as_ref().is_some_and(|permissions| permissions.claims.is_some()) {
            return Some(ExternalUserId { account: self.arn_account().into(), id: self.id.clone() });
        }
        self.session.as_ref()?.external_user.clone()
    }

    /// The claims of the token that started the principal's session, or else those of its user.
    #[must_use]
    pub fn web_identity(&self) -> Option<&crate::WebIdentity> {
        let of_session = self.session.as_ref().and_then(|session| session.web_identity.as_deref());
        of_session.or_else(|| self.permissions.as_ref()?.claims.as_deref())
    }

    /// The ARN of the user, of the account's root user, or of the role that the principal has
    /// assumed.
    #[must_use]
    pub fn arn(&self) -> String {
        let (account, name) = (self.arn_account(), &self.name);
        let path = if self.path.is_empty() { "/" } else { &*self.path };
        match self.role_session() {
            _ if self.is_root => format!("arn:aws:iam::{account}:root"),
            Some(_) => format!("arn:aws:iam::{account}:role{path}{name}"),
            None => format!("arn:aws:iam::{account}:user{path}{name}"),
        }
    }

    /// The ARN by which responses name the caller: for an assumed role, that of its session.
    #[must_use]
    pub fn caller_arn(&self) -> String {
        match self.role_session() {
            Some(session) => {
                format!("arn:aws:sts::{}:assumed-role/{}/{session}", self.arn_account(), self.name)
            }
            None => self.arn(),
        }
    }

    /// Returns an upper estimate of the memory that a copy of the principal and its permissions
    /// takes, in bytes, without the shared policies.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let tags = self.tags.iter().map(|(key, value)| 64 + key.len() + value.len());
        let permissions = self.permissions.iter().map(|permissions| {
            16 * permissions.granted.len()
                + permissions.groups.iter().map(|name| 32 + name.len()).sum::<usize>()
        });
        768 + self.name.len()
            + self.path.len()
            + SessionTag::memory_bytes(self.session_tags())
            + tags.chain(permissions).sum::<usize>()
    }

    /// Returns whether a policy names the principal with `name`. IAM names ignore case; names in
    /// the configuration file do not.
    fn is_called(&self, name: &str) -> bool {
        let is_in_iam = self.permissions.is_some() && !self.is_root;
        if is_in_iam { name.eq_ignore_ascii_case(&self.name) } else { *name == *self.name }
    }

    /// Whether an ARN with this account may mean the principal. An empty account means principals
    /// with neither account nor tenant.
    fn is_of(&self, account: &str) -> bool {
        match (self.account.as_deref(), self.tenant.as_deref()) {
            (None, None) => account.is_empty(),
            (own, tenant) => own == Some(account) || tenant == Some(account),
        }
    }
}

/// The callers to whom a statement of a policy applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrincipalPattern {
    /// Every caller, also requests without a signature.
    Wildcard,
    /// Every caller of this account.
    Account(Box<str>),
    /// One user of an account; the account may be empty.
    User {
        /// Account or tenant of the user.
        account: Box<str>,
        /// Path of the user as the ARN has it. It is checked when the policy is saved.
        path: Box<str>,
        /// Name of the user.
        name: Box<str>,
        /// Unique ID of the user when the policy was saved; `None` if it is not bound.
        id: Option<Box<str>>,
    },
    /// Any session of a role.
    Role {
        /// Account of the role.
        account: Box<str>,
        /// Path of the role as the ARN has it; empty in the ARN of a session, which has none.
        path: Box<str>,
        /// Name of the role.
        name: Box<str>,
        /// Unique ID of the role when the policy was saved; `None` if it is not bound.
        id: Option<Box<str>>,
        /// Name of the one session that is meant; `None` means all.
        session: Option<Box<str>>,
    },
    /// The user with this id, the configured identity with this access key, or any principal with
    /// this canonical id. Access keys of users never match, because users can choose them.
    Id(Box<str>),
    /// Any holder of a token from the identity provider with this ARN. It applies only in trust
    /// policies.
    Provider(Box<str>),
    /// A service of AWS: no caller of this server is one.
    Service,
}

/// A caller that wants to assume a role.
#[derive(Clone, Copy, Debug)]
pub enum Trustee<'a> {
    /// A caller with a signature.
    Principal(&'a Principal),
    /// The holder of a token from the identity provider with this ARN.
    Provider(&'a str),
}

impl fmt::Display for PrincipalPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wildcard | Self::Service => f.write_str("*"),
            Self::Account(id) | Self::Id(id) | Self::Provider(id) => f.write_str(id),
            Self::User { account, path, name, .. } => write!(f, "arn:aws:iam::{account}:user{path}{name}"),
            Self::Role { account, path, name, session: None, .. } => {
                write!(f, "arn:aws:iam::{account}:role{path}{name}")
            }
            Self::Role { account, name, session: Some(session), .. } => {
                write!(f, "arn:aws:sts::{account}:assumed-role/{name}/{session}")
            }
        }
    }
}

impl PrincipalPattern {
    /// Reads a principal of a policy document; `None` when no principal can be named like that.
    pub(crate) fn parse(kind: &str, value: &str) -> Option<Self> {
        match kind {
            "AWS" if value == "*" => Some(Self::Wildcard),
            "AWS" if value.starts_with("arn:") => Self::parse_arn(value),
            "AWS" if value.len() == 12 && value.bytes().all(|byte| byte.is_ascii_digit()) => {
                Some(Self::Account(value.into()))
            }
            "AWS" | "CanonicalUser" if !value.is_empty() && !value.contains('*') => {
                Some(Self::Id(value.into()))
            }
            "Federated" if !value.is_empty() => Some(Self::Provider(value.into())),
            "Service" if !value.is_empty() => Some(Self::Service),
            _ => None,
        }
    }

    /// Reads the ARN of an account (`…:root`), user, role or session of a role; `None` for any
    /// other ARN.
    fn parse_arn(arn: &str) -> Option<Self> {
        let parts: Vec<&str> = arn.splitn(6, ':').collect();
        let [_, partition, service, "", account, resource] = parts[..] else { return None };
        if !partition.starts_with("aws") {
            return None;
        }
        // Names of users and roles stand behind their path.
        let split = |rest: &str| {
            let (path, name) = rest.split_at(rest.rfind('/').map_or(0, |at| at + 1));
            (!name.is_empty()).then(|| (format!("/{path}").into(), name.into()))
        };
        let (account, id) = (Box::<str>::from(account), None);
        match (service, resource.split_once('/')) {
            ("iam", None) if resource == "root" && !account.is_empty() => Some(Self::Account(account)),
            ("iam", Some(("user", rest))) => {
                split(rest).map(|(path, name)| Self::User { account, path, name, id })
            }
            ("iam", Some(("role", rest))) => {
                split(rest).map(|(path, name)| Self::Role { account, path, name, id, session: None })
            }
            ("sts", Some(("assumed-role", rest))) => {
                let (name, session) = rest.split_once('/').filter(|(_, session)| !session.is_empty())?;
                Some(Self::Role {
                    account,
                    path: "".into(),
                    name: name.into(),
                    id,
                    session: Some(session.into()),
                })
            }
            _ => None,
        }
    }

    /// Returns the key under which [`PrincipalIds`] holds the ID of this user or role; `None` for
    /// other principals.
    #[must_use]
    pub fn binding_key(&self) -> Option<String> {
        match self {
            Self::User { account, name, .. } => Some(format!("arn:aws:iam::{account}:user/{name}")),
            Self::Role { account, name, .. } => Some(format!("arn:aws:iam::{account}:role/{name}")),
            _ => None,
        }
    }

    pub(crate) fn bind(&mut self, ids: &PrincipalIds) {
        let bound = self.binding_key().and_then(|key| ids.get(&key));
        if let Self::User { id, .. } | Self::Role { id, .. } = self {
            *id = bound.map(|id| id.as_str().into());
        }
    }

    /// Returns whether the pattern covers `principal`, by its unique ID if the pattern is bound.
    /// With `is_restriction`, a match takes permissions away, and then the name counts as well.
    pub(crate) fn covers(&self, principal: Option<&Principal>, is_restriction: bool) -> bool {
        let (id, session) = match self {
            Self::User { id: Some(id), .. } => (id, None),
            Self::Role { id: Some(id), session, .. } => (id, session.as_deref()),
            _ => return self.is(principal),
        };
        let has_id = principal.is_some_and(|principal| {
            // The ID of a role session is the role's ID, a colon, and the session name.
            let rest = principal.id.strip_prefix(&**id);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
                && session.is_none_or(|session| principal.role_session() == Some(session))
        });
        has_id || (is_restriction && self.is(principal))
    }

    /// Whether the pattern covers `principal`; `None` is a request without a signature.
    #[must_use]
    pub fn is(&self, principal: Option<&Principal>) -> bool {
        let Some(principal) = principal else { return *self == Self::Wildcard };
        match self {
            Self::Wildcard => true,
            Self::Account(account) => principal.is_of(account),
            Self::User { account, name, .. } => {
                principal.is_called(name) && principal.role_session().is_none() && principal.is_of(account)
            }
            Self::Role { account, name, session, .. } => {
                let is_meant = |actual: &str| session.as_deref().is_none_or(|session| session == actual);
                principal.is_called(name)
                    && principal.role_session().is_some_and(is_meant)
                    && principal.is_of(account)
            }
            Self::Id(id) => **id == *principal.id || **id == *principal.canonical_id,
            Self::Provider(_) | Self::Service => false,
        }
    }

    /// Whether the pattern is about some callers of an account, or about one session of a role,
    /// where `whole` covers all.
    pub(crate) fn is_part_of(&self, whole: &Self) -> bool {
        match (self, whole) {
            (Self::User { account, .. } | Self::Role { account, .. }, Self::Account(whole)) => {
                account == whole
            }
            (
                Self::Role { account, name, session: Some(_), .. },
                Self::Role { account: other, name: whole, session: None, .. },
            ) => account == other && name.eq_ignore_ascii_case(whole),
            _ => false,
        }
    }
}
