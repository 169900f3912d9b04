//! Regression tests for clusters: paused and stopping hosts, admin commands, and locks.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::Duration,
};

use stria_api::client;
use stria_base::{Credentials, Secret};
use stria_harness::{
    faults::HungCore,
    hosts::{Hosts, ask, cluster, drive_status},
    iam::{Key, allowing, do_all},
    *,
};

/// Requests that queued up while a host was paused reach it before the metadata changes do.
#[test]
#[ignore = "slow: real timeouts"]
fn resumed_host_does_not_use_stale_metadata() {
    let hosts = Hosts::new();
    let [one, _two, three] = hosts.start_three();
    let port = one.ports.s3;
    put("/docs", "").send_to(port).expect(200);
    let attach = "Action=AttachUserPolicy&UserName=ann&PolicyArn=arn:aws:iam::aws:policy/readwrite";
    do_all(port, &["Action=CreateUser&UserName=ann", attach]);
    let ann = Key::of(port, "ann");
    let mut connections = [(); 8].map(|()| Connection::open_to(three.ports.s3));
    ann.send(three.ports.s3, head("/docs")).expect(200);
    three.signal("STOP");
    let deletion =
        stria_harness::iam::iam(&format!("Action=DeleteAccessKey&UserName=ann&AccessKeyId={}", ann.0));
    wait_for("the deletion", || [200, 404].contains(&deletion.send_to(port).status).then_some(()));
    connections.iter_mut().for_each(|connection| connection.write(&head("/docs").by(ann.0, ann.1).bytes()));
    three.signal("CONT");
    for mut connection in connections {
        let status = connection.response("HEAD").status;
        assert!([403, 503].contains(&status), "{status}");
    }
    wait_for("its return", || (head("/docs").send_to(three.ports.s3).status == 200).then_some(()));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn uploads_through_other_hosts_survive_a_graceful_shutdown() {
    let hosts = Hosts::new();
    let [one, mut two, _three] = hosts.start_three();
    put("/docs", "").send_to(one.ports.s3).expect(200);
    let bytes = body(3 << 20, 1);
    let uploads = (0..12).map(|key| {
        let (head, _) = put(&format!("/docs/{key}"), bytes.clone()).parts();
        let mut connection = Connection::open_from([127, 0, 0, 20 + key].into(), one.ports.s3);
        connection.write_all(&[&head, &bytes[..2 << 20]].concat());
        connection
    });
    let uploads: Vec<Connection> = uploads.collect();
    two.signal("TERM");
    wait_for("other primaries", || (drive_status(2, &one)["primary_pgs"] == 0).then_some(()));
    // By now it would have ended.
    thread::sleep(Duration::from_secs(2));
    let finish = |mut connection: Connection| {
        connection.write_all(&bytes[2 << 20..]);
        connection
    };
    for mut connection in uploads.into_iter().map(finish).collect::<Vec<_>>() {
        connection.response("PUT").expect(200);
    }
    assert!(two.wait().success());
    (0..12).for_each(|key| drop(get(&format!("/docs/{key}")).send_to(one.ports.s3).expect_body(&bytes)));
}

/// Sends the bytes of a request to an admin port, and returns the status of the response.
fn status_of(port: u16, request: &[u8]) -> String {
    let (mut stream, mut line) = (TcpStream::connect(("127.0.0.1", port)).expect("connects"), [0; 12]);
    stream.write_all(request).and_then(|()| stream.read_exact(&mut line)).expect("an answer");
    String::from_utf8_lossy(&line[9..]).into_owned()
}

#[test]
fn rejected_admin_command_cannot_be_replayed() {
    let hosts = Hosts::new();
    let [one, _two, _three] = hosts.start_three();
    let mut order = delete("/cluster/nodes/4");
    order.signer.service = "stria";
    let overheard = order.bytes();
    assert_eq!(status_of(one.ports.admin, &overheard), "409", "there is no such drive");
    let _four = hosts.start(4);
    assert_eq!(status_of(one.ports.admin, &overheard), "409");
    let output = cluster(&one, &["remove-node", "4"]);
    assert!(output.contains("removing drive ") && output.contains("(id 4) once"), "{output}");
}

#[test]
#[ignore = "slow: many waiting clients"]
fn locks_are_authorized_by_policy_and_allow_many_waiters() {
    const PARTIES: usize = 80;
    let hosts = Hosts::new();
    let [one, _two, _three] = hosts.start_three();
    do_all(one.ports.s3, &["Action=CreateUser&UserName=ann"]);
    let ann = Key::of(one.ports.s3, "ann");
    let claim = |name: &str| {
        let key = Credentials { access_key: ann.0.into(), secret_key: Secret(ann.1.into()) };
        let (address, path) =
            (([127, 0, 0, 1], one.ports.admin).into(), format!("/cluster/locks/{name}?owner=a"));
        client::ApiClient::unsigned(address).request_signed("POST", &path, &key).expect("an answer").0
    };
    assert_eq!(claim("ann.job"), 403);
    let policy = allowing(r#"["stria:UseLock"]"#, r#"["arn:stria:stria:::lock/ann.*"]"#);
    do_all(
        one.ports.s3,
        &[&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={policy}")],
    );
    assert_eq!((claim("ann.job"), claim("job")), (200, 403));
    thread::scope(|scope| {
        for party in 0..PARTIES {
            let one = &one;
            scope.spawn(move || {
                let path = format!("/cluster/locks/start?owner={party}&parties={PARTIES}&lease=600&wait=30");
                wait_for("all parties", || (ask(one, "POST", &path).0 == 200).then_some(()));
            });
            // Connections that have not authenticated yet are evicted in favour of newer ones.
            thread::sleep(Duration::from_millis(20));
        }
    });
}

#[test]
#[ignore = "needs python3 and ptrace"]
fn host_with_a_hung_core_is_marked_down_until_the_core_runs_again() {
    let hosts = Hosts::new();
    let servers = hosts.start_three();
    put("/docs", "").send_to(servers[0].ports.s3).expect(200);
    // The leader is the hardest case, because it must notice its own failure.
    let leader =
        ask(&servers[0], "GET", "/cluster/leader").1["drive_id"].as_u64().expect("a leader") as usize;
    let other = &servers[leader % 3];
    let hung = HungCore::core(&servers[leader - 1], 1).expect("this test needs permission to use ptrace");
    wait_for("the failover", || (drive_status(leader, other)["primary_pgs"] == 0).then_some(()));
    assert_eq!(drive_status(leader, other)["is_up"], false);
    for key in 0..32 {
        put(&format!("/docs/{key}"), "text").send_to(other.ports.s3).expect(200);
    }
    put("/more", "").send_to(other.ports.s3).expect(200);
    drop(hung);
    wait_for("the host's return", || (drive_status(leader, other)["is_up"] == true).then_some(()));
    // The others see its heartbeats before it has renewed its lease with the new leader.
    let port = servers[leader - 1].ports.s3;
    wait_for("the host's lease", || (get("/-/health").send_to(port).status == 200).then_some(()));
    get("/docs/0").send_to(port).expect(200).expect_body(b"text");
}

/// The next pass is otherwise due at midnight, and the old primary may not have finished its own.
#[test]
#[ignore = "slow: faults of a cluster"]
fn lifecycle_rules_run_again_in_a_pg_whose_primary_has_changed() {
    let hosts = Hosts::new();
    let [one, _two, three] =
        hosts.start_three_with(|id| hosts.start_through(&["env", "STRIA_BUCKET_PGS=32"], id));
    let send = |request: Request| request.send_to(one.ports.s3);
    let write = || (0..100).for_each(|key| drop(send(put(&format!("/docs/{key}"), "")).expect(200)));
    let listed =
        || Some(send(get("/docs"))).filter(|it| it.status == 200).map(|it| elements(&it.text(), "Key").len());
    send(put("/docs", "")).expect(200);
    write();
    let rule = "<Rule><Status>Enabled</Status><Filter/><Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule>";
    let rules = format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>");
    send(stria_harness::store::document("/docs?lifecycle", &rules)).expect(200);
    wait_for("the first pass", || listed().filter(|count| *count == 0));
    write();
    three.signal("KILL");
    wait_for("a pass after the failover", || listed().filter(|count| *count < 100));
}
