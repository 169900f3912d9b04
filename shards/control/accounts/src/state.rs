//! The state of all accounts, and how it is kept on disk: one record for each account, user, group,
//! policy and key.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use serde::{Serialize, de::DeserializeOwned};
use stria_iam::{Policy, Principal, PrincipalIds, PrincipalPattern};
use zeroize::Zeroizing;

use crate::{
    builtin,
    callers::{self, Identity, Secrets},
    index::EntityIndex,
    record::{AccessKey, AccountRecord, Document, Entity, Kind, ManagedPolicy, Provider},
};

type Open = dyn Fn(&AccessKey) -> Option<Zeroizing<String>> + Send + Sync;

/// Decrypts the stored secrets of access keys. The state holds it, because every change recomputes
/// identities.
#[derive(Clone)]
pub struct SecretDecryptor(Arc<Open>);

impl SecretDecryptor {
    /// Makes an opener of a function that returns `None` when the root key that sealed a secret is
    /// missing.
    pub fn new(open: impl Fn(&AccessKey) -> Option<Zeroizing<String>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(open))
    }

    pub(crate) fn open(&self, key: &AccessKey) -> Option<Zeroizing<String>> {
        (self.0)(key)
    }
}

impl Default for SecretDecryptor {
    /// Opens nothing.
    fn default() -> Self {
        Self::new(|_| None)
    }
}

impl fmt::Debug for SecretDecryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Opener")
    }
}

impl PartialEq for SecretDecryptor {
    /// Always true: states that differ only in how they open secrets hold the same.
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// A policy that permits something to a user or group.
#[derive(Clone, Copy, Debug)]
pub struct Grant<'a> {
    /// Whether a user or a group has the policy.
    pub kind: Kind,
    /// The user or group that has the policy.
    pub holder: &'a Entity,
    /// ARN of a managed policy; `None` for a policy that belongs to the holder alone.
    pub arn: Option<&'a str>,
    /// Name of the policy.
    pub name: &'a str,
    /// The effective policy document.
    pub document: &'a Document,
    /// Whether the user has the policy from its company login, without an attachment.
    pub is_from_login: bool,
}

/// One account with everything in it.
#[derive(Clone, Debug, PartialEq)]
pub struct Account {
    /// The account's own record.
    pub record: Arc<AccountRecord>,
    /// Users, groups and roles by kind and name; the name is in lower case, because names differ in
    /// more than case.
    pub entities: BTreeMap<(Kind, String), Arc<Entity>>,
    /// Managed policies by their names.
    pub policies: BTreeMap<String, Arc<ManagedPolicy>>,
    /// Access keys by their ids.
    pub keys: BTreeMap<String, Arc<AccessKey>>,
    /// Identity provider by their names, which are addresses without the scheme.
    pub providers: BTreeMap<String, Arc<Provider>>,
    pub(crate) index: EntityIndex,
}

impl Account {
    /// An account in which nothing is yet.
    #[must_use]
    pub fn new(record: AccountRecord) -> Self {
        Self {
            record: Arc::new(record),
            entities: BTreeMap::new(),
            policies: BTreeMap::new(),
            keys: BTreeMap::new(),
            providers: BTreeMap::new(),
            index: EntityIndex::default(),
        }
    }

    /// The user, group or role with this name, whatever its case; `None` when there is none.
    #[must_use]
    pub fn entity(&self, kind: Kind, name: &str) -> Option<&Arc<Entity>> {
        self.entities.get(&(kind, name.to_lowercase()))
    }

    /// Returns the user, group or role with this unique id.
    pub(crate) fn entity_by_id(&self, kind: Kind, id: &str) -> Option<&Arc<Entity>> {
        self.index.candidates(kind, id).filter_map(|name| self.entity(kind, name)).find(|it| it.id == id)
    }

    /// Adds an entity whose name is free.
    pub(crate) fn insert_entity(&mut self, kind: Kind, entity: Arc<Entity>) {
        self.index.insert(kind, &entity);
        self.entities.insert((kind, entity.name.to_lowercase()), entity);
    }

    pub(crate) fn remove_entity(&mut self, kind: Kind, name: &str) -> Option<Arc<Entity>> {
        self.entities.remove(&(kind, name.to_lowercase())).inspect(|entity| self.index.remove(kind, entity))
    }

    /// The user of this account that a principal is; `None` for root users, assumed roles and
    /// identities of the configuration file.
    #[must_use]
    pub fn user(&self, principal: &Principal) -> Option<&Arc<Entity>> {
        let is_user = !principal.is_root && principal.role_session().is_none();
        self.entity(Kind::User, &principal.name).filter(|user| is_user && *user.id == *principal.id)
    }

