//! Reads the copy of one drive, and stores its part of a recovery.
//!
//! Neither changes a volume. The steps of storing are ordered so that a drive which is interrupted
//! can always be recovered again, and meanwhile reaches no original:
//!
//! 1. The restore id, which cuts the drive off from all drives that lack it.
//! 2. The metadata, in one transaction: the new generation, or a mark to fetch it.
//! 3. The incarnation and the boot id that the new cluster map expects.
//! 4. The removal of the mark by which the directory is refused as a copy.

use std::{collections::BTreeSet, sync::Arc};

use stria_base::{BucketId, CoreId, PgId, Secret};
use stria_config::Config;
use stria_datadir::{
    DataDir, DataDirError, META, StoreRecord,
    drives::inventory::MemberDrive,
    layout::{fence_previous_writer, load_store},
    read_member,
    volumes::{OpenError, VolumePath, open_disk},
};
use stria_identity::keyring::Keyring;
use stria_linux::env::LinuxEnv;
use stria_meta::{
    Command, MetaStore, MetaStoreError, MetadataProcess, Snapshot, StoreOwner, bucket_ids, raft::RaftReset,
    services::OldKeyState,
};
use stria_peer::drive_key::DriveKey;
use stria_pg::peering::epoch_of;
use stria_placement::{ClusterMap, DriveId, MapChange, PgMapping};
use stria_runtime::CoreConfig;
use stria_s3::config::settings::compile;
use stria_store::{IndexBudget, PgSummary};
use stria_supervisor::copies::{DriveCopy, NewestMetadata, ReplicaCopy};

use super::{RecoveryOrder, restore_id};
use crate::{
    drives::{DriveError, commands::refused, managed::drive_options},
    serve::{
        DriveOptions, Host, ServeError, blocking,
        cluster::{JoinError, member_record::MemberRecord},
        drive_name, end_process,
    },
};

/// A copy whose directory this process has locked.
pub(super) struct HeldCopy {
    /// The findings, which follow the changes that a recovery makes.
    pub copy: DriveCopy,
    /// The host's options, adapted to this drive.
    config: Config,
    directory: DataDir,
    /// `None` on a standalone server.
    member: Option<MemberRecord>,
    /// The cluster map and the next bucket id at the end of the Raft log.
    map: Arc<ClusterMap>,
    next_bucket_id: u64,
}

/// Runs `work` on a thread that may wait for a drive. Only a child process maps the metadata, so a
/// failing drive cannot crash the host. The error is the drive's problem.
async fn with_metadata_process(
    work: impl FnOnce(&MetadataProcess) -> Result<HeldCopy, DriveError> + Send + 'static,
) -> Result<HeldCopy, String> {
    let spawned = blocking(|| MetadataProcess::spawn(MetadataProcess::command())).await;
    let (process, control) = spawned.map_err(|error| ServeError::Reactor(error).to_string())?;
    let outcome = blocking(move || work(&process)).await;
    end_process(Some(&control)).await;
    outcome.map_err(|error| error.to_string().replace('\n', "; "))
}

impl HeldCopy {
    /// Locks the drive, and reads its records, its metadata and its volumes.
    pub async fn read(host: &Host, drive: MemberDrive) -> Result<Self, String> {
        let (config, drives, admin) = (host.config.clone(), host.drive_count.get(), host.admin_address);
        with_metadata_process(move |process| {
            let DriveOptions { config, directory, .. } =
                drive_options(&drive, config, drives, Arc::default())?;
            directory.record_admin_address(admin)?;
            let member = read_member_record(&config, &directory)?;
            let copy = DriveCopy {
                drive: DriveId(drive.record.id),
                name: drive_name(&config),
                store: member.as_ref().map(|member| member.store.clone()).unwrap_or_default(),
                incarnation: member.as_ref().map_or(0, |member| member.incarnation),
                ..DriveCopy::default()
            };
            let mut held = Self { copy, config, directory, member, map: Arc::default(), next_bucket_id: 0 };
            held.read_metadata(process)?;
            // A drive may have joined without having formatted its volumes.
            if held.directory.store()?.is_some() || held.member.is_none() {
                let (record, volumes) = load_store(held.directory.path())?;
                fence_previous_writer(&held.directory, &volumes, std::thread::sleep)?;
                held.read_volumes(&record, volumes)?;
                held.copy.used_keys = record.encryption_keys.into_iter().collect();
            }
            held.read_keys()?;
            Ok(held)
        })
        .await
    }

