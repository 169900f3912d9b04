//! Checks that the operations on one key are linearizable as a register, using the search of Wing
//! and Gong with memoisation.
//!
//! Invariant: an unacknowledged write may take effect once, at any time after its start, or never.

use std::collections::BTreeSet;

/// An operation on the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call<V> {
    /// The client read this value.
    Read(V),
    /// The client wrote this value.
    Write(V),
}

/// A call and its time. Times are nanoseconds of one clock.
#[derive(Clone, Copy, Debug)]
pub struct Operation<V> {
    /// When the call was sent.
    pub begun: u64,
    /// The time of the response; `None` when the operation was not acknowledged.
    pub ended: Option<u64>,
    /// The operation and its value.
    pub call: Call<V>,
}

/// A state of the search: some operations have their place in the order, and the key holds a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State<V> {
    /// All completed operations before this index are linearized.
    from: usize,
    /// Completed operations after `from` that are also linearized, in ascending order.
    ahead: Vec<usize>,
    /// Open writes that have taken effect, in order of their numbers.
    shown: Vec<usize>,
    value: V,
}

/// The operations on the key, each kind in the order in which they began.
struct Search<V> {
    answered: Vec<(u64, u64, Call<V>)>,
    open: Vec<(u64, V)>,
}

/// Checks the operations on a key that held `first` before them.
///
/// # Errors
/// When there is no order: the begin of the earliest operation that has no place in the longest
/// order found.
pub fn check<V: Copy + Ord>(first: V, operations: &[Operation<V>]) -> Result<(), u64> {
    let mut search = Search { answered: Vec::new(), open: Vec::new() };
    for operation in operations {
        match (operation.ended, operation.call) {
            (Some(ended), call) => search.answered.push((operation.begun, ended, call)),
            (None, Call::Write(value)) => search.open.push((operation.begun, value)),
            (None, Call::Read(_)) => {}
        }
    }
    search.answered.sort_by_key(|(begun, ..)| *begun);
    search.open.sort_by_key(|(begun, _)| *begun);
    let begin = State { from: 0, ahead: Vec::new(), shown: Vec::new(), value: first };
    let (mut left, mut seen, mut furthest) = (vec![begin], BTreeSet::new(), 0);
    while let Some(state) = left.pop() {
        if state.from == search.answered.len() {
            return Ok(());
        }
        furthest = furthest.max(state.from);
        for next in search.after(&state) {
            if seen.insert(next.clone()) {
                left.push(next);
            }
        }
    }
    Err(search.answered[furthest].0)
}

impl<V: Copy + Ord> Search<V> {
    /// The states that can follow.
    fn after(&self, state: &State<V>) -> Vec<State<V>> {
        // An operation can be next unless another one without a place had ended before it began.
        let mut limit = u64::MAX;
        let mut candidates = Vec::new();
        for (nth, (begun, ended, call)) in self.answered.iter().enumerate().skip(state.from) {
            if *begun > limit {
                break;
            }
            if state.ahead.binary_search(&nth).is_err() {
                if *call == Call::Read(state.value) {
                    // It changes nothing, so no order needs it later.
                    return vec![self.place(state, nth, state.value)];
                }
                limit = limit.min(*ended);
                candidates.push((nth, *call));
            }
        }
        let next = |(nth, call)| match call {
            Call::Write(value) => Some(self.place(state, nth, value)),
            // An open write is needed only where the next operation reads it.
            Call::Read(value) => {
                let shown = self.open_write(state, value, limit)?;
                let mut next = self.place(state, nth, value);
                next.shown.push(shown);
                next.shown.sort_unstable();
                Some(next)
            }
        };
        candidates.into_iter().filter_map(next).collect()
    }

    /// Returns the state after linearizing the completed operation `nth`, which leaves `value`.
    fn place(&self, state: &State<V>, nth: usize, value: V) -> State<V> {
        let mut next = State { value, ..state.clone() };
        let at = next.ahead.partition_point(|placed| *placed < nth);
        next.ahead.insert(at, nth);
        let in_row = next.ahead.iter().enumerate().take_while(|(i, placed)| state.from + i == **placed);
        let in_row = in_row.count();
        next.ahead.drain(..in_row);
        next.from += in_row;
        next
    }

