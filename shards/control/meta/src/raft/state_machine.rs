//! The Raft state machine, which applies committed log entries to the metadata store.
//!
//! The state, the last applied log id and the proposal deduplication table are updated in one
//! transaction, so no entry or proposal takes effect twice. A proposer on this drive receives its
//! outcome when the entry is applied here.
//!
//! Work that may take long runs on another thread, so that Raft meanwhile sends and answers
//! heartbeats. openraft makes one call at a time, so the state does not change during that work.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    io::Cursor,
    rc::Rc,
    sync::Arc,
};

use openraft::{
    EntryPayload, LogId, RaftSnapshotBuilder, SnapshotMeta, StorageError, StoredMembership,
    storage::{RaftStateMachine, Snapshot as RaftSnapshot},
};
use serde::{Deserialize, Serialize};
use stria_placement::{DriveId, RaftPosition};
use stria_supervisor::{StateDigest, StateDigests};
use tokio::sync::{oneshot, watch};

use super::{
    Entry, Proposal, RaftTypes,
    dedup::ProposalDedup,
    lease::LeaseHolders,
    log::{self, RaftLog, retry_while_full, storage_error},
};
use crate::{
    Command, MetaStore, MetaStoreError, Snapshot,
    database::{StateReader, Table},
    store::{CommandOutcome, Transaction, encode_state},
};

type StorageResult<T> = Result<T, StorageError<DriveId>>;

pub(super) const APPLIED_KEY: &str = "applied";
/// Every drive computes a digest at log indexes that are multiples of this, however it batches
/// entries.
const CHECKPOINT_ENTRIES: u64 = 64;

/// The last applied log id, and the Raft membership at that point.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct AppliedPosition {
    pub last: Option<LogId<DriveId>>,
    pub members: StoredMembership<DriveId, ()>,
}

/// openraft's state machine, backed by the metadata store. Clones share their state.
#[derive(Clone)]
pub(super) struct StateMachine(Rc<SharedMachineState>);

struct SharedMachineState {
    store: RefCell<MetaStore>,
    applied: RefCell<AppliedPosition>,
    dedup: RefCell<ProposalDedup>,
    newest: watch::Sender<Arc<Snapshot>>,
    digests: watch::Sender<StateDigests>,
    lease_holders: RefCell<LeaseHolders>,
    /// This drive's id and incarnation, which identify its own proposals in the log.
    proposer: (DriveId, u64),
    waiting: RefCell<BTreeMap<u64, oneshot::Sender<CommandOutcome>>>,
    next_sequence: Cell<u64>,
    /// Set once a snapshot has exceeded the limit of this new drive.
    size_refusal: OnceCell<String>,
}

impl StateMachine {
    /// Wraps an opened store. `proposer` is this drive's id and incarnation.
    pub fn new(
        store: MetaStore,
        proposer: (DriveId, u64),
        newest: watch::Sender<Arc<Snapshot>>,
        digests: watch::Sender<StateDigests>,
    ) -> Result<Self, MetaStoreError> {
        let applied =
            RefCell::new(RaftLog::new(store.database().clone()).record(APPLIED_KEY)?.unwrap_or_default());
        let dedup = RefCell::new(ProposalDedup::read(store.database().as_ref())?);
        let lease_holders = RefCell::new(LeaseHolders::new(&store.snapshot().cluster));
        let (waiting, next_sequence) = (RefCell::default(), Cell::new(0));
        let machine = Self(Rc::new(SharedMachineState {
            store: RefCell::new(store),
            applied,
            dedup,
            newest,
            digests,
            lease_holders,
            proposer,
            waiting,
            next_sequence,
            size_refusal: OnceCell::new(),
        }));
        machine.publish()?;
        Ok(machine)
    }

    /// Rewrites the state's records from memory. The Raft log is left unchanged.
    pub fn rewrite(&self) -> Result<(), MetaStoreError> {
        let mut store = self.0.store.borrow_mut();
        store.database().verify_pages()?;
        let mut transaction = MetaStore::replacement(&Table::STATE, store.snapshot());
        transaction.writes.push(self.0.dedup.borrow().record());
        store.commit(&transaction)?;
        store.database().verify()
    }

