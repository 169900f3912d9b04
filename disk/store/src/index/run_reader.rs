//! Reads the runs of a PG sequentially at startup, with read-ahead, and merges them.
//!
//! Invariant: memory use is bounded by a few reads per run of one PG. An I/O buffer is held only
//! while the device fills it, so every task that waits for a buffer eventually gets one. A range
//! that fails to read three times is treated as zeros, which fail verification. Runs on the shard
//! that owns the volume.

use std::{collections::VecDeque, ops::Range, rc::Rc};

use stria_env::{
    Env,
    sync::{Receiver, oneshot},
};

use crate::{
    error::StoreError,
    index::{
        manifest::Entry,
        parity::{restore_blocks, restore_index},
        run::Run,
        run_cursor::RunCursor,
        view::{RunRowView, RunView},
    },
    log::segment_reader::read_or_zeros,
    row::pieces,
    space::io::wait_for_buf,
};

/// At most this many bytes of a run are read at once.
const READ_BYTES: u64 = 256 << 10;
/// This many reads of one run are in flight at once.
const READS_IN_FLIGHT: usize = 4;

/// The environment, and the disk that runs are read from.
pub(crate) type Medium<'a, E> = (&'a E, &'a <E as Env>::Disk);

/// Begins to read `bytes` from byte `at` of a run, both multiples of 4 KiB, into `into`.
fn read_part<E: Env>(
    (env, disk): Medium<'_, E>,
    run: &Run,
    (at, bytes): (u64, u64),
    mut into: Vec<u8>,
) -> Receiver<Vec<u8>> {
    let parts: Vec<_> = pieces(&run.extents, at, bytes, READ_BYTES).collect();
    let (done, read) = oneshot();
    let (own, disk) = (env.clone(), disk.clone());
    env.spawn(async move {
        into.clear();
        for (_, offset, bytes) in parts {
            let buf = wait_for_buf(&own, bytes as usize).await;
            let (_, buf) = read_or_zeros(&disk, offset, buf).await;
            into.extend_from_slice(&buf);
        }
        done.send(into);
    });
    read
}

/// Begins to read the index of a run.
pub(crate) fn read_index<E: Env>(medium: Medium<'_, E>, run: &Run) -> Receiver<Vec<u8>> {
    // An index that claims more bytes than its run has is read as empty, and fails verification.
    let at = run.index_at().unwrap_or(run.bytes);
    read_part(medium, run, (at, run.bytes - at), Vec::new())
}

/// A merge of the runs of one PG. It yields each key in order, with its entry from the newest run
/// that has it.
pub(crate) struct MergedRuns<'a, E: Env> {
    /// Readers of the PG's runs, the newest run first, without runs whose index fails verification.
    runs: Vec<RunReader<'a, E>>,
    /// Whether an index or a block of these runs did not verify.
    pub(crate) is_corrupt: bool,
    /// Whether one was restored from parity instead.
    pub(crate) is_restored: bool,
}

impl<'a, E: Env> MergedRuns<'a, E> {
    /// Opens the runs of a manifest entry, positioned before their first row.
    pub(crate) async fn open(medium: Medium<'a, E>, uuid: u128, entry: &Entry) -> Result<Self, StoreError> {
        let indexes: Vec<_> = entry.runs.iter().map(|run| read_index(medium, run)).collect();
        let mut merged = Self { runs: Vec::new(), is_corrupt: false, is_restored: false };
        for (run, index) in entry.runs.iter().zip(indexes) {
            let index = index.await.ok_or(StoreError::Failed)?;
            let parse = |index: &[u8]| RunView::parse(uuid, entry.pg, run, index);
            let mut view = parse(&index);
            if view.is_none() {
                let restored = restore_index(medium, run, |index| parse(index).is_some()).await;
                view = restored.as_deref().and_then(parse);
                merged.is_restored |= view.is_some();
            }
            match view {
                Some(view) => merged.runs.push(RunReader::new(medium, view)),
                None => merged.is_corrupt = true,
            }
        }
        Ok(merged)
    }

    /// Reads until the next row is available. Returns false at the end of the runs.
    pub(crate) async fn read_more(&mut self) -> Result<bool, StoreError> {
        let mut has_row = false;
        for run in &mut self.runs {
            self.is_corrupt |= !run.read_more().await?;
            self.is_restored |= run.is_restored;
            has_row |= run.cursor.key().is_some();
        }
        Ok(has_row)
    }

