//! Hosts that have the variables of deployment templates, names as ids, or `--bootstrap`.

use std::{collections::BTreeMap, path::Path, process::Command};

use stria_api::{client, cluster::ClusterStatus};
use stria_harness::{server::stria_command, *};

/// The variables that both hosts of a pair get, apart from their addresses. There is no secret.
const TEMPLATE: [(&str, &str); 17] = [
    ("CLUSTER_ENABLED", "true"),
    ("CLUSTER_NAME", "test-cluster"),
    ("DISCOVERY_METHOD", "docker"),
    ("CLUSTER_NODES", "localhost,127.0.0.1"),
    ("REPLICATION_FACTOR", "2"),
    ("REPLICATION_STRATEGY", "SimpleStrategy"),
    ("DEFAULT_READ_CONSISTENCY", "ONE"),
    ("DEFAULT_WRITE_CONSISTENCY", "ALL"),
    ("ENABLE_TLS", "false"),
    ("MAX_CONNECTIONS_PER_NODE", "50"),
    ("CONNECTION_TIMEOUT_MS", "5000"),
    ("REQUEST_TIMEOUT_MS", "30000"),
    ("SYNC_INTERVAL_MS", "1000"),
    ("METRICS_ENABLED", "true"),
    ("HEALTH_CHECK_INTERVAL_SECS", "10"),
    ("ENABLE_ENCRYPTION", "true"),
    ("ENCRYPTION_KEY", "9c1f4e7ab2d8305f6e41c7a90b3d58e2f7146ac9d03b85e17f2a64c8b95d0e3a"),
];

/// A host that has no flags.
struct Host {
    env: BTreeMap<&'static str, String>,
    s3: u16,
    admin: u16,
    peer: u16,
}

fn free_port() -> u16 {
    must(free_address()).port()
}

impl Host {
    fn new(folder: &Path, name: &str) -> Self {
        let [s3, admin, peer] = [(); 3].map(|()| free_port());
        let host = Self { env: BTreeMap::new(), s3, admin, peer };
        // These keep the server small and on the loopback address, and let the tests sign.
        host.with(&[
            ("STRIA_LISTEN", "127.0.0.1:1"),
            ("STRIA_ADMIN_LISTEN", "127.0.0.1:2"),
            ("STRIA_NODE_LISTEN", "127.0.0.1:3"),
            ("STRIA_CORES", "1"),
            ("STRIA_MEMORY", "256M"),
            ("STRIA_PG_COUNT", "8"),
            ("STRIA_ROOT_ACCESS_KEY", ACCESS_KEY),
            ("STRIA_ROOT_SECRET_KEY", SECRET_KEY),
        ])
        .with(&[
            ("NODE_ID", name),
            ("STORAGE_PATH", &folder.join(name).display().to_string()),
            ("NODE_API_PORT", &s3.to_string()),
            ("NODE_ADMIN_PORT", &admin.to_string()),
            ("NODE_RPC_PORT", &peer.to_string()),
        ])
    }

