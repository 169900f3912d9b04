//! The state machine of the control plane: commands in, a new immutable snapshot or a refusal out.

use std::{collections::BTreeMap, ops::Deref, sync::Arc};

use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};
use stria_accounts::{Accounts, Change, Quota, Refusal};
use stria_base::{
    BucketId, BucketState, BucketStates, ErrorClass, Quotas,
    limits::{ACCOUNT_CONFIG_BYTES_MAX, BUCKET_CONFIG_BYTES_MAX, BUCKETS_MAX},
};
use stria_bucket::{BucketView, Settings, settings::Conflict};
use stria_locks::Locks;
use stria_placement::ClusterMap;

use crate::quotas;

/// The format version of stored bucket records.
pub const BUCKET_FORMAT: u16 = 3;
/// The first format whose buckets name their ownership and public access block themselves.
pub const BUCKET_FORMAT_WITH_ACLS: u16 = 3;
/// Configurations that turn off access control lists and public access. Buckets of earlier formats behaved as if they
/// had them, and S3 gives them to new buckets today.
pub const CLOSED_CONFIGS: [(&str, &str); 2] = [
    ("ownershipControls", "<Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule>"),
    (
        "publicAccessBlock",
        "<BlockPublicAcls>true</BlockPublicAcls><IgnorePublicAcls>true</IgnorePublicAcls><BlockPublicPolicy>true</BlockPublicPolicy><RestrictPublicBuckets>true</RestrictPublicBuckets>",
    ),
];
/// The largest number of configurations that a bucket may have, of all kinds together.
pub const CONFIGS_MAX: usize = 1_000;

/// Compiles one configuration into the settings of a bucket, given the names of the bucket and of the configuration, and its text:
/// `None` when the bucket does not have it. The function is passed in, because this crate reads no documents.
pub type Compile = fn(&mut Settings, &str, &str, Option<&str>);

/// A bucket as the cores see it: its record, and what its configurations mean.
#[derive(Clone, Debug, PartialEq)]
pub struct Bucket {
    record: Record,
    /// The settings that the configurations in the record mean, compiled when the record was stored or read.
    pub settings: Settings,
}

impl Bucket {
    /// Makes a bucket from its record, whose configurations it compiles.
    #[must_use]
    pub fn new(record: Record, compile: Compile) -> Self {
        let mut settings = Settings::default();
        for (config, text) in &record.configs {
            compile(&mut settings, &record.name, config, Some(text));
        }
        Self { record, settings }
    }

    /// The bucket as the access decision sees it.
    #[must_use]
    pub fn view(&self) -> BucketView<'_> {
        BucketView { name: &self.record.name, owner: &self.record.owner, settings: &self.settings }
    }

    /// Returns the bytes that count towards the account's quota on configurations. A compiled policy
    /// counts too, because it can be many times as large as its text.
    fn config_bytes(&self) -> usize {
        self.record.config_bytes() + self.settings.policy.as_ref().map_or(0, |policy| policy.memory_bytes())
    }

    /// The bucket with another record that has the same configurations.
    pub(crate) fn with(&self, record: Record) -> Self {
        Self { record: Record { format: BUCKET_FORMAT, ..record }, settings: self.settings.clone() }
    }

    /// The stored record of the bucket.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }
}

impl Deref for Bucket {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}

/// The stored record of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The format version of this record.
    pub format: u16,
    /// Name of the bucket.
    pub name: String,
    /// Id of the bucket's incarnation.
    pub id: u64,
    /// When the bucket was made, in milliseconds since 1970.
    pub created_ms: u64,
    /// Canonical id of the account that made the bucket. Records of the first stores have the account's access key instead.
    pub owner: String,
    /// The LocationConstraint with which the bucket was made; empty is us-east-1.
    pub region: String,
    /// Number of PGs over which the bucket spreads: a power of two.
    pub pgs: u16,
    /// Configurations by kind, or kind and id (`inventory/weekly`): the content of the document's root
    /// element, checked and escaped (`stria_s3::config`). Since format 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: BTreeMap<String, String>,
    /// Id of the user that made the bucket; `None` when none of an account's users did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maker: Option<String>,
    /// How much the bucket may have; `None` when that is not limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quota>,
    /// Whether the bucket is being deleted: no core takes writes to it until that has ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_deleting: bool,
}

impl Record {
    /// A stored record as this release sees it: configurations that earlier formats implied are added.
    #[must_use]
    pub fn upgraded(mut self) -> Self {
        if self.format < BUCKET_FORMAT_WITH_ACLS {
            for (name, stored) in CLOSED_CONFIGS {
                self.configs.entry(name.to_owned()).or_insert_with(|| stored.to_owned());
            }
        }
        self
    }

    /// Id of the bucket's incarnation.
    #[must_use]
    pub fn bucket_id(&self) -> BucketId {
        BucketId(self.id)
    }

