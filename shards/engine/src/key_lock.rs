//! The locks that order the changes of one key.
//!
//! A change holds the lock of its key while it reads rows and until it has sequenced its record. It
//! does not hold the lock while the record commits, so the changes of one key share commits. Each
//! change therefore reads the *sequenced* rows, which a crash or a failover may still undo. No
//! response depends on such a row:
//!
//! - A change that sequences a record waits for it. The records of a PG commit in order, and a
//!   rollback removes a suffix, so the rows that it has read are then committed too.
//! - A change that sequences nothing waits until the pending rows of its key are committed.
//! - Both fail with `RolledBack` if a new epoch or a backfill has begun since they took the lock,
//!   because the rows that they have read may be gone.
//!
//! Clients and background work wait in separate queues, which take turns. Runs on the owner shard.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::{
    Env,
    sync::{Sender, oneshot},
};
use stria_store::{Store, StoreError};

use crate::{calls::ObjectLocator, engine::Engine, error::EngineError, keys};

/// The party that waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    Client,
    Background,
}

#[derive(Default)]
struct LockQueues {
    clients: VecDeque<Sender<KeyGuard>>,
    background: VecDeque<Sender<KeyGuard>>,
    was_turn_of_clients: bool,
}

impl LockQueues {
    fn pop(&mut self) -> Option<Sender<KeyGuard>> {
        self.was_turn_of_clients = !self.was_turn_of_clients;
        if self.was_turn_of_clients {
            self.clients.pop_front().or_else(|| self.background.pop_front())
        } else {
            self.background.pop_front().or_else(|| self.clients.pop_front())
        }
    }
}

/// The locked row keys of a shard, each with its waiters.
#[derive(Default)]
pub(crate) struct KeyLocks(RefCell<BTreeMap<Rc<[u8]>, LockQueues>>);

impl KeyLocks {
    pub(crate) fn is_locked(&self, row_key: &[u8]) -> bool {
        self.0.borrow().contains_key(row_key)
    }

    /// Locks `row_key` until the result is dropped. Objects are locked by [`Engine::change_key`].
    pub(crate) async fn lock(self: &Rc<Self>, row_key: &[u8], requester: Requester) -> KeyGuard {
        let receiver = match self.0.borrow_mut().entry(row_key.into()) {
            Entry::Vacant(free) => {
                let row_key = free.key().clone();
                free.insert(LockQueues::default());
                return KeyGuard { locks: self.clone(), row_key };
            }
            Entry::Occupied(mut queues) => {
                let (sender, receiver) = oneshot();
                match requester {
                    Requester::Client => queues.get_mut().clients.push_back(sender),
                    Requester::Background => queues.get_mut().background.push_back(sender),
                }
                receiver
            }
        };
        receiver.await.expect("the lock is passed to every task that still waits")
    }
}

/// A locked row key. Dropping it passes the lock to the next waiter.
pub(crate) struct KeyGuard {
    locks: Rc<KeyLocks>,
    row_key: Rc<[u8]>,
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let mut locked = self.locks.0.borrow_mut();
        let queues = locked.get_mut(&self.row_key).expect("the key is locked");
        let Some(next) = std::iter::from_fn(|| queues.pop()).find(Sender::is_awaited) else {
            locked.remove(&self.row_key);
            return;
        };
        drop(locked);
        next.send(Self { locks: self.locks.clone(), row_key: self.row_key.clone() });
    }
}

/// The exclusive right to read the sequenced rows of a key, and to sequence a change of them.
pub(crate) struct KeyLock {
    pg: PgId,
    /// The value of [`Store::rollbacks`] when the lock was taken.
    rollbacks: u64,
    /// `None` once the change is sequenced.
    guard: Cell<Option<KeyGuard>>,
}

impl KeyLock {
    /// Fails if rows that were read under this lock may have been rolled back. No await may follow
    /// before the change is sequenced.
    pub(crate) fn check_no_rollback<E: Env>(&self, store: &Store<E>) -> Result<(), StoreError> {
        if store.rollbacks(self.pg) == self.rollbacks { Ok(()) } else { Err(StoreError::RolledBack) }
    }

