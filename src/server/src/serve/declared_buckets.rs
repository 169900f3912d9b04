//! Creates the buckets of the option `create-bucket` that do not exist. It never changes a bucket.
//!
//! Runs before the node's shards start, so a ready server has these buckets.

use std::time::Duration;

use stria_config::{BucketFeatures, Config};
use stria_gateway::{context::services::automatic_bucket_pgs, handlers::object::object_lock};
use stria_meta::{CLOSED_CONFIGS, Command, Consensus, ControlError, MetaError};
use stria_peer::clock;

use super::{ServeError, cluster::ControlPlane};

/// A cluster that cannot commit gets this many attempts. The node then starts without the buckets.
const ATTEMPTS: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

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
    for (name, features) in &config.declared_buckets {
        let snapshot = consensus.snapshots().borrow().clone();
        if snapshot.buckets.contains_key(name) {
            continue;
        }
        if snapshot.services.sites.is_some() {
            tracing::warn!(bucket = %name, "linked sites do not create declared buckets; use CreateBucket");
            continue;
        }
        let defaults = if config.buckets_closed { &CLOSED_CONFIGS[..] } else { &[] };
        let own = object_lock::CONFIGS.iter().filter(|(setting, _)| match features {
            BucketFeatures::Plain => false,
            BucketFeatures::Versioned => *setting == "versioning",
            BucketFeatures::Locked => true,
        });
        let command = Command::CreateBucket {
            name: name.clone(),
            owner: owner.to_owned(),
            region: config.region.clone(),
            pgs: config.bucket_pgs.unwrap_or(automatic_bucket_pgs(&snapshot, config.cores)).min(pg_count),
            configs: defaults
                .iter()
                .chain(own)
                .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
                .collect(),
            creator: None,
            now_ms: clock::now_ms(),
        };
        loop {
            match runtime.block_on(consensus.propose(command.clone())) {
                Ok(_) => tracing::info!(bucket = %name, "created a declared bucket"),
                // Another node was faster.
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
