//! Opens a data directory and joins its cluster. Runs on a blocking thread, for as long as the
//! drive hangs or the cluster has no quorum.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use stria_base::Credentials;
use stria_config::{ClusterConfig, Config};
use stria_datadir::{
    DataDir, DataDirError, DeviceReader, DriveRecords, SECRET_FILE, StoreRecord,
    layout::{enlarged_devices, fence_previous_writer},
    raw::{self, DatabaseRegion},
    volumes::{OpenError, VolumePath},
};
use stria_identity::{StaticIdentities, keyring::Keyring};
use stria_meta::{Consensus, MetadataProcess, Snapshot};
use stria_peer::PeerPort;
use stria_placement::{DriveName, HostId};

use super::{DriveOptions, StartWatch};
use crate::admin::cluster::UpgradeHold;
use crate::serve::{
    ServeError, ShardReady, checks,
    cluster::{self, ClusterMember, ControlPlane, DriveResources, Siblings, member_record::MemberRecord},
    control_plane, numa,
    store_layout::{check_pg_count, store_record},
};

/// A drive gets one unit of placement weight for each of these.
const BYTES_PER_WEIGHT: u64 = 10 << 30;

/// The parts of its host that a drive uses while it opens.
pub(super) struct HostAccess {
    /// `None` on a standalone server.
    pub port: Option<PeerPort>,
    pub admin: SocketAddr,
    pub read_only: stria_gateway::context::read_only::ReadOnlySwitch,
    pub siblings: Siblings,
    /// The process for the metadata; `None` on a standalone server or a raw drive.
    pub metadata_process: Option<MetadataProcess>,
    /// The metadata database of a raw drive.
    pub region: Option<Arc<DatabaseRegion>>,
    /// The keys of the host, if its cores are running.
    pub keyring: Option<Arc<Keyring>>,
}

/// The settings that all drives of a cluster have in common. A host takes them from its first
/// drive.
pub(in crate::serve) struct StoreIdentity {
    pub credentials: Credentials,
    /// Whether the root credentials were created at this start.
    pub are_new: bool,
    /// The data directory that has them.
    pub directory: PathBuf,
    pub identities: Arc<StaticIdentities>,
    pub keyring: Arc<Keyring>,
    /// The ids of the root keys that may have encrypted something, and that the key file lacks.
    pub lost_keys: Vec<String>,
    pub pg_count: u16,
}

/// A drive whose control plane runs, and whose shards may start.
pub(super) struct OpenedDrive {
    /// The host's options, adapted to this drive.
    pub config: Config,
    /// The number of the drive's shards.
    pub shards: u16,
    pub directory: DataDir,
    pub record: StoreRecord,
    pub volumes: Vec<VolumePath>,
    /// The CPUs near each volume.
    pub nearby_cpus: Vec<Vec<usize>>,
    pub identity: StoreIdentity,
    pub consensus: ControlPlane,
    /// `None` on a standalone server.
    pub member: Option<ClusterMember>,
}

