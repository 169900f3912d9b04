//! `node.json`: the file that makes a data directory a member of a cluster.
//!
//! Every start increments the incarnation, appends a random *boot id*, and syncs the file before
//! the drive contacts a peer. The cluster map records the boot id of the last incarnation that
//! registered. A data directory whose list lacks that boot id is a diverged or outdated copy, and
//! is rejected. After a successful registration, the list is cut back to the current boot id.

use serde::{Deserialize, Serialize};
use stria_config::ClusterConfig;
use stria_datadir::{DataDir, DataDirError, MEMBER_FILE, drives::record::DRIVE_FILE, read_member};
use stria_peer::{drive_key::DriveKey, secret};
use stria_placement::DriveId;

use super::{JoinError, join::DerivedKeyIds};
use crate::serve::{ServeError, outdated_metadata};

/// Maximum number of boot ids that are kept for consecutive starts that never registered.
const BOOT_IDS_MAX: usize = 1_000;

/// The contents of `node.json`. The serialized names are part of the on-disk format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The drive's id.
    #[serde(rename = "node")]
    pub drive: DriveId,
    /// The number of the latest start, counting from 1.
    pub incarnation: u64,
    /// The unique id of this data directory in the cluster, as 32 hex digits. A store that the
    /// drive creates uses it as its UUID.
    pub store: String,
    /// Whether this drive has yet to bootstrap its cluster as the only voter.
    pub bootstraps_alone: bool,
    /// One random id per start, oldest first. The list begins with the last start that is
    /// known to be recorded in the cluster map, and ends with the current one.
    pub boot_ids: Vec<u64>,
    /// Identifies the keys derived from the cluster secret with which the drive was last started.
    pub derived: DerivedKeyIds,
    /// The key by which other hosts authenticate the drive.
    pub key: DriveKey,
}

impl MemberRecord {
    /// Returns the last incarnation that is known to be recorded in the cluster map, or 0 if there
    /// may be none.
    #[must_use]
    pub fn last_joined(&self) -> u64 {
        // `record_joined` keeps only that incarnation's boot id, and each later start adds one.
        let oldest = (self.incarnation + 1).saturating_sub(self.boot_ids.len() as u64);
        if oldest > 1 || !self.bootstraps_alone { oldest } else { 0 }
    }

    /// Creates the record for a data directory's first start as a cluster member.
    fn first(directory: &DataDir, config: &ClusterConfig) -> Result<Self, ServeError> {
        let bootstraps_alone = directory.store()?.is_some();
        if bootstraps_alone && !config.bootstraps {
            return Err(JoinError::StandaloneStore.into());
        }
        if bootstraps_alone && secret::is_weak(config.secret()) {
            return Err(JoinError::WeakSecret.into());
        }
        // A fresh id distinguishes a restored backup that starts a new cluster from the original
        // drive.
        let store = format!("{:032x}", stria_datadir::random_uuid());
        Ok(Self {
            drive: config.id,
            incarnation: 1,
            store,
            bootstraps_alone,
            boot_ids: Vec::new(),
            derived: DerivedKeyIds::default(),
            key: DriveKey::default(),
        })
    }
}

/// Returns the drive's key, or a new one if the directory has none.
///
/// # Errors
/// If the file cannot be read.
pub fn read_or_generate_key(directory: &DataDir) -> Result<DriveKey, DataDirError> {
    let stored: Option<MemberRecord> = read_member(directory.path())?;
    Ok(stored.map_or_else(DriveKey::random, |stored| stored.key))
}

