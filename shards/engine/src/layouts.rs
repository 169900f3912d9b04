//! Changes of layout rows on the primary. The protocol is described in docs/internals/erasure.md.
//!
//! Invariant: there is no await between checking a layout, asking the [`LayoutObserver`] and
//! sequencing the change. A scan that waits for the PG's earlier records therefore sees every
//! layout that was accepted under an older cluster map.

use std::rc::{Rc, Weak};

use stria_base::{DataId, PgId};
use stria_env::Env;
use stria_store::{Change, CodedBody, Commit, NewBody, Resolved, RowView, SpaceLevel, retired_key};

use crate::{
    calls::{CancelLayout, CommitLayout, GetLayout, LayoutLocator, OpenLayout, ReplaceBody},
    engine::Engine,
    error::EngineError,
    key_lock::{KeyLock, Requester},
    keys,
    layout::{Fragment, FragmentSet, Layout, PackUsage, PendingSet},
};

/// Connects the layouts of one shard with the cluster, of which the engine knows nothing.
pub trait LayoutObserver {
    /// Whether new fragments may be placed on `drive`.
    fn accepts_fragments(&self, drive: u16) -> bool;
    /// Whether the process that writes `pending` is still running. The primary cancels the writes
    /// of a dead process, and must refuse a delayed `OpenLayout` that arrives after that.
    fn is_writer_alive(&self, pending: &PendingSet) -> bool;
    /// Whether a fragment that has just become durable on `drive` counts.
    fn keeps_fragments(&self, drive: u16) -> bool;
    /// Whether the fragments of `set` are enough to acknowledge the write of a new body.
    fn is_write_quorum(&self, set: &FragmentSet) -> bool;
    /// The layout of a new body has been sequenced.
    fn on_new_layout(&self, pg: PgId, layout: &Layout);
    /// A change has removed `fragments` from a layout.
    fn on_released(&self, fragments: Vec<Fragment>);
    /// The layout of the retired `body` has been removed, with all its fragments.
    fn on_layout_reaped(&self, pg: PgId, body: DataId, layout: &Layout);
    /// Members of a pack with `bytes` in all have been reaped.
    fn on_members_reaped(&self, pg: PgId, bytes: u64);
}

/// Decodes a layout row.
///
/// # Errors
/// `UnreadableRow` if a newer release wrote it.
pub fn decode_layout(row: Option<RowView<'_>>) -> Result<Option<Layout>, EngineError> {
    row.map(|row| Layout::decode(row.meta).ok_or(EngineError::UnreadableRow)).transpose()
}

/// A new coded body whose fragments have been sealed.
pub(crate) struct SealedBody {
    id: DataId,
    bytes: u64,
    checksum: u32,
    /// Bit `i` is set if fragment `i` is durable.
    sealed: u32,
    pub(crate) pack: Option<PackUsage>,
}

impl SealedBody {
    pub(crate) fn new(body: &CodedBody, sealed: u32) -> Self {
        Self { id: body.id, bytes: body.bytes, checksum: body.checksum(), sealed, pack: None }
    }
}

pub(crate) fn layout_change(body: DataId, layout: Option<&Layout>) -> Change {
    let key = keys::layout(body);
    match layout {
        Some(layout) => Change::Put { key, meta: layout.encode(), body: NewBody::None },
        None => Change::Delete { key },
    }
}

