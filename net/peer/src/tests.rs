//! Tests of hosts with several drives, over real sockets.

mod costs;

use std::{
    cell::Cell,
    collections::BTreeSet,
    net::{SocketAddr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use stria_base::{PgId, Secret};
use stria_placement::{ClusterMap, Drive, DriveId, DriveKeys, DriveState, HostId};
use stria_supervisor::{Heartbeat, RaftStatus, TransportError};
use tokio::{
    io::copy_bidirectional,
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    AttachError, Attachment, CONTROL_CHANNEL, LocalDrive, MessageKind, PeerConnections, PeerPort,
    PendingResponse, PortOptions,
    clock::mono_now,
    connections::connect,
    drive_key::DriveKey,
    error::PeerError,
    identity::Identity,
    join::{JoinBundle, fetch_bundle, fetch_heartbeats, redeem_token},
    listener::REQUESTS_MAX,
    token::JoinToken,
    trust::Distrust,
};

/// Bounds every wait. A test that passes does not come near it.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// A request to which a [`FakeDrive`] never responds.
const HANG: &[u8] = b"hang";

thread_local! {
    /// The number of times that this thread has scanned a whole drive table.
    static SCANS: Cell<usize> = const { Cell::new(0) };
}

pub(crate) fn count_scan() {
    SCANS.set(SCANS.get() + 1);
}

pub(crate) fn scans_of_this_thread() -> usize {
    SCANS.get()
}

fn secret() -> Secret {
    Secret("0123456789abcdef0123456789abcdef".into())
}

fn bundle() -> JoinBundle {
    JoinBundle { pg_count: 8, key_ids: Vec::new(), root_credentials_hash: 0, restore_id: 0, files: [].into() }
}

fn key_of(id: u16) -> DriveKey {
    DriveKey::from_seed(id.to_string())
}

/// A drive that responds to Raft requests with its id.
#[derive(Clone)]
struct FakeDrive {
    id: u16,
    store: &'static str,
    incarnation: u64,
    key: DriveKey,
    map: watch::Sender<Arc<ClusterMap>>,
    hung_requests: Arc<AtomicUsize>,
}

impl FakeDrive {
    fn new(id: u16, store: &'static str) -> Self {
        Self {
            id,
            store,
            incarnation: 0,
            key: key_of(id),
            map: watch::Sender::default(),
            hung_requests: Arc::default(),
        }
    }

    /// Adds an entry for the drive `id` to this drive's cluster map.
    fn record(&self, id: u16, state: DriveState) {
        let keys = DriveKeys {
            public: key_of(id).public(),
            secrets: crate::secret::ids(&secret()),
            roots: Vec::new(),
        };
        let drive = Drive { store: "ours".into(), state, keys, ..Drive::default() };
        self.map.send_modify(|map| drop(Arc::make_mut(map).drives.insert(DriveId(id), drive)));
    }
}

impl LocalDrive for FakeDrive {
    fn heartbeat(&self) -> Heartbeat {
        Heartbeat {
            store: self.store.into(),
            incarnation: self.incarnation,
            has_cluster: true,
            ..Heartbeat::default()
        }
    }

    fn cluster_map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    fn key(&self) -> &DriveKey {
        &self.key
    }

    fn raft_status(&self) -> RaftStatus {
        RaftStatus::default()
    }

    fn handle_raft_request(&self, request: Vec<u8>) -> PendingResponse<'_> {
        Box::pin(async move {
            if request == HANG {
                self.hung_requests.fetch_add(1, SeqCst);
                std::future::pending::<()>().await;
            }
            Some(self.id.to_string().into_bytes())
        })
    }

    fn replica_status(&self, pg: PgId) -> PendingResponse<'_> {
        Box::pin(async move { Some(format!("{}/{}", self.id, pg.0).into_bytes()) })
    }

    fn load_samples(&self, first_slot: u64) -> Option<Vec<u8>> {
        Some(format!("from {first_slot}").into())
    }
}

/// An attached [`FakeDrive`].
struct TestDrive {
    drive: FakeDrive,
    connections: PeerConnections,
    attachment: Attachment,
}

impl TestDrive {
    fn try_attach(port: &PeerPort, drive: FakeDrive, secret: &Secret) -> Result<Self, AttachError> {
        let connections = port.connections(DriveId(drive.id));
        let attachment = connections.attach(drive.clone(), secret, bundle())?;
        Ok(Self { drive, connections, attachment })
    }

