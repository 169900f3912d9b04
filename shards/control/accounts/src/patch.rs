//! Applies changed records to a state, as the inverse of [`Accounts::changed_since`].
//!
//! Invariant: the result equals what loading all records would give.

use std::{collections::BTreeMap, sync::Arc};

use serde::de::{DeserializeOwned, Error as _};
use serde_json::Error;
use stria_base::{SharedMap, hash::hash64};

use crate::{Account, AccountRecord, Accounts, Entity, Identity, Kind, Record, derive::AccountUpdate};

/// The changed records of one account by their names within it. Its own record has an empty name.
type AccountPatch<'r> = BTreeMap<&'r str, Option<&'r [u8]>>;

impl Accounts {
    /// Returns this state with `records` written or removed. They may be the net result of many
    /// commands, and so may remove records that this state does not have.
    ///
    /// # Errors
    /// If a record is unreadable, or gives the id of an account to another one.
    pub fn patched(&self, records: &[Record]) -> Result<Self, Error> {
        let mut patches: BTreeMap<&str, AccountPatch<'_>> = BTreeMap::new();
        for (key, text) in records {
            let (id, name) = key.split_once('/').unwrap_or((key.as_str(), ""));
            patches.entry(id).or_default().insert(name, text.as_deref());
        }
        let mut next = self.clone();
        // Account names and access keys are freed first, because another account may take them.
        for (id, patch) in &patches {
            let Some(before) = self.account(id) else { continue };
            if patch.get("") == Some(&None) {
                next.uninstall(id, before);
                continue;
            }
            let mut account = Account::clone(before);
            for key in removed_names(patch, "key/") {
                account.keys.remove(key);
            }
            account.reindex(before);
            next.install(id, AccountUpdate::new(before, account));
        }
        for (id, patch) in &patches {
            patch_account(&mut next, id, patch)?;
        }
        Ok(next)
    }

    /// Returns the wrapping change, since `before`, of a sum over the hashes of all usable secrets.
    /// Unlike the records, that sum does not depend on the root key.
    #[must_use]
    pub fn secret_digest_since(&self, before: &Self) -> u64 {
        self.identities.changes_since(&before.identities).iter().fold(0, |sum: u64, change| {
            let hash = |identity: &Arc<Identity>| hash64(identity.secret_mark(), change.key.as_bytes());
            sum.wrapping_add(change.new.map_or(0, hash)).wrapping_sub(change.old.map_or(0, hash))
        })
    }
}

fn removed_names<'r>(patch: &AccountPatch<'r>, prefix: &str) -> Vec<&'r str> {
    patch.iter().filter_map(|(&name, text)| name.strip_prefix(prefix).filter(|_| text.is_none())).collect()
}

fn patch_account(accounts: &mut Accounts, id: &str, patch: &AccountPatch<'_>) -> Result<(), Error> {
    let record: Option<AccountRecord> =
        patch.get("").copied().flatten().map(serde_json::from_slice).transpose()?;
    let known = accounts.account(id).map(|account| Account::clone(account));
    let Some(before) = known.or_else(|| record.clone().map(Account::new)) else { return Ok(()) };
    let mut account = before.clone();
    if let Some(record) = record {
        if record.name != before.record.name || record.canonical_id != before.record.canonical_id {
            return Err(Error::custom(format!("the account {id} has been replaced")));
        }
        account.record = Arc::new(record);
    }
    // Members leave before the record of their group is replaced, and join afterwards.
    let mut records = Vec::from_iter(patch);
    records.sort_by_key(|(name, text)| match (name.starts_with("member/"), text.is_some()) {
        (true, false) => 0,
        (false, _) => 1,
        (true, true) => 2,
    });
    for (name, text) in records {
        set_record(&mut account, name, *text)?;
    }
    account.reindex(&before);
    accounts.install(id, AccountUpdate::new(&before, account));
    Ok(())
}

/// Writes or removes the record `TABLE/NAME`, without updating the index. Ignores unknown tables.
pub(crate) fn set_record(account: &mut Account, name: &str, text: Option<&[u8]>) -> Result<(), Error> {
    let (table, name) = name.split_once('/').unwrap_or((name, ""));
    match table {
        "policy" => set_entry(&mut account.policies, name, text),
        "member" => set_member(account, name, text.is_some()),
        "key" => set_entry(&mut account.keys, name, text),
        "provider" => set_entry(&mut account.providers, name, text),
        _ => {
            let kind = Kind::ALL.into_iter().find(|kind| kind.name() == table);
            kind.map_or(Ok(()), |kind| set_entity(account, kind, name, text))
        }
    }
}

fn set_entry<T: DeserializeOwned>(
    table: &mut SharedMap<String, Arc<T>>,
    name: &str,
    text: Option<&[u8]>,
) -> Result<(), Error> {
    match text {
        Some(text) => table.insert(name.to_owned(), Arc::new(serde_json::from_slice(text)?)),
        None => table.remove(name),
    };
    Ok(())
}

fn set_entity(account: &mut Account, kind: Kind, name: &str, text: Option<&[u8]>) -> Result<(), Error> {
    let Some(text) = text else {
        account.remove_entity(kind, name);
        return Ok(());
    };
    let mut entity: Entity = serde_json::from_slice(text)?;
    if let Some(old) = account.entity(kind, name).filter(|old| old.has_member_records) {
        entity.members = old.members.clone();
        entity.has_member_records = true;
    }
    account.insert_entity(kind, Arc::new(entity));
    Ok(())
}

/// Adds or removes the member that the record `GROUP/USER` stands for. Names contain no slash.
fn set_member(account: &mut Account, name: &str, is_member: bool) -> Result<(), Error> {
    let (group, user) = name.split_once('/').unwrap_or_default();
    match account.entities.get_mut(&(Kind::Group, group.to_owned())).map(Arc::make_mut) {
        Some(group) if is_member => {
            group.members.insert(user.to_owned());
            group.has_member_records = true;
        }
        Some(group) if group.has_member_records => {
            group.members.remove(user);
            group.has_member_records = !group.members.is_empty();
        }
        None if is_member => return Err(Error::custom(format!("the member {name} has no group"))),
        _ => {}
    }
    Ok(())
}
