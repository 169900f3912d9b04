//! Tests of three Raft members in one process, connected by channels that can be partitioned.

mod batches;
mod forgotten_vote;
mod long_command;
mod one_host;
mod purge;
mod regions;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::Vote;
use stria_accounts::SecretDecryptor;
use stria_placement::{Drive, DriveId, MapChange};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    LEASE, LocalDrives, MembershipChange, Proposal, RaftMember, RaftThread, RaftTransport, RaftTuning,
    TransportError, network::RaftRequest,
};
use crate::{
    Command, Consensus, ControlError, DeviceRegion, MetaError, MetaStore, MetadataProcessControl, Snapshot,
    database::region::tests::MemoryRegion, process,
};

const DRIVES: [u16; 3] = [1, 2, 3];

/// The running drives, and the one that is partitioned from the others.
#[derive(Default)]
struct Net {
    drives: BTreeMap<DriveId, RaftMember>,
    partitioned: Option<DriveId>,
    /// The drive whose requests arrive, but get no responses.
    without_responses: Option<DriveId>,
    /// The drive at which no `AppendEntries` arrives, as behind a congested link.
    without_appends: Option<DriveId>,
    /// How many of the next forwarded proposals get lost, as in a restart of the leader.
    proposals_to_lose: u32,
    /// Whether `AppendEntries` requests without entries get lost.
    loses_heartbeats: bool,
    /// The time that an `AppendEntries` request of more than 40,000 bytes takes to arrive.
    large_append_delay: Duration,
    /// The time for which an `AppendEntries` request with entries occupies its sender's thread.
    append_cost: Duration,
    /// The drives that share a host. Each has its store in a metadata process.
    local: BTreeSet<DriveId>,
    /// The drives that have their stores in regions.
    regions: BTreeMap<u16, Arc<MemoryRegion>>,
    tuning: RaftTuning,
    local_drives: LocalDrives,
    /// The number of requests that were sent.
    requests: u64,
    /// Whether a snapshot has been sent in more than one chunk.
    has_split_snapshot: bool,
}

/// One drive's connections to the test network.
#[derive(Clone)]
struct TestTransport {
    from: DriveId,
    net: watch::Sender<Net>,
}

impl TestTransport {
    fn reach(&self, to: DriveId) -> Option<RaftMember> {
        let net = self.net.borrow();
        net.drives.get(&to).filter(|_| ![Some(self.from), Some(to)].contains(&net.partitioned)).cloned()
    }
}

impl RaftTransport for TestTransport {
    async fn call(&self, drive: DriveId, request: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        if request.starts_with(b"{\"Propose\"") && self.net.borrow().proposals_to_lose > 0 {
            self.net.send_modify(|net| net.proposals_to_lose -= 1);
            return Err(TransportError::NoResponse);
        }
        self.net.send_modify(|net| net.requests += 1);
        if let Ok(RaftRequest::InstallSnapshot(chunk)) = serde_json::from_slice(&request) {
            self.net.send_modify(|net| net.has_split_snapshot |= chunk.offset > 0);
        }
        let is_heartbeat = || matches!(serde_json::from_slice(&request), Ok(RaftRequest::AppendEntries(append)) if append.entries.is_empty());
        if self.net.borrow().loses_heartbeats && is_heartbeat() {
            return Err(TransportError::NoResponse);
        }
        let is_append = request.starts_with(b"{\"AppendEntries\"");
        if is_append && self.net.borrow().without_appends == Some(drive) {
            return Err(TransportError::NoResponse);
        }
        if is_append && !is_heartbeat() {
            let cost = self.net.borrow().append_cost;
            #[expect(clippy::disallowed_methods, reason = "it stands for work that blocks the thread")]
            std::thread::sleep(cost);
        }
        if is_append && request.len() > 40_000 {
            let delay = self.net.borrow().large_append_delay;
            sleep(delay).await;
        }
        let response = self.reach(drive).ok_or(TransportError::NotSent)?.handle_request(request).await;
        let is_lost = self.net.borrow().without_responses == Some(self.from);
        response.filter(|_| !is_lost && self.reach(drive).is_some()).ok_or(TransportError::NoResponse)
    }

    fn peers(&self) -> Vec<DriveId> {
        let drives: Vec<DriveId> = self.net.borrow().drives.keys().copied().collect();
        drives.into_iter().filter(|drive| *drive != self.from && self.reach(*drive).is_some()).collect()
    }

