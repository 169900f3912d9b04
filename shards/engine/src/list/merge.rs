//! The lazy k-way merge of listings, whose sources are PGs, shards or hosts.
//!
//! Each source is first asked for its share of the page. The merge stops whenever a truncated
//! source runs out of entries, because that source's next entry is unknown. It then continues that
//! source, and concurrently all others that are about to run out. No entry is fetched twice.
//!
//! Invariant: the fetched entries in memory take at most twice the query's `bytes_max`, plus two
//! entries for each source.

use stria_env::{sync::join_all, yield_now};

use super::{
    ListPage, ListQuery,
    tournament::{Candidate, TournamentTree},
};
use crate::error::EngineError;

/// The merge lets other tasks run after this many entries. Only a page whose common prefixes are in
/// many sources takes that many.
const ENTRIES_PER_TURN: usize = 4096;

/// The cost of continuing a source, which decides how many spare entries are fetched to avoid it.
#[derive(Clone, Copy, Debug)]
pub enum FetchCost {
    /// A seek in memory.
    Seek,
    /// A message or a read from a drive.
    RoundTrip,
}

/// The entries that were fetched from one source.
#[derive(Default)]
struct Source {
    pgs: usize,
    page: ListPage,
    progress: Progress,
    refills: u32,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// The offset of the first entry in the source's page that was not merged.
    offset: usize,
    fetched: usize,
    merged: usize,
}

impl Source {
    fn add(&mut self, fetched: ListPage) {
        self.progress.fetched += fetched.len();
        self.page.append(fetched);
    }

    fn drop_merged(&mut self) {
        let mut rest = ListPage::with_capacity(self.page.bytes() - self.progress.offset);
        self.page.entries_from(self.progress.offset).for_each(|entry| rest.push(entry));
        self.page = rest;
        self.progress.offset = 0;
    }
}

/// The state of a merge. It does no I/O.
struct PageMerger<'q> {
    query: &'q ListQuery,
    cost: FetchCost,
    pgs: usize,
    sources: Vec<Source>,
    page: ListPage,
}

/// Merges one page from several sources. `pg_counts` has the number of PGs of each source, and
/// `fetch` answers a query from the source with the given index.
///
/// # Errors
/// The first error of `fetch`.
pub async fn merge<F: Future<Output = Result<ListPage, EngineError>>>(
    query: &ListQuery,
    pg_counts: Vec<usize>,
    cost: FetchCost,
    fetch: impl Fn(usize, ListQuery) -> F,
) -> Result<ListPage, EngineError> {
    if pg_counts.len() == 1 {
        return Box::pin(fetch(0, query.clone())).await;
    }
    let mut merger = PageMerger {
        query,
        cost,
        pgs: pg_counts.iter().sum(),
        sources: pg_counts.into_iter().map(|pgs| Source { pgs, ..Source::default() }).collect(),
        page: ListPage::default(),
    };
    let mut batches = merger.first_batches();
    let mut entries_in_turn = 0;
    let mut first_pause = None;
    loop {
        let indexes = Vec::from_iter(batches.iter().map(|(index, _)| *index));
        let pages = join_all(batches.into_iter().map(|(index, batch)| fetch(index, batch))).await;
        for (index, page) in indexes.into_iter().zip(pages) {
            let mut page = page?;
            first_pause = first_pause.into_iter().chain(page.paused_at.take()).min();
            if page.is_truncated && page.entry_at(0).and(page.last()).is_none() {
                return Err(EngineError::UnreadableRow);
            }
            entries_in_turn += page.len();
            merger.sources[index].add(page);
        }
        if merger.advance() {
            if let Some(marker) = first_pause {
                merger.page.pause_at(marker);
            }
            return Ok(merger.page);
        }
        batches = merger.next_batches();
        if entries_in_turn >= ENTRIES_PER_TURN {
            entries_in_turn = 0;
            yield_now().await;
        }
    }
}

