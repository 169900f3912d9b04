//! The consistency levels of reads and writes in a cluster, ordered from weakest to strongest.
//!
//! A write level decides when the client is answered. It never changes when a record commits.

use serde::{Deserialize, Serialize};

/// The point at which a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WriteConsistency {
    /// When it is durable on the primary. A failover may lose it.
    Local,
    /// Like `Local` while the replicas keep up, and otherwise like `Quorum`.
    Replicated,
    /// When it is durable on a majority of the replicas.
    #[default]
    Quorum,
    /// When it is durable on all replicas.
    All,
}

impl WriteConsistency {
    /// The names of the levels, for error messages.
    pub const NAMES: &str = "local, replicated, quorum or all";

    /// Parses the name of a level or one of its aliases, ignoring case.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name.to_ascii_lowercase().as_str() {
            "local" | "one" => Self::Local,
            "replicated" | "async" | "eventual" => Self::Replicated,
            "quorum" | "durable" | "strong" => Self::Quorum,
            "all" => Self::All,
            _ => return None,
        })
    }
}

/// The replica that answers a read of an object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadConsistency {
    /// A replica on the host that received the request, if it can. The result may be stale.
    One,
    /// The primary, which holds leases from a quorum. The read is linearizable.
    #[default]
    Quorum,
}

impl ReadConsistency {
    /// The names of the levels, for error messages.
    pub const NAMES: &str = "one or quorum";

    /// Parses the name of a level or one of its aliases, ignoring case.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name.to_ascii_lowercase().as_str() {
            "one" | "local" | "eventual" => Self::One,
            "quorum" | "strong" | "linearizable" | "all" => Self::Quorum,
            _ => return None,
        })
    }
}

/// A level for reads and one for writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consistency {
    /// The level of GetObject and HeadObject.
    pub read: ReadConsistency,
    /// The level of requests that change objects.
    pub write: WriteConsistency,
}

/// The consistency settings of a bucket, which are kept in its tags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketConsistency {
    /// The level of reads, or `None` for the host's default.
    pub read: Option<ReadConsistency>,
    /// The level of writes, or `None` for the host's default.
    pub write: Option<WriteConsistency>,
    /// Whether a request may ask for a level below the bucket's.
    pub allows_weaker: bool,
}

impl BucketConsistency {
    /// The key of the tag that sets [`Self::allows_weaker`].
    pub const ALLOW_WEAKER_TAG: &str = "stria:allow-weaker-consistency";

    /// Applies a bucket tag. Tags with other keys or an empty value are ignored.
    ///
    /// # Errors
    /// The values that the tag may have, if `value` is none of them.
    pub fn apply_tag(&mut self, key: &str, value: &str) -> Result<(), &'static str> {
        match key {
            _ if value.is_empty() => {}
            "stria:read-consistency" => {
                self.read = Some(ReadConsistency::parse(value).ok_or(ReadConsistency::NAMES)?);
            }
            "stria:write-consistency" => {
                self.write = Some(WriteConsistency::parse(value).ok_or(WriteConsistency::NAMES)?);
            }
            Self::ALLOW_WEAKER_TAG => self.allows_weaker = value.parse().map_err(|_| "true or false")?,
            _ => {}
        }
        Ok(())
    }
}
