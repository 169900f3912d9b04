//! Starts the control plane: opens the metadata store, starts consensus and creates the first
//! account.
//!
//! All of this completes on a blocking thread before the drive's shards start.

use std::{path::Path, sync::Arc, time::Duration};

use stria_accounts::{Change, SecretDecryptor};
use stria_base::Credentials;
use stria_config::Config;
use stria_datadir::{DataDir, DataDirError, MEMBER_FILE, META, StoreRecord, raw::DatabaseRegion};
use stria_identity::{StaticIdentities, keyring::Keyring, owner_ids};
use stria_meta::{
    Command, Consensus, ControlError, LocalConsensus, MetaStore, MetaStoreError, MetadataProcess, RaftMember,
    Snapshot, StoreOwner,
};
use stria_peer::{Cancellation, clock};
use stria_s3::config::settings::compile;
use stria_supervisor::bootstrap::BootstrapError;

use super::ServeError;
use crate::serve::cluster::{
    self, ClusterMember, ControlPlane, DriveResources, JoinError, integrity,
    member_record::{MemberRecord, revert_to_standalone},
};

/// Delay between checks for the first account, and between attempts to create it.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The store to which a metadata database must belong, and the process that opens it.
pub(super) struct StoreOwnership<'a> {
    pub record: &'a StoreRecord,
    /// `None` on a standalone server.
    pub drive: Option<&'a MemberRecord>,
    /// `None` for this process.
    pub process: Option<&'a MetadataProcess>,
    /// `None` for a directory.
    pub region: Option<Arc<DatabaseRegion>>,
    /// The evidence that the database is corrupt, if that is known already.
    pub corruption: Option<String>,
}

/// Loads the identities that may sign requests, and opens the database of buckets and accounts.
pub(super) fn open(
    config: &mut Config,
    directory: &DataDir,
    credentials: &Credentials,
    keyring: &Arc<Keyring>,
    StoreOwnership { record: store, drive, process, region, corruption }: StoreOwnership<'_>,
) -> Result<(StaticIdentities, MetaStore), ServeError> {
    let root_id = owner_ids::keep(directory, credentials, &mut config.identities)?;
    let identities =
        StaticIdentities::new(credentials, root_id, &config.identities, config.owner_display_name);
    let keyring = keyring.clone();
    let opener = SecretDecryptor::new(move |key| keyring.open_secret(&key.id, &key.sealed));
    let has_served = directory.store()?.is_some();
    // A drive that opens an older state than it joined with has forgotten what it promised in Raft.
    let path = directory.path().join(META);
    let open = |incarnation_min: u64| {
        let meta = match (&region, process) {
            (Some(region), _) => MetaStore::open_region(region.clone(), compile, opener.clone())?,
            (None, Some(process)) => MetaStore::open_in(process, &path, compile, opener.clone())?,
            (None, None) => MetaStore::open(&path, compile, opener.clone())?,
        };
        let problem = match meta.owner().filter(|_| has_served) {
            Some(owner) if owner.uuid != store.uuid => "it belongs to another data directory",
            Some(owner) if owner.incarnation < incarnation_min => "it is an old copy",
            _ => return Ok(meta),
        };
        Err(MetaStoreError::Corrupt(problem.into()))
    };
    let open_existing = || -> Result<MetaStore, ServeError> {
        directory.metadata()?;
        let meta = open(0)?;
        // Without its cluster, the drive would serve and change an outdated part of the data.
        if has_served && meta.snapshot().cluster.has_mappings() {
            return Err(DataDirError::MemberRecordLost { path: directory.path().join(MEMBER_FILE) }.into());
        }
        Ok(meta)
    };
    let mut meta = match drive {
        Some(_) if let Some(evidence) = &corruption => keep_until_replaceable(evidence)?,
        // A standalone store that is about to bootstrap a cluster has no peer to recover from.
        Some(drive) if drive.bootstraps_alone && drive.incarnation == 1 => {
            open_existing().inspect_err(|_| drop(revert_to_standalone(directory)))?
        }
        Some(drive) if has_served => {
            open_or_recover(region.is_none().then_some(path.as_path()), || open(drive.last_joined()))?
        }
        _ => open_existing()?,
    };
    let incarnation = drive.map_or(0, |drive| drive.incarnation);
    meta.set_owner(StoreOwner { uuid: store.uuid.clone(), incarnation })?;
    Ok((identities, meta))
}

/// Opens the store of a drive that has served before. A corrupt or missing store is replaced with
/// an empty one, which the drive fills from the other drives before it votes or serves.
///
/// Only a store in a `directory` can be moved aside. A region is overwritten, so it stays until a
/// leader can replace it: it may be the last copy, and the fault may be that of one read.
fn open_or_recover(
    directory: Option<&Path>,
    open: impl Fn() -> Result<MetaStore, MetaStoreError>,
) -> Result<MetaStore, MetaStoreError> {
    let meta = match open() {
        Err(error) if error.is_corruption() => {
            let reason = error.to_string();
            let Some(directory) = directory else { return keep_until_replaceable(&reason) };
            integrity::set_aside(directory, &reason)?;
            open()?
        }
        opened => opened?,
    };
    // A store that has served has at least its first account.
    if meta.snapshot().epoch == 0 {
        RaftMember::prepare_recovery(&meta)?;
    }
    Ok(meta)
}

/// Returns the store with which a drive starts while its region is corrupt.
fn keep_until_replaceable(reason: &str) -> Result<MetaStore, MetaStoreError> {
    tracing::error!(reason, "this drive's metadata is corrupt; keeping it until a leader can replace it");
    RaftMember::placeholder_store(compile)
}