    fn with(mut self, variables: &[(&'static str, &str)]) -> Self {
        self.env.extend(variables.iter().map(|(name, value)| (*name, (*value).to_owned())));
        self
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = stria_command();
        command.args(words).envs(&self.env);
        command
    }

    fn serve(&self, flags: &[&str]) -> Process {
        must(Process::spawn(self.command(&["serve"]).args(flags), None))
    }

    /// Runs `stria cluster WORDS` in the host's environment, and returns both outputs.
    fn run(&self, words: &[&str]) -> String {
        let ended = must(self.command(&["cluster"]).args(words).output());
        String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned()
    }

    fn wait_for_status(&self, what: &str, condition: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
        wait_for(what, || serde_json::from_str(&self.run(&["status", "--json"])).ok().filter(&condition))
    }

    /// Sends a request until it gets a response other than 503.
    fn send(&self, request: &Request) -> Response {
        wait_for("response", || Some(request.send_once_to(self.s3)).filter(|it| it.status != 503))
    }
}

fn wait_for_log(process: &mut Process, text: &str) -> String {
    must(process.wait_until(text, |process| process.log().contains(text)));
    process.log()
}

fn start<const N: usize>(hosts: [&Host; N]) -> [Process; N] {
    let mut processes = hosts.map(|host| host.serve(&[]));
    processes.iter_mut().for_each(|process| drop(wait_for_log(process, "ready after")));
    processes
}

fn fetch(port: u16, path: &str) -> Option<String> {
    client::call(([127, 0, 0, 1], port).into(), "GET", path).ok()
}

fn pair(folder: &Path, names: [&str; 2], roles: [&str; 2]) -> [Host; 2] {
    let hosts = [0, 1].map(|nth| Host::new(folder, names[nth]).with(&[("NODE_ROLE", roles[nth])]));
    let seeds = format!("localhost:{},127.0.0.1:{}", hosts[0].peer, hosts[1].peer);
    hosts.map(|host| {
        let admin = host.admin.to_string();
        host.with(&TEMPLATE).with(&[("CLUSTER_SEEDS", &seeds), ("METRICS_PORT", &admin)])
    })
}

#[test]
fn the_template_of_two_hosts_creates_a_pair() {
    let folder = tempfile::tempdir().expect("a directory");
    let [one, two] = pair(folder.path(), ["node-1", "node-2"], ["primary", "secondary"]);
    let processes = start([&one, &two]);
    for log in processes.iter().map(Process::log) {
        let unused = Vec::from_iter(log.lines().filter(|line| line.contains("no effect")));
        assert!(unused.len() == 1 && unused[0].contains("TLS between hosts stays on"), "{log}");
    }
    // A rotation of the key must not change the secret.
    assert!(folder.path().join("node-1").join(stria_datadir::SECRET_FILE).exists());
    let status = two.wait_for_status("a status", |_| true);
    assert!(status.settings.is_pair && status.settings.replicas == 2 && status.voters.len() == 2);
    let text = one.run(&["status"]);
    assert!(text.contains("node-1") && text.contains("node-2"), "{text}");
    let refusal = one.run(&["ok-to-stop", "node-2"]);
    assert!(refusal.contains("(id 2) cannot be stopped safely: the hosts are a pair"), "{refusal}");

    one.send(&put("/kept", "")).expect(200);
    one.send(&put("/kept/key", body(50_000, 1))).expect(200);
    let response = two.send(&get("/kept/key")).expect(200);
    assert_eq!(response.must("x-amz-server-side-encryption"), "AES256");
    response.expect_body(&body(50_000, 1));
    let metrics = fetch(two.admin, "/admin/metrics").expect("a page");
    assert!(metrics.contains(r#"cluster_name="test-cluster""#));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_pair_with_arbitrary_names_keeps_its_roles_and_survives_the_loss_of_its_primary() {
    let folder = tempfile::tempdir().expect("a directory");
    // The secondary has the lower id, so it is the first leader.
    let [alpha, beta] = pair(folder.path(), ["alpha", "beta"], ["primary", "secondary"]);
    let [primary, _secondary] = start([&alpha, &beta]);
    alpha.send(&put("/kept", "")).expect(200);
    alpha.send(&put("/kept/key", body(50_000, 1))).expect(200);
    beta.wait_for_status("alpha as the leader", |status| status.leader == Some(13));

    drop(primary);
    beta.wait_for_status("read-only host", |status| status.is_read_only);
    beta.send(&get("/kept/key")).expect(200).expect_body(&body(50_000, 1));
    put("/kept/new", "refused").send_once_to(beta.s3).expect(503);

    let [primary] = start([&alpha]);
    beta.send(&put("/kept/new", "accepted")).expect(200);
    beta.wait_for_status("alpha as the leader", |status| status.leader == Some(13));

    drop(primary);
    beta.wait_for_status("read-only host", |status| status.is_read_only);
    let report = beta.run(&["recover", "--lost", "alpha", "--accept-loss"]);
    assert!(report.contains("accepts writes again"), "{report}");
    let response = beta.send(&put("/kept/alone", "accepted")).expect(200);
    assert_eq!(response.must("x-stria-durable"), "all");
}

#[test]
fn names_that_stand_for_one_id_form_no_cluster() {
    let folder = tempfile::tempdir().expect("a directory");
    let hosts = pair(folder.path(), ["east-1", "west-1"], ["primary", "secondary"]);
    for process in &mut hosts.each_ref().map(|host| host.serve(&[])) {
        assert!(!wait_for_log(process, "two names stand for this id").contains("ready after"));
    }
}

#[test]
fn bootstrap_creates_a_cluster_from_an_empty_directory_unless_one_exists() {
    let folder = tempfile::tempdir().expect("a directory");
    let hosts = ["alpha", "beta"].map(|name| Host::new(folder.path(), name));
    let [first, second, absent] = [hosts[0].peer, hosts[1].peer, free_port()];
    let seeds = format!("127.0.0.1:{first},127.0.0.1:{second},127.0.0.1:{absent}");
    let shared =
        [("CLUSTER_SEEDS", &*seeds), ("CLUSTER_SECRET", CLUSTER_SECRET), ("REPLICATION_FACTOR", "2")];
    let [alpha, beta] = hosts.map(|host| host.with(&shared));
    let mut creator = alpha.serve(&["--bootstrap"]);
    wait_for_log(&mut creator, "ready after");
    alpha.send(&put("/kept", "")).expect(200);
    alpha.send(&put("/kept/key", "written alone")).expect(200);

    let other_secret = format!("--cluster-secret={}", String::from_iter(CLUSTER_SECRET.chars().rev()));
    wait_for_log(
        &mut beta.serve(&["--bootstrap", &other_secret]),
        "a running seed may already have a cluster",
    );

    let mut joiner = beta.serve(&["--bootstrap"]);
    assert!(wait_for_log(&mut joiner, "ready after").contains("remove --bootstrap"));
    beta.send(&get("/kept/key")).expect(200).expect_body(b"written alone");
    let status = beta.wait_for_status("both hosts", |status| status.drives.len() == 2);
    assert!(status.settings.replicas == 2 && !status.settings.is_pair);

    // Without its data and without seeds, a host learns of the cluster only when that dials it.
    drop(joiner);
    must(std::fs::remove_dir_all(folder.path().join("beta")));
    let mut emptied = beta;
    emptied.env.remove("CLUSTER_SEEDS");
    wait_for_log(&mut emptied.serve(&["--bootstrap"]), "already belongs to a cluster");
}

#[test]
fn a_host_without_seeds_bootstraps_once_and_has_a_port_for_metrics() {
    let (folder, metrics) = (tempfile::tempdir().expect("a directory"), free_port());
    let host = Host::new(folder.path(), "node-1")
        .with(&[("CLUSTER_SECRET", CLUSTER_SECRET), ("METRICS_PORT", &metrics.to_string())]);
    let mut process = host.serve(&["--bootstrap"]);
    wait_for_log(&mut process, "ready after");
    host.send(&put("/kept", "")).expect(200);
    drop(process);

    let mut process = host.serve(&["--replicas=2"]);
    assert!(wait_for_log(&mut process, "ready after").contains("stria cluster set replicas 2"));
    host.send(&head("/kept")).expect(200);
    assert!(fetch(metrics, "/metrics").expect("a page").contains("stria_cluster_drive_up"));
    assert!(fetch(metrics, "/health").is_none() && fetch(metrics, "/console/").is_none());
}