    fn attach(port: &PeerPort, id: u16) -> Self {
        Self::try_attach(port, FakeDrive::new(id, "ours"), &secret()).expect("attaches")
    }

    fn reachable(&self) -> Vec<u16> {
        self.connections.with_table(|table| table.reachable(mono_now())).iter().map(|id| id.0).collect()
    }

    async fn wait_to_reach(&self, peers: &[u16]) {
        wait_until(&format!("{} reaches {peers:?}", self.drive.id), || self.reachable() == peers).await;
    }

    fn call(
        &self,
        target: u16,
        request: &[u8],
    ) -> impl Future<Output = Result<String, TransportError>> + use<> {
        let (connections, request) = (self.connections.clone(), request.to_vec());
        async move {
            let response = timeout(WAIT_MAX, connections.call(DriveId(target), MessageKind::Raft, request));
            Ok(String::from_utf8(response.await.expect("the call ends")?).expect("text"))
        }
    }

    /// Waits until two more heartbeats of `peer` have been recorded. The second was thus requested
    /// after this call.
    async fn wait_for_heartbeats(&self, peer: u16) {
        let last_seen = || self.connections.with_table(|table| table.peers[&DriveId(peer)].last_seen);
        for _ in 0..2 {
            let before = last_seen();
            wait_until("another heartbeat has arrived", || last_seen() > before).await;
        }
    }

    /// Returns [`SCANS`] of the `peers` thread of this drive's host.
    async fn scans(&self) -> usize {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.attachment.spawn(move || async move { sender.send(SCANS.get()).expect("the test waits") });
        receiver.await.expect("the task runs")
    }

    fn rejections(&self) -> String {
        self.connections.table().rejections.into_values().collect()
    }
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(timeout(WAIT_MAX, poll).await.is_ok(), "timed out waiting until {what}");
}

fn start_host(host: u16, seeds: &[SocketAddr]) -> PeerPort {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let options = PortOptions {
        host: HostId(host),
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        discovery: None,
        process_id: listener.local_addr().expect("bound").port().into(),
        initial_drives: vec![DriveId(host), DriveId(host + 256)],
        certificate: None,
    };
    PeerPort::start(listener, options, Vec::new()).expect("starts")
}

/// Relays connections to `port`. Returns the relay's address, and the number of its connections.
async fn counting_relay(port: &PeerPort) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let (address, target) = (listener.local_addr().expect("bound"), port.local_address());
    let count = Arc::new(AtomicUsize::new(0));
    let accepted = count.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            accepted.fetch_add(1, SeqCst);
            let mut server = TcpStream::connect(target).await.expect("connects");
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    (address, count)
}

#[tokio::test]
async fn all_drives_of_two_hosts_share_one_connection_while_they_attach_and_detach() {
    let two = start_host(2, &[]);
    let (relay, connections) = counting_relay(&two).await;
    let one = start_host(1, &[relay]);
    let mut targets = Vec::from([2, 258].map(|id| TestDrive::attach(&two, id)));
    let first = TestDrive::attach(&one, 1);
    first.wait_to_reach(&[2, 258]).await;
    let second = TestDrive::attach(&one, 257);
    targets.push(TestDrive::attach(&two, 514));
    second.wait_to_reach(&[1, 2, 258, 514]).await;
    first.wait_to_reach(&[2, 257, 258, 514]).await;
    for source in [&first, &second] {
        for target in [2, 258, 514] {
            assert_eq!(source.call(target, b"").await, Ok(target.to_string()));
        }
    }
    let status = second.connections.call(DriveId(258), MessageKind::Status, vec![7, 0]).await;
    assert_eq!(status.as_deref(), Ok(&b"258/7"[..]));
    let samples = second.connections.call(DriveId(258), MessageKind::LoadSamples, 9_u64.to_le_bytes().into());
    assert_eq!(samples.await.as_deref(), Ok(&b"from 9"[..]));

    let in_flight = tokio::spawn(first.call(258, HANG));
    wait_until("the request has arrived", || targets[1].drive.hung_requests.load(SeqCst) == 1).await;
    drop(targets.remove(1));
    assert_eq!(in_flight.await.expect("no panic"), Err(TransportError::NoResponse));
    first.wait_to_reach(&[2, 257, 514]).await;
    assert_eq!(first.call(258, b"").await, Err(TransportError::NotSent));
    targets.push(TestDrive::attach(&two, 258));
    first.wait_to_reach(&[2, 257, 258, 514]).await;
    assert_eq!(first.call(258, b"").await.as_deref(), Ok("258"));
    assert_eq!(connections.load(SeqCst), 1);
}

