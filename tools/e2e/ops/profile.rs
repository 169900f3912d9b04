//! Profiling a running server: `/debug/latency`, `/debug/flame` and `stria tools profile`.

use std::{
    fs,
    process::Output,
    thread,
    time::{Duration, Instant},
};

use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
use stria_api::latency::LatencyRow;
use stria_harness::{
    relay::proxy,
    server::{ACCESS_KEY, Ports, SECRET_KEY, Server, stria_command},
    *,
};

/// Sends a request to a debug route without waiting for the response.
fn begin(ports: Ports, target: &str) -> Connection {
    let mut connection = Connection::open_to(ports.admin);
    connection.write(&get(&format!("/debug/{target}")).for_admin().bytes());
    connection
}

fn debug(ports: Ports, target: &str) -> Response {
    begin(ports, target).response("GET")
}

fn rows(response: Response) -> Vec<LatencyRow> {
    let mut page: serde_json::Value = serde_json::from_str(&response.expect(200).text()).expect("JSON");
    serde_json::from_value(page["latencies"].take()).expect("rows")
}

fn profile(args: &[&str]) -> Output {
    stria_command().args(["tools", "profile"]).args(args).output().expect("it runs")
}

/// Runs `observe` while a client writes and verifies objects through new connections.
fn under_load<T: Send>(port: u16, observe: impl FnOnce() -> T + Send) -> T {
    put("/load", "").send_to(port).expect(200);
    thread::scope(|scope| {
        let observer = scope.spawn(observe);
        for nth in (0..).take_while(|_| !observer.is_finished()) {
            let (key, bytes) = (format!("/load/{}", nth % 16), body(300_000, nth));
            put(&key, bytes.clone()).send_to(port).expect(200);
            get(&key).send_to(port).expect(200).expect_body(&bytes);
        }
        observer.join().expect("no panic")
    })
}

#[test]
fn latency_is_reported_by_core_operation_and_phase() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let (each, one, log) = under_load(server.ports.s3, || {
        let mut each = begin(server.ports, "latency?secs=3&core=each&format=json");
        let log = debug(server.ports, "latency?secs=2&format=hlog").expect(200).text();
        (rows(each.response("GET")), rows(debug(server.ports, "latency?secs=1&core=1&format=json")), log)
    });
    let has = |operation: &str, phase: &str| {
        each.iter().any(|row| row.operation == operation && row.phase == phase)
    };
    for phase in ["total", "head", "auth", "storage", "ring", "disk", "work", "send"] {
        assert!(has("PutObject", phase) && has("GetObject", phase), "{phase}: {each:?}");
    }
    assert!(has("PutObject", "wal") && !has("GetObject", "wal") && !has("PutObject", "replication"));
    assert!(
        each.iter().all(|row| row.core.is_some() && row.p50_us <= row.p99_us && row.p99_us <= row.max_us)
    );
    assert!(one.iter().all(|row| row.core == Some(1)), "{one:?}");
    let tags: Vec<_> = IntervalLogIterator::new(log.as_bytes())
        .filter_map(|entry| match entry.expect("a valid log") {
            LogEntry::Interval(interval) => interval.tag().map(|tag| tag.as_str()),
            _ => None,
        })
        .collect();
    assert!(tags.contains(&"PutObject.total") && tags.contains(&"GetObject.disk"), "{log}");
}

#[test]
fn phases_add_up_to_the_time_that_the_client_observes() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/timed", "").send_to(server.ports.s3).expect(200);
    // The recording may begin late on a busy machine. Try until it covers the request.
    let (rows, paused, observed) = wait_for("a recorded request", || {
        let mut recording = begin(server.ports, "latency?secs=2&format=json");
        let (head, bytes) = put("/timed/slow", body(100_000, 1)).with("expect", "100-continue").parts();
        let (mut connection, begun) = (Connection::open_to(server.ports.s3), Instant::now());
        connection.write(&head);
        connection.response("HEAD").expect(100);
        let pause = Instant::now();
        thread::sleep(Duration::from_secs(1));
        let paused = pause.elapsed();
        connection.write(&bytes);
        connection.response("PUT").expect(200);
        // The server has finished timing a request before it serves the connection's next one.
        connection.write(&get("/timed/none").bytes());
        connection.response("GET").expect(404);
        let observed = begun.elapsed();
        let mut rows = rows(recording.response("GET"));
        rows.retain(|row| row.operation == "PutObject");
        (rows.first()?.count == 1).then_some((rows, paused, observed))
    });
    // With one request, each median is that request's time, as the histogram has stored it.
    let (total_us, phases_us) = (rows[0].p50_us, rows[1..].iter().map(|row| row.p50_us).sum::<f64>());
    assert!((phases_us / total_us - 1.0).abs() < 0.02, "{rows:?}");
    let possible = 0.98 * paused.as_micros() as f64..=1.02 * observed.as_micros() as f64;
    assert!(possible.contains(&phases_us), "{phases_us} is not in {possible:?}");
}

