//! The mapping between a [`Snapshot`] and its JSON records in LMDB.
//!
//! ```text
//! header     header, deleted/FIRST-BUCKET-ID (the value is the last id of the range), proposals
//! buckets    NAME
//! accounts   ACCOUNT, ACCOUNT/KIND/NAME, ACCOUNT/member/GROUP/USER
//! cluster    node/ID, pg/NUMBER, lock/NAME, paused/0, signatures/0, version/0, policy/0,
//!            topology/0, recovered/0, generation/0, erasure/0, primaries/0, sync/0, exceptions/0,
//!            remote/OWNER/NAME, kms/NAME, old-keys/0, tier/CLASS, sites/0, restore/0,
//!            restore/piece/INDEX, hold/0, snapshots/0
//! ```
//!
//! A command writes only the records that it changed. Drives compare a digest of these records, so
//! the same commands must produce the same bytes on every drive.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use stria_accounts::{Accounts, SecretDecryptor};
use stria_base::BucketStates;
use stria_locks::Locks;
use stria_placement::{ClusterMap, ClusterVersion, DriveId, ErasureState, Feature, StoragePolicy};

use crate::{
    MetaStoreError,
    database::{Table, TableWrite},
    services::{Services, SharedJournal},
    state::{BUCKET_FORMAT, Bucket, BucketRecord, Command, Compile, Snapshot},
};

/// The oldest format version, which a store has while it needs no newer one.
pub(crate) const FORMAT: u16 = 6;
/// The format version of a store with records that a reader of [`FORMAT`] would overlook.
const FORMAT_WITH_MEMBERS: u16 = 7;
/// The format version of a store with a hold, marks of its history or a recovery from copies. An
/// older reader would call those records corrupt.
const FORMAT_WITH_HISTORY: u16 = 8;
/// The format version of a cluster whose PGs may re-form. An older reader would overlook which
/// replicas are in sync.
const FORMAT_WITH_RE_FORMING: u16 = 9;
/// The format version of a cluster that may have packs, whose rows an older reader cannot decode.
const FORMAT_WITH_PACKS: u16 = 10;
/// The format version of a store that has had an undelete window or a snapshot. An older reader
/// would sweep the parts that only history rows own.
const FORMAT_WITH_SNAPSHOTS: u16 = 11;
/// The format version of a cluster whose log may have batches. An older reader would apply only the
/// first proposal of each.
pub(crate) const NEWEST_FORMAT: u16 = 12;
pub(crate) const HEADER_KEY: &str = "header";
const TOMBSTONES: &str = "deleted/";
const LOCK: &str = "lock/";
const KMS_KEY: &str = "kms/";
const OLD_KEYS: &str = "old-keys/0";
const TIER: &str = "tier/";
const REMOTE: &str = "remote/";
const SNAPSHOTS: &str = "snapshots/0";
const SITES: &str = "sites/0";
const RESTORE: &str = "restore/0";
const RESTORE_PIECE: &str = "restore/piece/";

/// The keys and values of each table in [`Table::STATE`].
pub(crate) type StateRecords<'r> = [Vec<(&'r str, &'r [u8])>; Table::STATE.len()];

/// The record that holds the store's format version and counters.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoreHeader {
    pub format: u16,
    pub epoch: u64,
    pub next_bucket_id: u64,
}

/// Stores `value` as JSON under `key`, or deletes the key if there is no value.
pub(crate) fn json(table: Table, key: impl Into<String>, value: Option<&impl Serialize>) -> TableWrite {
    let value = value.map(|value| serde_json::to_vec(value).expect("records have string or integer keys"));
    TableWrite::Record(table, key.into().into_bytes(), value)
}