    /// Number of bytes in the bucket's configurations.
    fn config_bytes(&self) -> usize {
        self.configs.iter().map(|(name, text)| name.len() + text.len()).sum()
    }
}

/// Writes the id of a bucket as a number.
#[derive(Serialize, Deserialize)]
#[serde(remote = "BucketId")]
struct PlainId(u64);

/// A change to the state of the control plane. Times and ids of users are in the command, so that every copy of the state makes
/// the same of it; secrets in it are sealed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Makes a bucket.
    CreateBucket {
        /// Name of the bucket, already validated.
        name: String,
        /// Canonical id of the account that makes the bucket.
        owner: String,
        /// The LocationConstraint of the bucket; empty is us-east-1.
        region: String,
        /// Number of PGs over which the bucket spreads.
        pgs: u16,
        /// The configurations with which the bucket begins.
        configs: BTreeMap<String, String>,
        /// Id of the user that makes the bucket; `None` when none of an account's users does.
        maker: Option<String>,
        /// The current time, in milliseconds since 1970.
        now_ms: u64,
    },
    /// Begins to delete a bucket: cores take no writes to it any more, so that it can be found out whether it is empty.
    BeginDeletion {
        /// Name of the bucket.
        name: String,
        /// The incarnation of the bucket for which the request was allowed.
        #[serde(with = "PlainId")]
        id: BucketId,
    },
    /// Ends the deletion of a bucket.
    EndDeletion {
        /// Name of the bucket.
        name: String,
        /// The incarnation of the bucket whose deletion began.
        #[serde(with = "PlainId")]
        id: BucketId,
        /// Whether the bucket was empty on every core, and is gone now; otherwise it takes writes again.
        is_gone: bool,
    },
    /// Sets or removes a configuration of a bucket.
    SetConfig {
        /// The bucket's name.
        bucket: String,
        /// The incarnation of the bucket for which the request was allowed.
        #[serde(with = "PlainId")]
        id: BucketId,
        /// Name of the configuration: its kind, or kind and id (`inventory/weekly`).
        config: String,
        /// The new content of the configuration; `None` removes the configuration.
        value: Option<String>,
    },
    /// Limits how much a bucket may have.
    SetQuota {
        /// The bucket's name.
        bucket: String,
        /// The incarnation of the bucket for which the request was allowed.
        #[serde(with = "PlainId")]
        id: BucketId,
        /// The limit; `None` removes it.
        quota: Option<Quota>,
    },
    /// Makes sure that no new bucket gets an id up to `last`, because rows with that id exist. This
    /// is needed only when the metadata is older than the volumes, as after a partial restore.
    SkipBucketIds {
        /// The highest id that is in use.
        #[serde(with = "PlainId")]
        last: BucketId,
    },
    /// Changes an account: its users, groups, policies or access keys.
    Account(Box<stria_accounts::Command>),
    /// Changes the map of the cluster.
    Cluster(stria_placement::MapChange),
    /// Changes a lock of clients.
    Lock {
        /// Name of the lock, with the account to which it belongs.
        name: String,
        /// The change.
        change: stria_locks::Change,
    },
}

/// Why a command to the control plane was refused. Nothing changed.
#[derive(Debug, PartialEq, Eq)]
pub enum MetaError {
    /// A bucket with this name exists.
    BucketExists {
        /// The owner of the existing bucket.
        owner: String,
    },
    /// There is no such bucket, or it is another incarnation by now.
    NoSuchBucket,
    /// The bucket is being deleted already.
    BeingDeleted,
    /// The bucket is not being deleted, so its deletion cannot end.
    NotBeingDeleted,
    /// The account has as many buckets as it may.
    TooManyBuckets,
    /// The limit on a bucket's configurations, or on those of its account, is reached: by number or by size.
    TooManyConfigs,
    /// Another setting of the bucket excludes the change.
    Conflict(Conflict),
    /// The accounts do not allow the change.
    Account(Refusal),
    /// The map of the cluster does not allow the change.
    Cluster(stria_placement::MapError),
    /// The locks of clients do not allow the change.
    Lock(stria_locks::Refused),
    /// The command cannot be stored or applied in any state; the text says why.
    Invalid(&'static str),
}

impl MetaError {
    /// The class of the refusal, which says what can be done about it.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        ErrorClass::Client
    }
}

