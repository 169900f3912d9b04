//! The option table. Adding a row here adds the flag, the environment variable, the file key, its line
//! of `--help` and of docs/config.md.

/// Length of a real day, seconds.
pub const DAY_SECONDS: u32 = 86_400;

/// What kind of value an option takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A path of the file system.
    Path,
    /// Several paths: the flag repeats, the environment separates by commas, the file has a list.
    Paths,
    /// A network address: `host:port`.
    Address,
    /// A whole number within bounds.
    Count {
        /// Smallest number that the option takes.
        min: u64,
        /// Largest number that the option takes.
        max: u64,
    },
    /// A number of bytes: digits with an optional unit K, M, G or T (binary).
    Size {
        /// Smallest size that the option takes, bytes.
        min: u64,
        /// Largest size that the option takes, bytes.
        max: u64,
    },
    /// One word out of this list.
    Choice(&'static [&'static str]),
    /// A time: digits with a unit s, m, h or d.
    Duration {
        /// Shortest time that the option takes, seconds.
        min_s: u64,
        /// Longest time that the option takes, seconds.
        max_s: u64,
    },
    /// A switch: `true` or `false`.
    Bool,
    /// Any text.
    Text,
    /// Several texts, given in the same way as several paths (`Paths`).
    Texts,
    /// Text that is never printed or logged.
    Secret,
}

/// Whether an option belongs to the whole store or to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The option is fixed when the store is made.
    Store,
    /// The option belongs to this node and is read at every start.
    Node,
}

/// One option of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct OptionRow {
    /// Name of the flag and of the key in the file. The environment variable is `STRIA_` and this name in upper case, with `_`
    /// for `-`.
    pub name: &'static str,
    /// Placeholder for the value in `--help`.
    pub value: &'static str,
    /// What kind of value the option takes.
    pub kind: Kind,
    /// Default value, as an operator would write it; empty when the option has no fixed default.
    pub default: &'static str,
    /// Whether the option belongs to the store or to one node.
    pub scope: Scope,
    /// What the option means, in one sentence for `--help` and docs/config.md.
    pub help: &'static str,
    /// Another environment variable that sets the option, for software that names it so; empty when there is none.
    pub alias: &'static str,
}

const fn row(
    name: &'static str,
    value: &'static str,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> OptionRow {
    OptionRow { name, value, kind, default, scope: Scope::Node, help, alias: "" }
}

const MIB: u64 = stria_base::MIB;
const DAY_S: u64 = 86_400;

/// Headings of `--help`: name of the first option below the heading, and text of the heading.
pub const HEADINGS: &[(&str, &str)] = &[
    ("data", "Where"),
    ("cores", "Cores and memory"),
    ("sync", "When a write is on stable media"),
    ("io-backend", "Input and output"),
    ("upkeep-share", "Upkeep"),
    ("encryption-keys", "Encryption at rest"),
    ("tls-cert", "HTTPS"),
    ("region", "S3"),
    ("pg-count", "Placement"),
    ("node-id", "Cluster"),
    ("root-access-key", "Credentials"),
    ("log-level", "Log"),
];

