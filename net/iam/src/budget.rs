//! The work that policy evaluation may do for one request.
//!
//! Invariant: all policies and all decisions of a request draw on one budget. Once it is exhausted,
//! every policy denies. A step is roughly a nanosecond of processor time.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

/// Steps that one request may spend on policy evaluation.
pub const STEPS_MAX: usize = 3_000_000;
/// Steps charged for looking up the result of a condition in a batch.
const REUSE_STEPS: usize = 30;

/// Counts the steps that one request has spent on policy evaluation.
#[derive(Debug, Default)]
pub struct Budget {
    spent: Cell<usize>,
    /// In a batch: results of conditions that are the same for every key, by the condition's
    /// address.
    batch_results: RefCell<Option<BTreeMap<usize, bool>>>,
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

    /// Announces many decisions for one caller, so that conditions on the caller and the connection
    /// are evaluated only once. The policies must stay in memory as long as this budget is used.
    pub fn begin_batch(&self) {
        self.batch_results.replace(Some(BTreeMap::new()));
    }

    /// Evaluates the condition at `address`, or in a batch reuses its result if `is_constant`.
    pub(crate) fn once(
        &self,
        address: usize,
        is_constant: impl FnOnce() -> bool,
        evaluate: impl FnOnce() -> bool,
    ) -> bool {
        let Some(known) = self.batch_results.borrow().as_ref().map(|results| results.get(&address).copied())
        else {
            return evaluate();
        };
        self.spend(REUSE_STEPS);
        known.unwrap_or_else(|| {
            let result = evaluate();
            if is_constant() {
                self.batch_results.borrow_mut().get_or_insert_default().insert(address, result);
            }
            result
        })
    }

    pub(crate) fn remaining(&self) -> usize {
        STEPS_MAX.saturating_sub(self.spent.get())
    }
}
