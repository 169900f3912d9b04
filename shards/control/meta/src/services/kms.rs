//! Key-encryption keys that only an external key service can decrypt.
//!
//! Invariant: a version is never changed, and is removed only once a scan has found it unused.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{ServiceError, Services};

/// The number of external keys that a store may have, and of versions that each may have.
pub const KMS_KEYS_MAX: usize = 1_000;

/// An external key, which SSE-KMS requests name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KmsKey {
    /// The id of the remote that leads to the key service.
    pub remote: u64,
    /// The service's name for the key that encrypts the versions.
    pub external_id: String,
    /// The versions, oldest first. New objects use the last one.
    pub versions: Vec<KmsKeyVersion>,
    /// The canonical ids of the accounts that may use the key, besides the operator's.
    pub accounts: BTreeSet<String>,
}

/// One key-encryption key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KmsKeyVersion {
    /// The id that rows store: the start of the key's SHA-256.
    pub id: [u8; 4],
    /// The key, as the service has encrypted it.
    pub ciphertext: String,
}

/// A change of the external key with the given name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KmsChange {
    /// Creates the key.
    Add(String, KmsKey),
    /// Adds a version, which becomes the active one.
    Rotate(String, KmsKeyVersion),
    /// Lets the first accounts use the key, and no longer the second.
    ChangeAccounts(String, BTreeSet<String>, BTreeSet<String>),
}

impl Services {
    /// Whether an external key can be decrypted only through this remote.
    #[must_use]
    pub fn holds_kms_keys(&self, remote: u64) -> bool {
        self.kms_keys.values().any(|key| key.remote == remote)
    }

    pub(super) fn change_kms(&mut self, change: &KmsChange) -> Result<(), ServiceError> {
        match change {
            KmsChange::Add(name, key) => {
                self.remote_by_id(key.remote).ok_or(ServiceError::NoSuchRemote)?;
                match self.kms_keys.get(name) {
                    Some(existing) if **existing == *key => {}
                    Some(_) => return Err(ServiceError::Kms("A key with this name exists already.")),
                    None if self.kms_keys.len() >= KMS_KEYS_MAX => {
                        return Err(ServiceError::Kms("The store has too many keys."));
                    }
                    None => drop(self.kms_keys.insert(name.clone(), Arc::new(key.clone()))),
                }
            }
            KmsChange::ChangeAccounts(name, added, revoked) => {
                let key = self.kms_keys.get_mut(name).ok_or(ServiceError::Kms("The key does not exist."))?;
                Arc::make_mut(key).accounts = &(&key.accounts | added) - revoked;
            }
            KmsChange::Rotate(name, version) => {
                let key = self.kms_keys.get_mut(name).ok_or(ServiceError::Kms("The key does not exist."))?;
                match key.versions.iter().find(|known| known.id == version.id) {
                    Some(known) if known == version => {}
                    Some(_) => return Err(ServiceError::Kms("The new version's id is taken. Try again.")),
                    None if key.versions.len() >= KMS_KEYS_MAX => {
                        return Err(ServiceError::Kms("The key has too many versions."));
                    }
                    None => Arc::make_mut(key).versions.push(version.clone()),
                }
            }
        }
        Ok(())
    }
}
