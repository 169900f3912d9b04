//! Compares the rounds of one probe on two servers with its budgets.
//!
//! Background work only adds to a count. The large server is therefore rated by its cheapest
//! round, less the noise of that round, and the limit follows from the small server's median. A
//! busy machine thus makes the check less sensitive, instead of making it fail.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{
    counts::{Counter, Counts},
    table::Budget,
};

/// A cost is flat if it grows by at most this factor, which leaves room for deeper trees.
const FLAT: f64 = 1.5;

/// One run of a probe on one server.
#[derive(Clone)]
pub struct Round {
    pub counts: Counts,
    /// An estimate of how much of `counts` is due to heartbeats and to polling.
    pub noise: Counts,
    pub cpu_us: u64,
}

/// One counter of one probe in one dimension.
#[derive(Serialize)]
pub struct Growth {
    pub small: f64,
    pub large: f64,
    pub noise: f64,
    pub limit: f64,
    /// Whether a budget has raised the limit.
    pub has_budget: bool,
}

impl Growth {
    pub fn is_excessive(&self) -> bool {
        self.large - self.noise > self.limit
    }
}

/// Evaluates all counters. `rounds` is not empty, and has the small server first in each pair.
pub fn evaluate(rounds: &[[Round; 2]], sizes: [u64; 2], budgets: &[&Budget]) -> BTreeMap<Counter, Growth> {
    let [small_size, large_size] = sizes.map(|size| size as f64);
    let growth = |counter: Counter| {
        let mut of_small = Vec::from_iter(rounds.iter().map(|pair| pair[0].counts[&counter]));
        of_small.sort_by(f64::total_cmp);
        let small = of_small[(of_small.len() - 1) / 2];
        let net = |round: &Round| round.counts[&counter] - round.noise[&counter];
        let of_large = || rounds.iter().map(|pair| &pair[1]);
        let large = of_large().map(|round| round.counts[&counter]).fold(f64::INFINITY, f64::min);
        let noise = large - of_large().map(net).fold(large, f64::min).max(0.0);
        let is_linear = budgets.iter().any(|budget| budget.linear.contains(&counter));
        let factor = if is_linear { large_size / small_size } else { 1.0 };
        let per_unit: f64 = budgets.iter().filter_map(|budget| budget.per_unit.get(&counter)).sum();
        let extra: f64 = budgets.iter().filter_map(|budget| budget.extra.get(&counter)).sum();
        let limit = (FLAT * small + counter.slack()) * factor + per_unit * (large_size - small_size) + extra;
        Growth { small, large, noise, limit, has_budget: is_linear || per_unit + extra > 0.0 }
    };
    Counter::ALL.into_iter().map(|counter| (counter, growth(counter))).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::counts::counts, *};

    fn fails(rows: &[[u32; 2]], noise: f64, budget: &Budget) -> bool {
        let round =
            |rows: u32| Round { counts: counts(|_| rows.into()), noise: counts(|_| noise), cpu_us: 0 };
        let rounds = Vec::from_iter(rows.iter().map(|pair| pair.map(round)));
        evaluate(&rounds, [10, 100], &[budget])[&Counter::Rows].is_excessive()
    }

    #[test]
    fn growth_needs_a_budget_for_its_counter() {
        let linear = |counter| Budget { linear: vec![counter], ..Budget::default() };
        assert!(fails(&[[100, 1000]], 0.0, &linear(Counter::Calls)));
        assert!(!fails(&[[100, 1000]], 0.0, &linear(Counter::Rows)));
        assert!(fails(&[[100, 10_000]], 0.0, &linear(Counter::Rows)));
        let seeks = Budget { per_unit: [(Counter::Rows, 2.0)].into(), ..Budget::default() };
        assert!(!fails(&[[120, 300]], 0.0, &seeks));
        assert!(fails(&[[120, 1200]], 0.0, &seeks));
        let chance = Budget { extra: [(Counter::Rows, 100.0)].into(), ..Budget::default() };
        assert!(!fails(&[[0, 100]], 0.0, &chance));
        assert!(fails(&[[0, 200]], 0.0, &chance));
    }

    #[test]
    fn a_disturbed_round_neither_fails_nor_hides_growth() {
        let flat = Budget::default();
        assert!(!fails(&[[100, 900], [0, 100], [100, 900]], 0.0, &flat));
        assert!(fails(&[[900, 900], [100, 900]], 0.0, &flat));
        assert!(!fails(&[[100, 900]], 800.0, &flat));
    }
}
