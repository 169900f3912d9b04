//! Translates the server's options into those of the store.

use stria_datadir::volumes::StoreOptions;
use stria_drive::FlushChoice;
use stria_store::{FlushMethod, SyncPolicy};

use crate::Config;

impl Config {
    /// Returns the options of the store of one of a drive's `shards` shards, whose index may use
    /// `index_bytes_max` of memory.
    #[must_use]
    pub fn store_options(&self, shards: u16, index_bytes_max: u64) -> StoreOptions {
        let flush = match self.flush_method {
            crate::FlushMethod::Fdatasync => FlushChoice::Fixed(FlushMethod::Flush),
            crate::FlushMethod::Dsync => FlushChoice::Fixed(FlushMethod::Durable),
            crate::FlushMethod::Auto => FlushChoice::Fastest,
        };
        let sync = match self.sync {
            crate::Sync::Always => SyncPolicy::Always,
            crate::Sync::Threshold { bytes } => SyncPolicy::Threshold { bytes },
            crate::Sync::Periodic { ms } => SyncPolicy::Periodic { ms },
            crate::Sync::None => SyncPolicy::None,
        };
        StoreOptions {
            shards,
            flush,
            sync,
            maintenance_share_percent: self.maintenance_share,
            index_bytes_max,
            // A drive of a cluster must join it first, which needs a fully loaded store.
            allow_early_reads: self.cluster.is_none(),
        }
    }
}
