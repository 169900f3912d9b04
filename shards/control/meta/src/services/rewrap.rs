//! The progress of old key versions towards their retirement.
//!
//! A rewrap first *fences* every version that is not active: primaries then refuse new rows under
//! it. A version of which a complete scan has found no row since then is *unused*, and only an
//! unused version can be retired. Root keys take the same steps as versions of external keys.
//!
//! The removal of a key also fences its active version, which stops all writes with the key. The
//! removal therefore renews the fence while it runs, and any host lifts one that is not renewed.
//! That is always safe, because the removal succeeds only under an unchanged fence.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use stria_accounts::kms_key_name;
use stria_bucket::{DefaultEncryption, Settings};

use super::{Ledger, ServiceError, Services, ledger::put_ledger, ledgers};
use crate::state::Snapshot;

/// The name of the store's root keys in `stria kms`.
pub const ROOT_KEY_NAME: &str = "root";

/// The state of a key version that is no longer active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OldKeyState {
    /// No new row gets the version.
    Fenced,
    /// No row has it either.
    Unused,
    /// The version is deleted or, if it is a root key, may be removed from the key file.
    Retired,
}

/// The key versions under which no row may be created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldKeys {
    /// The epoch at which the set of versions last changed.
    pub epoch: u64,
    /// The epoch at which the set last changed or was renewed.
    pub renewed_epoch: u64,
    /// The versions, by their ids as big-endian numbers.
    pub versions: BTreeMap<u32, OldKeyState>,
}

impl OldKeys {
    /// The state of a version; `None` unless it is fenced.
    #[must_use]
    pub fn state(&self, id: [u8; 4]) -> Option<OldKeyState> {
        self.versions.get(&u32::from_be_bytes(id)).copied()
    }
}

/// A step of a rewrap or retirement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewrapChange {
    /// Fences these versions, and no others but retired ones.
    Fence(BTreeSet<[u8; 4]>),
    /// Records that the removal of a key is still running.
    Renew,
    /// Lifts the fence of all active versions, unless it has changed or been renewed since this
    /// epoch.
    Lift(u64),
    /// Replaces stored secrets, given by their present ciphertexts.
    Reseal(BTreeMap<String, String>),
    /// Records that a scan which began under the fence of this epoch has found no fenced row,
    /// except under these versions.
    Finish(u64, BTreeSet<[u8; 4]>),
    /// Retires an unused version of the key with this name.
    Retire(String, [u8; 4]),
    /// Removes the external key with this name. A scan that began under the fence of this epoch has
    /// found no row under these versions.
    RemoveKey(u64, String, BTreeSet<[u8; 4]>),
}

pub(super) fn change_rewrap(state: &mut Snapshot, change: &RewrapChange) -> Result<(), ServiceError> {
    let services = Arc::make_mut(&mut state.services);
    match change {
        RewrapChange::Fence(ids) => services.fence(ids, state.epoch),
        RewrapChange::Renew => services.old_keys.renewed_epoch = state.epoch,
        RewrapChange::Lift(epoch) if *epoch == services.old_keys.renewed_epoch => {
            let mut ids = BTreeSet::from_iter(services.old_keys.versions.keys().map(|id| id.to_be_bytes()));
            for id in services.active_versions() {
                ids.remove(&id);
            }
            services.fence(&ids, state.epoch);
        }
        RewrapChange::Lift(_) => {}
        RewrapChange::Reseal(secrets) => reseal(state, secrets),
        RewrapChange::Finish(epoch, _) | RewrapChange::RemoveKey(epoch, ..)
            if *epoch != services.old_keys.epoch =>
        {
            return Err(ServiceError::Kms("The fence of the keys has changed meanwhile. Try again."));
        }
        RewrapChange::Finish(_, still_used) => {
            for (id, state) in &mut services.old_keys.versions {
                if *state == OldKeyState::Fenced && !still_used.contains(&id.to_be_bytes()) {
                    *state = OldKeyState::Unused;
                }
            }
        }
        RewrapChange::Retire(name, id) => services.retire(name, *id)?,
        RewrapChange::RemoveKey(_, name, scanned) => {
            check_no_bucket_names_key(state, name)?;
            Arc::make_mut(&mut state.services).remove_key(name, scanned)?;
        }
    }
    Ok(())
}

/// Returns the change that ends the removal of a key, if one has fenced an active version. It is
/// the same for as long as the removal does not renew the fence.
#[must_use]
pub fn removal_fence_lift(services: &Services) -> Option<RewrapChange> {
    let is_fenced = services.active_versions().any(|id| services.old_keys.state(id).is_some());
    is_fenced.then_some(RewrapChange::Lift(services.old_keys.renewed_epoch))
}

/// Checks that the settings of no bucket name the external key `name`.
///
/// # Errors
/// [`ServiceError::KeyInUse`].
pub fn check_no_bucket_names_key(state: &Snapshot, name: &str) -> Result<(), ServiceError> {
    for bucket in state.buckets.values() {
        if let Some(role) = role_of_key(&bucket.settings, name) {
            let message = format!("Key {name} is {role} of the bucket {}.", bucket.name);
            return Err(ServiceError::KeyInUse(message));
        }
    }
    Ok(())
}

