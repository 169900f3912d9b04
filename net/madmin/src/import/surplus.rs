//! Finds the access that an account gives beyond an archive, such as rights that were revoked in
//! MinIO after an earlier import.
//!
//! Nothing records which items an import has created, so these look like the items that the
//! operator has added. Both are listed, and neither is removed.

use std::collections::{BTreeMap, BTreeSet};

use stria_accounts::{Account, Entity, Kind};

use super::archive::Archive;
use crate::policies::names;

/// The comparison of an account with the archive that it has imported.
pub struct Comparison<'a> {
    pub account: &'a Account,
    pub archive: &'a Archive,
    /// The new names of policies that redefine built-in ones.
    pub renamed: &'a BTreeMap<String, String>,
    /// The access key that signs the import.
    pub own_key: &'a str,
    pub now_ms: u64,
}

impl Comparison<'_> {
    /// Returns the items that only the account has, such as `user/ann/group/staff`.
    ///
    /// A user that the archive lacks stands for its keys, groups and policies too. The policies of
    /// a group that it lacks reach its users only through memberships, which are listed. Roles and
    /// the users of company logins never come from an archive, so they are left out.
    pub fn surplus(&self) -> BTreeSet<String> {
        let Self { account, archive, .. } = self;
        let mut items = BTreeSet::from_iter(self.keys());
        for user in account.all(Kind::User) {
            if archive.users.contains_key(&user.name) {
                items.extend(self.policies(Kind::User, user));
            } else if !user.is_disabled && user.external.is_none() {
                items.insert(format!("user/{}", user.name));
            }
        }
        for group in account.all(Kind::Group) {
            items.extend(self.memberships(group));
            if archive.groups.contains_key(&group.name) {
                items.extend(self.policies(Kind::Group, group));
            }
        }
        items
    }

    /// Returns the usable keys that the archive lacks, among those of its users and of root.
    fn keys(&self) -> Vec<String> {
        let mut items = Vec::new();
        for key in self.account.keys.values() {
            let is_usable = key.is_active && key.expires_ms.is_none_or(|end_ms| end_ms > self.now_ms);
            let is_compared = key.user.as_ref().is_none_or(|user| self.archive.users.contains_key(user));
            let is_expected = key.user.as_ref() == Some(&key.id)
                || self.archive.service_accounts.contains_key(&key.id)
                || key.id == self.own_key;
            if is_usable && is_compared && !is_expected {
                items.push(format!("key/{}", key.id));
            }
        }
        items
    }

    /// Returns the memberships in `group` that the archive lacks, among those of its users.
    fn memberships(&self, group: &Entity) -> Vec<String> {
        let members = self.archive.groups.get(&group.name).and_then(|it| it.members.as_ref());
        let expected: BTreeSet<&String> = members.into_iter().flatten().collect();
        let compared = group.members.iter().filter(|user| self.archive.users.contains_key(*user));
        let others = compared.filter(|user| !expected.contains(*user));
        others.map(|user| format!("user/{user}/group/{}", group.name)).collect()
    }

    /// Returns the policies of a user or group that the archive does not give it.
    fn policies(&self, kind: Kind, holder: &Entity) -> Vec<String> {
        let mappings =
            if kind == Kind::User { &self.archive.user_mappings } else { &self.archive.group_mappings };
        let mapped = mappings.get(&holder.name).map_or("", |mapping| mapping.policy.as_str());
        let expected: BTreeSet<&str> = mapped
            .split(',')
            .map(str::trim)
            .map(|name| self.renamed.get(name).map_or(name, String::as_str))
            .collect();
        let attached = names(holder).into_iter().filter(|name| !expected.contains(*name));
        let all = attached.chain(holder.inline.keys().map(String::as_str));
        all.map(|policy| format!("{}/{}/policy/{policy}", kind.name(), holder.name)).collect()
    }
}
