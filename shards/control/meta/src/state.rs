//! The metadata state machine. Applying a command yields a new immutable snapshot or an error.

mod error;

use std::{collections::BTreeMap, ops::Deref, sync::Arc};

use serde::{Deserialize, Serialize};
use stria_accounts::{AccountError, Accounts, Change, Quota};
use stria_base::{
    BucketId, BucketState, BucketStates, Quotas, SharedMap, Versioning,
    limits::{ACCOUNT_CONFIG_BYTES_MAX, BUCKET_CONFIG_BYTES_MAX, BUCKETS_MAX},
    reshard::{Reshard, ReshardChange, ReshardPhase, Sharding},
};
use stria_bucket::{BucketView, Settings, outbox::OutboxRules, settings::Conflict};
use stria_locks::Locks;
use stria_placement::{ClusterMap, MapChange};

pub use self::error::MetaError;
use crate::{
    bucket_index::{BucketIndex, BucketProperty},
    quotas::{self, HolderQuotas},
    services::{BucketServices, ServiceChange, Services, SharedJournal, StoreHistory, history},
};

/// The format version of stored bucket records.
pub const BUCKET_FORMAT: u16 = 4;
/// Configurations that disable ACLs and public access. They are S3's default for new buckets.
pub const CLOSED_CONFIGS: [(&str, &str); 2] = [
    ("ownershipControls", "<Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule>"),
    (
        "publicAccessBlock",
        "<BlockPublicAcls>true</BlockPublicAcls><IgnorePublicAcls>true</IgnorePublicAcls><BlockPublicPolicy>true</BlockPublicPolicy><RestrictPublicBuckets>true</RestrictPublicBuckets>",
    ),
];
/// Maximum number of configurations of one bucket, across all kinds.
pub const CONFIGS_MAX: usize = 1_000;

/// A recovery from copies skips between this many and twice as many epochs.
const EPOCH_GAP: u64 = 1 << 32;

/// Compiles one configuration into a bucket's settings. The arguments are the bucket name, the
/// configuration name and its text (`None` if it was removed). The caller supplies this function
/// because this crate does not parse XML or policies.
pub type Compile = fn(&mut Settings, &str, &str, Option<&str>);

/// A bucket's stored record together with its compiled settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Bucket {
    record: BucketRecord,
    /// The settings compiled from the record's configurations.
    pub settings: Settings,
}

impl Bucket {
    /// Returns a hash of the stored configuration with this name, which may be absent.
    #[must_use]
    pub fn config_hash(&self, config: &str) -> u64 {
        self.configs.get(config).map_or(0, |text| stria_base::hash::hash64(0, text.as_bytes()))
    }

    /// Creates a bucket from its record and compiles its configurations.
    #[must_use]
    pub fn new(record: BucketRecord, compile: Compile) -> Self {
        let mut settings = Settings::default();
        for (config, text) in &record.configs {
            compile(&mut settings, &record.name, config, Some(text));
        }
        Self { record, settings }
    }

    /// Returns the view of the bucket that authorization uses.
    #[must_use]
    #[inline]
    pub fn view(&self) -> BucketView<'_> {
        BucketView { name: &self.record.name, owner: &self.record.owner, settings: &self.settings }
    }

    /// Returns the bytes that count towards the account's quota on configurations. A compiled
    /// policy counts too, because it can be many times as large as its text.
    fn config_bytes(&self) -> usize {
        self.record.config_bytes() + self.settings.policy.as_ref().map_or(0, |policy| policy.memory_bytes())
    }

    /// Returns a copy with a new record, which must have the same configurations.
    pub(crate) fn with_record(&self, record: BucketRecord) -> Self {
        Self { record, settings: self.settings.clone() }
    }

    /// The stored record of the bucket.
    #[must_use]
    pub fn record(&self) -> &BucketRecord {
        &self.record
    }
}

// This lets `Arc` compare addresses first, which keeps the comparison of two snapshots cheap.
impl Eq for Bucket {}

impl Deref for Bucket {
    type Target = BucketRecord;

    fn deref(&self) -> &BucketRecord {
        &self.record
    }
}