/// Describes a setting that names the key `name`, if there is one.
fn role_of_key(settings: &Settings, name: &str) -> Option<&'static str> {
    let is_key = |id: &str| kms_key_name(id) == name;
    let uses_key = |encryption: &DefaultEncryption| match encryption {
        DefaultEncryption::Kms { key, .. } => key.as_deref().is_some_and(is_key),
        DefaultEncryption::Server => false,
    };
    // A rule with a remote names a key of the other store.
    let mut local_rules = settings.replication.iter().filter(|rule| rule.remote.is_none());
    if settings.encryption.as_ref().is_some_and(uses_key) {
        Some("the default key")
    } else if settings.inventories.values().any(|it| it.encryption.as_ref().is_some_and(uses_key)) {
        Some("the key of an inventory")
    } else if local_rules.any(|rule| rule.overrides.kms_key.as_deref().is_some_and(is_key)) {
        Some("the key of a replication rule")
    } else {
        None
    }
}

fn reseal(state: &mut Snapshot, secrets: &BTreeMap<String, String>) {
    state.accounts = Arc::new(state.accounts.resealed(secrets));
    let services = Arc::make_mut(&mut state.services);
    for remote in services.remotes.values_mut() {
        secrets.get(&remote.sealed).inspect(|new| Arc::make_mut(remote).sealed.clone_from(new));
    }
    if let Some(sites) = &mut services.sites {
        secrets.get(&sites.sealed_key).inspect(|new| Arc::make_mut(sites).sealed_key.clone_from(new));
    }
    for (bucket, ledger) in ledgers(&state.clone()) {
        if let Some(new) = secrets.get(&ledger.key.sealed) {
            let mut ledger = Ledger::clone(ledger);
            ledger.key.sealed.clone_from(new);
            put_ledger(state, bucket, ledger);
        }
    }
}

impl Services {
    /// The active version of each external key.
    fn active_versions(&self) -> impl Iterator<Item = [u8; 4]> {
        self.kms_keys.values().filter_map(|key| Some(key.versions.last()?.id))
    }

    fn fence(&mut self, ids: &BTreeSet<[u8; 4]>, epoch: u64) {
        let (old, mut versions) = (&self.old_keys, self.old_keys.versions.clone());
        versions.retain(|_, state| *state == OldKeyState::Retired);
        versions.extend(
            ids.iter().map(|id| (u32::from_be_bytes(*id), old.state(*id).unwrap_or(OldKeyState::Fenced))),
        );
        if versions != old.versions {
            self.old_keys = OldKeys { epoch, renewed_epoch: epoch, versions };
        }
    }

    fn remove_key(&mut self, name: &str, scanned: &BTreeSet<[u8; 4]>) -> Result<(), ServiceError> {
        let Some(key) = self.kms_keys.get(name).cloned() else { return Ok(()) };
        let is_unused = |id: [u8; 4]| scanned.contains(&id) && self.old_keys.state(id).is_some();
        if !key.versions.iter().all(|version| is_unused(version.id)) {
            return Err(ServiceError::Kms("The key has been rotated or rewrapped meanwhile. Try again."));
        }
        self.kms_keys.remove(name);
        let retired = key.versions.iter().map(|it| (u32::from_be_bytes(it.id), OldKeyState::Retired));
        self.old_keys.versions.extend(retired);
        Ok(())
    }

