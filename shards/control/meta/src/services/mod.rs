//! The control plane's part of the background services: remotes, change feeds and sites, and the
//! outbox rules that follow from them.

pub(crate) mod history;
mod kms;
mod ledger;
mod ledger_names;
mod restore;
mod rewrap;
mod rules;
pub(crate) mod shared_journal;
pub(crate) mod shared_size;
mod site_members;
mod site_sync;
mod sites;
mod tier;

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, SharedMap};
use stria_bucket::outbox::{ChangeFeed, ScanGenerations};

pub use self::history::{
    BackupSnapshot, BucketHistory, BucketHistoryChange, BucketSnapshot, HistoryChange, HistoryError,
    PENDING_MS_MAX, SNAPSHOTS_MAX, SnapshotPeriod, SnapshotSchedule, SnapshotState, StoreHistory,
    resolve_alias, snapshot_repairs,
};
pub use self::kms::{KMS_KEYS_MAX, KmsChange, KmsKey, KmsKeyVersion};
pub(crate) use self::ledger::freeze_ledgers;
pub use self::ledger::{
    Ledger, LedgerArchive, LedgerChange, LedgerKey, LedgerUpdate, MANIFEST_SEGMENTS_MAX, ledgers,
};
pub(crate) use self::ledger_names::check_name_is_not_reserved;
pub use self::ledger_names::{LedgerReservation, ledger_name_release, ledger_name_repairs};
pub(crate) use self::restore::check_not_restoring;
pub use self::restore::{Restore, RestoreChange, export_for_backup, exported_bucket};
pub use self::rewrap::{
    OldKeyState, OldKeys, ROOT_KEY_NAME, RewrapChange, check_no_bucket_names_key, removal_fence_lift,
};
pub use self::shared_journal::{JOURNAL_BYTES_MAX, SharedDelta, SharedJournal, shared_delta, shared_digest};
pub use self::sites::{
    Handover, SITES_MAX, SharedBucket, SharedState, Site, SiteChange, SiteMesh, SiteMode, SitePlacement,
    SitePosition, Sites,
};
pub use self::tier::{Tier, TierChange};
use crate::state::{Bucket, BucketRecord, Command, Compile, MetaError, Snapshot};

/// The number of remotes that one account may have.
pub const REMOTES_MAX: usize = 100;

/// An external endpoint that receives notifications or replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remote {
    /// The epoch at which the remote was added. It survives updates, and so do its queues.
    pub id: u64,
    /// The canonical id of the owning account.
    pub owner: String,
    /// The name, unique within the account.
    pub name: String,
    /// The URL, whose scheme selects the protocol.
    pub url: String,
    /// The user name or access key.
    pub user: Option<String>,
    /// The secret and the extra headers, encrypted.
    pub sealed: String,
    /// The region for signatures.
    pub region: Option<String>,
    /// Whether a broker is reached over TLS.
    pub tls: bool,
    /// Further trusted certificates, as PEM.
    pub ca_pem: Option<String>,
    /// Whether a full notification queue refuses writes instead of dropping their events.
    pub blocks_when_full: bool,
    /// Whether all accounts may use the remote.
    pub is_shared: bool,
    /// The buckets at a shared S3 remote to which other accounts may replicate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<BucketGrant>,
    /// Whether the operator has added it, which exempts it from the address rules.
    pub is_by_operator: bool,
    /// Whether its jobs wait.
    pub is_paused: bool,
}

impl Remote {
    /// Whether the account with the canonical id `owner` may replicate to `bucket` at this remote.
    #[must_use]
    pub fn admits_replicas(&self, owner: &str, bucket: &str) -> bool {
        let covers =
            |pattern: &str| pattern.strip_suffix('*').map_or(pattern == bucket, |it| bucket.starts_with(it));
        owner == self.owner || self.grants.iter().any(|grant| grant.owner == owner && covers(&grant.bucket))
    }
}

/// Opens buckets at a shared S3 remote to one account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketGrant {
    /// The canonical id of the account.
    pub owner: String,
    /// The name of a bucket, or the start of names followed by `*`.
    pub bucket: String,
}

