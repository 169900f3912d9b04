//! What can happen next, and what the exploration remembers of it: values are numbers that the [`Model`](crate::model::Model) gave them.

use crate::node::{Recovery, Writes};

/// An [`Event`](crate::node::Event) at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Happens {
    Learn(u32),
    Flush,
    GrantsAreOver,
    Hear(u32),
    Forget(u8),
    Fetch(u32),
    BeginToCopy(u32),
    Copied,
    TakeWrite(u8),
    Restart(Recovery),
    LogEnd(u64),
    Grant,
    Granted(u8),
    GrantIsOver(u8),
    /// All grants end, what was written is on stable media, and the node learns this entry.
    Rest(u32),
}

/// What changes beside the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Turn {
    /// A new epoch, with bits for its members.
    Epoch {
        epoch: u8,
        primary: u8,
        acting: u8,
        incarnation: u8,
    },
    Served,
    Wrote,
    Restarted(Recovery),
    Saw(Writes),
    Sent {
        link: u8,
        letter: u32,
    },
    Received(u8),
    /// No node learns of epochs before this one any more.
    Passed(u8),
    /// The metadata names this entry next, and the earlier ones are history.
    Named(u32),
}

/// A step from one state to another.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Node(usize, Happens),
    World(Turn),
    Grant { by: usize, to: usize },
}