    /// An open write of `value` that has not taken effect and began before `limit`. Of several the
    /// first one will do: the others can take its place later.
    fn open_write(&self, state: &State<V>, value: V, limit: u64) -> Option<usize> {
        let begun = self.open.iter().enumerate().take_while(|(_, (begun, _))| *begun <= limit);
        let mut fits = begun.filter(|(nth, (_, written))| *written == value && !state.shown.contains(nth));
        fits.next().map(|(nth, _)| nth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn write(begun: u64, ended: u64, value: u8) -> Operation<u8> {
        Operation { begun, ended: Some(ended), call: Call::Write(value) }
    }

    const fn read(begun: u64, ended: u64, value: u8) -> Operation<u8> {
        Operation { begun, ended: Some(ended), call: Call::Read(value) }
    }

    const fn open(begun: u64, value: u8) -> Operation<u8> {
        Operation { begun, ended: None, call: Call::Write(value) }
    }

    #[test]
    fn a_lost_write_and_a_stale_read_are_refused() {
        assert_eq!(check(0, &[write(0, 1, 1), read(2, 3, 1)]), Ok(()));
        assert_eq!(check(0, &[write(0, 1, 1), read(2, 3, 0)]), Err(2), "lost");
        let stale = [write(0, 1, 1), write(2, 3, 2), read(4, 5, 2), read(6, 7, 1)];
        assert_eq!(check(0, &stale), Err(6));
        let back = [write(0, 10, 1), read(1, 2, 1), read(3, 4, 0)];
        assert_eq!(check(0, &back), Err(3), "a read must not return an older value than an earlier read");
        assert_eq!(check(0, &[read(0, 1, 7)]), Err(0), "never written");
    }

    #[test]
    fn concurrent_calls_may_take_any_order() {
        for last in [1, 2] {
            assert_eq!(check(0, &[write(0, 9, 1), write(1, 8, 2), read(10, 11, last)]), Ok(()));
        }
        assert_eq!(check(0, &[write(0, 9, 1), read(1, 2, 0), read(3, 4, 1)]), Ok(()));
    }

    #[test]
    fn unacknowledged_write_applies_at_most_once() {
        let late = [open(0, 1), write(2, 3, 2), read(4, 5, 2), read(6, 7, 1)];
        assert_eq!(check(0, &late[..3]), Ok(()));
        assert_eq!(check(0, &late), Ok(()), "late");
        let twice = [&late[..], &[write(8, 9, 3), read(10, 11, 1)]].concat();
        assert_eq!(check(0, &twice), Err(10));
        let again = [&twice[..], &[open(8, 1)]].concat();
        assert_eq!(check(0, &again), Ok(()), "another write of the same value");
        assert_eq!(check(0, &[read(0, 1, 1), open(2, 1)]), Err(0), "read before it began");
    }

    /// Tries every order of the operations that are left, and every moment for open ones.
    fn has_order(left: &[Operation<u8>], value: u8) -> bool {
        let first_end = left.iter().filter_map(|one| one.ended).min();
        let Some(limit) = first_end else { return true };
        (0..left.len()).filter(|nth| left[*nth].begun <= limit).any(|nth| {
            let rest = [&left[..nth], &left[nth + 1..]].concat();
            match left[nth].call {
                Call::Read(read) => read == value && has_order(&rest, value),
                Call::Write(written) => has_order(&rest, written),
            }
        })
    }

    #[test]
    fn the_search_agrees_with_trying_every_order() {
        // The simulator compiles this file too, and has other generators (Knuth, MMIX).
        let (mut bits, mut counts) = (1_u64, [0, 0]);
        let mut below = |end: u64| {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (bits >> 33) % end
        };
        for _ in 0..20_000 {
            let mut operations = Vec::new();
            for _ in 0..2 + below(5) {
                let begun = below(12);
                let (ended, value) = (begun + below(6), below(3) as u8);
                operations.push(match below(7) {
                    0 => open(begun, value),
                    1..4 => write(begun, ended, value),
                    _ => read(begun, ended, value),
                });
            }
            let expected = has_order(&operations, 0);
            assert_eq!(check(0, &operations).is_ok(), expected, "{operations:?}");
            counts[usize::from(expected)] += 1;
        }
        assert!(counts.iter().all(|count| *count > 2_000), "{counts:?}");
    }
}
