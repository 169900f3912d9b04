//! Seals the reference to the root of a tree of chunks under the store's root encryption keys.
//!
//! The sealing key is derived from a *context*, such as the rest of a manifest, so the reference
//! opens only if that is unchanged too.

use stria_api::{
    backup::SealRequest,
    routes::{OpenForBackup, SealForBackup},
};
use stria_sse::{KeyId, RootKeys, open_secret, seal_secret};

use crate::{
    BackupError, Endpoint, Manifest,
    pack::{Chunk, encode, sha256},
};

const PURPOSE: &[u8] = b"backup";

/// Returns the sealed reference, or `None` if there is no root key.
#[must_use]
pub fn seal_reference(request: &SealRequest, roots: &RootKeys) -> Option<Vec<u8>> {
    seal_secret(roots, &[PURPOSE, &request.context], &request.input)
}

/// Returns the reference, unless its root key is missing or it is not authentic.
#[must_use]
pub fn open_reference(request: &SealRequest, roots: &RootKeys) -> Option<Vec<u8>> {
    open_secret(roots, &[PURPOSE, &request.context], &request.input).map(|reference| reference.to_vec())
}

/// The holder of the root encryption keys.
#[derive(Clone, Copy)]
pub enum KeyHolder<'a> {
    /// A running store, whose keys never leave it.
    Server(&'a Endpoint),
    /// This process.
    Local(&'a RootKeys),
}

impl KeyHolder<'_> {
    /// Returns the sealed reference, in hex digits.
    pub(crate) fn seal(self, context: &[u8], reference: &Chunk) -> Result<String, BackupError> {
        let request = SealRequest { context: sha256(context), input: encode(reference) };
        let sealed = match self {
            Self::Server(server) => server.call::<SealForBackup>(&[], &request)?,
            Self::Local(roots) => seal_reference(&request, roots),
        };
        let missing = || BackupError::Invalid("the store has no root encryption key".into());
        sealed.map(const_hex::encode).ok_or_else(missing)
    }

    /// Opens the sealed reference of the repository's file `name`.
    pub(crate) fn open(self, name: &str, context: &[u8], sealed: &str) -> Result<Chunk, BackupError> {
        let forged = || BackupError::Forged(name.to_owned());
        let input = const_hex::decode(sealed).map_err(|_| forged())?;
        let root = KeyId(*input.first_chunk().ok_or_else(forged)?).to_string();
        let request = SealRequest { context: sha256(context), input };
        let opened = match self {
            Self::Server(server) => server.call::<OpenForBackup>(&[], &request)?,
            Self::Local(roots) => open_reference(&request, roots),
        };
        match opened {
            Some(reference) => postcard::from_bytes(&reference).map_err(|_| forged()),
            None if self.root_ids()?.contains(&root) => Err(forged()),
            None => Err(BackupError::MissingKey(root)),
        }
    }

    /// Fails unless the holder has every root key that the rows and secrets of a backup may use.
    /// Opening the backup proves that only of the newest.
    pub(crate) fn check_has_keys_of(self, manifest: &Manifest) -> Result<(), BackupError> {
        let present = self.root_ids()?;
        let Some(id) = manifest.root_keys.iter().find(|id| !present.contains(id)) else { return Ok(()) };
        let holder = match self {
            Self::Server(_) => "store",
            Self::Local(_) => "key file",
        };
        Err(BackupError::Invalid(format!(
            "the {holder} lacks the root encryption key {id}, which the backup needs\n\
             hint: use the original's encryption.keys, and start a new store with it in an empty data \
             directory; `stria restore --accept-loss` restores without keys other than the newest"
        )))
    }

    fn root_ids(self) -> Result<Vec<String>, BackupError> {
        match self {
            Self::Server(server) => Ok(server.store_info()?.root_keys),
            Self::Local(roots) => Ok(roots.ids().map(|id| id.to_string()).collect()),
        }
    }
}