    fn is_any_peer_full(&self) -> bool {
        false
    }

    fn local_drives(&self) -> LocalDrives {
        if self.is_local(self.from) { self.net.borrow().local_drives.clone() } else { LocalDrives::default() }
    }

    fn is_local(&self, drive: DriveId) -> bool {
        self.net.borrow().local.is_superset(&[self.from, drive].into())
    }
}

struct Cluster {
    // Declared before `folders`, so that the threads stop before their directories are removed.
    threads: BTreeMap<u16, RaftThread>,
    folders: BTreeMap<u16, tempfile::TempDir>,
    processes: BTreeMap<u16, MetadataProcessControl>,
    net: watch::Sender<Net>,
    incarnation: u64,
}

impl Cluster {
    /// Forms a cluster of three hosts with one drive each.
    async fn form() -> Self {
        Self::form_in(Net::default(), &DRIVES).await
    }

    /// Bootstraps the `voters`, which include drives 1 and 2, and registers them in the cluster
    /// map.
    async fn form_in(net: Net, voters: &[u16]) -> Self {
        let folder = |id: &u16| (*id, tempfile::tempdir().expect("a temporary directory"));
        let mut cluster = Self {
            threads: BTreeMap::new(),
            folders: voters.iter().map(folder).collect(),
            processes: BTreeMap::new(),
            net: watch::Sender::new(net),
            incarnation: 0,
        };
        voters.iter().for_each(|id| cluster.start(*id));
        assert!(!cluster.drive(2).status().borrow().has_cluster());
        cluster.drive(1).bootstrap(voters.iter().copied().map(DriveId).collect()).await;
        for &id in voters {
            let (address, store) = (String::new(), id.to_string());
            let region = cluster.net.borrow().regions.get(&id).cloned();
            let metadata_limit_bytes = region.map(|region| region.size_bytes() / 16);
            let drive = Drive {
                address,
                shards: 1,
                store,
                incarnation: 1,
                is_up: true,
                metadata_limit_bytes,
                ..Drive::default()
            };
            let register = Command::Cluster(MapChange::RegisterDrive(DriveId(id), drive));
            cluster.drive(id).propose(register).await.expect("a majority is there");
        }
        cluster
    }

    fn start(&mut self, id: u16) {
        self.start_unchecked(id);
        self.drive(id).enable();
    }

    /// Starts a drive that has yet to be compared with its peers' records.
    fn start_unchecked(&mut self, id: u16) {
        self.incarnation += 1;
        let path = self.folders.entry(id).or_insert_with(|| tempfile::tempdir().expect("a directory")).path();
        let region = self.net.borrow().regions.get(&id).cloned();
        let store = if let Some(region) = region {
            MetaStore::open_region(region, long_command::compile, SecretDecryptor::default())
        } else if self.net.borrow().local.contains(&DriveId(id)) {
            let (process, control) = process::tests::spawn();
            self.processes.insert(id, control);
            process::tests::open(&process, path)
        } else {
            MetaStore::open(path, long_command::compile, SecretDecryptor::default())
        };
        let links = TestTransport { from: DriveId(id), net: self.net.clone() };
        let tuning = self.net.borrow().tuning;
        let started =
            RaftMember::start(store.expect("opens"), (DriveId(id), self.incarnation), links, tuning);
        let (drive, thread) = started.expect("starts");
        self.threads.insert(id, thread);
        self.net.send_modify(|net| drop(net.drives.insert(DriveId(id), drive)));
    }

    fn stop(&mut self, id: u16) {
        self.net.send_modify(|net| drop(net.drives.remove(&DriveId(id))));
        self.processes.remove(&id).inspect(|process| process.kill());
        self.threads.remove(&id);
    }

    fn drive(&self, id: u16) -> RaftMember {
        self.net.borrow().drives[&DriveId(id)].clone()
    }

    /// Creates the bucket `name` through drive `id`.
    async fn create(&self, id: u16, name: &str) -> Result<Arc<Snapshot>, ControlError> {
        self.drive(id).propose(Command::create(name, &id.to_string())).await
    }

