//! The progress of old key versions towards their retirement.
//!
//! A rewrap first *fences* every version that is not active: primaries then refuse new rows under
//! it. A version of which a complete scan has found no row since then is *unused*, and only an
//! unused version can be retired. Root keys take the same steps as versions of external keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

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
    /// Replaces stored secrets, given by their present ciphertexts.
    Reseal(BTreeMap<String, String>),
    /// Records that a scan which began under the fence of this epoch has found no fenced row,
    /// except under these versions.
    Finish(u64, BTreeSet<[u8; 4]>),
    /// Retires an unused version of the key with this name.
    Retire(String, [u8; 4]),
    /// Removes the external key with this name, of which a scan that began under the fence of this
    /// epoch has found no row.
    RemoveKey(u64, String),
}

pub(super) fn change_rewrap(state: &mut Snapshot, change: &RewrapChange) -> Result<(), ServiceError> {
    let services = Arc::make_mut(&mut state.services);
    match change {
        RewrapChange::Fence(ids) => services.fence(ids, state.epoch),
        RewrapChange::Reseal(secrets) => reseal(state, secrets),
        RewrapChange::Finish(epoch, _) | RewrapChange::RemoveKey(epoch, _)
            if *epoch != services.old_keys.epoch =>
        {
            return Err(ServiceError::Kms("Another rewrap has begun meanwhile."));
        }
        RewrapChange::Finish(_, still_used) => {
            for (id, state) in &mut services.old_keys.versions {
                if *state == OldKeyState::Fenced && !still_used.contains(&id.to_be_bytes()) {
                    *state = OldKeyState::Unused;
                }
            }
        }
        RewrapChange::Retire(name, id) => services.retire(name, *id)?,
        RewrapChange::RemoveKey(_, name) => services.remove_key(name)?,
    }
    Ok(())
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
    fn fence(&mut self, ids: &BTreeSet<[u8; 4]>, epoch: u64) {
        let (old, mut versions) = (&self.old_keys, self.old_keys.versions.clone());
        versions.retain(|_, state| *state == OldKeyState::Retired);
        versions.extend(
            ids.iter().map(|id| (u32::from_be_bytes(*id), old.state(*id).unwrap_or(OldKeyState::Fenced))),
        );
        if versions != old.versions {
            self.old_keys = OldKeys { epoch, versions };
        }
    }

    fn remove_key(&mut self, name: &str) -> Result<(), ServiceError> {
        let Some(key) = self.kms_keys.get(name).cloned() else { return Ok(()) };
        if key.versions.iter().any(|version| self.old_keys.state(version.id).is_none()) {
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
    use super::*;
    use crate::services::{KmsKey, KmsKeyVersion};

    #[test]
    fn key_is_removed_only_under_an_unchanged_fence_of_all_its_versions() {
        let (mut state, ids) = (Snapshot::default(), [[1; 4], [2; 4]]);
        let versions = ids.map(|id| KmsKeyVersion { id, ciphertext: String::new() }).into();
        let key = KmsKey { remote: 1, external_id: String::new(), versions, accounts: [].into() };
        Arc::make_mut(&mut state.services).kms_keys.insert("key".into(), Arc::new(key));
        let remove = |epoch| RewrapChange::RemoveKey(epoch, "key".into());
        let steps = [
            (RewrapChange::Fence([ids[0]].into()), 1),
            (remove(1), 1),
            (RewrapChange::Fence(ids.into()), 1),
            (remove(1), 1),
            (remove(3), 0),
        ];
        for (epoch, (change, keys_left)) in (1..).zip(steps) {
            state.epoch = epoch;
            let _ = change_rewrap(&mut state, &change);
            assert_eq!(state.services.kms_keys.len(), keys_left, "{change:?}");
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