    /// The cluster secret; `None` on a standalone server.
    pub fn secret(&self) -> Option<&Secret> {
        self.config.cluster.as_ref()?.secret.as_ref()
    }

    /// The drive's key; `None` on a standalone server.
    pub fn key(&self) -> Option<DriveKey> {
        Some(self.member.as_ref()?.key.clone())
    }

    pub fn metadata(&self) -> NewestMetadata {
        NewestMetadata {
            drives: self.map.drives.clone(),
            pgs: self.map.pgs.iter().map(|mapping| PgMapping::clone(mapping)).collect(),
            next_bucket_id: self.next_bucket_id,
        }
    }

    fn open_metadata(&self, process: &MetadataProcess) -> Result<MetaStore, MetaStoreError> {
        let store = match self.directory.database_region() {
            Some(region) => MetaStore::open_region(region, compile, Default::default())?,
            None => MetaStore::open_to_read_in(process, &self.directory.path().join(META), compile)?,
        };
        match store.owner().zip(self.member.as_ref()) {
            Some((owner, member)) if owner.uuid != member.store => {
                Err(MetaStoreError::Corrupt("it belongs to another data directory".into()))
            }
            _ => Ok(store),
        }
    }

    fn read_metadata(&mut self, process: &MetadataProcess) -> Result<(), DriveError> {
        self.copy.metadata = None;
        if self.member.is_none() {
            self.directory.metadata()?;
            return Ok(self.open_metadata(process).map(drop).map_err(ServeError::from)?);
        }
        // Opening a missing store would create an empty one.
        if self.directory.metadata().is_err() || self.directory.store()?.is_none() {
            return Ok(());
        }
        let log = match self.open_metadata(process).and_then(RaftReset::read_copy) {
            // The drive replaces it when it starts.
            Err(error) if error.is_corruption() => None,
            read => read.map_err(ServeError::from)?,
        };
        let Some(log) = log else { return Ok(()) };
        let state = log.state();
        self.copy.metadata = Some(log.describe_copy());
        self.copy.retired_keys = retired_keys(&state);
        self.map = state.cluster.clone();
        self.next_bucket_id = state.next_bucket_id;
        Ok(())
    }

    fn read_keys(&mut self) -> Result<(), DataDirError> {
        let used = Vec::from_iter(self.copy.used_keys.iter().cloned());
        let keyring = Keyring::load(&self.config, &self.directory, &used)?;
        let undeclared = keyring.without_declared_losses(&used);
        let declared_lost = used.into_iter().filter(|id| !undeclared.contains(id));
        self.copy.keys = keyring.ids().into_iter().collect();
        self.copy.retired_keys.extend(declared_lost);
        Ok(())
    }

    fn read_volumes(&mut self, record: &StoreRecord, volumes: Vec<VolumePath>) -> Result<(), ServeError> {
        let uuid = u128::from_str_radix(&record.uuid, 16).unwrap_or_default();
        let summaries = summarize_volumes(uuid, volumes)?;
        let last_write_ms = summaries.iter().map(|summary| summary.hlc_high.wall_ms()).max();
        self.copy.last_write_ms = last_write_ms.filter(|ms| *ms > 0);
        // The other PGs hold the drive's fragments.
        for summary in summaries.iter().filter(|summary| summary.pg < PgId(record.pg_count)) {
            let PgSummary { pg, last_record, is_complete, last_prefix, .. } = *summary;
            let replica = ReplicaCopy { last_seq: last_record, epoch: epoch_of(last_record), is_complete };
            if last_record > 0 || !is_complete {
                self.copy.replicas.insert(pg.0, replica);
            }
            self.copy.last_bucket_id = self.copy.last_bucket_id.max(last_prefix);
        }
        Ok(())
    }

    /// Durably stores this drive's part of `order`.
    pub async fn apply(mut self, order: RecoveryOrder) -> Result<Self, String> {
        with_metadata_process(move |process| {
            match self.member.clone() {
                Some(member) => self.apply_as_member(process, member, order)?,
                None => self.apply_standalone(process, order).map_err(ServeError::from)?,
            }
            self.directory.accept_copy()?;
            self.read_metadata(process)?;
            Ok(self)
        })
        .await
    }