    /// Waits until these drives agree on a leader among them, and returns it.
    async fn leader(&self, of: &[u16]) -> u16 {
        eventually(async || {
            let known = of.iter().map(|id| self.drive(*id).status().borrow().leader.map(|leader| leader.0));
            let agreed = known.reduce(|one, other| one.filter(|_| one == other)).flatten();
            agreed.filter(|leader| of.contains(leader))
        })
        .await
    }

    /// Waits until all drives have this state.
    async fn wait_for_state(&self, state: &Snapshot) {
        for id in DRIVES {
            let mut snapshots = self.drive(id).snapshots();
            let reached =
                timeout(Duration::from_secs(60), snapshots.wait_for(|it| it.epoch >= state.epoch)).await;
            assert_eq!(**reached.expect("in time").expect("the drive runs"), *state, "drive {id}");
        }
    }
}

#[tokio::test]
async fn an_acknowledged_command_is_visible_on_every_drive() {
    let cluster = Cluster::form().await;
    for id in DRIVES {
        let made = cluster.create(id, &format!("b{id}")).await.expect("the name is free");
        for other in DRIVES {
            assert_eq!(
                *cluster.drive(other).snapshots().borrow(),
                made,
                "drive {other} after a change at {id}"
            );
        }
        let again = cluster.create(id % 3 + 1, &format!("b{id}")).await;
        let exists = MetaError::BucketExists { owner: id.to_string() };
        assert!(matches!(again, Err(ControlError::Refused(why)) if why == exists));
    }
    // The response waits for a drive whose cores have not installed the new state.
    cluster.drive(3).published().send_replace(0);
    let early = timeout(Duration::from_millis(500), cluster.create(1, "late")).await;
    assert!(early.is_err());
}

