//! Writing one run: rows are copied out of the index in steps and written as blocks fill.
//!
//! Invariant: no borrow of a PG outlives a step of `ROWS_PER_STEP` rows, and no step writes. Runs
//! on the PG's owner shard, inside a checkpoint.

use std::ops::{Bound, ControlFlow};

use stria_base::{MIB, PgId};
use stria_env::{Durability, Env, yield_now};

use crate::{
    error::StoreError,
    index::{
        memory::MetaIndex,
        parity::ParityBuilder,
        pg::Pg,
        run::{Run, RunBuilder},
        view::{RunRowView, RunView},
    },
    row::Extent,
    space::io::wait_for_buf,
    store::{
        Store,
        cursor::{Cursor, CursorMode},
    },
};

/// This many rows are copied into a run before other tasks may run.
const ROWS_PER_STEP: usize = 256;
/// The finished blocks of a run are written when they have this many bytes.
const WRITE_BYTES: usize = MIB as usize;
/// Bytes of the buffer that runs are written through.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// The rows to write into a run.
#[derive(Clone, Copy)]
pub(crate) enum Rows {
    /// The run gets all rows of the PG, and tombstones that some log may still need.
    All,
    /// The run gets the rows whose changes were taken for this checkpoint, as they are when they
    /// are copied.
    Changed,
    /// The run gets changed rows, merged with the rows of older runs.
    Merged(CursorMode),
}

/// A newly written run and its block index.
pub(crate) struct Written {
    pub(crate) run: Run,
    pub(crate) view: RunView,
}

impl<E: Env> Store<E> {
    /// Writes a new run of a PG and adds its space to `extents`. Returns `None` when there is no
    /// row for the run.
    pub(crate) async fn write_run(
        &self,
        pg: PgId,
        rows: Rows,
        extents: &mut Vec<Extent>,
    ) -> Result<Option<Written>, StoreError> {
        let (id, uuid) = (self.0.env.random(), self.0.own_volumes[0].uuid);
        let mut builder = RunBuilder::new(uuid, pg, id);
        let mut run = Run { id, rows: 0, bytes: 0, index_bytes: 0, index_hash: 0, extents: Vec::new() };
        let mut cursor = match rows {
            Rows::Merged(mode) => Some(Cursor::new(self, pg, Bound::Unbounded, mode)),
            Rows::All | Rows::Changed => None,
        };
        let (mut last, mut timer): (Option<Box<[u8]>>, _) = (None, self.step_timer());
        let mut parity = self.0.replicator.get().map(|_| ParityBuilder::default());
        loop {
            let from = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let next = match (&mut cursor, rows) {
                (Some(cursor), _) => {
                    let mut copy = |key: &[u8], found: RunRowView<'_>| {
                        builder.push(key, found.seq, found.hlc, found.row);
                        ControlFlow::Continue(())
                    };
                    // The cursor tracks its own position, so the empty key only signals that more
                    // rows follow.
                    cursor.next(ROWS_PER_STEP, &mut copy).await?.then(Box::default)
                }
                (None, Rows::All) => copy_all(&self.pg(pg).borrow(), from, &mut builder),
                (None, _) => copy_changed(&self.pg(pg).borrow(), from, &mut builder),
            };
            if builder.block_bytes() >= WRITE_BYTES {
                let blocks = builder.take_blocks();
                run.bytes += blocks.len() as u64;
                parity.iter_mut().for_each(|parity| parity.add(&blocks));
                join(&mut run.extents, self.write_extents(&blocks, false, extents).await?);
                self.throttle_maintenance(&mut timer).await;
            }
            let Some(next) = next else { break };
            last = Some(next);
            yield_now().await;
        }
        run.rows = builder.rows();
        if cursor.is_none() {
            self.count_visits(run.rows);
        }
        if run.rows == 0 {
            return Ok(None);
        }
        let (mut rest, index_bytes, index_hash) = builder.finish();
        let index = rest.len() - index_bytes as usize..rest.len();
        run.bytes += rest.len() as u64;
        if let Some(mut parity) = parity {
            parity.add(&rest);
            rest.extend(parity.finish());
        }
        join(&mut run.extents, self.write_extents(&rest, false, extents).await?);
        let run = Run { index_bytes, index_hash, ..run };
        let view = RunView::parse(uuid, pg, &run, &rest[index]);
        Ok(Some(Written { view: view.expect("the index of a run was just built"), run }))
    }

    /// Allocates space for `bytes` and writes them. The space is added to `extents` before the
    /// write, so that the caller can free it on failure.
    pub(crate) async fn write_extents(
        &self,
        mut bytes: &[u8],
        in_one_piece: bool,
        extents: &mut Vec<Extent>,
    ) -> Result<Vec<Extent>, StoreError> {
        let volume = &self.0.own_volumes[0];
        let taken = volume.allocate_reserved(bytes.len() as u64, in_one_piece).await?;
        extents.extend_from_slice(&taken);
        for extent in &taken {
            let (mut piece, rest) = bytes.split_at(extent.bytes as usize);
            let mut offset = extent.offset;
            while !piece.is_empty() {
                let (now, later) = piece.split_at(piece.len().min(WRITE_BUFFER_BYTES));
                let mut buf = wait_for_buf(&self.0.env, now.len()).await;
                buf.copy_from_slice(now);
                self.0.volumes.write(volume.id, offset, buf, Durability::Cached).await?;
                offset += now.len() as u64;
                piece = later;
            }
            bytes = rest;
        }
        Ok(taken)
    }
}