/// The stored record of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRecord {
    /// The format version of this record.
    pub format: u16,
    /// Name of the bucket.
    pub name: String,
    /// The bucket's unique id. A bucket that is recreated under the same name gets a new id.
    pub id: u64,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Canonical id of the owning account.
    pub owner: String,
    /// The bucket's `LocationConstraint`; empty means us-east-1.
    pub region: String,
    /// Number of PGs over which the bucket spreads: a power of two.
    pub pgs: u16,
    /// Configurations by kind, or kind and id (`inventory/weekly`): the content of the document's
    /// root element, checked and escaped (`stria_s3::config`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: BTreeMap<String, String>,
    /// Id of the IAM user that created the bucket; `None` if it was not created by an IAM user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
    /// The bucket's quota; `None` means unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quota>,
    /// Whether a deletion is in progress. All cores reject writes to the bucket meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_deleting: bool,
    /// The latest change of `pgs`; `None` if the bucket was never resharded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reshard: Option<Reshard>,
    /// The state of the bucket's background services.
    #[serde(default, skip_serializing_if = "BucketServices::is_default")]
    pub services: BucketServices,
}

impl BucketRecord {
    /// The bucket's unique id. A bucket that is recreated under the same name gets a new id.
    #[must_use]
    pub fn bucket_id(&self) -> BucketId {
        BucketId(self.id)
    }

    /// Number of bytes in the bucket's configurations.
    fn config_bytes(&self) -> usize {
        let authors = self.services.authors.values().map(stria_accounts::Author::memory_bytes);
        let history = self.services.history.as_ref().map(|history| history.config_bytes());
        self.configs.iter().map(|(name, text)| name.len() + text.len()).chain(authors).chain(history).sum()
    }
}

/// Serializes a [`BucketId`] as a plain number.
#[derive(Serialize, Deserialize)]
#[serde(remote = "BucketId")]
struct BucketIdDef(u64);

/// A change to the metadata. Timestamps and generated ids are part of the command, so that applying
/// it is deterministic. Secrets in it are encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "commands are rare and short-lived")]
pub enum Command {
    /// Creates a bucket.
    CreateBucket {
        /// Name of the bucket, already validated.
        name: String,
        /// Canonical id of the owning account.
        owner: String,
        /// The LocationConstraint of the bucket; empty is us-east-1.
        region: String,
        /// Number of PGs over which the bucket spreads.
        pgs: u16,
        /// The bucket's initial configurations.
        configs: BTreeMap<String, String>,
        /// Id of the IAM user that creates the bucket; `None` if the caller is not an IAM user.
        creator: Option<String>,
        /// The current time, in milliseconds since 1970.
        now_ms: u64,
    },
    /// Starts deleting a bucket. Cores reject further writes, so that it can be checked for
    /// emptiness.
    BeginDeletion {
        /// Name of the bucket.
        name: String,
        /// The id of the bucket for which the request was authorized.
        #[serde(with = "BucketIdDef")]
        id: BucketId,
    },
    /// Completes or aborts the deletion of a bucket.
    EndDeletion {
        /// Name of the bucket.
        name: String,
        /// The id of the bucket whose deletion was started.
        #[serde(with = "BucketIdDef")]
        id: BucketId,
        /// `true` deletes the bucket, because it was empty on every shard. `false` reopens it for
        /// writes.
        is_empty: bool,
    },
    /// Sets or removes a configuration of a bucket.
    SetConfig {
        /// The bucket's name.
        bucket: String,
        /// The id of the bucket for which the request was authorized.
        #[serde(with = "BucketIdDef")]
        id: BucketId,
        /// Name of the configuration: its kind, or kind and id (`inventory/weekly`).
        config: String,
        /// The new content of the configuration; `None` removes the configuration.
        value: Option<String>,
        /// The [`Bucket::config_hash`] from which `value` was derived, if any. The command fails
        /// with [`MetaError::ConfigChanged`] unless that is still current.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<u64>,
        /// The caller, if the configuration causes background work.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        author: Option<Box<stria_accounts::Author>>,
    },
    /// Sets or removes a bucket's quota.
    SetQuota {
        /// The bucket's name.
        bucket: String,
        /// The id of the bucket for which the request was authorized.
        #[serde(with = "BucketIdDef")]
        id: BucketId,
        /// The limit; `None` removes it.
        quota: Option<Quota>,
    },
    /// Makes sure that no new bucket gets an id up to `last`, because rows with that id exist. This
    /// is needed only when the metadata is older than the volumes, as after a partial restore.
    SkipBucketIds {
        /// The highest id that is in use.
        #[serde(with = "BucketIdDef")]
        last: BucketId,
    },
    /// Changes an account: its users, groups, policies or access keys.
    Account(Box<stria_accounts::Command>),
    /// Changes the cluster map.
    Cluster(stria_placement::MapChange),
    /// Changes a client lock.
    Lock {
        /// Name of the lock, prefixed with the id of its account.
        name: String,
        /// The change.
        change: stria_locks::LockChange,
    },
    /// Takes a step in resharding a bucket.
    Reshard {
        /// The bucket's name.
        bucket: String,
        /// The bucket's id.
        #[serde(with = "BucketIdDef")]
        id: BucketId,
        /// The step.
        change: ReshardChange,
    },
    /// Changes a remote, a change feed or the sites.
    Service(Box<ServiceChange>),
}

