//! Which nodes there are, and which of them store a placement group (PG).
//!
//! Invariant: all here is a value or a pure function. The consensus of the cluster decides on [`Change`]s, one node proposes them
//! ([`due`]), and every node has the same [`ClusterMap`] in the end. Deliberately absent: clocks, links, rows.

#[cfg(test)]
mod golden;
mod map;
mod plan;

pub use map::{Change, ClusterMap, Duty, Entry, Node, NodeId, Refused, WEIGHT};
pub use plan::{
    COPIES, Pace, Progress, after, copies_needed, copies_wanted, due, due_beside, first_entries,
    should_store, still_to_move,
};
