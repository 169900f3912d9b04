//! The type of a row of the option table.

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

/// Whether an option belongs to the whole store or to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The option is fixed when the store is created.
    Store,
    /// The option belongs to this node and is read at every start.
    Node,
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
    /// Whether the option belongs to the store or to one node.
    pub scope: Scope,
    /// The description in `--help` and in the configuration reference.
    pub help: &'static str,
    /// An additional environment variable that sets the option, for compatibility; may be empty.
    pub alias: &'static str,
}