/// The header record of `state`.
pub(crate) fn header(state: &Snapshot) -> TableWrite {
    let has_new_records = state.accounts.has_member_records() || !state.services.restore_pieces.is_empty();
    let format = if has_new_records { FORMAT_WITH_MEMBERS } else { FORMAT };
    let map = &state.cluster;
    let has_history = map.hold.is_some() || map.is_from_copies || map.history.position(0).marks > 0;
    let format = if has_history { FORMAT_WITH_HISTORY } else { format };
    let has = |feature| !map.drives.is_empty() && map.supports(feature);
    let format = if has(Feature::ReForming) { FORMAT_WITH_RE_FORMING } else { format };
    let format = if has(Feature::Packs) { FORMAT_WITH_PACKS } else { format };
    let format = if state.history.is_used() { FORMAT_WITH_SNAPSHOTS } else { format };
    let format = if has(Feature::RaftBatches) { NEWEST_FORMAT } else { format };
    let header = StoreHeader { format, epoch: state.epoch, next_bucket_id: state.next_bucket_id };
    json(Table::Header, HEADER_KEY, Some(&header))
}

/// The record of the bucket `name`, or its deletion if `state` has no such bucket.
pub(crate) fn bucket(state: &Snapshot, name: &str) -> TableWrite {
    json(Table::Buckets, name, state.buckets.get(name).map(|bucket| bucket.record()))
}

fn lock(state: &Snapshot, name: &str) -> TableWrite {
    json(Table::Cluster, format!("{LOCK}{name}"), state.locks.get(name))
}

/// Returns the writes for the records that `command` changed from `before` to `next`, excluding the
/// header.
pub(crate) fn changed_records(command: &Command, before: &Snapshot, next: &Snapshot) -> Vec<TableWrite> {
    let mut writes = services(&before.services, &next.services);
    writes.extend(tombstones(&before.states, &next.states));
    writes.extend(changed_buckets_and_history(before, next));
    writes.extend(accounts(&before.accounts, &next.accounts));
    match command {
        Command::Cluster(_) => writes.extend(cluster_map(&before.cluster, &next.cluster)),
        Command::Lock { name, .. } => writes.push(lock(next, name)),
        _ => {}
    }
    writes
}

/// Returns the writes for the buckets and the snapshots that differ between two states.
pub(crate) fn changed_buckets_and_history(before: &Snapshot, next: &Snapshot) -> Vec<TableWrite> {
    let buckets = next.buckets.changes_since(&before.buckets);
    buckets.iter().map(|change| bucket(next, change.key)).chain(store_history(before, next)).collect()
}

fn store_history(before: &Snapshot, next: &Snapshot) -> Option<TableWrite> {
    let record = Some(&next.history).filter(|history| history.is_used());
    (before.history != next.history).then(|| json(Table::Cluster, SNAPSHOTS, record))
}

fn services(before: &Services, next: &Services) -> Vec<TableWrite> {
    if std::ptr::eq(before, next) {
        return Vec::new();
    }
    let names: BTreeSet<_> = before.remotes.keys().chain(next.remotes.keys()).collect();
    let changed = names.into_iter().filter(|name| before.remotes.get(*name) != next.remotes.get(*name));
    let remotes = changed.map(|name| json(Table::Cluster, format!("{REMOTE}{name}"), next.remotes.get(name)));
    let sites = (before.sites != next.sites).then(|| json(Table::Cluster, SITES, next.sites.as_ref()));
    let names: BTreeSet<_> = before.kms_keys.keys().chain(next.kms_keys.keys()).collect();
    let changed = names.into_iter().filter(|name| before.kms_keys.get(*name) != next.kms_keys.get(*name));
    let kms_keys =
        changed.map(|name| json(Table::Cluster, format!("{KMS_KEY}{name}"), next.kms_keys.get(name)));
    let restore =
        (before.restore != next.restore).then(|| json(Table::Cluster, RESTORE, next.restore.as_ref()));
    let old_keys =
        (before.old_keys != next.old_keys).then(|| json(Table::Cluster, OLD_KEYS, Some(&next.old_keys)));
    let classes: BTreeSet<_> = before.tiers.keys().chain(next.tiers.keys()).collect();
    let changed = classes.into_iter().filter(|class| before.tiers.get(*class) != next.tiers.get(*class));
    let tiers = changed.map(|class| json(Table::Cluster, format!("{TIER}{class}"), next.tiers.get(class)));
    let changed = next.restore_pieces.changes_since(&before.restore_pieces).into_iter();
    let pieces =
        changed.map(|piece| json(Table::Cluster, format!("{RESTORE_PIECE}{}", piece.key), piece.new));
    remotes.chain(kms_keys).chain(old_keys).chain(tiers).chain(sites).chain(restore).chain(pieces).collect()
}