    /// Admits the next change of the key, and returns `commit`. That must wait for the record which
    /// the holder has sequenced.
    pub(crate) fn release_during<F: Future>(&self, commit: F) -> F {
        assert!(self.guard.take().is_some(), "a change is sequenced without the lock of its key");
        commit
    }
}

impl<E: Env> Engine<E> {
    /// Runs `change` under the lock of an object key. Returns its outcome once the rows of the key
    /// that it has read are committed.
    pub(crate) fn change_key<T>(
        &self,
        locator: &ObjectLocator,
        requester: Requester,
        change: impl AsyncFnOnce(&KeyLock) -> Result<T, EngineError>,
    ) -> impl Future<Output = Result<T, EngineError>> {
        self.change_row(locator.pg, keys::object(locator.bucket, &locator.key), requester, change)
    }

    /// Like [`Engine::change_key`], given the key of an object, upload or part row.
    pub(crate) async fn change_row<T>(
        &self,
        pg: PgId,
        row_key: Box<[u8]>,
        requester: Requester,
        change: impl AsyncFnOnce(&KeyLock) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let store = &self.0.store;
        let guard = self.0.key_locks.lock(&row_key, requester).await;
        let lock = KeyLock { pg, rollbacks: store.rollbacks(pg), guard: Cell::new(Some(guard)) };
        let outcome = change(&lock).await;
        let has_own_record = lock.guard.take().is_none();
        if has_own_record || matches!(outcome, Err(EngineError::Store(_))) {
            return outcome;
        }
        // Both a rollback and a failure of the log discard pending rows.
        lock.check_no_rollback(store)?;
        if store.is_failed() {
            return Err(StoreError::Failed.into());
        }
        if has_pending_rows(store, pg, &row_key) {
            store.await_sequenced(pg).await?;
        }
        outcome
    }
}

/// Whether a row may have a pending change. An object row also stands for the versions and
/// tombstones of its key.
fn has_pending_rows<E: Env>(store: &Store<E>, pg: PgId, row_key: &[u8]) -> bool {
    if store.has_pending(pg, row_key) {
        return true;
    }
    let Some(bucket) = keys::bucket_of(row_key) else { return false };
    keys::object_key(bucket, row_key).is_some_and(|key| {
        store.has_pending(pg, &keys::versions_from(bucket, key, None))
            || store.has_pending(pg, &keys::tombstones_of(bucket, key))
    })
}

#[cfg(test)]
mod tests {
    use std::{
        pin::Pin,
        task::{Context, Poll, Waker},
    };

    use super::*;

    fn poll(waiter: &mut (impl Future<Output = KeyGuard> + Unpin)) -> Poll<KeyGuard> {
        Pin::new(waiter).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn clients_and_background_work_take_turns() {
        use Requester::{Background, Client};
        let locks = Rc::new(KeyLocks::default());
        let holder = poll(&mut Box::pin(locks.lock(b"key", Background)));
        let requesters = [Background, Background, Background, Client, Client];
        let mut waiters = requesters.map(|requester| Box::pin(locks.lock(b"key", requester)));
        assert!(waiters.iter_mut().all(|waiter| poll(waiter).is_pending()));
        drop(holder);
        for next in [3, 0, 4, 1, 2] {
            assert!(poll(&mut waiters[next]).is_ready(), "waiter {next}");
        }
        assert!(locks.0.borrow().is_empty());
    }

    #[test]
    fn cancelled_waiters_pass_the_lock_on() {
        let locks = Rc::new(KeyLocks::default());
        let lock = || Box::pin(locks.lock(b"key", Requester::Client));
        let holder = poll(&mut lock());
        let mut waiters = [lock(), lock(), lock()];
        assert!(waiters.iter_mut().all(|waiter| poll(waiter).is_pending()));
        let [before_its_turn, in_its_turn, mut last] = waiters;
        drop(before_its_turn);
        drop(holder);
        assert!(poll(&mut last).is_pending());
        drop(in_its_turn);
        assert!(poll(&mut last).is_ready());
    }
}
