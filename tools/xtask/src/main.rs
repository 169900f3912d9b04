//! The build tool: `cargo xtask COMMAND`. What CI runs is what a developer runs.
//!
//! Invariant: a command exits with 0 only when everything it stands for was run and passed, and
//! with 77 if it skipped a check. The tiers accept the skips in `.ci/allowed-skips`. The tool links
//! no code of the product; it starts the product's programs as a user does.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a build tool is no data core")]

mod check;
mod ci;
mod clients;
mod conformance;
mod copies;
mod coverage;
mod docs;
mod faults;
mod loom;
mod mutant_schemata;
mod mutate_sim;
mod nightly;
mod outcome;
mod packages;
mod prerequisites;
mod rotation;
mod run;
mod s3_tests;
mod simulator;
mod suites;
mod tidy;

use std::process::ExitCode;

const HELP: &str = "\
Usage: cargo xtask COMMAND

Tiers:
  check              Run tidy, lints, the tests of changed packages, and 200 simulator seeds
  ci [NAME]          Run everything that a change must pass, or the named steps. Needs root, and
                     installs what is missing. [--after-tests] leaves out `cargo test`.
                     Costly suites rotate by commit; STRIA_CI_TURN=1..6|all selects their cases
  nightly --hours N  Run the long tests, resuming the last run; results go to target/nightly
  release [NAME...]  Run the checks of a release, or the named ones, and write their record to
                     docs/internals/releases.md. Resumes the last run. Needs root [--hours N]
                     [--except NAME]. [--list] only shows the results, and [--record] only writes them

Packages, which go to target/package:
  package KIND       Build the portable binary, deb, image, chart, or all
                     [--arch x86_64|aarch64] [--binary PATH]

Static checks:
  tidy               Check the style guide, layers, documentation links, and that mutants still apply

Documentation:
  docs               Build the documentation as a searchable book in target/book, and check its links
  tutorials          Run the commands of the tutorials and of the README [--binary PATH] [PAGE...]
                     (needs root)

Coverage:
  coverage [CRATE]   Report the lines that `cargo test` executes, or the tests of the named crates.
                     [--all] adds the slow tests and those of the simulator and the other tools

Simulator and model checkers:
  sim                Simulate seeds [--workload NAME] [--seeds A..B] [--ops N] [--jobs N] [--log]
  scenarios [NAME]   Run the directed tests on simulated machines
  model [NAME]       Run the model checker of the PG protocol
  crash-states       Check every state that a power cut can leave [--full] [--jobs N]
  faults             Inject one fault of each kind into each on-disk structure [--write]
  loom [NAME]        Check every interleaving of the cross-core queues, and their mutants
  mutate-sim [NAME]  Apply known bugs one at a time; the simulator must catch each
                     [--crash-states | --faults] [--note]

S3 behavior:
  s3-tests DIR       Run a checkout of ceph/s3-tests against the list of expected failures [FILTER]
                     [--core] [--binary PATH] [--topology drive|drives|hosts]
  clients            Test real S3 clients [NAME...] [--binary PATH | --endpoint URL] [--quick] [--tls]
                     [--cluster] [--install] [--write]
  console            Test the web console in Chromium [--binary PATH] [--screenshots DIR] [--suite logins]
  conformance        Test the documented rules of S3 [--endpoint URL --access-key K --secret-key S]
                     [--filter AREA|CASE] [--junit FILE] [--json FILE] [--binary PATH] [--list]
                     [--topology drive|drives|hosts]