#[tokio::test]
async fn siblings_need_no_connection_and_see_a_detach_at_once() {
    let port = start_host(1, &[]);
    let [first, second, third] = [1, 257, 513].map(|id| TestDrive::attach(&port, id));
    first.wait_to_reach(&[257, 513]).await;
    second.wait_to_reach(&[1, 513]).await;
    assert_eq!(first.call(257, b"").await.as_deref(), Ok("257"));
    assert_eq!(first.connections.table().hosts.own_addresses, BTreeSet::new());

    let (task_holds, task_ends) = tokio::sync::oneshot::channel::<()>();
    second.attachment.spawn(move || async move {
        let _held = task_holds;
        std::future::pending().await
    });
    let in_flight = tokio::spawn(first.call(257, HANG));
    wait_until("the request has arrived", || second.drive.hung_requests.load(SeqCst) == 1).await;
    second.attachment.detach();
    assert_eq!((first.reachable(), second.reachable()), (vec![513], vec![]));
    assert_eq!(first.call(257, b"").await, Err(TransportError::NotSent));
    assert_eq!(second.call(1, b"").await, Err(TransportError::NotSent));
    assert_eq!(in_flight.await.expect("no panic"), Err(TransportError::NoResponse));
    assert!(timeout(WAIT_MAX, task_ends).await.is_ok(), "the drive's task has ended");
    assert!(third.connections.is_local(DriveId(257)) && !third.connections.is_local(DriveId(2)));

    let _next_incarnation = TestDrive::attach(&port, 257);
    drop(second);
    first.wait_to_reach(&[257, 513]).await;
}

#[tokio::test]
async fn an_admitted_sibling_loses_its_route_once_it_is_rejected() {
    let port = start_host(1, &[]);
    let member = TestDrive::attach(&port, 1);
    let _foreign = TestDrive::try_attach(&port, FakeDrive::new(257, "theirs"), &secret()).expect("attaches");
    member.wait_to_reach(&[257]).await;
    member.drive.record(257, DriveState::Active);
    member.wait_to_reach(&[]).await;
    assert_eq!(member.call(257, b"").await, Err(TransportError::NotSent));
}

#[tokio::test]
async fn a_hung_drive_delays_no_request_to_its_sibling() {
    let two = start_host(2, &[]);
    let (relay, connections) = counting_relay(&two).await;
    let one = start_host(1, &[relay]);
    let (hung, _healthy, caller) =
        (TestDrive::attach(&two, 2), TestDrive::attach(&two, 258), TestDrive::attach(&one, 1));
    caller.wait_to_reach(&[2, 258]).await;
    let mut calls: JoinSet<_> = (0..2 * REQUESTS_MAX).map(|_| caller.call(2, HANG)).collect();
    for _ in 0..REQUESTS_MAX {
        assert_eq!(calls.join_next().await.expect("a call").expect("ends"), Err(TransportError::NoResponse));
    }
    assert_eq!(caller.call(258, b"").await.as_deref(), Ok("258"));
    let last_seen = || caller.connections.with_table(|table| table.peers[&DriveId(258)].last_seen);
    let before = last_seen();
    wait_until("another heartbeat has arrived", || last_seen() > before).await;
    assert_eq!((hung.drive.hung_requests.load(SeqCst), connections.load(SeqCst)), (REQUESTS_MAX, 1));
}