/// All buckets by name. A change copies only the path to one entry, however many buckets exist.
pub type Buckets = SharedMap<String, Arc<Bucket>>;

/// The usage of one owner's buckets, counted against the account's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnerUsage {
    pub(crate) buckets: usize,
    pub(crate) config_bytes: usize,
}

/// The state of the control plane at one epoch. Immutable; shared by all cores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshot {
    /// Version of the state. Every successful command increments it.
    pub epoch: u64,
    /// The id for the next bucket. It only increases, so ids are never reused.
    pub next_bucket_id: u64,
    /// All buckets by their names.
    pub buckets: Buckets,
    /// The index behind [`Self::buckets_with`].
    pub index: BucketIndex,
    /// The usage of each canonical id that owns buckets.
    pub usage: SharedMap<String, OwnerUsage>,
    /// The size of the bucket configurations of all owners.
    pub config_bytes: usize,
    /// The canonical id of each bucket's owner.
    pub owners: SharedMap<BucketId, Arc<str>>,
    /// The write state (open, deleting or deleted) and versioning mode of each bucket id.
    pub states: Arc<BucketStates>,
    /// All accounts with their users, policies and access keys.
    pub accounts: Arc<Accounts>,
    /// All quotas and the buckets to which they apply. The `Arc` is replaced only when they change.
    pub quotas: Arc<Quotas>,
    /// The ARNs of the quotas of users and accounts.
    pub holder_quotas: HolderQuotas,
    /// The cluster map; empty on a standalone server. The `Arc` is replaced only when it changes.
    pub cluster: Arc<ClusterMap>,
    /// The client locks. The `Arc` is replaced only when one of them changes.
    pub locks: Arc<Locks>,
    /// The remotes and sites. The `Arc` is replaced only when they change.
    pub services: Arc<Services>,
    /// The snapshot ids, the snapshots of backups, and the default undelete window.
    pub history: Arc<StoreHistory>,
    /// The outbox rules that follow from the buckets and `services`.
    pub outbox: Arc<OutboxRules>,
    /// The size and the recent changes of the state that sites share.
    pub shared_journal: Arc<SharedJournal>,
}

impl Snapshot {
    /// Applies `command` and returns the resulting state.
    ///
    /// # Errors
    /// If the command is rejected.
    pub fn apply(&self, command: &Command, compile: Compile) -> Result<Self, MetaError> {
        let is_shared = self.is_shared(command);
        if is_shared {
            self.check_is_primary_site()?;
        }
        let mut next = self.apply_locally(command, compile)?;
        if is_shared {
            crate::services::shared_size::check_shared_size(self, command, &next)?;
            next.count_shared_change();
        }
        next.shared_journal = SharedJournal::of(&next);
        Ok(next)
    }