/// Every option, in the order of `--help`.
pub const OPTIONS: &[OptionRow] = &[
    row("data", "DIR", Kind::Path, "stria-data", "Data directory; made when it does not exist"),
    OptionRow {
        scope: Scope::Store,
        ..row(
            "device",
            "PATH",
            Kind::Paths,
            "",
            "Raw block device to keep objects on instead of files in the data directory; repeat for several",
        )
    },
    row("listen", "ADDR", Kind::Address, "127.0.0.1:9000", "Where S3 is served"),
    row(
        "admin-listen",
        "ADDR",
        Kind::Address,
        "127.0.0.1:8080",
        "Where /health and /metrics are served; for all else, other machines need root's signature",
    ),
    row(
        "metrics-token",
        "SECRET",
        Kind::Secret,
        "",
        "Token that /metrics demands as Authorization: Bearer; without it anybody who reaches the admin port may ask",
    ),
    row(
        "cores",
        "N",
        Kind::Count { min: 0, max: 1024 },
        "0",
        "Data cores, one pinned thread each; 0 means every CPU this process may use",
    ),
    row("pin", "BOOL", Kind::Bool, "true", "Pin each core's thread to a CPU"),
    row(
        "memory",
        "SIZE",
        Kind::Size { min: 256 * MIB, max: 1 << 50 },
        "",
        "Memory budget of the process; default a quarter of what the machine or its cgroup has, at least 256M and at most half",
    ),
    row(
        "index-memory",
        "SIZE",
        Kind::Size { min: MIB, max: 1 << 50 },
        "",
        "Memory for the index, at most half of memory. Default: half, in a cluster less than a third; rows beyond it are read from disk",
    ),
    row(
        "sync",
        "WHEN",
        Kind::Choice(&["always", "threshold", "periodic", "none"]),
        "",
        "When an acknowledged write is on stable media: before the answer (always, the default), after sync-bytes, after sync-ms, or when the device likes",
    ),
    row(
        "preset",
        "NAME",
        Kind::Choice(&["durable", "balanced", "performance"]),
        "durable",
        "Sets sync when it is not given: durable = always, balanced = periodic, performance = none",
    ),
    row(
        "sync-bytes",
        "SIZE",
        Kind::Size { min: 4096, max: 1 << 40 },
        "8M",
        "With sync=threshold: log bytes per core that may be unflushed",
    ),
    row(
        "sync-ms",
        "MS",
        Kind::Count { min: 1, max: 60_000 },
        "100",
        "With sync=periodic: milliseconds a write may be unflushed",
    ),
    row(
        "io-backend",
        "NAME",
        Kind::Choice(&["auto", "uring", "epoll"]),
        "auto",
        "io_uring, or epoll with pread/pwrite threads; auto falls back to epoll and says why",
    ),
    row(
        "flush-method",
        "NAME",
        Kind::Choice(&["auto", "fdatasync", "dsync"]),
        "auto",
        "How a log frame reaches stable media; auto measures both at start",
    ),
    row(
        "spin-us",
        "US",
        Kind::Count { min: 0, max: 1_000 },
        "20",
        "Microseconds a core looks for work before it sleeps",
    ),
    row(
        "connections-max",
        "N",
        Kind::Count { min: 16, max: 1_000_000 },
        "20000",
        "Connections held at once; beyond, the client that has most of them loses those that are idle longest",
    ),
    row(
        "drain",
        "TIME",
        Kind::Duration { min_s: 0, max_s: 86_400 },
        "30s",
        "After a signal to stop, requests under way get so long to end; /health answers 503 meanwhile",
    ),
    row(
        "trusted-proxies",
        "CIDR",
        Kind::Texts,
        "",
        "Addresses of proxies that say who the client is, by X-Forwarded-For or the PROXY protocol; name only proxies that set one of them",
    ),
    row(
        "oidc-networks",
        "CIDR",
        Kind::Texts,
        "",
        "Allow OpenID Connect providers of tenants on these private networks (the operator's may be anywhere)",
    ),
    row(
        "upkeep-share",
        "PERCENT",
        Kind::Count { min: 1, max: 100 },
        "50",
        "Of the time of a core and its drive, what cleaning the log and what writing checkpoints take at most each; all of it when space or memory runs out",
    ),
    row(
        "scrub-period",
        "TIME",
        Kind::Duration { min_s: 1, max_s: 365 * DAY_S },
        "14d",
        "Every stored byte is read back and verified within this time",
    ),
    row(
        "scrub-light-period",
        "TIME",
        Kind::Duration { min_s: 1, max_s: 365 * DAY_S },
        "1d",
        "How often copies of superblock, map and manifest, the index on disk, and space against rows are verified",
    ),
    row(
        "scrub-share",
        "PERCENT",
        Kind::Count { min: 1, max: 100 },
        "10",
        "Of the time of a drive, what scrubbing takes at most",
    ),
    row(
        "scrub-readback",
        "N",
        Kind::Count { min: 0, max: 1_000_000_000 },
        "1000",
        "One in N acknowledged writes is read back from the drive soon after; 0 reads none back",
    ),
    row(
        "encryption-keys",
        "FILE",
        Kind::Path,
        "",
        "Root keys of encryption at rest, 64 hex digits a line, the last one wraps what is new; default encryption.keys in the data directory, made when missing",
    ),
    row(
        "kms-key",
        "NAME",
        Kind::Texts,
        "",
        "A key that SSE-KMS may name beside aws/s3; derived from the root keys; repeat for several",
    ),
    row(
        "tls-cert",
        "FILE",
        Kind::Path,
        "",
        "Certificate chain in PEM: --listen speaks HTTPS then, and nothing else; read again when it changes",
    ),
    row("tls-key", "FILE", Kind::Path, "", "Private key of the certificate, in PEM"),
    row("region", "NAME", Kind::Text, "us-east-1", "Region clients sign for and GetBucketLocation answers"),
    row(
        "bucket-defaults",
        "NAME",
        Kind::Choice(&["current", "classic"]),
        "current",
        "What a new bucket is: current = no access control lists, public access blocked, as S3 makes them since April 2023; classic = objects belong to their writers, nothing is blocked, for software from before",
    ),
    row(
        "owner-display-name",
        "BOOL",
        Kind::Bool,
        "true",
        "Name owners beside their ids; S3 itself stopped doing so in November 2025, older clients ask for it",
    ),
    row(
        "ssec-over-http",
        "BOOL",
        Kind::Bool,
        "false",
        "Take keys of SSE-C over plain HTTP: behind a proxy that speaks TLS, or in closed networks; S3 refuses them",
    ),
    row(
        "presigned-v2",
        "BOOL",
        Kind::Bool,
        "true",
        "Take presigned URLs and forms of signature version 2, which boto3 and aws cli 1 make in the older regions; false refuses them: they rest on SHA-1 and may live for years",
    ),
    row(
        "lifecycle-day-seconds",
        "N",
        Kind::Count { min: 1, max: DAY_SECONDS as u64 },
        "86400",
        "Length of a day of lifecycle rules, for trials; headers keep real days",
    ),
    row(
        "domain",
        "NAME",
        Kind::Texts,
        "",
        "Base domain of virtual-host style requests (bucket.NAME); repeat for several",
    ),
    row(
        "website-domain",
        "NAME",
        Kind::Texts,
        "",
        "Base domain of websites: bucket.NAME is the site of the bucket's website configuration; repeat for several",
    ),
    OptionRow {
        scope: Scope::Store,
        ..row(
            "pg-count",
            "N",
            Kind::Count { min: 8, max: 4096 },
            "1024",
            "Placement groups of a new store, a power of two; fixed afterwards",
        )
    },
    row(
        "bucket-pgs",
        "N",
        Kind::Count { min: 0, max: 64 },
        "0",
        "Placement groups a new bucket spreads over, a power of two; 0 chooses from the cores",
    ),
    OptionRow {
        alias: "NODE_ID",
        ..row(
            "node-id",
            "N",
            Kind::Count { min: 1, max: u16::MAX as u64 },
            "",
            "Number of this node in its cluster; each node has its own, for good",
        )
    },
    OptionRow {
        alias: "CLUSTER_SEEDS",
        ..row(
            "seeds",
            "HOST:PORT,...",
            Kind::Texts,
            "",
            "Where all nodes of the cluster take links of others, this one too; broadcast:N when the nodes 1 to N found it and find each other in the local network, dns:N:NAME when that name has their addresses; without seeds the server is on its own",
        )
    },
    row(
        "rebalance-rate",
        "SIZE",
        Kind::Size { min: MIB, max: 1 << 40 },
        "200M",
        "Bytes a second that this node copies at most when it takes over placement groups, after nodes came or left",
    ),
    row(
        "bootstrap",
        "BOOL",
        Kind::Bool,
        "false",
        "Found a cluster with the objects of this store, which was on its own: the other nodes join it with empty data directories",
    ),
    row(
        "witness",
        "BOOL",
        Kind::Bool,
        "false",
        "Decide with the other nodes and store nothing: the third node of a cluster in which two store",
    ),
    row(
        "zone",
        "NAME",
        Kind::Text,
        "",
        "What this node has in common with others that fail together with it, such as a rack: copies are in different zones, where there are enough",
    ),
    row(
        "weight",
        "N",
        Kind::Count { min: 1, max: 10_000 },
        "100",
        "How much this node stores compared with others, in clusters of more than three",
    ),
    row("node-listen", "ADDR", Kind::Address, "127.0.0.1:7000", "Where links of other nodes are taken"),
    row(
        "cluster-secret-file",
        "FILE",
        Kind::Path,
        "",
        "File with the secret that all nodes of the cluster know: whoever has it can join, and read everything; default cluster.secret in the data directory, where a token puts it",
    ),
    OptionRow {
        alias: "CLUSTER_SECRET",
        ..row(
            "cluster-secret",
            "SECRET",
            Kind::Secret,
            "",
            "The secret itself; prefer the file or the environment, flags show in the process list",
        )
    },
    OptionRow {
        alias: "CLUSTER_TOKEN",
        ..row(
            "cluster-token",
            "TOKEN",
            Kind::Secret,
            "",
            "Joins a new node without secret and seeds: stria cluster token prints one on any node, good for an hour; afterwards the data directory has the secret",
        )
    },
    row("root-access-key", "KEY", Kind::Text, "", "Root access key; default the one in the data directory"),
    row(
        "root-secret-key",
        "SECRET",
        Kind::Secret,
        "",
        "Root secret key; prefer the environment, flags show in the process list",
    ),
    row(
        "log-level",
        "LEVEL",
        Kind::Choice(&["error", "warn", "info", "debug"]),
        "info",
        "Least severity that is logged",
    ),
    row(
        "request-log",
        "FILE",
        Kind::Path,
        "",
        "Log with a line for each request, - for standard output; opened again after SIGHUP; none by default",
    ),
    row(
        "request-log-format",
        "NAME",
        Kind::Choice(&["text", "json"]),
        "text",
        "Lines of the request log: name=value, or a JSON object each",
    ),
    row(
        "request-log-max-size",
        "SIZE",
        Kind::Size { min: 4096, max: 1 << 50 },
        "",
        "Length at which the file of the request log is moved aside, to FILE.1; by default it is not",
    ),
    row(
        "request-log-keep",
        "N",
        Kind::Count { min: 0, max: 10_000 },
        "5",
        "How many files of the request log are kept that were moved aside",
    ),
    row(
        "audit-log",
        "FILE|URL",
        Kind::Path,
        "",
        "Log of refused requests and of changes of buckets, settings and rights, a JSON object a line: a file, or an http(s) address that gets them by POST",
    ),
];

/// Names of the environment variables that set an option, as text for people.
#[must_use]
pub fn env_names(option: &OptionRow) -> String {
    match option.alias {
        "" => env_name(option),
        alias => format!("{} or {alias}", env_name(option)),
    }
}

/// Name of the environment variable that sets an option.
#[must_use]
pub fn env_name(option: &OptionRow) -> String {
    format!("STRIA_{}", option.name.to_uppercase().replace('-', "_"))
}