#[tokio::test]
async fn a_rejected_drive_does_not_cut_off_its_siblings() {
    let one = start_host(1, &[]);
    let two = start_host(2, &[one.local_address()]);
    let [member, sibling] = [(&one, 1), (&two, 2)].map(|(port, id)| {
        let drive = FakeDrive::new(id, "ours");
        [258, 514].into_iter().for_each(|known| drive.record(known, DriveState::Active));
        drive.record(770, DriveState::Removed);
        TestDrive::try_attach(port, drive, &secret()).expect("attaches")
    });
    let foreign = TestDrive::try_attach(&two, FakeDrive::new(258, "theirs"), &secret()).expect("attaches");
    let [healthy, removed] = [514, 770].map(|id| TestDrive::attach(&two, id));
    foreign.wait_to_reach(&[1, 2, 514, 770]).await;
    removed.wait_to_reach(&[1, 2, 258, 514]).await;
    healthy.wait_to_reach(&[1, 2, 258, 770]).await;
    member.wait_to_reach(&[2, 514, 770]).await;
    assert_eq!(sibling.reachable(), [1, 514, 770]);
    for drive in [&member, &sibling] {
        let id = drive.drive.id;
        assert!(drive.rejections().contains("drive 258 has lost its data directory"), "drive {id}");
        assert_eq!(drive.call(258, b"").await, Err(TransportError::NotSent));
        assert!(foreign.call(id, b"").await.is_err() && removed.call(id, b"").await.is_err());
        assert_eq!(healthy.call(id, b"").await, Ok(id.to_string()));
    }
}

/// Comparing the tables for each pair of drives in each heartbeat takes cubic time.
#[tokio::test]
async fn drive_tables_are_compared_once_per_change_and_pair_of_hosts() {
    let one = start_host(1, &[]);
    let two = start_host(2, &[one.local_address()]);
    let attach = |port, id| {
        let entry = FakeDrive::new(id, "ours");
        entry.record(9, DriveState::Out);
        TestDrive::try_attach(port, entry, &secret()).expect("attaches")
    };
    let ours = [1, 257, 513].map(|id| attach(&one, id));
    let theirs = [2, 258, 514].map(|id| attach(&two, id));
    let observer = &theirs[0];
    observer.wait_to_reach(&[1, 257, 258, 513, 514]).await;
    ours[0].wait_to_reach(&[2, 257, 258, 513, 514]).await;
    let exchange = async || tokio::join!(observer.wait_for_heartbeats(1), ours[0].wait_for_heartbeats(2));
    exchange().await;
    let before = observer.scans().await;
    exchange().await;
    assert_eq!(observer.scans().await, before, "no table has changed");

    for drive in &ours {
        drive.drive.record(10, DriveState::Out);
    }
    exchange().await;
    assert_eq!(observer.scans().await, before + 2, "both connections share one copy and one comparison");
}

#[tokio::test]
async fn a_drive_that_starts_on_a_connected_host_learns_its_recorded_position() {
    let one = start_host(1, &[]);
    let two = start_host(2, &[one.local_address()]);
    let (peer, sibling) = (TestDrive::attach(&one, 1), TestDrive::attach(&two, 2));
    peer.drive.record(258, DriveState::Active);
    sibling.wait_to_reach(&[1]).await;
    peer.drive.map.send_modify(|map| {
        Arc::make_mut(map).drives.entry(DriveId(258)).and_modify(|drive| drive.position.last.frames = 7);
    });
    let frames_seen_by = |drive: &TestDrive| {
        let heartbeat = drive.connections.with_table(|table| table.peers[&DriveId(1)].heartbeat.clone());
        heartbeat.drives[&DriveId(258)].position.last.frames
    };
    sibling.wait_for_heartbeats(1).await;
    assert_eq!(frames_seen_by(&sibling), 0);

    let restarted = FakeDrive { incarnation: 1, ..FakeDrive::new(258, "ours") };
    let restarted = TestDrive::try_attach(&two, restarted, &secret()).expect("attaches");
    restarted.wait_to_reach(&[1, 2]).await;
    assert_eq!(frames_seen_by(&restarted), 7);
}

/// Protocol version 25 uses these ALPN names, and cannot decode the present heartbeats.
#[tokio::test]
async fn a_host_of_the_previous_release_is_rejected_as_incompatible() {
    let port = start_host(1, &[]);
    let _drive = TestDrive::attach(&port, 1);
    let address = port.local_address().to_string();
    for name in ["stria-node/5", "stria-guest/5"] {
        let mut tls = rustls::ClientConfig::clone(&Identity::new(HostId(2), &secret()).client);
        tls.alpn_protocols = vec![name.into()];
        let refusal = connect(&address, CONTROL_CHANNEL, Arc::new(tls)).await.map(drop).expect_err(name);
        assert!(PeerError::from(refusal).to_string().contains("incompatible release"), "{name}");
    }
}