    /// Like [`Self::apply`], even for a command that only the primary site may apply. Another site
    /// uses this to reproduce the primary's rejection.
    ///
    /// # Errors
    /// If the command is rejected.
    pub fn apply_locally(&self, command: &Command, compile: Compile) -> Result<Self, MetaError> {
        command.validate()?;
        crate::services::check_not_restoring(self, command)?;
        crate::hold::check_not_held(self, command)?;
        let mut next = self.clone();
        next.epoch += 1;
        match command {
            Command::Account(command) => {
                self.check_account_owns_no_buckets(command)?;
                next.accounts = Arc::new(self.accounts.apply(command).map_err(MetaError::Account)?);
                next.remove_remotes_of_deleted_account(self, command);
            }
            Command::CreateBucket { name, owner, region, pgs, configs, creator, now_ms } => {
                let record = BucketRecord {
                    format: BUCKET_FORMAT,
                    is_deleting: false,
                    reshard: None,
                    services: BucketServices::default(),
                    name: name.clone(),
                    id: self.next_bucket_id,
                    created_ms: *now_ms,
                    owner: owner.clone(),
                    region: region.clone(),
                    pgs: *pgs,
                    configs: configs.clone(),
                    creator: creator.clone(),
                    quota: None,
                };
                next.create_bucket(self.with_site_defaults(record), compile)?;
                crate::services::check_name_is_not_reserved(self, name)?;
            }
            Command::SkipBucketIds { last } => {
                next.next_bucket_id = self.next_bucket_id.max(id_after(*last)?)
            }
            Command::Cluster(change) => {
                change_map(&mut next, change)?;
                if command.may_lose_writes() {
                    crate::services::freeze_ledgers(&mut next);
                    history::mark_snapshots_damaged(&mut next);
                    restart_reshardings(&mut next);
                }
            }
            Command::Lock { name, change } => {
                next.locks = Arc::new(self.locks.apply(name, change, next.epoch).map_err(MetaError::Lock)?);
            }
            Command::BeginDeletion { name, id } => next.begin_deletion(name, *id)?,
            Command::EndDeletion { name, id, is_empty } => next.end_deletion(name, *id, *is_empty)?,
            Command::Reshard { bucket, id, change } => next.reshard(bucket, *id, *change)?,
            Command::Service(change) => next.change_services(change, compile)?,
            Command::SetQuota { bucket, id, quota } => {
                let existing = self.bucket(bucket, *id)?;
                next.put_bucket(
                    existing.with_record(BucketRecord { quota: *quota, ..existing.record.clone() }),
                );
            }
            Command::SetConfig { bucket, id, config, value, expected, author } => {
                let current = self.bucket(bucket, *id)?;
                if expected.is_some_and(|expected| expected != current.config_hash(config)) {
                    return Err(MetaError::ConfigChanged);
                }
                next.set_config((bucket, *id), (config, value), author.as_deref(), compile)?;
            }
        }
        quotas::update(self, &mut next);
        Ok(next)
    }

    /// Adds a bucket whose record has the next id.
    pub(crate) fn create_bucket(&mut self, record: BucketRecord, compile: Compile) -> Result<(), MetaError> {
        if let Some(bucket) = self.buckets.get(&record.name) {
            return Err(MetaError::BucketExists { owner: bucket.owner.clone() });
        }
        if self.usage_of(&record.owner).buckets >= BUCKETS_MAX {
            return Err(MetaError::TooManyBuckets);
        }
        self.check_config_limits(&record)?;
        self.next_bucket_id = id_after(record.bucket_id())?;
        self.put_bucket(history::with_default_window(self, Bucket::new(record, compile)));
        Ok(())
    }

    fn reshard(&mut self, name: &str, id: BucketId, change: ReshardChange) -> Result<(), MetaError> {
        let known = self.bucket(name, id)?;
        if known.is_deleting {
            return Err(MetaError::BeingDeleted);
        }
        if known.services.ledger.is_some() {
            return Err(MetaError::Reshard("a ledger has exactly one placement group"));
        }
        // Queues and cursors belong to the PGs in which the keys were written.
        if self.outbox.contains_key(&id) && !self.states.sharding(id).is_some_and(Sharding::is_changing) {
            return Err(MetaError::Reshard("the bucket has notifications, replication or a change feed"));
        }
        let mut sharding = Sharding { pgs: known.pgs, reshard: known.reshard.clone().unwrap_or_default() };
        sharding.apply(change, self.cluster.pgs.len() as u16).map_err(MetaError::Reshard)?;
        let (pgs, reshard) = (sharding.pgs, Some(sharding.reshard));
        let known = history::without_pending_snapshot(known);
        self.put_bucket(known.with_record(BucketRecord { pgs, reshard, ..known.record.clone() }));
        Ok(())
    }

