//! The option table. Adding a row here adds the flag, the environment variable, the file key, its
//! line of `--help` and of docs/reference/configuration.md.

pub use super::option_row::{HEADINGS, Kind, OptionRow, Scope, env_name, env_names};
use super::{
    encryption::ENCRYPTION_OPTIONS,
    logins::LOGIN_OPTIONS,
    option_row::{concat, hidden, row},
};

/// Length of a real day, in seconds.
pub const DAY_SECONDS: u32 = 86_400;

const MIB: u64 = stria_base::MIB;
const DAY_S: u64 = 86_400;

/// Every option, in the order of `--help`.
pub const OPTIONS: &[OptionRow] = &{
    const PARTS: [&[OptionRow]; 5] =
        [SERVER_OPTIONS, ENCRYPTION_OPTIONS, TLS_OPTIONS, LOGIN_OPTIONS, SERVICE_OPTIONS];
    concat::<{ PARTS[0].len() + PARTS[1].len() + PARTS[2].len() + PARTS[3].len() + PARTS[4].len() }>(&PARTS)
};

const SERVER_OPTIONS: &[OptionRow] = &[
    row("data", "DIR", Kind::Path, "stria-data", "Data directory; created if it does not exist"),
    OptionRow {
        scope: Scope::Store,
        ..row(
            "device",
            "PATH",
            Kind::Paths,
            "",
            "Store objects on this raw device instead of in the data directory: a block device, /dev/ngXnY for NVMe passthrough, or spdk:ADDRESS; repeat for several devices",
        )
    },
    row(
        "drive",
        "PATH",
        Kind::Paths,
        "",
        "Store data on these drives instead of in --data; repeat for each drive, or give a range such as /mnt/d{1...4}. Two or more are redundant, and `stria drive add` adds one without a restart. PATH is a raw device, which needs nothing else (a block device, /dev/ngXnY for NVMe passthrough, or spdk:ADDRESS), or a drive's mount point, of which one may be a former --data directory. With DIR=DEVICE, only the objects are on the device",
    ),
    row(
        "allow-shared-drives",
        "BOOL",
        Kind::Bool,
        "false",
        "Allow --drive directories on one file system or on the root file system, for testing",
    ),
    row("listen", "ADDR", Kind::Address, "127.0.0.1:9000", "Address of the S3 port"),
    row(
        "admin-listen",
        "ADDR",
        Kind::Address,
        "127.0.0.1:8080",
        "Address of the admin port and the web console. API requests other than /health and /metrics must be signed, or come from the server's own user through its Unix socket",
    ),
    row(
        "admin-tls",
        "BOOL",
        Kind::Bool,
        "false",
        "Require HTTPS on the admin port, except for health checks; commands with this option use it",
    ),
    row(
        "metrics-token",
        "SECRET",
        Kind::Secret,
        "",
        "Require this bearer token for /metrics; by default /metrics needs no authentication",
    ),
    row(
        "metrics-public",
        "BOOL",
        Kind::Bool,
        "true",
        "Serve /metrics to anyone if there is no --metrics-token; false under `stria server`",
    ),
    row(
        "cores",
        "N",
        Kind::Count { min: 0, max: 1024 },
        "0",
        "Number of data cores, each with its own thread; 0 uses the available CPUs, or as many as fit the memory, the open file limit and the raw devices",
    ),
    row(
        "pin",
        "BOOL",
        Kind::Bool,
        "",
        "Pin each core's thread to a CPU; by default only if the cores use all CPUs that the process may run on",
    ),
    row(
        "memory",
        "SIZE",
        Kind::Size { min: crate::machine::BUDGET_BYTES_MIN, max: 1 << 50 },
        "",
        "Memory budget of the process; by default a quarter of the machine's or cgroup's memory (at least 256M, at most half). If it is too small for the cores, the banner names the real limit",
    ),
    row(
        "index-memory",
        "SIZE",
        Kind::Size { min: MIB, max: 1 << 50 },
        "",
        "Memory for the object index; the rest of the index is read from disk. At most half of --memory; by default half, or just under a third in a cluster",
    ),
    row(
        "sync",
        "WHEN",
        Kind::Choice(&["always", "threshold", "periodic", "none"]),
        "",
        "When to flush writes to disk: before acknowledging them (always, the default), after --sync-bytes (threshold), after --sync-ms (periodic), or never (none)",
    ),
    row(
        "preset",
        "NAME",
        Kind::Choice(&["durable", "balanced", "performance"]),
        "durable",
        "Default for --sync: durable = always, balanced = periodic, performance = none",
    ),
    row(
        "sync-bytes",
        "SIZE",
        Kind::Size { min: 4096, max: 1 << 40 },
        "8M",
        "With --sync threshold, flush after this many log bytes per shard",
    ),
    row(
        "sync-ms",
        "MS",
        Kind::Count { min: 1, max: 60_000 },
        "100",
        "With --sync periodic, flush after this many milliseconds",
    ),
    row(
        "io-backend",
        "NAME",
        Kind::Choice(&["auto", "uring", "epoll"]),
        "auto",
        "Use io_uring, or epoll with I/O threads; auto falls back to epoll and logs the reason",
    ),
    row(
        "flush-method",
        "NAME",
        Kind::Choice(&["auto", "fdatasync", "dsync"]),
        "auto",
        "Flush the write-ahead log with fdatasync or with RWF_DSYNC writes; auto measures both at startup and picks the faster",
    ),
    row(
        "spin-us",
        "US",
        Kind::Count { min: 0, max: 1_000 },
        "20",
        "Microseconds that an idle core polls for work before it sleeps",
    ),
    row(
        "connections-max",
        "N",
        Kind::Count { min: 16, max: 1_000_000 },
        "20000",
        "Maximum number of client connections; at the limit, the client with the most connections loses its idlest ones",
    ),
    row(
        "shutdown-timeout",
        "TIME",
        Kind::Duration { min_s: 0, max_s: 86_400 },
        "30s",
        "Time that in-flight requests get to finish after a shutdown signal; /health returns 503 meanwhile",
    ),
    row(
        "trusted-proxies",
        "CIDR",
        Kind::Texts,
        "",
        "Trust the client address that these proxies report in X-Forwarded-For or the PROXY protocol; list only proxies that set one of them",
    ),
    row(
        "oidc-networks",
        "CIDR",
        Kind::Texts,
        "",
        "Allow tenants' OpenID Connect providers on these private networks (the root account's providers may be anywhere)",
    ),
    row(
        "maintenance-share",
        "PERCENT",
        Kind::Count { min: 1, max: 100 },
        "50",
        "Maximum percentage of core and drive time for log compaction, and again for checkpoints; the limit is lifted when space or memory runs low",
    ),
    row(
        "scrub-period",
        "TIME",
        Kind::Duration { min_s: 1, max_s: 365 * DAY_S },
        "14d",
        "Deep scrub period: read and verify all stored data within this time",
    ),
    row(
        "scrub-shallow-period",
        "TIME",
        Kind::Duration { min_s: 1, max_s: 365 * DAY_S },
        "1d",
        "Shallow scrub period: verify volume headers, the on-disk index and space accounting this often",
    ),
    row(
        "scrub-share",
        "PERCENT",
        Kind::Count { min: 1, max: 100 },
        "10",
        "Maximum percentage of its time that each shard reads for scrubbing",
    ),
    row(
        "scrub-readback",
        "N",
        Kind::Count { min: 0, max: 1_000_000_000 },
        "1000",
        "Read back and verify one in N writes shortly after acknowledging it; 0 disables this",
    ),
];

