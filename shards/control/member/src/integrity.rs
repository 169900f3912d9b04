//! Detects that this drive's metadata is corrupt, and replaces it with a copy from the other
//! drives.
//!
//! Checksums detect corruption on the disk. The digests in heartbeats also detect a state that has
//! diverged although its checksums are valid (see `stria_supervisor::integrity`). In both cases the
//! drive stops, and its metadata store is renamed. It then starts with an empty store, which Raft
//! fills using the recovery protocol in `stria_meta`. The drive's objects are not affected.
//! A raw drive cannot rename its store, and keeps it until other drives can replace it.
//!
//! A difference that no majority decides remains, and is reported in `/health` and the metrics.

use std::collections::BTreeSet;

use stria_placement::{ClusterMap, DriveId, DriveName, DriveState};
use stria_supervisor::{
    RaftFailure,
    integrity::{compare_digests, digests_conflict},
};

use crate::{DriveFailure, MemberHandle};

/// Compares metadata digests with the peers. Returns once this drive's metadata is found to be
/// corrupt.
pub(super) async fn monitor(cluster: &MemberHandle) -> DriveFailure {
    let status = cluster.raft.status();
    loop {
        cluster.connections.next_tick().await;
        let failure = status.borrow().failure.clone();
        match failure {
            Some(RaftFailure::Corrupt(reason)) => {
                return DriveFailure::MetadataCorrupt { reason, is_replaceable: false };
            }
            Some(RaftFailure::Replaceable(reason)) => {
                return DriveFailure::MetadataCorrupt { reason, is_replaceable: true };
            }
            _ => {}
        }
        // Every drive runs this at every tick, so the usual case builds no sets of peers.
        let own = cluster.raft.digests();
        let is_undisputed = cluster.connections.with_table(|table| {
            !table.peers.values().any(|peer| digests_conflict(own, peer.heartbeat.digests))
        });
        if is_undisputed && cluster.diverged_peers.borrow().is_empty() {
            continue;
        }
        let raft = cluster.raft_status();
        let digests = cluster
            .connections
            .with_table(|table| table.peers.iter().map(|(id, peer)| (*id, peer.heartbeat.digests)).collect());
        let comparison = compare_digests(own, &digests, &raft.voters);
        if comparison.is_outvoted {
            let reason = "its digest differs from that of a majority of the drives".to_owned();
            return DriveFailure::MetadataCorrupt { reason, is_replaceable: true };
        }
        let before = cluster.diverged_peers.borrow().clone();
        let mut diverged = comparison.diverged(&before);
        diverged.retain(|id| {
            cluster.state().cluster.drives.get(id).is_some_and(|drive| drive.state != DriveState::Removed)
        });
        if diverged != before {
            log_divergence(&cluster.state().cluster, &diverged, &raft.voters);
            cluster.diverged_peers.send_replace(diverged);
        }
    }
}

fn log_divergence(map: &ClusterMap, diverged: &BTreeSet<DriveId>, voters: &BTreeSet<DriveId>) {
    let drives = Vec::from_iter(diverged.iter().map(|id| DriveName::of(map, *id).describe(*id)));
    if diverged.is_empty() {
        tracing::info!("all peers have the same metadata again");
    } else if 2 * voters.difference(diverged).count() > voters.len() {
        tracing::warn!(
            ?drives,
            "peers have different metadata; a drive that a majority outvotes recovers it"
        );
    } else {
        tracing::error!(
            ?drives,
            "peers have different metadata, and no majority can repair it; see \"Corrupt metadata\" in docs/how-to/recover-from-failures.md"
        );
    }
}