fn load_services(records: &[(&str, &[u8])]) -> Result<Services, MetaStoreError> {
    let mut services = Services::default();
    for (key, value) in records {
        if let Some(name) = key.strip_prefix(REMOTE) {
            services.remotes.insert(name.to_owned(), serde_json::from_slice(value)?);
        } else if let Some(name) = key.strip_prefix(KMS_KEY) {
            services.kms_keys.insert(name.to_owned(), serde_json::from_slice(value)?);
        } else if let Some(index) = key.strip_prefix(RESTORE_PIECE) {
            services.restore_pieces.insert(serde_json::from_str(index)?, serde_json::from_slice(value)?);
        } else if *key == RESTORE {
            services.restore = Some(serde_json::from_slice(value)?);
        } else if let Some(class) = key.strip_prefix(TIER) {
            services.tiers.insert(class.to_owned(), serde_json::from_slice(value)?);
        } else if *key == OLD_KEYS {
            services.old_keys = serde_json::from_slice(value)?;
        } else if *key == SITES {
            services.sites = Some(serde_json::from_slice(value)?);
        }
    }
    Ok(services)
}

/// All records of `state`.
pub(crate) fn all(state: &Snapshot) -> Vec<TableWrite> {
    let empty = Snapshot::default();
    let mut writes = vec![header(state)];
    writes.extend(tombstones(&empty.states, &state.states));
    writes.extend(state.buckets.keys().map(|name| bucket(state, name)));
    writes.extend(accounts(&empty.accounts, &state.accounts));
    writes.extend(cluster_map(&empty.cluster, &state.cluster));
    writes.extend(services(&empty.services, &state.services));
    writes.extend(store_history(&empty, state));
    writes.extend(state.locks.all().map(|(name, _)| lock(state, name)));
    writes
}

fn accounts(before: &Accounts, next: &Accounts) -> Vec<TableWrite> {
    let changed = next.changed_since(before).into_iter();
    changed.map(|(key, value)| TableWrite::Record(Table::Accounts, key.into_bytes(), value)).collect()
}

fn tombstones(before: &BucketStates, next: &BucketStates) -> Vec<TableWrite> {
    let changes = next.tombstones().changes_since(before.tombstones());
    changes
        .iter()
        .map(|change| json(Table::Header, format!("{TOMBSTONES}{}", change.key), change.new))
        .collect()
}

/// Returns the version of `map`, unless the absence of a record stands for it.
fn recorded_version(map: &ClusterMap) -> Option<&ClusterVersion> {
    Some(&map.version).filter(|version| **version != ClusterVersion::unrecorded(!map.drives.is_empty()))
}

