//! Obtains the join bundle for a new node, and maps it to and from files in the data directory.
//!
//! `stria_peer::join` describes the protocol. These functions run on the main thread at start-up,
//! before the store is opened.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stria_base::{Credentials, Secret, hash::hash64};
use stria_config::ClusterConfig;
use stria_datadir::{DataDir, DataDirError, read_credentials, read_file};
use stria_peer::{identity::Identity, join::JoinBundle, secret};
use stria_sse::RootKeys;
use tokio::runtime::Builder;
use zeroize::Zeroizing;

use super::{JoinError, block_on_and_shut_down};
use crate::serve::ServeError;

const CREDENTIALS_FILE: &str = "credentials.json";
const KEYS_FILE: &str = "encryption.keys";
const OWNERS_FILE: &str = "owners.json";
/// The files of the data directory that must be identical on all nodes.
const SHARED_FILES: [&str; 3] = [CREDENTIALS_FILE, KEYS_FILE, OWNERS_FILE];

/// Builds the bundle that this node gives to joining nodes.
///
/// # Errors
/// If a shared file cannot be read.
pub fn read_bundle(
    directory: &DataDir,
    pg_count: u16,
    key_ids: Vec<String>,
    root: &Credentials,
) -> Result<JoinBundle, DataDirError> {
    let mut files = BTreeMap::new();
    for name in SHARED_FILES {
        if let Some(text) = read_file(&directory.path().join(name))? {
            files.insert(name.to_owned(), text);
        }
    }
    let root_credentials_hash = hash64(hash64(0, root.access_key.as_bytes()), root.secret_key.0.as_bytes());
    Ok(JoinBundle { pg_count, key_ids, root_credentials_hash, files })
}

/// Writes the bundle's files into the data directory of a node that has no store yet. They replace
/// any files that the node generated at an earlier start.
///
/// # Errors
/// If a file cannot be written.
pub fn write_bundle(directory: &DataDir, bundle: &JoinBundle) -> Result<(), DataDirError> {
    for name in SHARED_FILES {
        if let Some(text) = bundle.files.get(name) {
            directory.write_secret(name, text)?;
        }
    }
    Ok(())
}

/// Requests the bundle from the seeds and from discovered nodes. Returns `None` if none of them
/// belongs to a cluster yet.
///
/// # Errors
/// If the runtime cannot be created, or the port for broadcast discovery is in use.
pub fn fetch_bundle(config: &ClusterConfig) -> Result<Option<JoinBundle>, ServeError> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(ServeError::Reactor)?;
    block_on_and_shut_down(runtime, async {
        let mut seeds = config.seeds.clone();
        if let Some(search) = &config.search {
            let found = search.method.search_once(config.listen, config.secret()).await;
            seeds.extend(found.map_err(|error| ServeError::Bind {
                option: "node-listen",
                address: config.listen,
                error,
                holder: None,
            })?);
        }
        Ok(stria_peer::join::fetch_bundle(seeds, &Identity::new(config.node, config.secret())).await)
    })
}

/// Exchanges the configured join token for the cluster secret and the bundle. Returns `None` if the
/// node already has the secret.
///
/// # Errors
/// If the token is rejected or no node responds.
pub fn redeem_token(config: &ClusterConfig) -> Result<Option<(Secret, JoinBundle)>, ServeError> {
    let (None, Some(token)) = (&config.secret, &config.token) else { return Ok(None) };
    let runtime = Builder::new_current_thread().enable_all().build().map_err(ServeError::Reactor)?;
    let redeemed = block_on_and_shut_down(runtime, stria_peer::join::redeem_token(token, &config.seeds));
    Ok(Some(redeemed.map_err(JoinError::Token)?))
}

/// The ids of the keys that derive from a cluster secret. They distinguish files that the node
/// generated from files that an operator supplied. Stored in `node.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DerivedKeyIds {
    /// The root user's access key id.
    access_key: String,
    /// The id of the root encryption key.
    key_id: String,
}

impl DerivedKeyIds {
    pub(super) fn of(cluster_secret: &Secret) -> Self {
        let key_id = sole_root_key_id(&secret::derive_root_encryption_key(cluster_secret))
            .expect("a derived key is valid");
        Self { access_key: secret::root_credentials(cluster_secret).access_key, key_id }
    }

    /// Whether the root credentials in the data directory are the derived ones.
    pub(super) fn match_stored_credentials(&self, directory: &DataDir) -> Result<bool, DataDirError> {
        Ok(read_credentials(directory.path())?.is_some_and(|stored| stored.access_key == self.access_key))
    }

    /// Removes the credential and key files that were derived from the cluster secret, on a node
    /// that has never served. This is needed after a mistyped secret was corrected, because the
    /// cluster would reject the keys derived from the wrong one.
    pub(super) fn remove_files(&self, directory: &DataDir) -> Result<(), DataDirError> {
        if self.match_stored_credentials(directory)? {
            directory.remove(OWNERS_FILE)?;
            directory.remove(CREDENTIALS_FILE)?;
        }
        let text = read_file(&directory.path().join(KEYS_FILE))?.map(Zeroizing::new);
        if text.is_some_and(|text| sole_root_key_id(&text).as_ref() == Some(&self.key_id)) {
            directory.remove(KEYS_FILE)?;
        }
        Ok(())
    }
}

/// Returns the id of the root key in a key file, or `None` unless the file has exactly one key.
fn sole_root_key_id(text: &str) -> Option<String> {
    let keys = RootKeys::parse(text).ok().filter(|keys| keys.ids().count() == 1)?;
    keys.current().map(|id| id.to_string())
}