/// Copies the next rows of a PG into a run, with the tombstones between them that are still needed.
/// Returns the last key copied; `None` when no more rows are left.
fn copy_all(pg: &Pg, from: Bound<&[u8]>, builder: &mut RunBuilder) -> Option<Box<[u8]>> {
    let tombstones = pg.tombstones.as_ref().map(|gone| gone.some(from, ROWS_PER_STEP)).unwrap_or_default();
    let mut tombstones = tombstones.into_iter().peekable();
    let (mut count, mut last) = (0, None);
    pg.index.scan(from, &mut |key, row| {
        while count < ROWS_PER_STEP
            && let Some((gone, seq, hlc)) = tombstones.next_if(|(gone, ..)| &gone[..] < key)
        {
            builder.push(&gone, seq, hlc, None);
            (count, last) = (count + 1, Some(gone));
        }
        if count == ROWS_PER_STEP {
            return ControlFlow::Break(());
        }
        builder.push(key, row.seq, row.hlc, Some(row));
        (count, last) = (count + 1, Some(key.into()));
        ControlFlow::Continue(())
    });
    while count < ROWS_PER_STEP
        && let Some((gone, seq, hlc)) = tombstones.next()
    {
        builder.push(&gone, seq, hlc, None);
        (count, last) = (count + 1, Some(gone));
    }
    last.filter(|_| count == ROWS_PER_STEP)
}

/// Copies the next changed rows of a PG into a run as they are now, and tombstones of those that
/// were deleted. Returns the last key copied; `None` when no more changed rows are left.
fn copy_changed(pg: &Pg, from: Bound<&[u8]>, builder: &mut RunBuilder) -> Option<Box<[u8]>> {
    let (mut count, mut last) = (0, None);
    let taken = pg.taken.as_ref().expect("taken before the run was begun");
    for (key, seq, hlc) in taken.some(from, ROWS_PER_STEP) {
        match pg.index.get(&key) {
            Some(row) => builder.push(&key, row.seq, row.hlc, Some(row)),
            None => builder.push(&key, seq, hlc, None),
        }
        (count, last) = (count + 1, Some(key));
    }
    last.filter(|_| count == ROWS_PER_STEP)
}

/// Adds the extents `more` to a run's extents. One that begins where the last extent ends is joined
/// with that extent.
fn join(extents: &mut Vec<Extent>, more: Vec<Extent>) {
    for extent in more {
        match extents.last_mut() {
            Some(last)
                if last.offset + u64::from(last.bytes) == extent.offset
                    && last.bytes.checked_add(extent.bytes).is_some() =>
            {
                last.bytes += extent.bytes;
            }
            _ => extents.push(extent),
        }
    }
}
