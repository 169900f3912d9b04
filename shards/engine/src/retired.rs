//! Removes retired rows, together with the layouts that nothing needs any more.
//!
//! Invariant: a layout is removed only on the evidence of committed retired rows, and while no
//! reader has pinned their bodies. A pack needs one such row for each of its members. A missing
//! row therefore leaks space, but never frees a body that is in use.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ops::ControlFlow,
};

use stria_base::{DataId, PgId};
use stria_env::{Env, TimeSlice};
use stria_store::{Change, NewBody, RetiredMember, RowView, retired_key};

use crate::{
    calls::ReapLayouts,
    engine::Engine,
    error::EngineError,
    keys::{self, RowKind},
    large_bodies::ROWS_PER_PAGE,
    layout::{Layout, PackUsage},
    layouts::{decode_layout, layout_change},
};

/// Decodes a retired row. Returns `None` if its body is no member of a pack.
///
/// # Errors
/// `UnreadableRow` if a newer release wrote it.
pub fn decode_retired(row: RowView<'_>) -> Result<Option<RetiredMember>, EngineError> {
    if row.meta.is_empty() {
        return Ok(None);
    }
    RetiredMember::decode(row.meta).ok_or(EngineError::UnreadableRow).map(Some)
}

/// The changes of one reaping record.
#[derive(Default)]
struct Reaping {
    retired_rows: Vec<Change>,
    /// The layouts that change, each with whether it is removed.
    layouts: BTreeMap<DataId, (Layout, bool)>,
    member_bytes: u64,
}

/// The coded bodies that the rows of a PG reference.
#[derive(Default)]
struct References {
    /// The ids of the bodies in object, version and part rows.
    bodies: BTreeSet<DataId>,
    /// The members of each pack that have such a row, or a retired row.
    packs: BTreeMap<DataId, PackUsage>,
    /// The members that have both.
    retired_in_use: Vec<DataId>,
}

impl References {
    fn add(&mut self, key: &[u8], row: RowView<'_>) {
        self.bodies.extend(row.coded_body_id());
        let mut member = RetiredMember::of_row(row);
        if let Some(id) = keys::reserved_id(RowKind::Retired, key) {
            member = RetiredMember::decode(row.meta);
            self.retired_in_use.extend(Some(id).filter(|id| member.is_some() && self.bodies.contains(id)));
        }
        if let Some(RetiredMember { pack, number, bytes }) = member {
            self.packs.entry(pack).or_default().insert(number, bytes);
        }
    }
}

impl<E: Env> Engine<E> {
    pub(crate) async fn reap_layouts(&self, call: ReapLayouts) -> Result<usize, EngineError> {
        let ReapLayouts { pg, bodies } = call;
        let (store, observer) = (&self.0.store, self.layout_observer()?);
        let _retired_held =
            store.resolve(pg, &Vec::from_iter(bodies.iter().copied().map(retired_key))).await?;
        let mut retired = Vec::new();
        for body in bodies {
            let member = store.newest(pg, &retired_key(body), |row, _| row.map(decode_retired));
            retired.extend(member.transpose()?.map(|member| (body, member)));
        }
        let layout_keys =
            retired.iter().map(|(body, member)| keys::layout(member.map_or(*body, |it| it.pack)));
        let _layouts_held = store.resolve(pg, &Vec::from_iter(layout_keys)).await?;
        // No wait may separate these checks from the commit.
        let mut reaping = Reaping::default();
        for (body, member) in retired {
            self.reap_body(pg, body, member, &mut reaping)?;
        }
        let Reaping { retired_rows: mut changes, layouts, member_bytes } = reaping;
        let count = changes.len();
        changes.extend(
            layouts
                .iter()
                .map(|(id, (layout, is_removed))| layout_change(*id, (!is_removed).then_some(layout))),
        );
        if count > 0 {
            store.commit(pg, changes)?.wait().await?;
        }
        observer.on_members_reaped(pg, member_bytes);
        for (body, (layout, _)) in layouts.iter().filter(|(_, (_, is_removed))| *is_removed) {
            observer.on_layout_reaped(pg, *body, layout);
        }
        Ok(count)
    }

