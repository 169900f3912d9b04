//! Division of quotas among the cores.
//!
//! Invariant: a quota is divided by its keeper alone, one division after the other. `stria_engine::quota` counts. Runs on the
//! keeper's core.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
};

use stria_base::{Amount, CoreId};
use stria_engine::quota::{FreezeAllotment, QuotaShortage, SetAllotment};
use stria_env::{
    Env,
    sync::{Semaphore, join_all},
};

use crate::Router;

/// Asks for more of a quota for a core that ran short of it.
#[derive(Debug)]
pub struct Shortfall {
    /// What the core lacks.
    pub shortage: QuotaShortage,
    /// The core.
    pub core: CoreId,
}

/// How the division of a quota went.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// The core has more than before: perhaps enough, if no other write takes it first.
    Divided,
    /// The limit leaves too little: this much is taken.
    Full(Amount),
    /// The cores know different limits at the moment, or one of them has ended.
    NotYet,
}

/// Lets the divisions of each quota come one after the other.
#[derive(Default)]
pub struct Turns(RefCell<BTreeMap<Arc<str>, Rc<Turn>>>);

struct Turn {
    free: Rc<Semaphore>,
    /// How often the quota was divided.
    divisions: Cell<u64>,
    /// What was wanted at the last division, and what was taken, when the limit left too little.
    refused: Cell<Option<(Amount, Amount)>>,
}

impl Turns {
    /// Divides a quota anew among the cores, so that the one that wants more gets it.
    pub async fn divide<E: Env>(&self, router: &Router<E>, shortfall: Shortfall) -> Outcome {
        let new =
            || Rc::new(Turn { free: Semaphore::new(1), divisions: Cell::new(0), refused: Cell::new(None) });
        let turn = self.0.borrow_mut().entry(shortfall.shortage.quota.clone()).or_insert_with(new).clone();
        let (before, needed) = (turn.divisions.get(), shortfall.shortage.needed);
        let _turn = turn.free.take(1).await;
        if turn.divisions.get() != before {
            // Another write asked meanwhile, and all cores got their parts: that may be enough, unless less was too much.
            return match turn.refused.get() {
                Some((other, taken)) if other.bytes <= needed.bytes && other.objects <= needed.objects => {
                    Outcome::Full(taken)
                }
                _ => Outcome::Divided,
            };
        }
        let outcome = divide(router, shortfall).await;
        if !matches!(outcome, Outcome::NotYet) {
            turn.divisions.set(before + 1);
        }
        turn.refused.set(match outcome {
            Outcome::Full(taken) => Some((needed, taken)),
            _ => None,
        });
        outcome
    }
}

async fn divide<E: Env>(router: &Router<E>, Shortfall { shortage, core: asking }: Shortfall) -> Outcome {
    let QuotaShortage { quota, limit, needed } = shortage;
    let level = |core| router.run_on(core, FreezeAllotment { quota: quota.clone(), limit });
    let levels = join_all(router.cores().map(level)).await;
    let taken: Option<Vec<Amount>> = levels.into_iter().map(|level| level.ok().flatten()).collect();
    let Some(taken) = taken else { return Outcome::NotYet };
    let (allotments, is_enough) = stria_engine::divide_quota(limit, &taken, needed, usize::from(asking.0));
    let raise =
        |(core, allotment)| router.run_on(core, SetAllotment { quota: quota.clone(), limit, allotment });
    join_all(router.cores().zip(allotments).map(raise)).await;
    if is_enough {
        return Outcome::Divided;
    }
    Outcome::Full(taken.iter().fold(Amount::default(), |sum, one| sum.plus(*one)))
}
