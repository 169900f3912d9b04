//! Tests of hosts with several drives, with real Raft, metadata stores and sockets, but no shards.

use std::{
    collections::BTreeSet,
    net::TcpListener,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use stria_accounts::SecretDecryptor;
use stria_base::Secret;
use stria_meta::{Command, Consensus};
use stria_peer::PortOptions;
use stria_placement::{ClusterMap, DRIVE_ID_STRIDE, HostId, Location};
use stria_placement::{DriveId, MapChange, Recovery};
use stria_supervisor::ExitReason;
use tempfile::TempDir;

use super::*;

/// Bounds every wait. A test that passes does not come near it.
const WAIT_MAX: Duration = Duration::from_secs(90);
const PG_COUNT: u16 = 64;

/// A host without a data path.
struct TestHost {
    port: PeerPort,
    siblings: Siblings,
    folder: TempDir,
    /// Ends all waits for the cluster.
    cancellation: Cancellation,
}

impl TestHost {
    fn start(listener: TcpListener, host: u16, drives: u16, seeds: Vec<String>) -> Self {
        let options = PortOptions {
            host: HostId(host),
            seeds,
            discovery: None,
            process_id: host.into(),
            initial_drives: (0..drives).map(|slot| DriveId(host + DRIVE_ID_STRIDE * slot)).collect(),
            certificate: None,
        };
        let (port, cancellation) =
            (PeerPort::start(listener, options, Vec::new()).expect("starts"), Cancellation::default());
        let watchdog = cancellation.clone();
        thread::spawn(move || {
            thread::sleep(WAIT_MAX);
            watchdog.cancel();
        });
        Self {
            port,
            siblings: Siblings::default(),
            folder: tempfile::tempdir().expect("a folder"),
            cancellation,
        }
    }

    fn config(&self, drive: DriveId) -> ClusterConfig {
        ClusterConfig {
            id: drive,
            name: None,
            seeds: self.port.options().seeds.clone(),
            search: None,
            listen: self.port.local_address(),
            is_witness: false,
            is_secondary: false,
            replicas: None,
            is_pair: false,
            zone: String::new(),
            location: Location { host: self.port.options().host.to_string(), ..Location::default() },
            weight: 100,
            bootstraps: false,
            rebalance_bytes_per_s: None,
            raft: Default::default(),
            phi_threshold: 8,
            consistency: Default::default(),
            async_lag_max: Duration::ZERO,
            connect_timeout: Duration::ZERO,
            request_timeout: Duration::ZERO,
            health_check_interval: Duration::ZERO,
            secret: Some(Secret("0123456789abcdef0123456789abcdef".into())),
            secret_file: None,
            is_secret_derived: false,
            token: None,
            certificate: None,
        }
    }

    fn directory(&self, drive: DriveId) -> PathBuf {
        let directory = self.folder.path().join(drive.to_string());
        std::fs::create_dir_all(&directory).expect("a folder");
        directory
    }

    fn join(&self, drive: DriveId, incarnation: u64) -> Result<ClusterMember, ServeError> {
        let (config, directory) = (self.config(drive), self.directory(drive));
        let record = MemberRecord {
            drive,
            incarnation,
            store: format!("{:032x}", drive.0),
            bootstraps_alone: false,
            boot_ids: (1..=incarnation).collect(),
            derived: Default::default(),
            key: stria_peer::drive_key::DriveKey::from_seed(drive.to_string()),
        };
        let (compile, no_keys) = (stria_s3::config::settings::compile, SecretDecryptor::new(|_| None));
        let bundle = JoinBundle {
            restore_id: 0,
            pg_count: PG_COUNT,
            key_ids: Vec::new(),
            root_credentials_hash: 0,
            files: [].into(),
        };
        let resources = DriveResources {
            read_only: Default::default(),
            name: DriveName::default(),
            meta: MetaStore::open(&directory, compile, no_keys)?,
            upgrade_hold: UpgradeHold::load(&directory)?,
            port: self.port.clone(),
            siblings: self.siblings.clone(),
            shards: 1,
            bundle,
            cancellation: self.cancellation.clone(),
        };
        ClusterMember::join(&config, &record, resources)
    }
}

fn bind() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").expect("a port")
}