    /// Adds a body to `reaping` if its retired row is committed, and it has no reader.
    fn reap_body(
        &self,
        pg: PgId,
        body: DataId,
        member: Option<RetiredMember>,
        reaping: &mut Reaping,
    ) -> Result<(), EngineError> {
        let (store, key) = (&self.0.store, retired_key(body));
        let retired_at = store.newest(pg, &key, |row, pending| Some(row.filter(|_| pending.is_none())?.hlc));
        let Some(retired_at) = retired_at.filter(|_| !store.is_pinned(body)) else { return Ok(()) };
        reaping.retired_rows.push(Change::Delete { key });
        let (layout, is_removed) = match reaping.layouts.entry(member.map_or(body, |member| member.pack)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let layout = store.newest(pg, &keys::layout(*new.key()), |row, _| decode_layout(row))?;
                let Some(layout) = layout else { return Ok(()) };
                new.insert((layout, false))
            }
        };
        match (member, &mut layout.pack) {
            (None, _) => *is_removed = true,
            (Some(member), Some(usage)) if usage.contains(member.number) => {
                usage.remove(member.number, member.bytes, retired_at.wall_ms());
                reaping.member_bytes += u64::from(member.bytes);
                *is_removed |= usage.is_empty();
            }
            (Some(_), _) => {}
        }
        Ok(())
    }

    /// Makes the retired rows and the packs of a PG agree with its other rows: a body is retired
    /// exactly if no row references it. That may not hold after the PG was recovered from a replica
    /// in mid-backfill. Nothing may be reaped or packed meanwhile. It stops with `WrongShard` once
    /// `is_wanted` returns false.
    ///
    /// # Errors
    /// If a run cannot be read, or a change does not commit.
    pub async fn recompute_retired_rows(
        &self,
        pg: PgId,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), EngineError> {
        let (store, mut references) = (&self.0.store, References::default());
        let start_seq = store.published_seq(pg);
        // A body only ever moves to a row that the scan reaches later: from an object row to a
        // version row, from either to a history row, and from any row to a retired row.
        let scan = store.scan_in_slices(pg, &[], |key, row| {
            references.add(key, row);
            ControlFlow::Continue(())
        });
        scan.await?;
        let commit = async |changes: Vec<Change>| {
            if !is_wanted() {
                return Err(EngineError::WrongShard);
            }
            if !changes.is_empty() {
                store.commit(pg, changes)?.wait().await?;
            }
            Ok(())
        };
        for members in references.retired_in_use.chunks(ROWS_PER_PAGE) {
            let mut rows = Vec::from_iter(members.iter().copied().map(retired_key));
            let _held = store.resolve(pg, &rows).await?;
            rows.retain(|key| self.is_older_than(pg, key, start_seq) == Some(true));
            commit(rows.into_iter().map(|key| Change::Delete { key }).collect()).await?;
        }
        let mut after = None;
        let mut slice = TimeSlice::start(store.env());
        loop {
            slice.step(store.env()).await;
            let page = self.reserved_rows(pg, RowKind::Layout, after, |_| ()).await?;
            let Some((last, ())) = page.last() else { return Ok(()) };
            after = Some(*last);
            let rows: Vec<_> =
                page.iter().flat_map(|(id, ())| [keys::layout(*id), retired_key(*id)]).collect();
            let _held = store.resolve(pg, &rows).await?;
            let corrections =
                page.iter().flat_map(|(id, ())| self.corrections(pg, *id, &references, start_seq));
            commit(corrections.collect()).await?;
        }
    }

    /// Whether a row that the caller holds is unchanged since the record `seq`; `None` without it.
    pub(crate) fn is_older_than(&self, pg: PgId, key: &[u8], seq: u64) -> Option<bool> {
        self.0.store.newest(pg, key, |row, _| row.map(|row| row.seq <= seq))
    }

    /// Returns the changes that make the layout `id` and its retired row agree with `references`.
    /// Rows that were written after `start_seq` may be unknown to those, and lose nothing.
    fn corrections(&self, pg: PgId, id: DataId, references: &References, start_seq: u64) -> Vec<Change> {
        let (key, mut changes) = (retired_key(id), Vec::new());
        let layout = self.0.store.newest(pg, &keys::layout(id), |row, _| Layout::decode(row?.meta));
        let is_old_layout = self.is_older_than(pg, &keys::layout(id), start_seq) == Some(true);
        let is_complete = layout.as_ref().is_some_and(|layout| layout.current.is_some());
        let found = references.packs.get(&id);
        match (found.is_some() || references.bodies.contains(&id), self.is_older_than(pg, &key, start_seq)) {
            (true, Some(true)) => changes.push(Change::Delete { key }),
            (false, None) if is_complete && is_old_layout => {
                changes.push(Change::Put { key, meta: Box::default(), body: NewBody::None });
            }
            _ => {}
        }
        // A pack gains no members after its commit, so the scan has seen all of them.
        if let (Some(layout @ Layout { pack: Some(usage), .. }), Some(found)) = (&layout, found)
            && !usage.members().eq(found.members())
        {
            let pack = Some(usage.corrected_to(found, self.0.store.wall_ms()));
            changes.push(layout_change(id, Some(&Layout { pack, ..layout.clone() })));
        }
        changes
    }
}
