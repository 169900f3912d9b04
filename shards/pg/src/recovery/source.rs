//! The sending side (the *source*) of log recovery and backfill.
//!
//! A source normally sends only committed rows. There is one exception: during peering, it may be
//! impossible to form a quorum until another drive has copied rows that are not committed yet. The
//! source then *exposes* its uncommitted records, which means that it makes their rows visible. If
//! those records are rolled back later, the source itself needs a backfill. The same is true of a
//! drive that restarts with uncommitted records.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
    rc::Rc,
    time::Duration,
};

use stria_base::PgId;
use stria_env::{Env, TimeSlice, sync::join_all};

use super::{pages::look_up_fingerprints, row_fingerprint};
use crate::{
    backend::replicated::read_row_for_peer,
    error::PgError,
    peering::{DriveId, Epoch, EpochHistory, PgSeq, Role, epoch_of, seq_of},
    replica::BackfillRequest,
    rpc::{
        ChangedKeys, FetchLog, FetchRows, FetchedLog, FetchedRows, KeyPage, KeySelection, ListChangedKeys,
        ListKeys, Origin, RemoteBody, RemoteRow,
    },
    shard::Shard,
    timeouts::{self, Clock},
};

/// No more rows are added to a response once it has this many bytes.
pub(super) const ROW_BATCH_BYTES: usize = 512 << 10;
/// Number of rows whose inline bodies are read at the same time.
const CONCURRENT_ROW_READS: usize = 8;

/// Returns the bytes of a row's key, metadata and inline body.
pub(super) fn inline_bytes(row: &RemoteRow) -> usize {
    let body_bytes = if let RemoteBody::Inline(_, body) = &row.body { body.len() } else { 0 };
    row.key.len() + row.meta.len() + body_bytes
}

/// The parts of a request for keys on which its admission depends.
struct ListingRequest {
    from: DriveId,
    pg: PgId,
    epoch: Epoch,
    /// The requester's last record, or `None` if it is incomplete.
    last_seq: Option<PgSeq>,
    is_first_page: bool,
}

/// Serves records, keys and rows of one shard's PGs to recovering replicas.
pub(crate) struct RecoverySource<E: Env> {
    shard: Rc<Shard<E>>,
    /// When each drive last read a body here, which shows that its backfill is making progress.
    last_body_read: RefCell<BTreeMap<DriveId, Duration>>,
}

