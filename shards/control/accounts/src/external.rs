//! Users who come from an OpenID Connect provider or an LDAP directory.
//!
//! The first login creates an ordinary user with an [`External`] record, so its sessions and access
//! keys follow the same rules as all others. Later logins and checks renew that record.
//!
//! Invariant: no credential, role session or rule of such a user works after `valid_until_ms`, or
//! while `is_gone` is set. Neither deletes anything, so a directory that briefly fails to find a
//! user destroys no key.

use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock},
};

use serde::{Deserialize, Serialize};
use stria_base::hash::hash64;
use stria_iam::{ExternalUserId, LDAP_PROVIDER, WebIdentity};

use crate::{
    builtin,
    command::Change,
    directory,
    record::{Document, Entity, Kind},
    state::{Account, Accounts},
};

/// The longest part of a user's name that comes from its login name.
const NAME_LETTERS_MAX: usize = 48;

/// Lets a user manage its own access keys.
static OWN_KEYS: LazyLock<Document> = LazyLock::new(|| {
    let text = r#"{"Version": "2012-10-17", "Statement": {"Effect": "Allow",
        "Action": ["iam:CreateAccessKey", "iam:ListAccessKeys", "iam:UpdateAccessKey", "iam:DeleteAccessKey"],
        "Resource": "arn:aws:iam::*:user/external/${aws:username}"}}"#;
    Document::parse(text).expect("the policy is valid")
});

/// The statements of a provider or directory about a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct External {
    /// The provider, and the claims that policies can name.
    pub identity: WebIdentity,
    /// The id of the person at the provider, which no later namesake has.
    pub subject: String,
    /// The names of policies that apply to the user, if they exist.
    pub policies: BTreeSet<String>,
    /// The names of groups that the user belongs to, if they exist.
    pub groups: BTreeSet<String>,
    /// The end of the user's credentials, in milliseconds since 1970.
    pub valid_until_ms: u64,
    /// Whether the directory no longer has the user.
    pub is_gone: bool,
}

impl External {
    /// Returns whether storing `newer` is worth a change. A renewal alone is, once a tenth of the
    /// `lifetime_ms` has passed.
    #[must_use]
    pub fn is_outdated_by(&self, newer: &Self, lifetime_ms: u64) -> bool {
        self.valid_until_ms.abs_diff(newer.valid_until_ms) > lifetime_ms / 10
            || *self != (Self { valid_until_ms: self.valid_until_ms, ..newer.clone() })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let names = self.policies.iter().chain(&self.groups).chain([&self.subject]);
        self.identity.memory_bytes() + names.map(|name| 64 + name.len()).sum::<usize>()
    }
}

impl Accounts {
    /// Returns the time at which the roles and rules of `user` stop working, in milliseconds since
    /// 1970: never without a user, and `None` if it is removed, disabled or gone.
    pub(crate) fn end_of_access_ms(&self, user: Option<&ExternalUserId>) -> Option<u64> {
        let Some(ExternalUserId { account, id }) = user else { return Some(u64::MAX) };
        let user = self.account(account)?.entity_by_id(Kind::User, id)?;
        let external = user.external.as_ref().filter(|external| !external.is_gone && !user.is_disabled)?;
        Some(external.valid_until_ms)
    }
}

impl Account {
    /// Returns the user who is the same person as `external`.
    #[must_use]
    pub fn external_user(&self, external: &External) -> Option<&Arc<Entity>> {
        let person = |it: &External| {
            (it.subject == external.subject) && it.identity.provider == external.identity.provider
        };
        let names = self.index.candidates(Kind::User, &external.subject);
        let mut users = names.filter_map(|name| self.entity(Kind::User, name));
        users.find(|user| user.external.as_deref().is_some_and(person))
    }

    /// Returns the change that creates a user for `external`. `id` is its new unique id.
    #[must_use]
    pub fn create_external(&self, external: External, login_name: &str, id: String, now_ms: u64) -> Change {
        let is_plain = |letter: &char| letter.is_ascii_alphanumeric() || "+.@_-".contains(*letter);
        let plain: String = login_name.chars().filter(is_plain).take(NAME_LETTERS_MAX).collect();
        let source = if external.identity.provider == LDAP_PROVIDER { "ldap" } else { "sso" };
        let mut name = format!("{plain}@{source}");
        // People can often choose their login names, so a namesake must not take this one's place.
        if plain.is_empty() || plain != login_name || self.entity(Kind::User, &name).is_some() {
            name = format!("{plain}-{:08x}@{source}", hash64(0, external.subject.as_bytes()) as u32);
        }
        let (path, external) = ("/external/".to_owned(), Some(Box::new(external)));
        Change::Create(
            Kind::User,
            Entity { name, path, id, created_ms: now_ms, external, ..Entity::default() },
        )
    }

    /// Returns whether `external` names any policy or group that exists.
    #[must_use]
    pub fn gives_access_to(&self, external: &External) -> bool {
        self.external_policies(external).next().is_some() || self.external_groups(external).next().is_some()
    }

    /// Returns the groups that `of` names, and those that stand for its groups in the directory.
    pub fn external_groups<'a>(&'a self, of: &'a External) -> impl Iterator<Item = &'a Arc<Entity>> {
        // Whoever may name a group elsewhere must not reach one that is bound to a DN.
        let named = of.groups.iter().filter_map(|name| self.entity(Kind::Group, name));
        let dns = of.identity.values("ldap:groups").iter();
        named
            .filter(|group| directory::group_dn(group).is_none())
            .chain(dns.filter_map(|dn| self.directory_group(dn)))
    }

    fn external_policies<'a>(&'a self, of: &'a External) -> impl Iterator<Item = (&'a str, &'a Document)> {
        of.policies.iter().filter_map(|name| {
            let own = self.policies.get(name).map(|policy| &policy.current().document);
            Some((&**name, own.or_else(|| builtin::find(&builtin::arn(name)))?))
        })
    }

    /// Returns the names and documents of the policies that such a user has without an attachment.
    pub(crate) fn external_grants<'a>(
        &'a self,
        of: &'a External,
    ) -> impl Iterator<Item = (&'a str, &'a Document)> {
        self.external_policies(of).chain([("own-keys", &*OWN_KEYS)])
    }
}