    /// Whether the credentials of a principal are all that their holder has: permanent, without a
    /// policy, an end or a rate of their own; or those of a role or a company login. Only such
    /// credentials may make others, or the limits would be without effect.
    #[must_use]
    pub fn is_unrestricted(&self, principal: &Principal) -> bool {
        let is_free =
            |key: &Arc<AccessKey>| key.expires_ms.is_none() && key.policy.is_none() && key.rate.is_none();
        let is_permanent = principal.session.is_none();
        principal.role_session().is_some()
            || principal.is_login() && principal.permissions.iter().all(|it| it.limits.is_empty())
            || (is_permanent && self.keys.get(&*principal.access_key).is_none_or(is_free))
    }

    /// All entities of a kind, by name.
    pub fn all(&self, kind: Kind) -> impl Iterator<Item = &Arc<Entity>> {
        let from_first = self.entities.range((kind, String::new())..);
        from_first.take_while(move |((of, _), _)| *of == kind).map(|(_, entity)| entity)
    }

    /// The groups to which a user has been added. See also [`Self::effective_groups`].
    pub fn groups_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a Arc<Entity>> {
        self.all(Kind::Group).filter(move |group| group.members.contains(user))
    }

    /// The policies that permit something to a user, group or role: its own, those attached to it,
    /// and for a user those of its groups.
    pub fn grants<'a>(&'a self, kind: Kind, name: &'a str) -> impl Iterator<Item = Grant<'a>> {
        let own = self.entity(kind, name).map(|entity| (kind, entity));
        let external = own.and_then(|(_, entity)| Some((entity, entity.external.as_deref()?)));
        let of_claims = external.into_iter().flat_map(move |(holder, external)| {
            let grant = move |(name, document)| Grant {
                kind,
                holder,
                arn: None,
                name,
                document,
                is_from_login: true,
            };
            self.external_grants(external).map(grant)
        });
        let user = self.entity(kind, name).filter(|_| kind == Kind::User);
        let groups = user
            .into_iter()
            .flat_map(move |user| self.effective_groups(user))
            .filter(|group| !group.is_disabled)
            .map(|group| (Kind::Group, group));
        of_claims.chain(own.into_iter().chain(groups).flat_map(move |(kind, holder)| {
            let inline = holder.inline.iter().map(|(name, document)| (None, &**name, document));
            let attached = holder.attached.iter().filter_map(move |arn| {
                let name = arn.rsplit('/').next().unwrap_or_default();
                Some((Some(&**arn), name, self.document(arn)?))
            });
            inline.chain(attached).map(move |(arn, name, document)| Grant {
                kind,
                holder,
                arn,
                name,
                document,
                is_from_login: false,
            })
        }))
    }

    /// ARN of a user, group or role of this account.
    #[must_use]
    pub fn arn(&self, kind: Kind, entity: &Entity) -> String {
        format!("arn:aws:iam::{}:{}{}{}", self.record.id, kind.name(), entity.path, entity.name)
    }

    /// ARN of a identity provider of this account.
    #[must_use]
    pub fn provider_arn(&self, provider: &Provider) -> String {
        format!("arn:aws:iam::{}:oidc-provider/{}", self.record.id, provider.name())
    }

    /// ARN of a managed policy of this account.
    #[must_use]
    pub fn policy_arn(&self, policy: &ManagedPolicy) -> String {
        format!("arn:aws:iam::{}:policy{}{}", self.record.id, policy.path, policy.name)
    }

    /// The managed policy of this account with this ARN; `None` when there is none.
    #[must_use]
    pub fn policy_by_arn(&self, arn: &str) -> Option<&Arc<ManagedPolicy>> {
        let policy = self.policies.get(arn.rsplit('/').next()?)?;
        (self.policy_arn(policy) == arn).then_some(policy)
    }

    /// The default version of an attachable policy: one of this account, or a built-in one.
    #[must_use]
    pub fn document(&self, arn: &str) -> Option<&Document> {
        let own = self.policy_by_arn(arn).map(|policy| &policy.current().document);
        own.or_else(|| builtin::find(arn))
    }
}

/// All accounts of a store at one moment. Immutable; shared by all cores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Accounts {
    pub(crate) accounts: BTreeMap<String, Arc<Account>>,
    /// Identities by their access keys, for requests.
    pub(crate) identities: BTreeMap<Box<str>, Arc<Identity>>,
    /// Ids of the accounts by their canonical ids.
    pub(crate) by_canonical_id: BTreeMap<String, String>,
    pub(crate) opener: SecretDecryptor,
}

