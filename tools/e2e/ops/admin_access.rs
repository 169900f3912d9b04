//! Access to the admin port over TCP, TLS and its Unix socket.

use std::{
    io::copy,
    net::{TcpListener, TcpStream},
    os::unix::process::CommandExt,
    process::Command,
    thread,
    time::Duration,
};

use stria_api::client;
use stria_base::{Credentials, Secret};
use stria_harness::{
    hosts::Hosts,
    iam::{document, encoded, iam, statement},
    relay::proxy,
    server::{ACCESS_KEY, SECRET_KEY, Server, Topology, refused_with, stria_command},
    store::{ROOT, Store},
    tls, *,
};

fn send(port: u16, request: &str) -> u16 {
    let mut connection = Connection::open_to(port);
    connection.write(request.as_bytes());
    connection.response("GET").status
}

fn command_as_root(port: u16, path: &str) -> u16 {
    let root = Credentials { access_key: ACCESS_KEY.into(), secret_key: Secret(SECRET_KEY.into()) };
    client::ApiClient::unsigned(([127, 0, 0, 1], port).into())
        .request_signed("POST", path, &root)
        .expect("a response")
        .0
}

/// Sends a request through the port's Unix socket as the user `uid`, and returns the status.
fn send_locally(server: &Server, uid: Option<u32>, request: &str) -> String {
    const CLIENT: &str = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect('\\0' + sys.argv[1]); \
        s.sendall(sys.argv[2].encode()); print(s.recv(12)[9:].decode())";
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", CLIENT, &stria_api::socket_names(server.setup().admin)[0], request]).current_dir("/");
    uid.map(|uid| python.uid(uid));
    String::from_utf8_lossy(&python.output().expect("it runs").stdout).trim().to_owned()
}

#[test]
#[ignore = "needs root and python3"]
fn only_the_servers_user_is_trusted_on_the_socket() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(&folder.path().join("data"));
    let request = |path: &str, header: &str| format!("GET {path} HTTP/1.1\r\nhost: x\r\n{header}\r\n");
    assert_eq!(send_locally(&server, None, &request("/top", "")), "200");
    assert_eq!(send_locally(&server, Some(65534), &request("/top", "")), "403");
    assert_eq!(send_locally(&server, Some(65534), &request("/health", "")), "200");
    for header in
        ["x-forwarded-for: 192.0.2.7", "forwarded: for=192.0.2.7", "x-real-ip: 192.0.2.7", "via: 1.1 p"]
    {
        assert_eq!(
            send_locally(&server, None, &request("/top", &format!("{header}\r\n"))),
            "403",
            "{header}"
        );
    }
}

#[test]
fn a_command_that_is_suspended_while_it_waits_on_the_socket_continues() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(&folder.path().join("data"));
    server.signal("STOP");
    let mut scrub = stria_command();
    scrub.args(["scrub", &format!("--admin-listen={}", server.setup().admin)]);
    let mut scrub = must(Process::spawn(&mut scrub, None));
    for name in ["STOP", "CONT"].repeat(10) {
        thread::sleep(Duration::from_millis(50));
        must(stria_harness::signal(scrub.pid(), name));
    }
    server.signal("CONT");
    assert!(must(scrub.wait()).success(), "{}", scrub.log());
}

#[test]
fn a_port_that_requires_tls_refuses_plain_requests_and_commands_use_it() {
    let file = |suffix| format!("{}/first.{suffix}", tls::FIXTURES);
    let store = Store::start(&["--admin-tls=true", "--tls-cert", &file("pem"), "--tls-key", &file("key")]);
    let port = store.ports.admin;
    get("/health").send_to(port).expect(200);
    get("/metrics").send_to(port).expect(426);
    get("/scrub").for_admin().send_to(port).expect(426);
    store.run(&format!("scrub --admin-listen=127.0.0.1:{port}"));

    // A port forward has no socket, as a server on another machine has none.
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let line = format!("scrub --shallow --admin-listen={}", listener.local_addr().expect("bound"));
    thread::spawn(move || {
        for mut client in listener.incoming().flatten().take(32) {
            let mut server = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
            let (mut from, mut to) =
                (client.try_clone().expect("a socket"), server.try_clone().expect("a socket"));
            thread::spawn(move || copy(&mut from, &mut to));
            let _ = copy(&mut server, &mut client);
        }
    });
    assert!(store.try_run(ROOT, &line).expect_err("it is plain").contains("--admin-tls"));
    store.run(&format!("{line} --admin-tls=true"));

    let folder = tempfile::tempdir().expect("a directory");
    assert!(refused_with(folder.path(), &["--admin-tls=true".into()]).contains("needs a certificate"));
}

