//! Streams the fragments of one body to their holders, and seals them.
//!
//! A write reserves memory for a small window of unacknowledged pieces. If its client is faster
//! than that allows for the round trip to other hosts, the window grows into spare memory. The
//! memory is returned with each acknowledgement, so a client that stalls holds none of it.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use stria_engine::{
    EngineError,
    calls::LayoutLocator,
    layout::{Fragment, FragmentHeader, FragmentSet},
};
use stria_env::{
    Env,
    sync::{Either, Notify, Permit, race},
    wait::{self, Wait},
};
use stria_erasure::{Encoder, FragmentPiece, Striping};
use stria_placement::{DriveId, SyncState};
use stria_store::{BlockChecksums, SpaceLevel, StoreError};

use super::{FragmentClient, group_by_holder, holder_of};
use crate::{
    error::{PgError, RpcError},
    rpc::{Attachment, ReleaseFragments, Rpc, Scratch, SealFragment, WriteFragment},
    timeouts::{self, Clock},
};

/// The most pieces in flight to a holder on another host. The window grows only while no holder has
/// more cells than this to acknowledge.
const PIPELINE_DEPTH: usize = 6;

/// The stream of one fragment. Each piece is sent by a task of its own.
struct FragmentStream<B> {
    fragment: Fragment,
    /// Whether the holder is on another host.
    is_remote: bool,
    unsent: VecDeque<Attachment<B>>,
    pieces_in_flight: usize,
    /// The bytes that are unsent or in flight.
    queued_bytes: usize,
    sent_bytes: u64,
    acknowledged_bytes: u64,
    checksums: BlockChecksums,
}

/// The streams of the fragments that one write produces. Sets of slots are bit masks.
///
/// A stream that fails is dropped. The caller decides with `is_enough` whether the slots that
/// remain are enough to continue.
pub(crate) struct FragmentStreams<E: Env> {
    client: Rc<FragmentClient<E>>,
    locator: LayoutLocator,
    set: FragmentSet,
    fragment_bytes: u64,
    space: SpaceLevel,
    is_enough: Box<dyn Fn(&FragmentSet) -> bool>,
    /// `None` for a slot that is not written or has failed.
    streams: RefCell<Vec<Option<FragmentStream<E::Buf>>>>,
    /// The spare memory of each cell that is queued beyond the reserved window.
    spare_cells: RefCell<Vec<Permit>>,
    sealed: Cell<u32>,
    /// The longest time that a holder has taken for a piece.
    slowest_response: Cell<Duration>,
    /// Set if a holder has failed for lack of space.
    full: Cell<Option<StoreError>>,
    changed: Notify,
}

impl<E: Env> FragmentStreams<E> {
    /// Prepares a stream for each fragment of `set`, which belongs to a body of `body_bytes`. Each
    /// holder needs `space`.
    pub(crate) fn new(
        client: &Rc<FragmentClient<E>>,
        locator: LayoutLocator,
        set: FragmentSet,
        body_bytes: u64,
        space: SpaceLevel,
        is_enough: impl Fn(&FragmentSet) -> bool + 'static,
    ) -> Rc<Self> {
        let stream = |fragment: Fragment| FragmentStream {
            fragment,
            is_remote: !client.view.is_on_this_host(DriveId(fragment.drive)),
            unsent: VecDeque::new(),
            pieces_in_flight: 0,
            queued_bytes: 0,
            sent_bytes: 0,
            acknowledged_bytes: 0,
            checksums: BlockChecksums::new(fragment.id, None),
        };
        Rc::new(Self {
            client: client.clone(),
            locator,
            fragment_bytes: Striping::new(body_bytes, set.data, set.cell_log2).fragment_bytes(),
            space,
            is_enough: Box::new(is_enough),
            streams: RefCell::new(set.slots.iter().map(|slot| slot.map(stream)).collect()),
            set,
            spare_cells: RefCell::default(),
            sealed: Cell::new(0),
            slowest_response: Cell::default(),
            full: Cell::new(None),
            changed: Notify::default(),
        })
    }

    /// Returns the memory that a write with `parity` fragments needs, in bytes: the parity of one
    /// stripe, and the window of queued pieces.
    pub(crate) fn memory_bytes(parity: u8, cell_log2: u8) -> u64 {
        (2 * u64::from(parity) + 2) << cell_log2
    }

    /// Encodes the next bytes of the body, and [writes](Self::write) the resulting pieces. Data
    /// pieces share the memory of `bytes`. The window may grow.
    pub(crate) async fn encode(
        self: &Rc<Self>,
        encoder: &mut Encoder<Scratch<E::Buf>>,
        bytes: Attachment<E::Buf>,
    ) -> Result<(), EngineError> {
        let view = &self.client.view;
        let pieces = encoder.push(&bytes, |length| view.peers.attachments().zeroed(&view.env, length));
        let pieces = pieces.into_iter().map(|(index, piece)| match piece {
            FragmentPiece::Data(range) => (index, bytes.slice(range)),
            FragmentPiece::Computed(scratch) => (index, scratch.into()),
        });
        let pieces = pieces.collect();
        drop(bytes);
        self.enqueue(pieces);
        self.wait_until(|| self.try_grow_window()).await
    }

