//! The store's two contributions to erasure coding: local PGs and retired rows.
//!
//! **Local PGs** hold the fragments that this drive stores. They are numbered after the replicated
//! PGs and are never replicated, but otherwise they are ordinary PGs: replay, checkpoints,
//! compaction and scrubbing cover them. A local PG leaves no trace on disk until it is first
//! written.
//!
//! One flush makes a fragment and its row durable, so a power cut may leave the row without the
//! bytes. Such a *torn fragment* was never acknowledged, and is in the last frame of the log. The
//! next start verifies the fragments of that frame.
//!
//! A **retired row** says that no row references a coded body any more, so its fragments may be
//! deleted. [`Store::commit`] adds it to the record that removes the last reference. No overwrite,
//! deletion, expiration or purge can therefore leak fragments, even across a crash. The retired row
//! of a member of a pack names that pack.

use stria_base::{DataId, MIB, PgId};
use stria_env::Env;

use crate::{
    RowView,
    error::StoreError,
    row::{BodyRef, Change, ExtentBody, NewBody, PACK_MEMBERS_MAX},
    space::body::{BodyWriter, read_extents},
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

/// Whether a new pack causes changes like this: of a member, or of a row that belongs to no bucket,
/// such as a layout or a fragment.
pub(super) fn may_be_of_pack(change: &Change) -> bool {
    matches!(change, Change::Put { body: NewBody::Coded { body, .. }, .. } if body.member.is_some())
        || change.key().starts_with(&RETIRED_KEY_PREFIX[..8])
}

impl<E: Env> Store<E> {
    /// Makes a fragment and its row in the local PG `pg` durable, with one flush for both.
    ///
    /// # Errors
    /// `Full`, `Failed` or device errors. The fragment's space is then released.
    pub async fn commit_fragment(
        &self,
        pg: PgId,
        key: Box<[u8]>,
        meta: Box<[u8]>,
        writer: BodyWriter<E>,
    ) -> Result<(), StoreError> {
        assert!(self.is_local_pg(pg), "only the rows of local PGs flush their bodies");
        let (body, unused) = match writer.finish_except(Some(self.0.own_volumes[0].id)).await {
            Ok(finished) => finished,
            Err((error, extents)) => {
                self.release(extents);
                return Err(error);
            }
        };
        self.release(unused);
        let extents = body.extents.clone();
        let committed = async {
            let _held = self.resolve(pg, &[&key]).await?;
            let put = Change::Put { key, meta, body: NewBody::Extents(Box::new(body)) };
            self.commit(pg, vec![put])?.wait().await.map(drop)
        };
        let committed = committed.await;
        self.release_if_rejected(&committed, extents);
        committed
    }

    /// Deletes the fragments whose rows have survived a power cut without their bytes.
    ///
    /// # Errors
    /// `Full` or `Failed`, and the errors of [`Store::resolve`]. The call may be repeated.
    pub async fn discard_torn_fragments(&self) -> Result<(), StoreError> {
        let unproven = self.0.unproven_fragments.borrow().clone();
        for (pg, key) in unproven {
            let is_own = self.0.pgs.get(usize::from(pg.0)).is_some_and(Option::is_some);
            if !is_own {
                continue;
            }
            let _held = self.resolve(pg, &[&key]).await?;
            let body = self.row(pg, &key, |row| row.map(|row| row.body()));
            if let Some(BodyRef::Extents(body)) = body
                && self.fails_verification(&body).await
            {
                self.commit(pg, vec![Change::Delete { key }])?.wait().await?;
            }
        }
        self.0.unproven_fragments.take();
        Ok(())
    }

    /// Whether some block of `body` can be read, but has the wrong checksum.
    async fn fails_verification(&self, body: &ExtentBody) -> bool {
        let mut at = 0;
        while at < body.bytes {
            match self.retry_on_no_buffer(|| read_extents(&self.0.volumes, body, at, MIB)).await {
                Ok(read) => at += read.len() as u64,
                Err(error) => return matches!(error, StoreError::Corrupt { .. }),
            }
        }
        false
    }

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
        let retired_by = |old: &Change| {
            let (id, member) = coded_body_of(old)?;
            let keeps = |body: &NewBody| matches!(body, NewBody::Coded { body, .. } if body.id == id);
            let new = changes.iter().find(|change| matches!(change, Change::Put { body, .. } if keeps(body)));
            // A scan in key order would miss a body that moves to a row which it has passed.
            assert!(new.is_none_or(|new| new.key() >= old.key()), "a body moves to an earlier row");
            new.is_none().then_some((id, member))
        };
        let retired = Vec::from_iter(changes.iter().filter_map(retired_by));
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
