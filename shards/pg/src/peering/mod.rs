//! The replication protocol of one placement group (PG), as a pure state machine.
//!
//! The protocol is primary-backup replication with an external configuration service, like Ceph's
//! RADOS or PacificA. Raft holds only the [`PgMapping`]: for each *epoch*, the primary and the
//! *acting set* of replicas. The primary orders all writes as *records* in its log and sends them
//! to the replicas. A record is *committed* once it is on the disks of a majority of the acting
//! set, and of every replica that the mapping lists as [in sync](PgMapping::in_sync).
//!
//! # Peering
//!
//! A drive that is named primary of a new epoch takes over in three steps.
//!
//! 1. **Fence.** It sends [`PeeringMessage::Fence`] to the last acting set. A replica promises to
//!    reject older epochs, waits until the leases that it granted have expired, and replies with
//!    the history of its log. Once enough have replied to intersect every write quorum, the old
//!    primary can commit nothing more, and one of the replies covers every committed record.
//! 2. **Recover.** The log with the highest sequence number is *authoritative*. The new primary
//!    fetches the records that it lacks from that replica.
//! 3. **Activate.** It appends an *epoch record*, which names the last record to keep from
//!    earlier epochs. Replicas roll back anything after that record. When a quorum of the new
//!    acting set has the epoch record, and Raft has stored that set as `last_acting`, the PG is
//!    active.
//!
//! # Leases
//!
//! The primary serves reads from its own index. To rule out a stale read, it needs an unexpired
//! lease from a quorum of the acting set. A replica does not reply to a `Fence` while a lease that
//! it granted may be valid, so two primaries never serve at the same time. The wait is skipped when
//! the primary of the previous epoch was active and is known to have stopped. It confirms that
//! itself in a planned transfer, and its host does so through [`PgMapping::stopped_epoch`] after a
//! drive has failed. That knowledge holds for one epoch only, because the new primary takes leases
//! of its own.
//!
//! # Re-forming
//!
//! When a majority of the acting set is down, the replicas that are up become the acting set of the
//! next epoch. One reply from a replica that is in sync then takes the place of the peering quorum.
//! That replica has every committed record, and its promise stops all further commits of earlier
//! epochs, because those wait for it. An earlier primary may omit it only after a map has removed
//! it from the list, and no later map lists it again until it has caught up.
//!
//! Such a reply does not end the leases that the other replicas grant. A primary therefore also
//! needs the metadata lease of its drive in order to serve. The new primary waits until those
//! leases have expired, unless the silent replicas are known to have stopped.
//!
//! # Incomplete replicas
//!
//! A replica that is too far behind for log replication is *backfilled*: it copies rows instead of
//! records. Until that ends it is *incomplete*. It accepts no records and its log cannot be
//! authoritative, but its reply to a `Fence` still proves how far the committed log reaches.
//!
//! # Discarded WAL tails
//!
//! At restart, crash recovery discards a corrupt tail of the WAL. That tail may be a torn write,
//! which was never acknowledged. It may also be an acknowledged write that the drive corrupted
//! later. Recovery cannot tell which, so the replica may now lack committed records that it
//! acknowledged. Such a replica is *unconfirmed*.
//!
//! An unconfirmed replica accepts records and grants leases as usual, and its log can be
//! authoritative. But its reply to a `Fence` does not count towards the peering quorum, because the
//! reply may omit committed records.
//!
//! If too few confirmed replicas reply, the new primary waits for the replies of all replicas.
//! Every committed record was stored on a majority, so the longest log contains it unless all of
//! its copies were corrupted. Even if a power cut tears every WAL, the PG therefore becomes active
//! once all its replicas are back.
//!
//! The primary stops waiting for replicas that stay down, since a power cut may also kill a drive.
//! A committed record was stored on every replica that is in sync, so the longest of the
//! remaining logs contains it unless more copies have failed than the stated tolerance allows.
//! That argument fails for a replica whose drive was *rolled back*, which is known to have lost
//! flushed records. If peering depends on its reply, it waits for all other replicas.
//!
//! To become *confirmed* again, the restarted replica asks the primary for the last record of the
//! primary's log. The replica is confirmed once its own log is durable up to that record. It then
//! has every record that was committed before its restart. It also has every record that the
//! primary may still commit on the basis of an acknowledgement sent before the restart.
//!
//! # Damaged logs
//!
//! Corruption in the middle of the WAL, or of the index, leaves a replica with an unknown subset of
//! its rows and no record of what it acknowledged. Such a replica is *damaged* ([`DamagedLog`]). It
//! is incomplete, and in addition it neither counts towards a peering quorum nor grants a lease. It
//! replies to a `Fence` with `Abstain`, so that a primary does not wait for it when a power cut has
//! also torn the tails of the other logs.
//!
//! The primary may still commit records on the basis of acknowledgements that the replica sent
//! before it lost them, and a backfill copies only committed rows. The replica therefore asks for a
//! new epoch, and is backfilled only from a log that has reached it. The peering for that epoch did
//! not count the replica, so that log contains every committed record.
//!
//! # Using the state machine
//!
//! [`PeeringState`] has no I/O and no clock. Its `on_*` methods take events and return the
//! [`WalWrite`]s to perform. Outgoing messages are a function of the current state
//! ([`PeeringState::message_for`]) and are repeated until acknowledged, so lost, late and duplicate
//! messages are harmless. The checker in `tools/sim/model` explores all orders of these events.

mod history;
mod message;
mod state;

pub use stria_placement::{DriveId, PgMapping};

pub use self::{
    history::{Epoch, EpochHistory, PgSeq, epoch_of, index_of, seq_of},
    message::{Flushed, LogIntegrity, PeeringMessage, WalWrite},
    state::{DamagedLog, FenceResponses, PeeringState, ReplicaProgress, Role},
};
