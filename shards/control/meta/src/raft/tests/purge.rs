//! Tests that the log is never purged beyond the stored state.

use openraft::{CommittedLeaderId, LogId, SnapshotMeta, raft::InstallSnapshotRequest};

use super::*;
use crate::raft::{
    log::{RaftLog, purge_writes},
    state_machine::AppliedPosition,
};

/// The term of the snapshot's sender. No drive reaches it by its own campaigns during a test.
const TERM: u64 = 1_000;
const SNAPSHOT_INDEX: u64 = 500;

fn log_id(index: u64) -> LogId<DriveId> {
    LogId::new(CommittedLeaderId::new(TERM, DriveId(1)), index)
}

fn open_store(cluster: &Cluster, id: u16) -> MetaStore {
    MetaStore::open(cluster.folders[&id].path(), |_, _, _, _| {}, SecretDecryptor::default()).expect("opens")
}

#[tokio::test]
async fn a_snapshot_purges_the_log_only_if_it_is_installed() {
    let mut cluster = Cluster::form().await;
    let follower = cluster.leader(&DRIVES).await % 3 + 1;
    DRIVES.into_iter().for_each(|id| cluster.stop(id));
    let exported = open_store(&cluster, follower).export().expect("the store is intact");
    let last_log_id = Some(log_id(SNAPSHOT_INDEX));
    for is_valid in [false, true] {
        let request = RaftRequest::InstallSnapshot(InstallSnapshotRequest {
            vote: Vote::new_committed(TERM, DriveId(follower % 3 + 1)),
            meta: SnapshotMeta { last_log_id, ..SnapshotMeta::default() },
            offset: 0,
            data: if is_valid { exported.clone() } else { b"not a snapshot".to_vec() },
            done: true,
        });
        cluster.start(follower);
        cluster.drive(follower).handle_request(serde_json::to_vec(&request).expect("it encodes")).await;
        cluster.stop(follower);
        let store = open_store(&cluster, follower);
        let log = RaftLog::new(store.database().clone());
        let purged = log.log_state().expect("it is readable").last_purged_log_id;
        assert_eq!(purged, last_log_id.filter(|_| is_valid));
        assert_eq!(log.read(..).expect("it is readable").is_empty(), is_valid);
    }
}

#[test]
#[should_panic(expected = "is purged before it is applied")]
fn purging_an_unapplied_entry_panics() {
    let applied = AppliedPosition { last: Some(log_id(7)), ..AppliedPosition::default() };
    purge_writes(log_id(8), &applied);
}