#[tokio::test]
async fn heartbeats_report_new_and_lost_peers() {
    let one = start_host(1, &[]);
    let two = start_host(2, &[one.local_address()]);
    let (reporter, observer) = (TestDrive::attach(&one, 1), TestDrive::attach(&two, 2));
    reporter.wait_to_reach(&[2]).await;
    observer.wait_to_reach(&[1]).await;
    let is_reported = || {
        let heartbeat = observer.connections.with_table(|table| table.peers[&DriveId(1)].heartbeat.clone());
        heartbeat.reachable.contains(&DriveId(257))
    };
    let sibling = TestDrive::attach(&one, 257);
    wait_until("the new peer is reported", is_reported).await;
    drop(sibling);
    wait_until("its loss is reported", || !is_reported()).await;
}

#[tokio::test]
async fn admission_follows_a_change_of_either_drive_table() {
    let one = start_host(1, &[]);
    let two = start_host(2, &[one.local_address()]);
    let (peer, observer) = (TestDrive::attach(&one, 1), TestDrive::attach(&two, 2));
    let set_store = |drive: &TestDrive, store: &str| {
        let entry = Drive { store: store.into(), state: DriveState::Removed, ..Drive::default() };
        drive.drive.map.send_modify(|map| drop(Arc::make_mut(map).drives.insert(DriveId(9), entry)));
    };
    set_store(&observer, "old");
    observer.wait_to_reach(&[1]).await;
    set_store(&peer, "new");
    wait_until("the peer is rejected", || !observer.rejections().is_empty()).await;
    assert_eq!(observer.call(1, b"").await, Err(TransportError::NotSent));
    set_store(&observer, "new");
    observer.wait_to_reach(&[1]).await;
}

#[tokio::test]
async fn a_host_may_be_split_between_two_processes_but_a_drive_may_not_run_twice() {
    let (left, right) = (start_host(1, &[]), start_host(1, &[]));
    let other = start_host(2, &[left.local_address(), right.local_address()]);
    let (first, _second, observer) =
        (TestDrive::attach(&left, 1), TestDrive::attach(&right, 257), TestDrive::attach(&other, 2));
    observer.wait_to_reach(&[1, 257]).await;
    let moved = start_host(1, &[left.local_address()]);
    let third = TestDrive::attach(&moved, 513);
    third.wait_to_reach(&[1]).await;
    first.wait_to_reach(&[2, 513]).await;
    assert!(!first.connections.is_local(DriveId(513)) && first.connections.is_local(DriveId(769)));

    let _copies = [&right, &moved].map(|port| TestDrive::attach(port, 1));
    wait_until("the copy is rejected", || observer.rejections().contains("both have drive 1")).await;
    wait_until("the original is rejected", || third.rejections().contains("also has drive 1")).await;
    assert_eq!(observer.call(257, b"").await.as_deref(), Ok("257"));
}

#[test]
fn a_port_refuses_a_drive_of_another_host_or_secret_and_a_second_copy() {
    let port = start_host(1, &[]);
    let _first = TestDrive::attach(&port, 1);
    let error = |id, secret: &Secret| TestDrive::try_attach(&port, FakeDrive::new(id, "ours"), secret).err();
    assert_eq!(error(1, &secret()), Some(AttachError::AlreadyAttached(DriveId(1))));
    assert_eq!(error(2, &secret()), Some(AttachError::ForeignDrive { drive: DriveId(2), host: HostId(1) }));
    assert_eq!(error(257, &Secret("another".into())), Some(AttachError::DifferentSecret));
}