#[test]
#[ignore = "slow: load"]
fn remote_operator_gets_cpu_profiles_while_requests_succeed() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(&folder.path().join("data"));
    let address = format!("127.0.0.1:{}", proxy(server.ports.admin, "x-forwarded-for: 192.0.2.7\r\n").0);
    let record = |secret: &str, args: &[&str]| {
        let remote =
            ["--admin-listen", &address, "--root-access-key", ACCESS_KEY, "--root-secret-key", secret];
        profile(&[args, &remote].concat())
    };
    let succeeded = |output: Output| {
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    let text = |output| String::from_utf8(succeeded(output)).expect("UTF-8");
    let (folded, svg, pprof, latency) = under_load(server.ports.s3, || {
        (
            text(record(SECRET_KEY, &["cpu", "--secs=2", "--format=folded", "--core=1"])),
            text(record(SECRET_KEY, &["cpu", "--secs=2"])),
            succeeded(record(SECRET_KEY, &["cpu", "--secs=1", "--format=pprof"])),
            text(record(SECRET_KEY, &["latency", "--secs=1"])),
        )
    });
    assert!(folded.lines().all(|line| line.starts_with("core-1;")), "{folded}");
    assert!(
        folded.contains("stria_server::serve::data_core::run;") && folded.contains("stria_gateway::conn::"),
        "{folded}"
    );
    assert!(svg.contains("<svg") && svg.contains("<title>cores (") && svg.contains("samples at 99.0 Hz"));
    assert!(pprof.starts_with(&[0x1f, 0x8b]), "a pprof profile is gzipped");
    assert!(latency.contains("p99_us") && latency.contains("PutObject"), "{latency}");
    let denied = record("another-secret-than-the-servers", &["cpu", "--secs=1"]);
    assert!(!denied.status.success() && String::from_utf8_lossy(&denied.stderr).contains("root's signature"));

    let [before, after] = ["before", "after"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&before, &folded).expect("written");
    fs::write(&after, folded + "core-1;regression 1000\n").expect("written");
    assert!(text(profile(&["diff", &before, &after])).contains("<title>regression (1,000 samples"));
}

#[test]
fn recordings_are_limited_and_end_when_the_client_disconnects() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    for (route, limit) in [("flame?format=folded", 1), ("latency?format=json", 2)] {
        let mut recordings = Vec::new();
        wait_for("a rejection", || {
            recordings.extend((0..limit).map(|_| begin(server.ports, &format!("{route}&secs=300"))));
            (debug(server.ports, &format!("{route}&secs=1")).status == 409).then_some(())
        });
        drop(recordings);
        wait_for("a new recording", || {
            (debug(server.ports, &format!("{route}&secs=1")).status == 200).then_some(())
        });
    }
    // The file exists only if the kernel supports checkpoint and restore.
    assert_eq!(fs::read_to_string(format!("/proc/{}/timers", server.pid())).unwrap_or_default(), "");
}

#[test]
fn invalid_profiling_requests_get_a_hint() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    for route in ["flame", "latency"] {
        for query in ["secs=0", "secs=301", "secs=-1", "secs", "core=2", "core=", "format=png", "seconds=1"] {
            let message = debug(server.ports, &format!("{route}?{query}")).expect(400).text();
            assert!(message.contains(query) && message.contains("\nhint: "), "{message}");
        }
        // A web page cannot sign, so it cannot start a recording.
        get(&format!("/debug/{route}?secs=1")).send_anonymously_to(server.ports.admin).expect(403);
    }
}
