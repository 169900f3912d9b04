//! Divides the keys of a backfill into pages, and finds the local rows of a page.

use std::{
    collections::{BTreeMap, BTreeSet, btree_set},
    ops::{Bound, ControlFlow},
};

use stria_base::PgId;
use stria_env::Env;
use stria_store::{Store, StoreError};

use super::row_fingerprint;
use crate::rpc::{KeyPage, KeySelection};

/// Number of keys that one request looks up. Each may take a read of the drive if the PG's index
/// is paged out.
pub(super) const LOOKUPS_PER_PAGE: usize = 256;

/// The keys of a catch-up.
struct ChangedKeyPages {
    /// The keys after the current page.
    remaining: btree_set::IntoIter<Box<[u8]>>,
    total: usize,
    page_keys: usize,
}

impl ChangedKeyPages {
    fn next_page(&mut self) -> KeySelection {
        KeySelection::Among(self.remaining.by_ref().take(self.page_keys).collect())
    }
}

/// The position of a backfill in the keys that it compares.
pub(super) struct KeyPager {
    /// The keys of the current page.
    selection: KeySelection,
    /// `None` in a full backfill.
    changed: Option<ChangedKeyPages>,
    has_ended: bool,
    /// The number of keys in the pages before the current one.
    listed: u64,
}

impl KeyPager {
    /// Starts at the first page of all keys.
    pub(super) fn all_keys() -> Self {
        Self { selection: KeySelection::After(None), changed: None, has_ended: false, listed: 0 }
    }

    /// Starts at the first page of `keys`. A page has at most `page_keys` of them.
    pub(super) fn changed_keys(keys: BTreeSet<Box<[u8]>>, page_keys: usize) -> Self {
        let page_keys = page_keys.min(LOOKUPS_PER_PAGE);
        let mut changed = ChangedKeyPages { total: keys.len(), remaining: keys.into_iter(), page_keys };
        Self { selection: changed.next_page(), changed: Some(changed), has_ended: false, listed: 0 }
    }

    pub(super) fn is_catch_up(&self) -> bool {
        self.changed.is_some()
    }

    /// Returns the keys of the current page, or `None` after the last one.
    pub(super) fn selection(&self) -> Option<&KeySelection> {
        (!self.has_ended).then_some(&self.selection)
    }

    /// Returns the number of keys in the pages before the current one.
    pub(super) fn listed(&self) -> u64 {
        self.listed
    }

    /// Returns the number of keys in all pages, given any of the source's pages.
    pub(super) fn total(&self, page: &KeyPage) -> u64 {
        self.changed.as_ref().map_or(page.pg_rows, |changed| changed.total as u64)
    }

    /// Whether a page that has yet to be listed would show a new change of `key`. A catch-up
    /// cannot rely on that, because its keys were chosen when it began.
    pub(super) fn will_list(&self, key: &[u8]) -> bool {
        match self.selection() {
            Some(KeySelection::After(after)) => after.as_deref().is_none_or(|after| key > after),
            Some(KeySelection::Among(_)) | None => false,
        }
    }

    /// Moves past the current page, for which the source has returned `page`.
    pub(super) fn advance(&mut self, page: &KeyPage) {
        self.listed += self.selection.examined_rows(page.keys.len());
        if let Some(changed) = &mut self.changed {
            self.has_ended = changed.remaining.len() == 0;
            self.selection = changed.next_page();
        } else {
            self.has_ended = !page.has_more;
            self.selection = KeySelection::After(page.keys.last().map(|(key, _)| key.clone()));
        }
    }
}

/// Returns those of `keys` that have a row, each with its fingerprint.
pub(super) async fn look_up_fingerprints<E: Env>(
    store: &Store<E>,
    pg: PgId,
    keys: &[Box<[u8]>],
) -> Result<Vec<(Box<[u8]>, u64)>, StoreError> {
    let _resident = store.resolve(pg, keys).await?;
    let fingerprint = |key: &[u8]| store.row(pg, key, |row| row.as_ref().map(row_fingerprint));
    Ok(keys.iter().filter_map(|key| Some((key.clone(), fingerprint(key)?))).collect())
}

/// Returns the fingerprints of the local rows among the keys that the source has examined for
/// `page`, its response to `selection`. The source lacks those of them that the page lacks.
pub(super) async fn local_fingerprints<E: Env>(
    store: &Store<E>,
    pg: PgId,
    selection: &KeySelection,
    page: &KeyPage,
) -> Result<BTreeMap<Box<[u8]>, u64>, StoreError> {
    let start = match selection {
        KeySelection::After(after) => after.as_deref().map_or(Bound::Unbounded, Bound::Excluded),
        KeySelection::Among(keys) => {
            return look_up_fingerprints(store, pg, keys).await.map(BTreeMap::from_iter);
        }
    };
    let range_end = page.keys.last().filter(|_| page.has_more).map(|(key, _)| key);
    let mut local = BTreeMap::new();
    let scan = store.scan_rows(pg, start, |key, row| {
        if range_end.is_some_and(|end| key > &end[..]) {
            return ControlFlow::Break(());
        }
        // Flipping a bit makes the row differ from the source's, so that it is copied again.
        local.insert(key.into(), row_fingerprint(&row) ^ u64::from(store.has_contested_body(pg, &row)));
        ControlFlow::Continue(())
    });
    scan.await?;
    Ok(local)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peering::EpochHistory;

    fn keys(letters: &str) -> Vec<Box<[u8]>> {
        letters.as_bytes().chunks(1).map(Box::from).collect()
    }

    fn page(letters: &str, has_more: bool) -> KeyPage {
        let keys = keys(letters).into_iter().map(|key| (key, 0)).collect();
        KeyPage { history: EpochHistory::default(), keys, has_more, pg_rows: 9, has_clients: false }
    }

    #[test]
    fn a_full_backfill_will_list_the_keys_after_its_last_page() {
        let mut pager = KeyPager::all_keys();
        pager.advance(&page("ab", true));
        assert_eq!([b"b", b"c"].map(|key| pager.will_list(key)), [false, true]);
        pager.advance(&page("c", false));
        assert_eq!((pager.selection(), pager.listed()), (None, 3));
        assert!(!pager.will_list(b"d"));
    }

    #[test]
    fn a_catch_up_pages_through_its_keys_whether_or_not_the_source_has_them() {
        let mut pager = KeyPager::changed_keys(keys("abc").into_iter().collect(), 2);
        assert_eq!(pager.selection(), Some(&KeySelection::Among(keys("ab"))));
        pager.advance(&page("", false));
        assert_eq!(pager.selection(), Some(&KeySelection::Among(keys("c"))));
        assert!(!pager.will_list(b"z"));
        pager.advance(&page("c", false));
        assert_eq!((pager.selection(), pager.listed(), pager.total(&page("", false))), (None, 3, 3));
    }
}