    /// The position of the last applied entry.
    pub fn applied(&self) -> RaftPosition {
        self.0.applied.borrow().last.map(super::reset::position_of).unwrap_or_default()
    }

    /// Returns the reason why this drive has refused a snapshot as too large, if it has.
    pub fn size_refusal(&self) -> Option<String> {
        self.0.size_refusal.get().cloned()
    }

    /// This drive's view of the other drives' leases.
    pub fn lease_holders(&self) -> &RefCell<LeaseHolders> {
        &self.0.lease_holders
    }

    /// Allocates a sequence number for a local proposal. The receiver gets the outcome when the
    /// proposal is applied on this drive.
    pub fn register_proposal(&self) -> (u64, oneshot::Receiver<CommandOutcome>) {
        let (sender, outcome) = oneshot::channel();
        let sequence = self.0.next_sequence.get();
        self.0.next_sequence.set(sequence + 1);
        let mut waiting = self.0.waiting.borrow_mut();
        waiting.retain(|_, waiting| !waiting.is_closed());
        waiting.insert(sequence, sender);
        (sequence, outcome)
    }

    async fn commit(&self, mut transaction: Transaction, applied: AppliedPosition) -> StorageResult<()> {
        transaction.writes.push(log::put(APPLIED_KEY, &applied));
        retry_while_full(|| self.0.store.borrow_mut().commit(&transaction)).await?;
        self.0.applied.replace(applied);
        self.publish().map_err(storage_error)
    }

    async fn apply_entries(&self, entries: &[Entry]) -> StorageResult<()> {
        let (mut applied, mut dedup) = (self.0.applied.borrow().clone(), self.0.dedup.borrow().clone());
        let (mut proposals, mut repeated) = (Vec::new(), Vec::new());
        for entry in entries {
            applied.last = Some(entry.log_id);
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(batch) => {
                    for proposal in &batch.0 {
                        if dedup.insert(proposal) {
                            proposals.push(proposal)
                        } else {
                            repeated.push(proposal)
                        }
                    }
                }
                EntryPayload::Membership(members) => {
                    applied.members = StoredMembership::new(Some(entry.log_id), members.clone());
                }
            }
        }
        let commands = proposals.iter().map(|proposal| &proposal.command);
        let evaluator = self.0.store.borrow().evaluator();
        let (mut transaction, outcomes) = if commands.clone().any(may_take_long) {
            let commands = Vec::from_iter(commands.cloned());
            off_thread(move || evaluator.evaluate(&commands)).await?
        } else {
            evaluator.evaluate(commands)
        };
        transaction.writes.push(dedup.record());
        self.commit(transaction, applied).await?;
        self.0.dedup.replace(dedup);
        for state in outcomes.iter().flatten() {
            self.0.lease_holders.borrow_mut().observe(&state.cluster);
        }
        for (proposal, outcome) in proposals.into_iter().zip(outcomes) {
            if let Some(waiting) = self.take_waiter(proposal) {
                // The proposer may have timed out.
                let _ = waiting.send(outcome);
            }
        }
        // Duplicates are handled last, because the original may be in the same batch.
        repeated.into_iter().for_each(|proposal| drop(self.take_waiter(proposal)));
        Ok(())
    }

    /// Removes and returns the local waiter for a proposal, if there is one. Dropping the sender
    /// reports an unknown outcome.
    fn take_waiter(&self, proposal: &Proposal) -> Option<oneshot::Sender<CommandOutcome>> {
        let is_own = proposal.proposer == self.0.proposer;
        is_own.then(|| self.0.waiting.borrow_mut().remove(&proposal.sequence)).flatten()
    }

    fn publish(&self) -> Result<(), MetaStoreError> {
        if let Some(LogId { index, .. }) = self.0.applied.borrow().last {
            let digest = Some(StateDigest { index, hash: self.0.store.borrow().database().digest()? });
            self.0.digests.send_modify(|[checkpoint, latest]| {
                *latest = digest;
                if index.is_multiple_of(CHECKPOINT_ENTRIES) {
                    *checkpoint = digest;
                }
            });
        }
        let snapshot = self.0.store.borrow().snapshot();
        self.0.newest.send_if_modified(|newest| {
            let is_new = !Arc::ptr_eq(newest, &snapshot);
            *newest = snapshot;
            is_new
        });
        Ok(())
    }

    fn snapshot_meta(&self) -> SnapshotMeta<DriveId, ()> {
        let AppliedPosition { last, members } = self.0.applied.borrow().clone();
        let snapshot_id = last.map_or_else(String::new, |last| last.to_string());
        SnapshotMeta { last_log_id: last, last_membership: members, snapshot_id }
    }
}

