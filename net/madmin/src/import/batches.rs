//! Divides an import into short commands, between which Raft sends heartbeats and renews leases.
//!
//! An import may end after any command. Policies and groups therefore come first, and all changes
//! of one user are in one command: no key works before the policies that restrict it apply.
//! Existing policies and groups change in one command, together with those of their users whose
//! access changes. A user whom the archive restricts would otherwise gain from a widened policy.

use std::collections::{BTreeMap, BTreeSet};

use stria_accounts::{Account, Accounts, Change, Command, Kind};

/// The encoded size from which a command gets no further item, in bytes.
const BATCH_BYTES: usize = 32 << 10;

/// The subject of changes that must take effect together, in the order in which they do.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ImportItem {
    Policy(String),
    Group(String),
    /// The items that [`interdependent_items`] returns.
    Interdependent,
    User(String),
    /// These come last, because one of them may sign the import.
    RootKeys,
}

fn item_of(change: &Change) -> ImportItem {
    let entity = |kind: Kind, name: &str| match kind {
        Kind::User => ImportItem::User(name.to_lowercase()),
        Kind::Group | Kind::Role => ImportItem::Group(name.to_lowercase()),
    };
    let holder = |user: Option<&str>| user.map_or(ImportItem::RootKeys, |user| entity(Kind::User, user));
    match change {
        Change::CreatePolicy(policy) => ImportItem::Policy(policy.name.clone()),
        Change::AddVersion { policy, .. } | Change::DeleteVersion { policy, .. } => {
            ImportItem::Policy(policy.clone())
        }
        Change::Create(kind, created) => entity(*kind, &created.name),
        Change::SetAttached { kind, name, .. } | Change::SetDisabled { kind, name, .. } => {
            entity(*kind, name)
        }
        // An import deletes only the key that a user is named after, to replace it.
        Change::SetMember { user, .. } | Change::DeleteKey(user) => entity(Kind::User, user),
        Change::CreateKey(key) => holder(key.user.as_deref()),
        Change::ReplaceKey { key, .. } => holder(key.user.as_deref()),
        _ => unreachable!("an import plans no other change"),
    }
}

/// Whether `change` alters what a policy, group, user or key that `account` has already permits.
fn alters_access(account: &Account, change: &Change) -> bool {
    match change {
        Change::AddVersion { .. } => true,
        Change::SetAttached { kind, name, .. } => account.entity(*kind, name).is_some(),
        Change::SetDisabled { kind, name, is_disabled } => {
            account.entity(*kind, name).is_some_and(|entity| entity.is_disabled != *is_disabled)
        }
        Change::SetMember { group, user, .. } => {
            account.entity(Kind::User, user).is_some()
                && account
                    .entity(Kind::Group, group)
                    .is_none_or(|group| !group.members.contains(user.as_str()))
        }
        Change::ReplaceKey { seen, key } => {
            (seen.is_active, seen.expires_ms, &seen.policy) != (key.is_active, key.expires_ms, &key.policy)
        }
        _ => false,
    }
}

/// Whether the user `name` has one of the policies or groups among `items`.
fn depends_on(account: &Account, name: &str, items: &BTreeSet<ImportItem>) -> bool {
    let Some(user) = account.entity(Kind::User, name) else { return false };
    let boundary = user.boundary.as_deref().and_then(|arn| account.policy_by_arn(arn));
    let granted = account.grants(Kind::User, name).map(|grant| grant.name.to_owned());
    let policies = granted.chain(boundary.map(|policy| policy.name.clone())).map(ImportItem::Policy);
    let groups = account.effective_groups(user).map(|group| ImportItem::Group(group.name.to_lowercase()));
    policies.chain(groups).any(|item| items.contains(&item))
}

/// Returns the existing policies and groups that `changes` alter, and their altered users.
fn interdependent_items(account: &Account, changes: &[Change]) -> BTreeSet<ImportItem> {
    let altered =
        BTreeSet::from_iter(changes.iter().filter(|change| alters_access(account, change)).map(item_of));
    let mut items = altered.clone();
    items.retain(|item| match item {
        ImportItem::User(name) => depends_on(account, name, &altered),
        other => *other != ImportItem::RootKeys,
    });
    items
}

/// Returns at least one command. In order, they have the effect of the planned `import`.
pub(super) fn split(import: Command, accounts: &Accounts) -> Vec<Command> {
    let Change::All(changes) = import.change else { return vec![import] };
    let account = accounts.account(&import.account).expect("the import was planned for this account");
    let interdependent = interdependent_items(account, &changes);
    let mut items: BTreeMap<ImportItem, Vec<Change>> = BTreeMap::new();
    for change in changes {
        let item = item_of(&change);
        let item = if interdependent.contains(&item) { ImportItem::Interdependent } else { item };
        items.entry(item).or_default().push(change);
    }
    let command = |changes| Command { account: import.account.clone(), change: Change::All(changes) };
    let mut commands = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for changes in items.into_values() {
        if bytes >= BATCH_BYTES {
            commands.push(command(std::mem::take(&mut batch)));
            bytes = 0;
        }
        bytes += serde_json::to_vec(&changes).expect("changes encode as JSON").len();
        batch.extend(changes);
    }
    commands.push(command(batch));
    commands
}