pub(super) fn open(options: DriveOptions, host: HostAccess) -> Result<OpenedDrive, ServeError> {
    let DriveOptions { mut config, shards, mut directory, watch, metadata_corruption, .. } = options;
    // The survivor of a mirror waits below for a command on that port.
    directory.record_admin_address(host.admin)?;
    let drive = begin_as_member(&mut config, &directory, host.port.as_ref(), &watch)?;
    let (credentials, are_new) = credentials(&config, &directory)?;
    let (mut record, volumes) = store_record(&config, shards, &directory, drive.as_ref())?;
    let name = drive_name(&config);
    // A cluster member with a missing volume has lost writes that it acknowledged, and must not
    // join.
    if drive.is_some() {
        check_all_there(&volumes, shards)?;
    }
    if let Some((cluster, port)) = config.cluster.as_mut().zip(host.port.as_ref()) {
        set_placement_defaults(cluster, port.options().host, &volumes);
    }
    let keyring = Arc::new(Keyring::load(&config, &directory, &record.encryption_keys)?);
    let process = host.metadata_process.as_ref();
    let store = control_plane::StoreOwnership {
        record: &record,
        drive: drive.as_ref(),
        process,
        region: host.region,
        corruption: metadata_corruption,
    };
    let (mut identities, meta) = control_plane::open(&mut config, &directory, &credentials, &keyring, store)?;
    keyring.check_not_replaced(&record.encryption_keys, &meta.snapshot())?;
    fence_previous_writer(&directory, &volumes, |delay| watch.waiting(|_| std::thread::sleep(delay)))?;
    directory.claim_devices(&volumes)?;
    let key_ids = usable_key_ids(&keyring, host.keyring.as_deref(), &meta.snapshot());
    let bundle = cluster::join::read_bundle(&directory, record.pg_count, key_ids, &credentials)?;
    let (consensus, member) = match drive.zip(host.port) {
        Some((drive, port)) => {
            let paths = volumes.iter().map(|volume| volume.path.as_path()).chain([directory.path()]);
            let hardware = stria_datadir::hardware::beneath(paths);
            host.siblings.hardware.record(drive.drive, hardware, config.drives.may_share_file_system);
            let resources = DriveResources {
                name,
                meta,
                upgrade_hold: UpgradeHold::load(directory.path())?,
                port,
                siblings: host.siblings,
                shards,
                bundle,
                cancellation: watch.cancellation.clone(),
                read_only: host.read_only,
            };
            let member = watch.waiting(|_| control_plane::join(&config, &directory, &drive, resources))?;
            if member.is_registered() {
                cluster::member_record::record_joined(&directory, drive)?;
            }
            (member.control_plane(), Some(member))
        }
        None => (control_plane::start_standalone(meta)?, None),
    };
    let required_version = consensus.snapshots().borrow().cluster.version.required;
    keyring.activate(&consensus.snapshots().borrow());
    // The shards may receive records of this version as soon as they start.
    stria_datadir::upgrade::require_version(directory.path(), required_version)?;
    let operator = identities.operator().principal.canonical_id.clone();
    identities.join(&watch.waiting(|cancellation| {
        control_plane::populate(&config, &consensus, &operator, record.pg_count, cancellation)
    })?);
    warn_of_open_secrets(&config, directory.path());
    warn_of_unused_space(&record);
    let snapshot = consensus.snapshots().borrow().clone();
    warn_of_keys_on_drive(&config, directory.path(), &keyring, &snapshot);
    let lost_keys = keyring.note(&mut record.encryption_keys, &snapshot);
    record_shard_count_change(shards, &directory, &mut record, &volumes)?;
    directory.begin_serving(host.admin)?;
    let identity = StoreIdentity {
        credentials,
        are_new,
        directory: directory.path().to_owned(),
        identities: Arc::new(identities),
        keyring,
        lost_keys,
        pg_count: record.pg_count,
    };
    let nearby_cpus = numa::nearby_cpus(&volumes);
    Ok(OpenedDrive { config, shards, directory, record, volumes, nearby_cpus, identity, consensus, member })
}

/// Returns the ids of the root keys that the drive can use. Cores that are `running` keep the keys
/// with which they have started, even if the file has gained one since.
fn usable_key_ids(keyring: &Keyring, running: Option<&Keyring>, snapshot: &Snapshot) -> Vec<String> {
    let mut ids = keyring.ids_for_peers(snapshot);
    ids.retain(|id| running.is_none_or(|running| running.ids().contains(id)));
    ids
}

/// Returns the name by which operators know the drive. The machine's host name does not become its
/// failure domain, because several servers may share one.
#[must_use]
pub fn drive_name(config: &Config) -> DriveName {
    let path = raw::absolute(&config.data).unwrap_or_else(|_| config.data.clone());
    DriveName { host: config.host_name(), path: path.display().to_string() }
}

/// Sets the defaults for the placement of a drive. Its failure domain is `host`, and its weight is
/// proportional to its capacity.
fn set_placement_defaults(cluster: &mut ClusterConfig, host: HostId, volumes: &[VolumePath]) {
    if cluster.location.host.is_empty() {
        cluster.location.host = format!("server-{host}");
    }
    if cluster.weight == 0 {
        cluster.weight = default_weight(volumes);
    }
}

fn default_weight(volumes: &[VolumePath]) -> u16 {
    let of_file_system = || {
        let folder = std::fs::File::open(volumes[0].path.parent()?).ok()?;
        stria_runtime::file_system_bytes(&folder).ok().map(|(_, total)| total)
    };
    let bytes = match volumes.iter().filter_map(|volume| volume.bytes).sum() {
        0 => of_file_system().unwrap_or(0),
        on_devices => on_devices,
    };
    u64::clamp(bytes / BYTES_PER_WEIGHT, 1, 10_000) as u16
}