impl std::fmt::Display for MetaError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::BucketExists { .. } => f.write_str("the bucket exists"),
            Self::NoSuchBucket => f.write_str("no such bucket"),
            Self::BeingDeleted => f.write_str("the bucket is being deleted"),
            Self::NotBeingDeleted => f.write_str("the bucket is not being deleted"),
            Self::TooManyConfigs => write!(
                f,
                "the configurations take too much room: a bucket may have {CONFIGS_MAX} in {BUCKET_CONFIG_BYTES_MAX} bytes"
            ),
            Self::TooManyBuckets => write!(f, "the account has {BUCKETS_MAX} buckets, which is the limit"),
            Self::Account(refusal) => refusal.fmt(f),
            Self::Cluster(refusal) => refusal.fmt(f),
            Self::Lock(refusal) => refusal.fmt(f),
            Self::Invalid(why) => f.write_str(why),
            Self::Conflict(conflict) => write!(f, "other settings of the bucket exclude it: {conflict:?}"),
        }
    }
}

impl std::error::Error for MetaError {}

/// All buckets by name. A change copies only the path to one entry, however many buckets exist.
pub type Buckets = RedBlackTreeMapSync<String, Arc<Bucket>>;

/// The usage of one owner's buckets, counted against the account's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnerUsage {
    buckets: usize,
    config_bytes: usize,
}

/// The state of the control plane at one epoch. Immutable; shared by all cores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshot {
    /// Number of the state; grows by one with every command that took effect.
    pub epoch: u64,
    /// The id that the next bucket gets. It never goes back, so ids are never reused.
    pub next_bucket_id: u64,
    /// All buckets by their names.
    pub buckets: Buckets,
    /// The usage of each canonical id that owns buckets.
    pub usage: RedBlackTreeMapSync<String, OwnerUsage>,
    /// Which buckets take writes, keep versions, or were deleted.
    pub states: Arc<BucketStates>,
    /// All accounts with their users, policies and access keys.
    pub accounts: Arc<Accounts>,
    /// All quotas, and for which buckets they hold. The same as in the snapshot before unless one of them changed.
    pub quotas: Arc<Quotas>,
    /// The map of the cluster, empty without one. The same as in the snapshot before unless it changed.
    pub cluster: Arc<ClusterMap>,
    /// The locks of clients. The same as in the snapshot before unless one of them changed.
    pub locks: Arc<Locks>,
}

impl Snapshot {
    /// The state after `command` took effect.
    ///
    /// # Errors
    /// Why the command was refused; the state is unchanged then.
    pub fn apply(&self, command: &Command, compile: Compile) -> Result<Self, MetaError> {
        command.validate()?;
        let mut next = self.clone();
        next.epoch += 1;
        match command {
            Command::Account(command) => {
                self.check_owns_nothing(command)?;
                next.accounts = Arc::new(self.accounts.apply(command).map_err(MetaError::Account)?);
                next.compile_quotas();
            }
            Command::CreateBucket { name, owner, region, pgs, configs, maker, now_ms } => {
                if let Some(bucket) = self.buckets.get(name) {
                    return Err(MetaError::BucketExists { owner: bucket.owner.clone() });
                }
                if self.usage_of(owner).buckets >= BUCKETS_MAX {
                    return Err(MetaError::TooManyBuckets);
                }
                let record = Record {
                    format: BUCKET_FORMAT,
                    is_deleting: false,
                    name: name.clone(),
                    id: self.next_bucket_id,
                    created_ms: *now_ms,
                    owner: owner.clone(),
                    region: region.clone(),
                    pgs: *pgs,
                    configs: configs.clone(),
                    maker: maker.clone(),
                    quota: None,
                };
                self.check_room(&record)?;
                next.next_bucket_id = id_after(record.bucket_id())?;
                next.put(Bucket::new(record, compile));
                // Without any quota the new bucket counts towards none, and the pass is saved.
                if !next.quotas.limits.is_empty() {
                    next.compile_quotas();
                }
            }
            Command::SkipBucketIds { last } => {
                next.next_bucket_id = self.next_bucket_id.max(id_after(*last)?)
            }
            Command::Cluster(change) => {
                let map = self.cluster.apply(change).map_err(MetaError::Cluster)?;
                if map != *self.cluster {
                    next.cluster = Arc::new(map);
                }
            }
            Command::Lock { name, change } => {
                next.locks = Arc::new(self.locks.apply(name, change, next.epoch).map_err(MetaError::Lock)?);
            }
            Command::BeginDeletion { name, id } => next.begin_deletion(name, *id)?,
            Command::EndDeletion { name, id, is_gone } => next.end_deletion(name, *id, *is_gone)?,
            Command::SetQuota { bucket, id, quota } => {
                let known = self.bucket(bucket, *id)?;
                next.put(known.with(Record { quota: *quota, ..known.record.clone() }));
                next.compile_quotas();
            }
            Command::SetConfig { bucket, id, config, value } => {
                next.set_config((bucket, *id), config, value, compile)?;
            }
        }
        Ok(next)
    }