    /// Queues each piece for the fragment of its slot, and waits until few enough bytes are queued.
    /// A holder that stalls the write is dropped if the others are enough.
    ///
    /// # Errors
    /// If too few streams remain.
    pub(crate) async fn write(
        self: &Rc<Self>,
        pieces: Vec<(usize, Attachment<E::Buf>)>,
    ) -> Result<(), EngineError> {
        self.enqueue(pieces);
        self.wait_until(|| self.excess_cells() == 0).await
    }

    /// Waits until the holders have acknowledged all pieces. Stalls and errors are handled as in
    /// [`Self::write`].
    pub(crate) async fn drain(&self) -> Result<(), EngineError> {
        self.wait_until(|| self.streams.borrow().iter().flatten().all(|it| it.queued_bytes == 0)).await
    }

    fn enqueue(self: &Rc<Self>, pieces: Vec<(usize, Attachment<E::Buf>)>) {
        for (index, mut piece) in pieces {
            let Some(stream) = &mut self.streams.borrow_mut()[index] else { continue };
            piece.add_to(&mut stream.checksums);
            stream.queued_bytes += piece.len();
            stream.unsent.push_back(piece);
            self.start_sends(index, stream);
        }
    }

    /// Returns the number of cells that are queued beyond the reserved window.
    fn excess_cells(&self) -> usize {
        let bytes: usize = self.streams.borrow().iter().flatten().map(|stream| stream.queued_bytes).sum();
        bytes.div_ceil(1 << self.set.cell_log2).saturating_sub(usize::from(self.set.parity()) + 2)
    }

    /// Takes spare memory for the excess cells, and returns whether all of them have some.
    fn try_grow_window(&self) -> bool {
        let excess_cells = self.excess_cells();
        if excess_cells == 0 {
            return true;
        }
        let streams = self.streams.borrow();
        let queued_bytes_max = PIPELINE_DEPTH << self.set.cell_log2;
        if streams.iter().flatten().all(|stream| !stream.is_remote)
            || streams.iter().flatten().any(|stream| stream.queued_bytes > queued_bytes_max)
        {
            return false;
        }
        let mut spare_cells = self.spare_cells.borrow_mut();
        while spare_cells.len() < excess_cells {
            let Some(cell) = self.client.take_spare_write_memory(1 << self.set.cell_log2) else {
                return false;
            };
            spare_cells.push(cell);
        }
        true
    }

    async fn wait_until(&self, fits_window: impl Fn() -> bool) -> Result<(), EngineError> {
        loop {
            let changed = self.changed.notified();
            self.check_enough()?;
            if fits_window() {
                return Ok(());
            }
            if let Either::Second(()) = wait::on(Wait::Replication, pin!(race(changed, self.stall()))).await {
                self.drop_slowest();
            }
        }
    }

    /// Sleeps for as long as the write may make no progress. Most pieces need no flush, so their
    /// responses do not show that the drives are slow. One for which a volume grows needs several.
    async fn stall(&self) {
        let view = &self.client.view;
        let waited = timeouts::fragment_stall(self.slowest_response.get());
        view.env.sleep_for(waited).await;
        // This is read late, because the drives may only just have become slow.
        let limit = timeouts::fragment_stall(view.typical_flush());
        if limit > waited {
            view.env.sleep_for(limit - waited).await;
        }
    }

    /// Makes the fragments durable, and returns the slots for which that has succeeded. Once these
    /// are enough, the others are awaited only briefly. The primary then has their holders taken
    /// out of sync before it acknowledges the body.
    ///
    /// The layout row must name the fragments before this is called.
    ///
    /// # Errors
    /// If too few fragments can be sealed.
    pub(crate) async fn seal(self: &Rc<Self>) -> Result<u32, EngineError> {
        let env = &self.client.view.env;
        let (started, mut deadline) = (env.now(), None);
        (0..self.set.slots.len()).for_each(|index| env.spawn(self.clone().seal_slot(index)));
        loop {
            let changed = self.changed.notified();
            self.check_enough()?;
            let (sealed, now) = (self.sealed.get(), env.now());
            if deadline.is_none() && (self.is_enough)(&self.set.masked(sealed)) {
                let stragglers = self.set.masked(self.live_slots() & !sealed);
                let map = self.client.view.map();
                let is_out = |it: Fragment| map.sync.state(DriveId(it.drive)) == SyncState::OutOfSync;
                let wait = if stragglers.fragments().all(is_out) {
                    timeouts::STRAGGLERS
                } else {
                    timeouts::in_sync_lag(now - started)
                };
                deadline = Some(now + wait.max(now - started));
            }
            if sealed == self.live_slots() {
                return Ok(sealed);
            }
            if deadline.is_some_and(|deadline| now >= deadline) {
                tracing::debug!(pg = self.locator.pg.0, took = ?(now - started), "a fragment is sealed too late");
                return Ok(sealed);
            }
            let timeout = env.sleep_for(deadline.map_or(timeouts::DATA_RPC, |deadline| deadline - now));
            wait::on(Wait::Replication, pin!(race(changed, timeout))).await;
        }
    }

