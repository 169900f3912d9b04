//! Black-box tests of the whole server, started by `cargo xtask`. `crash` kills it under load and
//! audits the data, and `cluster` does the same to a cluster. `restart` times log replay, `limits`
//! checks memory and connection limits, `devices` runs on block devices, `churn` overwrites a full
//! store, and `fault-disk` runs on a failing disk.
//!
//! Invariant: exits with 0 only when the server passed the test. Of the server's crates it uses
//! only the signer and base64, so that it shares no bugs with the rest.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a tool is no data core")]

mod churn;
mod client;
mod cluster;
mod container;
mod crash;
mod devices;
mod fault_disk;
mod faults;
mod full_disk;
mod index;
mod ledger;
mod limits;
mod options;
mod overload;
mod percentile;
mod random;
mod restart;
mod scale;
mod server;
mod slow_start;
mod worker;

use std::{
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

const HELP: &str = "\
stria-load COMMAND [--binary PATH] [--data DIR] [--seed S]

  crash [--kills N]   kill under load, restart, audit every acknowledged operation; with --nodes N as `cluster`
  cluster [--nodes N] [--kills N | --cuts N | --slow | --grow [--objects N] [--rebalance-rate SIZE]] [--small]
                      kill nodes under load, cut the network between them (needs root), or slow the disk of one (needs
                      FUSE), or let a store become a cluster whose nodes join and leave: what was answered must be at
                      every node, and no read may be stale; --small writes more and smaller objects
  cluster --cost [--before PATH]
                      processor time and wait for a PUT of 1 KiB, in a cluster and alone; with --before, of a server
                      alone against that earlier program
  cluster --far       wait for a PUT of 1 KiB with up to 10 ms between the nodes: one round trip more than alone (needs root)
  restart             fill a log with 1 GiB, kill, time the replay
  index [--objects N] [--before PATH]
                      fill with objects of 1 KiB, time restarts from the log and from runs
  scale --objects N [--object-bytes B] [--memory SIZE] [--index-memory SIZE]
                      starts and CPU per operation of a store filled before by examples/fill.rs, its directory --data
  churn [--seconds N] [--rate OPS]
                      overwrites and deletions at 80 % full: space, bytes written, latency while it cleans
  limits              memory under load, and 10,000 idle connections
  container [--seconds N]
                      default options in a cgroup of 512 MiB, objects of 1 MB (needs root)
  overload [--quick] [--nightly] [--nginx]
                      hostile clients, and one that must be served all the same; --nightly also asks how fast,
                      --nginx puts a proxy between them and the server
  fault-disk          a disk that fails under the server: errors, short transfers, slowness, no space, gone
  devices             a store on loop devices: kills, and every device that has to be refused
";

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, rest)) = words.split_first() else {
        print!("{HELP}");
        return ExitCode::from(2);
    };
    let seed = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let options = match options::Options::parse(rest, seed) {
        Ok(options) => options,
        Err(message) => {
            eprintln!("{message}\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    let outcome = match command.as_str() {
        "churn" => churn::run(&options),
        "container" => container::run(&options),
        "cluster" => cluster::run(&options),
        "crash" if options.nodes > 1 => cluster::run(&options),
        "crash" => crash::run(&options),
        "restart" => restart::run(&options),
        "index" => index::run(&options),
        "limits" => limits::run(&options),
        "scale" => scale::run(&options),
        "overload" => overload::run(&options),
        "devices" => devices::run(&options),
        "fault-disk" => faults::run(&options),
        other => {
            eprintln!("unknown command '{other}'\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{command}: {error}");
            ExitCode::FAILURE
        }
    }
}