#[tokio::test]
async fn the_secret_obtains_the_bundle_only_until_a_drive_is_removed() {
    let port = start_host(1, &[]);
    assert!(port.sibling_bundle().is_none());
    let member = TestDrive::attach(&port, 257);
    member.drive.record(257, DriveState::Active);
    member.drive.record(258, DriveState::Active);
    assert_eq!(port.sibling_bundle().map(|(_, bundle)| bundle.pg_count), Some(8));

    let (seeds, identity) = (vec![port.local_address().to_string()], Identity::new(HostId(2), &secret()));
    let heartbeats = fetch_heartbeats(seeds.clone(), &identity).await.expect("no refusal");
    assert_eq!(Vec::from_iter(heartbeats.iter().map(|heartbeat| heartbeat.drive.0)), [257]);
    assert_eq!(*heartbeats[0].initial_drives, [DriveId(1), DriveId(257)].into(), "drive 1 is still starting");
    let fetch = async |id, key: &DriveKey| {
        let identity = Identity::new(HostId(2), &secret());
        fetch_bundle(seeds.clone(), &identity, DriveId(id), key).await.map(|bundle| bundle.is_some())
    };
    let mut new = DriveKey::random();
    assert_eq!(fetch(514, &new).await, Ok(true));
    assert_eq!(fetch(258, &new).await, Err(Distrust::DifferentKey(DriveId(258))));
    member.drive.record(258, DriveState::Removed);
    assert_eq!(fetch(258, &key_of(258)).await, Err(Distrust::Removed(DriveId(258))));
    assert_eq!(fetch(514, &new).await, Err(Distrust::NeedsToken(DriveId(514))));

    let until_s = crate::clock::now_ms() / 1_000 + 600;
    let token = |issuer, until_s| {
        JoinToken::new(&secret(), &key_of(issuer), until_s, Vec::new(), &[key_of(257).public()])
    };
    for (token, is_valid) in
        [(token(258, until_s), false), (token(257, 1), false), (token(257, until_s), true)]
    {
        let redeemed = redeem_token(&token, &seeds, DriveId(514), &new, None).await;
        assert_eq!(redeemed.ok().map(|(secret, _)| secret), is_valid.then(secret));
        new.invitation = Some(token.invite(DriveId(514), &new));
        assert_eq!(
            fetch(514, &new).await,
            is_valid.then_some(true).ok_or(Distrust::NeedsToken(DriveId(514)))
        );
    }
}

#[tokio::test]
async fn a_new_drive_takes_no_keys_from_a_host_that_has_only_the_secret() {
    let port = start_host(3, &[]);
    let removed = TestDrive::attach(&port, 3);
    removed.drive.record(1, DriveState::Active);
    let until_s = crate::clock::now_ms() / 1_000 + 600;
    let token = JoinToken::new(&secret(), &key_of(1), until_s, Vec::new(), &[key_of(2).public()]);
    let refusal =
        redeem_token(&token, &[port.local_address().to_string()], DriveId(4), &DriveKey::random(), None)
            .await;
    assert!(refusal.is_err_and(|error| error.to_string().contains("none of the members")));
}

#[tokio::test]
async fn a_removal_ends_the_trust_in_a_host_that_is_connected() {
    let left = start_host(1, &[]);
    let right = start_host(2, &[left.local_address()]);
    let (one, two) = (TestDrive::attach(&left, 1), TestDrive::attach(&right, 2));
    one.drive.record(2, DriveState::Active);
    two.wait_to_reach(&[1]).await;
    let [trusted, certificate] =
        [&left, &right].map(|port| port.identity(&secret(), 0).expect("the same secret"));
    let grant = trusted.trusted.grant_of(certificate.certificate).expect("a member is trusted");
    assert_eq!(two.call(1, b"").await.as_deref(), Ok("1"));

    one.drive.record(2, DriveState::Removed);
    wait_until("the data connections lose their grant", || !grant.is_valid()).await;
    // A new drive id does not help the host either.
    let disguised = TestDrive::attach(&right, 258);
    disguised.wait_to_reach(&[1, 2]).await;
    assert_eq!(disguised.call(1, b"").await, Err(TransportError::NoResponse));
    assert!(trusted.trusted.grant_of(certificate.certificate).is_none());
}

#[tokio::test]
async fn a_host_that_missed_a_join_trusts_the_new_drive_on_the_word_of_a_member() {
    let first = start_host(1, &[]);
    let [second, third] = [2, 3].map(|id| start_host(id, &[first.local_address()]));
    let (stale, new) = (TestDrive::attach(&first, 1), FakeDrive::new(3, "ours"));
    stale.drive.record(2, DriveState::Active);
    stale.drive.record(9, DriveState::Removed);
    let (member, new) =
        (TestDrive::attach(&second, 2), TestDrive::try_attach(&third, new, &secret()).expect("attaches"));
    new.drive.record(3, DriveState::Active);
    wait_until("it is connected", || new.reachable().contains(&1)).await;
    assert_eq!(new.call(1, b"").await, Err(TransportError::NoResponse), "its own word does not count");
    member.drive.record(3, DriveState::Active);
    stale.wait_to_reach(&[2, 3]).await;
    assert_eq!(new.call(1, b"").await.as_deref(), Ok("1"));
}
