//! Proposals that share a log entry.

use std::time::Duration;

use super::{Cluster, DRIVES, Net, forgotten_vote};
use crate::{Command, Consensus, ControlError, MetaError, raft::RaftTuning};

async fn log_end(cluster: &Cluster) -> u64 {
    let state = forgotten_vote::state_of(&cluster.drive(cluster.leader(&DRIVES).await)).await;
    state.last_log_id.expect("the drives have registered").index
}

#[tokio::test]
async fn a_batch_size_of_one_gives_each_command_its_own_entry() {
    const COMMANDS: u64 = 24;
    let tuning = RaftTuning { batch_entries: 1, ..RaftTuning::default() };
    let cluster = Cluster::form_in(Net { tuning, ..Net::default() }, &DRIVES).await;
    let before = log_end(&cluster).await;
    cluster.net.send_modify(|net| net.append_cost = Duration::from_millis(20));
    let mut requests = tokio::task::JoinSet::new();
    for nth in 0..COMMANDS {
        let (drive, command) = (cluster.drive(1), Command::create(&format!("b{nth}"), "owner"));
        requests.spawn(async move { drive.propose(command).await.expect("the name is free") });
    }
    requests.join_all().await;
    assert!(log_end(&cluster).await - before >= COMMANDS);
}

#[tokio::test]
async fn concurrent_commands_share_log_entries_and_get_their_own_outcomes() {
    const NAMES: u64 = 48;
    let mut cluster = Cluster::form().await;
    let before = log_end(&cluster).await;
    cluster.net.send_modify(|net| net.append_cost = Duration::from_millis(20));
    // Two drives ask for each name.
    let mut requests = tokio::task::JoinSet::new();
    for nth in 0..2 * NAMES {
        let id = DRIVES[nth as usize % DRIVES.len()];
        let (drive, command) =
            (cluster.drive(id), Command::create(&format!("b{}", nth / 2), &id.to_string()));
        requests.spawn(async move { (nth / 2, id, drive.propose(command).await) });
    }
    let outcomes = requests.join_all().await;
    let entries = log_end(&cluster).await - before;
    assert!(entries < NAMES, "{} commands took {entries} entries", 2 * NAMES);

    DRIVES.into_iter().for_each(|id| cluster.stop(id));
    DRIVES.into_iter().for_each(|id| cluster.start(id));
    let state = cluster.create(1, "after").await.expect("the name is free");
    cluster.wait_for_state(&state).await;
    for (name, id, outcome) in outcomes {
        let owner = state.buckets[format!("b{name}").as_str()].record().owner.clone();
        match outcome {
            Ok(_) => assert_eq!(owner, id.to_string()),
            Err(ControlError::Refused(error)) => {
                assert_ne!(owner, id.to_string());
                assert_eq!(error, MetaError::BucketExists { owner });
            }
            Err(error) => panic!("b{name} at drive {id}: {error}"),
        }
    }
}