    /// Sets a configuration of a bucket, or removes it.
    fn set_config(
        &mut self,
        (bucket, id): (&str, BucketId),
        (config, value): (&str, &Option<String>),
        author: Option<&stria_accounts::Author>,
        compile: Compile,
    ) -> Result<(), MetaError> {
        let existing = self.bucket(bucket, id)?.clone();
        let mut record = existing.record.clone();
        match value {
            Some(value) => record.configs.insert(config.into(), value.clone()),
            None => record.configs.remove(config),
        };
        match author.filter(|_| value.is_some()) {
            Some(author) => record.services.authors.insert(config.into(), author.clone()),
            None => record.services.authors.remove(config),
        };
        value.as_ref().map_or(Ok(()), |_| self.check_config_limits(&record))?;
        let mut settings = existing.settings.clone();
        compile(&mut settings, bucket, config, value.as_deref());
        if let Some(conflict) = existing.settings.conflict_with(&settings) {
            return Err(MetaError::Conflict(conflict));
        }
        if record.services.is_replicated_between_sites() && settings.versioning != Versioning::Enabled {
            return Err(MetaError::Conflict(Conflict::ReplicationWithVersionsSuspended));
        }
        self.note_config_change(&mut record.services, &settings, config);
        self.put_bucket(Bucket { record, settings });
        Ok(())
    }

    /// Refuses to remove an account that still owns buckets.
    fn check_account_owns_no_buckets(&self, command: &stria_accounts::Command) -> Result<(), MetaError> {
        let gone =
            self.accounts.account(&command.account).filter(|_| command.change == Change::DeleteAccount);
        let owner = gone.map(|account| BucketProperty::Owner(account.record.canonical_id.as_str().into()));
        match owner.and_then(|owner| self.buckets_with(owner, "").next()) {
            None => Ok(()),
            Some(bucket) => {
                let text = format!("The account still owns buckets, such as {}.", bucket.name);
                Err(MetaError::Account(AccountError::InUse(text)))
            }
        }
    }

    pub(crate) fn bucket(&self, name: &str, id: BucketId) -> Result<&Arc<Bucket>, MetaError> {
        let existing = self.buckets.get(name).filter(|existing| existing.bucket_id() == id);
        existing.ok_or(MetaError::NoSuchBucket)
    }

    pub(crate) fn usage_of(&self, owner: &str) -> OwnerUsage {
        self.usage.get(owner).copied().unwrap_or_default()
    }

    /// Adds or replaces a bucket, and updates all derived state except the quotas.
    pub(crate) fn put_bucket(&mut self, bucket: Bucket) {
        let replaced = self.buckets.get(&bucket.name).cloned();
        self.index.update(&bucket.name, replaced.as_deref(), Some(&bucket));
        if let Some(replaced) = &replaced {
            release_from_owner(self, replaced);
        }
        let mut usage = self.usage_of(&bucket.owner);
        usage.buckets += 1;
        usage.config_bytes += bucket.config_bytes();
        self.config_bytes += bucket.config_bytes();
        self.usage.insert(bucket.owner.clone(), usage);
        self.owners.insert(bucket.bucket_id(), bucket.owner.as_str().into());
        let (id, versioning) = (bucket.bucket_id(), bucket.settings.versioning);
        let state = if bucket.is_deleting { BucketState::Deleting } else { BucketState::Open };
        if (self.states.of(id), self.states.versioning(id)) != (state, versioning) {
            let states = Arc::make_mut(&mut self.states);
            states.set(id, state);
            states.set_versioning(id, versioning);
        }
        if let Some(reshard) = bucket.reshard.clone() {
            Arc::make_mut(&mut self.states).set_sharding(id, Sharding { pgs: bucket.pgs, reshard });
        }
        if let Some(ledger) = &bucket.services.ledger {
            Arc::make_mut(&mut self.states).set_ledger(id, ledger.rules());
        }
        if replaced.and_then(|it| it.services.history.clone()) != bucket.services.history {
            Arc::make_mut(&mut self.states).history.set_bucket(id, bucket.history().retention());
        }
        self.compile_outbox_rules(&bucket);
        self.buckets.insert(bucket.name.clone(), Arc::new(bucket));
    }

