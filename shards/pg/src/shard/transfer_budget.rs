//! Limits the memory of the transfers that wait for one drive.
//!
//! A sender that gives up on a slow or hung drive moves on to its next request, while the earlier
//! one still holds its buffer. Without a limit, that drive would collect all buffers of the core.

use std::{rc::Rc, time::Duration};

use stria_env::{
    Env,
    sync::{Either, Permit, Semaphore, race},
};

use crate::timeouts::Clock;

/// A number of bytes, which transfers get in the order of their arrival.
pub(crate) struct TransferBudget {
    memory: Rc<Semaphore>,
    bytes_max: u64,
}

impl TransferBudget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { memory: Semaphore::new(bytes_max), bytes_max }
    }

    /// Waits for `bytes` of the budget. A transfer that exceeds the whole budget runs alone.
    pub(crate) async fn take(&self, bytes: u64) -> Permit {
        self.memory.take(bytes.min(self.bytes_max)).await
    }

    /// Like [`Self::take`], but gives up after `timeout`.
    pub(crate) async fn take_within(&self, env: &impl Env, bytes: u64, timeout: Duration) -> Option<Permit> {
        match race(self.take(bytes), async { env.sleep_for(timeout).await }).await {
            Either::First(permit) => Some(permit),
            Either::Second(()) => None,
        }
    }
}
