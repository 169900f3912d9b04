//! The replication protocol of one placement group (PG), as a pure state machine.
//!
//! The protocol is primary-backup replication with an external configuration service, like Ceph's
//! RADOS or PacificA. Raft holds only the [`PgMapping`]: for each *epoch*, the primary and the
//! *acting set* of replicas. The primary orders all writes as *records* in its log and sends them
//! to the replicas. A record is *committed* once a majority of the acting set has it on disk.
//!
//! # Peering
//!
//! A node that is named primary of a new epoch takes over in three steps.
//!
//! 1. **Fence.** It sends [`PeeringMessage::Fence`] to the last acting set. A replica promises to
//!    reject older epochs, waits until the leases that it granted have expired, and replies with
//!    the history of its log. Once enough have replied to intersect every write quorum, the old
//!    primary can commit nothing more, and one of the replies covers every committed record.
//! 2. **Recover.** The log with the highest sequence number is *authoritative*. The new primary
//!    fetches the records that it lacks from that replica.
//! 3. **Activate.** It appends an *epoch record*, which names the last record of earlier epochs
//!    that stays. Replicas roll back anything after that record. When a quorum of the new acting
//!    set has the epoch record, and Raft has stored that set as `last_acting`, the PG is active.
//!
//! # Leases
//!
//! The primary serves reads from its own index. To rule out a stale read, it needs an unexpired
//! lease from a quorum of the acting set. A replica does not reply to a `Fence` while a lease that
//! it granted may be valid, so two primaries never serve at the same time. The wait is skipped when
//! the previous primary itself confirms that it has stopped, which makes a planned transfer fast.
//!
//! # Incomplete replicas
//!
//! A replica that is too far behind for log replication is *backfilled*: it copies rows instead of
//! records. Until that ends it is *incomplete*. It accepts no records and its log cannot be
//! authoritative, but its reply to a `Fence` still proves how far the committed log reaches.
//!
//! # Discarded WAL tails
//!
//! Crash recovery cannot tell a torn write from an acknowledged frame that was corrupted later. A
//! replica that discards the tail of its WAL may therefore lack records that were committed with
//! its vote. Until it is *confirmed*, it accepts records and grants leases as usual, and its log
//! can be authoritative. But its reply does not count towards the peering quorum, because it does
//! not prove that no longer log exists.
//!
//! A new primary without a quorum of confirmed replicas waits for all replicas instead. A committed
//! record was on a majority, so the longest of all logs has it unless every copy was corrupted. A
//! power cut that tears every WAL thus blocks no PG whose replicas all return.
//!
//! A replica is confirmed once it has flushed a primary's log as far as that log reached at some
//! moment after the replica's restart. That log has every committed record, and every record that
//! the primary may still commit with an acknowledgement from before the restart.
//!
//! # Using the state machine
//!
//! [`PeeringState`] has no I/O and no clock. Its `on_*` methods take events and return the
//! [`WalWrite`]s to perform. Outgoing messages are a function of the current state
//! ([`PeeringState::message_for`]) and are repeated until acknowledged, so lost, late and duplicate
//! messages are harmless. The model checker in `tests/model` explores all orders of these events.

mod history;
mod message;
mod state;

pub use stria_placement::{NodeId, PgMapping};

pub use self::{
    history::{Epoch, EpochHistory, PgSeq, epoch_of, index_of, seq_of},
    message::{Flushed, PeeringMessage, WalWrite},
    state::{FenceResponses, PeeringState, ReplicaProgress, Role},
};
