//! Reads ranges of an erasure-coded body from its fragments.
//!
//! A healthy read touches only the data cells of the range. It sends one request to each of their
//! holders, all in parallel. A cell that cannot be read is decoded from the same range of any `k`
//! other cells of its stripe. This is decided per stripe, so a body survives scattered corruption
//! in more than `m` of its fragments.
//!
//! If a few requests of a client's read are late, it is *hedged*: other fragments are read too, and
//! whichever complete first are used. [`super::hedging`] sets the delay and the budget.

use std::{
    cell::{Cell, OnceCell, RefCell},
    future::pending,
    ops::Range,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::{PgId, checksum::crc32c};
use stria_engine::{
    EngineError,
    layout::{Fragment, FragmentSet},
};
use stria_env::{
    Env,
    sync::{Either, join_all, oneshot, race},
    wait::{self, Wait},
};
use stria_erasure::{CellRange, Codec, Striping};
use stria_placement::DriveId;
use stria_store::StoreError;

use super::{FragmentClient, holder_of};
use crate::{
    error::{PgError, RpcError},
    rpc::{Attachment, ReadFragment, Verification},
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// Bytes that have been read from the fragment of a slot.
struct FragmentPiece {
    index: usize,
    offset: u64,
    bytes: Bytes,
}

/// Reads one body. The caller must verify the result against the body's checksums.
pub(crate) struct FragmentReader<E: Env> {
    client: Rc<FragmentClient<E>>,
    pg: PgId,
    pub(crate) set: FragmentSet,
    pub(crate) striping: Striping,
    /// The slots that have failed, as a bit mask. They are read only if the others are not enough.
    avoided: Cell<u32>,
    /// The slots that lost to a hedge in the previous read. One that loses again is avoided.
    late: Cell<u32>,
    /// Whether the holders verify what they read from their drives too.
    pub(crate) verification: Cell<Verification>,
    codec: OnceCell<Codec>,
}

impl<E: Env> FragmentReader<E> {
    pub(crate) fn new(
        client: &Rc<FragmentClient<E>>,
        pg: PgId,
        set: FragmentSet,
        body_bytes: u64,
        verification: Verification,
    ) -> Self {
        let striping = Striping::new(body_bytes, set.data, set.cell_log2);
        Self {
            client: client.clone(),
            pg,
            set,
            striping,
            avoided: Cell::new(0),
            late: Cell::new(0),
            verification: verification.into(),
            codec: OnceCell::new(),
        }
    }

    /// Makes later reads decode the cells of slot `index` if they can.
    pub(crate) fn avoid(&self, index: usize) {
        self.avoided.update(|avoided| avoided | 1 << index);
    }

    /// Reads a range of the body, and returns it as one piece per cell.
    ///
    /// # Errors
    /// `TooFewFragments` if some stripe has fewer than `k` readable cells, or fewer than `k`
    /// holders are up. The latter spares clients a response that is bound to break off.
    /// `NoBuffer` if this core has none to read into.
    pub(crate) async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, EngineError> {
        let live = self.set.fragments().filter(|it| self.client.view.is_reachable(DriveId(it.drive)));
        if live.count() < self.set.data.into() {
            return Err(EngineError::TooFewFragments);
        }
        let cells: Vec<CellRange> = self.striping.cells(range.clone()).collect();
        let mut fetched = self.fetch_hedged(&self.first_requests(range), &cells).await?;
        let mut pieces = Vec::with_capacity(cells.len());
        for cell in &cells {
            pieces.push(match find(&fetched, cell.index, cell) {
                Some(piece) => piece,
                None => Box::pin(self.decode(cell, &mut fetched)).await?,
            });
        }
        Ok(pieces)
    }

    /// Returns the memory that [`Self::read`] needs for `range` unless a further holder fails.
    /// `capacity_of` returns the size of the buffer for a given length.
    pub(crate) fn buffer_bytes(&self, range: Range<u64>, capacity_of: fn(u64) -> u64) -> u64 {
        let requests = self.first_requests(range.clone());
        let decoding_bytes = |cell: CellRange| {
            let Range { start, end } = cell.fragment_range();
            let requested = requests.iter().filter(|(_, it)| it.start <= start && end <= it.end).count();
            // Decoding reads the rest of `k` cells, and adds the one that it computes.
            (u64::from(self.set.data).saturating_sub(requested as u64) + 1) * capacity_of(cell.bytes)
        };
        let is_missing = |cell: &CellRange| requests.iter().all(|(index, _)| *index != cell.index);
        let requested_bytes: u64 = requests.iter().map(|(_, it)| capacity_of(it.end - it.start)).sum();
        requested_bytes + self.striping.cells(range).filter(is_missing).map(decoding_bytes).sum::<u64>()
    }

    /// Reads a range of the fragment of slot `index` as it is, with a checksum for the transfer.
    pub(crate) async fn read_fragment(&self, index: usize, range: Range<u64>) -> Option<Bytes> {
        let (view, fragment) = (self.client.view.clone(), self.set.slots[index]?);
        let read = read_exactly(view, self.pg, fragment, range, Verification::HolderAndTransfer);
        // A caller that reads ahead does not poll this future while it writes. The request needs
        // its own task, because that write may be queued behind it for a connection.
        let (sender, receiver) = oneshot();
        self.client.view.env.spawn(async move { sender.send(read.await) });
        receiver.await?.ok()
    }

    /// Returns the slots to read first for a range of the body, and the range of each fragment.
    /// Parity takes the place of the data fragments that are known to be unavailable.
    fn first_requests(&self, range: Range<u64>) -> Vec<(usize, Range<u64>)> {
        let mut requests = self.striping.fragment_ranges(range);
        let missing: Vec<_> = requests.extract_if(.., |(index, _)| !self.is_preferred(*index)).collect();
        if let Some(hull) = hull(missing.iter().map(|(_, range)| range.clone())) {
            let parity =
                (self.set.data.into()..self.set.slots.len()).filter(|index| self.is_preferred(*index));
            requests.extend(parity.take(missing.len()).map(|index| (index, hull.clone())));
        }
        requests
    }

    fn is_preferred(&self, index: usize) -> bool {
        self.avoided.get() >> index & 1 == 0
            && self.set.slots[index]
                .is_some_and(|fragment| self.client.view.is_healthy(DriveId(fragment.drive)))
    }

    /// Sends `requests`, and returns when they have ended or a hedge has made up for the late ones.
    async fn fetch_hedged(
        &self,
        requests: &[(usize, Range<u64>)],
        cells: &[CellRange],
    ) -> Result<Vec<FragmentPiece>, StoreError> {
        let fetched = RefCell::new(Vec::with_capacity(requests.len()));
        let hedge = async {
            // No client waits for a rebuild, and its pacing must see the latency of the drives.
            if self.verification.get() != Verification::Reader {
                return pending().await;
            }
            let policy = &self.client.hedging;
            policy.earn(requests.len());
            let mut delay = policy.delay(requests.iter().map(|(_, it)| it.end - it.start).max().unwrap_or(0));
            loop {
                self.client.view.env.sleep_for(delay).await;
                if let Some(late) = Box::pin(self.hedge(requests, cells, &fetched)).await {
                    return late;
                }
                delay *= 2;
            }
        };
        let late = match race(self.fetch_all(requests, &fetched), hedge).await {
            Either::First(ended) => ended.map(|()| 0)?,
            Either::Second(late) => late,
        };
        let late_again = self.late.replace(late) & late;
        self.avoided.update(|avoided| avoided | late_again);
        Ok(fetched.into_inner())
    }

    /// Reads other fragments in place of the `requests` that are not in `fetched` yet. Returns the
    /// slots of those as a bit mask, if all `cells` can now be decoded without them.
    async fn hedge(
        &self,
        requests: &[(usize, Range<u64>)],
        cells: &[CellRange],
        fetched: &RefCell<Vec<FragmentPiece>>,
    ) -> Option<u32> {
        let is_late = |index: &usize| fetched.borrow().iter().all(|piece| piece.index != *index);
        let late: u32 =
            requests.iter().map(|(index, _)| *index).filter(is_late).map(|index| 1_u32 << index).sum();
        // If most holders are late, the cause is this host or the load, and others are no faster.
        if late.count_ones() as usize > (requests.len() / 2).max(1) {
            return None;
        }
        let has = |index: usize, cell: &CellRange| find(&fetched.borrow(), index, cell).is_some();
        let missing: Vec<_> = cells.iter().filter(|cell| !has(cell.index, cell)).collect();
        let range = hull(missing.iter().map(|cell| cell.fragment_range()))?;
        let is_read = |index: &usize| missing.iter().all(|cell| has(*index, cell));
        let slots = 0..self.set.slots.len();
        let needed = || usize::from(self.set.data).saturating_sub(slots.clone().filter(is_read).count());
        let spare = slots
            .clone()
            .filter(|index| late >> index & 1 == 0 && self.is_preferred(*index) && !is_read(index));
        let extra: Vec<_> = spare.take(needed()).map(|index| (index, range.clone())).collect();
        if extra.len() < needed() {
            return None;
        }
        let _memory = self.client.hedging.try_hedge(extra.len(), range.end - range.start)?;
        self.fetch_all(&extra, fetched).await.ok()?;
        if needed() > 0 {
            return None;
        }
        self.client.hedging.record_win(extra.len());
        Some(late)
    }

    /// Sends `requests` in parallel, and adds each response to `fetched` as it arrives.
    async fn fetch_all(
        &self,
        requests: &[(usize, Range<u64>)],
        fetched: &RefCell<Vec<FragmentPiece>>,
    ) -> Result<(), StoreError> {
        let fetches = requests.iter().map(|(index, range)| async move {
            let piece = self.fetch(*index, range.clone(), timeouts::REPLICA_READ).await;
            piece.transpose().map(|piece| fetched.borrow_mut().extend(piece))
        });
        join_all(fetches).await.into_iter().collect()
    }

    /// Computes `cell` from other cells of its stripe. It uses those in `fetched`, and adds those
    /// that it has to read.
    async fn decode(&self, cell: &CellRange, fetched: &mut Vec<FragmentPiece>) -> Result<Bytes, EngineError> {
        let slots = 0..self.set.slots.len();
        let unread = || slots.clone().filter(|index| find(fetched, *index, cell).is_none());
        // The preferred slots come first, with a short timeout. Then every slot gets a last chance.
        let preferred =
            unread().filter(|index| self.is_preferred(*index)).map(|index| (index, timeouts::REPLICA_READ));
        let mut attempts: Vec<(usize, Duration)> =
            preferred.chain(unread().map(|index| (index, timeouts::DATA_RPC))).collect();
        loop {
            let cells: Vec<Option<Bytes>> = slots.clone().map(|index| find(fetched, index, cell)).collect();
            if let Some(bytes) = &cells[cell.index] {
                return Ok(bytes.clone());
            }
            let needed = usize::from(self.set.data).saturating_sub(cells.iter().flatten().count());
            if needed == 0 {
                self.client.counters.borrow_mut().decoded_bytes += cell.bytes;
                let codec = self.codec.get_or_init(|| Codec::new(self.set.data, self.set.parity()));
                let cells: Vec<Option<&[u8]>> = cells.iter().map(Option::as_deref).collect();
                return Ok(codec.decode(&cells, &[cell.index]).swap_remove(0).into());
            }
            attempts.retain(|(index, _)| cells[*index].is_none());
            if attempts.is_empty() {
                return Err(EngineError::TooFewFragments);
            }
            let round = attempts.drain(..needed.min(attempts.len()));
            let read =
                join_all(round.map(|(index, timeout)| self.fetch(index, cell.fragment_range(), timeout)))
                    .await;
            fetched.extend(read.into_iter().flatten().collect::<Result<Vec<_>, _>>()?);
        }
    }

    /// Reads a range of the fragment of slot `index`. Returns `None` if its holder fails.
    async fn fetch(
        &self,
        index: usize,
        range: Range<u64>,
        timeout: Duration,
    ) -> Option<Result<FragmentPiece, StoreError>> {
        let (view, offset) = (&self.client.view, range.start);
        let fragment = self.set.slots[index].filter(|fragment| !view.is_removed(DriveId(fragment.drive)))?;
        // The request runs in its own task, so that giving up on it does not disturb the
        // connection.
        let (sender, receiver) = oneshot();
        let client = self.client.clone();
        let pg = self.pg;
        let verification = self.verification.get();
        let started = view.env.now();
        view.env.spawn(async move {
            let read = read_exactly(client.view.clone(), pg, fragment, range, verification).await;
            if let (Ok(bytes), Verification::Reader) = (&read, verification) {
                client
                    .hedging
                    .record_latency(bytes.len() as u64, client.view.env.now().saturating_sub(started));
            }
            sender.send(read);
        });
        let cause =
            if view.is_on_this_host(DriveId(fragment.drive)) { Wait::Disk } else { Wait::Replication };
        match wait::on(cause, pin!(race(receiver, view.env.sleep_for(timeout)))).await {
            Either::First(Some(Ok(bytes))) => Some(Ok(FragmentPiece { index, offset, bytes })),
            Either::First(Some(Err(RpcError::Rejected(PgError::Store(error @ StoreError::NoBuffer))))) => {
                Some(Err(error))
            }
            _ => {
                self.avoid(index);
                None
            }
        }
    }
}

/// Returns the shortest range that contains all `ranges`.
fn hull(ranges: impl Iterator<Item = Range<u64>>) -> Option<Range<u64>> {
    ranges.reduce(|hull, next| hull.start.min(next.start)..hull.end.max(next.end))
}

/// Returns the range of `cell` in the fragment of slot `index`, if one of `fetched` covers it.
fn find(fetched: &[FragmentPiece], index: usize, cell: &CellRange) -> Option<Bytes> {
    fetched.iter().filter(|piece| piece.index == index).find_map(|piece| {
        let start = cell.fragment_offset().checked_sub(piece.offset)? as usize;
        let end = start + cell.bytes as usize;
        (end <= piece.bytes.len()).then(|| piece.bytes.slice(start..end))
    })
}

/// Reads a range of a fragment. That takes several requests if it spans extents on the holder.
async fn read_exactly<E: Env>(
    view: Rc<ClusterView<E>>,
    pg: PgId,
    fragment: Fragment,
    range: Range<u64>,
    verification: Verification,
) -> Result<Bytes, RpcError> {
    let holder = holder_of(&view, fragment).ok_or(RpcError::NotSent)?;
    let mut whole = Vec::new();
    while range.start + (whole.len() as u64) < range.end {
        let offset = range.start + whole.len() as u64;
        let bytes = range.end - offset;
        let request = ReadFragment { id: fragment.id, pg, offset, bytes, verification };
        // Rebuilds, whose holders verify, have reserved no buffers to read into.
        let buffer = match verification {
            Verification::Reader => view.peers.read_destination(&holder, bytes)?,
            Verification::Holder | Verification::HolderAndTransfer => Attachment::default(),
        };
        let (crc, piece) = view.peers.call_bulk(holder, request, buffer, timeouts::DATA_RPC).await?;
        if piece.is_empty() || piece.len() as u64 > bytes || crc.is_some_and(|crc| crc != crc32c(&piece)) {
            return Err(RpcError::NoResponse);
        }
        if whole.is_empty() && piece.len() as u64 == bytes {
            return Ok(piece.into());
        }
        whole.extend_from_slice(&piece);
    }
    Ok(whole.into())
}
