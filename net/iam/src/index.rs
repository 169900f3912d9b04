//! Finds the statements of a policy whose S3 resources may match a request.
//!
//! Invariant: the candidates for a resource include every pattern that matches it. With the index,
//! a policy that lists hundreds of buckets or prefixes costs little more than one that lists a few,
//! so a batch of 1,000 keys fits in the budget of one request.

use crate::{Budget, pattern::Pattern, statement::Statement};

/// Steps charged for comparing a resource with one entry.
const PROBE_STEPS: usize = 8;

/// The resource patterns of a policy, sorted by their literal prefixes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ResourceIndex(Box<[IndexEntry]>);

#[derive(Clone, Copy, Debug, PartialEq)]
struct IndexEntry {
    statement: u16,
    /// Position in the statement's resources. `None` stands for a whole `NotResource` element,
    /// which may match any resource.
    pattern: Option<u16>,
    /// The nearest earlier entry whose prefix is a prefix of this entry's.
    parent: Option<u16>,
}

impl IndexEntry {
    fn patterns(self, statements: &[Statement]) -> &[Pattern] {
        let all = &statements[usize::from(self.statement)].resources.of;
        self.pattern.map_or(all, |at| std::slice::from_ref(&all[usize::from(at)]))
    }

    fn prefix(self, statements: &[Statement]) -> &[u8] {
        if self.pattern.is_some() { self.patterns(statements)[0].prefix() } else { &[] }
    }
}

impl ResourceIndex {
    pub(crate) fn new(statements: &[Statement]) -> Self {
        let short = |at: usize| u16::try_from(at).expect("a policy has fewer strings than bytes");
        let mut entries = Vec::new();
        for (at, statement) in statements.iter().enumerate().filter(|(_, it)| !it.actions.is_empty()) {
            let entry = |pattern| IndexEntry { statement: short(at), pattern, parent: None };
            match statement.resources.inverted {
                true => entries.push(entry(None)),
                false => entries.extend((0..statement.resources.of.len()).map(|at| entry(Some(short(at))))),
            }
        }
        entries.sort_by_key(|entry| entry.prefix(statements));
        for at in 1..entries.len() {
            let prefix = entries[at].prefix(statements);
            let mut earlier =
                std::iter::successors(Some(short(at - 1)), |at| entries[usize::from(*at)].parent);
            let parent = earlier.find(|at| prefix.starts_with(entries[usize::from(*at)].prefix(statements)));
            entries[at].parent = parent;
        }
        Self(entries.as_slice().into())
    }

    /// Returns the statements that may apply to `resource`, each with the patterns to try.
    ///
    /// Every prefix of `resource` is also a prefix of the last entry that sorts before it, so all
    /// candidates are ancestors of that entry.
    pub(crate) fn candidates<'p>(
        &'p self,
        statements: &'p [Statement],
        resource: &str,
        budget: &Budget,
    ) -> impl Iterator<Item = (&'p Statement, &'p [Pattern])> + use<'p> {
        let end = self.position(statements, resource, budget);
        let parent = |entry: &IndexEntry| entry.parent.map(|at| self.0[usize::from(at)]);
        let mut ancestors = std::iter::successors(self.0[..end].last().copied(), parent);
        let first =
            ancestors.find(|entry| resource.as_bytes().starts_with(probe(*entry, statements, budget)));
        std::iter::successors(first, parent)
            .map(|entry| (&statements[usize::from(entry.statement)], entry.patterns(statements)))
    }

    /// Returns whether a resource that begins with `prefix` may have candidates.
    pub(crate) fn may_match_below(&self, statements: &[Statement], prefix: &str, budget: &Budget) -> bool {
        let next = self.0.get(self.position(statements, prefix, budget));
        next.is_some_and(|entry| entry.prefix(statements).starts_with(prefix.as_bytes()))
            || self.candidates(statements, prefix, budget).next().is_some()
    }

    /// Returns the number of entries that do not sort after `resource`.
    fn position(&self, statements: &[Statement], resource: &str, budget: &Budget) -> usize {
        self.0.partition_point(|entry| probe(*entry, statements, budget) <= resource.as_bytes())
    }
}

/// Returns the prefix of an entry, and charges for comparing it.
fn probe<'p>(entry: IndexEntry, statements: &'p [Statement], budget: &Budget) -> &'p [u8] {
    let prefix = entry.prefix(statements);
    budget.spend(PROBE_STEPS + prefix.len() / 16);
    prefix
}
