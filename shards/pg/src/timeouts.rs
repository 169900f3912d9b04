//! All timeouts and intervals of the data plane, and `Duration` helpers for [`Env`]'s clock.
//!
//! A point in time is the `Duration` since the arbitrary start of the monotonic clock.

use std::time::Duration;

use stria_env::{Env, aligned_wake_ns};
use stria_placement::flush_allowance;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Period of the maintenance tick, which retransmits messages and expires leases and pins.
pub(crate) const TICK: Duration = ms(100);
/// Period of that tick while all PGs are settled.
pub(crate) const IDLE_TICK: Duration = ms(500);
/// A replica that is in sync counts as lagging if it has not acknowledged an active epoch by then.
pub(crate) const FIRST_ACKNOWLEDGEMENT: Duration = secs(2);
/// Interval at which all PGs are checked for work that no event has announced.
pub(crate) const FULL_SWEEP: Duration = secs(10);
/// For this long, a PG without a quorum may keep its shard's WAL from being compacted.
pub(crate) const STUCK_RECORDS: Duration = secs(30);
/// Longest delay before a PG's progress is reported to the control plane.
pub(crate) const REPORT_INTERVAL: Duration = ms(200);
/// Shortest time between two log messages about the same retried operation and peer.
pub(crate) const RETRY_LOG_INTERVAL: Duration = secs(30);

// Peer connections.

/// The timeouts that an operator may choose for each host. No lease depends on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTimeouts {
    /// Timeout for opening a data connection to another host.
    pub connect: Duration,
    /// How long a client's call without a large body waits for the response of its primary. It must
    /// not exceed the default, after which the primary gives up.
    pub request: Duration,
}

impl Default for PeerTimeouts {
    fn default() -> Self {
        Self { connect: secs(1), request: call(0) }
    }
}

impl PeerTimeouts {
    /// Like [`call`], for the sender of a client's call.
    pub(crate) fn call(self, body_bytes: u64) -> Duration {
        self.request + transfer(body_bytes)
    }
}

/// A client reconnects instead of reusing a connection that has been idle for this long.
pub(crate) const CLIENT_IDLE: Duration = secs(30);
/// A server closes a connection that has been idle for this long. It exceeds [`CLIENT_IDLE`], so
/// that no request is sent on a connection that is about to be closed.
pub(crate) const SERVER_IDLE: Duration = secs(60);
/// Timeout of requests that the peer serves from memory, such as lease renewals.
pub(crate) const FAST_RPC: Duration = ms(1_500);
/// Timeout of requests that make the peer read or write a bounded amount of data.
pub(crate) const DATA_RPC: Duration = secs(10);
/// Timeout of remote body reads and of requests about pins.
pub(crate) const BODY_READ_RPC: Duration = secs(30);
/// Pause before each probe of a drive to which a request has failed.
pub(crate) const PEER_PROBE: Duration = secs(1);

// Leases.

/// How long a primary relies on a lease, measured from when it sent the request.
pub(crate) const LEASE: Duration = ms(1_250);
/// How long a replica waits after granting a lease before it replies to a `Fence`. It exceeds
/// [`LEASE`] by a fifth, so clock rates may differ by that much, as for metadata leases.
pub(crate) const LEASE_WAIT: Duration = ms(1_500);
/// Interval at which a primary renews its leases.
pub(crate) const LEASE_RENEWAL: Duration = ms(500);
/// Renewal interval of a shard that has had no call for [`LOAD_WINDOW`]. It is below
/// [`LEASE`], so the next call finds the leases valid.
pub(crate) const IDLE_LEASE_RENEWAL: Duration = secs(1);
/// Renewal interval while a serving PG lacks a quorum of leases.
pub(crate) const URGENT_LEASE_RENEWAL: Duration = ms(20);

// Client calls.

/// How long a call waits for its PG to have a serving primary. It is longer than a normal failover.
pub(crate) const PRIMARY_WAIT: Duration = secs(10);
/// Delay before a call is retried if nothing has changed in the meantime.
pub(crate) const CALL_RETRY: Duration = ms(50);
/// Shortest delay before a call is retried. A change in any PG of the shard wakes the call, so
/// without this delay it could retry in a busy loop.
pub(crate) const CALL_RETRY_MIN: Duration = ms(5);
/// Interval at which a call that is still running checks whether its PG has moved away.
pub(crate) const MEMBERSHIP_CHECK: Duration = ms(250);
/// How long a client's read waits for one replica before it tries another.
pub(crate) const REPLICA_READ: Duration = secs(3);

/// Returns the timeout of a call that has to replicate a body of `body_bytes`, at 8 MiB/s or more.
pub(crate) fn call(body_bytes: u64) -> Duration {
    secs(30) + transfer(body_bytes)
}

fn transfer(body_bytes: u64) -> Duration {
    ms(body_bytes * 1_000 / (8 << 20))
}

/// How long a write waits for the cluster map to say what becomes of a replica that is full.
pub(crate) const FULL_VERDICT: Duration = secs(4);

