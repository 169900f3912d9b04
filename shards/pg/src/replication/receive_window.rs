//! Limits the memory of replicated records that a shard has accepted but not yet made durable.
//!
//! When the window is full, appends are dropped without a reply, and requested again once half of
//! it is free. A slow drive therefore cannot exhaust memory. The primary needs no immediate reply:
//! either the other replicas form a quorum, or its clients wait.

use std::collections::{BTreeMap, VecDeque};

use stria_base::PgId;

use crate::peering::{DriveId, Epoch, PgSeq};

/// The position from which a PG's dropped records must be requested again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DroppedAppend {
    pub(crate) primary: DriveId,
    pub(crate) epoch: Epoch,
    /// The last record that both logs contain.
    pub(crate) after: PgSeq,
}

/// The accepted but not yet durable records of all PGs of a shard.
pub(super) struct ReceiveWindow {
    /// The sequence number and length in bytes of each record, in log order.
    records: BTreeMap<PgId, VecDeque<(PgSeq, usize)>>,
    bytes: usize,
    bytes_max: usize,
    dropped: BTreeMap<PgId, DroppedAppend>,
}

impl ReceiveWindow {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { records: BTreeMap::new(), bytes: 0, bytes_max, dropped: BTreeMap::new() }
    }

    /// Whether the memory limit is reached, in which case further appends must be dropped. Usage
    /// can exceed the limit by one append.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
    }

    pub(super) fn accept(&mut self, pg: PgId, seq: PgSeq, bytes: usize) {
        self.dropped.remove(&pg);
        self.records.entry(pg).or_default().push_back((seq, bytes));
        self.bytes += bytes;
    }

    pub(super) fn drop_append(&mut self, pg: PgId, append: DroppedAppend) {
        self.dropped.insert(pg, append);
    }

    /// Stops counting a PG's records up to `last`, which are now durable or discarded. If at least
    /// half of the window is then free, returns the dropped appends so that the caller can request
    /// them again.
    #[must_use]
    pub(super) fn release(&mut self, pg: PgId, last: PgSeq) -> BTreeMap<PgId, DroppedAppend> {
        if let Some(records) = self.records.get_mut(&pg) {
            let released = records.partition_point(|(seq, _)| *seq <= last);
            self.bytes -= records.drain(..released).map(|(_, bytes)| bytes).sum::<usize>();
        }
        if self.bytes > self.bytes_max / 2 { BTreeMap::new() } else { std::mem::take(&mut self.dropped) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_appends_are_requested_when_half_of_the_window_is_free() {
        let mut window = ReceiveWindow::new(100);
        let dropped = DroppedAppend { primary: DriveId(1), epoch: 3, after: 7 };
        (1..=4).for_each(|seq| window.accept(PgId(0), seq, 30));
        assert!(window.is_full() && window.release(PgId(0), 1).is_empty());
        window.drop_append(PgId(1), dropped);
        window.drop_append(PgId(2), dropped);
        assert!(window.release(PgId(0), 2).is_empty(), "more than half is in use");
        // The primary has retransmitted these records on its own.
        window.accept(PgId(2), 8, 1);
        assert_eq!(window.release(PgId(0), PgSeq::MAX), BTreeMap::from([(PgId(1), dropped)]));
        assert_eq!((window.bytes, window.release(PgId(2), 8).len(), window.bytes), (1, 0, 0));
    }
}