/// Loads or creates the drive's identity. A new drive fetches the join bundle (the settings that
/// all drives share), and redeems its join token for the cluster secret.
fn begin_as_member(
    config: &mut Config,
    directory: &DataDir,
    port: Option<&PeerPort>,
    watch: &StartWatch,
) -> Result<Option<MemberRecord>, ServeError> {
    let (Some(cluster), Some(port)) = (&mut config.cluster, port) else {
        return cluster::member_record::start_incarnation(directory, None);
    };
    let mut key = cluster::member_record::read_or_generate_key(directory)?;
    let mut redeemed = None;
    if cluster.secret.is_none() || directory.store()?.is_none() {
        redeemed =
            watch.waiting(|cancellation| cluster::join::redeem_token(cluster, &key, port, cancellation))?;
    }
    key.invitation = cluster.token.as_ref().map(|token| token.invite(cluster.id, &key)).or(key.invitation);
    let mut drive = cluster::member_record::start_incarnation(directory, Some((cluster, key.clone())))?;
    let (secret, mut bundle) = redeemed.unzip();
    if let Some(secret) = secret.filter(|_| cluster.secret.is_none()) {
        directory.write_cluster_secret(&secret)?;
        cluster.secret = Some(secret);
    }
    let is_weak = stria_peer::secret::is_weak(cluster.secret());
    if directory.store()?.is_none() {
        if bundle.is_none() {
            bundle = watch.waiting(|cancellation| {
                cluster::join::fetch_bundle(cluster, directory.path(), &key, port, cancellation)
            })?;
        }
        if bundle.is_none() && is_weak {
            return Err(cluster::JoinError::WeakSecret.into());
        }
        // A host that has found a cluster joins it. A pair is created by both its hosts.
        let may_start_alone = cluster.bootstraps && config.drives.is_data_directory && !cluster.is_pair;
        let starts_alone = may_start_alone && bundle.is_none();
        if starts_alone {
            watch
                .waiting(|cancellation| cluster::join::check_no_seed_refuses(cluster, port, cancellation))?;
        }
        if let Some(record) = drive.as_mut().filter(|record| record.bootstraps_alone != starts_alone) {
            record.bootstraps_alone = starts_alone;
            directory.write_member(record)?;
        }
        if let Some(bundle) = bundle {
            check_pg_count(config, bundle.pg_count)?;
            cluster::join::write_bundle(directory, &bundle)?;
            config.pg_count = bundle.pg_count;
        }
    }
    if is_weak {
        tracing::warn!(
            "the cluster secret is not 32 random bytes and could be guessed offline; replace it with the output of `openssl rand -hex 32`"
        );
    }
    Ok(drive)
}

fn credentials(config: &Config, directory: &DataDir) -> Result<(Credentials, bool), ServeError> {
    if let Some(given) = config.given_root_credentials() {
        let differs = |kept: Credentials| {
            kept.access_key != given.access_key || kept.secret_key.0 != given.secret_key.0
        };
        if stria_datadir::read_credentials(directory.path()).ok().flatten().is_some_and(differs) {
            tracing::warn!(
                "the options override the root credentials in credentials.json; delete that file (on a raw drive with `stria drive record remove`), or a start without the options makes them valid again"
            );
        }
        return Ok((given, false));
    }
    let of_cluster = |cluster: &ClusterConfig| stria_peer::secret::root_credentials(cluster.secret());
    let first = || config.cluster.as_ref().map_or_else(stria_datadir::random_credentials, of_cluster);
    let (credentials, are_made) = directory.credentials(first)?;
    let has_store = directory.store()?.is_some();
    if are_made && has_store {
        tracing::warn!(
            "created new root credentials for an existing store; if they were set by options or variables such as MINIO_ROOT_USER before, set those again"
        );
    }
    // Credentials without a store come from a start that failed before it printed them, so they
    // count as new.
    Ok((credentials, are_made || !has_store))
}

/// Warns of devices that were enlarged, because their volumes cannot grow.
fn warn_of_unused_space(record: &StoreRecord) {
    for (device, bytes) in enlarged_devices(record) {
        tracing::warn!(
            device = %device.display(),
            unused = %stria_base::units::print_size(bytes),
            "the device was enlarged, but its volumes keep their size; to use the space, see docs/how-to/grow.md#enlarge-a-drive"
        );
    }
}

