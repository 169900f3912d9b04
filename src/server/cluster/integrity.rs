//! Detects that this node's metadata is corrupt, and replaces it with that of the other nodes.
//!
//! Checksums find corruption on the drive. The digests in heartbeats also find a state that differs
//! although its checksums are right, for example after a memory error. In both cases the node sets
//! its store aside and restarts in place. It then starts with an empty store, which Raft fills by the
//! recovery protocol in `stria_meta`. Its objects are not affected.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::process::CommandExt,
    path::Path,
    process::Command,
    time::Duration,
};

use stria_meta::{
    DATA_FILE,
    raft::{RaftFailure, StateDigests},
};
use stria_placement::NodeId;
use tokio::time::sleep;

use super::{Me, clock};

/// Pause between two comparisons with the other nodes.
const INTERVAL: Duration = Duration::from_millis(250);
/// Name under which the last corrupt store is kept in the metadata directory.
const CORRUPT_FILE: &str = "data.mdb.corrupt";

/// Keeps the cluster time up to date and compares digests, until this node's metadata turns out to
/// be corrupt. Returns the reason.
pub(super) async fn monitor(me: &Me) -> String {
    let (mut had_wrong_clock, mut differing) = (false, BTreeSet::new());
    loop {
        sleep(INTERVAL).await;
        let (lead, peers) = (me.raft.status().borrow().clone(), me.links.seen().peers);
        if let Some(RaftFailure::Corrupt(why)) = lead.failure {
            return why;
        }
        clock::update(me.identity.node, &peers, &lead.voters);
        if had_wrong_clock != clock::is_wrong() {
            had_wrong_clock = !had_wrong_clock;
            log_clock(had_wrong_clock, clock::errors_ms(me.identity.node, &peers)[&me.identity.node]);
        }
        let digests = peers.iter().map(|(id, peer)| (*id, peer.introduction.digests)).collect();
        let comparison = compare(me.raft.digests(), &digests, &lead.voters);
        if comparison.is_outvoted {
            return "its digest differs from that of a majority of the nodes".to_owned();
        }
        for node in comparison.differing.into_iter().filter(|node| differing.insert(*node)) {
            tracing::warn!(%node, "another node has different metadata; a node that the majority contradicts recovers by itself");
        }
    }
}

fn log_clock(is_wrong: bool, error_ms: i64) {
    if is_wrong {
        tracing::error!(
            ahead_seconds = error_ms / 1_000,
            "this machine's clock is wrong; the node uses the time of the majority and fails its health check until the clock is set"
        );
    } else {
        tracing::info!("this machine's clock agrees with the cluster again");
    }
}

/// The result of comparing this node's digests with those of the others.
#[derive(Debug, Default, PartialEq, Eq)]
struct Comparison {
    /// The nodes that have another digest at the same log index.
    differing: BTreeSet<NodeId>,
    /// Whether more than half of the voters have one and the same other digest.
    is_outvoted: bool,
}

fn compare(
    own: StateDigests,
    others: &BTreeMap<NodeId, StateDigests>,
    voters: &BTreeSet<NodeId>,
) -> Comparison {
    let mut by_digest: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, digests) in others {
        for theirs in digests.iter().flatten() {
            if own.iter().flatten().any(|own| own.index == theirs.index && own.hash != theirs.hash) {
                by_digest.entry(*theirs).or_default().insert(*node);
            }
        }
    }
    Comparison {
        is_outvoted: by_digest.values().any(|nodes| 2 * nodes.intersection(voters).count() > voters.len()),
        differing: by_digest.into_values().flatten().collect(),
    }
}

/// Moves the corrupt store in the metadata directory out of the way, and logs why.
///
/// # Errors
/// When the file cannot be renamed.
pub fn set_aside(directory: &Path, why: &str) -> io::Result<()> {
    let kept = directory.join(CORRUPT_FILE);
    tracing::error!(reason = why, kept = %kept.display(), "this node's metadata is corrupt; recovering it from the other nodes");
    fs::rename(directory.join(DATA_FILE), kept)?;
    fs::File::open(directory)?.sync_all()
}

/// Sets the store aside and replaces this process with a new one. Returns only if that fails. For the
/// volumes this is the same as a crash, which loses no acknowledged write.
pub(super) fn restart_to_recover(directory: &Path, why: &str) -> io::Error {
    if let Err(error) = set_aside(directory, why) {
        return error;
    }
    // The path keeps the process's name. It is gone if the program was replaced on disk.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    command.arg0(arguments.next().unwrap_or_default()).args(arguments).exec()
}

#[cfg(test)]
mod tests {
    use stria_meta::raft::StateDigest;

    use super::*;

    #[test]
    fn only_a_majority_with_one_digest_outvotes_a_node() {
        let at = |index, hash| [None, Some(StateDigest { index, hash })];
        let outvoted = |two, three| {
            let others = [(NodeId(2), two), (NodeId(3), three), (NodeId(4), two)].into();
            compare(at(9, 1), &others, &[1, 2, 3].map(NodeId).into()).is_outvoted
        };
        assert!(outvoted(at(9, 2), at(9, 2)));
        assert!(!outvoted(at(9, 2), at(9, 1)), "node 2 is the odd one, and node 4 is no voter");
        assert!(!outvoted(at(9, 2), at(9, 3)), "if all three recovered, no state would be left");
        assert!(!outvoted(at(10, 2), at(10, 2)), "the others are ahead");
    }
}
