//! Streams the fragments of one body to their holders, and seals them.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    pin::pin,
    rc::Rc,
};

use stria_engine::{
    EngineError,
    calls::LayoutLocator,
    layout::{Fragment, FragmentHeader, FragmentSet},
};
use stria_env::{
    Env, IoBuf,
    sync::{Either, Notify, race},
    wait::{self, Wait},
};
use stria_erasure::{Encoder, FragmentPiece, Striping};
use stria_placement::{DriveId, SyncState};
use stria_store::{BlockChecksums, StoreError};

use super::{FragmentClient, group_by_holder, holder_of};
use crate::{
    error::{PgError, RpcError},
    rpc::{Attachment, ReleaseFragments, Rpc, Scratch, SealFragment, WriteFragment},
    timeouts::{self, Clock},
};

/// The stream of one fragment. Its pieces are sent one at a time, by a task that runs while there
/// are any.
struct FragmentStream<B> {
    fragment: Fragment,
    /// The pieces that the holder has not acknowledged. The first is being sent.
    queue: VecDeque<Attachment<B>>,
    acknowledged_bytes: u64,
    checksums: BlockChecksums,
}

impl<B: IoBuf> FragmentStream<B> {
    fn queued_bytes(&self) -> usize {
        self.queue.iter().map(|piece| piece.len()).sum()
    }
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
    is_enough: Box<dyn Fn(&FragmentSet) -> bool>,
    /// `None` for a slot that is not written or has failed.
    streams: RefCell<Vec<Option<FragmentStream<E::Buf>>>>,
    sealed: Cell<u32>,
    /// Set if a holder has failed for lack of space.
    full: Cell<Option<StoreError>>,
    changed: Notify,
}

impl<E: Env> FragmentStreams<E> {
    /// Prepares a stream for each fragment of `set`, which belongs to a body of `body_bytes`.
    pub(crate) fn new(
        client: &Rc<FragmentClient<E>>,
        locator: LayoutLocator,
        set: FragmentSet,
        body_bytes: u64,
        is_enough: impl Fn(&FragmentSet) -> bool + 'static,
    ) -> Rc<Self> {
        let stream = |fragment: Fragment| FragmentStream {
            fragment,
            queue: VecDeque::new(),
            acknowledged_bytes: 0,
            checksums: BlockChecksums::new(fragment.id, None),
        };
        Rc::new(Self {
            client: client.clone(),
            locator,
            fragment_bytes: Striping::new(body_bytes, set.data, set.cell_log2).fragment_bytes(),
            is_enough: Box::new(is_enough),
            streams: RefCell::new(set.slots.iter().map(|slot| slot.map(stream)).collect()),
            set,
            sealed: Cell::new(0),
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
    /// pieces share the memory of `bytes`.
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
        self.write(pieces).await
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
        for (index, mut piece) in pieces {
            let Some(stream) = &mut self.streams.borrow_mut()[index] else { continue };
            piece.add_to(&mut stream.checksums);
            stream.queue.push_back(piece);
            if stream.queue.len() == 1 {
                self.client.view.env.spawn(self.clone().send_queued(index));
            }
        }
        let window_bytes = (usize::from(self.set.parity()) + 2) << self.set.cell_log2;
        loop {
            let changed = self.changed.notified();
            self.check_enough()?;
            if self.streams.borrow().iter().flatten().map(FragmentStream::queued_bytes).sum::<usize>()
                <= window_bytes
            {
                return Ok(());
            }
            let stall = self.client.view.env.sleep_for(timeouts::FRAGMENT_STALL);
            if let Either::Second(()) = wait::on(Wait::Replication, pin!(race(changed, stall))).await {
                self.drop_slowest();
            }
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
                    timeouts::IN_SYNC_LAG
                };
                deadline = Some(now + wait.max(now - started));
            }
            if sealed == self.live_slots() || deadline.is_some_and(|deadline| now >= deadline) {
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
        let queued = |index: &usize| self.streams.borrow()[*index].as_ref().map(FragmentStream::queued_bytes);
        if let Some(index) = (0..self.set.slots.len()).max_by_key(queued)
            && (self.is_enough)(&self.set.masked(self.live_slots() & !(1 << index)))
        {
            self.fail(index, RpcError::NoResponse);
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

    async fn send_queued(self: Rc<Self>, index: usize) {
        let next_piece = || {
            let streams = self.streams.borrow();
            let stream = streams[index].as_ref()?;
            Some((stream.fragment, stream.acknowledged_bytes, stream.queue.front()?.clone()))
        };
        while let Some((fragment, offset, piece)) = next_piece() {
            let request = WriteFragment { id: fragment.id, length: self.fragment_bytes, offset };
            if let Err(error) = self.call(fragment, request, piece).await {
                self.fail(index, error);
            } else if let Some(stream) = &mut self.streams.borrow_mut()[index] {
                stream.acknowledged_bytes += stream.queue.pop_front().map_or(0, |piece| piece.len() as u64);
            }
            self.changed.notify_all();
        }
    }

    async fn seal_slot(self: Rc<Self>, index: usize) {
        let (fragment, checksum) = loop {
            let changed = self.changed.notified();
            match &self.streams.borrow()[index] {
                None => return,
                Some(stream) if stream.queue.is_empty() => {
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
