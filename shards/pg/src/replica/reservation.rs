//! Decides which replica may be backfilled while a new primary is still waiting for its first
//! quorum.
//!
//! A backfill overwrites a replica's rows, which makes the replica unusable until it finishes.
//! Replicas are therefore admitted one at a time, the most stale first. If the primary fails in the
//! meantime, the others are still complete.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    peering::{DriveId, PgSeq},
    timeouts,
};

/// Number of times that the admitted replica may restart its backfill before another is admitted.
const BACKFILL_RESTARTS_MAX: u32 = 5;

/// A replica's request for the next page of keys in its backfill.
#[derive(Clone, Copy)]
pub(crate) struct BackfillRequest {
    pub(crate) drive: DriveId,
    /// The replica's last record, or `None` if a backfill has already begun to overwrite its rows.
    pub(crate) last_seq: Option<PgSeq>,
    pub(crate) is_first_page: bool,
    /// Number of live replicas that may need a backfill. Once all have asked, no other is awaited.
    pub(crate) live_replicas: usize,
    pub(crate) now: Duration,
}

/// Decides which replica of a PG may be backfilled in one epoch.
#[derive(Default)]
pub(crate) struct BackfillReservation {
    first_request_at: Option<Duration>,
    /// The last record of each complete replica that has requested a backfill.
    candidates: BTreeMap<DriveId, PgSeq>,
    admitted: Option<AdmittedReplica>,
}

struct AdmittedReplica {
    drive: DriveId,
    last_request_at: Duration,
    restarts: u32,
}

impl BackfillReservation {
    /// Returns whether the request may proceed. `last_body_read` has the time at which each drive
    /// last read a body from this shard, which also counts as progress of its backfill.
    pub(crate) fn admit(
        &mut self,
        request: BackfillRequest,
        last_body_read: &BTreeMap<DriveId, Duration>,
    ) -> bool {
        let BackfillRequest { drive, last_seq, is_first_page, live_replicas, now } = request;
        self.renew(drive, now);
        if let Some(admitted) =
            self.admitted.as_mut().filter(|admitted| admitted.drive == drive && is_first_page)
        {
            admitted.restarts += 1;
        }
        let new = AdmittedReplica { drive, last_request_at: now, restarts: 0 };
        let Some(last_seq) = last_seq else {
            // Always admit a replica whose rows are already partly overwritten, because a backfill
            // cannot make it less usable.
            self.admitted.get_or_insert(new);
            return true;
        };
        let first_request_at = *self.first_request_at.get_or_insert(now);
        self.candidates.insert(drive, last_seq);
        let is_admitted = match &self.admitted {
            None => {
                let have_all_asked = self.candidates.len() >= live_replicas;
                (have_all_asked || now >= first_request_at + timeouts::RESERVATION_WINDOW)
                    && self.candidates.values().all(|other| last_seq <= *other)
            }
            Some(admitted) => {
                let last_read = last_body_read.get(&admitted.drive).copied().unwrap_or_default();
                let is_idle = now >= last_read.max(admitted.last_request_at) + timeouts::RESERVATION_IDLE;
                admitted.drive == drive || admitted.restarts >= BACKFILL_RESTARTS_MAX || is_idle
            }
        };
        if is_admitted && self.admitted.as_ref().is_none_or(|admitted| admitted.drive != drive) {
            self.admitted = Some(new);
        }
        is_admitted
    }

    /// Extends the backfill reservation of `drive`, if it is the admitted replica.
    pub(crate) fn renew(&mut self, drive: DriveId, now: Duration) {
        if let Some(admitted) = self.admitted.as_mut().filter(|admitted| admitted.drive == drive) {
            admitted.last_request_at = now;
        }
    }

    /// Forgets a drive that went down or needs no backfill any more.
    pub(crate) fn remove(&mut self, drive: DriveId) {
        self.admitted.take_if(|admitted| admitted.drive == drive);
        self.candidates.remove(&drive);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(drive: u16, last_seq: Option<PgSeq>, is_first_page: bool, seconds: u64) -> BackfillRequest {
        let now = Duration::from_secs(seconds);
        BackfillRequest { drive: DriveId(drive), last_seq, is_first_page, live_replicas: 4, now }
    }

    #[test]
    fn the_only_live_replica_is_admitted_at_once() {
        let request = BackfillRequest { live_replicas: 1, ..request(2, Some(7), true, 0) };
        assert!(BackfillReservation::default().admit(request, &BTreeMap::new()));
    }

    #[test]
    fn replicas_are_admitted_one_at_a_time_most_stale_first() {
        let (mut reservation, mut reads) = (BackfillReservation::default(), BTreeMap::new());
        assert!(!reservation.admit(request(2, Some(7), true, 0), &reads), "another may be more stale");
        assert!(!reservation.admit(request(3, Some(5), true, 0), &reads));
        assert!(!reservation.admit(request(2, Some(7), true, 1), &reads));
        assert!(reservation.admit(request(3, Some(5), true, 1), &reads));
        assert!(!reservation.admit(request(2, Some(7), true, 30), &reads));
        assert!(reservation.admit(request(3, None, false, 31), &reads), "drive 3 continues");
        reads.insert(DriveId(3), Duration::from_secs(60));
        assert!(!reservation.admit(request(2, Some(7), true, 89), &reads), "drive 3 reads large bodies");
        assert!(reservation.admit(request(2, Some(7), true, 90), &reads), "drive 3 is idle");
    }

    #[test]
    fn replica_that_keeps_restarting_loses_the_reservation() {
        let (mut reservation, reads) = (BackfillReservation::default(), BTreeMap::new());
        let mut admit = |drive, last_seq| reservation.admit(request(drive, last_seq, true, 1), &reads);
        assert!(admit(3, None), "an incomplete replica is always admitted");
        for _ in 0..BACKFILL_RESTARTS_MAX {
            assert!(!admit(2, Some(7)));
            assert!(admit(3, None));
        }
        assert!(admit(2, Some(7)));
    }
}
