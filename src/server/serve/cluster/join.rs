//! Obtains the join bundle for a new drive, and maps it to and from files in the data directory.
//!
//! `stria_peer::join` describes the protocol. These functions run on the thread of the
//! drive while it starts.

use std::{collections::BTreeMap, path::Path, time::Duration};

use serde::{Deserialize, Serialize};
use stria_base::{Credentials, Secret, hash::hash64};
use stria_config::ClusterConfig;
use stria_datadir::{DataDir, DataDirError, RESTORE_FILE, RestoreRecord, read_credentials};
use stria_peer::{
    Cancellation, PeerPort, block_on_and_shut_down, drive_key::DriveKey, join::JoinBundle, secret,
    trust::Distrust,
};
use stria_placement::MapError;
use stria_sse::RootKeys;
use stria_supervisor::bootstrap::{BootstrapError, StartingDrive};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep},
};
use zeroize::Zeroizing;

use super::JoinError;
use crate::{admin::cluster::ClusterHandle, serve::ServeError};

/// Pause between two requests of a drive that cannot start without a bundle.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two log messages about that wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Pause before a drive that the cluster ignores asks for the reason.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(3);
const CREDENTIALS_FILE: &str = "credentials.json";
const KEYS_FILE: &str = "encryption.keys";
const OWNERS_FILE: &str = "owners.json";
/// The files of the data directory that must be identical on all drives.
const SHARED_FILES: [&str; 4] = [CREDENTIALS_FILE, KEYS_FILE, OWNERS_FILE, RESTORE_FILE];

/// Builds the bundle that this drive gives to joining drives.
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
        if let Some(text) = directory.records().read_text(name)? {
            files.insert(name.to_owned(), text);
        }
    }
    let root_credentials_hash = hash64(hash64(0, root.access_key.as_bytes()), root.secret_key.0.as_bytes());
    let restore_id = RestoreRecord::read(directory.path())?.id;
    Ok(JoinBundle { pg_count, key_ids, root_credentials_hash, restore_id, files })
}

/// Writes the bundle's files into the data directory of a drive that has no store yet. They replace
/// any files that the drive generated at an earlier start.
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

/// Obtains the bundle from a running sibling, or else from the seeds and from discovered hosts.
///
/// Returns `None` if none of them belongs to a cluster yet, and this is one of the host's initial
/// drives. Any other drive waits for a bundle, because its siblings may still be starting.
///
/// # Errors
/// If the cluster refuses the drive, the runtime cannot be created, the port for broadcast
/// discovery is in use, or the wait is cancelled.
pub fn fetch_bundle(
    config: &ClusterConfig,
    directory: &Path,
    key: &DriveKey,
    port: &PeerPort,
    cancellation: &Cancellation,
) -> Result<Option<JoinBundle>, ServeError> {
    let of_sibling = || port.sibling_bundle().filter(|(secret, _)| secret == config.secret());
    let identity = port.options().guest_identity(config.secret());
    block_on(cancellation, async {
        let mut logged_at = Instant::now();
        loop {
            if let Some((_, bundle)) = of_sibling() {
                return Ok(Some(bundle));
            }
            let fetched =
                stria_peer::join::fetch_bundle(find_hosts(config).await?, &identity, config.id, key).await;
            let bundle = fetched.clone().unwrap_or(None).or_else(|| of_sibling().map(|(_, bundle)| bundle));
            if bundle.is_some() {
                return Ok(bundle);
            }
            if port.options().initial_drives.contains(&config.id) {
                return Ok(fetched.map_err(explain_refusal)?);
            }
            if logged_at.elapsed() >= LOG_INTERVAL {
                logged_at = Instant::now();
                tracing::warn!(
                    drive_id = %config.id,
                    host = %config.host_name(),
                    drive = %directory.display(),
                    "waiting for a running host of the cluster to provide its keys"
                );
            }
            sleep(RETRY_INTERVAL).await;
        }
    })
}

/// Checks that no seed refuses this host, which would hide an existing cluster from it.
///
/// # Errors
/// If one does, or as [`fetch_bundle`].
pub fn check_no_seed_refuses(
    config: &ClusterConfig,
    port: &PeerPort,
    cancellation: &Cancellation,
) -> Result<(), ServeError> {
    let identity = port.options().guest_identity(config.secret());
    block_on(cancellation, async {
        let refusal = stria_peer::join::find_refusal(find_hosts(config).await?, &identity).await;
        refusal.map_or(Ok(()), |refusal| Err(JoinError::SeedRefuses(refusal).into()))
    })
}