/// Warns of a drive's files with secrets that others than their owner may read.
fn warn_of_open_secrets(config: &Config, data: &Path) {
    let keys = config.encryption_keys.clone().unwrap_or_else(|| data.join("encryption.keys"));
    let secret = config.cluster.as_ref().and_then(|cluster| cluster.secret_file.clone());
    for path in [data.join("credentials.json"), keys].into_iter().chain(secret) {
        checks::warn_if_accessible(&path);
    }
}

/// Warns if the operator supplies the root keys from elsewhere, but the data directory still
/// reveals one.
fn warn_of_keys_on_drive(config: &Config, data: &Path, keyring: &Keyring, snapshot: &Snapshot) {
    const GUIDE: &str = "docs/how-to/encryption.md#keep-the-root-keys-off-the-drives";
    let file = data.join("encryption.keys");
    let are_elsewhere = match &config.encryption_keys {
        Some(given) => given.canonicalize().ok() != file.canonicalize().ok(),
        None => config.kms_secret_key.is_some(),
    };
    if !are_elsewhere {
        return;
    }
    let records = DriveRecords::of(data);
    let stored = records.read("encryption.keys").ok().flatten().map(zeroize::Zeroizing::new);
    if !file.is_symlink() && stored.is_some_and(|keys| !keys.is_empty()) {
        tracing::warn!(file = %file.display(), "the drive still has a file of root keys; see {GUIDE}");
    }
    if let Some(cluster) = &config.cluster
        && records.contains(SECRET_FILE)
        && let Some(key) = keyring.derived_key_in_use(cluster.secret(), snapshot)
    {
        tracing::warn!(key, "a root key can be derived from the cluster secret on the drive; see {GUIDE}");
    }
}

/// If the shard count has changed, records durably that rows may be on any volume.
fn record_shard_count_change(
    shards: u16,
    directory: &DataDir,
    record: &mut StoreRecord,
    volumes: &[VolumePath],
) -> Result<(), ServeError> {
    let is_settled = record.settled_cores.is_none_or(|settled| settled == shards);
    if is_settled {
        return Ok(());
    }
    check_all_there(volumes, shards)?;
    // Record this before any shard writes. From then on, a start with the old shard count would not
    // find all rows.
    record.settled_cores = None;
    // Volumes that are still to be made are left out of the record: if the process were killed
    // before it made them, the store would miss them.
    let there = volumes.iter().filter(|volume| !volume.is_new()).count();
    let volumes_there = record.volumes[..there].to_vec();
    Ok(directory.write_store(&StoreRecord { volumes: volumes_there, ..record.clone() })?)
}

/// Checks that all volumes are in place, because a change of the number of shards moves rows
/// between them.
fn check_all_there(volumes: &[VolumePath], shards: u16) -> Result<(), ServeError> {
    for volume in volumes.iter().filter(|volume| !volume.is_new()) {
        if let Err(error) = DeviceReader::open(&volume.path) {
            let error = OpenError::Volume { path: volume.path.clone(), error };
            return Err(ServeError::Shard { shard: volume.id.owner(shards), error });
        }
    }
    Ok(())
}

/// Records in `record` whether every shard's rows are on its own volume, because only then a volume
/// may be missing at the next start. Fails when the volumes of all shards are missing at this
/// start.
pub(super) fn note_settled(
    ready: &[ShardReady],
    record: &mut StoreRecord,
    shards: u16,
) -> Result<(), ServeError> {
    let missing: Vec<&String> = ready.iter().filter_map(|shard| shard.missing.as_ref()).collect();
    match missing.first() {
        Some(first) if missing.len() == ready.len() => {
            return Err(DataDirError::AllMissing((*first).clone()).into());
        }
        Some(_) => {}
        None => record.settled_cores = ready.iter().all(|shard| shard.rows_are_local).then_some(shards),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_weight_follows_the_capacity_of_all_volumes() {
        let weight = |gibibytes: &[u64]| {
            let volume = |size: &u64| VolumePath {
                id: stria_base::VolumeId(0),
                path: "/dev/null".into(),
                base_bytes: 0,
                bytes: Some(size << 30),
                new: None,
            };
            default_weight(&Vec::from_iter(gibibytes.iter().map(volume)))
        };
        assert_eq!([weight(&[1]), weight(&[1_000]), weight(&[1_000, 3_000])], [1, 100, 400]);
    }
}