    /// Sets a configuration of a bucket, or removes it.
    fn set_config(
        &mut self,
        (bucket, id): (&str, BucketId),
        config: &str,
        value: &Option<String>,
        compile: Compile,
    ) -> Result<(), MetaError> {
        let known = self.bucket(bucket, id)?.clone();
        let mut record = known.record.clone();
        record.format = BUCKET_FORMAT;
        match value {
            Some(value) => record.configs.insert(config.into(), value.clone()),
            None => record.configs.remove(config),
        };
        value.as_ref().map_or(Ok(()), |_| self.check_room(&record))?;
        let mut settings = known.settings.clone();
        compile(&mut settings, bucket, config, value.as_deref());
        if let Some(conflict) = known.settings.conflict_with(&settings) {
            return Err(MetaError::Conflict(conflict));
        }
        self.put(Bucket { record, settings });
        Ok(())
    }

    /// Refuses to remove an account that still owns buckets.
    fn check_owns_nothing(&self, command: &stria_accounts::Command) -> Result<(), MetaError> {
        let gone =
            self.accounts.account(&command.account).filter(|_| command.change == Change::DeleteAccount);
        let is_owned =
            |bucket: &&Arc<Bucket>| gone.is_some_and(|account| account.record.canonical_id == bucket.owner);
        match self.buckets.values().find(is_owned) {
            None => Ok(()),
            Some(bucket) => {
                let text = format!("The account still owns buckets, such as {}.", bucket.name);
                Err(MetaError::Account(Refusal::InUse(text)))
            }
        }
    }

    pub(crate) fn bucket(&self, name: &str, id: BucketId) -> Result<&Arc<Bucket>, MetaError> {
        let known = self.buckets.get(name).filter(|known| known.bucket_id() == id);
        known.ok_or(MetaError::NoSuchBucket)
    }

    fn usage_of(&self, owner: &str) -> OwnerUsage {
        self.usage.get(owner).copied().unwrap_or_default()
    }

    /// Adds or replaces a bucket, and updates what is derived from it except the quotas.
    pub(crate) fn put(&mut self, bucket: Bucket) {
        self.remove(&bucket.name);
        let mut usage = self.usage_of(&bucket.owner);
        usage.buckets += 1;
        usage.config_bytes += bucket.config_bytes();
        self.usage.insert_mut(bucket.owner.clone(), usage);
        let (id, versioning) = (bucket.bucket_id(), bucket.settings.versioning);
        let state = if bucket.is_deleting { BucketState::Deleting } else { BucketState::Open };
        if (self.states.of(id), self.states.versioning(id)) != (state, versioning) {
            let states = Arc::make_mut(&mut self.states);
            states.set(id, state);
            states.set_versioning(id, versioning);
        }
        self.buckets.insert_mut(bucket.name.clone(), Arc::new(bucket));
    }

    /// Removes a bucket, if it exists, without a tombstone.
    pub(crate) fn remove(&mut self, name: &str) {
        let Some(bucket) = self.buckets.get(name).cloned() else { return };
        self.buckets.remove_mut(name);
        let mut usage = self.usage_of(&bucket.owner);
        usage.buckets -= 1;
        usage.config_bytes -= bucket.config_bytes();
        match usage.buckets {
            0 => drop(self.usage.remove_mut(&bucket.owner)),
            _ => self.usage.insert_mut(bucket.owner.clone(), usage),
        }
    }

    /// Finds out which quotas hold for which buckets.
    pub(crate) fn compile_quotas(&mut self) {
        let quotas = quotas::compile(&self.buckets, &self.accounts);
        if quotas != *self.quotas {
            self.quotas = Arc::new(quotas);
        }
    }

    /// Whether the configurations of a record have room in its bucket and in its account.
    fn check_room(&self, record: &Record) -> Result<(), MetaError> {
        let bytes = record.config_bytes();
        let replaced = self.buckets.get(&record.name).map_or(0, |bucket| bucket.config_bytes());
        let all_bytes = self.usage_of(&record.owner).config_bytes - replaced + bytes;
        let has_room = record.configs.len() <= CONFIGS_MAX
            && bytes <= BUCKET_CONFIG_BYTES_MAX
            && all_bytes <= ACCOUNT_CONFIG_BYTES_MAX;
        if has_room { Ok(()) } else { Err(MetaError::TooManyConfigs) }
    }
}

fn id_after(bucket: BucketId) -> Result<u64, MetaError> {
    bucket.0.checked_add(1).ok_or(MetaError::Invalid("no bucket id is left"))
}

#[cfg(test)]
impl Command {
    /// Makes a bucket of the account `owner`; all else has some value.
    pub(crate) fn create(name: &str, owner: &str) -> Self {
        Self::CreateBucket {
            name: name.into(),
            owner: owner.into(),
            region: "eu".into(),
            pgs: 4,
            configs: BTreeMap::new(),
            maker: Some("AIDA".into()),
            now_ms: 5,
        }
    }
}

#[cfg(test)]
mod tests;
