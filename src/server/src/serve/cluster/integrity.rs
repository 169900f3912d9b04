//! Detects that this node's metadata is corrupt, and replaces it with a copy from the other nodes.
//!
//! Checksums detect corruption on the drive. The digests in heartbeats also detect a state that has
//! diverged although its checksums are valid (see `stria_supervisor::integrity`). In both cases the
//! node stops, and its metadata store is renamed. It then starts with an empty store, which Raft
//! fills using the recovery protocol in `stria_meta`. The node's objects are not affected.

use std::{collections::BTreeSet, fs, io, path::Path};

use stria_meta::DATA_FILE;
use stria_supervisor::{RaftFailure, integrity::compare_digests};

use crate::admin::cluster::ClusterHandle;

/// The name under which the last corrupt store is kept in the metadata directory.
const CORRUPT_FILE: &str = "data.mdb.corrupt";

/// Compares metadata digests with the peers. Returns a description of the problem once this node's
/// metadata is found to be corrupt.
pub(super) async fn monitor(cluster: &ClusterHandle) -> String {
    let mut reported = BTreeSet::new();
    loop {
        cluster.connections.next_tick().await;
        let raft = cluster.raft_status();
        if let Some(RaftFailure::Corrupt(reason)) = raft.failure {
            return reason;
        }
        let digests = cluster
            .connections
            .with_table(|table| table.peers.iter().map(|(id, peer)| (*id, peer.heartbeat.digests)).collect());
        let comparison = compare_digests(cluster.raft.digests(), &digests, &raft.voters);
        if comparison.is_outvoted {
            return "its digest differs from that of a majority of the nodes".to_owned();
        }
        for node in comparison.differing.into_iter().filter(|node| reported.insert(*node)) {
            tracing::warn!(%node, "a peer has different metadata; the node that disagrees with the majority will recover automatically");
        }
    }
}

/// Renames the corrupt store in the metadata directory, and logs the reason.
///
/// # Errors
/// If the file cannot be renamed.
pub fn set_aside(directory: &Path, reason: &str) -> io::Result<()> {
    let kept = directory.join(CORRUPT_FILE);
    tracing::error!(reason, kept = %kept.display(), "this node's metadata is corrupt; recovering it from the other nodes");
    fs::rename(directory.join(DATA_FILE), kept)?;
    fs::File::open(directory)?.sync_all()
}
