//! Detects that this node's metadata is corrupt, and replaces it with a copy from the other nodes.
//!
//! Checksums detect corruption on the drive. The digests in heartbeats also detect a state that has
//! diverged although its checksums are valid (see `stria_supervisor::integrity`). In both cases the
//! node renames its metadata store and re-executes itself. It then starts with an empty store,
//! which Raft fills using the recovery protocol in `stria_meta`. The node's objects are not
//! affected.

use std::{collections::BTreeSet, fs, io, os::unix::process::CommandExt, path::Path, time::Duration};

use stria_meta::DATA_FILE;
use stria_peer::clock;
use stria_supervisor::{RaftFailure, integrity::compare_digests};
use tokio::time::sleep;

use crate::admin::cluster::ClusterHandle;

/// Time between two checks of the wall clock and the metadata digests.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The name under which the last corrupt store is kept in the metadata directory.
const CORRUPT_FILE: &str = "data.mdb.corrupt";

/// Keeps the cluster time up to date and compares metadata digests with the peers. Returns a
/// description of the problem once this node's metadata is found to be corrupt.
pub(super) async fn monitor(cluster: &ClusterHandle) -> String {
    let (mut had_wrong_clock, mut reported) = (false, BTreeSet::new());
    loop {
        sleep(CHECK_INTERVAL).await;
        let (raft, peers) = (cluster.raft_status(), cluster.connections.table().peers);
        if let Some(RaftFailure::Corrupt(reason)) = raft.failure {
            return reason;
        }
        clock::update(cluster.node, &peers, &raft.voters, &cluster.state().cluster);
        if had_wrong_clock != clock::is_wrong() {
            had_wrong_clock = !had_wrong_clock;
            log_clock(had_wrong_clock, clock::skew_ms(cluster.node, &peers)[&cluster.node]);
        }
        let digests = peers.iter().map(|(id, peer)| (*id, peer.heartbeat.digests)).collect();
        let comparison = compare_digests(cluster.raft.digests(), &digests, &raft.voters);
        if comparison.is_outvoted {
            return "its digest differs from that of a majority of the nodes".to_owned();
        }
        for node in comparison.differing.into_iter().filter(|node| reported.insert(*node)) {
            tracing::warn!(%node, "a peer has different metadata; the node that disagrees with the majority will recover automatically");
        }
    }
}

fn log_clock(is_wrong: bool, skew_ms: i64) {
    if is_wrong {
        tracing::error!(
            ahead_seconds = skew_ms / 1_000,
            "this machine's clock is wrong; the node uses the time of the majority and fails its health check until the clock is set"
        );
    } else {
        tracing::info!("this machine's clock agrees with the cluster again");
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

/// Renames the store and re-executes this process. Returns only if that fails. For the volumes this
/// is equivalent to a crash, which loses no acknowledged write.
pub(super) fn restart_to_recover(directory: &Path, reason: &str) -> io::Error {
    if let Err(error) = set_aside(directory, reason) {
        return error;
    }
    crate::serve::own_command().exec()
}