impl PageMerger<'_> {
    /// Adds a margin to the number of entries that a source is expected to contribute. Keys are
    /// hashed, so that number has a binomial distribution.
    fn with_margin(&self, source: &Source, mean: usize) -> usize {
        let variance = mean.saturating_mul(self.pgs - source.pgs) / self.pgs;
        let deviations: usize = match self.cost {
            FetchCost::Seek => 1,
            FetchCost::RoundTrip => 3,
        };
        mean.saturating_add(variance.saturating_mul(deviations.pow(2)).isqrt() + 2)
    }

    fn first_batches(&self) -> Vec<(usize, ListQuery)> {
        let query = self.query;
        let batch = |source: &Source| {
            let mean = query.entries_max.saturating_mul(source.pgs).div_ceil(self.pgs);
            ListQuery {
                entries_max: self.with_margin(source, mean).min(query.entries_max),
                bytes_max: query.bytes_max / self.pgs * source.pgs,
                ..query.clone()
            }
        };
        self.sources.iter().map(batch).enumerate().collect()
    }

    /// Continues the sources that have at most half of what they would contribute to the rest of
    /// the page at their rate so far. The page is neither empty nor full.
    fn next_batches(&mut self) -> Vec<(usize, ListQuery)> {
        let query = self.query;
        let fitting = (query.bytes_max - self.page.bytes()).div_ceil(self.page.bytes() / self.page.len());
        let missing = fitting.min(query.entries_max - self.page.len());
        let mut batches = Vec::new();
        for (index, source) in self.sources.iter().enumerate() {
            let Progress { offset, fetched, merged } = source.progress;
            // The rate of a few entries says little about many.
            let expected = (merged.saturating_mul(missing) / self.page.len()).min(4 * merged);
            let unmerged_bytes = source.page.bytes() - offset;
            let is_low = fetched.saturating_sub(merged) <= expected / 2
                && unmerged_bytes <= query.bytes_max / self.pgs * source.pgs / 2;
            if source.page.is_truncated && (is_low || source.page.entry_at(offset).is_none()) {
                // Doubling bounds the rounds if the rate rises, as at a key with many versions.
                let doubled = 4 << source.refills.min(16);
                let entries_max = self.with_margin(source, expected).max(doubled).min(missing);
                let after = source.page.next_marker();
                batches.push((index, ListQuery { after, entries_max, ..query.clone() }));
            }
        }
        batches.iter().for_each(|(index, _)| self.sources[*index].drop_merged());
        // Each source may fill its own share of the memory, or divide what the others leave unused.
        let held: usize = self.sources.iter().map(|source| source.page.bytes()).sum();
        let spare = query.bytes_max.saturating_sub(held) / batches.len();
        for (index, batch) in &mut batches {
            let source = &mut self.sources[*index];
            source.refills += 1;
            let share = query.bytes_max / self.pgs * source.pgs;
            batch.bytes_max = share.saturating_sub(source.page.bytes()).max(spare);
        }
        batches
    }

    /// Merges until a truncated source runs out. Returns true if the page is complete instead.
    fn advance(&mut self) -> bool {
        if self.page.is_empty() {
            self.page = ListPage::with_capacity(self.sources.iter().map(|it| it.page.bytes()).sum());
        }
        let shared = self.shared_key_bytes();
        let mut inputs = Vec::from_iter(self.sources.iter_mut().map(|it| (&it.page, &mut it.progress)));
        let heads = inputs.iter().map(|(page, progress)| page.entry_at(progress.offset));
        let mut tree = TournamentTree::new(heads.collect(), shared);
        let mut previous = None;
        while let Some((Candidate { abbreviation, source }, entry)) = tree.winner() {
            let input = inputs[source].0;
            let progress = &mut *inputs[source].1;
            let is_duplicate = previous.replace(abbreviation).is_none_or(|it| it == abbreviation)
                && self.page.last().is_some_and(|last| last.position() == entry.position());
            if !is_duplicate {
                if self.query.is_filled_by(&self.page) {
                    self.page.is_truncated = true;
                    return true;
                }
                self.page.push(entry);
            }
            progress.offset += entry.bytes();
            progress.merged += 1;
            let next = input.entry_at(progress.offset);
            if next.is_none() && input.is_truncated {
                self.page.is_truncated = self.query.is_filled_by(&self.page);
                return self.page.is_truncated;
            }
            tree.replace(source, next);
        }
        true
    }

    /// Returns the length of the prefix that the keys of all unmerged entries share.
    fn shared_key_bytes(&self) -> usize {
        let ends = self.sources.iter().filter_map(|source| {
            Some([source.page.entry_at(source.progress.offset)?.key, source.page.last()?.key])
        });
        let shared = ends.flatten().reduce(|shared, key| match key.starts_with(shared) {
            true => shared,
            false => &shared[..shared.iter().zip(key).take_while(|(a, b)| a == b).count()],
        });
        shared.map_or(0, <[u8]>::len)
    }
}
