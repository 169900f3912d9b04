//! `stria bench` against a real server.

use std::{
    path::Path,
    process::{Command, Output, Stdio},
};

use serde_json::Value;
use stria_harness::{
    server::{self, ACCESS_KEY, SECRET_KEY, Server, stria_command},
    *,
};

/// Returns `stria bench` with the words of `arguments` and the credentials of root.
fn command(arguments: &str) -> Command {
    let mut command = stria_command();
    command.arg("bench").args(arguments.split_whitespace()).env_clear();
    command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    command
}

/// Returns a benchmark of the shared server, with two connections and without a warm-up.
fn benchmark(arguments: &str) -> Command {
    let mut command = command(&format!("{arguments} --connections 2 --warmup 0 --json"));
    command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", server::shared()));
    command
}

/// Checks the exit status. Returns standard output as JSON, or null, and standard error.
#[track_caller]
fn check(output: std::io::Result<Output>, status: i32) -> (Value, String) {
    let output = output.expect("it runs");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(status), "{errors}");
    (serde_json::from_slice(&output.stdout).unwrap_or_default(), errors)
}

fn keys(bucket: &str) -> Vec<String> {
    elements(&get(&format!("/{bucket}?list-type=2")).expect(200).text(), "Key")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the file was written")
}

#[test]
#[ignore = "slow: many cases"]
fn every_benchmark_runs_and_deletes_only_its_own_objects() {
    put("/bench-all", "").expect(200);
    put("/bench-all/000000000001", "mine").expect(200);
    for (arguments, last_operation) in [
        ("put --size 1K --payload signed --threads 2 --duration 0.5", "put"),
        ("get --size 5M --objects 2 --duration 0.5", "get"),
        ("get --size 5M --range 100K --objects 2 --duration 0.5", "get"),
        ("get --missing --objects 2 --duration 0.5", "get"),
        ("head --objects 20 --rate 100 --duration 0.5", "head"),
        ("list --objects 30 --page-size 7 --duration 0.5", "list"),
        ("mixed --size 1K --objects 20 --mix get=1,head=1,put=2 --duration 1", "put"),
        ("multipart --size 6M --part-size 5M --duration 0.5", "complete-upload"),
        ("delete --objects 1100 --duration 1h", "delete"),
    ] {
        let (result, _) = check(benchmark(&format!("{arguments} --bucket bench-all")).output(), 0);
        let operation = result["operations"].as_array().and_then(|all| all.last()).expect("an operation");
        assert_eq!(operation["name"], last_operation);
        assert!(operation["latency"]["samples"].as_u64() > Some(0), "{arguments}: {result}");
        assert!(last_operation != "delete" || operation["count"] == 1100, "{result}");
        assert_eq!(keys("bench-all"), ["000000000001"], "{arguments}");
    }
    let (_, errors) = check(benchmark("put --bucket bench-all --prefix 0").output(), 2);
    assert!(errors.contains("already has objects with the prefix"), "{errors}");
    get("/bench-all/000000000001").expect(200).expect_body(b"mine");
}

#[test]
fn a_single_pass_visits_each_object_once() {
    let place = "--bucket bench-once --prefix p/ --size 1K --objects 7 --once";
    for operation in ["put --keep", "get --reuse"] {
        let (result, _) = check(benchmark(&format!("{operation} {place}")).output(), 0);
        assert_eq!(result["total"]["count"], 7, "{operation}");
        assert_eq!(keys("bench-once").len(), 7);
    }
    let (_, errors) = check(benchmark(&format!("get --reuse {place} --rate 1 --duration 0.1")).output(), 3);
    assert!(errors.contains("--duration ended before"), "{errors}");
}

#[test]
#[ignore = "slow: outlasts the default duration"]
fn a_single_pass_has_no_default_duration() {
    let run = benchmark("put --bucket bench-long --size 1K --objects 24 --once --rate 2").output();
    assert_eq!(check(run, 0).0["total"]["count"], 24);
}

#[test]
fn a_wrong_byte_or_key_is_an_error() {
    let place = "--bucket bench-wrong --prefix p/ --size 100K --objects 1 --duration 0.5";
    check(benchmark(&format!("get {place} --keep")).output(), 0);
    let object = "/bench-wrong/p/000000000000";
    let mut body = get(object).expect(200).body;
    body[70_000] ^= 1;
    put(object, body).expect(200);
    let (result, errors) = check(benchmark(&format!("get {place} --reuse")).output(), 3);
    assert!(errors.contains("wrong bytes in p/000000000000"), "{errors}");
    assert_eq!(result["total"]["count"], 0);

    put("/bench-wrong/p/0", "").expect(200);
    let (_, errors) = check(benchmark(&format!("list {place} --reuse --page-size 1")).output(), 3);
    assert!(errors.contains("wrong keys"), "{errors}");
}

#[test]
fn an_open_loop_accounts_for_every_scheduled_operation() {
    let arguments = "head --bucket bench-open --objects 1 --rate 10000000 --duration 1 --threads 2";
    let (result, errors) = check(benchmark(arguments).output(), 0);
    let latency = &result["total"]["latency"];
    assert_eq!(latency["samples"], 10_000_000, "{result}");
    // The median operation was due halfway through, and was still waiting at the end.
    assert!(latency["p50_us"].as_f64().is_some_and(|p50| (450e3..550e3).contains(&p50)), "{latency}");
    assert!(errors.contains("rate was not sustained"), "{errors}");
    head("/bench-open").expect(404);
}

#[test]
fn an_interrupt_cleans_up_and_reports() {
    put("/bench-interrupt", "").expect(200);
    let mut run = benchmark("put --bucket bench-interrupt --size 1K --rate 50 --duration 1h");
    let child = run.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    wait_for("the first object", || keys("bench-interrupt").pop());
    server::signal(child.id(), "INT");
    let (result, _) = check(child.wait_with_output(), 130);
    assert_eq!(result["interrupted"], true);
    assert_eq!(keys("bench-interrupt"), [""; 0]);
}