    fn retire(&mut self, name: &str, id: [u8; 4]) -> Result<(), ServiceError> {
        if !matches!(self.old_keys.state(id), Some(OldKeyState::Unused | OldKeyState::Retired)) {
            return Err(ServiceError::Kms(
                "Objects may still use this version. Run `stria kms rewrap` first.",
            ));
        }
        match self.kms_keys.get_mut(name).filter(|key| key.versions.iter().any(|version| version.id == id)) {
            // The version stays fenced, because a slow write may still have it.
            Some(key) => Arc::make_mut(key).versions.retain(|version| version.id != id),
            None if name == ROOT_KEY_NAME => {}
            None => return Err(ServiceError::Kms("The key has no such version.")),
        }
        self.old_keys.versions.insert(u32::from_be_bytes(id), OldKeyState::Retired);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use stria_bucket::{
        replication::{ReplicaOverrides, ReplicationRule},
        reports::Inventory,
    };

    use super::*;
    use crate::{
        services::{KmsKey, KmsKeyVersion},
        state::{Bucket, Command},
    };

    fn add_key(state: &mut Snapshot, ids: &[[u8; 4]]) {
        let versions = ids.iter().map(|id| KmsKeyVersion { id: *id, ciphertext: String::new() }).collect();
        let key = KmsKey { remote: 1, external_id: String::new(), versions, accounts: [].into() };
        Arc::make_mut(&mut state.services).kms_keys.insert("key".into(), Arc::new(key));
    }

    #[test]
    fn key_is_removed_only_after_a_scan_for_all_its_versions_under_an_unchanged_fence() {
        let (mut state, ids) = (Snapshot::default(), [[1; 4], [2; 4]]);
        add_key(&mut state, &ids);
        let remove = |epoch| RewrapChange::RemoveKey(epoch, "key".into(), ids.into());
        let steps = [
            (RewrapChange::Fence([ids[0]].into()), 1),
            (remove(1), 1),
            (RewrapChange::Fence(ids.into()), 1),
            (remove(1), 1),
            (RewrapChange::RemoveKey(3, "key".into(), [ids[0]].into()), 1),
            (remove(3), 0),
        ];
        for (epoch, (change, keys_left)) in (1..).zip(steps) {
            state.epoch = epoch;
            let _ = change_rewrap(&mut state, &change);
            assert_eq!(state.services.kms_keys.len(), keys_left, "{change:?}");
        }
    }

    #[test]
    fn fence_of_a_removal_is_lifted_unless_it_is_renewed() {
        let (mut state, ids) = (Snapshot::default(), [[1; 4], [2; 4]]);
        add_key(&mut state, &ids);
        let steps = [
            (RewrapChange::Fence([ids[0]].into()), None),
            (RewrapChange::Fence(ids.into()), Some(RewrapChange::Lift(2))),
            (RewrapChange::Renew, Some(RewrapChange::Lift(3))),
            (RewrapChange::Lift(2), Some(RewrapChange::Lift(3))),
            (RewrapChange::Lift(3), None),
        ];
        for (epoch, (change, lift)) in (1..).zip(steps) {
            state.epoch = epoch;
            change_rewrap(&mut state, &change).expect("it is never refused");
            assert_eq!(removal_fence_lift(&state.services), lift, "{change:?}");
        }
        assert_eq!(ids.map(|id| state.services.old_keys.state(id)), [Some(OldKeyState::Fenced), None]);
        assert!(change_rewrap(&mut state, &RewrapChange::RemoveKey(2, "key".into(), ids.into())).is_err());
    }

    #[test]
    fn key_stays_while_the_settings_of_a_bucket_name_it() {
        let kms = |id: &str| Some(DefaultEncryption::Kms { key: Some(id.into()), by_bucket: false });
        let inventory = Inventory {
            is_enabled: true,
            period_days: 1,
            has_all_versions: false,
            filter_prefix: String::new(),
            fields: Vec::new(),
            is_parquet: false,
            bucket: "reports".into(),
            account: None,
            prefix: String::new(),
            encryption: kms("alias/key"),
        };
        let replicating_to = |remote: Option<&str>| {
            let overrides = ReplicaOverrides { storage_class: None, kms_key: Some("key".into()) };
            let rule = ReplicationRule { remote: remote.map(str::to_owned), overrides, ..Default::default() };
            Settings { replication: vec![rule], ..Settings::default() }
        };
        for (settings, is_removed) in [
            (Settings { encryption: kms("arn:aws:kms:eu:1:key/key"), ..Settings::default() }, false),
            (Settings { encryption: kms("other"), ..Settings::default() }, true),
            (Settings { inventories: [("all".into(), inventory)].into(), ..Settings::default() }, false),
            (replicating_to(None), false),
            (replicating_to(Some("far")), true),
        ] {
            let create = Command::create("docs", "root");
            let mut state = Snapshot::default().apply(&create, |_, _, _, _| {}).expect("the name is free");
            add_key(&mut state, &[[1; 4]]);
            change_rewrap(&mut state, &RewrapChange::Fence([[1; 4]].into())).expect("fences");
            let mut bucket = Bucket::clone(&state.buckets["docs"]);
            bucket.settings = settings.clone();
            state.put_bucket(bucket);
            let remove = RewrapChange::RemoveKey(state.epoch, "key".into(), [[1; 4]].into());
            assert_eq!(change_rewrap(&mut state, &remove).is_ok(), is_removed, "{settings:?}");
            assert_eq!(state.services.kms_keys.is_empty(), is_removed);
        }
    }

    #[test]
    fn version_is_retired_only_after_a_scan_under_an_unchanged_fence() {
        let (mut state, [old, older]) = (Snapshot::default(), [[1; 4], [2; 4]]);
        let retire = RewrapChange::Retire(ROOT_KEY_NAME.into(), old);
        let steps = [
            (retire.clone(), false),
            (RewrapChange::Fence([older].into()), true),
            (RewrapChange::Fence([older, old].into()), true),
            (RewrapChange::Finish(2, [].into()), false),
            (retire.clone(), false),
            (RewrapChange::Fence([older, old].into()), true),
            (RewrapChange::Finish(3, [old].into()), true),
            (retire.clone(), false),
            (RewrapChange::Finish(3, [older].into()), true),
            (retire, true),
            (RewrapChange::Fence([].into()), true),
        ];
        for (epoch, (change, is_accepted)) in (1..).zip(steps) {
            state.epoch = epoch;
            assert_eq!(change_rewrap(&mut state, &change).is_ok(), is_accepted, "{change:?}");
        }
        let states = [old, older].map(|id| state.services.old_keys.state(id));
        assert_eq!(states, [Some(OldKeyState::Retired), None]);
    }
}
