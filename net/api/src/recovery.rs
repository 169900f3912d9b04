//! The JSON response of `/cluster/recover`.

use serde::{Deserialize, Serialize};

/// The consequences of giving up some nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// The nodes that are given up.
    pub lost_nodes: Vec<u16>,
    /// The PGs that have no quorum without them.
    pub pgs: Vec<RecoveredPg>,
    /// The buckets that use one of these PGs, up to 1,000 of them.
    pub buckets: Vec<String>,
    /// Whether the recovery was carried out, and not just planned.
    pub is_committed: bool,
}

/// A PG that restarts from a single node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredPg {
    /// The PG's id.
    pub pg: u16,
    /// The node from which it restarts; `None` if that is chosen when the nodes have started.
    pub survivor: Option<u16>,
    /// The data that is lost.
    pub loss: PgLoss,
}

/// The data that a recovered PG loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PgLoss {
    /// A replica survives. It lacks only the writes that had not reached it.
    LatestWrites,
    /// Only the copy on a former replica survives. It lacks all writes since the PG moved away.
    WritesSinceMove,
    /// The only copy was being backfilled, so any object may be missing or outdated.
    SomeObjects,
    /// No copy survives.
    AllObjects,
}
