//! The rules that say whether a PG can continue with the replicas that are up, and with how few.

use std::cell::LazyCell;

use crate::{ClusterMap, Drive, DriveId, DriveState, PgMapping, is_up_and_in_sync, quorum, target_replicas};

/// The redundancy of the PGs of one map.
#[derive(Clone, Copy)]
pub struct PgRedundancy<'a>(pub(crate) &'a ClusterMap);

impl PgRedundancy<'_> {
    /// Whether a PG has a quorum, or gets one by re-forming from the replicas that are up.
    #[must_use]
    pub fn can_continue(self, mapping: &PgMapping) -> bool {
        let may_re_form = !self.0.is_pair() && !crate::is_mirror(self.0) && !mapping.is_blocked;
        self.0.has_quorum(mapping) || may_re_form && self.can_peer(mapping)
    }

    /// Whether the replica on `id` has every committed record of a PG, even if this map is the last
    /// that its host has received. A pair may have activated a move since then.
    #[must_use]
    pub fn has_every_commit(self, mapping: &PgMapping, id: DriveId) -> bool {
        let PgMapping { acting, last_acting, in_sync, .. } = mapping;
        last_acting.contains(&id) && in_sync.contains(&id) && (!self.0.is_pair() || acting.contains(&id))
    }

    /// Whether the replicas of a PG that are up have every committed record: they include a peering
    /// quorum, or one that is in sync.
    #[must_use]
    pub fn can_peer(self, mapping: &PgMapping) -> bool {
        let PgMapping { last_acting, in_sync, .. } = mapping;
        self.0.count_up_drives(last_acting) >= quorum::peering(last_acting.len())
            || last_acting.iter().any(|id| in_sync.contains(id) && self.0.is_up(*id))
    }

    /// Whether a PG has re-formed, and has fewer replicas than it should and could have.
    #[must_use]
    pub fn lacks_replicas(self, mapping: &PgMapping) -> bool {
        mapping.is_re_formed() && mapping.acting.len() < target_replicas(self.0)
    }

    /// Returns the number of copies below which a PG refuses new data. The automatic value applies
    /// only to PGs that have re-formed. It is 2 across hosts, because those usually return.
    #[must_use]
    pub fn min_copies(self) -> usize {
        let automatic = || if self.0.hosts().len() > 1 { 2.min(self.0.replicas() - 1) } else { 1 };
        let wanted = self.0.policy.min_copies.map_or_else(automatic, usize::from);
        self.0.storage_drives().take(wanted.min(self.0.replicas())).count().max(1)
    }

    /// Whether a PG refuses new data, because it would commit with fewer than
    /// [`Self::min_copies`]. Takes constant time with the default settings and an intact PG.
    #[must_use]
    pub fn is_below_min_copies(self, mapping: &PgMapping) -> bool {
        self.copies_if_limited(mapping).is_some_and(|copies| copies < self.min_copies())
    }

    /// Counts the PGs that [refuse new data](Self::is_below_min_copies).
    #[must_use]
    pub fn pgs_below_min_copies(self) -> usize {
        let needed = LazyCell::new(|| self.min_copies());
        let copies = self.0.pgs.iter().filter_map(|mapping| self.copies_if_limited(mapping));
        copies.filter(|copies| *copies < *needed).count()
    }

    /// Returns the number of copies with which a PG commits, if the minimum applies to it.
    fn copies_if_limited(self, mapping: &PgMapping) -> Option<usize> {
        let PgMapping { acting, in_sync, .. } = mapping;
        let awaited = || acting.iter().filter(|id| in_sync.contains(id)).count();
        (self.0.policy.min_copies.is_some() || mapping.is_re_formed() && acting.len() == 1)
            .then(|| quorum::write(acting.len()).max(awaited()))
    }

    /// Counts the PGs that would have fewer copies than the operator demands for new data, if the
    /// drives for which `is_stopped` holds were stopped.
    #[must_use]
    pub fn pgs_below_min_copies_without(self, is_stopped: impl Fn(DriveId) -> bool) -> usize {
        let needed = self.0.policy.min_copies.map_or(0, |_| self.min_copies());
        let remains = |id: &&DriveId| is_up_and_in_sync(self.0, **id) && !is_stopped(**id);
        let is_below = |acting: &[DriveId]| {
            acting.iter().any(|id| is_stopped(*id)) && acting.iter().filter(remains).count() < needed
        };
        self.0.pgs.iter().filter(|mapping| is_below(&mapping.acting)).count()
    }

    /// Whether a PG that has re-formed has all its replicas again, and no longer depends on its
    /// survivors alone: a former replica has returned, or the operator has given up all of them.
    pub(crate) fn is_restored(self, mapping: &PgMapping) -> bool {
        let PgMapping { acting, last_acting, former, .. } = mapping;
        let stays = |drive: &Drive| !matches!(drive.state, DriveState::Leaving | DriveState::Removed);
        let may_return = former.iter().filter_map(|id| self.0.drives.get(id)).any(stays);
        acting == last_acting
            && !self.lacks_replicas(mapping)
            && (!may_return || former.iter().any(|id| acting.contains(id)))
    }
}