/// Returns the writes for the records that differ between two maps. Drives and PGs are never
/// deleted from a map.
fn cluster_map(before: &ClusterMap, next: &ClusterMap) -> Vec<TableWrite> {
    let drives = next.drives.iter().filter(|(id, drive)| before.drives.get(id) != Some(drive));
    let pgs = next.pgs.iter().enumerate().filter(|(pg, entry)| before.pgs.get(*pg) != Some(entry));
    let mut writes = Vec::new();
    writes.extend(drives.map(|(id, drive)| json(Table::Cluster, format!("node/{id}"), Some(drive))));
    writes.extend(pgs.map(|(pg, entry)| json(Table::Cluster, format!("pg/{pg}"), Some(entry))));
    if before.rebalance_paused != next.rebalance_paused {
        writes.push(json(Table::Cluster, "paused/0", Some(&next.rebalance_paused)));
    }
    if before.hold != next.hold {
        writes.push(json(Table::Cluster, "hold/0", next.hold.as_ref()));
    }
    if before.admin_signatures != next.admin_signatures {
        writes.push(json(Table::Cluster, "signatures/0", Some(&next.admin_signatures)));
    }
    if recorded_version(before) != recorded_version(next) {
        writes.push(json(Table::Cluster, "version/0", recorded_version(next)));
    }
    if before.policy != next.policy {
        let policy = Some(&next.policy).filter(|policy| **policy != StoragePolicy::default());
        writes.push(json(Table::Cluster, "policy/0", policy));
    }
    if before.topology != next.topology {
        writes.push(json(Table::Cluster, "topology/0", Some(&next.topology)));
    }
    if before.recovered != next.recovered {
        writes.push(json(Table::Cluster, "recovered/0", Some(&next.recovered).filter(|pgs| !pgs.is_empty())));
    }
    if before.is_from_copies != next.is_from_copies {
        writes.push(json(Table::Cluster, "from-copies/0", next.is_from_copies.then_some(&true)));
    }
    if before.history != next.history {
        writes.push(json(Table::Cluster, "history/0", Some(&next.history)));
    }
    if before.generation != next.generation {
        writes.push(json(Table::Cluster, "generation/0", Some(&next.generation)));
    }
    if before.erasure != next.erasure {
        let erasure = Some(&next.erasure).filter(|erasure| **erasure != ErasureState::default());
        writes.push(json(Table::Cluster, "erasure/0", erasure));
    }
    if before.preferred_primaries != next.preferred_primaries {
        writes.push(json(Table::Cluster, "primaries/0", Some(&next.preferred_primaries)));
    }
    if before.exceptions != next.exceptions {
        let exceptions = Some(&*next.exceptions).filter(|pgs| !pgs.is_empty());
        writes.push(json(Table::Cluster, "exceptions/0", exceptions));
    }
    if before.sync != next.sync {
        let sync = Some(&next.sync).filter(|sync| **sync != stria_placement::SyncTable::default());
        writes.push(json(Table::Cluster, "sync/0", sync));
    }
    writes
}

/// Finds the header among the records; an empty store has none yet.
fn read_header(records: &StateRecords<'_>) -> Result<StoreHeader, MetaStoreError> {
    let header = records[Table::Header as usize].iter().find(|(key, _)| *key == HEADER_KEY);
    let header = header.map(|(_, value)| serde_json::from_slice(value)).transpose()?;
    Ok(header.unwrap_or(StoreHeader { format: FORMAT, epoch: 0, next_bucket_id: 0 }))
}

