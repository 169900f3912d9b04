//! The quotas on the memory that the IAM state of one account, and of all, takes.
//!
//! Invariant: the estimate depends only on the accounts' records, so every replica of the state
//! machine refuses the same commands. An account above the quota still loads, and accepts every
//! change that does not make it larger.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    command::AccountError,
    derive::AccountUpdate,
    record::{AccessKey, Document, Entity, Kind, ManagedPolicy, Provider},
    state::Account,
};

/// Memory that the IAM state of one account may take, including compiled policies, in bytes.
pub const ACCOUNT_BYTES_MAX: usize = 128 << 20;
/// Memory that the IAM state of all accounts may take, in bytes.
pub(crate) const STORE_BYTES_MAX: usize = 2 * ACCOUNT_BYTES_MAX;
/// Memory that each account may take even beyond that, so that others cannot lock it out.
pub const RESERVED_BYTES: usize = 1 << 20;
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
/// `store_bytes` is the memory of all accounts before it.
pub(crate) fn check(update: &AccountUpdate<'_>, store_bytes: usize) -> Result<(), AccountError> {
    let AccountUpdate { before, after, .. } = update;
    let changed_keys = after.keys.changes_since(&before.keys);
    let users =
        BTreeSet::from_iter(changed_keys.iter().filter_map(|change| Some(change.new?.user.as_deref())));
    let has_grown = |user| {
        let bytes = key_policy_bytes(after, user);
        bytes > KEY_POLICY_BYTES_MAX && bytes > key_policy_bytes(before, user)
    };
    if users.into_iter().any(has_grown) {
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
    let of_store = store_bytes + bytes - before.memory_bytes();
    if bytes > RESERVED_BYTES && bytes > before.memory_bytes() && of_store > STORE_BYTES_MAX {
        let text = format!(
            "Cannot exceed quota for the compiled size of the IAM state of all accounts: {STORE_BYTES_MAX} bytes"
        );
        return Err(AccountError::Limit(text));
    }
    Ok(())
}

fn key_policy_bytes(account: &Account, user: Option<&str>) -> usize {
    account.keys_of(user).filter_map(|key| key.policy.as_ref()).map(Document::memory_bytes).sum()
}

fn strings<'s>(all: impl IntoIterator<Item = &'s String>) -> usize {
    all.into_iter().map(|text| STRING_BYTES + text.len()).sum()
}

fn tags(tags: &BTreeMap<String, String>) -> usize {
    strings(tags.keys().chain(tags.values()))
}

pub(crate) fn key_bytes(key: &AccessKey) -> usize {
    let texts = [&key.id, &key.sealed, &key.description, &key.name].map(String::len);
    IDENTITY_BYTES + 2 * texts.iter().sum::<usize>() + key.policy.as_ref().map_or(0, Document::memory_bytes)
}

/// Returns the memory of an entity without its attachments and members, which the index counts.
pub(crate) fn entity_bytes(entity: &Entity) -> usize {
    let role = entity.role.iter().map(|it| it.trust.memory_bytes() + tags(&it.users) + it.description.len());
    RECORD_BYTES
        + strings([&entity.name, &entity.path].into_iter().chain(&entity.boundary))
        + strings(entity.inline.keys())
        + tags(&entity.tags)
        + entity.external.as_ref().map_or(0, |external| 2 * external.memory_bytes())
        + entity.inline.values().map(Document::memory_bytes).chain(role).sum::<usize>()
}

pub(crate) fn policy_bytes(policy: &ManagedPolicy) -> usize {
    let versions = policy.versions.values().map(|version| version.document.memory_bytes());
    RECORD_BYTES
        + strings([&policy.name, &policy.path, &policy.description])
        + tags(&policy.tags)
        + versions.sum::<usize>()
}

pub(crate) fn provider_bytes(provider: &Provider) -> usize {
    let texts = [&provider.url].into_iter().chain(&provider.client_ids).chain(&provider.thumbprints);
    RECORD_BYTES + tags(&provider.tags) + strings(texts)
}

/// Returns the bytes that the identities of a holder's keys copy from their user and its groups.
pub(crate) fn copied_bytes(account: &Account, holder: &str) -> usize {
    let Some(user) = account.entity(Kind::User, holder) else { return 0 };
    let copied = account.groups_of(&user.name).chain([user]).map(|entity| {
        strings([&entity.name])
            + entity.path.len()
            + tags(&entity.tags)
            + 16 * (entity.attached.len() + entity.inline.len())
    });
    copied.sum::<usize>() * account.keys_of_holder(holder).count()
}

impl Account {
    /// Returns an upper estimate of the memory that the account's IAM state takes, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.index.bytes + self.copied_bytes
    }
}
