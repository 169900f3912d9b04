//! Percentiles of what was measured.
//!
//! Invariant: the result is one of the values. Pure.

/// Returns a percentile, given in thousandths; `None` without values. Sorts the values.
pub fn percentile<T: Copy + Ord>(values: &mut [T], permille: usize) -> Option<T> {
    values.sort_unstable();
    values.get((values.len() * permille / 1000).min(values.len().saturating_sub(1))).copied()
}