/// Builds the state from its records.
pub(crate) fn load(
    records: &StateRecords<'_>,
    compile: Compile,
    opener: SecretDecryptor,
) -> Result<Snapshot, MetaStoreError> {
    let header = read_header(records)?;
    if !(FORMAT..NEWEST_FORMAT).contains(&header.format) {
        check_format(header.format, NEWEST_FORMAT)?;
    }
    let [headers, buckets, accounts, cluster] = records;
    let (map, locks) = load_cluster(cluster)?;
    let mut state = Snapshot {
        epoch: header.epoch,
        next_bucket_id: header.next_bucket_id,
        accounts: Arc::new(Accounts::load(accounts.iter().copied(), opener)?),
        cluster: Arc::new(map),
        locks: Arc::new(locks),
        services: Arc::new(load_services(cluster)?),
        ..Snapshot::default()
    };
    if let Some((_, history)) = cluster.iter().find(|(key, _)| *key == SNAPSHOTS) {
        crate::services::history::put_store_history(&mut state, serde_json::from_slice(history)?);
    }
    for (key, last) in headers {
        if let Some(first) = key.strip_prefix(TOMBSTONES) {
            let ids = serde_json::from_str(first)?..=serde_json::from_slice(last)?;
            Arc::make_mut(&mut state.states).add_tombstones(ids);
        }
    }
    // The records may come from a backup, and buckets with the same id would share their rows.
    let mut names_by_id = BTreeMap::new();
    for (name, value) in buckets {
        let record: BucketRecord = serde_json::from_slice(value)?;
        check_format(record.format, BUCKET_FORMAT)?;
        if record.id >= header.next_bucket_id || names_by_id.insert(record.id, name).is_some() {
            return Err(MetaStoreError::Corrupt(format!("bucket {name} has an invalid id")));
        }
        state.put_bucket(Bucket::new(record, compile));
    }
    crate::quotas::update(&Snapshot::default(), &mut state);
    state.shared_journal = SharedJournal::of(&state);
    Ok(state)
}

fn load_cluster(records: &[(&str, &[u8])]) -> Result<(ClusterMap, Locks), MetaStoreError> {
    let (mut map, mut locks) = (ClusterMap::default(), Vec::new());
    map.version = ClusterVersion::unrecorded(records.iter().any(|(key, _)| key.starts_with("node/")));
    for (key, value) in records {
        match key.split_once('/') {
            Some(("lock", name)) => locks.push((name.to_owned(), serde_json::from_slice(value)?)),
            Some(("node", id)) => {
                map.drives.insert(DriveId(serde_json::from_str(id)?), serde_json::from_slice(value)?);
            }
            Some(("pg", number)) => {
                let pg = usize::from(serde_json::from_str::<u16>(number)?);
                map.pgs.resize_with(map.pgs.len().max(pg + 1), Arc::default);
                map.pgs[pg] = serde_json::from_slice(value)?;
            }
            Some(("signatures", _)) => map.admin_signatures = serde_json::from_slice(value)?,
            Some(("version", _)) => map.version = serde_json::from_slice(value)?,
            Some(("policy", _)) => map.policy = serde_json::from_slice(value)?,
            Some(("primaries", _)) => map.preferred_primaries = serde_json::from_slice(value)?,
            Some(("exceptions", _)) => map.exceptions = Arc::new(serde_json::from_slice(value)?),
            Some(("sync", _)) => map.sync = serde_json::from_slice(value)?,
            Some(("erasure", _)) => map.erasure = serde_json::from_slice(value)?,
            Some(("topology", _)) => map.topology = serde_json::from_slice(value)?,
            Some(("recovered", _)) => map.recovered = serde_json::from_slice(value)?,
            Some(("from-copies", _)) => map.is_from_copies = serde_json::from_slice(value)?,
            Some(("history", _)) => map.history = serde_json::from_slice(value)?,
            Some(("generation", _)) => map.generation = serde_json::from_slice(value)?,
            Some(("kms" | "old-keys" | "remote" | "restore" | "sites" | "snapshots" | "tier", _)) => {}
            Some(("hold", _)) => map.hold = serde_json::from_slice(value)?,
            Some(("paused", _)) => map.rebalance_paused = serde_json::from_slice(value)?,
            _ => return Err(MetaStoreError::Corrupt(format!("unknown cluster record {key:?}"))),
        }
    }
    map.compiled = stria_placement::SharedTopology::of(&map);
    Ok((map, Locks::load(locks.into_iter())))
}

fn check_format(found: u16, newest: u16) -> Result<(), MetaStoreError> {
    match found.cmp(&newest) {
        Ordering::Less => Err(MetaStoreError::OlderFormat(found)),
        Ordering::Equal => Ok(()),
        Ordering::Greater => Err(MetaStoreError::NewerFormat { found, newest }),
    }
}
