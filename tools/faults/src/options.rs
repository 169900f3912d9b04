//! The few options of this tool.
//!
//! Invariant: an option that is not understood is refused, never ignored. Any thread.

use std::path::PathBuf;

use stria_base::GIB;

use crate::cluster::services::PARTS;

/// The options of the command line.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `stria` program under test.
    pub binary: PathBuf,
    /// An earlier `stria` program, with which `index` compares `binary`, and from which `upgrade`
    /// starts.
    pub before: Option<PathBuf>,
    /// Number of objects in the store of `index`, `scale` or `soak`, and in that which
    /// `cluster --grow` begins with.
    pub objects: u64,
    /// Size of the objects of `scale`, in bytes.
    pub object_bytes: u64,
    /// Size of the multipart object of `soak`, in bytes.
    pub large_bytes: u64,
    /// Seconds between the recovery from one fault of `soak` and the next fault.
    pub fault_interval: u64,
    /// Folder for the results of `soak` and `scaling`; `None` for one in the data folder.
    pub output: Option<PathBuf>,
    /// Memory that `scale` and `soak` give to their server.
    pub memory: String,
    /// Memory that `scale` gives to the server's index; `None` leaves it to the server.
    pub index_memory: Option<String>,
    /// How often `crash` and `cluster` kill a server.
    pub kills: u64,
    /// Number of servers under test; more than one make a cluster.
    pub hosts: u8,
    /// Number of network partitions that `cluster` injects; with 0 it kills hosts instead.
    pub cuts: u64,
    /// Whether `cluster` gives one host a slow disk instead.
    pub has_slow_member: bool,
    /// Whether clients of `cluster` write many small objects, and no large ones.
    pub has_small_objects: bool,
    /// Whether `cluster` adds and removes hosts instead.
    pub grows: bool,
    /// Backfill rate of the hosts of `cluster`; `None` uses their default.
    pub rebalance_rate: Option<String>,
    /// Whether `cluster` measures the cost of requests instead.
    pub measures_cost: bool,
    /// Whether `cluster` measures write latency with network delay between the hosts.
    pub is_far: bool,
    /// How long `churn`, `container` and `soak` put load on the server.
    pub seconds: u64,
    /// Requests a second that `churn` sends, and mixed operations a second of `soak`.
    pub rate: u64,
    /// Seed of all random choices.
    pub seed: u64,
    /// Folder for stores and journals.
    pub data: PathBuf,
    /// Whether `benchmarks`, `overload`, `nvme` and `scaling` take their short forms.
    pub is_quick: bool,
    /// Whether `overload` and `availability` also fail when requests become too slow.
    pub is_gate: bool,
    /// The one attack that `overload` tries, by its name in the report; `None` for every attack.
    pub attack: Option<String>,
    /// The one part that `nvme` or `services` runs; `None` for all.
    pub only: Option<String>,
    /// Whether all clients of `overload` reach the server through nginx.
    pub is_behind_nginx: bool,
    /// The dimensions that `scaling` runs; all if it is empty.
    pub dimensions: Vec<String>,
    /// The probes that `scaling` runs; all if it is empty.
    pub probes: Vec<String>,
    /// The share of the dimensions that `scaling` runs, from 1 to `parts`.
    pub part: usize,
    /// The number of such shares.
    pub parts: usize,
    /// A file that replaces the built-in table of `scaling`.
    pub table: Option<PathBuf>,
}

/// Whether `name` is a part of some command, which `--only` can select.
fn is_part(name: &str) -> bool {
    crate::nvme::is_part(name)
        || PARTS.contains(&name)
        || crate::cluster::availability::is_part(name)
        || crate::cluster::benchmarks::is_part(name)
        || crate::drives::faults::is_scenario(name)
        || crate::drives::matrix::is_fault(name)
        || crate::drives::restore::is_layout(name)
}