/// Whether a command may affect many users or buckets, or compile a large document.
fn may_take_long(command: &Command) -> bool {
    matches!(command, Command::Account(_) | Command::Service(_) | Command::SetConfig { .. })
}

async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> StorageResult<T> {
    if super::runtime::is_single_threaded() {
        return Ok(work());
    }
    let span = tracing::Span::current();
    let outcome = tokio::task::spawn_blocking(move || span.in_scope(work)).await;
    outcome.map_err(|error| storage_error(std::io::Error::from(error)))
}

impl RaftSnapshotBuilder<RaftTypes> for StateMachine {
    async fn build_snapshot(&mut self) -> StorageResult<RaftSnapshot<RaftTypes>> {
        // The store can be exported at any time, so no data is copied here. openraft only needs the
        // log position, up to which it purges the log.
        Ok(RaftSnapshot { meta: self.snapshot_meta(), snapshot: Box::default() })
    }
}

impl RaftStateMachine<RaftTypes> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> StorageResult<(Option<LogId<DriveId>>, StoredMembership<DriveId, ()>)> {
        let AppliedPosition { last, members } = self.0.applied.borrow().clone();
        Ok((last, members))
    }

    async fn apply<I: IntoIterator<Item = Entry>>(&mut self, entries: I) -> StorageResult<Vec<()>> {
        let entries: Vec<Entry> = entries.into_iter().collect();
        for batch in entries.split_inclusive(|entry| entry.log_id.index.is_multiple_of(CHECKPOINT_ENTRIES)) {
            self.apply_entries(batch).await?;
        }
        Ok(vec![(); entries.len()])
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<DriveId, ()>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> StorageResult<()> {
        let applied = AppliedPosition { last: meta.last_log_id, members: meta.last_membership.clone() };
        let evaluator = self.0.store.borrow().evaluator();
        let mut transaction =
            off_thread(move || evaluator.import(snapshot.get_ref())).await?.map_err(storage_error)?;
        let fits = self.0.store.borrow().check_fits(self.0.proposer.0, &transaction);
        if let Err(error) = fits {
            self.0.size_refusal.get_or_init(|| error.to_string());
            return Err(storage_error(error));
        }
        if let Some(last) = applied.last {
            transaction.writes.extend(log::purge_writes(last, &applied));
        }
        self.commit(transaction, applied).await?;
        let store = self.0.store.borrow();
        self.0.dedup.replace(ProposalDedup::read(store.database().as_ref()).map_err(storage_error)?);
        self.0.lease_holders.replace(LeaseHolders::new(&store.snapshot().cluster));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<Option<RaftSnapshot<RaftTypes>>> {
        if self.0.applied.borrow().last.is_none() {
            return Ok(None);
        }
        let meta = self.snapshot_meta();
        let database = self.0.store.borrow().database().clone();
        let mut reader = StateReader::new(database.as_ref()).map_err(storage_error)?;
        while reader.read_batch(database.as_ref()).map_err(storage_error)? {
            tokio::task::yield_now().await;
        }
        let encoded = off_thread(move || encode_state(&reader.finish()?)).await?.map_err(storage_error)?;
        Ok(Some(RaftSnapshot { meta, snapshot: Box::new(Cursor::new(encoded)) }))
    }
}