A real server under load (all take --binary PATH):
  crash              Kill the server, restart it, and audit acknowledged writes [--kills N] [--seed S]
                     [--data DIR]. With --nodes 3: kill hosts, partition them [--cuts N] (needs root),
                     slow a disk [--slow] (needs FUSE), add and remove hosts [--grow], or measure
                     writes [--cost | --far]
  drives             Destroy and replace each of four drives under load
  drive-faults       Freeze, suspend and remove drives under load (needs root)
  fault-matrix       Check the stated tolerance on several layouts of drives (needs root)
  availability       Measure the pauses of clients while hosts and drives fail [--only PART] (needs root)
  restore-drill      Restore stores from copies of their drives [--only LAYOUT] (needs root)
  scaling            Count the cost of requests and jobs at two sizes of each dimension, and check its
                     growth [--quick] [--dimensions A,B] [--probes A,B] [--table FILE] [--output DIR]
  large-host         Serve with 64 cores and 24 drives
  erasure            On twelve drives with 8+4: measure space, re-encode, lose four drives, rebuild
  timing-model       Compare rebuilds on throttled drives with the simulator's predictions (needs root)
  upgrade            Upgrade a cluster host by host, roll it back, upgrade again and finalize
                     [--from BINARY] [--nodes N]
  services           Check that no event or replica is lost: with hosts killed, brokers restarted, MinIO
                     as the destination, and three partitioned sites [--only PART] [--kills N]
  benchmarks         Measure formation, two hosts, the replacement of a host, Raft snapshots, sites and
                     a cold tier (use a release build) [--only PART] [--quick]
  restart            Time the replay of 200 MiB of WAL (use a release build)
  index              Time the start of a store with 1,000,000 objects [--objects N]
  churn              Overwrite and delete at 80% full for 30 minutes [--seconds N] [--rate OPS]
  soak               Verify two hours of mixed load on six drives through faults, and plot the resources
                     (use a release build) [--seconds N] [--objects N] [--large-bytes SIZE] [--rate OPS]
                     [--fault-interval SECONDS] [--memory SIZE] [--seed S] [--data DIR] [--output DIR]
  limits             Measure memory under load and with 10,000 idle connections
  overload           Check that a client is served beside hostile ones [--quick] [--nightly] [--nginx]
  container          Run with default options in 512 MiB [--seconds N] (needs root)
  fault-disk         Run on a disk that fails [--seed S] (needs FUSE)
  devices            Run on loop devices, with kills and unsuitable devices (needs root)
  nvme               Test the NVMe and SPDK back ends on emulated drives, with power cuts [--kills N]
                     [--only PART] [--quick] (needs QEMU and FUSE; SPDK is optional)

Exit status: 0 if every check passed, 77 if one was skipped, 1 if one failed.
";

fn main() -> ExitCode {
    stria_harness::skip::exit_code(dispatch())
}

fn dispatch() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, rest)) = arguments.split_first() else {
        print!("{HELP}");
        return ExitCode::from(2);
    };
    match command.as_str() {
        "check" => check::run(),
        "ci" => ci::run(rest),
        "ci-step" => ci::run_here(rest),
        "nightly" => nightly::run(rest),
        "nightly-here" => nightly::run_here(rest),
        "nightly-unit" => nightly::run_unit(rest),
        "release" => nightly::release::run(rest),
        "release-here" => nightly::release::run_here(rest),
        "mutate-sim" => mutate_sim::run(rest),
        "sim" => simulator::run(rest),
        "scenarios" | "model" => simulator::test(command, rest),
        "faults" => simulator::faults(rest),
        "crash-states" => simulator::crash_states(rest),
        "loom" => loom::run(rest),
        "tidy" => tidy::run(),
        "docs" => run::exit(docs::book()),
        "tutorials" => run::exit(docs::tutorials(rest)),
        "package" => run::exit(run::succeeds(
            std::process::Command::new(run::top().join("tools/packaging/build.sh")).args(rest),
        )),
        "clients" => clients::run(rest),
        "console" => run::exit(clients::console::run(rest)),
        "s3-tests" => s3_tests::run(rest),
        "coverage" => coverage::run(rest),
        "conformance" => conformance::run(rest),
        "crash" | "restart" | "index" | "overload" | "limits" | "container" | "devices" | "churn"
        | "fault-disk" | "nvme" | "upgrade" | "drives" | "drive-faults" | "large-host" | "erasure"
        | "availability" | "fault-matrix" | "restore-drill" | "soak" | "scaling" | "services"
        | "benchmarks" => faults::run(command, rest),
        "timing-model" => faults::run_with_simulator(command, rest),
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
