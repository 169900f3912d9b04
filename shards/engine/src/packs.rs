//! Moves small bodies into a pack, on the primary. See docs/internals/packing.md.
//!
//! Invariant: one record makes the fragments of a pack current, and gives the rows their new
//! bodies. Exactly the members that a row has taken begin as live. There is no await between
//! checking the rows and sequencing that record.

use stria_base::PgId;
use stria_env::Env;
use stria_store::{Change, NewBody, RowView};

use crate::{
    calls::{CommitPack, PackedRow},
    engine::Engine,
    error::EngineError,
    keys,
    layout::PackUsage,
    layouts::{SealedBody, decode_layout},
};

/// No further row joins a record that has this many bytes of keys and metadata.
const RECORD_BYTES_MAX: usize = 512 << 10;

impl<E: Env> Engine<E> {
    pub(crate) async fn commit_pack(&self, call: CommitPack) -> Result<Vec<u16>, EngineError> {
        // Boxed, so that the future of every other call does not grow.
        Box::pin(self.swap_members(call)).await
    }

    async fn swap_members(&self, call: CommitPack) -> Result<Vec<u16>, EngineError> {
        let CommitPack { pg, bucket, pack, rows } = call;
        let _in_flight = self.begin_body_swap(bucket)?;
        let _layout_held = self.hold_layout_of(pg, &pack).await?;
        let _held = self.0.store.resolve(pg, &Vec::from_iter(rows.iter().map(|it| &it.row))).await?;
        let NewBody::Coded { body: pack, sealed: Some(sealed) } = pack else {
            return Err(EngineError::LayoutChanged);
        };
        // A skipped body may have been deleted at any time since the pack was begun.
        let layout = self.0.store.newest(pg, &keys::layout(pack.id), |row, _| decode_layout(row))?;
        let opened_ms = layout.and_then(|layout| layout.pending).ok_or(EngineError::LayoutChanged)?.opened_ms;
        let (mut changes, mut usage, mut record_bytes) = (Vec::new(), PackUsage::default(), 0);
        for packed in rows {
            let member = packed.body.member.filter(|member| member.pack == pack.id);
            let number = member.expect("the rows get members of this pack").number;
            let bytes = packed.body.bytes as u32;
            assert!(!usage.contains(number), "each member has a number of its own");
            usage.insert(number, bytes);
            match self.swappable_metadata(pg, &packed).filter(|_| record_bytes < RECORD_BYTES_MAX) {
                Some(meta) => {
                    record_bytes += packed.row.len() + meta.len();
                    let body = NewBody::Coded { body: Box::new(packed.body), sealed: None };
                    changes.push(Change::Put { key: packed.row, meta, body });
                }
                None => usage.remove(number, bytes, opened_ms),
            }
        }
        if usage.is_empty() {
            return Err(EngineError::LayoutChanged);
        }
        let mut body = SealedBody::new(&pack, sealed);
        body.pack = Some(usage);
        self.commit_with_sealed_body(pg, changes, body)?.wait().await?;
        Ok(usage.members().collect())
    }

    /// Returns the metadata of a row that still has the expected body, and no change under way.
    fn swappable_metadata(&self, pg: PgId, packed: &PackedRow) -> Option<Box<[u8]>> {
        let bucket = keys::bucket_of(&packed.row)?;
        let of_version = keys::version_of(bucket, &packed.row).map(|(key, _)| keys::object(bucket, &key));
        // Changes of tags and versions copy the body's description while they hold this lock.
        if self.0.key_locks.is_locked(of_version.as_ref().unwrap_or(&packed.row)) {
            return None;
        }
        let has_expected_body = |row: &RowView<'_>| row.body().id() == Some(packed.expected);
        self.0.store.newest(pg, &packed.row, |row, pending| {
            Some(row.filter(|_| pending.is_none()).filter(has_expected_body)?.meta.into())
        })
    }
}