/// The remotes, external keys, tiers and sites of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services {
    /// The remotes by `OWNER/NAME`.
    pub remotes: BTreeMap<String, Arc<Remote>>,
    /// The external keys by name.
    pub kms_keys: BTreeMap<String, Arc<KmsKey>>,
    /// The key versions that are being rewrapped, or have been.
    pub old_keys: OldKeys,
    /// The cold tiers by the name of their storage class.
    pub tiers: BTreeMap<String, Arc<Tier>>,
    /// The sites; `None` if this store has never been linked to another.
    pub sites: Option<Arc<Sites>>,
    /// The restore of a backup, if one is running or has filled this store.
    pub restore: Option<Arc<Restore>>,
    /// The staged metadata of a running restore by index. Each piece has its own record.
    pub restore_pieces: SharedMap<usize, Arc<String>>,
}

fn remote_key(owner: &str, name: &str) -> String {
    format!("{owner}/{name}")
}

impl Services {
    /// The remote of the account `owner` with this name.
    #[must_use]
    pub fn own_remote(&self, owner: &str, name: &str) -> Option<&Arc<Remote>> {
        self.remotes.get(&remote_key(owner, name))
    }

    /// The remote that `name` means to the account `owner`: its own, or else a shared one.
    #[must_use]
    pub fn remote(&self, owner: &str, name: &str) -> Option<&Arc<Remote>> {
        self.own_remote(owner, name)
            .or_else(|| self.remotes.values().find(|it| it.is_shared && it.name == name))
    }

    fn put_remote(&mut self, remote: &Remote, epoch: u64) -> Result<(), ServiceError> {
        let existing = self.own_remote(&remote.owner, &remote.name);
        let count = self.remotes.values().filter(|other| other.owner == remote.owner).count();
        if existing.is_none() && count >= REMOTES_MAX {
            return Err(ServiceError::TooManyRemotes);
        }
        let (id, is_paused) = existing.map_or((epoch, false), |old| (old.id, old.is_paused));
        self.insert_remote(Remote { id, is_paused, ..remote.clone() });
        Ok(())
    }

    fn insert_remote(&mut self, remote: Remote) {
        self.remotes.insert(remote_key(&remote.owner, &remote.name), Arc::new(remote));
    }

    /// The remote with this id.
    #[must_use]
    pub fn remote_by_id(&self, id: u64) -> Option<&Arc<Remote>> {
        self.remotes.values().find(|remote| remote.id == id)
    }
}

/// The state of one bucket's services, beside its configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketServices {
    /// The change feed, if it is enabled.
    pub change_feed: Option<ChangeFeed>,
    /// The id that each destination bucket had when a configuration named it, by
    /// `CONFIGURATION>BUCKET`. A bucket that takes the name later receives nothing.
    pub pinned: BTreeMap<String, u64>,
    /// The author of each configuration that causes background work.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub authors: BTreeMap<String, stria_accounts::Author>,
    /// The scans requested for the replication rules.
    pub scans: ScanGenerations,
    /// The bucket's place among the sites; `None` if only this store knows it.
    pub placement: Option<SitePlacement>,
    /// The epoch at which the bucket was created here, if there were sites by then.
    pub created_epoch: u64,
    /// The epoch at which the bucket last began to be replicated between sites.
    pub replicated_epoch: u64,
    /// Whether the lifecycle rules wait for the operator, because the bucket has been restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lifecycle_paused: bool,
    /// The ledger, if the bucket is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ledger: Option<Arc<Ledger>>,
    /// The undelete window, the schedule and the snapshots, if the bucket has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<Arc<BucketHistory>>,
}

impl BucketServices {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The id of the bucket that the configuration `config` means by `name`.
    #[must_use]
    pub fn pinned_bucket(&self, config: &str, name: &str) -> Option<BucketId> {
        self.pinned.get(&format!("{config}>{name}")).copied().map(BucketId)
    }

    /// Whether every site has a copy of the bucket's objects.
    #[must_use]
    pub fn is_replicated_between_sites(&self) -> bool {
        self.placement.is_some_and(|placement| placement.mode != SiteMode::Local)
    }
}