// Replicas that are in sync.

/// Returns how long a write that enough drives have waits for another, before it reports that as
/// lagging, if a flush takes `flush`.
pub(crate) fn in_sync_lag(flush: Duration) -> Duration {
    secs(1) + flush_allowance(flush)
}

/// How long such a write waits in all. That includes replacing a Raft leader whose drive hangs.
pub(crate) const IN_SYNC_WAIT: Duration = secs(20);
/// The time within which heartbeats carry a shard's statistics to the other hosts.
pub(crate) const STATUS_DELAY: Duration = secs(2);

// Replication and recovery.

/// How long peering that needs more than a quorum waits for replicas that are down: if a quorum of
/// the others is in sync, and if not. The latter is for a host that is still booting.
pub(crate) const DOWN_REPLICA_WAIT: Duration = secs(10);
pub(crate) const DOWN_REPLICA_WAIT_DEGRADED: Duration = secs(60);
/// A primary reports its PG as stalled if that is not active after this long. It exceeds
/// the wait for metadata leases, after which a PG re-forms.
pub(crate) const PEERING_STALL: Duration = secs(8);
/// An active primary reports its PG as stalled after this long without progress. Calls time out.
pub(crate) const PROGRESS_STALL: Duration = secs(30);
/// A peer counts as unreachable for this long after a failed lease request. It is longer than the
/// time between two such failures.
pub(crate) const FAILED_RENEWAL: Duration = secs(4);
/// How long requests fail before that is reported: as a stalled PG, or as an unreachable drive.
pub(crate) const CUT_OFF: Duration = secs(8);
/// How long a primary reaches no quorum before another replica tries: if it is active, and if not.
/// The former exceeds [`CUT_OFF`] by several ticks of the supervisor, which must see the stall to
/// hold the drive down. The latter limits the rate of epochs while no replica reaches a quorum.
pub(crate) const CUT_OFF_WHILE_ACTIVE: Duration = secs(9);
pub(crate) const CUT_OFF_WHILE_PEERING: Duration = secs(30);
/// Longest time that new records are batched while the previous batch is unacknowledged.
pub(crate) const APPEND_BATCHING: Duration = ms(10);
/// Delay before messages are sent again after a connection failed.
pub(crate) const SEND_RETRY: Duration = ms(200);
/// Delay before a replica accepts records again after it failed to apply one.
pub(crate) const APPLY_RETRY: Duration = secs(1);
/// Delay before a failed log fetch or backfill is retried, and between checks of the catch-up after
/// a discarded WAL tail.
pub(crate) const RECOVERY_RETRY: Duration = ms(100);
/// Recovery yields to clients for this long after their last request.
pub(crate) const CLIENT_ACTIVITY: Duration = secs(2);
/// Bounds of the delay before a backfill that ran out of space is retried.
pub(crate) const FULL_BACKFILL_RETRY_MIN: Duration = secs(2);
pub(crate) const FULL_BACKFILL_RETRY_MAX: Duration = secs(30);
/// A backfill source stops adding rows to a response after this long, well before [`DATA_RPC`].
pub(crate) const ROW_BATCH_TIME_MAX: Duration = secs(1);
/// Longest time that a new primary which is not active yet collects backfill requests, in order to
/// admit the most stale replica first.
pub(crate) const RESERVATION_WINDOW: Duration = secs(1);
/// The replica that a new primary has admitted for backfill loses its turn after this long without
/// a request.
pub(crate) const RESERVATION_IDLE: Duration = secs(30);
/// How long the rows of a PG that has moved away are kept, in case a newer cluster map places it
/// here again. Also the delay after a failed attempt to delete them.
pub(crate) const STRAY_GRACE: Duration = secs(10);
/// Interval at which a shard checks whether it may delete such rows, while it has any.
pub(crate) const STRAY_CHECK: Duration = ms(500);

// Repair.

/// Delay before the first retry of a body's repair. Each further delay is four times as long.
pub(crate) const BODY_REPAIR_RETRY: Duration = secs(1);
/// Longest delay before the repair of a body is retried if reads of it keep failing.
pub(crate) const BODY_REPAIR_RETRY_MAX: Duration = secs(60);
/// Interval at which a shard checks whether its damaged replicas have been recovered.
pub(crate) const DAMAGE_CHECK: Duration = secs(1);
/// Delay from startup to the first comparison of replicas, and the interval of later ones.
pub(crate) const FIRST_COMPARISON: Duration = secs(3_600);
pub(crate) const COMPARISON_INTERVAL: Duration = secs(86_400);
/// Delay before a PG is compared again after a failed comparison or a repair.
pub(crate) const COMPARISON_RETRY: Duration = secs(60);
/// The longest pause after a page of a comparison. A request's pages must fit into [`DATA_RPC`].
pub(crate) const COMPARISON_PAUSE_MAX: Duration = ms(50);
/// How long an outvoted replica refuses records while it waits for its backfill to begin.
pub(crate) const RESYNC: Duration = secs(10);