/// Returns the refusal that [`fetch_bundle`] has missed because no host responded in time. The
/// drive would otherwise wait forever to be added. Stays pending unless the drive is refused.
pub(super) async fn late_refusal(starting: &StartingDrive, cluster: &ClusterHandle) -> JoinError {
    loop {
        sleep(REFUSAL_INTERVAL).await;
        if cluster.raft_status().has_cluster() {
            break;
        }
        let table = cluster.connections.table();
        if !starting.is_ignored_by_cluster(&table) {
            continue;
        }
        let hosts = table.hosts.processes.keys().cloned().collect();
        let identity = cluster.connections.port_options().guest_identity(&cluster.secret);
        match stria_peer::join::fetch_bundle(hosts, &identity, starting.id, &cluster.key).await {
            Ok(Some(_)) => break,
            Ok(None) => {}
            Err(refusal) => return explain_refusal(refusal),
        }
    }
    std::future::pending().await
}

fn explain_refusal(refusal: Distrust) -> JoinError {
    match refusal {
        Distrust::Removed(_) => BootstrapError::from(MapError::Removed).into(),
        Distrust::DifferentKey(_) => BootstrapError::from(MapError::DifferentStore).into(),
        Distrust::NoDrive | Distrust::NeedsToken(_) | Distrust::InvalidCertificate => {
            JoinError::Refused(refusal)
        }
    }
}

/// Returns the seeds, and the addresses that one search discovers.
///
/// # Errors
/// If the port for broadcast discovery is in use.
pub async fn find_hosts(config: &ClusterConfig) -> Result<Vec<String>, ServeError> {
    let bind_error =
        |error| ServeError::Bind { option: "node-listen", address: config.listen, error, holder: None };
    config.find_hosts(config.secret()).await.map_err(bind_error)
}

/// Obtains the cluster secret and the bundle from a running sibling, or else in exchange for the
/// configured join token. A token may be redeemed any number of times until it expires. Returns
/// `None` without a token, or if it fails and the host can try the secret instead.
///
/// # Errors
/// If the token is rejected, no host responds, or the wait is cancelled.
pub fn redeem_token(
    config: &ClusterConfig,
    key: &DriveKey,
    port: &PeerPort,
    cancellation: &Cancellation,
) -> Result<Option<(Secret, JoinBundle)>, ServeError> {
    let Some(token) = &config.token else { return Ok(None) };
    if let Some(admitted) = port.sibling_bundle().filter(|(secret, _)| token.matches_secret(secret)) {
        return Ok(Some(admitted));
    }
    block_on(cancellation, async {
        let certificate = port.options().certificate.as_ref();
        match stria_peer::join::redeem_token(token, &config.seeds, config.id, key, certificate).await {
            Ok(redeemed) => Ok(Some(redeemed)),
            Err(error) if config.secret.is_none() => Err(JoinError::Token(error).into()),
            Err(error) => {
                tracing::warn!(%error, "failed to redeem the join token; trying the cluster secret");
                Ok(None)
            }
        }
    })
}

/// Runs `work` on this thread until it completes or is cancelled.
pub fn block_on<T>(
    cancellation: &Cancellation,
    work: impl Future<Output = Result<T, ServeError>>,
) -> Result<T, ServeError> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(ServeError::Reactor)?;
    block_on_and_shut_down(runtime, cancellation.run(work)).ok_or(JoinError::Cancelled)?
}

/// The ids of the keys that derive from a cluster secret. They distinguish files that the drive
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

    /// Removes the credential and key files that were derived from the cluster secret, on a drive
    /// that has never served. This is needed after a mistyped secret was corrected, because the
    /// cluster would reject the keys derived from the wrong one.
    pub(super) fn remove_files(&self, directory: &DataDir) -> Result<(), DataDirError> {
        if self.match_stored_credentials(directory)? {
            directory.remove(OWNERS_FILE)?;
            directory.remove(CREDENTIALS_FILE)?;
        }
        let text = directory.records().read_text(KEYS_FILE)?.map(Zeroizing::new);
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
