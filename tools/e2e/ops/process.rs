//! Start and end of the server's process: restarts keep everything, signals lose nothing, and a
//! start that fails names the cause.

use std::path::Path;

use stria_harness::{
    server::{Server, refused, setup},
    *,
};

use crate::ops::operator::half_sent;

const SIZES: [usize; 6] = [0, 10, 32 << 10, (32 << 10) + 1, 300_000, 6 << 20];

fn write_all(port: u16) {
    put("/kept", "").send_to(port).expect(200);
    for (i, size) in SIZES.into_iter().enumerate() {
        put(&format!("/kept/{size}"), body(size, i as u64))
            .with("x-amz-meta-i", "1")
            .send_to(port)
            .expect(200);
    }
    put("/kept/gone", "x").send_to(port).expect(200);
    delete("/kept/gone").send_to(port).expect(204);
}

fn read_all(port: u16) {
    for (i, size) in SIZES.into_iter().enumerate() {
        let got = get(&format!("/kept/{size}")).send_to(port).expect(200).expect_body(&body(size, i as u64));
        assert_eq!(got.must("x-amz-meta-i"), "1");
    }
    get("/kept/gone").send_to(port).expect_error(404, "NoSuchKey");
    let listed = get("/kept?list-type=2").send_to(port).expect(200);
    assert_eq!(elements(&listed.text(), "Key").len(), SIZES.len());
}

#[test]
fn a_restart_keeps_everything() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    write_all(server.ports.s3);
    server.stop();
    let server = Server::start(folder.path());
    read_all(server.ports.s3);
    server.stop();
}

#[test]
fn the_server_runs_no_exit_handlers_beside_its_threads() {
    let folder = tempfile::tempdir().expect("a directory");
    let library = faults::build_library(folder.path(), "fatal_exit_handler");
    let preload = format!("LD_PRELOAD={}", library.display());
    let mut server = Server::start_through(&["env", &preload], &folder.path().join("data"), &[]);
    server.signal("TERM");
    assert_eq!(server.wait().code(), Some(0));
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Server::start(folder.path());
    write_all(server.ports.s3);
    server.signal("KILL");
    server.wait();
    let server = Server::start(folder.path());
    read_all(server.ports.s3);
    // An upload in progress can be completed after a restart.
    let port = server.ports.s3;
    let id = post("/kept/multi?uploads", "").send_to(port).expect(200).element("UploadId").expect("an id");
    let part =
        put(&format!("/kept/multi?partNumber=1&uploadId={id}"), body(100_000, 9)).send_to(port).expect(200);
    drop(server);
    let server = Server::start(folder.path());
    let complete = stria_harness::multipart::complete("/kept/multi", &id, &[(1, part.must("etag"))]);
    complete.send_to(server.ports.s3).expect(200);
    get("/kept/multi").send_to(server.ports.s3).expect(200).expect_body(&body(100_000, 9));
}

#[test]
fn sigterm_lets_requests_in_flight_finish() {
    let folder = tempfile::tempdir().expect("a directory");
    let (directory, log) = (folder.path().join("data"), folder.path().join("log"));
    let mut server = Server::start_logged(&directory, &log);
    let port = server.ports.s3;
    put("/flight", "").send_to(port).expect(200);
    let data = body(3 << 20, 1);
    let mut idle = Connection::open_to(port);
    idle.write(&head("/flight").bytes());
    idle.response("HEAD").expect(200);
    let (mut connection, rest) =
        half_sent(&server, &put("/flight/key", data.clone()).payload(Payload::Unsigned));
    server.signal("TERM");
    assert!(idle.is_closed(), "an idle connection closes at once");
    // Each core is notified of the shutdown separately. This line is printed once all have been.
    wait_for("the stop", || {
        std::fs::read_to_string(&log).expect("a log").contains("stopping:").then_some(())
    });
    connection.write(&rest);
    let response = connection.response("PUT").expect(200);
    assert_eq!(response.header("x-amz-request-id").map(str::len), Some(16));
    assert_eq!(response.must("connection"), "close");
    assert!(connection.is_closed());
    assert!(server.wait().success());
    let server = Server::start(&directory);
    get("/flight/key").send_to(server.ports.s3).expect(200).expect_body(&data);
}

/// Checks that a failed start printed one error and at most one hint, which mention `cause`.
#[track_caller]
fn one_error(output: &str, cause: &str) {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    assert!(lines.len() <= 2 && lines[1..].iter().all(|line| line.starts_with("hint: ")), "{output}");
    assert!(lines[0].starts_with("error: ") && output.contains(cause), "{output}");
}

#[test]
fn start_fails_on_a_port_in_use() {
    let folder = tempfile::tempdir().expect("a directory");
    let setup = setup(folder.path());
    let taken = std::net::TcpListener::bind(setup.listen).expect("the port");
    one_error(&refused(&setup), "--listen");
    drop(taken);
    let taken = std::net::TcpListener::bind(setup.admin).expect("the port");
    one_error(&refused(&setup), "--admin-listen");
    drop(taken);
    assert!(std::fs::read_dir(folder.path()).expect("a directory").next().is_none(), "nothing was written");
}

#[test]
fn start_fails_on_a_directory_in_use() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    one_error(&refused(&setup(folder.path())), &folder.path().display().to_string());
    put("/alive", "").send_to(server.ports.s3).expect(200);
}

