//! Creates the declared buckets that do not exist. It never changes a bucket.
//!
//! Runs before the drive's shards start, so no client finds such a bucket without its encryption.

use std::time::Duration;

use stria_config::{BucketFeature, Config, public_policy};
use stria_gateway::{context::services::automatic_bucket_pgs, handlers::object::object_lock};
use stria_meta::{
    CLOSED_CONFIGS, Command, Consensus, ControlError, MetaError, Snapshot, bucket_ids,
    services::HistoryChange,
};
use stria_peer::clock;
use stria_s3::config::settings::POLICY;

use super::{ServeError, cluster::ControlPlane};

/// A cluster that cannot commit gets this many attempts. The drive then starts without the buckets.
const ATTEMPTS: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

const SSE_S3: &str = "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule>";

/// Returns the configurations that give `bucket` its `features`, by name and in their stored form.
fn settings_of(bucket: &str, features: &[BucketFeature]) -> Vec<(&'static str, String)> {
    let has = |feature| features.contains(&feature);
    let mut settings: Vec<_> = object_lock::CONFIGS
        .into_iter()
        .filter(|(name, _)| {
            has(BucketFeature::Locked) || (has(BucketFeature::Versioned) && *name == "versioning")
        })
        .map(|(name, text)| (name, text.to_owned()))
        .collect();
    if has(BucketFeature::Encrypted) {
        settings.push(("encryption", SSE_S3.to_owned()));
    }
    settings.extend(public_policy(bucket, features).map(|policy| (POLICY, policy)));
    settings
}

/// Returns the `declared` settings, preceded by those that every new bucket gets.
fn with_defaults(
    config: &Config,
    declared: Vec<(&'static str, String)>,
) -> impl Iterator<Item = (String, String)> {
    let is_public = declared.iter().any(|(setting, _)| *setting == POLICY);
    let defaults = CLOSED_CONFIGS
        .into_iter()
        .filter(move |(setting, _)| config.buckets_closed && !(is_public && *setting == "publicAccessBlock"))
        .map(|(setting, text)| (setting, text.to_owned()));
    defaults.chain(declared).map(|(setting, text)| (setting.to_owned(), text))
}

/// Returns the declared window of new buckets, unless it is stored. The declarations are applied
/// only once the server runs, which is too late for the buckets of this module.
fn unapplied_default_window_ms(config: &Config, snapshot: &Snapshot) -> Option<u64> {
    let window_ms = config.setup.default_window_s?.saturating_mul(1000);
    (window_ms != snapshot.history.default_window_ms).then_some(window_ms)
}

/// Creates the missing buckets for the canonical id `owner`, in a store with `pg_count` PGs.
pub(super) fn create(
    config: &Config,
    consensus: &ControlPlane,
    owner: &str,
    pg_count: u16,
) -> Result<(), ServeError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().map_err(ServeError::Reactor)?;
    let mut attempts = 0;
    // The volumes have not been compared with the metadata yet, which may be an old copy.
    let mut needs_gap = stria_datadir::has_store(&config.data);
    let of_tables = config.setup.bucket.iter().map(|bucket| (bucket.name.clone(), bucket.features()));
    for (name, features) in &Vec::from_iter(of_tables.chain(config.declared_buckets.clone())) {
        // A table is applied in full once the server runs.
        let is_table = config.setup.bucket.iter().any(|bucket| bucket.name == *name);
        let snapshot = consensus.snapshots().borrow().clone();
        let declared = settings_of(name, features);
        if is_table && (snapshot.buckets.contains_key(name) || snapshot.services.sites.is_some()) {
            continue;
        }
        if let Some(bucket) = snapshot.buckets.get(name) {
            for (setting, _) in declared.iter().filter(|(setting, _)| !bucket.configs.contains_key(*setting))
            {
                tracing::warn!(bucket = %name, setting, "an existing bucket lacks a declared setting; set it through S3");
            }
            continue;
        }
        if snapshot.services.sites.is_some() {
            tracing::warn!(bucket = %name, "linked sites do not create declared buckets; use CreateBucket");
            continue;
        }
        let command = Command::CreateBucket {
            name: name.clone(),
            owner: owner.to_owned(),
            region: config.region.clone(),
            pgs: config.bucket_pgs.unwrap_or(automatic_bucket_pgs(&snapshot)).min(pg_count),
            configs: with_defaults(config, declared).collect(),
            creator: None,
            now_ms: clock::now_ms(),
        };
        let window_ms = unapplied_default_window_ms(config, &snapshot);
        loop {
            let create = async {
                if let Some(window_ms) = window_ms {
                    consensus.propose(HistoryChange::SetDefaultWindow(window_ms).into()).await?;
                }
                if needs_gap {
                    let last = bucket_ids::end_of_gap(&snapshot, stria_datadir::random_uuid() as u64);
                    consensus.propose(Command::SkipBucketIds { last }).await?;
                    needs_gap = false;
                }
                consensus.propose(command.clone()).await
            };
            match runtime.block_on(create) {
                Ok(_) => tracing::info!(bucket = %name, "created a declared bucket"),
                // Another drive was faster.
                Err(ControlError::Refused(MetaError::BucketExists { .. })) => {}
                Err(ControlError::Unavailable | ControlError::OutcomeUnknown) if attempts < ATTEMPTS => {
                    attempts += 1;
                    std::thread::sleep(RETRY_INTERVAL);
                    continue;
                }
                Err(error) => tracing::error!(bucket = %name, %error, "cannot create a declared bucket"),
            }
            break;
        }
    }
    Ok(())
}
