//! Brings the identities, sizes and lookup tables of [`Accounts`] up to date with changed records.
//!
//! Invariant: the result equals what loading all records would give. The cost follows the changed
//! records, and the users whose permissions depend on them.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    callers::{self, Secrets},
    index::{Relation, key_holder},
    quota,
    record::{Entity, Kind, ManagedPolicy},
    state::{Account, Accounts},
};

/// The change of one account. Both states have a current index.
pub(crate) struct AccountUpdate<'a> {
    pub(crate) before: &'a Account,
    pub(crate) after: Account,
    /// The [`key_holder`] of each key whose identity may differ.
    holders: BTreeSet<String>,
}

impl<'a> AccountUpdate<'a> {
    /// Finds the affected users, and completes the size of `after`.
    pub(crate) fn new(before: &'a Account, mut after: Account) -> Self {
        let holders = affected_holders(before, &after);
        let copied =
            |account: &Account| holders.iter().map(|it| quota::copied_bytes(account, it)).sum::<usize>();
        after.copied_bytes = before.copied_bytes + copied(&after) - copied(before);
        Self { before, after, holders }
    }
}

fn affected_holders(before: &Account, after: &Account) -> BTreeSet<String> {
    // A user who has lost a link to a group or policy is found through the changed record that had
    // the link. The new index therefore suffices.
    let linked = |relation, source: &str| after.index.targets(relation, source, "").map(str::to_owned);
    let mut holders = BTreeSet::new();
    let mut groups = BTreeSet::new();
    for change in after.keys.changes_since(&before.keys) {
        holders.extend(change.values().map(|key| key_holder(key.user.as_deref())));
    }
    for change in after.entities.changes_since(&before.entities) {
        match change.key {
            (Kind::User, name) => _ = holders.insert(name.clone()),
            (Kind::Group, name) => {
                let mut old = change.old.map(|group| Entity::clone(group)).unwrap_or_default();
                let new = change.new.map(|group| Entity::clone(group)).unwrap_or_default();
                holders
                    .extend(new.members.changes_since(&old.members).iter().map(|it| it.key.to_lowercase()));
                old.members = new.members.clone();
                old.has_member_records = new.has_member_records;
                if old != new {
                    groups.insert(name.clone());
                }
            }
            (Kind::Role, _) => {}
        }
    }
    for change in after.policies.changes_since(&before.policies) {
        if change.old.zip(change.new).is_some_and(|(old, new)| has_same_effect(old, new)) {
            continue;
        }
        holders.extend(linked(Relation::PolicyClaim, change.key));
        for arn in BTreeSet::from_iter(change.values().map(|policy| after.policy_arn(policy))) {
            holders.extend(linked(Relation::PolicyHolder(Kind::User), &arn));
            groups.extend(linked(Relation::PolicyHolder(Kind::Group), &arn));
        }
    }
    holders.extend(groups.iter().flat_map(|group| linked(Relation::UserOfGroup, group)));
    holders
}

fn has_same_effect(old: &ManagedPolicy, new: &ManagedPolicy) -> bool {
    // An equal copy is not the same: identities would keep the old one in memory, uncounted.
    old.path == new.path && Arc::ptr_eq(old.current().document.policy(), new.current().document.policy())
}

impl Accounts {
    /// Adds or replaces the account `id`.
    pub(crate) fn install(&mut self, id: &str, update: AccountUpdate<'_>) {
        let AccountUpdate { before, after, holders } = update;
        let known = self.identities.clone();
        for change in after.keys.changes_since(&before.keys) {
            let key = change.key.as_str();
            if change.old.is_none() {
                self.by_key.insert(key.into(), id.into());
            } else if change.new.is_none() {
                self.by_key.remove(key);
                self.identities.remove(key);
            }
        }
        let secrets = Secrets { opener: &self.opener, account: before, identities: &known };
        for (key, identity) in holders.iter().flat_map(|holder| callers::of_holder(&after, holder, &secrets))
        {
            match identity {
                Some(identity) => self.identities.insert(key.into(), Arc::new(identity)),
                None => self.identities.remove(key),
            };
        }
        self.memory_bytes = self.memory_bytes + after.memory_bytes() - before.memory_bytes();
        self.large_groups += after.index.count(Relation::LargeGroupCount, "");
        self.large_groups -= before.index.count(Relation::LargeGroupCount, "");
        if !self.accounts.contains_key(id) {
            self.by_canonical_id.insert(after.record.canonical_id.clone(), id.to_owned());
            self.names.insert(after.record.name.to_ascii_lowercase());
        }
        self.accounts.insert(id.to_owned(), Arc::new(after));
    }

    /// Adds an account that has its records, but no index yet.
    pub(crate) fn install_new(&mut self, id: &str, mut account: Account) {
        let empty = account.emptied();
        account.reindex(&empty);
        self.install(id, AccountUpdate::new(&empty, account));
    }

    /// Removes the account `id` with all its keys.
    pub(crate) fn uninstall(&mut self, id: &str, account: &Account) {
        self.install(id, AccountUpdate::new(account, account.emptied()));
        self.by_canonical_id.remove(&account.record.canonical_id);
        self.names.remove(&account.record.name.to_ascii_lowercase());
        self.accounts.remove(id);
    }
}
