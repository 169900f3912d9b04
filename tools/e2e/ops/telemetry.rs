//! JSON logs, the export of traces, and the optional metrics. The nightly tier also decodes the
//! traces with OpenTelemetry's own definitions, and tests the alerts with Prometheus.

use std::fs;

use serde_json::Value;
use stria_harness::{
    server::{self, Server, admin},
    webhook::Webhook,
    *,
};

#[test]
fn every_line_of_a_json_log_is_an_object() {
    let folder = tempfile::tempdir().unwrap();
    // The banner shows this path, which must not break the line or reach a terminal.
    let (data, log) = (folder.path().join("a\"\u{202e}\u{9b}b"), folder.path().join("log"));
    let flags = ["--log-format=json".to_owned()];
    let server = Server::start_logged_with(&data, &log, &[&flags[0]]);
    let refusal: Value = serde_json::from_str(&server::refused_with(&data, &flags)).unwrap();
    assert_eq!(refusal["level"], "error");
    server.stop();
    let text = fs::read_to_string(log).unwrap();
    let events = Vec::from_iter(text.lines().map(|line| serde_json::from_str::<Value>(line).expect(line)));
    assert!(
        events.iter().all(|event| event["time"].as_str().is_some_and(|time| time.ends_with('Z'))),
        "{text}"
    );
    let mentions = |event: &Value| event["message"].as_str().unwrap().contains(data.to_str().unwrap());
    assert!(events.iter().any(mentions) && !text.contains(['\u{202e}', '\u{9b}']), "{text}");
}

#[test]
fn a_signed_request_decides_whether_it_is_traced() {
    let (folder, collector) = (tempfile::tempdir().unwrap(), Webhook::start());
    let endpoint = format!("--otlp-endpoint={}", collector.url.trim_end_matches("events"));
    let log = folder.path().join("requests");
    let flags =
        [&endpoint, "--trace-sample=0", "--otlp-headers=x-token=a=b", "--request-log", log.to_str().unwrap()];
    let server = Server::start_with(&folder.path().join("data"), &flags);
    let traced = |byte: u8, flags| {
        get("/").with("traceparent", &format!("00-{}-00000000000000a1-{flags}", hex(&[byte; 16])))
    };
    traced(1, "00").send_to(server.ports.s3).expect(200);
    traced(2, "01").by("unknown", "unknown-secret").send_to(server.ports.s3).expect(403);
    traced(3, "01").send_to(server.ports.s3).expect(200);
    server.stop();

    let exports = collector.accepted();
    let has =
        |bytes: &[u8]| exports.iter().any(|it| it.body.windows(bytes.len()).any(|window| window == bytes));
    assert_eq!([1, 2, 3].map(|byte| has(&[byte; 16])), [false, false, true]);
    assert!(has(b"ListBuckets") && exports[0].head[0].starts_with("POST /v1/traces "));
    assert!(exports[0].head.contains(&"x-token: a=b".to_owned()), "{:?}", exports[0].head);
    assert!(fs::read_to_string(log).unwrap().contains(&format!("trace_id={}", hex(&[1; 16]))));
}

#[test]
fn buckets_are_counted_while_they_exist_and_histograms_have_the_chosen_bounds() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_with(folder.path(), &["--bucket-metrics=true", "--histogram-bounds=1us,1h"]);
    let page = || admin(server.ports, "/metrics/prometheus").expect(200).text();
    put("/counted", "").send_to(server.ports.s3).expect(200);
    get("/missing/key").send_to(server.ports.s3).expect(404);
    get("/counted/key").send_to(server.ports.s3).expect(404);
    let expected = [
        "stria_bucket_requests_total{bucket=\"counted\",outcome=\"client_error\"} 1\n",
        "stria_request_duration_seconds_bucket{operation=\"GetObject\",le=\"3600\"} 2\n",
        "stria_core_cpu_seconds_total{core=\"1\"} ",
        "stria_cache_hits_total{",
        "stria_cache_misses_total{",
        "stria_connections{",
        "stria_host_cpu_seconds_total{mode=\"idle\"} ",
        "stria_host_memory_available_bytes ",
        "stria_host_network_sent_bytes_total{device=\"lo\"} ",
    ];
    let text = wait_for("metrics", || Some(page()).filter(|text| text.contains(expected[1])));
    expected.iter().for_each(|line| assert!(text.contains(line), "{line} in {text}"));
    assert!(!text.contains("\"missing\"") && !text.contains("le=\"0.25\""), "{text}");
    delete("/counted").send_to(server.ports.s3).expect(204);
    assert!(!page().contains("\"counted\""));
    let refusal = server::refused_with(folder.path(), &["--histogram-bounds=2ms,1ms".to_owned()]);
    assert!(refusal.contains("rising durations"), "{refusal}");
}
