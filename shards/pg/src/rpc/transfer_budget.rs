//! Limits the memory of the transfers that wait for one drive, and of those of recovery.
//!
//! A sender that gives up on a slow or hung drive moves on to its next request, while the earlier
//! one still holds its buffer. Without a limit, that drive would collect all buffers of the core.

use std::{rc::Rc, time::Duration};

use stria_env::{
    Env,
    sync::{Either, Permit, Semaphore, race},
};

use crate::{
    memory_limits::{PACK_BYTES, RECOVERY_BYTES_MIN},
    timeouts::Clock,
};

/// A number of bytes, which transfers get in the order of their arrival.
pub(crate) struct TransferBudget {
    memory: Rc<Semaphore>,
    bytes_max: u64,
}

impl TransferBudget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { memory: Semaphore::new(bytes_max), bytes_max }
    }

    fn used_bytes(&self) -> u64 {
        self.bytes_max - self.memory.free()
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

/// The kinds of work that have their own part of the [`RecoveryMemory`].
#[derive(Clone, Copy)]
pub(crate) enum RecoveryWork {
    Rebuild,
    Move,
    Conversion,
}

/// The memory for the paced transfers of all shards of one core.
///
/// The parts are separate, because a conversion holds its memory for a whole body, and all moves
/// may be waiting for one drive. Neither may delay a rebuild.
pub(crate) struct RecoveryMemory {
    rebuilds: TransferBudget,
    moves: TransferBudget,
    conversions: TransferBudget,
}

impl RecoveryMemory {
    pub(super) fn new(bytes_max: u64) -> Self {
        let conversion_bytes = PACK_BYTES.max(bytes_max / 4);
        let other_bytes = bytes_max.max(RECOVERY_BYTES_MIN) - conversion_bytes;
        Self {
            rebuilds: TransferBudget::new(other_bytes - other_bytes / 3),
            moves: TransferBudget::new(other_bytes / 3),
            conversions: TransferBudget::new(conversion_bytes),
        }
    }

    pub(crate) fn budget(&self, work: RecoveryWork) -> &TransferBudget {
        match work {
            RecoveryWork::Rebuild => &self.rebuilds,
            RecoveryWork::Move => &self.moves,
            RecoveryWork::Conversion => &self.conversions,
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.rebuilds.used_bytes() + self.moves.used_bytes() + self.conversions.used_bytes()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use stria_base::MIB;

    use super::*;

    #[test]
    fn recovery_stays_within_its_memory_and_keeps_a_part_for_rebuilds() {
        for (bytes_max, rebuild_bytes) in [(24 * MIB, 8 * MIB), (128 * MIB, 64 * MIB)] {
            let memory = RecoveryMemory::new(bytes_max);
            let fill = |work: RecoveryWork| -> Vec<Permit> {
                (0..1_000).map_while(|_| memory.budget(work).take(MIB).now_or_never()).collect()
            };
            let _others = [fill(RecoveryWork::Conversion), fill(RecoveryWork::Move)];
            let rebuilds = fill(RecoveryWork::Rebuild);
            assert_eq!(rebuilds.len() as u64 * MIB, rebuild_bytes);
            assert_eq!(memory.used_bytes(), bytes_max);
        }
    }
}