#[tokio::test]
async fn an_entry_whose_transfer_outlasts_the_heartbeat_interval_is_replicated() {
    let large_append_delay = Duration::from_millis(2 * RaftTuning::default().heartbeat_ms);
    let cluster = Cluster::form_in(Net { large_append_delay, ..Net::default() }, &DRIVES).await;
    let (address, store) = ("a".repeat(50_000), "3".to_owned());
    let drive = Drive { address, shards: 1, store, incarnation: 2, is_up: true, ..Drive::default() };
    let register = Command::Cluster(MapChange::RegisterDrive(DriveId(3), drive));
    cluster.drive(1).propose(register).await.expect("the large entry is committed");
    let state = cluster.create(2, "after").await.expect("later entries are committed");
    cluster.wait_for_state(&state).await;
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn a_follower_that_misses_heartbeats_does_not_depose_the_leader() {
    // With the longest timeout, a loaded machine does not silence the leader for all followers.
    let tuning = RaftTuning { election_ms: 1_500, ..RaftTuning::default() };
    let cluster = Cluster::form_in(Net { tuning, ..Net::default() }, &DRIVES).await;
    let follower = cluster.leader(&DRIVES).await % 3 + 1;
    let vote = async || forgotten_vote::state_of(&cluster.drive(follower)).await.vote;
    let before = vote().await;
    cluster.net.send_modify(|net| net.without_appends = Some(DriveId(follower)));
    sleep(Duration::from_millis(5 * tuning.election_ms)).await;
    cluster.net.send_modify(|net| net.without_appends = None);
    cluster.create(follower, "after").await.expect("the follower is back");
    assert_eq!(vote().await, before);
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn a_voter_with_an_outdated_log_leaves_time_for_the_campaigns_of_another() {
    let (mut cluster, mut drives) = (Cluster::form().await, DRIVES);
    let leader = cluster.leader(&drives).await;
    drives.sort_by_key(|id| *id == leader);
    let [outdated, current, _] = drives;
    cluster.stop(outdated);
    let log_end = async |id| forgotten_vote::state_of(&cluster.drive(id)).await.last_log_id;
    let before = log_end(leader).await;
    tokio::select! {
        outcome = cluster.create(leader, "missed") => drop(outcome.expect("two are a quorum")),
        () = eventually(async || (log_end(current).await > before).then_some(())) => {}
    }
    [current, leader].into_iter().for_each(|id| cluster.stop(id));
    // Only the outdated voter's timeouts expire during the test.
    let timeout = Duration::from_millis(100);
    for (id, election_ms) in [(current, 600_000), (outdated, timeout.as_millis() as u64)] {
        let tuning = RaftTuning { heartbeat_ms: 10, election_ms, ..RaftTuning::default() };
        cluster.net.send_modify(|net| net.tuning = tuning);
        cluster.start(id);
    }
    let term = async || forgotten_vote::state_of(&cluster.drive(outdated)).await.vote.leader_id.term;
    let first = term().await;
    let second = eventually(async || Some(term().await).filter(|term| *term > first)).await;
    #[expect(clippy::disallowed_methods, reason = "the test's cluster runs in real time")]
    let begun = std::time::Instant::now();
    sleep(2 * timeout * super::pre_vote::TWO_CAMPAIGNS_TIMEOUTS).await;
    let campaigns = term().await - second;
    let turns = begun.elapsed().div_duration_f64(timeout * super::pre_vote::TWO_CAMPAIGNS_TIMEOUTS);
    // A response may be lost to a timeout.
    assert!(campaigns as f64 <= turns + 2.0, "{campaigns} campaigns in {turns} turns");
}

#[tokio::test]
async fn a_restarted_leader_of_a_minority_does_not_prevent_an_election() {
    let mut drives = [1, 2, 3, 4, 5];
    let mut cluster = Cluster::form_in(Net::default(), &drives).await;
    let leader = cluster.leader(&drives).await;
    drives.sort_by_key(|id| *id == leader);
    let [first, second, unreached, ..] = drives;
    [first, second, leader].into_iter().for_each(|id| cluster.stop(id));
    cluster.net.send_modify(|net| net.without_appends = Some(DriveId(unreached)));
    cluster.start(leader);
    let vote = async || forgotten_vote::state_of(&cluster.drive(leader)).await.vote;
    let before = vote().await;
    eventually(async || (vote().await > before).then_some(())).await;
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn the_cluster_survives_a_leader_failure_and_the_old_leader_catches_up() {
    let mut cluster = Cluster::form().await;
    // The stopped drive catches up from the log after one command, and from a snapshot after many.
    for commands in [1, 60] {
        let dead = cluster.leader(&DRIVES).await;
        cluster.stop(dead);
        let survivors: Vec<u16> = DRIVES.into_iter().filter(|id| *id != dead).collect();
        let mark_down = MapChange::SetLiveness { drive: DriveId(dead), incarnation: 1, is_up: false };
        let drive = cluster.drive(cluster.leader(&survivors).await);
        drive.propose(Command::Cluster(mark_down)).await.expect("a majority is there");
        let mut last = None;
        for nth in 0..commands {
            last =
                Some(cluster.create(survivors[nth % 2], &format!("{commands}-{nth}")).await.expect("made"));
        }
        cluster.start(dead);
        cluster.wait_for_state(&last.expect("made one")).await;
        let mark_up = MapChange::SetLiveness { drive: DriveId(dead), incarnation: 1, is_up: true };
        drive.propose(Command::Cluster(mark_up)).await.expect("it is there");
    }
    assert!(cluster.net.borrow().has_split_snapshot);
    let before = cluster.create(1, "last").await.expect("made");
    DRIVES.into_iter().for_each(|id| cluster.stop(id));
    for id in DRIVES {
        cluster.start(id);
        assert_eq!(
            cluster.drive(id).status().borrow().voters.len(),
            3,
            "it knows at once that it is a member"
        );
    }
    cluster.wait_for_state(&before).await;
    cluster.create(2, "after").await.expect("a leader is found again");
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn a_new_drive_replaces_a_failed_voter() {
    let mut cluster = Cluster::form().await;
    for nth in 0..60 {
        cluster.create(1, &format!("before-{nth}")).await.expect("made");
    }
    let dead = cluster.leader(&DRIVES).await;
    cluster.stop(dead);
    let survivors: Vec<u16> = DRIVES.into_iter().filter(|id| *id != dead).collect();
    let leader = cluster.leader(&survivors).await;
    cluster.folders.insert(4, tempfile::tempdir().expect("a temporary directory"));
    cluster.start(4);
    let mut status = cluster.drive(leader).status();
    let changes = [
        (MembershipChange::AddLearners(vec![DriveId(4)]), vec![1, 2, 3], vec![4]),
        (MembershipChange::Promote(vec![DriveId(4)]), vec![1, 2, 3, 4], vec![]),
        (MembershipChange::Remove(DriveId(dead)), [&survivors[..], &[4]].concat(), vec![]),
    ];
    for (change, voters, learners) in changes {
        let all = |ids: Vec<u16>| ids.into_iter().map(DriveId).collect::<BTreeSet<_>>();
        let (voters, learners) = (all(voters), all(learners));
        let repeat = async {
            loop {
                cluster.drive(leader).change_membership(change.clone()).await;
                let changed =
                    status.wait_for(|status| (&status.voters, &status.learners) == (&voters, &learners));
                if timeout(Duration::from_millis(500), changed).await.is_ok() {
                    return;
                }
            }
        };
        timeout(Duration::from_secs(60), repeat).await.expect("in time");
    }
    // The leader and drive 4 now form a quorum.
    let other = survivors.into_iter().find(|id| *id != leader).expect("two live");
    cluster.stop(other);
    cluster.leader(&[leader, 4]).await;
    let made = cluster.create(4, "after").await.expect("two of three are a majority");
    assert_eq!(made.buckets.len(), 61);
}

#[tokio::test]
async fn a_command_that_is_in_the_log_twice_takes_effect_once() {
    let mut cluster = Cluster::form().await;
    let proposal = Proposal { proposer: (DriveId(9), 1), sequence: 3, command: Command::create("a", "o") };
    let request = serde_json::to_vec(&RaftRequest::Propose(proposal)).expect("it has an encoding");
    let send_to_leader = async |cluster: &Cluster| {
        let response = cluster.drive(cluster.leader(&DRIVES).await).handle_request(request.clone()).await;
        assert_eq!(response.as_deref(), Some(&b"\"Committed\""[..]));
    };
    send_to_leader(&cluster).await;
    let made = cluster.create(1, "b").await.expect("made");
    let (name, id) = ("a".to_owned(), made.buckets["a"].bucket_id());
    for end in
        [Command::BeginDeletion { name: name.clone(), id }, Command::EndDeletion { name, id, is_empty: true }]
    {
        cluster.drive(1).propose(end).await.expect("it is there");
    }
    send_to_leader(&cluster).await;
    assert!(!cluster.create(2, "c").await.expect("made").buckets.contains_key("a"));
    // Deduplication is part of the stored state, so it survives a restart.
    DRIVES.into_iter().for_each(|id| cluster.stop(id));
    DRIVES.into_iter().for_each(|id| cluster.start(id));
    send_to_leader(&cluster).await;
    assert!(!cluster.create(3, "d").await.expect("made").buckets.contains_key("a"));
}

#[tokio::test]
async fn a_store_that_left_its_cluster_can_bootstrap_another() {
    let mut cluster = Cluster::form().await;
    cluster.stop(1);
    cluster.start(1);
    cluster.create(1, "a").await.expect("made");
    DRIVES.into_iter().for_each(|id| cluster.stop(id));
    let decode_record =
        MetaStore::open(cluster.folders[&1].path(), |_, _, _, _| {}, SecretDecryptor::default());
    decode_record.expect("opens").leave_cluster().expect("it is written");
    cluster.incarnation = 0;
    cluster.start(1);
    cluster.drive(1).bootstrap([DriveId(1)].into()).await;
    assert_eq!(cluster.create(1, "b").await.expect("made").buckets.len(), 2);
}

#[tokio::test]
async fn a_partitioned_leader_acknowledges_nothing() {
    let cluster = Cluster::form().await;
    let old = cluster.leader(&DRIVES).await;
    cluster.net.send_modify(|net| net.partitioned = Some(DriveId(old)));
    let mut alone = Box::pin(cluster.create(old, "a"));
    assert!(timeout(Duration::from_millis(200), &mut alone).await.is_err());
    let others: Vec<u16> = DRIVES.into_iter().filter(|id| *id != old).collect();
    cluster.leader(&others).await;
    let made = cluster.create(others[0], "a").await.expect("two of three are a majority");
    assert!(timeout(Duration::from_millis(200), &mut alone).await.is_err());
    assert_eq!(
        cluster.drive(old).status().borrow().leader,
        None,
        "the old leader knows that it has no quorum"
    );
    let latest = cluster.drive(others[0]).snapshots().borrow().clone();
    assert!(
        latest.epoch > made.epoch && !latest.cluster.sync.is_in_sync(DriveId(old)),
        "it lacks the bucket"
    );
    cluster.net.send_modify(|net| net.partitioned = None);
    cluster.wait_for_state(&latest).await;
    let exists = MetaError::BucketExists { owner: others[0].to_string() };
    match alone.await {
        Err(ControlError::Refused(why)) => assert_eq!(why, exists),
        other => {
            assert!(
                matches!(other, Err(ControlError::OutcomeUnknown | ControlError::Unavailable)),
                "{other:?}"
            )
        }
    }
}

#[tokio::test]
async fn a_partitioned_drive_confirms_no_stale_state() {
    let cluster = Cluster::form().await;
    let leader = cluster.leader(&DRIVES).await;
    let follower = leader % 3 + 1;
    cluster.net.send_modify(|net| net.partitioned = Some(DriveId(follower)));
    let lease_end = Instant::now() + LEASE;
    let made = cluster.create(leader, "a").await.expect("two of three are a majority");
    assert!(
        Instant::now() >= lease_end,
        "the change was acknowledged while the follower may have had a lease"
    );
    assert_eq!(cluster.drive(follower).confirmed_state().await, None);
    cluster.net.send_modify(|net| net.partitioned = None);
    let confirmed = eventually(async || cluster.drive(follower).confirmed_state().await).await;
    assert!(confirmed.epoch >= made.epoch);
}

#[tokio::test]
async fn a_proposal_that_the_leader_lost_is_sent_again() {
    let cluster = Cluster::form().await;
    let follower = cluster.leader(&DRIVES).await % 3 + 1;
    cluster.net.send_modify(|net| net.proposals_to_lose = 1);
    cluster.create(follower, "a").await.expect("the second attempt arrives");
    assert_eq!(cluster.net.borrow().proposals_to_lose, 0);
}

#[tokio::test]
async fn a_stopping_leader_transfers_leadership() {
    // With this timeout, the voters would refuse every vote, and none campaigns by itself.
    let (voters, tuning) = ([1, 2, 3, 4, 5], RaftTuning { election_ms: 3_600_000, ..RaftTuning::default() });
    let cluster = Cluster::form_in(Net { tuning, ..Net::default() }, &voters).await;
    let old = cluster.leader(&voters).await;
    let is_replaced = async || {
        cluster.drive(old).transfer_leadership().await;
        (cluster.leader(&voters).await != old).then_some(())
    };
    eventually(is_replaced).await;
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn a_drive_that_lost_its_state_votes_only_after_it_has_recovered() {
    let mut cluster = Cluster::form().await;
    // Drive 3 misses a command that only drives 1 and 2 have. Then drive 2 loses its store, and
    // drive 1 stops.
    cluster.stop(3);
    let made = cluster.create(1, "a").await.expect("two of three are a majority");
    [1, 2].into_iter().for_each(|id| cluster.stop(id));
    cluster.folders.insert(2, tempfile::tempdir().expect("a temporary directory"));
    let empty = MetaStore::open(cluster.folders[&2].path(), |_, _, _, _| {}, SecretDecryptor::default());
    RaftMember::prepare_recovery(&empty.expect("opens")).expect("written");
    [2, 3].into_iter().for_each(|id| cluster.start(id));
    assert!(cluster.create(3, "b").await.is_err(), "a quorum without the command has committed another");
    assert!(cluster.drive(2).status().borrow().is_recovering);

    cluster.start(1);
    eventually(async || (!cluster.drive(2).status().borrow().is_recovering).then_some(())).await;
    assert_eq!(cluster.drive(2).snapshots().borrow().buckets["a"], made.buckets["a"]);
    let digest = |id| cluster.drive(id).digests()[1];
    eventually(async || (digest(1) == digest(2) && digest(2) == digest(3)).then_some(())).await;
    cluster.stop(1);
    cluster.leader(&[2, 3]).await;
}

/// Repeats `attempt` until it gives a value, for a minute at most.
async fn eventually<T>(attempt: impl AsyncFn() -> Option<T>) -> T {
    let repeated = async {
        loop {
            match attempt().await {
                Some(value) => return value,
                None => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(Duration::from_secs(60), repeated).await.expect("in time")
}

/// Guards against another crate enabling openraft's `single-term-leader` feature. With it, votes
/// for different drives in one term conflict, and after a leader failure the two survivors could
/// split the vote repeatedly.
#[test]
fn a_tie_goes_to_the_higher_drive() {
    assert!(Vote::new(1, DriveId(2)) > Vote::new(1, DriveId(1)));
}