/// A change of the services. A bucket is named by its name and id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceChange {
    /// Adds a remote or updates the one of the same name. Its `id` and `is_paused` are ignored.
    PutRemote(Remote),
    /// Pauses or resumes the remote with this id.
    PauseRemote(u64, bool),
    /// Removes the remote with this id, and thereby its queues.
    RemoveRemote(u64),
    /// Enables a bucket's change feed with this retention in milliseconds, or disables it.
    SetChangeFeed(String, u64, Option<u64>),
    /// Replicates all versions of a bucket again.
    Resync(String, u64),
    /// Resumes the lifecycle rules of the bucket with this name, or of all buckets.
    ResumeLifecycle(Option<String>),
    /// Changes the sites.
    Sites(SiteChange),
    /// Creates or changes a ledger.
    Ledger(LedgerChange),
    /// Creates or rotates an external key.
    Kms(KmsChange),
    /// Takes a step in restoring a backup.
    Restore(RestoreChange),
    /// Takes a step towards the retirement of key versions.
    Rewrap(RewrapChange),
    /// Changes the tier of the storage class with this name.
    Tier(String, TierChange),
    /// Changes an undelete window, a snapshot or a schedule.
    History(HistoryChange),
}

impl From<ServiceChange> for Command {
    fn from(change: ServiceChange) -> Self {
        Self::Service(Box::new(change))
    }
}

