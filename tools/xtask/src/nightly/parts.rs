//! The parts of the nightly tier, and the units of work of each part.
//!
//! Every unit can run alone and in any order, and reports its result through its exit code.

use std::{
    fs,
    process::{Command, ExitCode},
};

use crate::{
    ci, clients, conformance, copies, faults, loom, mutate_sim, prerequisites,
    rotation::Turn,
    run::{Profile, Programs, cargo, command, has_no_failure, output, succeeds, target, top},
    simulator, suites,
};

/// The build with the profile `release`. Packages use `dist`.
pub const RELEASED: Programs = Programs::built(Profile::Release);
/// Number of seeds that one unit of work simulates, of [`SEEDS`] in all.
const SEEDS_PER_UNIT: u64 = 500;
const SEEDS: u64 = 100_000;
/// Number of kills in one unit of work, which uses one store, of [`KILLS`] in all.
const KILLS_PER_UNIT: u64 = 25;
const KILLS: u64 = 5_000;
/// Number of units of work that kill hosts of a cluster, and of those that cut its network.
const CLUSTERS: u64 = 40;
const CRASH_PARTS: u64 = 20;
/// The rows of `stria-faults fault-matrix`.
const MATRIX_FAULTS: [&str; 9] =
    ["dead", "power", "slow", "flips", "rollback", "one-full", "all-full", "footprint", "hung"];
const AVAILABILITY_PARTS: [&str; 8] = [
    "failover",
    "rolling-restart",
    "rolling-restart-drives",
    "six-drives",
    "twelve-drives",
    "busy-cpus",
    "slow-flushes",
    "pair",
];
/// Number of mutations of each seed of the fuzz corpora; 2,000 in CI.
const FUZZ_ROUNDS: &str = "100000";
/// The manifest of the Kubernetes operator, which is a workspace of its own.
const OPERATOR: &str = "cluster/operator/Cargo.toml";
/// The table of `stria-faults scaling`. No other command reads it, so only the parts that name it
/// depend on it.
pub const SCALING_TABLE: &str = "tools/faults/scaling.toml";

/// How the units of work of a part are run.
pub enum Work {
    /// Each unit runs in a process of its own.
    Alone(fn(&str) -> bool),
    /// Like `Alone`, for units that need none of the tier's builds, or make their own.
    WithoutBuild(fn(&str) -> bool),
    /// Each unit is a mutant that the simulator must catch.
    SimMutants,
}

/// A part of the nightly tier. It has one row on the results page.
pub struct Part {
    pub name: &'static str,
    /// Packages whose sources the part tests, with those of all packages of the workspace that they
    /// depend on.
    pub packages: &'static [&'static str],
    /// Other folders and files on which the result depends. `""` is the whole tree, and `"!PATH"`
    /// excludes a part of an earlier entry.
    pub folders: &'static [&'static str],
    pub units: fn() -> Vec<String>,
    /// How many seconds one unit of work usually takes. A unit that would not end in time is not
    /// begun.
    pub seconds: u64,
    pub work: Work,
    /// Words in the output of the tests: the numbers that stand before them are added up over all
    /// units of work.
    pub sums: &'static [&'static str],
    /// The record of a release quotes the lines of the output that contain one of these texts.
    pub highlights: &'static [&'static str],
}

impl Part {
    /// Whether a line of the output is highlighted, or reports a skip.
    pub fn is_notable(&self, line: &str) -> bool {
        stria_harness::skip::check_in(line).is_some()
            || self.highlights.iter().any(|text| line.contains(text))
    }
}

const SIMULATOR: Part = Part {
    name: "",
    packages: &["stria-sim"],
    folders: &[],
    units: seeds,
    seconds: 60,
    work: Work::SimMutants,
    sums: &["writes acknowledged", "crashes"],
    highlights: &[],
};
pub const SERVER: Part = Part { packages: &["stria", "stria-faults"], units: once, sums: &[], ..SIMULATOR };