    /// Ends all streams, and tells the holders in the background. They discard what is unsealed,
    /// and ask the primary about the rest.
    pub(crate) fn abort(&self) {
        self.streams.borrow_mut().fill_with(|| None);
        self.changed.notify_all();
        for (holder, ids) in group_by_holder(&self.client.view, self.set.fragments()) {
            let view = self.client.view.clone();
            // Errors are ignored, because unsealed fragments also expire.
            self.client.view.env.spawn(async move {
                drop(
                    view.peers
                        .call_bulk(holder, ReleaseFragments(ids), Attachment::default(), timeouts::DATA_RPC)
                        .await,
                );
            });
        }
    }

    fn live_slots(&self) -> u32 {
        self.streams
            .borrow()
            .iter()
            .enumerate()
            .map(|(index, stream)| u32::from(stream.is_some()) << index)
            .sum()
    }

    fn check_enough(&self) -> Result<(), EngineError> {
        if (self.is_enough)(&self.set.masked(self.live_slots())) {
            return Ok(());
        }
        Err(self.full.take().map_or(EngineError::TooFewFragments, EngineError::Store))
    }

    fn drop_slowest(&self) {
        let queued = |index: &usize| self.streams.borrow()[*index].as_ref().map(|it| it.queued_bytes);
        if let Some(index) = (0..self.set.slots.len()).max_by_key(queued)
            && (self.is_enough)(&self.set.masked(self.live_slots() & !(1 << index)))
        {
            self.fail(index, RpcError::NoResponse);
            self.changed.notify_all();
        }
    }

    fn fail(&self, index: usize, error: RpcError) {
        let Some(stream) = self.streams.borrow_mut()[index].take() else { return };
        let drive = DriveId(stream.fragment.drive);
        tracing::debug!(pg = self.locator.pg.0, drive_id = %drive, %error, "failed to write a fragment");
        if let RpcError::Rejected(PgError::Store(error @ StoreError::Full { .. })) = error {
            self.client.mark_full(drive);
            self.full.set(Some(error));
        }
    }

    async fn call<R: Rpc>(
        &self,
        fragment: Fragment,
        request: R,
        attachment: Attachment<E::Buf>,
    ) -> Result<(), RpcError> {
        let holder = holder_of(&self.client.view, fragment).ok_or(RpcError::NotSent)?;
        self.client.view.peers.call_bulk(holder, request, attachment, timeouts::DATA_RPC).await.map(drop)
    }

    fn start_sends(self: &Rc<Self>, index: usize, stream: &mut FragmentStream<E::Buf>) {
        // The first piece creates the fragment, so no other may overtake it.
        let depth = if stream.is_remote && stream.acknowledged_bytes > 0 { PIPELINE_DEPTH } else { 1 };
        while stream.pieces_in_flight < depth
            && let Some(piece) = stream.unsent.pop_front()
        {
            let offset = stream.sent_bytes;
            stream.sent_bytes += piece.len() as u64;
            stream.pieces_in_flight += 1;
            self.client.view.env.spawn(self.clone().send_piece(index, offset, piece));
        }
    }

    async fn send_piece(self: Rc<Self>, index: usize, offset: u64, piece: Attachment<E::Buf>) {
        let Some(fragment) = self.streams.borrow()[index].as_ref().map(|it| it.fragment) else { return };
        let (bytes, sent_at) = (piece.len(), self.client.view.env.now());
        let request =
            WriteFragment { id: fragment.id, length: self.fragment_bytes, offset, space: self.space };
        if let Err(error) = self.call(fragment, request, piece).await {
            // Only the first piece that fails has the cause, such as a full drive.
            while self.streams.borrow()[index].as_ref().is_some_and(|it| it.acknowledged_bytes < offset) {
                self.changed.notified().await;
            }
            self.fail(index, error);
        } else if let Some(stream) = &mut self.streams.borrow_mut()[index] {
            self.slowest_response.update(|time| time.max(self.client.view.env.now() - sent_at));
            stream.acknowledged_bytes += bytes as u64;
            stream.queued_bytes -= bytes;
            stream.pieces_in_flight -= 1;
            self.start_sends(index, stream);
        }
        self.spare_cells.borrow_mut().truncate(self.excess_cells());
        self.changed.notify_all();
    }

    async fn seal_slot(self: Rc<Self>, index: usize) {
        let (fragment, checksum) = loop {
            let changed = self.changed.notified();
            match &self.streams.borrow()[index] {
                None => return,
                Some(stream) if stream.pieces_in_flight == 0 => {
                    break (stream.fragment, stream.checksums.summary());
                }
                Some(_) => {}
            }
            changed.await;
        };
        let LayoutLocator { pg, body } = self.locator;
        let header =
            FragmentHeader { pg, body, index: index as u8, data: self.set.data, parity: self.set.parity() };
        match self
            .call(fragment, SealFragment { id: fragment.id, checksum, header }, Attachment::default())
            .await
        {
            Ok(()) => self.sealed.update(|sealed| sealed | 1 << index),
            Err(error) => self.fail(index, error),
        }
        self.changed.notify_all();
    }
}