impl<E: Env> RecoverySource<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        Self { shard, last_body_read: RefCell::default() }
    }

    pub(crate) fn note_body_read(&self, drive: DriveId) {
        self.last_body_read.borrow_mut().insert(drive, self.shard.env.now());
    }

    /// Handles [`FetchLog`].
    pub(crate) fn fetch_log(&self, FetchLog { pg, epoch, after }: FetchLog) -> Result<FetchedLog, PgError> {
        // Reject a request from another epoch: a later epoch may have rolled back records up to
        // `after`, so the local log may no longer continue the requester's.
        self.check_epoch(pg, epoch)?;
        let records = self.shard.log.borrow().records_after(pg, after).ok_or(PgError::LogTrimmed)?;
        let last = records.last().map_or(after, |(seq, _)| *seq);
        let history = self.history_up_to(pg, last).ok_or(PgError::LogTrimmed)?;
        Ok(FetchedLog { history, records: records.into_iter().map(|(_, record)| record).collect() })
    }

    /// Handles [`ListChangedKeys`].
    pub(crate) fn list_changed_keys(
        &self,
        from: DriveId,
        request: &ListChangedKeys,
    ) -> Result<Option<ChangedKeys>, PgError> {
        let ListChangedKeys { pg, epoch, is_complete, .. } = *request;
        let last_seq = is_complete.then(|| request.history.last());
        let history =
            self.begin_listing(&ListingRequest { from, pg, epoch, last_seq, is_first_page: true })?;
        // The key log is searched instead of `history`, because that has only the last few epochs.
        let visible = history.last();
        let is_common = |seq| (1..=visible).contains(&seq) && request.history.contains(seq);
        let changed = self.shard.log.borrow().keys_since(pg, visible, is_common);
        Ok(changed.map(|found| ChangedKeys { history, since: found.since, keys: Vec::from_iter(found.keys) }))
    }

    /// Handles [`ListKeys`].
    pub(crate) async fn list_keys(&self, from: DriveId, request: ListKeys) -> Result<KeyPage, PgError> {
        let ListKeys { pg, epoch, selection, last_seq } = request;
        let is_first_page = selection == KeySelection::After(None);
        let history = self.begin_listing(&ListingRequest { from, pg, epoch, last_seq, is_first_page })?;
        let (mut keys, mut has_more) = (Vec::new(), false);
        match selection {
            KeySelection::Among(wanted) => {
                keys = look_up_fingerprints(self.shard.store(), pg, &wanted).await?
            }
            KeySelection::After(after) => {
                let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let scan = self.shard.store().scan_rows(pg, start, |key, row| {
                    if keys.len() == self.shard.options.backfill_page_keys {
                        has_more = true;
                        return ControlFlow::Break(());
                    }
                    keys.push((key.into(), row_fingerprint(&row)));
                    ControlFlow::Continue(())
                });
                scan.await?;
            }
        }
        // Check again: if this drive began to delete its replica during the scan, the page may lack
        // keys.
        self.check_complete(pg)?;
        let pg_rows = self.shard.store().rows_in_pg(pg);
        Ok(KeyPage { history, keys, has_more, pg_rows, has_clients: self.shard.has_clients() })
    }

    /// Handles [`FetchRows`]. The response is limited in size and in time.
    pub(crate) async fn fetch_rows(
        &self,
        from: Origin,
        FetchRows { pg, keys }: FetchRows,
    ) -> Result<FetchedRows, PgError> {
        let (replica, env) = (self.shard.find_replica(pg)?, &self.shard.env);
        // A gateway uses only the bodies of the rows, which are immutable.
        let from = if let Origin::Drive(drive) = from { Some(drive) } else { None };
        from.inspect(|from| replica.borrow_mut().reservation.renew(*from, env.now()));
        self.check_complete(pg)?;
        let is_valid = || from.is_some_and(|from| replica.borrow().is_valid_backfill_source_for(from));
        let as_of = is_valid().then(|| self.last_visible_seq(pg)).filter(|seq| *seq > 0);
        let deadline = env.now() + timeouts::ROW_BATCH_TIME_MAX;
        let (mut rows, mut bytes) = (Vec::new(), 0);
        let mut slice = TimeSlice::start(env);
        for keys in keys.chunks(CONCURRENT_ROW_READS) {
            let reads = keys.iter().map(|key| read_row_for_peer(self.shard.store(), pg, key.clone()));
            for read in join_all(reads).await {
                if let Some(row) = read?.filter(|_| bytes < ROW_BATCH_BYTES) {
                    bytes += inline_bytes(&row);
                    rows.push(row);
                }
            }
            slice.step(env).await;
            if bytes >= ROW_BATCH_BYTES || (!rows.is_empty() && env.now() >= deadline) {
                break;
            }
        }
        self.check_complete(pg)?;
        Ok(FetchedRows { as_of: as_of.filter(|_| is_valid()), rows })
    }

    fn check_epoch(&self, pg: PgId, epoch: Epoch) -> Result<(), PgError> {
        if self.shard.is_current(pg, epoch) { Ok(()) } else { Err(PgError::EpochMismatch) }
    }

    /// Fails if this replica lacks rows (is incomplete), because the requester would conclude that
    /// the missing rows were deleted.
    fn check_complete(&self, pg: PgId) -> Result<(), PgError> {
        if self.shard.replica(pg).peering.is_complete() { Ok(()) } else { Err(PgError::Incomplete) }
    }

    /// Admits a request for keys, and returns the history that the visible rows reflect.
    fn begin_listing(&self, request: &ListingRequest) -> Result<EpochHistory, PgError> {
        let ListingRequest { from, pg, epoch, .. } = *request;
        self.check_epoch(pg, epoch)?;
        if self.shard.needs_repair(pg) {
            return Err(PgError::Incomplete);
        }
        self.admit_backfill(request)?;
        if self.shard.replica(pg).must_send_uncommitted_rows_to(from) {
            self.shard.expose_uncommitted_rows(pg);
        }
        self.check_complete(pg)?;
        self.history_up_to(pg, self.last_visible_seq(pg)).ok_or(PgError::Busy)
    }

    /// Checks that the requester may backfill from this replica right now.
    fn admit_backfill(&self, request: &ListingRequest) -> Result<(), PgError> {
        let ListingRequest { from, pg, last_seq, is_first_page, .. } = *request;
        let mut replica = self.shard.replica_mut(pg);
        // Uncommitted rows must not be made visible while writes are pending, because one of them
        // may start a new epoch and roll those rows back.
        let may_roll_back = replica.must_send_uncommitted_rows_to(from) && !replica.peering.is_flushed();
        // If a quorum has already stored the new epoch's first record, the rows will be committed
        // shortly, so the backfill can wait for that.
        let is_about_to_commit = replica.peering.progress().needs_activation_report();
        if may_roll_back || is_about_to_commit || !replica.is_valid_backfill_source_for(from) {
            return Err(PgError::Busy);
        }
        if replica.peering.role() != Role::Activating {
            return Ok(());
        }
        // A quorum of more than three replicas may need several backfills, one after another.
        let (following, lagging): (Vec<DriveId>, Vec<DriveId>) = replica
            .mapping()
            .acting
            .iter()
            .partition(|drive| replica.peering.progress().is_following(**drive));
        for drive in following {
            replica.reservation.remove(drive);
        }
        let is_live = |drive: &&DriveId| **drive != self.shard.drive() && self.shard.is_reachable(**drive);
        let live_replicas = lagging.iter().filter(is_live).count();
        let now = self.shard.env.now();
        let request = BackfillRequest { drive: from, last_seq, is_first_page, live_replicas, now };
        let is_admitted = replica.mapping().acting.contains(&from)
            && replica.reservation.admit(request, &self.last_body_read.borrow());
        if is_admitted { Ok(()) } else { Err(PgError::Busy) }
    }

    /// Returns the history of the local log up to `last`, if it contains that record.
    fn history_up_to(&self, pg: PgId, last: PgSeq) -> Option<EpochHistory> {
        let mut history = self.shard.replica(pg).peering.history().clone();
        history.contains(last).then(|| {
            history.truncate(last);
            history
        })
    }

    /// Returns the last record that the visible rows reflect. Records that only start an epoch
    /// change no rows, so they count as visible if they directly follow the last visible record.
    fn last_visible_seq(&self, pg: PgId) -> PgSeq {
        let published = self.shard.store().published_seq(pg);
        let unpublished = self.shard.log.borrow().records_after(pg, published).unwrap_or_default();
        let is_epoch_record = |seq: &PgSeq| *seq == seq_of(epoch_of(*seq), 0);
        unpublished.iter().map(|(seq, _)| *seq).take_while(is_epoch_record).last().unwrap_or(published)
    }
}