    /// Shows the merged rows that were read to `each`, at most `most`.
    pub(crate) fn step(&mut self, most: usize, mut each: impl FnMut(&[u8], RunRowView<'_>)) {
        for _ in 0..most {
            if self.runs.iter().any(|run| run.cursor.unread(1).is_some()) {
                return;
            }
            let keys = self.runs.iter().enumerate().filter_map(|(nth, run)| Some((run.cursor.key()?, nth)));
            // For equal keys the first run wins, because it is the newest.
            let Some((_, nth)) = keys.min() else { return };
            let [newest, older @ ..] = &mut self.runs[nth..] else { return };
            for run in older.iter_mut().filter(|run| run.cursor.key() == newest.cursor.key()) {
                self.is_corrupt |= !pass(&mut run.cursor);
            }
            match (newest.cursor.key(), newest.cursor.row()) {
                (Some(key), Ok(row)) => each(key, row),
                _ => self.is_corrupt = true,
            }
            self.is_corrupt |= !pass(&mut newest.cursor);
        }
    }

    /// The block indexes of the PG's runs, newest first.
    pub(crate) fn into_views(self) -> Vec<RunView> {
        let own =
            |run: RunReader<'_, E>| Rc::into_inner(run.cursor.view).expect("the views are not shared yet");
        self.runs.into_iter().map(own).collect()
    }
}

/// Moves a cursor to the next row that was read and verifies. Returns false when the cursor skipped
/// a corrupt block.
fn pass(cursor: &mut RunCursor) -> bool {
    let mut is_intact = true;
    while cursor.advance().is_err() {
        is_intact = false;
    }
    is_intact
}

/// Reads a run sequentially, with read-ahead.
struct RunReader<'a, E: Env> {
    medium: Medium<'a, E>,
    cursor: RunCursor,
    /// The reads in flight, each with the numbers of its blocks.
    in_flight: VecDeque<(Range<usize>, Receiver<Vec<u8>>)>,
    is_restored: bool,
    /// The first block that has not been requested yet.
    next_block: usize,
}

impl<'a, E: Env> RunReader<'a, E> {
    fn new(medium: Medium<'a, E>, view: RunView) -> Self {
        let cursor = RunCursor::new(Rc::new(view), 0);
        let mut run = Self { medium, cursor, in_flight: VecDeque::new(), is_restored: false, next_block: 0 };
        (0..READS_IN_FLIGHT).for_each(|_| run.begin_read(Vec::new()));
        run
    }

    /// Starts reading the next blocks, if any, into `into`. Buffers are reused, because faulting in
    /// fresh memory costs more than decoding it.
    fn begin_read(&mut self, into: Vec<u8>) {
        let (view, first) = (&self.cursor.view, self.next_block);
        if first == view.blocks() {
            return;
        }
        let bytes_to = |number| {
            let last = view.block(number);
            last.at + u64::from(last.bytes) - view.block(first).at
        };
        let more = (first + 1..view.blocks()).take_while(|&number| bytes_to(number) <= READ_BYTES);
        let last = more.last().unwrap_or(first);
        let read = read_part(self.medium, &view.run, (view.block(first).at, bytes_to(last)), into);
        self.next_block = last + 1;
        self.in_flight.push_back((first..self.next_block, read));
    }

    /// Moves the cursor of the run to the next row, or to the end. Returns false when it skipped a
    /// corrupt block.
    async fn read_more(&mut self) -> Result<bool, StoreError> {
        let mut is_intact = true;
        while self.cursor.unread(1).is_some()
            && let Some((numbers, read)) = self.in_flight.pop_front()
        {
            let (end, mut bytes) = (numbers.end, read.await.ok_or(StoreError::Failed)?);
            self.is_restored |=
                restore_blocks(self.medium, &self.cursor.view, numbers, &mut bytes).await.is_some();
            let spent = self.cursor.push_blocks(end, Rc::new(bytes));
            self.begin_read(Rc::into_inner(spent).unwrap_or_default());
            is_intact &= pass(&mut self.cursor);
        }
        Ok(is_intact)
    }
}
