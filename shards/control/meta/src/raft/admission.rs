//! Keeps the state and the log of every drive within [its limit](crate::space_limit).
//!
//! The leader refuses a command that could take the state beyond the smallest limit. It counts the
//! commands that it has logged and not yet applied, and keeps their size within a window. The next
//! leader does not count those, so the window also bounds the excess after an election.
//!
//! Each drive bounds its own log. Before that outgrows the limit, the drive applies and purges all
//! committed entries. It never waits for an uncommitted one, which might need the new entries.

use std::{sync::Arc, time::Duration};

use openraft::{Raft, RaftMetrics};
use stria_placement::DriveId;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::timeout,
};

use super::{RaftTypes, network::ProposeResponse};
use crate::{
    Command, MetaStore,
    database::Database,
    space_limit::{MetadataSpace, command_bytes},
};

/// The size of the unapplied commands at which the next one waits. A larger command goes alone.
const WINDOW_BYTES: u32 = if cfg!(test) { 16 << 10 } else { 4 << 20 };
/// Longest wait for room in the log. The request is then repeated.
const PURGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Decides whether a drive has free space for new log entries.
pub(super) struct Admission {
    database: Arc<dyn Database>,
    space: watch::Receiver<Option<MetadataSpace>>,
    window: Arc<Semaphore>,
}

impl Admission {
    pub fn new(store: &MetaStore) -> Self {
        let window = Arc::new(Semaphore::new(WINDOW_BYTES as usize));
        Self { database: store.database().clone(), space: store.space(), window }
    }

    /// As leader, waits until `command` may be logged. The caller keeps the permit until the
    /// command is applied or lost.
    ///
    /// # Errors
    /// The response to a command that may not be logged.
    pub async fn admit(
        &self,
        raft: &Raft<RaftTypes>,
        command: &Command,
    ) -> Result<Option<OwnedSemaphorePermit>, ProposeResponse> {
        // A failover must not wait behind the commands of clients.
        if self.space.borrow().is_none() || matches!(command, Command::Cluster(_)) {
            return Ok(None);
        }
        let bytes = command_bytes(command);
        let share = bytes.min(WINDOW_BYTES.into()) as u32;
        let permit = self.window.clone().acquire_many_owned(share).await.expect("the window stays open");
        if !self.make_room_in_log(raft, bytes).await {
            return Err(ProposeResponse::NotLeader);
        }
        let others = u64::from(WINDOW_BYTES - share) - self.window.available_permits() as u64;
        let is_admitted = self.space.borrow().is_none_or(|space| space.admits(command, others + bytes));
        if is_admitted { Ok(Some(permit)) } else { Err(ProposeResponse::Full) }
    }

    /// Purges all committed entries if `bytes` more would take this drive's log beyond its limit.
    /// Returns `false` if that takes too long.
    pub async fn make_room_in_log(&self, raft: &Raft<RaftTypes>, bytes: u64) -> bool {
        let is_exceeded = |limit| self.database.usage().is_ok_and(|usage| usage.log_bytes + bytes > limit);
        !self.database.limit_bytes().is_some_and(is_exceeded)
            || matches!(timeout(PURGE_TIMEOUT, purge_committed(raft)).await, Ok(Some(())))
    }
}

/// Returns once the entries that are committed now are purged; `None` if Raft has stopped.
async fn purge_committed(raft: &Raft<RaftTypes>) -> Option<()> {
    let Some(committed) = raft.with_raft_state(|state| state.committed).await.ok()? else { return Some(()) };
    let mut metrics = raft.metrics();
    let mut wait_for = async |reached: fn(&RaftMetrics<DriveId, ()>) -> Option<u64>| {
        metrics.wait_for(|it| reached(it) >= Some(committed.index)).await.ok().map(drop)
    };
    wait_for(|metrics| Some(metrics.last_applied?.index)).await?;
    raft.trigger().snapshot().await.ok()?;
    wait_for(|metrics| Some(metrics.snapshot?.index)).await?;
    raft.trigger().purge_log(committed.index).await.ok()?;
    wait_for(|metrics| Some(metrics.purged?.index)).await
}
