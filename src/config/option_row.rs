//! A row of the option table, and the other names of its option.

/// The type of an option's value.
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
        /// Smallest size that the option takes, in bytes.
        min: u64,
        /// Largest size that the option takes, in bytes.
        max: u64,
    },
    /// One word out of this list.
    Choice(&'static [&'static str]),
    /// A time: digits with a unit s, m, h or d.
    Duration {
        /// Shortest time that the option takes, in seconds.
        min_s: u64,
        /// Maximum time that the option takes, in seconds.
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

/// Whether an option belongs to the whole store or to one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The option is fixed when the store is created.
    Store,
    /// The option belongs to this host and is read at every start.
    Host,
}

/// One option of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct OptionRow {
    /// Name of the flag and of the key in the file. The environment variable is `STRIA_` and this
    /// name in upper case, with `_` for `-`.
    pub name: &'static str,
    /// Placeholder for the value in `--help`.
    pub value: &'static str,
    /// The type of the value.
    pub kind: Kind,
    /// Default value, as an operator would write it; empty when the option has no fixed default.
    pub default: &'static str,
    /// Whether the option belongs to the store or to one host.
    pub scope: Scope,
    /// The description in `--help` and in the configuration reference.
    pub help: &'static str,
    /// An additional environment variable that sets the option, for compatibility; may be empty.
    pub alias: &'static str,
    /// Whether the option exists only for tests, so that help texts and the reference omit it.
    pub is_hidden: bool,
}

pub(super) const fn row(
    name: &'static str,
    value: &'static str,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> OptionRow {
    OptionRow { name, value, kind, default, scope: Scope::Host, help, alias: "", is_hidden: false }
}

/// Marks an option that exists only for tests.
pub(super) const fn hidden(option: OptionRow) -> OptionRow {
    OptionRow { is_hidden: true, ..option }
}

/// Joins tables that have `N` rows in total.
pub(super) const fn concat<const N: usize>(tables: &[&[OptionRow]]) -> [OptionRow; N] {
    let mut rows = [tables[0][0]; N];
    let (mut table, mut start) = (0, 0);
    while table < tables.len() {
        let (_, rest) = rows.split_at_mut(start);
        rest.split_at_mut(tables[table].len()).0.copy_from_slice(tables[table]);
        start += tables[table].len();
        table += 1;
    }
    rows
}

/// Lists the environment variables that set an option, for `--help`.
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

/// Headings of `--help`: name of the first option below the heading, and text of the heading.
pub const HEADINGS: &[(&str, &str)] = &[
    ("data", "Storage and addresses"),
    ("cores", "Cores and memory"),
    ("sync", "Durability"),
    ("io-backend", "I/O and connections"),
    ("maintenance-share", "Maintenance and scrubbing"),
    ("encryption-keys", "Encryption at rest"),
    ("tls-cert", "HTTPS"),
    ("console", "Web console"),
    ("oidc-issuer", "Company logins"),
    ("region", "S3"),
    ("outbox-limit", "Notifications, replication and sites"),
    ("select-workers", "S3 Select"),
    ("pg-count", "Placement"),
    ("node-id", "Cluster"),
    ("root-access-key", "Credentials"),
    ("log-level", "Logging"),
    ("bucket-metrics", "Metrics and traces"),
];