#[test]
fn tcp_clients_need_a_signature_for_all_but_health_and_metrics() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(&folder.path().join("data"));
    let status = |line: &str| send(server.ports.admin, &format!("{line} HTTP/1.1\r\nhost: x\r\n\r\n"));
    assert_eq!(["GET /health", "GET /metrics", "GET /top", "GET /wait"].map(status), [200, 200, 403, 403]);

    let (remote, requests) = proxy(server.ports.admin, "x-forwarded-for: 192.0.2.7\r\n");
    assert_eq!(command_as_root(remote, "/scrub/shallow"), 202);
    assert_eq!(send(remote, &requests.recv().expect("overheard")), 409, "a replay");

    for words in [&["scrub", "--shallow"][..], &["top", "--json"]] {
        let mut command = stria_command();
        command
            .args(words)
            .arg(format!("--admin-listen=127.0.0.1:{remote}"))
            .arg("--data")
            .arg(server.data());
        let unsigned = command.output().expect("it runs");
        assert!(String::from_utf8_lossy(&unsigned.stderr).contains("root"), "{words:?}: {unsigned:?}");
        assert!(!unsigned.status.success());
        command.env("STRIA_ROOT_ACCESS_KEY", ACCESS_KEY).env("STRIA_ROOT_SECRET_KEY", SECRET_KEY);
        let signed = command.output().expect("it runs");
        assert!(signed.status.success(), "{words:?}: {signed:?}");
    }
}

#[test]
fn join_tokens_do_not_cross_the_network() {
    let hosts = Hosts::new();
    let [one, _two, _three] = hosts.start_three();
    assert_eq!(command_as_root(proxy(one.ports.admin, "").0, "/cluster/token"), 403);
    assert_eq!(command_as_root(one.ports.admin, "/cluster/token"), 200);
}

#[test]
fn the_policy_of_a_lock_request_sees_the_tls_of_the_admin_port() {
    let file = |suffix| format!("{}/first.{suffix}", tls::FIXTURES);
    let store = Store::start_in(Topology::Hosts, &["--tls-cert", &file("pem"), "--tls-key", &file("key")]);
    let ann = store.new_key("user add ann");
    let mut grant = statement("Allow", "stria:UseLock", "*");
    grant["Condition"] = serde_json::json!({"Bool": {"aws:SecureTransport": "true"}});
    let policy = encoded(&document(serde_json::json!([grant])));
    store.ok(iam(&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={policy}")));
    let status = |mut connection: Connection| {
        connection.write(&get("/cluster/locks").by(ann.0, ann.1).for_admin().bytes());
        connection.response("GET").status
    };
    wait_for("the grant", || (status(tls::connect(store.ports.admin)) == 200).then_some(()));
    assert_eq!(status(Connection::open_to(store.ports.admin)), 403);
}

#[test]
fn unread_responses_hold_little_memory_in_the_kernel() {
    let store = Store::start_in(Topology::Drive, &[]);
    let mut connection = Connection::open_to(store.ports.admin);
    connection.write("GET /console/app.js HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(1000).as_bytes());
    let unsent_bytes = || {
        let table = must(std::fs::read_to_string("/proc/net/tcp"));
        let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        let of_port = rows.filter(|row| row[1].ends_with(&format!(":{:04X}", store.ports.admin)));
        of_port.map(|row| u64::from_str_radix(&row[4][..8], 16).expect("a number")).sum::<u64>()
    };
    let mut previous = 0;
    let settled = wait_for("a full send queue", || {
        // The port's thread also serves the first connection during these requests.
        (0..20).for_each(|_| drop(get("/health").send_to(store.ports.admin)));
        let bytes = unsent_bytes();
        (std::mem::replace(&mut previous, bytes) == bytes && bytes > 0).then_some(bytes)
    });
    assert!(settled < 256 << 10, "{settled}");
}
