//! The steps of the model. Their values are ids interned by the [`Model`](crate::model::Model).

use crate::drive::{Recovery, Writes};

/// An [`Event`](crate::drive::Event) at one drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventId {
    NewMapping(u32),
    Flush,
    GrantedLeasesExpired,
    Receive(u32),
    Forget(u8),
    Fetch(u32),
    StartBackfill(u32),
    FinishBackfill,
    TakeWrite(u8),
    Restart(Recovery),
    LogEnd(u64),
    GrantLease,
    LeaseGranted(u8),
    LeaseExpired(u8),
    EarlierPrimariesStopped,
    AwaitRejoining(Option<u8>),
    /// All leases expire, all writes become durable, and the drive receives this mapping.
    Quiesce(u32),
}

/// A change of the world, that is, of everything but the drives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WorldChange {
    /// A new epoch, with its acting set as a bit mask.
    Epoch {
        epoch: u8,
        primary: u8,
        acting: u8,
        incarnation: u8,
    },
    Activated,
    /// A replica leaves the in-sync set of the newest epoch.
    WentOutOfSync(u8),
    /// A replica begins to rejoin, and the primary of the newest epoch makes commits wait for it.
    BeganRejoin(u8),
    /// That primary confirms the replica, which enters the in-sync set.
    Rejoined(u8),
    /// No primary of an epoch before this one has a metadata lease any more.
    MetadataLeasesExpired(u8),
    Wrote,
    /// A drive restarts. Its host reports `stopped_epoch` to the control plane, unless that is 0.
    Restarted {
        recovery: Recovery,
        stopped_epoch: u8,
    },
    Saw(Writes),
    Sent {
        link: u8,
        envelope: u32,
    },
    Received(u8),
    /// No drive can receive epochs before this one any more.
    Passed(u8),
    /// The control plane commits this mapping, and the earlier ones are dropped.
    Named(u32),
}

/// A step from one state to another.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Drive(usize, EventId),
    World(WorldChange),
    GrantLease { by: usize, to: usize },
}
