//! Golden test of all fields and variants of the stored records, of Raft's log and of its messages.

use std::collections::BTreeMap;

use expect_test::expect_file;
use openraft::{
    LogId, Vote,
    error::{InstallSnapshotError, RaftError},
    raft::{AppendEntriesResponse, InstallSnapshotResponse, VoteResponse},
};
use stria_accounts::{AccessKey, AccountRecord, Entity, ManagedPolicy, Provider, TemporaryKey};
use stria_placement::{
    ClusterGeneration, ClusterVersion, Drive, DriveId, ErasureState, PgMapping, PlacementException,
    RecoveryPhase, StoragePolicy, SyncTable,
};
use stria_schema::Schema;

use super::{
    Entry,
    dedup::ProposalDedup,
    network::{ProposeResponse, RaftRequest},
    pre_vote::PreVoteResponse,
    state_machine::AppliedPosition,
};
use crate::{
    BucketRecord, StoreOwner,
    records::StoreHeader,
    services::{KmsKey, OldKeys, Remote, Restore, Sites, Tier},
};

#[test]
fn records_and_messages_keep_their_schema() {
    type SnapshotError = RaftError<DriveId, InstallSnapshotError>;
    let schema = Schema::default()
        .with::<StoreHeader>("header")
        .with::<ProposalDedup>("proposals")
        .with::<BucketRecord>("bucket")
        .with::<AccountRecord>("account")
        .with::<Entity>("user, group or role")
        .with::<AccessKey>("access key")
        .with::<ManagedPolicy>("managed policy")
        .with::<Provider>("provider")
        .with::<TemporaryKey>("session token")
        .with::<Drive>("node/ID")
        .with::<PgMapping>("pg/NUMBER")
        .with::<stria_locks::Lock>("lock/NAME")
        .with::<ClusterVersion>("version/0")
        .with::<StoragePolicy>("policy/0")
        .with::<BTreeMap<u16, RecoveryPhase>>("recovered/0")
        .with::<ClusterGeneration>("generation/0")
        .with::<ErasureState>("erasure/0")
        .with::<SyncTable>("sync/0")
        .with::<BTreeMap<u16, Vec<PlacementException>>>("exceptions/0")
        .with::<Remote>("remote/OWNER/NAME")
        .with::<KmsKey>("kms/NAME")
        .with::<OldKeys>("old-keys/0")
        .with::<Tier>("tier/CLASS")
        .with::<Sites>("sites/0")
        .with::<Restore>("restore/0")
        .with::<StoreOwner>("owner")
        .with::<Entry>("log entry")
        .with::<Vote<DriveId>>("vote")
        .with::<AppliedPosition>("applied position")
        .with::<RaftRequest>("request")
        .with::<Result<AppendEntriesResponse<DriveId>, RaftError<DriveId>>>("response to AppendEntries")
        .with::<Result<VoteResponse<DriveId>, RaftError<DriveId>>>("response to Vote")
        .with::<Result<InstallSnapshotResponse<DriveId>, SnapshotError>>("response to InstallSnapshot")
        .with::<PreVoteResponse>("response to PreVote")
        .with::<super::network::HostRequest>("request to a host")
        .with::<ProposeResponse>("response to Propose")
        .with::<Option<LogId<DriveId>>>("response to Recover");
    expect_file!["schema.txt"].assert_eq(&schema.to_string());
}
