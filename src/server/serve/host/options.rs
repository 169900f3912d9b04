//! Warns of options that a running cluster does not follow.

use stria_base::consistency::WriteConsistency;
use stria_config::{ClusterConfig, Config};
use stria_placement::ClusterMap;

/// Logs each option of this host that has no effect in the cluster of `map`.
pub(super) fn warn_of_unused(config: &Config, cluster: &ClusterConfig, map: &ClusterMap) {
    if let Some(wanted) = cluster.replicas.filter(|wanted| usize::from(*wanted) != map.replicas()) {
        tracing::warn!(
            replicas = map.replicas(),
            "--replicas and REPLICATION_FACTOR apply only when a cluster is created; run `stria cluster set replicas {wanted}`"
        );
    }
    if cluster.is_pair && !map.is_pair() {
        tracing::warn!(
            "the options ask for a pair, but the cluster is none; run `stria cluster set pair on` once two hosts have all replicas"
        );
    }
    let is_weak = matches!(cluster.consistency.write, WriteConsistency::Local | WriteConsistency::Replicated);
    if map.is_pair() && is_weak {
        tracing::warn!("the weak default write level has no effect: every write of a pair needs both hosts");
    }
    if cluster.bootstraps && !cluster.is_pair && config.drives.is_data_directory && map.hosts().len() > 1 {
        tracing::warn!(
            "remove --bootstrap now that the cluster exists: if this host loses its data directory while the others are down, it creates a second cluster"
        );
    }
}
