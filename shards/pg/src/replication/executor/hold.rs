//! Enforces a [hold](stria_placement::ClusterHold) on the primaries.
//!
//! Background jobs stop by themselves when they see a hold, but may be in the middle of a body.
//! The primary therefore refuses the calls that would commit their work. It also counts the calls
//! that it has admitted, so that a new hold can wait for them.

use std::cell::Cell;

use stria_engine::{Call, keys::RESERVED_BUCKET};
use stria_placement::{ClusterHold, ClusterMap};

/// The kinds of writes that a hold can refuse.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HeldWrite {
    /// Moves or deletes data that no client has asked to change.
    Background,
    Client,
}

impl HeldWrite {
    /// Classifies a call that is not read-only. Returns `None` if no hold refuses it.
    fn of(call: &Call) -> Option<Self> {
        use Call::*;
        match call {
            AttributedWrite(call) => Self::of(&call.write),
            Expire(_) | ExpireSiteRows(_) | ImportRow(_) | MoveBody(_) | UpdateSegment(_) => {
                Some(Self::Background)
            }
            CollectHistory(_) => Some(Self::Background),
            CommitLayout(_) | CommitPack(_) | ReapLayouts(_) | ReplaceBody(_) => Some(Self::Background),
            // These belong to reads, or clean up after a write that has failed.
            ReportRead(_) | Unpin(_) | FindCopy(_) | RequestBodyCheck(_) | GetBucketUsage(_) => None,
            CancelLayout(_) | Release(_) | ReleaseQuota(_) => None,
            // The cut of a backup changes no object.
            TakeCut(call) if call.bucket == RESERVED_BUCKET => None,
            _ => Some(Self::Client),
        }
    }

    fn is_refused_by(self, hold: ClusterHold) -> bool {
        self == Self::Background || hold.pauses_writes
    }
}

/// The numbers of running writes, by [`HeldWrite`].
#[derive(Default)]
pub(crate) struct HoldGate([Cell<usize>; 2]);

/// Counts a write as running until it is dropped.
pub(super) struct AdmittedWrite<'g>(Option<&'g Cell<usize>>);

impl Drop for AdmittedWrite<'_> {
    fn drop(&mut self) {
        self.0.inspect(|count| count.set(count.get() - 1));
    }
}

impl HoldGate {
    /// Admits a write, unless the hold in `map` refuses it.
    pub(super) fn admit(&self, map: &ClusterMap, call: &Call) -> Option<AdmittedWrite<'_>> {
        let Some(kind) = HeldWrite::of(call) else { return Some(AdmittedWrite(None)) };
        if map.hold.is_some_and(|hold| kind.is_refused_by(hold)) {
            return None;
        }
        let count = &self.0[kind as usize];
        count.set(count.get() + 1);
        Some(AdmittedWrite(Some(count)))
    }

    /// Whether `map` has the hold `id`, and all writes that it would refuse have ended.
    pub(crate) fn is_drained(&self, map: &ClusterMap, id: u32) -> bool {
        let is_running = |kind: HeldWrite, hold| kind.is_refused_by(hold) && self.0[kind as usize].get() > 0;
        map.hold.is_some_and(|hold| {
            hold.id == id && !is_running(HeldWrite::Background, hold) && !is_running(HeldWrite::Client, hold)
        })
    }
}

#[cfg(test)]
mod tests {
    use stria_base::PgId;
    use stria_engine::calls::ReapLayouts;

    use super::*;

    #[test]
    fn a_hold_waits_for_earlier_writes_and_refuses_later_ones() {
        let call = Call::from(ReapLayouts { pg: PgId(0), bodies: Vec::new() });
        let hold = Some(ClusterHold { id: 1, until_ms: 2, pauses_writes: false });
        let (gate, free) = (HoldGate::default(), ClusterMap::default());
        let held = ClusterMap { hold, ..ClusterMap::default() };
        let running = gate.admit(&free, &call).expect("there is no hold");
        assert!(!gate.is_drained(&held, 1) && gate.admit(&held, &call).is_none());
        drop(running);
        assert!(gate.is_drained(&held, 1) && !gate.is_drained(&held, 2) && !gate.is_drained(&free, 1));
    }
}
