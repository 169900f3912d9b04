//! Tests of members whose stores are in regions, which limit the size of the state and of the log.

use stria_accounts::{AccountError, Change};
use stria_supervisor::RaftFailure;
use tokio::task::JoinSet;

use super::*;

/// Its limit is 64 KiB, and a slot has less than 256 KiB.
const SMALL_REGION_BYTES: usize = 1 << 20;
const CONFIG_BYTES: usize = 6_000;

fn net_with(regions: &[(u16, usize)]) -> Net {
    let regions = regions.iter().map(|(id, bytes)| (*id, MemoryRegion::formatted(*bytes)));
    Net { regions: regions.collect(), ..Net::default() }
}

fn large_bucket(name: &str) -> Command {
    let mut command = Command::create(name, "owner");
    if let Command::CreateBucket { configs, .. } = &mut command {
        configs.insert("cors".into(), "x".repeat(CONFIG_BYTES));
    }
    command
}

#[tokio::test]
async fn the_state_stays_within_the_smallest_region_although_its_drive_is_down() {
    let net = net_with(&[(2, 2 * SMALL_REGION_BYTES), (3, SMALL_REGION_BYTES)]);
    let mut cluster = Cluster::form_in(net, &DRIVES).await;
    let stopped = MapChange::Stopped { drive: DriveId(3), incarnation: 1, active: Vec::new() };
    cluster.stop(3);
    cluster.drive(1).propose(Command::Cluster(stopped)).await.expect("a majority is there");
    let mut proposals = JoinSet::new();
    for nth in 0..20 {
        let drive = cluster.drive(nth % 2 + 1);
        proposals.spawn(async move { drive.propose(large_bucket(&format!("b{nth}"))).await });
    }
    for refusal in proposals.join_all().await.into_iter().filter_map(Result::err) {
        assert!(matches!(refusal, ControlError::Refused(MetaError::Full(_))), "{refusal}");
    }
    let drive = cluster.drive(2);
    // A burst may be refused early, because the commands that wait for the window count too.
    for nth in 0..3 {
        let _ = drive.propose(large_bucket(&format!("c{nth}"))).await;
    }
    let space = drive.space().borrow().expect("there is a limit");
    assert!(space.limit_bytes == 64 << 10 && space.used_bytes <= space.limit_bytes, "{space:?}");
    assert!(space.is_nearly_full(), "{space:?}");

    let (name, canonical_id) = ("a".repeat(3 * CONFIG_BYTES), "id".into());
    let change = Change::CreateAccount { name, canonical_id, now_ms: 1, root_key: None };
    let account = Command::Account(Box::new(stria_accounts::Command { account: "1".into(), change }));
    let refusal = drive.propose(account).await;
    assert!(matches!(refusal, Err(ControlError::Refused(MetaError::Account(AccountError::Limit(_))))));

    let signature = "s".repeat(3 * CONFIG_BYTES);
    let large_map_change = MapChange::Admin(signature, Box::new(MapChange::PauseRebalance(true)));
    let state = drive.propose(Command::Cluster(large_map_change)).await.expect("it uses the reserve");
    for bucket in state.buckets.values() {
        let (name, id) = (bucket.name.clone(), bucket.bucket_id());
        drive.propose(Command::BeginDeletion { name: name.clone(), id }).await.expect("it uses the reserve");
        drive.propose(Command::EndDeletion { name, id, is_empty: true }).await.expect("it frees space");
    }
    let state = drive.propose(large_bucket("again")).await.expect("there is room again");
    cluster.start(3);
    cluster.wait_for_state(&state).await;
    let digest = |id| cluster.drive(id).digests()[1];
    eventually(async || (digest(1) == digest(2) && digest(1) == digest(3)).then_some(())).await;
}

#[tokio::test]
async fn the_log_is_purged_before_it_fills_a_region() {
    let cluster = Cluster::form_in(net_with(&DRIVES.map(|id| (id, SMALL_REGION_BYTES))), &DRIVES).await;
    let mut state = cluster.create(1, "b").await.expect("the name is free");
    let id = state.buckets["b"].bucket_id();
    // These exceed a slot, and are too few for a purge by the number of entries.
    for nth in 0..12 {
        let value = Some(nth.to_string().repeat(25_000)[..25_000].to_owned());
        let (bucket, config) = ("b".into(), "cors".into());
        let command = Command::SetConfig { bucket, id, config, value, expected: None, author: None };
        state = cluster.drive(1).propose(command).await.expect("no drive is full");
    }
    cluster.wait_for_state(&state).await;
}

#[tokio::test]
async fn a_new_drive_that_is_too_small_for_the_state_is_refused() {
    let mut cluster = Cluster::form_in(net_with(&[(3, SMALL_REGION_BYTES / 4)]), &[1, 2]).await;
    for nth in 0..3 {
        cluster.drive(1).propose(large_bucket(&format!("b{nth}"))).await.expect("no drive has a limit");
    }
    assert_eq!(*cluster.drive(1).space().borrow(), None);
    cluster.start(3);
    let failure = eventually(async || {
        let leader = cluster.drive(cluster.leader(&[1, 2]).await);
        leader.change_membership(MembershipChange::AddLearners([DriveId(3)].into())).await;
        cluster.drive(3).status().borrow().failure.clone()
    })
    .await;
    assert!(matches!(&failure, RaftFailure::TooSmall(text) if text.contains("too small")), "{failure:?}");
}

#[tokio::test]
async fn a_drive_stops_when_its_device_fails() {
    let cluster = Cluster::form_in(net_with(&[(3, SMALL_REGION_BYTES)]), &DRIVES).await;
    cluster.net.borrow().regions[&3].fail();
    let stopped = MapChange::Stopped { drive: DriveId(3), incarnation: 1, active: Vec::new() };
    cluster.drive(1).propose(Command::Cluster(stopped)).await.expect("a majority is there");
    let failure = eventually(async || cluster.drive(3).status().borrow().failure.clone()).await;
    assert!(matches!(&failure, RaftFailure::Storage(text) if text.contains("device")), "{failure:?}");
}
