//! The store's two contributions to erasure coding: local PGs and retired rows.
//!
//! **Local PGs** hold the fragments that this drive stores. They are numbered after the replicated
//! PGs and are never replicated, but otherwise they are ordinary PGs: replay, checkpoints,
//! compaction and scrubbing cover them. A local PG leaves no trace on disk until it is first
//! written.
//!
//! A **retired row** says that no row references a coded body any more, so its fragments may be
//! deleted. [`Store::commit`] adds it to the record that removes the last reference. No overwrite,
//! deletion, expiration or purge can therefore leak fragments, even across a crash.

use stria_base::{DataId, PgId};
use stria_env::Env;

use crate::{
    row::{Change, NewBody},
    store::Store,
};

/// Largest number of local PGs of a store.
const LOCAL_PGS_MAX: u16 = 256;

/// The start of the key of every retired row. The body's id follows, big-endian.
pub const RETIRED_KEY_PREFIX: [u8; 9] = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 6];

/// Returns the number of PGs, including the local ones, of a store with `pg_count` replicated PGs.
pub(crate) fn total_pg_count(pg_count: u16) -> u16 {
    pg_count + pg_count.min(LOCAL_PGS_MAX)
}

/// Returns the local PG that holds the fragment `id` in a store with `pg_count` replicated PGs.
#[must_use]
pub fn local_pg_of(id: DataId, pg_count: u16) -> PgId {
    PgId(pg_count + (id.0 % u128::from(pg_count.min(LOCAL_PGS_MAX))) as u16)
}

/// Returns the key of the row that marks the coded body `id` as unreferenced.
#[must_use]
pub fn retired_key(id: DataId) -> Box<[u8]> {
    [&RETIRED_KEY_PREFIX[..], &id.0.to_be_bytes()].concat().into()
}

impl<E: Env> Store<E> {
    /// The number of PGs of the whole store that hold objects.
    #[must_use]
    pub fn pg_count(&self) -> u16 {
        self.0.config.pg_count
    }

    /// Whether `pg` is a local PG, which holds fragments and is not replicated.
    #[must_use]
    pub fn is_local_pg(&self, pg: PgId) -> bool {
        pg.0 >= self.0.config.pg_count
    }

    /// The PGs of this shard that hold objects: all except the local ones.
    pub fn object_pgs(&self) -> impl Iterator<Item = PgId> + '_ {
        self.pgs().take_while(|pg| !self.is_local_pg(*pg))
    }

    /// The local PGs of this shard that have ever been written.
    pub fn local_pgs(&self) -> impl Iterator<Item = PgId> + '_ {
        self.pgs().filter(|pg| self.is_local_pg(*pg))
    }

    /// Returns the local PG of the fragment `id`, or `None` if another shard owns it.
    #[must_use]
    pub fn own_local_pg_of(&self, id: DataId) -> Option<PgId> {
        let pg = local_pg_of(id, self.0.config.pg_count);
        self.0.pgs[usize::from(pg.0)].is_some().then_some(pg)
    }

    /// Whether some reader has pinned the body `id` with [`Store::pin`].
    #[must_use]
    pub fn is_pinned(&self, id: DataId) -> bool {
        self.0.pins.is_pinned(id)
    }

    /// Returns a pinned body in extents whose row was overwritten or deleted under the pin.
    #[must_use]
    pub fn retained_body(&self, id: DataId) -> Option<std::sync::Arc<crate::ExtentBody>> {
        self.0.pins.retained(id)
    }

    /// Adds a retired row for each coded body that `changes` remove from one row without putting it
    /// into another.
    pub(super) fn add_retired_rows(&self, pg: PgId, changes: &mut Vec<Change>) {
        let coded_body_of = |change: &Change| self.newest(pg, change.key(), |row, _| row?.coded_body_id());
        let is_kept = |id: &DataId| {
            let keeps = |body: &NewBody| matches!(body, NewBody::Coded { body, .. } if body.id == *id);
            changes.iter().any(|change| matches!(change, Change::Put { body, .. } if keeps(body)))
        };
        let retired: Vec<DataId> =
            changes.iter().filter_map(coded_body_of).filter(|id| !is_kept(id)).collect();
        for key in retired.into_iter().map(retired_key) {
            let mut state = self.pg(pg).borrow_mut();
            if state.known(&key).is_none() {
                // A body is retired only once, so the runs of a paged PG need not be read.
                state.pages.held.entry(key.clone()).or_default().row = Some(None);
            }
            changes.push(Change::Put { key, meta: Box::default(), body: NewBody::None });
        }
    }
}