    fn apply_as_member(
        &mut self,
        process: &MetadataProcess,
        member: MemberRecord,
        order: RecoveryOrder,
    ) -> Result<(), DriveError> {
        let (id, incarnation) = (order.recovery.id, order.recovery.incarnation);
        let leads = order.leader == member.drive;
        if leads && self.copy.metadata.as_ref().is_none_or(|metadata| metadata.log_end != order.log_end) {
            return refused("another recovery has changed its metadata");
        }
        restore_id::write(&self.directory, id, &order.given_up)?;
        if self.copy.metadata.is_some() {
            let owner = StoreOwner { uuid: member.store.clone(), incarnation };
            let store_part = || {
                let mut store = self.open_metadata(process)?;
                store.set_owner(owner)?;
                let log = RaftReset::read_copy(store)?;
                let log = log.ok_or_else(|| MetaStoreError::Corrupt("its Raft log has vanished".into()))?;
                let last_bucket = order.last_bucket_id.map(BucketId);
                match leads {
                    true => log.lead_copies(member.drive, &order.lost, order.recovery, last_bucket),
                    false => log.follow_copies(),
                }
            };
            store_part().map_err(ServeError::from)?;
        }
        let member = MemberRecord { incarnation, boot_ids: vec![id], bootstraps_alone: false, ..member };
        self.directory.write_member(&member)?;
        self.copy.incarnation = incarnation;
        self.member = Some(member);
        Ok(())
    }

    fn apply_standalone(
        &self,
        process: &MetadataProcess,
        order: RecoveryOrder,
    ) -> Result<(), MetaStoreError> {
        let mut store = self.open_metadata(process)?;
        // The original may still create buckets, whose ids tiers and remotes see.
        let gap = bucket_ids::end_of_gap(&store.snapshot(), order.recovery.id);
        let last = gap.max(BucketId(order.last_bucket_id.unwrap_or(0)));
        let recovery = Command::Cluster(MapChange::RecoverFromCopies(order.recovery));
        for command in [Command::SkipBucketIds { last }, recovery] {
            store.apply(&command)?.map_err(|error| MetaStoreError::Corrupt(error.to_string()))?;
        }
        Ok(())
    }
}

/// Reads the record of a cluster member, and checks that it matches the options.
fn read_member_record(config: &Config, directory: &DataDir) -> Result<Option<MemberRecord>, DriveError> {
    let member: Option<MemberRecord> = read_member(directory.path())?;
    let mismatch = match (&config.cluster, &member) {
        (None, Some(member)) => JoinError::MissingClusterOptions(member.drive),
        (Some(cluster), Some(member)) if cluster.id != member.drive => JoinError::WrongDriveId(member.drive),
        (Some(cluster), Some(_)) if cluster.secret.is_none() => {
            return refused("it lacks the cluster secret");
        }
        (Some(_), None) => return refused("it has never been a drive of a cluster, or has lost node.json"),
        _ => return Ok(member),
    };
    Err(ServeError::from(mismatch).into())
}

fn retired_keys(state: &Snapshot) -> BTreeSet<String> {
    let retired = state.services.old_keys.versions.iter().filter(|(_, it)| **it == OldKeyState::Retired);
    retired.map(|(id, _)| const_hex::encode(id.to_be_bytes())).collect()
}

/// Replays the volumes of a store on a temporary core, without writing to them. The rows of the
/// checkpoints are verified, but not kept in memory.
fn summarize_volumes(uuid: u128, volumes: Vec<VolumePath>) -> Result<Vec<PgSummary>, ServeError> {
    let (core, budget) = (CoreId(0), IndexBudget { shards: 1, index_bytes_max: 0 });
    let (sender, outcome) = std::sync::mpsc::channel();
    let replay = async move |env: LinuxEnv| -> Result<_, OpenError> {
        let mut disks = Vec::new();
        for volume in &volumes {
            disks.push((volume.id, open_disk(&env, volume).await?));
        }
        Ok(stria_store::replay_within(&env, uuid, disks, budget).await?.summaries())
    };
    let run = move || {
        stria_runtime::run(CoreConfig::new(core), async move |core| {
            drop(sender.send(replay(LinuxEnv::new(core)).await));
        })
    };
    // A thread runs at most one core in its life.
    let thread = std::thread::Builder::new().name("read-copy".into()).spawn(run);
    let ran = thread.and_then(|thread| thread.join().expect("a panic aborts the process"));
    ran.map_err(ServeError::Reactor)?;
    let summaries = outcome.recv().expect("the core has run the replay to its end");
    summaries.map_err(|error| ServeError::Core { core, error })
}
