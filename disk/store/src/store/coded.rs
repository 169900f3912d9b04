//! The store's two contributions to erasure coding: local PGs and retired rows.
//!
//! **Local PGs** hold the fragments that this drive stores. They are numbered after the replicated
//! PGs and are never replicated, but otherwise they are ordinary PGs: replay, checkpoints,
//! compaction and scrubbing cover them. A local PG leaves no trace on disk until it is first
//! written.
//!
//! A **retired row** says that no row references a coded body any more, so its fragments may be
//! deleted. [`Store::commit`] adds it to the record that removes the last reference. No overwrite,
//! deletion, expiration or purge can therefore leak fragments, even across a crash. The retired row
//! of a member of a pack names that pack.

use stria_base::{DataId, PgId};
use stria_env::Env;

use crate::{
    RowView,
    row::{Change, NewBody, PACK_MEMBERS_MAX},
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

/// The metadata of the retired row of a member of a pack. Other retired rows have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetiredMember {
    /// The id of the pack.
    pub pack: DataId,
    /// The member's [number](crate::PackMember::number).
    pub number: u16,
    /// The member's length in bytes.
    pub bytes: u32,
}

impl RetiredMember {
    const FORMAT: u8 = 1;

    /// Returns what the retired row of the body of `row` would say, if that is a member.
    #[must_use]
    pub fn of_row(row: RowView<'_>) -> Option<Self> {
        let member = row.pack_member()?;
        Some(Self { pack: member.pack, number: member.number, bytes: row.body_bytes() as u32 })
    }

    /// Returns the metadata of the row.
    #[must_use]
    pub fn encode(&self) -> Box<[u8]> {
        let (pack, number) = (self.pack.0.to_le_bytes(), self.number.to_le_bytes());
        [&[Self::FORMAT][..], &pack, &number, &self.bytes.to_le_bytes()].concat().into()
    }

    /// Decodes the metadata of a row. Returns `None` if it is empty, malformed or from a newer
    /// release.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (pack, rest) = bytes.strip_prefix(&[Self::FORMAT])?.split_first_chunk()?;
        let (number, bytes) = rest.split_first_chunk()?;
        let member = Self {
            pack: DataId(u128::from_le_bytes(*pack)),
            number: u16::from_le_bytes(*number),
            bytes: u32::from_le_bytes(bytes.try_into().ok()?),
        };
        (usize::from(member.number) < PACK_MEMBERS_MAX).then_some(member)
    }
}

/// Whether `changes` remove retired rows. Such a record also rewrites the layouts of packs, but it
/// leads to free space, and is therefore admitted like a deletion.
pub(super) fn is_reaping(changes: &[Change]) -> bool {
    changes
        .iter()
        .any(|change| matches!(change, Change::Delete { key } if key.starts_with(&RETIRED_KEY_PREFIX)))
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
        let coded_body_of = |change: &Change| {
            self.newest(pg, change.key(), |row, _| Some((row?.coded_body_id()?, RetiredMember::of_row(row?))))
        };
        let is_kept = |id: &DataId| {
            let keeps = |body: &NewBody| matches!(body, NewBody::Coded { body, .. } if body.id == *id);
            changes.iter().any(|change| matches!(change, Change::Put { body, .. } if keeps(body)))
        };
        let retired = Vec::from_iter(changes.iter().filter_map(coded_body_of).filter(|(id, _)| !is_kept(id)));
        for (id, member) in retired {
            let key = retired_key(id);
            let mut state = self.pg(pg).borrow_mut();
            if state.known(&key).is_none() {
                // A body is retired only once, so the runs of a paged PG need not be read.
                state.pages.held.entry(key.clone()).or_default().row = Some(None);
            }
            let meta = member.map(|member| member.encode()).unwrap_or_default();
            changes.push(Change::Put { key, meta, body: NewBody::None });
        }
    }
}