/// All parts, which get their turns in this order.
pub const PARTS: &[Part] = &[
    Part { name: "simulator, store", work: Work::Alone(|unit| simulate("store", unit)), ..SIMULATOR },
    Part { name: "simulator, engine", work: Work::Alone(|unit| simulate("engine", unit)), ..SIMULATOR },
    Part {
        name: "simulator, cluster",
        seconds: 300,
        work: Work::Alone(|unit| simulate("cluster", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, erasure coding",
        seconds: 300,
        work: Work::Alone(|unit| simulate("erasure", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, packs",
        seconds: 300,
        work: Work::Alone(|unit| simulate("packs", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, hosts with several drives",
        seconds: 300,
        work: Work::Alone(|unit| simulate("hosts", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, losses of several drives",
        seconds: 300,
        work: Work::Alone(|unit| simulate("losses", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, outbox",
        seconds: 300,
        work: Work::Alone(|unit| simulate("outbox", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, services",
        seconds: 120,
        work: Work::Alone(|unit| simulate("services", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, snapshots",
        seconds: 300,
        work: Work::Alone(|unit| simulate("snapshots", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, sites",
        seconds: 60,
        work: Work::Alone(|unit| simulate("sites", unit)),
        ..SIMULATOR
    },
    Part {
        name: "simulator, control plane",
        packages: &["stria-control-sim"],
        seconds: 300,
        work: Work::Alone(|unit| simulate("control", unit)),
        sums: &["commands acknowledged"],
        ..SIMULATOR
    },
    Part {
        name: "simulator scenarios",
        packages: &["stria-scenarios"],
        seconds: 300,
        work: Work::Alone(|_| suites::pass(&suites::named("scenarios"), &[], &[])),
        ..SERVER
    },
    Part {
        name: "unit and end-to-end tests, with the slow ones",
        folders: &["tools"],
        seconds: 1_200,
        work: Work::Alone(|_| suites::pass(&suites::built(), &[], &[])),
        ..SERVER
    },
    Part {
        name: "parity against ISA-L",
        packages: &["stria-erasure"],
        work: Work::Alone(|_| {
            succeeds(&mut cargo(&["test", "--package", "stria-erasure", "--features", "isa-l"]))
        }),
        ..SERVER
    },
    Part {
        name: "crash states, all sequences of up to four",
        units: || (1..=CRASH_PARTS).map(|part| format!("{part}/{CRASH_PARTS}")).collect(),
        seconds: 200,
        work: Work::Alone(|unit| {
            let arguments = ["--crash-states", "full", "--jobs", "2", "--part", unit];
            succeeds(&mut simulator::start(RELEASED, &arguments))
        }),
        sums: &["states reached", "of them distinct", "starts"],
        ..SIMULATOR
    },
    Part {
        name: "kills",
        units: || (1..=KILLS / KILLS_PER_UNIT).map(|seed| seed.to_string()).collect(),
        seconds: 120,
        work: Work::Alone(|seed| {
            load_test("crash", &["--kills", &KILLS_PER_UNIT.to_string(), "--seed", seed])
        }),
        sums: &["under load", "more during start", "operations"],
        ..SERVER
    },
    Part {
        name: "drives destroyed and replaced under load",
        seconds: 300,
        work: Work::Alone(|_| load_test("drives", &[])),
        ..SERVER
    },
    Part {
        name: "drives that fail alone",
        seconds: 400,
        work: Work::Alone(|_| load_test("drive-faults", &[])),
        ..SERVER
    },
    Part {
        name: "the matrix of drive faults",
        units: || MATRIX_FAULTS.map(str::to_owned).into(),
        seconds: 900,
        work: Work::Alone(|fault| load_test("fault-matrix", &["--only", fault])),
        ..SERVER
    },
    Part {
        name: "availability",
        units: || AVAILABILITY_PARTS.map(str::to_owned).into(),
        seconds: 900,
        work: Work::Alone(|part| load_test("availability", &["--only", part, "--nightly"])),
        ..SERVER
    },
    Part {
        name: "the restore drill",
        units: || ["directories", "devices", "hosts"].map(str::to_owned).into(),
        seconds: 600,
        work: Work::Alone(|layout| load_test("restore-drill", &["--only", layout])),
        ..SERVER
    },
    Part {
        name: "growth of costs",
        folders: &[SCALING_TABLE],
        units: || (1..=4).map(|part| format!("{part}/4")).collect(),
        seconds: 900,
        work: Work::Alone(|part| load_test("scaling", &["--part", part])),
        ..SERVER
    },
    Part {
        name: "timing model against real rebuilds",
        packages: &["stria", "stria-faults", "stria-sim"],
        seconds: 120,
        work: Work::Alone(|_| load_test("timing-model", &[])),
        ..SERVER
    },
    Part {
        name: "replication to a distant endpoint",
        seconds: 120,
        work: Work::Alone(|_| load_test("services", &["--only", "distance"])),
        ..SERVER
    },
    Part { name: "64 cores and 24 drives", work: Work::Alone(|_| load_test("large-host", &[])), ..SERVER },
    Part {
        name: "erasure coding on twelve drives",
        seconds: 600,
        work: Work::Alone(|_| load_test("erasure", &[])),
        ..SERVER
    },
    Part {
        name: "soak test, short form",
        seconds: 2000,
        work: Work::Alone(|_| {
            let sizes = "--seconds 1200 --objects 500000 --large-bytes 1G --fault-interval 60";
            load_test("soak", &Vec::from_iter(sizes.split(' ')))
        }),
        ..SERVER
    },
    Part {
        name: "events, replication and sites",
        folders: &["tools/faults/servers.py"],
        units: || ci::words("kills minio sites amqp aws jetstream kafka mqtt nats postgres redis"),
        seconds: 400,
        work: Work::Alone(|part| load_test("services", &["--only", part, "--kills", "30"])),
        sums: &["writes acknowledged"],
        ..SERVER
    },
    Part {
        name: "packages",
        folders: &["tools/packaging", "cluster", "Dockerfile", "Dockerfile.cluster"],
        units: || ci::words("binary deb image compose pair witness chart toolchain"),
        seconds: 120,
        work: Work::Alone(|kind| {
            succeeds(&mut command("bash", &["tools/packaging/test.sh", &RELEASED.path("stria"), kind]))
        }),
        ..SERVER
    },
    Part {
        name: "discovery in Kubernetes and Consul",
        folders: &["tools/kubernetes", "tools/packaging", "Dockerfile"],
        seconds: 180,
        work: Work::Alone(|_| {
            let test = ["tools/kubernetes/discovery.sh", &RELEASED.path("stria")];
            succeeds(&mut command("tools/kubernetes/cluster.sh", &test))
        }),
        ..SERVER
    },
    Part {
        name: "AArch64 under QEMU",
        packages: &["stria", "stria-conformance"],
        folders: &["tools/packaging", "tools/conformance/cases", "Dockerfile"],
        units: || ci::words("packages store conformance"),
        seconds: 900,
        work: Work::Alone(|kind| {
            succeeds(&mut command("bash", &["tools/packaging/aarch64.sh", &RELEASED.path("stria"), kind]))
        }),
        ..SERVER
    },
    Part {
        name: "Kubernetes operator: lints, unit tests and model",
        packages: &["stria-client"],
        folders: &["cluster/operator", "docs/reference/openapi.json", "shards/control/placement"],
        seconds: 600,
        work: Work::Alone(|_| {
            succeeds(for_operator("cluster/operator/check.sh", &[]).env("STRIA_OPERATOR_SEEDS", "5000"))
        }),
        ..SERVER
    },
    Part {
        name: "Kubernetes operator, killed during a cluster's life",
        folders: &["cluster/operator", "tools/kubernetes", "tools/packaging", "Dockerfile"],
        seconds: 900,
        work: Work::Alone(|_| run_operator()),
        sums: &["objects verified", "kills"],
        ..SERVER
    },
    Part {
        name: "three hosts through the scripts",
        folders: &["scripts"],
        work: Work::Alone(|_| {
            succeeds(command("bash", &["scripts/test-cluster.sh"]).env("STRIA", RELEASED.path("stria")))
        }),
        ..SERVER
    },
    Part {
        name: "migration from MinIO through five interruptions",
        folders: &["tools/faults/migration.py"],
        seconds: 600,
        work: Work::Alone(|_| {
            let mut script = command("python3", &["tools/faults/migration.py", &RELEASED.path("stria")]);
            succeeds(script.arg(target().join("tools")))
        }),
        sums: &["versions compare equal"],
        ..SERVER
    },
    Part {
        name: "access decisions after a migration from MinIO",
        folders: &["tools/faults/migration_access.py", "src/migrate"],
        seconds: 300,
        work: Work::Alone(|_| {
            let mut script =
                command("python3", &["tools/faults/migration_access.py", &RELEASED.path("stria")]);
            succeeds(script.arg(target().join("tools")))
        }),
        sums: &["decisions compare equal"],
        ..SERVER
    },
    Part {
        name: "company logins with Keycloak and OpenLDAP",
        folders: &["tools/console", "src/console"],
        seconds: 300,
        work: Work::Alone(|_| {
            clients::console::run(
                &["--suite", "logins", "--binary", &RELEASED.path("stria")].map(str::to_owned),
            )
        }),
        ..SERVER
    },
    Part {
        name: "backup of an erasure-coded cluster into MinIO",
        folders: &["tools/scripts/test-backup.sh", "tools/e2e/services"],
        seconds: 300,
        work: Work::Alone(|_| succeeds(&mut command("bash", &["tools/scripts/test-backup.sh"]))),
        ..SERVER
    },
    Part {
        name: "alerts and dashboard against Prometheus",
        folders: &["tools/monitoring", "tools/scripts/test-monitoring.sh"],
        seconds: 500,
        work: Work::Alone(|_| {
            succeeds(&mut command("bash", &["tools/scripts/test-monitoring.sh", &RELEASED.path("stria")]))
        }),
        ..SERVER
    },
    Part { name: "NVMe back ends", seconds: 2700, work: Work::Alone(|_| load_test("nvme", &[])), ..SERVER },
    Part {
        name: "cluster crashes",
        units: || (1..=CLUSTERS).map(|seed| seed.to_string()).collect(),
        seconds: 400,
        work: Work::Alone(|seed| load_test("cluster", &["--kills", "25", "--seed", seed])),
        sums: &["kills under load", "writes acknowledged"],
        ..SERVER
    },
    Part {
        name: "cluster partitions",
        units: || (1..=CLUSTERS).map(|seed| seed.to_string()).collect(),
        seconds: 400,
        work: Work::Alone(|seed| load_test("cluster", &["--cuts", "20", "--seed", seed])),
        sums: &["cuts under load", "writes acknowledged"],
        ..SERVER
    },
    Part {
        name: "ledger checkpoints across 30 kills",
        folders: &["tools/e2e/ledger"],
        seconds: 600,
        work: Work::Alone(|_| {
            let test = [
                "test",
                "--test",
                "e2e",
                "--",
                "--include-ignored",
                "--nocapture",
                "checkpoints_stay_consistent",
            ];
            succeeds(cargo(&test).env("STRIA_LEDGER_KILLS", "30"))
        }),
        ..SERVER
    },
    Part {
        name: "Raft logs of followers under large changes",
        folders: &["tools/e2e/cluster"],
        seconds: 300,
        work: Work::Alone(|_| {
            succeeds(&mut cargo(&["test", "--test", "e2e", "--", "--ignored", "raft_logs"]))
        }),
        ..SERVER
    },
    Part {
        name: "cluster with a slow replica",
        seconds: 150,
        work: Work::Alone(|_| load_test("cluster", &["--slow"])),
        ..SERVER
    },
    Part {
        name: "cluster growth and shrinking",
        seconds: 300,
        work: Work::Alone(|_| load_test("cluster", &["--grow", "--objects", "100000"])),
        ..SERVER
    },
    Part {
        name: "rolling upgrade",
        seconds: 180,
        work: Work::Alone(|_| load_test("upgrade", &[])),
        ..SERVER
    },
    Part {
        name: "cluster with high latency",
        seconds: 90,
        work: Work::Alone(|_| load_test("cluster", &["--far"])),
        ..SERVER
    },
    Part {
        name: "simulator mutants",
        packages: &["stria-scenarios", "stria-control-sim"],
        units: || mutate_sim::patches().iter().map(|patch| copies::name(patch)).collect(),
        seconds: 300,
        sums: &[],
        ..SIMULATOR
    },
    Part {
        name: "clients",
        packages: &["stria"],
        folders: &["tools/clients", "tools/clients-rust"],
        units: || {
            let others = ["protection --tls", "aws-sdk-js --tls", "--cluster"].map(str::to_owned);
            clients::names().map(str::to_owned).chain(others).collect()
        },
        seconds: 300,
        work: Work::Alone(|names| {
            let all = format!("--binary {} {names}", RELEASED.path("stria"));
            clients::run(&ci::words(&all)) == ExitCode::SUCCESS
        }),
        ..SERVER
    },
    Part {
        name: "loom models and mutants",
        packages: &["stria-runtime"],
        folders: &["tools/loom", "tools/mutants/loom"],
        work: Work::Alone(|_| loom::run(&[]) == ExitCode::SUCCESS),
        ..SERVER
    },
    Part {
        name: "end-to-end tests, io_uring refused by seccomp",
        packages: &["stria"],
        folders: &["tools/e2e"],
        seconds: 900,
        work: Work::Alone(|_| {
            let suites = suites::named("e2e");
            let (under, auto) = ([suites::without_uring()], [("STRIA_TEST_IO_BACKEND", "auto")]);
            prerequisites::install_servers()
                & suites::pass(&suites, &under, &auto)
                & prerequisites::pass(&suites, &under, &auto, Turn::ALL)
        }),
        ..SERVER
    },
    Part {
        name: "disaster drill, and undo of 100,000 objects",
        packages: &["stria"],
        folders: &["tools/e2e"],
        seconds: 600,
        work: Work::Alone(|_| {
            let suites = suites::named("e2e");
            let drill = |suite: &suites::Suite| {
                let arguments = ["--ignored", "services::disaster_drill", "ops::undo"];
                crate::run::succeeds(
                    suite.command(&[]).args(arguments).env("PATH", prerequisites::search_path()),
                )
            };
            prerequisites::install_servers() && suites.first().is_some_and(drill)
        }),
        ..SERVER
    },
    Part {
        name: "hostile LDAP, OpenID Connect, KMS and S3 endpoints",
        packages: &["stria"],
        folders: &["tools/e2e"],
        units: || ["directory", "provider", "key_service", "s3_endpoint"].map(str::to_owned).into(),
        seconds: 360,
        work: Work::Alone(|endpoint| {
            let test = format!("services::hostile_endpoints::the_server_endures_a_hostile_{endpoint}");
            let endure = |suite: &suites::Suite| {
                succeeds(suite.command(&[]).args(["--ignored", "--nocapture", &test]))
            };
            suites::named("e2e").first().is_some_and(endure)
        }),
        ..SERVER
    },
    Part {
        name: "fuzz corpora, 100,000 mutations of each seed",
        packages: &["stria-fuzz"],
        folders: &["tools/fuzz/corpus"],
        seconds: 600,
        work: Work::Alone(|_| {
            let mut suites = suites::built();
            suites.retain(|suite| suite.package == "stria-fuzz");
            suites::pass(&suites, &[], &[("FUZZ_ROUNDS", FUZZ_ROUNDS)])
        }),
        ..SERVER
    },
    Part {
        name: "authorization against reference models",
        packages: &["stria-bucket", "stria-accounts"],
        units: || ci::words("stria-bucket stria-accounts"),
        seconds: 1_500,
        work: Work::Alone(|package| {
            let mut suites = suites::built();
            suites.retain(|suite| suite.package == package);
            let counts = [("STRIA_DECIDE_CASES", "10000000"), ("STRIA_IDENTITY_SEQUENCES", "1000000")];
            suites::pass(&suites, &[], &counts)
        }),
        ..SERVER
    },
    Part {
        name: "model check of the PG protocol",
        packages: &["stria-sim"],
        seconds: 600,
        work: Work::Alone(|_| {
            suites::pass(&suites::named("model"), &[], &[("STRIA_PROTOCOL_STATES", "1000000")])
        }),
        ..SERVER
    },
    Part {
        name: "single faults",
        work: Work::Alone(|_| simulator::faults_match(RELEASED, false)),
        units: once,
        sums: &[],
        ..SIMULATOR
    },
    Part {
        name: "conformance",
        packages: &["stria", "stria-conformance"],
        folders: &["tools/conformance/cases"],
        units: || ["drive", "drives", "hosts", "hosts --hosts 6"].map(str::to_owned).into(),
        work: Work::Alone(|unit| {
            let arguments = Vec::from_iter(["--topology"].into_iter().chain(unit.split(' ')));
            has_no_failure(&mut conformance::start(RELEASED, &arguments))
        }),
        ..SERVER
    },
    Part {
        name: "S3 and service end-to-end tests in each topology",
        packages: &["stria", "stria-harness"],
        folders: &["tools/e2e"],
        units: || ci::words("drive drives hosts"),
        seconds: 900,
        work: Work::Alone(|topology| {
            // Dozens of unoptimized servers would starve each other on a small machine.
            let binary = RELEASED.path("stria");
            let environment = [("CARGO_BIN_EXE_stria", binary.as_str()), ("STRIA_TEST_TOPOLOGY", topology)];
            let follows_topology = |name: &String| name.starts_with("s3::") || name.starts_with("services::");
            suites::pass_selected(&suites::named("e2e"), &[], &environment, |tests| {
                tests.all().into_iter().filter(follows_topology).collect()
            })
        }),
        ..SERVER
    },
    Part { name: "raw devices", work: Work::Alone(|_| load_test("devices", &[])), ..SERVER },
    Part { name: "a disk that fails", work: Work::Alone(|_| load_test("fault-disk", &[])), ..SERVER },
    Part {
        name: "memory and connections",
        seconds: 120,
        work: Work::Alone(|_| load_test("limits", &[])),
        ..SERVER
    },
    Part {
        name: "overload, with latency limits for other clients",
        units: || ["--nightly", "--nightly --nginx"].map(str::to_owned).to_vec(),
        seconds: 330,
        work: Work::Alone(|words| load_test("overload", &words.split(' ').collect::<Vec<_>>())),
        ..SERVER
    },
    Part {
        name: "an hour in a container of 512 MiB",
        seconds: 3_700,
        work: Work::Alone(|_| load_test("container", &["--seconds", "3600"])),
        ..SERVER
    },
    Part {
        name: "start, 200 MiB of log",
        seconds: 120,
        work: Work::Alone(|_| load_test("restart", &[])),
        ..SERVER
    },
    Part {
        name: "start, 1,000,000 objects",
        seconds: 600,
        work: Work::Alone(|_| load_test("index", &[])),
        ..SERVER
    },
    Part {
        name: "performance against the last passing build",
        seconds: 400,
        work: Work::Alone(|_| benchmark()),
        ..SERVER
    },
    Part {
        name: "churn at 80 % full, 30 minutes",
        seconds: 2_700,
        work: Work::Alone(|_| load_test("churn", &[])),
        ..SERVER
    },
    Part {
        name: "rustdoc without warnings",
        folders: &["tools"],
        seconds: 600,
        work: Work::Alone(|_| {
            succeeds(
                cargo(&["doc", "--workspace", "--no-deps", "--quiet"]).env("RUSTDOCFLAGS", "-D warnings"),
            )
        }),
        ..SERVER
    },
    Part {
        name: "micro-benchmarks, one iteration each",
        folders: &["benches"],
        seconds: 200,
        work: Work::Alone(|_| succeeds(&mut cargo(&["test", "--workspace", "--bench", "*"]))),
        ..SERVER
    },
    Part {
        name: "benchmarks of several servers, short form",
        seconds: 120,
        work: Work::Alone(|_| load_test("benchmarks", &["--quick"])),
        ..SERVER
    },
    Part {
        name: "licences, bans, sources",
        packages: &[],
        folders: &["deny.toml", "cluster/operator"],
        seconds: 300,
        work: Work::Alone(|_| deny()),
        ..SERVER
    },
];

fn once() -> Vec<String> {
    vec!["all".to_owned()]
}

fn seeds() -> Vec<String> {
    (0..SEEDS / SEEDS_PER_UNIT)
        .map(|unit| format!("{}..{}", unit * SEEDS_PER_UNIT, (unit + 1) * SEEDS_PER_UNIT))
        .collect()
}

fn simulate(workload: &str, seeds: &str) -> bool {
    let arguments = ["--workload", workload, "--seeds", seeds, "--jobs", "2"];
    succeeds(&mut simulator::start(RELEASED, &arguments))
}

pub fn load_test(command: &str, arguments: &[&str]) -> bool {
    has_no_failure(&mut faults::start(RELEASED, command, arguments))
}

/// Benchmarks the release build side by side with the last one that passed, and makes it the new
/// baseline unless it has regressed. Stored numbers could not serve as a baseline, because the
/// speed of a machine varies from night to night.
fn benchmark() -> bool {
    let (current, baseline) = (RELEASED.path("stria"), target().join("benchmark-baseline"));
    let mut script = command("bash", &["scripts/run-benchmarks.sh", "--quick"]);
    script.env("STRIA", &current).env("OUT", target().join("benchmarks")).env("ROUNDS", "5");
    if baseline.exists() {
        script.arg("--baseline").arg(&baseline).env("TOLERANCE", "20");
    } else {
        stria_harness::skip::report("benchmark comparison", "no earlier build");
    }
    succeeds(&mut script) && fs::copy(current, baseline).is_ok()
}

/// Returns a command that builds the operator's workspace into a folder of its own.
fn for_operator(program: &str, arguments: &[&str]) -> Command {
    let mut command = command(program, arguments);
    command.env("CARGO_TARGET_DIR", target().join("operator"));
    command
}

fn run_operator() -> bool {
    let operator = target().join("operator/debug/stria-operator").display().to_string();
    let test = ["tools/kubernetes/test_operator.py", &RELEASED.path("stria"), &operator];
    succeeds(&mut for_operator("cargo", &["build", "--locked", "--quiet", "--manifest-path", OPERATOR]))
        && succeeds(&mut command("tools/kubernetes/cluster.sh", &test))
}

/// Runs cargo-deny without its advisory database, which would need network access. Installs the
/// pinned version below the target directory if the machine lacks it.
fn deny() -> bool {
    const VERSION: &str = "0.20.2";
    let root = target().join("tools");
    let own = root.join("bin/cargo-deny").display().to_string();
    let is_right = |binary: &&str| {
        output(Command::new(binary).arg("--version")).is_some_and(|text| text.trim().ends_with(VERSION))
    };
    let mut binary = ["cargo-deny", own.as_str()].into_iter().find(is_right);
    if binary.is_none() {
        // Without optimisation it still runs for only a second, and takes minutes less to build.
        let mut install =
            cargo(&["install", "cargo-deny", "--locked", "--quiet", "--debug", "--version", VERSION]);
        binary = succeeds(install.arg("--root").arg(&root)).then_some(own.as_str());
    }
    binary.is_some_and(|binary| {
        ["Cargo.toml", OPERATOR].into_iter().all(|manifest| {
            let mut check = Command::new(binary);
            check.args(["--manifest-path", manifest]).current_dir(top());
            succeeds(check.args(["--all-features", "check", "licenses", "bans", "sources"]))
        })
    })
}
