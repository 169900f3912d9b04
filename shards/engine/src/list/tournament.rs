//! A tournament tree that finds the least of the sources' next entries (Knuth, TAOCP 5.4.1).
//!
//! Replacing the winner takes one comparison per level. Unlike the comparisons of a binary heap,
//! they need no branches, which hashed keys would make unpredictable.

use std::hint::select_unpredictable;

use super::ListEntry;

/// The next entry of a source.
#[derive(Clone, Copy, Default)]
pub(super) struct Candidate {
    /// The first eight bytes in which keys can differ. They decide most comparisons.
    pub(super) abbreviation: u64,
    pub(super) source: usize,
}

pub(super) struct TournamentTree<'a> {
    /// The next entry of each source; `None` after its last.
    heads: Vec<Option<ListEntry<'a>>>,
    /// Node `n` has the lesser of the nodes `2n` and `2n + 1`. The second half are the leaves.
    nodes: Vec<Candidate>,
    shared_key_bytes: usize,
}

impl<'a> TournamentTree<'a> {
    /// Builds the tree. All keys, including later ones, have `shared_key_bytes` in common.
    pub(super) fn new(heads: Vec<Option<ListEntry<'a>>>, shared_key_bytes: usize) -> Self {
        let count = heads.len();
        let mut tree = Self { heads, nodes: vec![Candidate::default(); 2 * count], shared_key_bytes };
        for source in 0..count {
            tree.nodes[count + source] = tree.candidate(source);
        }
        for node in (1..count).rev() {
            tree.nodes[node] = tree.lesser(tree.nodes[2 * node], tree.nodes[2 * node + 1]);
        }
        tree
    }

    /// Returns the least entry; `None` if all sources have ended.
    pub(super) fn winner(&self) -> Option<(Candidate, ListEntry<'a>)> {
        let winner = *self.nodes.get(1)?;
        Some((winner, self.heads[winner.source]?))
    }

    /// Sets the next entry of `source`.
    pub(super) fn replace(&mut self, source: usize, head: Option<ListEntry<'a>>) {
        self.heads[source] = head;
        let mut winner = self.candidate(source);
        let mut node = self.heads.len() + source;
        while node > 1 {
            self.nodes[node] = winner;
            winner = self.lesser(winner, self.nodes[node ^ 1]);
            node /= 2;
        }
        self.nodes[1] = winner;
    }

    #[inline]
    fn candidate(&self, source: usize) -> Candidate {
        let abbreviation = self.heads[source].map_or(u64::MAX, |entry| {
            let key = entry.key.get(self.shared_key_bytes..).unwrap_or_default();
            u64::from_be_bytes(std::array::from_fn(|at| key.get(at).copied().unwrap_or(0)))
        });
        Candidate { abbreviation, source }
    }

    #[inline]
    fn lesser(&self, one: Candidate, other: Candidate) -> Candidate {
        if one.abbreviation == other.abbreviation {
            return self.break_tie(one, other);
        }
        select_unpredictable(one.abbreviation < other.abbreviation, one, other)
    }

    #[inline(never)]
    fn break_tie(&self, one: Candidate, other: Candidate) -> Candidate {
        std::cmp::min_by_key(one, other, |candidate| {
            let position = self.heads[candidate.source].map(|entry| entry.position());
            (position.is_none(), position, candidate.source)
        })
    }
}
