//! The two flags that say whether another core has to be woken: one for a waiting task, one for a
//! sleeping core.
//!
//! Invariant: a waiter announces itself and then checks its condition again; a waker changes the
//! condition and then checks for an announcement. At least one sees the other: a wake is never
//! lost. Any thread may use the flags. `cargo xtask loom` checks this file.

use crate::sync::{AtomicBool, AtomicU64, Ordering, fence};

/// The task that waits, as one word; 0 while no task waits.
#[derive(Default)]
pub(crate) struct WaitWord(AtomicU64);

impl WaitWord {
    /// Announces that the task `word` waits. Afterwards the task must look once more at the
    /// condition for which it waits.
    pub(crate) fn arm(&self, word: u64) {
        self.0.store(word, Ordering::Relaxed);
        // Pairs with the fence in `take`: either this task sees the other side's change, or the
        // other side sees the announcement.
        fence(Ordering::SeqCst);
    }

    pub(crate) fn disarm(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Returns what `look` finds. If it finds nothing, announces that the task `word` waits, and
    /// looks again, because a change in between woke no task.
    pub(crate) fn poll_or_arm<T>(&self, word: u64, mut look: impl FnMut() -> Option<T>) -> Option<T> {
        if let Some(found) = look() {
            return Some(found);
        }
        self.arm(word);
        let found = look()?;
        self.disarm();
        Some(found)
    }

    /// Takes the announced task, which has to be woken then; 0 when none waits. Call it after the
    /// change that a task may wait for.
    pub(crate) fn take(&self) -> u64 {
        fence(Ordering::SeqCst);
        if self.0.load(Ordering::Relaxed) == 0 {
            return 0;
        }
        self.0.swap(0, Ordering::AcqRel)
    }
}

/// Whether the core sleeps and this call is the one that must wake it. Call it after the change
/// that the core checks for.
pub(crate) fn must_signal(sleeping: &AtomicBool) -> bool {
    // Pairs with the fence in `try_sleep`: either the other core sees the change, or this side sees
    // that the core sleeps.
    fence(Ordering::SeqCst);
    sleeping.load(Ordering::Relaxed) && sleeping.swap(false, Ordering::AcqRel)
}

/// Announces that the core sleeps. False when there is something to do: then the core must not
/// sleep.
pub(crate) fn try_sleep(sleeping: &AtomicBool, work: &AtomicBool) -> bool {
    sleeping.store(true, Ordering::Relaxed);
    fence(Ordering::SeqCst);
    if work.load(Ordering::Relaxed) {
        sleeping.store(false, Ordering::Relaxed);
        return false;
    }
    true
}
