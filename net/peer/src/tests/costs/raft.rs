//! The encoding of Raft's messages. It uses openraft's types within copies of the wrappers that
//! `stria-meta`, which is a higher layer, puts around them.

use std::io::Cursor;

use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Vote, raft::AppendEntriesRequest};
use serde::{Deserialize, Serialize};
use stria_placement::{DriveId, MapChange};
use stria_rpc::frame::HEAD_BYTES;

use super::cluster::APPLIED;
use crate::frames::{Envelope, to_json};

const LEADER: DriveId = DriveId(1);

openraft::declare_raft_types!(RaftTypes: D = Proposal, R = (), NodeId = DriveId, Node = ());

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Cluster(MapChange),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Proposal {
    proposer: (DriveId, u64),
    sequence: u64,
    command: Command,
}

#[derive(Serialize)]
enum RaftRequest {
    AppendEntries(AppendEntriesRequest<RaftTypes>),
}

/// Returns the size of the `AppendEntries` that carries `change`, or of an empty one.
pub fn append_bytes(change: Option<&MapChange>) -> f64 {
    let log_id = LogId::new(CommittedLeaderId::new(APPLIED.term, LEADER), APPLIED.index);
    let entry = |change: &MapChange| {
        let command = Command::Cluster(change.clone());
        Entry {
            log_id,
            payload: EntryPayload::Normal(Proposal { proposer: (LEADER, 10), sequence: 1_000, command }),
        }
    };
    let request = RaftRequest::AppendEntries(AppendEntriesRequest {
        vote: Vote::new_committed(APPLIED.term, LEADER),
        prev_log_id: Some(log_id),
        entries: Vec::from_iter(change.map(entry)),
        leader_commit: Some(log_id),
    });
    (HEAD_BYTES + Envelope { source: LEADER, target: DriveId(2) }.seal(to_json(&request)).len()) as f64
}
