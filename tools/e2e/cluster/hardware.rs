//! `stria bench hardware` on a cluster.

use serde_json::Value;
use stria_harness::{
    cluster::{Cluster, HostAddress},
    *,
};

#[test]
#[ignore = "slow: a cluster"]
fn the_hardware_report_has_the_drives_links_and_workloads_of_a_host() {
    let folder = tempfile::tempdir().expect("a directory");
    let setup = Setup { drive_count: 2, ..server::setup_in(Topology::Drives, folder.path()) };
    let addresses = must(HostAddress::on_loopback(2));
    let mut hosts = Cluster::new(setup, &["--pg-count=8".to_owned()], addresses);
    must(hosts.form());
    let page = folder.path().join("report.html");
    let html = format!("--html={}", page.display());
    let words = ["bench", "hardware", "--duration=1", "--connections=2", "--json", &html];
    let report: Value = serde_json::from_str(&must(hosts.alone(0).run(&words))).expect("JSON");

    let all = |list: &str| report[list].as_array().expect("a list");
    let is_measured = |value: &Value| value.as_f64() > Some(0.0);
    assert_eq!((all("drives").len(), all("links").len(), all("runs").len()), (2, 1, 4), "{report}");
    assert!(all("drives").iter().all(|drive| is_measured(&drive["flush_us"])), "{report}");
    assert!(is_measured(&all("links")[0]["bytes_per_second"]), "{report}");
    assert!(all("passes").iter().all(|pass| is_measured(&pass["bytes_per_second"])), "{report}");
    assert!(must(std::fs::read_to_string(page)).contains("Links from this host"));
    head("/stria-bench").send_once_to(hosts.endpoints()[0].port()).expect(404);

    must(hosts.kill(1));
    let is_unhealthy = || hosts.alone(0).run(&["status"]).is_err().then_some(());
    wait_for("the loss of the host", is_unhealthy);
    let refusal = hosts.alone(0).run(&words).expect_err("the store is unhealthy").to_string();
    assert!(refusal.contains("`stria status` shows why"), "{refusal}");
}