/// Durably records a new incarnation and returns it. Returns `None` for a standalone server.
///
/// # Errors
/// If the data directory does not match the cluster options, or on an I/O error.
pub fn start_incarnation(
    directory: &DataDir,
    member: Option<(&ClusterConfig, DriveKey)>,
) -> Result<Option<MemberRecord>, ServeError> {
    let stored: Option<MemberRecord> = read_member(directory.path())?;
    let Some((config, key)) = member else {
        return stored.map_or(Ok(None), |stored| Err(JoinError::MissingClusterOptions(stored.drive).into()));
    };
    let mut record = match stored {
        Some(stored) if stored.drive != config.id => {
            return Err(JoinError::WrongDriveId(stored.drive).into());
        }
        Some(stored) if directory.is_copy() => {
            return Err(JoinError::CopiedDataDirectory(stored.drive).into());
        }
        Some(stored) => MemberRecord { incarnation: stored.incarnation + 1, ..stored },
        None => MemberRecord::first(directory, config)?,
    };
    outdated_metadata::check_not_refused(directory.path(), &record)?;
    record.key = key;
    // A new drive needs seeds or discovery to find its peers. A drive that has served before can
    // use the addresses in its cluster map instead.
    let has_addresses = !config.seeds.is_empty() || config.search.is_some();
    // The drives of `--drive` form a cluster among themselves, and one with `--bootstrap` alone.
    let needs_peers = !directory.records().contains(DRIVE_FILE) && !config.bootstraps;
    if !has_addresses && needs_peers && (record.bootstraps_alone || directory.store()?.is_none()) {
        return Err(JoinError::NoPeerAddresses.into());
    }
    if let Some(secret) = &config.secret {
        let previous = std::mem::replace(&mut record.derived, DerivedKeyIds::of(secret));
        if previous != record.derived && directory.store()?.is_none() {
            previous.remove_files(directory)?;
        } else if previous != record.derived && previous.match_stored_credentials(directory)? {
            tracing::warn!(
                "the cluster secret has changed, but the root credentials still derive from the old one; replace credentials.json on every drive"
            );
        }
    }
    // When the list is full, keep its first boot id: that is the last one known to be recorded in
    // the cluster map.
    if record.boot_ids.len() >= BOOT_IDS_MAX {
        record.boot_ids.remove(1);
    }
    record.boot_ids.push(stria_datadir::random_uuid() as u64);
    directory.write_member(&record)?;
    Ok(Some(record))
}

/// Drops all boot ids but the current one. Called once the cluster map has recorded this start,
/// because the earlier ids are then no longer needed to prove that the directory is current.
///
/// # Errors
/// If the file cannot be written.
pub fn record_joined(directory: &DataDir, mut record: MemberRecord) -> Result<(), DataDirError> {
    record.boot_ids.drain(..record.boot_ids.len() - 1);
    directory.write_member(&record)
}

/// Ends the bootstrap of a drive that started alone. Called once all shards have advanced the
/// metadata beyond their volumes, because any later start refuses [`outdated_metadata`].
///
/// # Errors
/// If the file cannot be read or written.
pub fn record_bootstrapped(directory: &DataDir) -> Result<(), DataDirError> {
    let stored: Option<MemberRecord> = read_member(directory.path())?;
    let Some(record) = stored else { return Ok(()) };
    directory.write_member(&MemberRecord { bootstraps_alone: false, ..record })
}

/// Makes a data directory standalone again after it failed to bootstrap a cluster.
///
/// # Errors
/// If the file cannot be removed.
pub fn revert_to_standalone(directory: &DataDir) -> Result<(), DataDirError> {
    directory.remove(MEMBER_FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bootstrap_resumes_until_the_shards_have_started() {
        let folder = tempfile::tempdir().expect("a folder");
        let directory = DataDir::hold(folder.path()).expect("held");
        let stored = || read_member::<MemberRecord>(directory.path()).expect("readable").expect("exists");
        let record = MemberRecord {
            drive: DriveId(1),
            incarnation: 1,
            store: "s".into(),
            bootstraps_alone: true,
            boot_ids: vec![4],
            derived: DerivedKeyIds::default(),
            key: DriveKey::random(),
        };
        record_joined(&directory, record.clone()).expect("written");
        assert_eq!(stored(), record);
        record_bootstrapped(&directory).expect("written");
        assert_eq!(stored(), MemberRecord { bootstraps_alone: false, ..record });
    }

    #[test]
    fn node_json_keeps_its_stored_names() {
        let json = r#"{"node":2,"incarnation":3,"store":"s","bootstraps_alone":true,"boot_ids":[4,5],"derived":{"access_key":"a","key_id":"k"},"key":{"seed":"s"}}"#;
        let record: MemberRecord = serde_json::from_str(json).expect("decodes");
        assert_eq!(serde_json::to_string(&record).expect("encodes"), json);
    }
}
