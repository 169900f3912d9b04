//! The work that policy evaluation may do for one request.
//!
//! Invariant: all policies and all decisions of a request draw on one budget. Once it is exhausted,
//! every policy denies. A step is roughly a nanosecond of processor time.

use std::cell::Cell;

/// Steps that one request may spend on policy evaluation.
pub const STEPS_MAX: usize = 3_000_000;

/// Counts the steps that one request has spent on policy evaluation.
#[derive(Debug, Default)]
pub struct Budget {
    spent: Cell<usize>,
}

impl Budget {
    /// Charges `steps`. Returns `false` if that exhausts the budget; the caller must then stop.
    pub fn spend(&self, steps: usize) -> bool {
        self.spent.set(self.spent.get().saturating_add(steps));
        !self.is_exhausted()
    }

    /// Returns the steps charged so far.
    #[must_use]
    pub fn spent(&self) -> usize {
        self.spent.get()
    }

    /// Returns whether more than [`STEPS_MAX`] steps were charged.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.spent.get() > STEPS_MAX
    }

    pub(crate) fn remaining(&self) -> usize {
        STEPS_MAX.saturating_sub(self.spent.get())
    }
}