#[test]
fn start_fails_on_an_unwritable_directory() {
    // The test may run as root, which ignores file modes, so the directory is a path below a file.
    let file = tempfile::NamedTempFile::new().expect("a file");
    one_error(&refused(&setup(&file.path().join("data"))), "data");
    let on_proc = Path::new("/proc/stria-data");
    one_error(&refused(&setup(on_proc)), "/proc/stria-data");
}

#[test]
fn start_fails_on_invalid_options() {
    let folder = tempfile::tempdir().expect("a directory");
    for (flag, value) in [("--cores", "x"), ("--memory", "1"), ("--sync", "sometimes"), ("--pg-count", "7")] {
        one_error(&refused(&setup(folder.path()).with_flags(&[flag, value])), &flag[2..]);
    }
}

#[test]
fn generated_credentials_are_persistent_and_private() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().expect("a directory");
    let mut setup = setup(folder.path());
    let without_keys = ["env", "-u", "STRIA_ROOT_ACCESS_KEY", "-u", "STRIA_ROOT_SECRET_KEY"];
    setup.through = without_keys.map(String::from).into();
    drop(Server::launch(&setup));
    let file = folder.path().join("credentials.json");
    let mode = std::fs::metadata(&file).expect("kept").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let credentials = std::fs::read_to_string(&file).expect("text");
    assert!(credentials.len() > 40);

    let _restarted = Server::launch(&setup);
    assert_eq!(std::fs::read_to_string(&file).expect("text"), credentials);
}

#[test]
fn health_and_metrics_are_served() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    assert_eq!(server.data(), folder.path());
    for path in ["/health", "/metrics"] {
        let mut connection = Connection::open_to(server.ports.admin);
        connection.write(format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes());
        assert_eq!(connection.response("GET").status, 200, "{path}");
    }
}

/// Stands for the status of a response that never came.
const NO_RESPONSE: u16 = 0;

#[test]
fn memory_limit_rejects_requests_without_losing_data() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--preset", "performance"]);
    let port = server.ports.s3;
    put("/bound", "").send_to(port).expect(200);
    let data = body(1 << 20, 1);
    // Each upload holds buffers until its body is complete; there are fewer buffers than uploads.
    let mut uploads: Vec<(Connection, Vec<u8>)> = (0..400)
        .map(|i| {
            let (head, framed) = put(&format!("/bound/{i}"), data.clone()).payload(Payload::Unsigned).parts();
            let mut connection = Connection::open_to(port);
            connection.write(&head);
            connection.write(&framed[..200_000]);
            (connection, framed)
        })
        .collect();
    let statuses: Vec<u16> = uploads
        .iter_mut()
        .map(|(connection, framed)| {
            connection.write(&framed[200_000..]);
            // To get buffers back, the server closes the connection of the client that holds most
            // and has kept it waiting longest.
            let Some(response) = connection.try_response("PUT") else { return NO_RESPONSE };
            match response.status {
                503 => assert_eq!(response.element("Code").as_deref(), Some("SlowDown")),
                // On a slow machine the client's pause between the two halves outlasts the body's
                // time limit.
                400 => assert_eq!(response.element("Code").as_deref(), Some("RequestTimeout")),
                _ => {}
            }
            response.status
        })
        .collect();
    assert!(statuses.iter().all(|status| matches!(*status, 200 | 400 | 503 | NO_RESPONSE)), "{statuses:?}");
    let refused = statuses.iter().filter(|status| **status != 200).count();
    assert!(
        statuses.iter().any(|status| matches!(*status, 503 | NO_RESPONSE)),
        "nothing was refused at the bound"
    );
    assert!((1..statuses.len()).contains(&refused), "{refused} of {} refused", statuses.len());
    for (i, status) in statuses.iter().enumerate().filter(|(i, _)| i % 20 == 0) {
        let got = get(&format!("/bound/{i}")).send_to(port);
        if *status == 200 { drop(got.expect(200).expect_body(&data)) } else { drop(got.expect(404)) }
    }
}

#[test]
fn core_dumps_are_off_because_they_would_contain_the_root_keys() {
    let folder = tempfile::tempdir().expect("a directory");
    let through = ["sh", "-c", r#"ulimit -S -c "$(ulimit -H -c)" && exec "$@""#, "sh"];
    let server = Server::start_through(&through, folder.path(), &[]);
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", server.pid())).expect("it runs");
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max core file size"));
    assert_eq!(limit.and_then(|values| values.split_whitespace().next()), Some("0"));
}

#[test]
fn data_cores_are_pinned_to_different_cpus() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--pin=true"]);
    let tasks = std::fs::read_dir(format!("/proc/{}/task", server.pid())).expect("threads").flatten();
    let statuses =
        Vec::from_iter(tasks.filter_map(|it| std::fs::read_to_string(it.path().join("status")).ok()));
    let cpus = [0, 1].map(|core| {
        let status = statuses.iter().find(|status| status.starts_with(&format!("Name:\tcore-{core}\n")));
        let list =
            status.expect("its thread").lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        list.expect("its CPUs").trim().parse::<usize>().expect("a single CPU")
    });
    let has_one_cpu = std::thread::available_parallelism().is_ok_and(|count| count.get() == 1);
    assert!(cpus[0] != cpus[1] || has_one_cpu, "{cpus:?}");
}

#[test]
fn the_level_trace_logs_background_jobs() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("log");
    let _server = Server::start_logged_with(&folder.path().join("data"), &log, &["--log-level=trace"]);
    let is_logged =
        || std::fs::read_to_string(&log).is_ok_and(|text| text.contains("background job has run"));
    wait_for("a trace event", || is_logged().then_some(()));
}