const TLS_OPTIONS: &[OptionRow] = &[
    row(
        "tls-cert",
        "FILE",
        Kind::Path,
        "",
        "PEM certificate chain, reloaded when the file changes. --listen then serves only HTTPS, and --admin-listen both HTTPS and HTTP",
    ),
    row("tls-key", "FILE", Kind::Path, "", "PEM private key for --tls-cert"),
];

const SERVICE_OPTIONS: &[OptionRow] = &[
    row(
        "region",
        "NAME",
        Kind::Text,
        "us-east-1",
        "Region that clients sign for and that GetBucketLocation returns",
    ),
    row(
        "bucket-defaults",
        "NAME",
        Kind::Choice(&["current", "classic"]),
        "current",
        "Defaults for new buckets. current: ACLs disabled and public access blocked, as in S3 since April 2023. classic: ACLs enabled, writers own their objects, nothing blocked",
    ),
    row(
        "cors-origins",
        "ORIGIN",
        Kind::Texts,
        "",
        "Let pages of these origins, or of all with *, use the buckets that have no CORS rules",
    ),
    row(
        "create-bucket",
        "NAME",
        Kind::Texts,
        "",
        "Create this bucket at startup unless it exists; repeat for several. Follow the name with any of :versioned, :locked (Object Lock), :encrypted (SSE-S3), :public-read (anyone lists and reads) and :public-write (anyone writes and deletes)",
    ),
    row(
        "owner-display-name",
        "BOOL",
        Kind::Bool,
        "true",
        "Include owners' display names in responses; S3 stopped doing so in November 2025, but older clients expect them",
    ),
    row(
        "ssec-over-http",
        "BOOL",
        Kind::Bool,
        "false",
        "Accept SSE-C keys over plain HTTP, which S3 rejects; use only behind a TLS proxy or on a trusted network",
    ),
    row(
        "bearer-over-http",
        "BOOL",
        Kind::Bool,
        "false",
        "Accept bearer tokens over plain HTTP from other machines; use only behind a TLS proxy or on a trusted network",
    ),
    row(
        "presigned-v2",
        "BOOL",
        Kind::Bool,
        "true",
        "Accept presigned URLs and POST forms with signature version 2, which boto3 and AWS CLI 1 use in older regions; they rely on SHA-1 and can stay valid for years",
    ),
    hidden(row(
        "lifecycle-day-seconds",
        "N",
        Kind::Count { min: 1, max: DAY_SECONDS as u64 },
        "86400",
        "Length of a day for lifecycle rules, for testing; response headers still use real days",
    )),
    row(
        "domain",
        "NAME",
        Kind::Texts,
        "",
        "Base domain for virtual-hosted-style requests (BUCKET.NAME); repeat for several domains",
    ),
    row(
        "website-domain",
        "NAME",
        Kind::Texts,
        "",
        "Base domain for static websites (BUCKET.NAME); repeat for several domains",
    ),
    row(
        "outbox-limit",
        "N",
        Kind::Count { min: 1, max: 1 << 40 },
        "10000000",
        "Number of jobs at which the queue of a bucket and destination is full",
    ),
    row(
        "service-memory",
        "SIZE",
        Kind::Size { min: MIB, max: 1 << 40 },
        "",
        "Memory for replication scans and objects on their way to other stores; by default an eighth of --memory",
    ),
    row(
        "tier-grace",
        "TIME",
        Kind::Duration { min_s: 1, max_s: 3650 * DAY_S },
        "",
        "Time for which a cold tier keeps segments that no object uses; by default 7 lifecycle days",
    ),
    row(
        "tier-scrub-days",
        "N",
        Kind::Count { min: 0, max: 3650 },
        "100",
        "Read and verify all data in cold tiers once in N lifecycle days, which may cost egress fees; 0 disables this",
    ),
    row("egress-allow", "CIDR", Kind::Texts, "", "Allow tenants' remotes on these private networks"),
    row(
        "login-files",
        "PATH",
        Kind::Paths,
        "",
        "Let the logins of remotes read this file, or the files below this directory, and send them to the remote; repeat for several",
    ),
    row(
        "access-log-interval",
        "TIME",
        Kind::Duration { min_s: 1, max_s: DAY_S },
        "60s",
        "Longest time for which server access logs are buffered",
    ),
    row(
        "site",
        "NAME",
        Kind::Text,
        "",
        "Name of this site: up to 12 of a-z, 0-9 and -; by default derived from the store",
    ),
    row("site-url", "URL", Kind::Text, "", "URL at which other sites reach this site's S3 port"),
    row(
        "proxy-misses",
        "BOOL",
        Kind::Bool,
        "false",
        "Fetch keys that this site does not have yet from other sites",
    ),
    hidden(row(
        "clock-offset-ms",
        "N",
        Kind::Text,
        "0",
        "Shift the clock of replicated versions, to try out skew",
    )),
    row(
        "select-workers",
        "N",
        Kind::Count { min: 0, max: 256 },
        "2",
        "Number of S3 Select queries that a host runs at a time, each in its own process; others wait up to 10 s. 0 turns S3 Select off",
    ),
    row(
        "select-memory",
        "SIZE",
        Kind::Size { min: 64 * MIB, max: 1 << 40 },
        "256M",
        "Memory limit of one S3 Select query, in addition to --memory",
    ),
    row(
        "select-cpu",
        "TIME",
        Kind::Duration { min_s: 1, max_s: DAY_S },
        "60s",
        "CPU time limit of one S3 Select query",
    ),
    OptionRow {
        scope: Scope::Store,
        ..row(
            "pg-count",
            "N",
            Kind::Count { min: 8, max: 4096 },
            "1024",
            "Number of placement groups (PGs) of a new store; a power of two that cannot be changed later",
        )
    },
    row(
        "bucket-pgs",
        "N",
        Kind::Count { min: 0, max: 256 },
        "0",
        "Number of PGs that a new bucket is spread over; a power of two, or 0 for 64 to 256, depending on the number of shards of the cluster",
    ),
    OptionRow {
        alias: "NODE_ID",
        ..row(
            "node-id",
            "N",
            Kind::Count { min: 1, max: u16::MAX as u64 },
            "",
            "Unique and permanent id of this host in its cluster; pod:NAME-K means K + 1, for the pods of a StatefulSet",
        )
    },
    OptionRow {
        alias: "CLUSTER_SEEDS",
        ..row(
            "seeds",
            "HOST:PORT,...",
            Kind::Texts,
            "",
            "Peer addresses of all hosts, including this one. Use broadcast:N[:IP:PORT] to discover hosts 1 to N on the local network, or dns:N:NAME or srv:N:NAME to discover them by the address or SRV records of a DNS name. Without seeds the server runs standalone",
        )
    },
    row(
        "rebalance-rate",
        "SIZE",
        Kind::Size { min: MIB, max: 1 << 40 },
        "",
        "Maximum bytes per second that each drive of this host receives from rebuilds and rebalancing, unless the cluster has a rate of its own. Without a rate, they use the capacity that clients leave",
    ),
    row(
        "read-consistency",
        "LEVEL",
        Kind::Text,
        "quorum",
        "Default level of object reads in a cluster: quorum, or one to allow stale reads from the local replica",
    ),
    row(
        "write-consistency",
        "LEVEL",
        Kind::Text,
        "quorum",
        "Default level of object writes in a cluster: all, quorum, or replicated or local, which a failover can lose",
    ),
    row(
        "async-lag-ms",
        "N",
        Kind::Count { min: 1, max: 10_000 },
        "1000",
        "Replication lag in milliseconds from which writes at the level replicated wait for a quorum",
    ),
    row(
        "bootstrap",
        "BOOL",
        Kind::Bool,
        "false",
        "Create a cluster from this standalone store and its objects; the other hosts must start with empty data directories",
    ),
    row(
        "witness",
        "BOOL",
        Kind::Bool,
        "false",
        "Vote in the cluster but store no objects; serves as the tie-breaker for two storage hosts",
    ),
    row("zone", "NAME", Kind::Text, "", "Zone of this host; short for --location zone=NAME"),
    row(
        "location",
        "LEVELS",
        Kind::Text,
        "",
        "Failure domains of this host, as region=NAME,zone=NAME,rack=NAME,host=NAME with every level optional; data is spread over each level as evenly as possible",
    ),
    row(
        "weight",
        "N",
        Kind::Count { min: 0, max: 10_000 },
        "0",
        "Share of the data that each drive of this host stores, relative to the other drives; 0 gives one unit per 10 GiB of capacity",
    ),
    row(
        "phi-threshold",
        "N",
        Kind::Count { min: 1, max: 16 },
        "8",
        "Suspicion level at which a silent drive is marked down, after 1.4 to 10 seconds; a higher one tolerates more jitter",
    ),
    row(
        "raft-heartbeat-ms",
        "N",
        Kind::Count { min: 50, max: 500 },
        "250",
        "Milliseconds between the Raft leader's heartbeats; must exceed a round trip and a sync of the metadata",
    ),
    row(
        "raft-election-ms",
        "N",
        Kind::Count { min: 300, max: 1_500 },
        "800",
        "Raft election timeout in milliseconds; a silent leader whose host still responds gets three times as long. Use the same on all hosts",
    ),
    row("raft-batch", "N", Kind::Count { min: 1, max: 16 }, "16", "Maximum Raft log entries per message"),
    row("node-listen", "ADDR", Kind::Address, "127.0.0.1:7000", "Address for connections from other hosts"),
    row(
        "cluster-secret-file",
        "FILE",
        Kind::Path,
        "",
        "File with the secret that all hosts share; anyone who has it can join the cluster and read all data. By default cluster.secret in the data directory, which is written when joining with a token",
    ),
    OptionRow {
        alias: "CLUSTER_SECRET",
        ..row(
            "cluster-secret",
            "SECRET",
            Kind::Secret,
            "",
            "The cluster secret; prefer the file or the environment variable, because flags are visible in the process list",
        )
    },
    OptionRow {
        alias: "CLUSTER_TOKEN",
        ..row(
            "cluster-token",
            "TOKEN",
            Kind::Secret,
            "",
            "Join a cluster with a token from `stria cluster token`, instead of seeds and a secret; a token is valid for one hour",
        )
    },
    OptionRow {
        alias: "MINIO_ROOT_USER",
        ..row(
            "root-access-key",
            "KEY",
            Kind::Text,
            "",
            "Root access key; by default read from the data directory",
        )
    },
    OptionRow {
        alias: "MINIO_ROOT_PASSWORD",
        ..row(
            "root-secret-key",
            "SECRET",
            Kind::Secret,
            "",
            "Root secret key; prefer the environment variable, because flags are visible in the process list",
        )
    },
    row(
        "log-level",
        "LEVEL",
        Kind::Choice(&["error", "warn", "info", "debug", "trace"]),
        "info",
        "Minimum severity of log messages",
    ),
    row("log-format", "FORMAT", Kind::Choice(&["text", "json"]), "text", "Format of log messages"),
    row(
        "request-log",
        "FILE",
        Kind::Path,
        "",
        "Log one line per request to this file, or to standard output with -; SIGHUP reopens the file",
    ),
    row(
        "request-log-format",
        "NAME",
        Kind::Choice(&["text", "json"]),
        "text",
        "Format of the request log: name=value pairs, or one JSON object per line",
    ),
    row(
        "request-log-max-size",
        "SIZE",
        Kind::Size { min: 4096, max: 1 << 50 },
        "",
        "Rotate the request log to FILE.1 at this size; by default it is not rotated",
    ),
    row(
        "request-log-keep",
        "N",
        Kind::Count { min: 0, max: 10_000 },
        "5",
        "Number of rotated request logs to keep",
    ),
    row(
        "audit-log",
        "FILE|URL",
        Kind::Path,
        "",
        "Log denied requests and changes to buckets, settings and permissions as JSON lines, to a file or by POST to an HTTP(S) URL",
    ),
    row("bucket-metrics", "BOOL", Kind::Bool, "false", "Count requests and their bytes for each bucket"),
    row("histogram-bounds", "LIST", Kind::Text, "", "Bounds of the latency histograms, such as 1ms,50ms,1s"),
    row("otlp-endpoint", "URL", Kind::Text, "", "Send OpenTelemetry traces to this OTLP/HTTP collector"),
    row("otlp-headers", "SECRET", Kind::Secret, "", "Headers for that collector, as NAME=VALUE,NAME=VALUE"),
    row(
        "trace-sample",
        "N",
        Kind::Count { min: 0, max: 1_000_000_000 },
        "100",
        "Trace one in N requests, or none for 0. The traceparent header of a signed request overrides this",
    ),
];
