//! The identity behind each access key. Identities are precomputed when accounts change, so that
//! requests only look them up.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use stria_base::{SharedMap, hash::hash64};
use stria_iam::{Permissions, Policy, Principal};
use zeroize::Zeroizing;

use crate::{
    record::{AccessKey, Entity, Kind, Rate},
    state::{Account, SecretDecryptor},
};

/// The identity that signs requests with one access key.
#[derive(Clone, PartialEq)]
pub struct Identity {
    /// The identity in the form in which policies and access control lists know it.
    pub principal: Principal,
    /// The secret key.
    pub secret_key: Zeroizing<String>,
    /// Name that responses show for the owner of buckets and objects; may be empty.
    pub display_name: String,
    /// E-mail address by which grants may name the identity; `None` when it has none.
    pub email: Option<String>,
    /// When the access key stops to work, in milliseconds since 1970; `None` when it never does.
    /// The [`LoginPolicy`](crate::LoginPolicy) may end it earlier.
    pub expires_ms: Option<u64>,
    /// How much the access key may be used; `None` when that is not limited.
    pub rate: Option<Rate>,
}

impl Identity {
    /// A fingerprint of the secret key. It is embedded in session tokens and does not reveal the
    /// secret.
    #[must_use]
    pub fn secret_mark(&self) -> u64 {
        hash64(0, self.secret_key.as_bytes())
    }
}

impl fmt::Debug for Identity {
    /// Leaves out the secret key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("principal", &self.principal).finish_non_exhaustive()
    }
}

/// Supplies the secrets of access keys. Secrets of unchanged keys are reused from the previous
/// identities, because decrypting one takes microseconds and an account may have thousands.
pub(crate) struct Secrets<'a> {
    pub(crate) opener: &'a SecretDecryptor,
    /// The account before the change.
    pub(crate) account: &'a Account,
    /// All identities before the change.
    pub(crate) identities: &'a SharedMap<Arc<str>, Arc<Identity>>,
}

impl Secrets<'_> {
    /// The secret of a key; `None` when the root key that sealed it is missing.
    fn of(&self, key: &Arc<AccessKey>) -> Option<Zeroizing<String>> {
        let same = self.account.keys.get(&key.id).filter(|known| Arc::ptr_eq(known, key));
        let identity = same.and_then(|key| self.identities.get(&*key.id));
        identity.map(|identity| identity.secret_key.clone()).or_else(|| self.opener.open(key))
    }
}

/// Returns the ids of the access keys of a holder, each with its identity if it may be used.
pub(crate) fn of_holder<'a>(
    account: &'a Account,
    holder: &str,
    secrets: &Secrets<'_>,
) -> Vec<(&'a str, Option<Identity>)> {
    // The keys of one user share its permissions.
    let mut principals = BTreeMap::new();
    let with_identity = account.keys_of_holder(holder).map(|key| {
        let principal = principals.entry(&key.user).or_insert_with(|| match &key.user {
            None => Some(root(account)),
            Some(user) => entity(account, account.entity(Kind::User, user)?),
        });
        let usable = principal.clone().filter(|_| key.is_active);
        (key.id.as_str(), usable.and_then(|principal| identity(account, key, principal, secrets)))
    });
    with_identity.collect()
}

/// The identity of an access key of `principal`; `None` when its secret cannot be opened.
fn identity(
    account: &Account,
    key: &Arc<AccessKey>,
    principal: Principal,
    secrets: &Secrets<'_>,
) -> Option<Identity> {
    let limits: Vec<_> = key.policy.iter().map(|document| vec![document.policy().clone()]).collect();
    let principal = Principal { access_key: (*key.id).into(), ..narrowed(principal, limits) };
    Some(Identity {
        principal,
        secret_key: secrets.of(key)?,
        display_name: account.record.name.clone(),
        email: None,
        expires_ms: key.expires_ms,
        rate: key.rate,
    })
}

/// The root user of an account, which may do everything in it.
pub(crate) fn root(account: &Account) -> Principal {
    let (name, id) = ("root".into(), (*account.record.id).into());
    Principal { name, id, is_root: true, ..member(account) }
}

/// The principal with policies that narrow its access key or session: of each list, one has to
/// allow a request.
pub(crate) fn narrowed(principal: Principal, limits: Vec<Vec<Arc<Policy>>>) -> Principal {
    if limits.is_empty() {
        return principal;
    }
    // A principal without policies of its own may do everything.
    let everything = || Permissions { granted: vec![all()], ..Permissions::default() };
    let mut permissions = principal.permissions.as_deref().map_or_else(everything, Permissions::clone);
    permissions.limits.extend(limits);
    Principal { permissions: Some(Arc::new(permissions)), ..principal }
}

/// A user or role of an account, with what its policies permit; `None` for a user that is disabled.
pub(crate) fn entity(account: &Account, entity: &Entity) -> Option<Principal> {
    let is_gone = entity.external.as_ref().is_some_and(|external| external.is_gone);
    let permissions = (!entity.is_disabled && !is_gone).then(|| permissions(account, entity))?;
    Some(Principal {
        name: (*entity.name).into(),
        path: (*entity.path).into(),
        id: (*entity.id).into(),
        tags: entity.tags.iter().map(|(key, value)| (key.to_lowercase().into(), (**value).into())).collect(),
        permissions: Some(Arc::new(permissions)),
        ..member(account)
    })
}

/// The principal fields that all members of an account share.
fn member(account: &Account) -> Principal {
    let record = &account.record;
    Principal {
        canonical_id: (*record.canonical_id).into(),
        account: Some((*record.id).into()),
        owner_ids: vec![(*record.canonical_id).into()],
        ..Principal::default()
    }
}

fn all() -> Arc<Policy> {
    let everything = crate::builtin::find(&crate::builtin::arn("AdministratorAccess"));
    everything.expect("the policy is built in").policy().clone()
}

/// The permissions of a user or role: its own inline and attached policies, and those of its
/// groups.
fn permissions(account: &Account, entity: &Entity) -> Permissions {
    let kind = if entity.role.is_some() { Kind::Role } else { Kind::User };
    // A boundary whose policy no longer exists denies everything.
    let limit = |arn: &String| {
        account
            .document(arn)
            .map_or_else(|| Arc::new(Policy::denying_all()), |document| document.policy().clone())
    };
    // A policy that several groups attach is evaluated once.
    let mut seen = BTreeSet::new();
    let grants =
        account.grants(kind, &entity.name).filter(|grant| grant.arn.is_none_or(|arn| seen.insert(arn)));
    let groups = account.effective_groups(entity).filter(|_| kind == Kind::User);
    Permissions {
        claims: entity.external.as_ref().map(|external| Arc::new(external.identity.clone())),
        granted: grants.map(|grant| grant.document.policy().clone()).collect(),
        groups: groups.map(|group| group.name.as_str().into()).collect(),
        boundary: entity.boundary.as_ref().map(limit),
        limits: Vec::new(),
        is_of_role: kind == Kind::Role,
    }
}
