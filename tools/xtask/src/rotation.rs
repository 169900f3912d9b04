//! Divides the cases of CI's costly suites into turns. The id of the commit selects one turn.
//!
//! Invariant: every case belongs to exactly one turn.

use std::{fmt, ops::Range};

use crate::run::{command, output};

/// The environment variable that selects a turn, counting from 1, or `all`.
pub const VARIABLE: &str = "STRIA_CI_TURN";
const TURNS: usize = 6;

/// A share of the cases. It is displayed as the value of [`VARIABLE`] that selects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    index: usize,
    count: usize,
}

impl Turn {
    /// All cases.
    pub const ALL: Self = Self { index: 0, count: 1 };

    /// Returns the turn that [`VARIABLE`] or else the commit selects. Outside Git, all cases run.
    pub fn selected() -> Result<Self, String> {
        if let Some(value) = std::env::var_os(VARIABLE) {
            let turn = value.to_str().and_then(Self::parse);
            return turn
                .ok_or(format!("{VARIABLE} is invalid\nhint: use a number from 1 to {TURNS}, or `all`"));
        }
        let commit = output(&mut command("git", &["rev-parse", "HEAD"]));
        let number = commit.and_then(|id| usize::from_str_radix(id.get(..4)?, 16).ok());
        Ok(number.map_or(Self::ALL, |number| Self { index: number % TURNS, count: TURNS }))
    }

    /// Parses a value of [`VARIABLE`].
    pub fn parse(text: &str) -> Option<Self> {
        match text.parse() {
            Ok(number @ 1..=TURNS) => Some(Self { index: number - 1, count: TURNS }),
            _ => (text == "all").then_some(Self::ALL),
        }
    }

    /// Whether the case at this position belongs to the turn.
    pub fn has(self, position: usize) -> bool {
        position % self.count == self.index
    }

    /// Returns the turn's share of `cases`. Neighbors, which often cost alike, are in other turns.
    pub fn share<T>(self, cases: impl IntoIterator<Item = T>) -> Vec<T> {
        cases.into_iter().skip(self.index).step_by(self.count).collect()
    }

    /// Returns the turn's share of the seeds below `total`.
    pub fn seeds(self, total: usize) -> Range<usize> {
        total * self.index / self.count..total * (self.index + 1) / self.count
    }

    /// Returns the value for `--part` of the simulator and of `scaling`.
    pub fn part(self) -> String {
        format!("{}/{}", self.index + 1, self.count)
    }
}

impl fmt::Display for Turn {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL { write!(formatter, "all") } else { write!(formatter, "{}", self.index + 1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_case_and_seed_has_exactly_one_turn() {
        let all = Vec::from_iter(0..30);
        let numbered = (1..=TURNS).map(|number| Turn::parse(&number.to_string()).expect("a turn"));
        for turns in [numbered.collect(), vec![Turn::ALL]] {
            assert_eq!(Vec::from_iter(turns.iter().flat_map(|turn| turn.seeds(30))), all);
            let mut cases = Vec::from_iter(turns.iter().flat_map(|turn| turn.share(0..30)));
            cases.sort_unstable();
            assert_eq!(cases, all);
            assert!(all.iter().all(|case| turns.iter().filter(|turn| turn.has(*case)).count() == 1));
        }
    }

    #[test]
    fn a_printed_turn_selects_itself() {
        for text in ["1", "6", "all"] {
            assert_eq!(Turn::parse(text).expect("a turn").to_string(), text);
        }
        assert_eq!(["0", "7", ""].map(Turn::parse), [None; 3]);
    }
}