/// Starts all initial drives of `hosts` concurrently.
fn join_all(hosts: &[TestHost], incarnation: u64) -> Vec<ClusterMember> {
    thread::scope(|scope| {
        let drives =
            hosts.iter().flat_map(|host| host.port.options().initial_drives.iter().map(move |id| (host, id)));
        let threads: Vec<_> =
            drives.map(|(host, id)| scope.spawn(move || host.join(*id, incarnation))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic").expect("joins")).collect()
    })
}

fn map_of(drive: &ClusterMember) -> Arc<ClusterMap> {
    drive.local.cluster.state().cluster.clone()
}

/// Returns the number of drives that store a PG.
fn placed_drives(map: &ClusterMap) -> usize {
    map.pgs.iter().flat_map(|mapping| &mapping.acting).collect::<BTreeSet<_>>().len()
}

fn addresses(map: &ClusterMap) -> BTreeSet<String> {
    map.drives.values().map(|drive| drive.address.clone()).collect()
}

/// Creates a bucket through `drive`, and returns its id.
fn create_bucket(host: &TestHost, drive: &ClusterMember, name: &str) -> u64 {
    let create = Command::CreateBucket {
        name: name.into(),
        owner: "o".into(),
        region: String::new(),
        pgs: 4,
        configs: Default::default(),
        creator: None,
        now_ms: 5,
    };
    let consensus = drive.control_plane();
    let outcome = join::block_on(&host.cancellation, async { Ok(consensus.propose(create).await) });
    outcome.expect("it ends in time").expect("commits").buckets[name].bucket_id().0
}

fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + WAIT_MAX;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_single_host_bootstraps_restarts_and_adds_and_removes_a_drive() {
    let hosts = [TestHost::start(bind(), 1, 6, Vec::new())];
    let (host, drives) = (&hosts[0], join_all(&hosts, 1));
    assert_eq!(
        (placed_drives(&map_of(&drives[0])), drives[0].local.cluster.raft_status().voters.len()),
        (6, 5)
    );
    assert_eq!(addresses(&map_of(&drives[0])), [host.port.local_address().to_string()].into());
    assert!(
        drives[0].local.cluster.connections.table().hosts.own_addresses.is_empty(),
        "it never dials itself"
    );
    assert_eq!(create_bucket(host, &drives[1], "a"), 0);
    drop(drives);

    let mut drives = join_all(&hosts, 2);
    let after_gap = create_bucket(host, &drives[1], "b");
    assert!(after_gap > 1, "the metadata may be a copy that has forgotten bucket 1");
    // The drive may have learned of the last restarts only while it created that bucket.
    let next = create_bucket(host, &drives[1], "c");
    assert_eq!(create_bucket(host, &drives[1], "d"), next + 1);
    drop(drives.remove(0));
    let id = DriveId(1 + DRIVE_ID_STRIDE * 6);
    let bundle = join::fetch_bundle(
        &host.config(id),
        host.folder.path(),
        &Default::default(),
        &host.port,
        &host.cancellation,
    )
    .expect("a sibling runs");
    assert_eq!(bundle.map(|bundle| bundle.pg_count), Some(PG_COUNT));
    let added = host.join(id, 1).expect("joins although drive 1 is stopped");
    let restarted = host.join(DriveId(1), 3).expect("rejoins");
    assert_eq!(map_of(&restarted).drives.len(), 7);

    // A graceful removal would wait for the reports of shards.
    let removal = Command::Cluster(MapChange::Recover(Recovery { lost: vec![id], survivors: Vec::new() }));
    let failure = join::block_on(&host.cancellation, async {
        restarted.local.cluster.raft.propose(removal).await.expect("commits");
        Ok(added.failure().await)
    });
    assert_eq!(failure.expect("it fails in time"), DriveFailure::Exit(ExitReason::Removed));
    assert!(!restarted.local.cluster.connections.table().reachable(clock::mono_now()).contains(&id));
}

#[test]
fn a_mirror_reports_diverged_metadata() {
    let hosts = [TestHost::start(bind(), 1, 2, Vec::new())];
    drop(join_all(&hosts, 1));
    // The change has valid checksums, as after an error in memory.
    let directory = hosts[0].directory(DriveId(1));
    let no_keys = SecretDecryptor::new(|_| None);
    let opened = MetaStore::open(&directory, stria_s3::config::settings::compile, no_keys);
    let mut meta = opened.expect("opens");
    meta.apply(&Command::Cluster(MapChange::PauseRebalance(true))).expect("durable").expect("accepted");
    drop(meta);

    for drive in &join_all(&hosts, 2) {
        wait_until("it reports the other", || drive.local.cluster.diverged_peers.borrow().len() == 1);
    }
}

#[test]
fn the_first_mappings_cover_all_drives_of_all_seed_hosts() {
    let listeners = [bind(), bind(), bind()];
    let seeds = listeners.each_ref().map(|listener| listener.local_addr().expect("bound").to_string());
    let start = |(listener, host)| TestHost::start(listener, host, 2, seeds.to_vec());
    let hosts: Vec<_> = listeners.into_iter().zip(1..).map(start).collect();
    let drives = join_all(&hosts, 1);
    assert_eq!(placed_drives(&map_of(&drives[0])), 6);
    assert_eq!(addresses(&map_of(&drives[0])), seeds.into());
}

#[test]
fn cancellation_ends_the_wait_for_a_missing_drive_and_detaches_the_drive() {
    let host = TestHost::start(bind(), 1, 3, Vec::new());
    thread::scope(|scope| {
        let late = scope.spawn(|| {
            join::fetch_bundle(
                &host.config(DriveId(769)),
                host.folder.path(),
                &Default::default(),
                &host.port,
                &host.cancellation,
            )
        });
        let initial = scope.spawn(|| host.join(DriveId(1), 1).map(drop));
        wait_until("the drive has started", || {
            host.directory(DriveId(1)).join(stria_meta::DATA_FILE).exists()
        });
        host.cancellation.cancel();
        for outcome in [late.join().expect("no panic").map(drop), initial.join().expect("no panic")] {
            assert!(matches!(outcome, Err(ServeError::Join(JoinError::Cancelled))), "{outcome:?}");
        }
    });
    let again = host.join(DriveId(1), 2).map(drop);
    assert!(matches!(again, Err(ServeError::Join(JoinError::Cancelled))), "it attaches again: {again:?}");
}