impl Options {
    /// Returns the defaults, with those options of `words` that take no value.
    fn with_flags(words: &[String], seed: u64) -> Self {
        Self {
            binary: "stria".into(),
            before: None,
            objects: 1_000_000,
            object_bytes: 1024,
            large_bytes: 10 * GIB,
            fault_interval: 180,
            output: None,
            memory: "8G".to_owned(),
            index_memory: None,
            kills: 20,
            hosts: 1,
            cuts: 0,
            has_slow_member: words.iter().any(|word| word == "--slow"),
            has_small_objects: words.iter().any(|word| word == "--small"),
            grows: words.iter().any(|word| word == "--grow"),
            rebalance_rate: None,
            measures_cost: words.iter().any(|word| word == "--cost"),
            is_far: words.iter().any(|word| word == "--far"),
            seconds: 1800,
            rate: 100,
            seed,
            data: std::env::temp_dir().join("stria-faults"),
            attack: None,
            only: None,
            is_quick: words.iter().any(|word| word == "--quick"),
            is_gate: words.iter().any(|word| word == "--nightly"),
            is_behind_nginx: words.iter().any(|word| word == "--nginx"),
            dimensions: Vec::new(),
            probes: Vec::new(),
            part: 1,
            parts: 1,
            table: None,
        }
    }

    /// Parses the words that follow `command`.
    ///
    /// # Errors
    /// An option that is not known, or its missing or wrong value.
    pub fn parse(command: &str, words: &[String], seed: u64) -> Result<Self, String> {
        let mut options = Self::with_flags(words, seed);
        if command == "soak" {
            options =
                Self { objects: 5_000_000, memory: "1G".to_owned(), seconds: 7200, rate: 200, ..options };
        }
        if command == "availability" {
            options.seconds = 600;
        }
        const FLAGS: [&str; 8] =
            ["--quick", "--nightly", "--nginx", "--slow", "--small", "--grow", "--cost", "--far"];
        let is_pair = |word: &&String| !FLAGS.contains(&word.as_str());
        let words: Vec<String> = words.iter().filter(is_pair).cloned().collect();
        for pair in words.chunks(2) {
            let [name, value] = pair else { return Err(format!("{} needs a value", pair[0])) };
            let number = || value.parse().map_err(|_| format!("{name} {value}: a number is needed"));
            match name.as_str() {
                "--binary" => options.binary = value.into(),
                "--before" | "--from" => options.before = Some(value.into()),
                "--object-bytes" => options.object_bytes = number()?,
                "--large-bytes" => {
                    let bytes = stria_config::parse_size(value).filter(|bytes| *bytes > 0);
                    options.large_bytes = bytes.ok_or_else(|| format!("{name} {value}: a size is needed"))?;
                }
                "--fault-interval" => options.fault_interval = number()?,
                "--output" => options.output = Some(value.into()),
                "--memory" => options.memory.clone_from(value),
                "--index-memory" => options.index_memory = Some(value.clone()),
                "--rebalance-rate" => options.rebalance_rate = Some(value.clone()),
                "--objects" => options.objects = number()?,
                "--data" => options.data = value.into(),
                "--kills" => options.kills = number()?,
                "--nodes" => {
                    let hosts = value.parse().ok().filter(|hosts| (1..=9).contains(hosts));
                    options.hosts = hosts.ok_or_else(|| format!("--nodes {value}: from 1 to 9"))?;
                }
                "--cuts" => options.cuts = number()?,
                "--seconds" => options.seconds = number()?,
                "--rate" => options.rate = number()?,
                "--only" if is_part(value) => {
                    options.only = Some(value.clone());
                }
                "--dimensions" => options.dimensions = value.split(',').map(str::to_owned).collect(),
                "--probes" => options.probes = value.split(',').map(str::to_owned).collect(),
                "--part" => {
                    let (part, parts) = value.split_once('/').unwrap_or_default();
                    options.part = part.parse().unwrap_or(0);
                    options.parts = parts.parse().unwrap_or(0);
                    if !(1..=options.parts).contains(&options.part) {
                        return Err(format!("--part {value}: a share such as 1/4 is needed"));
                    }
                }
                "--table" => options.table = Some(value.into()),
                "--attack" => options.attack = Some(value.clone()),
                "--seed" => options.seed = number()?,
                other => return Err(format!("unknown option {other}")),
            }
        }
        Ok(options)
    }
}
