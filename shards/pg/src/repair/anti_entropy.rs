//! Anti-entropy: compares the rows of a PG's replicas, and backfills one that differs.
//!
//! Checksums do not notice a row that is wrong but well-formed, as after a bug or a memory error.
//! The primary therefore compares its PGs daily, and whenever a scrub is requested, provided that
//! all replicas are up. It exchanges [hash trees](super::row_digests) with them, and lists keys
//! only where a leaf differs.
//!
//! Writes continue meanwhile, so most differences are mere replication lag. To rule that out, a
//! range is listed twice on every drive. The second listing of each replica must reflect all
//! records that the primary's first one did. A row counts only if it is the same in both listings
//! of every drive. No write to it can then be in flight, because each write gives a new
//! fingerprint.
//!
//! The majority decides. A replica that is outvoted is backfilled from one that never was; a
//! primary steps down for that. The PG is only reported if some row has no majority, or if it
//! exists only on a minority: an earlier backfill may have spread its loss, and another would
//! delete the last copy.
//!
//! Within an epoch, a failed comparison resumes after the keys in which it found no difference.
//! Votes are not kept, because the rows may be rewritten before the retry.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use stria_base::PgId;
use stria_env::{
    Env,
    sync::{Notify, race},
};

use super::row_digests::{Key, Page, reaches, root_of};
use crate::{
    error::{PgError, ReplicationError},
    peering::{DriveId, Epoch, PgSeq},
    recovery::Recovery,
    rpc::{CompareReplicas, DigestRows, KeySelection, ListKeys, Resync},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Number of leaves under one root, and so in one request.
const LEAVES_PER_ROOT: usize = 16;
/// Number of times that a replica is asked for a listing before it counts as lagging.
const LISTING_ATTEMPTS_MAX: u32 = 50;
/// At most this many differing rows of a PG are logged.
const LOGGED_ROWS_MAX: u64 = 10;

/// The position at which a failed comparison resumes.
struct ComparisonCursor {
    epoch: Epoch,
    after: Key,
}

/// One comparison of a PG.
struct Comparison {
    pg: PgId,
    epoch: Epoch,
    /// The acting set, without this drive.
    others: Vec<DriveId>,
    /// No row up to this key differs.
    equal_until: Option<Key>,
    rows_differing: u64,
    outvoted: BTreeSet<DriveId>,
    /// Whether some row cannot be repaired safely.
    is_undecided: bool,
}

impl Comparison {
    fn new(pg: PgId, epoch: Epoch, others: Vec<DriveId>, cursor: Option<ComparisonCursor>) -> Self {
        let equal_until = cursor.filter(|cursor| cursor.epoch == epoch).map(|cursor| cursor.after);
        Self {
            pg,
            epoch,
            others,
            equal_until,
            rows_differing: 0,
            outvoted: BTreeSet::new(),
            is_undecided: false,
        }
    }

    /// Notes that all rows up to the key `end` have been compared.
    fn advance(&mut self, end: &[u8]) {
        if self.rows_differing == 0 {
            self.equal_until = Some(end.into());
        }
    }

    fn cursor(&self) -> Option<ComparisonCursor> {
        self.equal_until.clone().map(|after| ComparisonCursor { epoch: self.epoch, after })
    }

    /// Counts a row of which the drives have these versions. `None` stands for no row.
    fn vote(&mut self, key: &[u8], versions: &[(DriveId, Option<u64>)]) {
        let votes = |version: &Option<u64>| versions.iter().filter(|(_, other)| other == version).count();
        if votes(&versions[0].1) == versions.len() {
            return;
        }
        self.rows_differing += 1;
        if self.rows_differing <= LOGGED_ROWS_MAX {
            let key = String::from_utf8_lossy(key);
            tracing::warn!(pg = self.pg.0, ?key, ?versions, "the replicas of a row differ");
        }
        let mut present = versions.iter().map(|(_, version)| version).filter(|version| version.is_some());
        match present.find(|version| 2 * votes(version) > versions.len()) {
            Some(winner) => {
                let losers = versions.iter().filter(|(_, version)| version != winner);
                self.outvoted.extend(losers.map(|(drive, _)| *drive));
            }
            None => self.is_undecided = true,
        }
    }
}

/// Compares the PGs whose primary is this shard, one at a time.
pub(crate) struct AntiEntropy<E: Env> {
    shard: Rc<Shard<E>>,
    recovery: Rc<Recovery<E>>,
    /// The PGs that wait for a comparison, with the time at which it is due.
    due: RefCell<BTreeMap<PgId, Duration>>,
    cursors: RefCell<BTreeMap<PgId, ComparisonCursor>>,
    requested: Notify,
    /// The PGs whose last comparison found a difference that needs an operator.
    inconsistent: RefCell<BTreeSet<PgId>>,
}

impl<E: Env> AntiEntropy<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, recovery: Rc<Recovery<E>>) -> Self {
        let (due, cursors, inconsistent) = Default::default();
        Self { shard, recovery, due, cursors, requested: Notify::default(), inconsistent }
    }

    /// Returns the number of PGs of which this shard is the primary and that need an operator.
    pub(crate) fn inconsistent_pgs(&self) -> u64 {
        self.inconsistent.borrow().iter().filter(|pg| self.is_primary(**pg)).count() as u64
    }

    /// Has every PG that is stored on this shard compared by its primary.
    pub(crate) fn request_all(&self) {
        let mut remote: BTreeMap<_, Vec<PgId>> = BTreeMap::new();
        for (pg, replica) in self.shard.replicas() {
            let replica = replica.borrow();
            let mapping = replica.mapping();
            if mapping.primary == self.shard.drive() {
                self.request(pg);
            } else if mapping.acting.contains(&self.shard.drive())
                && let Some(peer) = self.shard.peer(mapping.primary, pg)
            {
                remote.entry(peer).or_default().push(pg);
            }
        }
        for (peer, pgs) in remote {
            let shard = self.shard.clone();
            // A primary that does not get the request compares its PGs within a day anyway.
            self.shard.env.spawn(async move {
                drop(shard.peers.call(peer, CompareReplicas { pgs }, timeouts::DATA_RPC).await);
            });
        }
    }

    /// On the primary: handles [`CompareReplicas`].
    pub(crate) fn on_request(&self, pgs: Vec<PgId>) {
        pgs.into_iter().filter(|pg| self.is_primary(*pg)).for_each(|pg| self.request(pg));
    }

    /// On a replica: handles [`Resync`] from `from`.
    pub(crate) fn on_resync(&self, from: DriveId, Resync { pg, epoch }: Resync) -> Result<(), PgError> {
        if !self.shard.is_current(pg, epoch) || self.shard.replica(pg).mapping().primary != from {
            return Err(PgError::EpochMismatch);
        }
        self.recovery.resync_from(pg, from);
        let committed = self.shard.replica(pg).peering.committed();
        self.recovery.request_backfill(pg, from, committed);
        Ok(())
    }

    /// Has all rows of `pg` compared, including those that a failed comparison has covered.
    fn request(&self, pg: PgId) {
        self.cursors.borrow_mut().remove(&pg);
        self.schedule(pg, Duration::ZERO);
    }

    fn schedule(&self, pg: PgId, delay: Duration) {
        let due = self.shard.env.now() + delay;
        self.due.borrow_mut().entry(pg).and_modify(|old| *old = due.min(*old)).or_insert(due);
        self.requested.notify_all();
    }

    fn is_primary(&self, pg: PgId) -> bool {
        self.shard
            .find_replica(pg)
            .is_ok_and(|replica| replica.borrow().mapping().primary == self.shard.drive())
    }

    /// Runs the comparisons as they become due. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        let env = &self.shard.env;
        let mut next_round = env.now() + timeouts::FIRST_COMPARISON;
        loop {
            if env.now() >= next_round {
                next_round = env.now() + timeouts::COMPARISON_INTERVAL;
                self.on_request(self.shard.replicas().map(|(pg, _)| pg).collect());
            }
            let requested = self.requested.notified();
            let first = self.due.borrow().iter().map(|(pg, due)| (*due, *pg)).min();
            match first {
                Some((due, pg)) if due <= env.now() => {
                    self.due.borrow_mut().remove(&pg);
                    if self.is_primary(pg) && !self.compare_and_repair(pg).await {
                        self.schedule(pg, timeouts::COMPARISON_RETRY);
                    }
                }
                _ => {
                    let until = first.map_or(next_round, |(due, _)| due.min(next_round));
                    race(requested, env.sleep_for(until.saturating_sub(env.now()))).await;
                }
            }
        }
    }

    /// Returns false if the PG must be compared again later.
    async fn compare_and_repair(&self, pg: PgId) -> bool {
        let Some(mut comparison) = self.begin(pg) else { return false };
        if let Err(error) = self.compare(&mut comparison).await {
            tracing::debug!(pg = pg.0, %error, "failed to compare the replicas; retrying");
            let is_requested_again = self.due.borrow().contains_key(&pg);
            if !is_requested_again && let Some(cursor) = comparison.cursor() {
                self.cursors.borrow_mut().insert(pg, cursor);
            }
            return false;
        }
        let Comparison { epoch, others, rows_differing, outvoted, is_undecided, .. } = comparison;
        self.shard.repairs.update(|stats| {
            stats.comparisons += 1;
            stats.rows_differing += rows_differing;
        });
        let own = self.shard.drive();
        let intact = [own].into_iter().chain(others).find(|drive| !outvoted.contains(drive));
        let Some(intact) = intact.filter(|_| !is_undecided) else {
            self.inconsistent.borrow_mut().insert(pg);
            tracing::error!(
                pg = pg.0,
                rows_differing,
                "the replicas differ, and a repair could lose data; upload the affected objects again"
            );
            return true;
        };
        self.inconsistent.borrow_mut().remove(&pg);
        // Only one replica is backfilled at a time, so that the PG keeps its quorum.
        let Some(&drive) = outvoted.get(&own).or(outvoted.first()) else { return true };
        tracing::warn!(
            pg = pg.0,
            rows_differing,
            replica = self.shard.describe_drive(drive),
            source = self.shard.describe_drive(intact),
            "backfilling an outvoted replica"
        );
        if drive == own {
            self.recovery.resync_from(pg, intact);
            self.shard.step_down(pg, Some(intact));
        } else {
            drop(self.shard.call(drive, pg, Resync { pg, epoch }).await);
        }
        // The next comparison checks the result.
        false
    }

    /// Returns `None` unless the PG is served and all its replicas are up and caught up.
    fn begin(&self, pg: PgId) -> Option<Comparison> {
        let may_serve = self.shard.may_serve(pg);
        let replica = self.shard.replica(pg);
        let mut others = replica.mapping().acting.clone();
        others.retain(|drive| *drive != self.shard.drive());
        let is_ready = |drive: &DriveId| {
            self.shard.is_reachable(*drive) && replica.peering.progress().is_caught_up(*drive)
        };
        (may_serve && others.iter().all(is_ready)).then(|| {
            let cursor = self.cursors.borrow_mut().remove(&pg);
            Comparison::new(pg, replica.epoch(), others, cursor)
        })
    }

    async fn compare(&self, comparison: &mut Comparison) -> Result<(), ReplicationError> {
        let (pg, epoch) = (comparison.pg, comparison.epoch);
        let mut after = comparison.equal_until.clone();
        loop {
            let (mut ends, mut leaves) = (Vec::<Option<Key>>::new(), Vec::new());
            while ends.len() < LEAVES_PER_ROOT && ends.last().is_none_or(Option::is_some) {
                let page = Page::read(&self.shard, pg, ends.last().unwrap_or(&after).as_deref()).await?;
                leaves.push(page.digest(None));
                ends.push(page.end().cloned());
            }
            let mut differing = BTreeSet::new();
            for drive in &comparison.others {
                let request = DigestRows {
                    pg,
                    epoch,
                    after: after.clone(),
                    ends: ends.clone(),
                    root: root_of(&leaves),
                };
                let theirs = self.shard.call(*drive, pg, request).await?;
                differing.extend((0..theirs.len().min(leaves.len())).filter(|at| theirs[*at] != leaves[*at]));
            }
            for (at, end) in ends.into_iter().enumerate() {
                while differing.contains(&at) {
                    after = self.compare_keys(comparison, after.as_ref(), end.as_ref()).await?;
                    if reaches(after.as_ref(), end.as_ref()) {
                        break;
                    }
                }
                after = end;
            }
            if !self.shard.is_current(pg, epoch) {
                return Err(ReplicationError::EpochChanged);
            }
            let Some(end) = &after else { return Ok(()) };
            comparison.advance(end);
        }
    }

    /// Compares up to a page of the rows in `(after, end]`. Returns the last key that it covered,
    /// or `None` for the end of the PG.
    async fn compare_keys(
        &self,
        comparison: &mut Comparison,
        after: Option<&Key>,
        end: Option<&Key>,
    ) -> Result<Option<Key>, ReplicationError> {
        let first = self.list_everywhere(comparison, after, 0).await?;
        let visible = self.shard.store().published_seq(comparison.pg);
        let second = self.list_everywhere(comparison, after, visible).await?;
        let end = first.iter().chain(&second).filter_map(|(_, page)| page.end()).chain(end).min();
        let keys = first.iter().flat_map(|(_, page)| &page.rows).map(|(key, _)| key);
        for key in keys.filter(|key| end.is_none_or(|end| *key <= end)).collect::<BTreeSet<_>>() {
            let [before, now] = [&first, &second].map(|pages| {
                pages.iter().map(|(drive, page)| (*drive, page.fingerprint(key))).collect::<Vec<_>>()
            });
            if before == now {
                comparison.vote(key, &now);
            }
        }
        Ok(end.cloned())
    }

    /// Lists the page after the key `after` on each replica, once that reflects the record
    /// `visible`, and then on this drive.
    async fn list_everywhere(
        &self,
        comparison: &Comparison,
        after: Option<&Key>,
        visible: PgSeq,
    ) -> Result<Vec<(DriveId, Page)>, ReplicationError> {
        let (pg, epoch, mut pages) = (comparison.pg, comparison.epoch, Vec::new());
        for drive in &comparison.others {
            let mut attempts = 0;
            let listed = loop {
                let selection = KeySelection::After(after.cloned());
                let request = ListKeys { pg, epoch, selection, last_seq: None };
                let listed = self.shard.call(*drive, pg, request).await?;
                attempts += 1;
                if listed.history.last() >= visible {
                    break listed;
                } else if attempts == LISTING_ATTEMPTS_MAX {
                    return Err(ReplicationError::SourceBehind);
                }
                self.shard.env.sleep_for(timeouts::CALL_RETRY).await;
            };
            pages.push((*drive, Page { rows: listed.keys, has_more: listed.has_more }));
        }
        pages.push((self.shard.drive(), Page::read(&self.shard, pg, after.map(|key| &key[..])).await?));
        Ok(pages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_resumes_within_its_epoch_and_before_any_difference() {
        let mut failed = Comparison::new(PgId(0), 1, Vec::new(), None);
        failed.advance(b"a");
        failed.vote(b"b", &[(DriveId(1), Some(7)), (DriveId(2), None)]);
        failed.advance(b"c");
        let resume = |epoch| Comparison::new(PgId(0), epoch, Vec::new(), failed.cursor()).equal_until;
        assert_eq!(resume(1).as_deref(), Some(b"a".as_slice()));
        assert_eq!(resume(2), None);
    }
}