#[test]
fn results_are_saved_compared_and_reported() {
    let folder = tempfile::tempdir().expect("a directory");
    let run = |more: &str, status| {
        let arguments = format!("head --bucket bench-compare --objects 1 --duration 1 {more}");
        check(benchmark(&arguments).current_dir(&folder).output(), status)
    };
    let pid = std::process::id();
    let (mut result, _) = run(&format!("--label old --pid {pid} --save runs --html page --hdr-log log"), 0);
    assert_eq!(read(&folder.path().join("page")).matches("<svg").count(), 2);
    assert!(read(&folder.path().join("log")).contains("\nTag=head,"));

    run("--compare runs --tolerance 1e9 --p99-tolerance 1e9 --label new --save runs", 0);
    result["total"]["per_second"] = 1e12.into();
    std::fs::write(folder.path().join("fast"), result.to_string()).expect("written");
    assert!(run("--compare fast", 1).1.contains("REGRESSION"));
    assert!(run("--compare fast --size 2K", 2).1.contains("size is 1024 there and 2048 here"));

    let page = folder.path().join("docs/page.md");
    std::fs::create_dir(folder.path().join("docs")).expect("created");
    let markers =
        "<!-- bench:summary -->stale<!-- /bench:summary --><!-- bench:chart --><!-- /bench:chart -->";
    std::fs::write(&page, format!("before{markers}after")).expect("written");
    let report = |more: &str| command(&format!("report {more}")).current_dir(&folder).output();
    check(report("runs --plots plots --update docs/page.md"), 0);
    let text = read(&page);
    assert!(text.starts_with("before") && text.ends_with("after") && !text.contains("stale"), "{text}");
    assert!(
        text.contains("| old, op/s | new, op/s | old, CPU/op |")
            && text.contains("(../plots/throughput.svg)")
    );
    check(report("runs fast fast --baseline old"), 1);
}

/// The tests also run against release builds, which must not have the notice.
#[test]
fn a_development_build_says_so_in_its_banner_and_in_benchmarks() {
    const NOTICE: &str =
        "is a development build, which is up to ten times slower; for a release build, pass --release";
    let printed = |command: &mut Command| String::from_utf8(must(command.output()).stdout).expect("UTF-8");
    let is_development = printed(stria_command().arg("--version")).contains("development");
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("log");
    let server = Server::start_logged(&folder.path().join("data"), &log);
    let banner = wait_for("the banner", || Some(read(&log)).filter(|text| text.contains("Ctrl-C stops")));
    assert_eq!(banner.contains(NOTICE), is_development, "{banner}");

    let endpoint = format!("--endpoint http://127.0.0.1:{}", server.ports.s3);
    let mut run =
        benchmark(&format!("put --objects 2 --once --duration 1h --save runs --html page {endpoint}"));
    let (result, messages) = check(run.current_dir(&folder).output(), 0);
    let report = |flags: &str| printed(command(&format!("report runs {flags}")).current_dir(&folder));
    for text in
        [result.to_string(), messages, read(&folder.path().join("page")), report(""), report("--json")]
    {
        for subject in ["the benchmark program", "the server"] {
            assert_eq!(text.contains(&format!("{subject} {NOTICE}")), is_development, "{subject}: {text}");
        }
    }
}

#[test]
fn https_needs_a_trusted_certificate_and_every_endpoint_must_respond() {
    let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/e2e/fixtures/tls");
    let folder = tempfile::tempdir().expect("a directory");
    let (certificate, key) = (format!("{fixtures}/first.pem"), format!("{fixtures}/first.key"));
    let server = Server::start_with(folder.path(), &["--tls-cert", &certificate, "--tls-key", &key]);
    let url = format!("https://localhost:{}", server.ports.s3);
    let run = |endpoints: &str| {
        benchmark(&format!("mixed --size 1M --objects 2 --duration 0.5 --endpoint {endpoints}"))
    };
    assert!(check(run(&url).output(), 2).1.contains("SSL_CERT_FILE"));
    let trusting =
        |endpoints: &str| run(endpoints).env("SSL_CERT_FILE", format!("{fixtures}/authority.pem")).output();
    check(trusting(&format!("{url},{url}")), 0);
    assert!(check(trusting(&format!("{url},127.0.0.1:1")), 2).1.contains("at http://127.0.0.1:1"));
}

#[test]
fn a_benchmark_warns_that_a_versioned_bucket_keeps_its_objects() {
    put("/bench-versions", "").expect(200);
    let arguments = "put --size 1K --objects 2 --once --bucket bench-versions";
    let has_warning =
        || check(benchmark(arguments).output(), 0).0["warnings"].to_string().contains("old versions");
    assert!(!has_warning());
    store::enable_versioning("bench-versions").expect(200);
    assert!(has_warning());
}

#[test]
#[ignore = "slow: four workloads"]
fn the_hardware_report_covers_a_standalone_server() {
    let folder = tempfile::tempdir().expect("a directory");
    let setup = server::setup_in(Topology::Drive, &folder.path().join("data"));
    let _server = must(setup.start());
    let html = format!("--html={}", folder.path().join("report.html").display());
    let output = must(setup.run(&["bench", "hardware", "--duration=1", "--connections=2", "--json", &html]));
    let report: Value = serde_json::from_str(&output).expect("JSON");
    assert!(report["drives"][0]["flush_us"].as_f64() > Some(0.0), "{report}");
    assert_eq!(report["runs"].as_array().map(Vec::len), Some(4), "{report}");
}