// Large bodies.

/// How long a drive keeps a resource for a peer that may have crashed: a body pin, an unfinished
/// upload, or a received body that no row references yet.
pub(crate) const PEER_RESOURCE_TTL: Duration = secs(300);
/// Interval at which readers renew the pins that they hold on other drives.
pub(crate) const PIN_RENEWAL: Duration = secs(60);
/// How long releases of pins are collected before they are sent.
pub(crate) const PIN_RELEASE_BATCHING: Duration = ms(5);
/// A replica stops waiting for a body that the primary streams to it this long after the last
/// chunk, and copies the body from the primary instead.
pub(crate) const RELAY_IDLE: Duration = secs(5);
/// Longest time that an upload waits for even the fastest replica to accept a chunk. After that,
/// the primary stops streaming the body to replicas.
pub(crate) const RELAY_STALL: Duration = secs(2);
/// Shortest wait for a straggler of a relay, or for a fragment holder that is out of sync.
pub(crate) const STRAGGLERS: Duration = ms(250);
/// A graceful shutdown waits this long after a peer last read or uploaded a body, because more
/// requests may follow.
pub(crate) const SHUTDOWN_READ_GRACE: Duration = secs(1);
/// A graceful shutdown does not wait for a forwarded upload that has been idle for this long.
pub(crate) const SHUTDOWN_UPLOAD_IDLE: Duration = secs(30);

// Erasure coding.

/// How long a write waits for the memory of a coded write, before it replicates the body instead.
pub(crate) const CODED_WRITE_MEMORY: Duration = secs(1);
/// A holder discards an unsealed fragment after this long without a piece. It is long, because a
/// slow client feeds each fragment only once per stripe.
pub(crate) const FRAGMENT_IDLE: Duration = secs(1_200);
/// How long a holder that was full gets no new fragments.
pub(crate) const FULL_HOLDER: Duration = secs(30);
/// Period at which erasure maintenance looks for work.
pub(crate) const ERASURE_TICK: Duration = ms(500);
/// For this long, a resharding waits for packing to free space on nearly full drives.
pub(crate) const PACKING_WAIT: Duration = secs(120);
/// Period at which all layouts and fragments are compared.
pub(crate) const ERASURE_AUDIT: Duration = secs(86_400);
/// Delay before a holder asks again about a fragment that it may not delete yet.
pub(crate) const FRAGMENT_CHECK_RETRY: Duration = secs(3);
/// Shortest delay before a failed repair is retried. Less urgent repairs run meanwhile.
pub(crate) const FAILED_REPAIR_PAUSE: Duration = secs(1);
/// Delay from a failover to the scan for lost releases, for each fragment that the scan must read.
pub(crate) const FAILOVER_SCAN_PER_FRAGMENT: Duration = ms(10);
/// Delay before a failed conversion or cancellation is retried.
pub(crate) const REPAIR_RETRY: Duration = secs(5);
/// Delay before packing is retried in a PG in which no pack has found space.
pub(crate) const PACK_RETRY: Duration = secs(30);
/// Shortest delay before a body that could not be decoded from corrupt fragments is tried again.
pub(crate) const SALVAGE_RETRY: Duration = secs(3_600);
/// The time over which the rate of repairs is averaged.
pub(crate) const REPAIR_RATE_WINDOW: Duration = secs(10);
/// Age at which the primary cancels an unfinished write: in general, and if it keeps a drive from
/// being removed.
pub(crate) const PENDING_MAX: Duration = secs(86_400);
pub(crate) const PENDING_ON_LEAVING_DRIVE: Duration = secs(600);

/// Returns how long a coded write may make no progress before it drops its slowest holder, if the
/// others have taken up to `response` for a piece or a flush.
pub(crate) fn fragment_stall(response: Duration) -> Duration {
    secs(2) + flush_allowance(response)
}

/// Returns the shortest pause before a background scan that took `duration` is repeated.
pub(crate) fn scan_pause(duration: Duration) -> Duration {
    (20 * duration).clamp(secs(2), secs(300))
}

/// The monotonic clock of an [`Env`], in `Duration`s.
pub(crate) trait Clock: Env {
    fn now(&self) -> Duration {
        Duration::from_nanos(self.mono_ns())
    }

    fn sleep_for(&self, duration: Duration) -> impl Future<Output = ()> + 'static {
        self.sleep(duration.as_nanos() as u64)
    }

    /// Sleeps until the next multiple of `period`, so that the periodic tasks of an idle thread
    /// share their wake-ups. A multiple that is less than a tenth of the period away is skipped.
    fn next_period(&self, period: Duration) -> impl Future<Output = ()> + 'static {
        let (now_ns, period_ns) = (self.mono_ns(), period.as_nanos() as u64);
        self.sleep(aligned_wake_ns(now_ns, period_ns / 10, period_ns) - now_ns)
    }
}

impl<E: Env> Clock for E {}

/// The period over which the load of each PG is averaged.
pub(crate) const LOAD_WINDOW: Duration = secs(5);