/// The reason why a [`ServiceChange`] was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The remote does not exist.
    #[error("The remote does not exist.")]
    NoSuchRemote,
    /// The account has reached its limit of remotes.
    #[error("An account may have at most {REMOTES_MAX} remotes.")]
    TooManyRemotes,
    /// The site is not a member.
    #[error("The site does not exist.")]
    NoSuchSite,
    /// Only the primary site changes shared state.
    #[error("Only the primary site can make this change.")]
    NotPrimary,
    /// One of the sites has a ledger of that name, or is creating one.
    #[error("The name is reserved for a ledger.")]
    NameReserved,
    /// The remote leads to the service of an external key.
    #[error("The remote holds external keys. Remove those first with `stria kms remove`.")]
    RemoteHoldsKeys,
    /// The remote leads to a cold tier.
    #[error("The remote holds a cold tier. Remove that first with `stria tier remove`.")]
    RemoteHoldsTier,
    /// Another command has changed the tier since the sender saw it.
    #[error("The tier has been changed meanwhile. Try again.")]
    TierChanged,
    /// The settings of a bucket name an external key; the text says which.
    #[error("{0}")]
    KeyInUse(String),
    /// An external key cannot be changed as requested; the text says why.
    #[error("{0}")]
    Kms(&'static str),
    /// The sites are in a state that does not allow the change; the text says why.
    #[error("{0}")]
    Conflict(&'static str),
}

/// Returns `state` as a copy of its store must have it: with remotes and lifecycle rules paused,
/// without sites, and not as the owner of its tiers. Returns `None` if it has none of these.
pub(crate) fn suspended(state: &Snapshot, compile: Compile) -> Option<Snapshot> {
    let with_rules = || state.buckets.values().filter(|bucket| bucket.configs.contains_key("lifecycle"));
    let no_services = Services {
        restore: state.services.restore.clone(),
        restore_pieces: state.services.restore_pieces.clone(),
        ..Services::default()
    };
    if *state.services == no_services && with_rules().next().is_none() {
        return None;
    }
    let disown = |(class, tier): (&String, &Arc<Tier>)| {
        (class.clone(), Arc::new(Tier { owner: None, ..Tier::clone(tier) }))
    };
    let tiers = state.services.tiers.iter().map(disown).collect();
    let pause = |(key, remote): (&String, &Arc<Remote>)| {
        (key.clone(), Arc::new(Remote { is_paused: true, ..Remote::clone(remote) }))
    };
    let remotes = state.services.remotes.iter().map(pause).collect();
    let services = Services { remotes, tiers, sites: None, ..Services::clone(&state.services) };
    let mut next = Snapshot { services: Arc::new(services), ..state.clone() };
    with_rules().for_each(|bucket| next.set_lifecycle_paused(bucket, true));
    next.place_all(compile, |placement| placement.filter(SitePlacement::is_kept_without_peers));
    next.compile_all_outbox_rules();
    Some(next)
}

impl Snapshot {
    pub(crate) fn change_services(
        &mut self,
        change: &ServiceChange,
        compile: Compile,
    ) -> Result<(), MetaError> {
        let epoch = self.epoch;
        match change {
            ServiceChange::PutRemote(remote) => {
                Arc::make_mut(&mut self.services).put_remote(remote, epoch)?
            }
            ServiceChange::PauseRemote(id, is_paused) => {
                let remote = self.services.remote_by_id(*id).ok_or(ServiceError::NoSuchRemote)?;
                let remote = Remote { is_paused: *is_paused, ..Remote::clone(remote) };
                Arc::make_mut(&mut self.services).insert_remote(remote);
            }
            ServiceChange::RemoveRemote(id) => {
                self.services.remote_by_id(*id).ok_or(ServiceError::NoSuchRemote)?;
                if self.services.holds_kms_keys(*id) {
                    return Err(ServiceError::RemoteHoldsKeys.into());
                }
                if self.services.holds_tier(*id) {
                    return Err(ServiceError::RemoteHoldsTier.into());
                }
                Arc::make_mut(&mut self.services).remotes.retain(|_, remote| remote.id != *id);
            }
            ServiceChange::SetChangeFeed(name, id, keep_ms) => {
                return self.update_bucket_services((name, *id), |services| {
                    let id = services.change_feed.map_or(epoch, |feed| feed.id);
                    services.change_feed = keep_ms.map(|keep_ms| ChangeFeed { id, keep_ms });
                });
            }
            ServiceChange::Resync(name, id) => {
                return self.update_bucket_services((name, *id), |services| services.scans.resync = epoch);
            }
            ServiceChange::ResumeLifecycle(name) => return self.resume_lifecycle(name.as_deref()),
            ServiceChange::Ledger(change) => return ledger::change_ledger(self, change, compile),
            ServiceChange::History(change) => return history::change_history(self, change),
            ServiceChange::Kms(change) => Arc::make_mut(&mut self.services).change_kms(change)?,
            ServiceChange::Restore(change) => restore::change_restore(self, change, compile)?,
            ServiceChange::Rewrap(change) => rewrap::change_rewrap(self, change)?,
            ServiceChange::Tier(class, change) => {
                Arc::make_mut(&mut self.services).change_tier(class, change)?
            }
            ServiceChange::Sites(change) => self.change_sites(change, compile)?,
        }
        match change {
            // These have compiled the rules that they affect.
            ServiceChange::Sites(
                SiteChange::Place(..)
                | SiteChange::CreateFor(..)
                | SiteChange::ReserveName(..)
                | SiteChange::ReleaseName(..)
                | SiteChange::Patch(_),
            ) => {}
            ServiceChange::Sites(_) | ServiceChange::Restore(_) => self.compile_all_outbox_rules(),
            ServiceChange::PutRemote(_) | ServiceChange::RemoveRemote(_) => {
                for bucket in self.clone().buckets_with(crate::BucketProperty::RemoteRules, "") {
                    self.compile_outbox_rules(bucket);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn resume_lifecycle(&mut self, name: Option<&str>) -> Result<(), MetaError> {
        if name.is_some_and(|name| self.buckets.get(name).is_none()) {
            return Err(MetaError::NoSuchBucket);
        }
        for bucket in self.buckets.clone().values().filter(|bucket| bucket.services.is_lifecycle_paused) {
            if name.is_none_or(|name| name == bucket.name) {
                self.set_lifecycle_paused(bucket, false);
            }
        }
        Ok(())
    }

    fn set_lifecycle_paused(&mut self, bucket: &Bucket, is_lifecycle_paused: bool) {
        let services = BucketServices { is_lifecycle_paused, ..bucket.services.clone() };
        self.put_bucket(bucket.with_record(BucketRecord { services, ..bucket.record().clone() }));
    }

    fn update_bucket_services(
        &mut self,
        (name, id): (&str, u64),
        update: impl FnOnce(&mut BucketServices),
    ) -> Result<(), MetaError> {
        let bucket = self.bucket(name, BucketId(id))?;
        let mut services = bucket.services.clone();
        update(&mut services);
        self.put_bucket(bucket.with_record(BucketRecord { services, ..bucket.record().clone() }));
        Ok(())
    }

    pub(crate) fn remove_remotes_of_deleted_account(
        &mut self,
        before: &Self,
        command: &stria_accounts::Command,
    ) {
        let deleted = before
            .accounts
            .account(&command.account)
            .filter(|it| self.accounts.account(&it.record.id).is_none());
        if let Some(account) = deleted.filter(|_| !self.services.remotes.is_empty()) {
            Arc::make_mut(&mut self.services).remotes.retain(|_, remote| {
                remote.owner != account.record.canonical_id
                    || before.services.holds_kms_keys(remote.id)
                    || before.services.holds_tier(remote.id)
            });
        }
    }
}
