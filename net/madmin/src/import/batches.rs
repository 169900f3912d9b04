//! Divides an import into short commands, between which Raft sends heartbeats and renews leases.
//!
//! An import may end after any command. Policies and groups therefore come first, and all changes
//! of one user are in one command: no key works before the policies that restrict it apply.

use std::collections::BTreeMap;

use stria_accounts::{Change, Command, Kind};

/// The encoded size from which a command gets no further item, in bytes.
const BATCH_BYTES: usize = 32 << 10;

/// The subject of changes that must take effect together, in the order in which they do.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ImportItem {
    Policy(String),
    Group(String),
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

/// Returns at least one command. In order, they have the effect of the planned `import`.
pub(super) fn split(import: Command) -> Vec<Command> {
    let Change::All(changes) = import.change else { return vec![import] };
    let mut items: BTreeMap<ImportItem, Vec<Change>> = BTreeMap::new();
    for change in changes {
        items.entry(item_of(&change)).or_default().push(change);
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
