//! The build tool: `cargo xtask COMMAND`. What CI runs is what a developer runs.
//!
//! Invariant: a command exits with 0 only when everything it stands for was run and passed. The tool links no
//! code of the product; it starts the product's programs as a user does.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a build tool is no data core")]

mod check;
mod ci;
mod clients;
mod conformance;
mod copies;
mod gates;
mod load;
mod loom;
mod packages;
mod planted;
mod run;
mod simulator;
mod suites;
mod tidy;

use std::process::ExitCode;

const HELP: &str = "\
cargo xtask COMMAND

  check              the inner loop: rules, lints, tests of the packages that differ from main, 200 seeds
  ci [NAME]          the gate of a change, half an hour on two cores; or the steps of that name
  gates --hours N    everything long, where the last run ended; results go to perf/results

  planted [NAME]     plants known bugs, one at a time: the simulator has to see each within 200 seeds
                     (--crash-states or --faults: that check alone has to)
  crash-states       every state a power cut can leave of short sequences of operations [--full] [--jobs N]
  faults             one fault of every kind in every structure on a volume: the table of docs/reliability.md
                     [--write]
  loom [NAME]        every interleaving of what cores share, then planted wrong orderings: each has to be seen
  tidy               house rules: headers, lengths, floors, documents that name code, planted bugs that still fit
  clients            real S3 clients against a server: [NAME...] [--binary PATH | --endpoint URL] [--quick] [--tls] [--write]
                     [--install] [--cluster]
  conformance        the documented rules of S3 [--endpoint URL --access-key K --secret-key S] [--filter AREA|CASE]
                     [--junit FILE] [--json FILE] [--binary PATH] [--list]
  mutate-s3 [NAME]   breaks rules of S3 in the server, one at a time: the conformance suite has to see each
  crash              kill the server under load, restart, audit what it acknowledged
                     [--kills N] [--binary PATH] [--seed S] [--data DIR]; with --nodes 3 it is a cluster, of which nodes are
                     killed, cut off from each other [--cuts N] (needs root) or have a slow disk [--slow] (needs FUSE);
                     others join and leave [--grow], or its writes are measured [--cost | --far]
  restart            time the replay of 1 GiB of log [--binary PATH] (meaningful for a release build)
  index              time starts of a store of 1,000,000 objects [--objects N] [--binary PATH]
  churn              overwrites and deletions at 80 % full, for 30 minutes [--seconds N] [--rate OPS]
  limits             memory under load, 10,000 idle connections [--binary PATH]
  siege              hostile clients; another one must be served [--quick] [--gates] [--nginx]
                     [--binary PATH]
  container          default options in 512 MiB, under load [--seconds N] [--binary PATH] (needs root)
  fault-disk         a disk that fails under a server [--binary PATH] [--seed S] (needs FUSE)
  devices            a store on loop devices: kills, devices that must be refused [--binary PATH] (needs root)
";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, rest)) = arguments.split_first() else {
        print!("{HELP}");
        return ExitCode::from(2);
    };
    match command.as_str() {
        "check" => check::run(),
        "ci" => ci::run(rest),
        "ci-step" => ci::run_here(rest),
        "gates" => gates::run(rest),
        "gates-here" => gates::run_here(rest),
        "gates-unit" => gates::run_unit(rest),
        "planted" => planted::run(rest),
        "faults" => simulator::faults(rest),
        "crash-states" => simulator::crash_states(rest),
        "loom" => loom::run(rest),
        "tidy" => tidy::run(),
        "clients" => clients::run(rest),
        "conformance" => conformance::run(rest),
        "mutate-s3" => conformance::mutate(rest),
        "crash" | "restart" | "index" | "siege" | "limits" | "container" | "devices" | "churn"
        | "fault-disk" => load::run(command, rest),
        "help" | "--help" | "-h" => {
            print!("{HELP}");
            ExitCode::SUCCESS
        }
        other => {
            eprintln!("unknown command '{other}'\n\n{HELP}");
            ExitCode::from(2)
        }
    }
}
