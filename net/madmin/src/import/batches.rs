//! Divides an import into short commands, between which Raft sends heartbeats and renews leases.
//!
//! Invariant: after each command, a credential has its old rights, or at most its new ones. The
//! import may end there.
//!
//! The first command has everything whose parts could grant more than the whole. It changes the
//! existing policies and groups, together with those of their users whose access or secret changes.
//! A company login may name any policies and groups, so with such logins it also adds those that
//! deny. The other policies and groups follow. Then each user gets all its changes in one command,
//! so no key works before the policies that restrict it apply.

use std::collections::{BTreeMap, BTreeSet};

use stria_accounts::{Account, Accounts, Change, Command, Document, Kind};

/// The encoded size from which a command gets no further item, in bytes.
const BATCH_BYTES: usize = 32 << 10;

/// The subject of changes that must take effect together, in the order in which they do.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ImportItem {
    /// The items that [`interdependent_items`] returns.
    Interdependent,
    Policy(String),
    Group(String),
    User(String),
    /// These come last, because one of them may sign the import.
    RootKeys,
}

fn policy_item(arn: &str) -> ImportItem {
    ImportItem::Policy(arn.rsplit('/').next().unwrap_or(arn).to_owned())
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
fn alters_access(accounts: &Accounts, account: &Account, change: &Change) -> bool {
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
        Change::CreateKey(key) => accounts.would_revoke_secret(key),
        Change::ReplaceKey { seen, key } => {
            (seen.is_active, seen.expires_ms, &seen.policy) != (key.is_active, key.expires_ms, &key.policy)
                || accounts.would_revoke_secret(key)
        }
        _ => false,
    }
}

/// Whether the user `name` may have one of the policies or groups among `items`.
fn depends_on(account: &Account, name: &str, items: &BTreeSet<ImportItem>) -> bool {
    let Some(user) = account.entity(Kind::User, name) else { return false };
    let boundary = user.boundary.as_deref().and_then(|arn| account.policy_by_arn(arn));
    let granted = account.grants(Kind::User, name).map(|grant| grant.name.to_owned());
    let policies = granted.chain(boundary.map(|policy| policy.name.clone())).map(ImportItem::Policy);
    let groups = account.effective_groups(user).map(|group| ImportItem::Group(group.name.to_lowercase()));
    user.external.is_some() || policies.chain(groups).any(|item| items.contains(&item))
}

/// Whether `item` is a policy of a role, which any user may be allowed to assume.
fn is_policy_of_role(account: &Account, item: &ImportItem) -> bool {
    let ImportItem::Policy(name) = item else { return false };
    let arn = account.policies.get(name).map(|policy| account.policy_arn(policy));
    arn.is_some_and(|arn| account.policy_holders(&arn, Kind::Role, "").next().is_some())
}

/// Returns the policies and groups that `changes` may give a denial. Policies are planned first.
fn denying_items(account: &Account, changes: &[Change]) -> BTreeSet<ImportItem> {
    let denies = |document: &Document| document.policy().has_denial();
    let mut items = BTreeSet::new();
    for change in changes {
        let adds_denial = match change {
            Change::CreatePolicy(policy) => denies(&policy.current().document),
            Change::AddVersion { document, .. } => denies(document),
            Change::SetAttached { kind: Kind::Group, arn, .. } => {
                items.contains(&policy_item(arn)) || account.document(arn).is_some_and(denies)
            }
            _ => false,
        };
        if adds_denial {
            items.insert(item_of(change));
        }
    }
    items
}

/// Adds the groups and policies that must exist for the changes of `items`.
fn add_prerequisites(items: &mut BTreeSet<ImportItem>, changes: &[Change]) {
    for change in changes {
        if let Change::SetMember { group, .. } = change
            && items.contains(&item_of(change))
        {
            items.insert(ImportItem::Group(group.to_lowercase()));
        }
    }
    for change in changes {
        if let Change::SetAttached { arn, .. } = change
            && items.contains(&item_of(change))
        {
            items.insert(policy_item(arn));
        }
    }
}

/// Returns the items that must take effect together, before all others.
fn interdependent_items(
    accounts: &Accounts,
    account: &Account,
    changes: &[Change],
    has_logins: bool,
) -> BTreeSet<ImportItem> {
    let altering = changes.iter().filter(|change| alters_access(accounts, account, change));
    let altered = BTreeSet::from_iter(altering.map(item_of));
    let alters_role = altered.iter().any(|item| is_policy_of_role(account, item));
    let mut items = altered.clone();
    items.retain(|item| match item {
        ImportItem::User(name) => alters_role || depends_on(account, name, &altered),
        other => *other != ImportItem::RootKeys,
    });
    // Another host may accept logins although this one does not.
    if has_logins || account.all(Kind::User).any(|user| user.external.is_some()) {
        items.extend(denying_items(account, changes));
    }
    add_prerequisites(&mut items, changes);
    items
}

/// Returns at least one command. In order, they have the effect of the planned `import`.
/// `has_logins` says whether this host accepts company logins into its account.
pub(super) fn split(import: Command, accounts: &Accounts, has_logins: bool) -> Vec<Command> {
    let Change::All(changes) = import.change else { return vec![import] };
    let account = accounts.account(&import.account).expect("the import was planned for this account");
    let interdependent = interdependent_items(accounts, account, &changes, has_logins);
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