/// Replaces the corrupt metadata of the stopped drive at `path`, so that its next start recovers
/// it. Returns `false`, and changes nothing, if that would overwrite the metadata of a raw drive
/// before it `is_replaceable`. Blocks while the drive hangs.
///
/// # Errors
/// If the drive cannot be written.
pub fn set_aside_metadata(path: &Path, reason: &str, is_replaceable: bool) -> Result<bool, ServeError> {
    let directory = stria_datadir::raw::is_device(path).then(|| DataDir::hold(path)).transpose()?;
    let Some(region) = directory.as_ref().and_then(DataDir::database_region) else {
        integrity::set_aside(&path.join(META), reason).map_err(MetaStoreError::from)?;
        return Ok(true);
    };
    if is_replaceable {
        tracing::error!(reason, "this drive's metadata is corrupt; recovering it from the other drives");
        MetaStore::format_region(region)?;
    }
    Ok(is_replaceable)
}

/// Starts Raft, and joins the cluster.
pub(super) fn join(
    config: &Config,
    directory: &DataDir,
    drive: &MemberRecord,
    resources: DriveResources,
) -> Result<ClusterMember, ServeError> {
    let cluster = config.cluster.as_ref().expect("only a cluster member joins");
    let joined = ClusterMember::join(cluster, drive, resources);
    if joined.is_ok() && cluster.is_secret_derived {
        // The key from which it derives may be rotated.
        directory.write_cluster_secret(cluster.secret())?;
    }
    if let Err(ServeError::Join(JoinError::Bootstrap(BootstrapError::ClusterExists(_)))) = &joined {
        // If this fails, the next start reports that the store belongs to a cluster.
        let _ = revert_to_standalone(directory);
    }
    joined
}

/// Starts the consensus of a standalone server.
pub(super) fn start_standalone(mut meta: MetaStore) -> Result<ControlPlane, ServeError> {
    abort_interrupted_deletions(&mut meta)?;
    Ok(ControlPlane::Single(LocalConsensus::start(meta).map_err(ServeError::Reactor)?))
}

/// Reopens buckets whose deletion was interrupted by a restart. The client got no response and can
/// retry.
fn abort_interrupted_deletions(meta: &mut MetaStore) -> Result<(), MetaStoreError> {
    // The deletion of a shared bucket belongs to the primary site.
    let is_secondary = meta.snapshot().services.sites.as_ref().is_some_and(|sites| !sites.is_primary());
    let is_own = |bucket: &&Arc<stria_meta::Bucket>| !is_secondary || bucket.services.placement.is_none();
    for bucket in meta.snapshot().buckets.values().filter(|bucket| bucket.is_deleting).filter(is_own) {
        let (name, id) = (bucket.name.clone(), bucket.bucket_id());
        meta.apply(&Command::EndDeletion { name, id, is_empty: false })?
            .expect("the bucket is being deleted");
    }
    Ok(())
}

/// Creates the first account and the declared buckets unless they exist. Returns the account's id.
pub(super) fn populate(
    config: &Config,
    consensus: &ControlPlane,
    canonical_id: &str,
    pg_count: u16,
    cancellation: &Cancellation,
) -> Result<String, ServeError> {
    let account = cluster::join::block_on(cancellation, first_account(consensus, canonical_id))?;
    super::declared_buckets::create(config, consensus, canonical_id, pg_count)?;
    Ok(account)
}

/// Returns the id of the first account, whose root user is the operator, and creates it if
/// necessary.
///
/// The id is random, because policies in different deployments may refer to each other's accounts.
/// In a cluster, one drive creates the account and the others wait for it.
async fn first_account(consensus: &ControlPlane, canonical_id: &str) -> Result<String, ServeError> {
    let first = |state: &Snapshot| {
        let first = state.accounts.all().min_by_key(|account| account.record.created_ms);
        first.map(|account| account.record.id.clone())
    };
    loop {
        if let Some(id) = first(&consensus.snapshots().borrow()) {
            return Ok(id);
        }
        if consensus.creates_first_account() {
            match consensus.propose(create_account(canonical_id)).await {
                Err(ControlError::Store(error)) => return Err(error.into()),
                Ok(_) => continue,
                Err(_) => {}
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn create_account(canonical_id: &str) -> Command {
    let account = format!("{:012}", stria_datadir::random_uuid() % 900_000_000_000 + 100_000_000_000);
    let now_ms = clock::now_ms();
    let change = Change::CreateAccount {
        name: "main".into(),
        canonical_id: canonical_id.into(),
        now_ms,
        root_key: None,
    };
    Command::Account(Box::new(stria_accounts::Command { account, change }))
}

#[cfg(test)]
mod tests {
    use stria_base::BucketState;
    use stria_datadir::open_meta;

    use super::*;

    #[test]
    fn startup_reopens_buckets_whose_deletion_was_interrupted() {
        let folder = tempfile::tempdir().expect("a folder");
        let create = Command::CreateBucket {
            name: "a".into(),
            owner: "o".into(),
            region: String::new(),
            pgs: 4,
            configs: Default::default(),
            creator: None,
            now_ms: 5,
        };
        let mut meta = open_meta(folder.path()).expect("opens");
        let made = meta.apply(&create).expect("durable").expect("the name is free");
        let id = made.buckets["a"].bucket_id();
        let begin = Command::BeginDeletion { name: "a".into(), id };
        meta.apply(&begin).expect("durable").expect("it exists");
        drop(meta);
        let mut meta = open_meta(folder.path()).expect("opens");
        assert_eq!(meta.snapshot().states.of(id), BucketState::Deleting);
        abort_interrupted_deletions(&mut meta).expect("durable");
        assert_eq!(meta.snapshot().states.of(id), BucketState::Open);
        assert_eq!(meta.snapshot().buckets, made.buckets);
    }
}
