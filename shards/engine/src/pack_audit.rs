//! Compares the bitmaps of a PG's packs with the rows that name their members.
//!
//! Exactly the members that have an object, version or retired row must be live. `stria fsck` and a
//! daily scan check that. A mismatch is only reported, because neither side is known to be right.

use std::{collections::BTreeMap, ops::ControlFlow};

use stria_base::{DataId, PgId};
use stria_env::Env;
use stria_store::{RetiredMember, RowView};

use crate::{
    engine::Engine,
    error::EngineError,
    keys::{self, RowKind},
    layout::{Layout, PackUsage},
};

/// An inconsistency of one pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PackMismatch {
    /// Reads of its members fail.
    #[error("rows reference it, but it has no layout")]
    MissingLayout,
    /// Reads of the member with this number fail.
    #[error("a row references its member {0}, which is marked as deleted")]
    DeadMember(u16),
    /// The member with this number keeps the pack from being removed.
    #[error("its member {0} is marked as live, but has no row")]
    LeakedMember(u16),
}

/// The state of one pack according to the rows.
#[derive(Default)]
struct AuditedPack {
    /// The members that object and version rows reference.
    referenced: PackUsage,
    /// The key of one of those rows.
    row: Option<Box<[u8]>>,
    retired: PackUsage,
    /// The bitmap of the layout row.
    live: Option<PackUsage>,
}

impl AuditedPack {
    fn mismatch(&self) -> Option<PackMismatch> {
        let Some(live) = &self.live else { return self.row.as_ref().map(|_| PackMismatch::MissingLayout) };
        let has_row = |number: &u16| self.referenced.contains(*number) || self.retired.contains(*number);
        let dead = self.referenced.members().find(|number| !live.contains(*number));
        let leaked = || live.members().find(|number| !has_row(number));
        dead.map(PackMismatch::DeadMember).or_else(|| leaked().map(PackMismatch::LeakedMember))
    }
}

/// The packs of one PG, as its rows describe them. It takes about 400 bytes per pack.
#[derive(Default)]
pub struct PackAudit(BTreeMap<DataId, AuditedPack>);

impl PackAudit {
    /// Takes the next row of the PG.
    pub fn add(&mut self, key: &[u8], row: RowView<'_>) {
        if let Some(member) = RetiredMember::of_row(row) {
            let pack = self.0.entry(member.pack).or_default();
            pack.referenced.insert(member.number, member.bytes);
            pack.row.get_or_insert_with(|| key.into());
        } else if let Some(id) = keys::reserved_id(RowKind::Layout, key) {
            if let Some(live) = Layout::decode(row.meta).and_then(|layout| layout.pack) {
                self.0.entry(id).or_default().live = Some(live);
            }
        } else if keys::reserved_id(RowKind::Retired, key).is_some()
            && let Some(member) = RetiredMember::decode(row.meta)
        {
            self.0.entry(member.pack).or_default().retired.insert(member.number, member.bytes);
        }
    }

    /// Returns the first mismatch of each pack, after all rows have been added.
    pub fn mismatches(&self) -> impl Iterator<Item = (DataId, PackMismatch)> + '_ {
        self.0.iter().filter_map(|(id, pack)| Some((*id, pack.mismatch()?)))
    }
}

impl<E: Env> Engine<E> {
    /// Scans a PG, which may be serving requests, and returns its inconsistent packs. Those that
    /// change during the scan are left to the next one.
    ///
    /// # Errors
    /// If a run cannot be read.
    pub async fn audit_packs(&self, pg: PgId) -> Result<Vec<(DataId, PackMismatch)>, EngineError> {
        let (store, mut audit) = (&self.0.store, PackAudit::default());
        let start_seq = store.published_seq(pg);
        let scan = store.scan_in_slices(pg, &[], |key, row| {
            audit.add(key, row);
            ControlFlow::Continue(())
        });
        scan.await?;
        let mut confirmed = Vec::new();
        for (id, mismatch) in audit.mismatches() {
            // The scan may have seen a row before its deletion, and the layout after that.
            let witness = match (mismatch, &audit.0[&id].row) {
                (PackMismatch::MissingLayout, Some(row)) => row.clone(),
                _ => keys::layout(id),
            };
            let _held = store.resolve(pg, &[&witness]).await?;
            if self.is_older_than(pg, &witness, start_seq) == Some(true) {
                confirmed.push((id, mismatch));
            }
        }
        Ok(confirmed)
    }
}
