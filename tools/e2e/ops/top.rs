//! `stria top` in scripts: the server's activity during one second.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use serde_json::Value;
use stria_harness::{
    server::{Server, stria_command},
    *,
};

fn top(args: &[&str]) -> (bool, String) {
    let out = stria_command().arg("top").args(args).output().expect("it runs");
    let output = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
    (out.status.success(), output)
}

#[test]
fn top_reports_the_hottest_key_and_rates() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--metrics-token", "secret-token"]);
    let (port, data) = (server.ports.s3, folder.path().to_str().expect("UTF-8"));
    put("/busy", "").send_to(port).expect(200);
    put("/busy/hot", body(5000, 1)).send_to(port).expect(200);
    let is_over = AtomicBool::new(false);
    let (json, text) = thread::scope(|scope| {
        scope.spawn(|| {
            let mut connection = Connection::open_to(port);
            for nth in 0.. {
                let key = if nth % 3 == 0 { format!("/busy/cold-{nth}") } else { "/busy/hot".to_owned() };
                connection.write(&get(&key).bytes());
                connection.response("GET");
                if is_over.load(Relaxed) {
                    return;
                }
            }
        });
        let output =
            ["--json", "--once"].map(|form| top(&[form, "--data", data, "--metrics-token", "secret-token"]));
        is_over.store(true, Relaxed);
        let [(true, json), (true, text)] = output else { panic!("{output:?}") };
        (json, text)
    });
    let found: Value = serde_json::from_str(&json).expect("JSON");
    let get = &found["operations"][0];
    assert_eq!(get["operation"], "GetObject", "{json}");
    let number = |name: &str| get[name].as_f64().unwrap_or_else(|| panic!("{name} in {json}"));
    assert!(
        number("per_s") > 3.0 && number("errors_per_s") > 0.0 && number("errors_per_s") < number("per_s")
    );
    assert!(number("p50_ms") <= number("p99_ms") && number("sent_per_s_bytes") > 5000.0);
    assert_eq!(found["hottest_keys"][0]["key"], "busy/hot", "{json}");
    for table in ["hottest_pgs", "busiest_tenants"] {
        assert!(found[table][0]["per_s"].as_f64() > Some(0.0), "{table} in {json}");
    }
    assert!(found["cores"][0]["ring"].is_number() && found["drives"][0]["mean_queue"].is_number(), "{json}");
    assert!(found["cores"].as_array().is_some_and(|cores| cores.len() == 2), "{json}");
    assert!(text.contains("hottest keys") && text.contains("busy/hot") && text.contains("storage"), "{text}");
    let (succeeds, output) = top(&["--once", "--data", data]);
    assert!(succeeds, "the local socket needs no token: {output}");
    request("GET", "/top").send_anonymously_to(server.ports.admin).expect(403);
}

#[test]
fn requests_to_the_management_api_count_for_their_tenant() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    wait_for("a tenant", || {
        get("/-/v1/remotes").send_to(server.ports.s3).expect(200);
        let sample = get("/top").for_admin().send_to(server.ports.admin).expect(200);
        serde_json::from_slice::<Value>(&sample.body).expect("JSON")["hot_spots"]["tenants"][0]["count"]
            .as_u64()
    });
}
