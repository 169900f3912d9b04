//! Tracks where a shard has work, so that the cost of an idle shard does not grow with its PGs.
//!
//! A PG is *settled* while it needs no tick, has nothing to report, and adds nothing to the
//! replication lag. Every event that may end that state marks the PG as unsettled, and the tick
//! clears the mark. Periodic work visits only the marked PGs.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use stria_base::PgId;
use stria_env::sync::Notify;

/// The recent activity of one shard's PGs.
#[derive(Default)]
pub(crate) struct PgActivity {
    unsettled: RefCell<BTreeSet<PgId>>,
    /// Notified when a PG is marked as unsettled.
    marked: Notify,
    roles_version: Cell<u64>,
    /// When a call last reached a primary of this shard.
    pub(crate) last_call_at: Cell<Duration>,
    visits: Cell<u64>,
}

impl PgActivity {
    /// Makes the periodic work visit `pg` until it has settled. Returns whether the mark is new.
    pub(crate) fn mark_unsettled(&self, pg: PgId) -> bool {
        let is_new = self.unsettled.borrow_mut().insert(pg);
        if is_new {
            self.marked.notify_all();
        }
        is_new
    }

    pub(crate) fn mark_settled(&self, pg: PgId) {
        self.unsettled.borrow_mut().remove(&pg);
    }

    /// Returns the PGs that are marked as unsettled, in ascending order.
    pub(crate) fn unsettled(&self) -> Vec<PgId> {
        let unsettled = self.unsettled.borrow();
        self.count_visits(unsettled.len());
        unsettled.iter().copied().collect()
    }

    /// Waits until some PG is marked as unsettled.
    pub(crate) async fn until_unsettled(&self) {
        let marked = self.marked.notified();
        if self.unsettled.borrow().is_empty() {
            marked.await;
        }
    }

    /// Returns a number that changes with the cluster map, with the role of any PG, and whenever
    /// one starts or stops serving. A list of this shard's primaries is valid until it does.
    pub(crate) fn roles_version(&self) -> u64 {
        self.roles_version.get()
    }

    pub(crate) fn on_roles_changed(&self) {
        self.roles_version.update(|version| version + 1);
    }

    /// Records that a scan has looked at this many PGs.
    pub(crate) fn count_visits(&self, pgs: usize) {
        self.visits.update(|visits| visits + pgs as u64);
    }

    pub(crate) fn visits(&self) -> u64 {
        self.visits.get()
    }
}
