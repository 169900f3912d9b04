//! The quotas on the memory that the IAM state of one account, and of all, takes.
//!
//! Invariant: the estimate depends only on the accounts' records, so every replica of the state
//! machine refuses the same commands. An account above the quota still loads, and accepts every
//! change that does not make it larger.

use std::collections::BTreeMap;

use crate::{
    command::AccountError,
    record::{AccessKey, Document, Entity, Kind},
    state::Account,
};

/// Memory that the IAM state of one account may take, including compiled policies, in bytes.
pub const ACCOUNT_BYTES_MAX: usize = 32 << 20;
/// Memory that the IAM state of all accounts may take, in bytes.
const STORE_BYTES_MAX: usize = 4 * ACCOUNT_BYTES_MAX;
/// Memory that each account may take even beyond that, so that others cannot lock it out.
const RESERVED_BYTES: usize = 1 << 20;
/// Memory that the key policies of one user may take, in bytes. Users create their own keys, so
/// without this limit one of them could use up the account's quota.
const KEY_POLICY_BYTES_MAX: usize = 1 << 20;
/// Groups that IAM's API lets a user join, as in AWS. MinIO's API has no such limit.
pub const GROUPS_PER_USER_MAX: usize = 10;

/// Overhead of one record, of one string in a collection, and of one access key's identity.
const RECORD_BYTES: usize = 768;
const STRING_BYTES: usize = 96;
const IDENTITY_BYTES: usize = 1_024;

/// Refuses a change that takes an account, one of its users or the store further above a quota.
pub(crate) fn check<'a>(
    before: &Account,
    after: &Account,
    others: impl Iterator<Item = &'a Account>,
) -> Result<(), AccountError> {
    let (of_users, known) = (key_policy_bytes(after), key_policy_bytes(before));
    let has_grown = |(user, bytes): (_, &usize)| {
        *bytes > KEY_POLICY_BYTES_MAX && known.get(user).is_none_or(|known| bytes > known)
    };
    if of_users.iter().any(has_grown) {
        let text = format!(
            "Cannot exceed quota for the compiled size of one user's key policies: {KEY_POLICY_BYTES_MAX} bytes"
        );
        return Err(AccountError::Limit(text));
    }
    let bytes = after.memory_bytes();
    if bytes > ACCOUNT_BYTES_MAX && bytes > before.memory_bytes() {
        let text = format!(
            "Cannot exceed quota for the compiled size of the account's users, keys and policies: {ACCOUNT_BYTES_MAX} bytes"
        );
        return Err(AccountError::Limit(text));
    }
    let of_store = || bytes + others.map(Account::memory_bytes).sum::<usize>();
    if bytes > RESERVED_BYTES && bytes > before.memory_bytes() && of_store() > STORE_BYTES_MAX {
        let text = format!(
            "Cannot exceed quota for the compiled size of the IAM state of all accounts: {STORE_BYTES_MAX} bytes"
        );
        return Err(AccountError::Limit(text));
    }
    Ok(())
}

fn key_policy_bytes(account: &Account) -> BTreeMap<Option<&str>, usize> {
    let mut bytes = BTreeMap::new();
    for key in account.keys.values() {
        if let Some(policy) = &key.policy {
            *bytes.entry(key.user.as_deref()).or_default() += policy.memory_bytes();
        }
    }
    bytes
}

fn strings<'s>(all: impl IntoIterator<Item = &'s String>) -> usize {
    all.into_iter().map(|text| STRING_BYTES + text.len()).sum()
}

fn tags(tags: &BTreeMap<String, String>) -> usize {
    strings(tags.keys().chain(tags.values()))
}

fn key_bytes(key: &AccessKey) -> usize {
    let texts = [&key.id, &key.sealed, &key.description, &key.name].map(String::len);
    IDENTITY_BYTES + 2 * texts.iter().sum::<usize>() + key.policy.as_ref().map_or(0, Document::memory_bytes)
}

fn entity_bytes(entity: &Entity) -> usize {
    let role = entity.role.iter().map(|it| it.trust.memory_bytes() + tags(&it.users) + it.description.len());
    RECORD_BYTES
        + strings([&entity.name, &entity.path].into_iter().chain(&entity.boundary))
        + strings(entity.attached.iter().chain(&entity.members).chain(entity.inline.keys()))
        + tags(&entity.tags)
        + entity.external.as_ref().map_or(0, |external| 2 * external.memory_bytes())
        + entity.inline.values().map(Document::memory_bytes).chain(role).sum::<usize>()
}

impl Account {
    /// Returns an upper estimate of the memory that the account's IAM state takes, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let policies = self.policies.values().map(|policy| {
            let versions = policy.versions.values().map(|version| version.document.memory_bytes());
            RECORD_BYTES
                + strings([&policy.name, &policy.path, &policy.description])
                + tags(&policy.tags)
                + versions.sum::<usize>()
        });
        let providers = self.providers.values().map(|provider| {
            RECORD_BYTES
                + tags(&provider.tags)
                + strings(
                    [&provider.url].into_iter().chain(&provider.client_ids).chain(&provider.thumbprints),
                )
        });
        let entities = self.entities.values().map(|entity| entity_bytes(entity));
        let keys = self.keys.values().map(|key| key_bytes(key));
        policies.chain(providers).chain(entities).chain(keys).sum::<usize>() + self.copied_bytes()
    }

    /// Returns the bytes that the identities of access keys copy from their users and groups.
    fn copied_bytes(&self) -> usize {
        let mut keys: BTreeMap<&str, usize> = BTreeMap::new();
        for user in self.keys.values().filter_map(|key| key.user.as_deref()) {
            *keys.entry(user).or_default() += 1;
        }
        let keys_of = |user: &String| keys.get(user.as_str()).copied().unwrap_or_default();
        let copied = |entity: &Entity| {
            strings([&entity.name])
                + entity.path.len()
                + tags(&entity.tags)
                + 16 * (entity.attached.len() + entity.inline.len())
        };
        let users = self.all(Kind::User).map(|user| copied(user) * keys_of(&user.name));
        let groups = self
            .all(Kind::Group)
            .map(|group| copied(group) * group.members.iter().map(keys_of).sum::<usize>());
        users.chain(groups).sum()
    }
}
