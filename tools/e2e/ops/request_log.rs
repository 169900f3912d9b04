//! The request log has one line per request, cannot be forged by clients, and can be rotated.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use serde_json::Value;
use stria_harness::{
    server::{Server, admin, refused_with},
    *,
};

/// Waits until the file has this many lines, and returns them.
pub fn lines(path: &Path, count: usize) -> Vec<String> {
    let text = wait_for("whole log", || {
        let text = fs::read_to_string(path).unwrap_or_default();
        (text.lines().count() >= count && text.ends_with('\n')).then_some(text)
    });
    assert_eq!(text.lines().count(), count, "{text}");
    text.lines().map(str::to_owned).collect()
}

pub fn read(lines: &[String]) -> Vec<Value> {
    lines.iter().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[test]
fn each_request_logs_one_line() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("requests");
    let flags = ["--request-log", log.to_str().expect("UTF-8"), "--request-log-format", "json"];
    let server = Server::start_with(&folder.path().join("data"), &flags);
    // One connection, so that the lines come in the order of the requests.
    let mut connection = Connection::open_to(server.ports.s3);
    let mut ask = |request: &Request, status: u16| {
        connection.write(&request.bytes());
        connection.response(request.method).expect(status)
    };
    ask(&put("/logged", ""), 200);
    let agent = "me\" \"status\":200";
    let sent = put("/logged/a%0Ab", body(1000, 1)).with("user-agent", agent);
    let response = ask(&sent, 200);
    ask(&get("/logged/none"), 404);
    ask(&get("/logged/a").by("AKUNKNOWN", "wrong"), 403);
    connection.write(b"GET nowhere\r\n\r\n");
    connection.response("GET").expect(400);
    let all = read(&lines(&log, 5));
    let text = |nth: usize, name: &str| all[nth][name].as_str().unwrap_or_default().to_owned();
    let number =
        |nth: usize, name: &str| all[nth][name].as_u64().unwrap_or_else(|| panic!("{name} in {}", all[nth]));
    assert_eq!((text(0, "operation"), text(0, "bucket")), ("CreateBucket".to_owned(), "logged".to_owned()));
    assert_eq!((text(1, "key"), text(1, "agent")), ("a\nb".to_owned(), agent.to_owned()));
    assert_eq!(text(1, "id"), response.must("x-amz-request-id"));
    assert_eq!(
        (text(1, "access_key"), text(1, "name")),
        (stria_harness::server::ACCESS_KEY.to_owned(), "root".to_owned())
    );
    assert_eq!((text(1, "client"), number(1, "status")), ("127.0.0.1".to_owned(), 200));
    assert_eq!(number(1, "received_bytes"), sent.bytes().len() as u64);
    let phases = stria_linux::phases::Phase::ALL.map(|phase| number(1, phase.field()));
    assert!(number(1, "total_us").abs_diff(phases.iter().sum()) <= 10, "{}", all[1]);
    assert_eq!((number(2, "status"), text(2, "code")), (404, "NoSuchKey".to_owned()));
    assert_eq!(
        (text(3, "access_key"), text(3, "code")),
        ("AKUNKNOWN".to_owned(), "InvalidAccessKeyId".to_owned())
    );
    assert_eq!(all[3].get("name"), None, "the caller is not authenticated");
    assert_eq!((number(4, "status"), all[4].get("operation")), (400, None));
}

#[test]
fn rotated_log_is_reopened() {
    let folder = tempfile::tempdir().expect("a directory");
    let (log, moved) = (folder.path().join("requests"), folder.path().join("moved"));
    let data = folder.path().join("data");
    let server = Server::start_with(&data, &["--request-log", log.to_str().expect("UTF-8")]);
    let port = server.ports.s3;
    put("/moved", "").send_to(port).expect(200);
    let line = lines(&log, 1).remove(0);
    assert!(
        line.contains(" operation=CreateBucket ") && line.contains(" bucket=moved status=200 "),
        "{line}"
    );
    fs::rename(&log, &moved).expect("moved");
    server.signal("HUP");
    wait_for("new log", || log.exists().then_some(()));
    put("/moved/a", "a").send_to(port).expect(200);
    lines(&log, 1);
    // Buffered lines are written before the server exits.
    get("/moved/a").send_to(port).expect(200);
    server.stop();
    assert_eq!(fs::read_to_string(&log).expect("the log").lines().count(), 2);
    assert_eq!(lines(&moved, 1).len(), 1);
    let nowhere = folder.path().join("none/log").to_str().expect("UTF-8").to_owned();
    let output = refused_with(&data, &["--request-log".to_owned(), nowhere]);
    assert!(output.contains("set --request-log to a file in an existing directory"), "{output}");
}

#[test]
#[ignore = "slow: load"]
fn stalled_log_reader_blocks_no_core() {
    let folder = tempfile::tempdir().expect("a directory");
    // Standard output is a FIFO that is never read, so it is full after 64 KiB.
    let fifo = folder.path().join("output");
    let through = ["sh", "-c", r#"mkfifo "$0" && exec "$@" 1<>"$0""#, fifo.to_str().expect("UTF-8")];
    let server = Server::start_through(&through, &folder.path().join("data"), &["--request-log", "-"]);
    let ports = server.ports;
    let long = "x".repeat(6000);
    let mut connections: Vec<Connection> = (0..8).map(|_| Connection::open_to(ports.s3)).collect();
    let dropped = || {
        let page = admin(ports, "/metrics").expect(200).text();
        let count = page.lines().find_map(|line| line.strip_prefix("stria_request_log_dropped_total "));
        count.expect("the metric").parse::<u64>().expect("a number")
    };
    let begun = Instant::now();
    while dropped() == 0 {
        for connection in &mut connections {
            let request = get("/-/health").unsigned("user-agent", &long).unsigned_parts().0;
            connection.write(&request.repeat(50));
            for _ in 0..50 {
                connection.response("GET").expect(200);
            }
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "the queue is bounded");
    }
}
