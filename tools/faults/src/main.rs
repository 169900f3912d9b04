//! Black-box tests of the whole server, started by `cargo xtask`. `crash` kills it under load and
//! audits the data, and `cluster` does the same to a cluster. `restart` times log replay, `limits`
//! checks memory and connection limits, `devices` runs on block devices, `churn` overwrites a full
//! store, and `fault-disk` runs on a failing disk.
//!
//! Invariant: exits with 0 only when the server passed the test. The client, the load generator and
//! the histograms are those of `stria-bench`, which shares no request handling with the server.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a tool is no data core")]

mod churn;
mod client;
mod cluster;
mod container;
mod crash;
mod devices;
mod drives;
mod fault_disk;
mod faults;
mod full_disk;
mod index;
mod journal;
mod limits;
mod nvme;
mod options;
mod overload;
mod restart;
mod scale;
mod scaling;
mod server;
mod slow_start;
mod snapshots;
mod worker;

use std::{
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

const HELP: &str = "\
stria-faults COMMAND [--binary PATH] [--data DIR] [--seed S]

  crash [--kills N]   kill under load, restart, audit every acknowledged operation; with --nodes N as `cluster`
  cluster [--nodes N] [--kills N | --cuts N | --slow | --grow [--objects N] [--rebalance-rate SIZE]] [--small]
                      kill hosts under load, partition them (needs root), slow down one disk (needs FUSE), or grow
                      a store into a cluster and shrink it; acknowledged writes must be readable through every
                      host, and no read may be stale; --small writes more and smaller objects
  cluster --cost      measure CPU time and latency of a 1 KiB PUT, in a cluster and standalone
  cluster --far       check that a 1 KiB PUT adds one round trip, with up to 10 ms between hosts (needs root)
  availability [--only PART] [--kills N] [--objects N] [--seconds N] [--nightly]
                      measure the pauses of clients while hosts and drives fail (needs root); --nightly also checks
                      them. PART: failover, rolling-restart, rolling-restart-drives, six-drives, twelve-drives,
                      busy-cpus, slow-flushes, pair
  drives              hang one of a server's four drives, then destroy and replace each drive under load
  drive-faults [--only FAULT]
                      check that a drive fails alone, on ext4 over FUSE (needs root). FAULT: shutdown, freeze,
                      suspend, remove, two, restart or kill
  fault-matrix [--only FAULT]
                      check the stated tolerance on 4, 6 and 12 drives and on three hosts (needs root); resumes
                      where it stopped. FAULT: dead, power, slow, flips, rollback, one-full, all-full, footprint
                      or hung
  restore-drill [--only directories|devices|hosts]
                      copy all drives under load, and restore the store by following its messages (needs root)
  large-host          serve with 64 cores and 24 drives under a limit of 8,192 descriptors
  erasure             on twelve drives with 8+4: measure space, re-encode, destroy four drives, recover, rebuild
  timing-model        compare rebuilds on throttled drives with the simulator's predictions (needs root)
  upgrade [--from PATH] [--nodes N]
                      under load, upgrade a cluster from that binary, roll it back, upgrade again and finalize;
                      by default from this release to a next one that exists only for tests
  services [--only PART] [--kills N]
                      check that no event or replica is lost. PART: kills (of three hosts), minio, sites, or a
                      broker that is restarted: amqp, aws, jetstream, kafka, mqtt, nats, postgres, redis
  services --only distance [--quick]
                      compare the rate of replication to a local server and to one 50 ms away
  restart             fill a log with 200 MiB, kill, time the replay
  index [--objects N] [--before PATH]
                      fill with objects of 1 KiB, time restarts from the log and from runs
  scale --objects N [--object-bytes B] [--memory SIZE] [--index-memory SIZE]
                      measure start time and CPU per operation of the store in --data, filled by examples/fill.rs
  scaling [--quick] [--dimensions A,B] [--probes A,B] [--part I/N] [--table FILE] [--output DIR]
                      count the cost of requests and jobs at two sizes of each dimension, and check its growth
  snapshots           measure snapshots and undelete windows on one drive, six drives and three hosts
  benchmarks [--only PART] [--quick]
                      measure several servers; --quick only checks that a part works. PART: formation, two-hosts,
                      replacement, raft-snapshot, site-latency, cold-tier
  churn [--seconds N] [--rate OPS]
                      overwrite and delete at 80 % full; measure space, write amplification and latency
  soak [--seconds N] [--objects N] [--large-bytes SIZE] [--fault-interval SECONDS] [--rate OPS] [--memory SIZE]
       [--output DIR] verify mixed load on six drives through faults; plot memory, descriptors, space and p99
  limits              check memory use under load and with 10,000 idle connections
  container [--seconds N]
                      run with default options in a cgroup of 512 MiB, with objects of 1 MB (needs root)
  overload [--quick] [--nightly] [--nginx]
                      check that one client is served during attacks; --nightly also checks its latency,
                      --nginx puts a proxy in front of the server
  fault-disk          inject disk faults: errors, short transfers, delays, a full disk, a lost disk
  devices             run on loop devices: kill the server, and check that unusable devices are rejected
  nvme [--kills N] [--only guest|guest-host|reinstall|reinstall-spdk|tcp|tcp-host] [--quick]
                      test the NVMe back ends in a QEMU guest, and SPDK against its NVMe/TCP target;
                      --quick omits timeouts, I/O errors and vanished drives
";

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, rest)) = words.split_first() else {
        print!("{HELP}");
        return ExitCode::from(2);
    };
    let seed = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let options = match options::Options::parse(command, rest, seed) {
        Ok(options) => options,
        Err(message) => {
            eprintln!("{message}\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    let outcome = match command.as_str() {
        "availability" => cluster::availability::run(&options),
        "benchmarks" => cluster::benchmarks::run(&options),
        "churn" => churn::run(&options),
        "container" => container::run(&options),
        "cluster" => cluster::run(&options),
        "crash" if options.hosts > 1 => cluster::run(&options),
        "crash" => crash::run(&options),
        "upgrade" => cluster::upgrade::run(&options),
        "services" => cluster::services::run(&options),
        "restart" => restart::run(&options),
        "index" => index::run(&options),
        "limits" => limits::run(&options),
        "scale" => scale::run(&options),
        "scaling" => scaling::run(&options),
        "snapshots" => snapshots::run(&options),
        "overload" => overload::run(&options),
        "nvme" => nvme::run(&options),
        "devices" => devices::run(&options),
        "drives" => drives::run(&options),
        "drive-faults" => drives::faults::run(&options),
        "fault-matrix" => drives::matrix::run(&options),
        "restore-drill" => drives::restore::run(&options),
        "large-host" => drives::large_host::run(&options),
        "erasure" => drives::erasure::run(&options),
        "timing-model" => drives::throttled::run(&options),
        "soak" => drives::soak::run(&options),
        "fault-disk" => faults::run(&options),
        other => {
            eprintln!("unknown command '{other}'\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(true) => stria_harness::skip::exit_code(ExitCode::SUCCESS),
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{command}: {error}");
            ExitCode::FAILURE
        }
    }
}
