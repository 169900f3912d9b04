//! Checks that a seed of the control plane's simulator repeats exactly, and repeats failed ones.

use std::process::Command;

/// Returns the hash of all packets, acknowledgements and faults of a seed, and the hosts' log.
fn trace_and_log(seed: u64) -> (String, String) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_stria-control-sim"));
    simulator.args(["--seeds", &format!("{seed}..{}", seed + 1), "--ops", "3", "--log"]);
    let output = simulator.output().expect("the simulator starts");
    let summary = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{summary}");
    let (_, trace) = summary.rsplit_once("trace ").expect("the summary ends with the trace");
    (trace.to_owned(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_seed_repeats_exactly() {
    let (first, second) = (trace_and_log(1), trace_and_log(1));
    assert!(first.1.contains("the cluster has recovered"), "{}", first.1);
    assert_eq!(first, second);
    assert_ne!(first.0, trace_and_log(4).0);
}

/// After a restart of one host, two voters took turns at deposing the third, which had the longest
/// log and the lowest id.
#[test]
fn the_drives_of_one_host_keep_the_leader_that_they_have_elected() {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_stria-control-sim"));
    let output = simulator.args(["--seeds", "11276..11277"]).output().expect("the simulator starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

/// The voters were reset on one drive of the last host, which then waited for the clocks of the
/// lost hosts, because its other drive still counted them.
#[test]
fn the_last_host_starts_after_a_reset_on_its_first_drive() {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_stria-control-sim"));
    let output = simulator.args(["--seeds", "300656..300657"]).output().expect("the simulator starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}