/// A record as it is stored: its name, and its text in JSON; `None` instead of the text when the
/// record is gone.
pub type Record = (String, Option<Vec<u8>>);

impl Accounts {
    /// The account with this id; `None` when there is none.
    #[must_use]
    pub fn account(&self, id: &str) -> Option<&Arc<Account>> {
        self.accounts.get(id)
    }

    /// All accounts by their ids.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.accounts.values()
    }

    /// Whether a policy principal refers to an existing identity.
    #[must_use]
    pub fn knows(&self, pattern: &PrincipalPattern) -> bool {
        let is_provider = |arn: &str| {
            let mut all =
                self.all().flat_map(|it| it.providers.values().map(move |one| it.provider_arn(one)));
            all.any(|known| known == arn)
        };
        match pattern {
            PrincipalPattern::Wildcard | PrincipalPattern::Service => true,
            PrincipalPattern::Account(id) => self.account(id).is_some(),
            PrincipalPattern::User { .. } | PrincipalPattern::Role { .. } => self.resolve(pattern).is_some(),
            PrincipalPattern::Id(id) => {
                let has_id = |account: &Arc<Account>| account.entity_by_id(Kind::User, id).is_some();
                self.by_canonical_id(id).is_some() || self.all().any(has_id)
            }
            // Well-known providers, such as accounts.google.com, have no ARN.
            PrincipalPattern::Provider(arn) => !arn.starts_with("arn:") || is_provider(arn),
        }
    }

    /// Returns the user or role that a principal names. The ARN must have the entity's path.
    fn resolve(&self, pattern: &PrincipalPattern) -> Option<&Arc<Entity>> {
        let (kind, account, path, name) = match pattern {
            PrincipalPattern::User { account, path, name, .. } => (Kind::User, account, path, name),
            PrincipalPattern::Role { account, path, name, .. } => (Kind::Role, account, path, name),
            _ => return None,
        };
        self.account(account)?.entity(kind, name).filter(|entity| path.is_empty() || *entity.path == **path)
    }

    /// Returns the unique IDs of the users and roles that a resource policy names.
    #[must_use]
    pub fn principal_ids(&self, policy: &Policy) -> PrincipalIds {
        let bind =
            |pattern: &PrincipalPattern| Some((pattern.binding_key()?, self.resolve(pattern)?.id.clone()));
        policy.principals().filter_map(bind).collect()
    }

    /// The account that owns things under this canonical id; `None` when there is none.
    #[must_use]
    pub fn by_canonical_id(&self, id: &str) -> Option<&Arc<Account>> {
        self.accounts.get(self.by_canonical_id.get(id)?)
    }

    /// The access key with this id, of whichever account; `None` when there is none.
    #[must_use]
    pub fn key(&self, id: &str) -> Option<&Arc<AccessKey>> {
        self.all().find_map(|account| account.keys.get(id))
    }

    /// The identity that signs with this access key; `None` when the key does not exist or may not
    /// be used. Whether the key has expired is for the caller to see.
    #[must_use]
    pub fn identity(&self, access_key: &str) -> Option<&Arc<Identity>> {
        self.identities.get(access_key)
    }

    /// Reads the state from its stored records, which may come in any order.
    ///
    /// # Errors
    /// When a record is unreadable.
    pub fn load<'r>(
        records: impl Iterator<Item = (&'r str, &'r [u8])>,
        opener: SecretDecryptor,
    ) -> Result<Self, serde_json::Error> {
        let mut accounts: BTreeMap<String, Account> = BTreeMap::new();
        let mut rest = Vec::new();
        for (name, text) in records {
            match name.split_once('/') {
                None => {
                    accounts.insert(name.to_owned(), Account::new(serde_json::from_slice(text)?));
                }
                Some((account, name)) => rest.push((account, name, text)),
            }
        }
        for (account, name, text) in rest {
            // A record without its account cannot be: both are written in one transaction.
            let Some(account) = accounts.get_mut(account) else { continue };
            let (table, name) = name.split_once('/').unwrap_or((name, ""));
            let name = name.to_owned();
            match table {
                "policy" => drop(account.policies.insert(name, read(text)?)),
                "key" => drop(account.keys.insert(name, read(text)?)),
                "provider" => drop(account.providers.insert(name, read(text)?)),
                _ => {
                    if let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.name() == table) {
                        account.insert_entity(kind, read(text)?);
                    }
                }
            }
        }
        let accounts: BTreeMap<_, _> = accounts.into_iter().map(|(id, it)| (id, Arc::new(it))).collect();
        let secrets = Secrets { opener: &opener, known: None };
        let identities =
            accounts.values().flat_map(|account| callers::of_account(account, &secrets)).collect();
        let ids =
            accounts.values().map(|account| (account.record.canonical_id.clone(), account.record.id.clone()));
        Ok(Self { by_canonical_id: ids.collect(), accounts, identities, opener })
    }

    /// Like [`Self::load`], with the secret decryptor of this state.
    ///
    /// # Errors
    /// When a record is unreadable.
    pub fn replaced_by<'r>(
        &self,
        records: impl Iterator<Item = (&'r str, &'r [u8])>,
    ) -> Result<Self, serde_json::Error> {
        Self::load(records, self.opener.clone())
    }

    /// Returns this state with new ciphertexts of the same secrets. `secrets` maps old to new ones.
    #[must_use]
    pub fn resealed(&self, secrets: &BTreeMap<String, String>) -> Self {
        let mut next = self.clone();
        for account in next.accounts.values_mut() {
            for key in account.clone().keys.values() {
                let Some(sealed) = secrets.get(&key.sealed).cloned() else { continue };
                Arc::make_mut(account)
                    .keys
                    .insert(key.id.clone(), Arc::new(AccessKey { sealed, ..AccessKey::clone(key) }));
            }
        }
        next
    }

    /// The records that differ from those of an earlier state.
    ///
    /// # Panics
    /// Never: every record can be written as JSON.
    #[must_use]
    pub fn changed_since(&self, before: &Self) -> Vec<Record> {
        let mut changed = Vec::new();
        let ids: BTreeSet<&String> = self.accounts.keys().chain(before.accounts.keys()).collect();
        for id in ids {
            let (now, then) = (self.accounts.get(id), before.accounts.get(id));
            if now.zip(then).is_some_and(|(now, then)| Arc::ptr_eq(now, then)) {
                continue;
            }
            let one = |account: Option<&Arc<Account>>| {
                account.map(|it| BTreeMap::from([(String::new(), it.record.clone())]))
            };
            differences(&mut changed, id, one(now).as_ref(), one(then).as_ref());
            let (now, then) = (now.map(|it| &**it), then.map(|it| &**it));
            let named = |account: &Account| {
                let entities = account.entities.iter();
                entities.map(|((kind, name), it)| (format!("/{}/{name}", kind.name()), it.clone())).collect()
            };
            let entities: [Option<BTreeMap<_, _>>; 2] = [now.map(named), then.map(named)];
            differences(&mut changed, id, entities[0].as_ref(), entities[1].as_ref());
            let under = |table: &str| format!("{id}/{table}/");
            let policies = [now, then].map(|it| it.map(|it| &it.policies));
            differences(&mut changed, &under("policy"), policies[0], policies[1]);
            let keys = [now, then].map(|it| it.map(|it| &it.keys));
            differences(&mut changed, &under("key"), keys[0], keys[1]);
            let providers = [now, then].map(|it| it.map(|it| &it.providers));
            differences(&mut changed, &under("provider"), providers[0], providers[1]);
        }
        changed
    }
}

fn read<T: DeserializeOwned>(text: &[u8]) -> Result<Arc<T>, serde_json::Error> {
    serde_json::from_slice(text).map(Arc::new)
}

/// Adds the records of one table that were made, changed or removed. `before` stands in front of
/// each name.
fn differences<T: Serialize>(
    out: &mut Vec<Record>,
    before: &str,
    now: Option<&BTreeMap<String, Arc<T>>>,
    then: Option<&BTreeMap<String, Arc<T>>>,
) {
    let is_same = |name: &String, value: &Arc<T>| {
        then.and_then(|then| then.get(name)).is_some_and(|known| Arc::ptr_eq(known, value))
    };
    for (name, value) in now.into_iter().flatten().filter(|(name, value)| !is_same(name, value)) {
        let text = serde_json::to_vec(&**value).expect("records are texts, numbers and lists");
        out.push((format!("{before}{name}"), Some(text)));
    }
    let is_there = |name: &String| now.is_some_and(|now| now.contains_key(name));
    for (name, _) in then.into_iter().flatten().filter(|(name, _)| !is_there(name)) {
        out.push((format!("{before}{name}"), None));
    }
}