    /// Removes a bucket, if it exists, without a tombstone.
    pub(crate) fn remove_bucket(&mut self, name: &str) {
        let Some(bucket) = self.buckets.remove(name) else { return };
        self.index.update(name, Some(&bucket), None);
        release_from_owner(self, &bucket);
    }

    /// Checks the record's configurations against the limits of the bucket and of its account.
    pub(crate) fn check_config_limits(&self, record: &BucketRecord) -> Result<(), MetaError> {
        let bytes = record.config_bytes();
        let replaced = self.buckets.get(&record.name).map_or(0, |bucket| bucket.config_bytes());
        let all_bytes = self.usage_of(&record.owner).config_bytes - replaced + bytes;
        let is_within_limits = record.configs.len() <= CONFIGS_MAX
            && bytes <= BUCKET_CONFIG_BYTES_MAX
            && all_bytes <= ACCOUNT_CONFIG_BYTES_MAX;
        if is_within_limits { Ok(()) } else { Err(MetaError::TooManyConfigs) }
    }
}

/// Stops counting a bucket that is replaced or removed towards its owner's limits.
fn release_from_owner(state: &mut Snapshot, bucket: &Bucket) {
    state.owners.remove(&bucket.bucket_id());
    let mut usage = state.usage_of(&bucket.owner);
    usage.buckets -= 1;
    usage.config_bytes -= bucket.config_bytes();
    state.config_bytes -= bucket.config_bytes();
    match usage.buckets {
        0 => state.usage.remove(&bucket.owner),
        _ => state.usage.insert(bucket.owner.clone(), usage),
    };
}

/// Begins the copying phase of each resharding again. The new PGs may have lost rows that are
/// reported as copied, and the cleaning would then delete the only ones.
fn restart_reshardings(state: &mut Snapshot) {
    let is_copying = |reshard: &&Reshard| reshard.phase == ReshardPhase::Copying;
    for bucket in state.buckets.clone().values() {
        let Some(old) = bucket.reshard.as_ref().filter(is_copying) else { continue };
        let pending = (0..bucket.pgs).collect();
        let reshard = Some(Reshard { attempt: old.attempt + 1, pending, ..old.clone() });
        state.put_bucket(bucket.with_record(BucketRecord { reshard, ..bucket.record.clone() }));
    }
}

fn change_map(state: &mut Snapshot, change: &MapChange) -> Result<(), MetaError> {
    let mut map = state.cluster.apply(change).map_err(MetaError::Cluster)?;
    match change {
        MapChange::MarkHistory(process) => map.history.mark(process.0, state.epoch),
        // Epochs are also the ids of remotes and change feeds, which rows may name, and the
        // fencing tokens of locks. The forgotten ones must not be given out again.
        MapChange::RecoverFromCopies(recovery) => state.epoch += EPOCH_GAP + recovery.id % EPOCH_GAP,
        _ => {}
    }
    if map != *state.cluster {
        state.cluster = Arc::new(map);
    }
    Ok(())
}

fn id_after(bucket: BucketId) -> Result<u64, MetaError> {
    bucket.0.checked_add(1).ok_or(MetaError::Invalid("no bucket id is left"))
}

// These functions are not generic, so that the large codec is generated only in this crate.
impl Command {
    /// Encodes the command as a JSON value.
    ///
    /// # Errors
    /// If a number is too large for a JSON value.
    pub fn to_json(&self) -> serde_json::Result<serde_json::Value> {
        serde_json::to_value(self)
    }

    /// Decodes the result of [`Self::to_json`].
    ///
    /// # Errors
    /// If `value` is not a command.
    pub fn from_json(value: &serde_json::Value) -> serde_json::Result<Self> {
        // Going through text reuses the decoder of the Raft log.
        serde_json::from_slice(&serde_json::to_vec(value)?)
    }
}

#[cfg(test)]
impl Command {
    /// Returns a `CreateBucket` command with arbitrary values for the remaining fields.
    pub(crate) fn create(name: &str, owner: &str) -> Self {
        Self::CreateBucket {
            name: name.into(),
            owner: owner.into(),
            region: "eu".into(),
            pgs: 4,
            configs: BTreeMap::new(),
            creator: Some("AIDA".into()),
            now_ms: 5,
        }
    }
}

#[cfg(test)]
mod scaling_tests;
#[cfg(test)]
mod site_tests;
#[cfg(test)]
mod tests;