impl<E: Env> Engine<E> {
    /// Enables erasure-coded bodies on this shard.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn set_layout_observer(&self, observer: Weak<dyn LayoutObserver>) {
        assert!(self.0.layout_observer.set(observer).is_ok(), "a shard joins one cluster");
    }

    pub(crate) fn layout_observer(&self) -> Result<Rc<dyn LayoutObserver>, EngineError> {
        self.0.layout_observer.get().and_then(Weak::upgrade).ok_or(EngineError::LayoutChanged)
    }

    /// Holds the layout row of a body in memory, and returns its newest sequenced state.
    pub(crate) async fn hold_layout(
        &self,
        LayoutLocator { pg, body }: LayoutLocator,
    ) -> Result<(Resolved<E>, Option<Layout>), EngineError> {
        let key = keys::layout(body);
        let held = self.0.store.resolve(pg, &[&key]).await?;
        Ok((held, self.0.store.newest(pg, &key, |row, _| decode_layout(row))?))
    }

    /// Returns the newest sequenced state of a layout row.
    ///
    /// # Errors
    /// If the row cannot be read or decoded.
    pub async fn layout(&self, locator: LayoutLocator) -> Result<Option<Layout>, EngineError> {
        Ok(self.hold_layout(locator).await?.1)
    }

    /// Holds the layout row that [`Engine::commit_with_layout`] needs if `body` is coded.
    pub(crate) async fn hold_layout_of(
        &self,
        pg: PgId,
        body: &NewBody,
    ) -> Result<Option<Resolved<E>>, EngineError> {
        let NewBody::Coded { body, .. } = body else { return Ok(None) };
        // Boxed, so that this path does not enlarge the future for small objects.
        Ok(Some(Box::pin(self.hold_layout(LayoutLocator { pg, body: body.id })).await?.0))
    }

    /// Sequences `changes`. If one of them is the first to reference a coded body, the same record
    /// makes that body's sealed fragments current.
    pub(crate) fn commit_with_layout(&self, pg: PgId, changes: Vec<Change>) -> Result<Commit, EngineError> {
        let new_body = changes.iter().find_map(|change| match change {
            Change::Put { body: NewBody::Coded { body, sealed: Some(sealed) }, .. } => {
                Some(SealedBody::new(body, *sealed))
            }
            _ => None,
        });
        match new_body {
            Some(body) => self.commit_with_sealed_body(pg, changes, body),
            None => Ok(self.0.store.commit(pg, changes)?),
        }
    }

    /// Sequences `changes`, and makes the sealed fragments of `body` current in the same record.
    /// The caller holds its layout row.
    pub(crate) fn commit_with_sealed_body(
        &self,
        pg: PgId,
        mut changes: Vec<Change>,
        body: SealedBody,
    ) -> Result<Commit, EngineError> {
        let observer = self.layout_observer()?;
        let layout = self.0.store.newest(pg, &keys::layout(body.id), |row, _| decode_layout(row))?;
        let Some(Layout { bucket, bytes, current: None, pending: Some(pending), .. }) = layout else {
            return Err(EngineError::LayoutChanged);
        };
        let current = usable_fragments(&*observer, &pending.set, body.sealed);
        if bytes != body.bytes || !observer.is_write_quorum(&current) {
            return Err(EngineError::TooFewFragments);
        }
        let SealedBody { checksum, pack, .. } = body;
        let layout = Layout { bucket, bytes, checksum, current: Some(current), pending: None, pack };
        changes.push(layout_change(body.id, Some(&layout)));
        let commit = self.0.store.commit(pg, changes)?;
        observer.on_new_layout(pg, &layout);
        let is_unused = |fragment: &Fragment| !layout.fragments().any(|used| used == *fragment);
        observer.on_released(pending.set.fragments().filter(is_unused).collect());
        Ok(commit)
    }

    pub(crate) async fn get_layout(
        &self,
        GetLayout(locator): GetLayout,
    ) -> Result<Option<FragmentSet>, EngineError> {
        Ok(self.layout(locator).await?.and_then(|layout| layout.current))
    }

    pub(crate) async fn open_layout(&self, call: OpenLayout) -> Result<(), EngineError> {
        let OpenLayout { locator, bucket, bytes, expected, pending, space } = call;
        let (observer, retired) = (self.layout_observer()?, retired_key(locator.body));
        let _retired_held = self.0.store.resolve(locator.pg, &[&retired]).await?;
        let (_held, old) = self.hold_layout(locator).await?;
        let is_expected = match (&old, &expected) {
            // The compaction of packs frees rows, so a full index must not prevent it.
            (None, None) if space == SpaceLevel::Packs => pending.set.is_valid(),
            (None, None) => self.admit_row(bucket).map(|()| pending.set.is_valid())?,
            (Some(Layout { current: Some(current), .. }), Some(expected)) => {
                current == expected && is_valid_replacement(current, &pending.set)
            }
            _ => false,
        };
        let is_retired = self.0.store.newest(locator.pg, &retired, |row, _| row.is_some());
        let is_accepted = pending.set.fragments().all(|fragment| observer.accepts_fragments(fragment.drive));
        if !is_expected || is_retired || !is_accepted || !observer.is_writer_alive(&pending) {
            return Err(EngineError::LayoutChanged);
        }
        let checksum = old.as_ref().map_or(0, |old| old.checksum);
        let pack = old.as_ref().and_then(|old| old.pack);
        let new = Layout { bucket, bytes, checksum, current: expected, pending: Some(pending), pack };
        self.change_layout(locator, old, Some(new)).await
    }

    pub(crate) async fn commit_layout(&self, call: CommitLayout) -> Result<(), EngineError> {
        let (_held, old) = self.hold_layout(call.locator).await?;
        let Some(layout @ Layout { current: Some(current), pending: Some(pending), .. }) = &old else {
            return Err(EngineError::LayoutChanged);
        };
        if pending.set != call.pending {
            return Err(EngineError::LayoutChanged);
        }
        let current =
            current.replaced_by(&usable_fragments(&*self.layout_observer()?, &pending.set, call.sealed));
        let new = Layout { current: Some(current), pending: None, ..*layout };
        self.change_layout(call.locator, old, Some(new)).await
    }

    pub(crate) async fn cancel_layout(&self, call: CancelLayout) -> Result<bool, EngineError> {
        let (_held, old) = self.hold_layout(call.locator).await?;
        let Some(layout @ Layout { current, pending: Some(pending), .. }) = &old else { return Ok(false) };
        if !call.pending.map_or(current.is_none(), |expected| expected == pending.set) {
            return Ok(false);
        }
        let new = current.clone().map(|current| Layout { current: Some(current), pending: None, ..*layout });
        self.change_layout(call.locator, old, new).await.map(|()| true)
    }

    /// Replaces a layout row that the caller holds, and reports the fragments that have left it.
    async fn change_layout(
        &self,
        LayoutLocator { pg, body }: LayoutLocator,
        old: Option<Layout>,
        new: Option<Layout>,
    ) -> Result<(), EngineError> {
        let observer = self.layout_observer()?;
        let has_current = |layout: &Option<Layout>| layout.as_ref().is_some_and(|it| it.current.is_some());
        assert!(has_current(&new) || !has_current(&old), "only a retired body loses its current fragments");
        self.0.store.commit(pg, vec![layout_change(body, new.as_ref())])?.wait().await?;
        let is_released =
            |fragment: &Fragment| !new.iter().flat_map(Layout::fragments).any(|kept| kept == *fragment);
        observer.on_released(old.iter().flat_map(Layout::fragments).filter(is_released).collect());
        Ok(())
    }

    pub(crate) async fn replace_body(&self, call: ReplaceBody) -> Result<(), EngineError> {
        let extents = call.body.extents().to_vec();
        let replaced = self.replace_body_of_row(call).await;
        self.0.store.release_if_rejected(&replaced, extents);
        replaced
    }

    async fn replace_body_of_row(&self, call: ReplaceBody) -> Result<(), EngineError> {
        let ReplaceBody { locator, row: key, expected, body } = call;
        let _in_flight = self.begin_write(&locator)?;
        let _layout_held = self.hold_layout_of(locator.pg, &body).await?;
        let _held = self.0.store.resolve(locator.pg, &[&key]).await?;
        let has_expected_body = |row: &RowView<'_>| row.body().id() == Some(expected);
        let replace = async |lock: &KeyLock| {
            let meta = self
                .0
                .store
                .newest(locator.pg, &key, |row, _| Some(row.filter(has_expected_body)?.meta.into()));
            let put = Change::Put { key, meta: meta.ok_or(EngineError::LayoutChanged)?, body };
            let commit = self.commit_with_layout(locator.pg, vec![put])?;
            lock.release_during(commit.wait()).await?;
            Ok(())
        };
        // Changes of tags and versions copy the body's description while they hold this lock.
        self.change_key(&locator, Requester::Background, replace).await
    }
}

/// Returns the fragments of `pending` that were sealed on drives that are still in the cluster.
fn usable_fragments(observer: &dyn LayoutObserver, pending: &FragmentSet, sealed: u32) -> FragmentSet {
    let mut set = pending.masked(sealed);
    set.slots
        .iter_mut()
        .for_each(|slot| *slot = slot.filter(|fragment| observer.keeps_fragments(fragment.drive)));
    set
}

/// Whether no drive ends up with two slots, whichever of the `replacements` are committed.
fn is_valid_replacement(current: &FragmentSet, replacements: &FragmentSet) -> bool {
    let has_same_profile = (current.data, current.cell_log2, current.slots.len())
        == (replacements.data, replacements.cell_log2, replacements.slots.len());
    has_same_profile
        && replacements.is_valid()
        && (0..current.slots.len())
            .all(|index| current.replaced_by(&replacements.masked(1 << index)).is_valid())
}
