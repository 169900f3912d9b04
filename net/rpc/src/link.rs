//! A link: frames over a stream of bytes, with a window that bounds what the receiver holds.
//!
//! Invariant: the link's task reads whatever the peer sends, and writes grants, also while nobody sends or receives, so
//! that two ends cannot wait for each other. It waits only for a buffer for attached bytes. One core.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    convert::Infallible,
    future::Future,
    io,
    rc::Rc,
};

use bytes::{Buf, Bytes, BytesMut};
use stria_env::{
    Env, IoBuf,
    net::{Frame, LinkError, LinkReceiver, LinkSender, Received},
    sync::{Either, Notify, Semaphore, race},
};

use crate::{
    frame::{GRANT_BYTES_MIN, Head, KIND_GRANT, WINDOW_BYTES, decode},
    outbox::Outbox,
};

/// The receiving side of a stream of bytes. Its futures are dropped only together with it.
pub trait Reader<B>: 'static {
    /// Appends the next bytes to `to` and returns their number, 0 at the end of the stream.
    fn read(&mut self, to: &mut BytesMut) -> impl Future<Output = io::Result<usize>>;
    /// Fills `buf` from offset `from` to its length. Fails when the stream ends before.
    fn fill(&mut self, buf: B, from: usize) -> impl Future<Output = (io::Result<()>, B)>;
    /// Number of the node that has proved to be at the other end; `None` when the stream cannot tell.
    fn node(&self) -> Option<u16> {
        None
    }
}

/// The sending side of a stream of bytes. Its futures are dropped only together with it.
pub trait Writer: 'static {
    /// Writes all of `head`, then all of `body`.
    fn write(&mut self, head: Bytes, body: Bytes) -> impl Future<Output = io::Result<()>>;
}

struct Link<B> {
    /// Number of the node at the other end, if that is proved.
    node: Option<u16>,
    outbox: RefCell<Outbox>,
    /// Rings when there may be something to write.
    filled: Notify,
    /// Bytes that the peer still takes.
    room: Rc<Semaphore>,
    /// One task at a time waits for room, so that small frames do not starve a large one.
    turn: Rc<Semaphore>,
    arrived: RefCell<VecDeque<Received<B>>>,
    arrival: Notify,
    /// The window of this end: received frames occupy it until they are stored.
    window: Rc<Semaphore>,
    /// Bytes that the peer may still send. Below what is free in the window by what it has yet to be told.
    granted: Cell<u64>,
    /// Why the link ended.
    end: Cell<Option<LinkError>>,
    ended: Notify,
}

/// The sending half of a link.
pub struct Sender<B: IoBuf>(Rc<Link<B>>);
/// The receiving half of a link.
pub struct Receiver<B: IoBuf>(Rc<Link<B>>);

/// Makes a link of a stream of bytes, behind the preamble. A task of this core moves its bytes until the link ends.
pub fn open<E: Env>(
    env: &E,
    reader: impl Reader<E::Buf>,
    writer: impl Writer,
) -> (Sender<E::Buf>, Receiver<E::Buf>) {
    let link = Rc::new(Link {
        node: reader.node(),
        outbox: RefCell::default(),
        filled: Notify::default(),
        room: Semaphore::new(WINDOW_BYTES),
        turn: Semaphore::new(1),
        arrived: RefCell::default(),
        arrival: Notify::default(),
        window: Semaphore::new(WINDOW_BYTES),
        granted: Cell::new(WINDOW_BYTES),
        end: Cell::new(None),
        ended: Notify::default(),
    });
    let (task, env2) = (link.clone(), env.clone());
    env.spawn(async move {
        let ended = task.ended.notified();
        if task.end.get().is_none() {
            let moved = race(task.read(&env2, reader), task.write(writer));
            if let Either::Second(Either::First(Err(error)) | Either::Second(Err(error))) =
                race(ended, moved).await
            {
                task.finish(error);
            }
        }
    });
    (Sender(link.clone()), Receiver(link))
}

fn broken(error: io::Error) -> LinkError {
    LinkError::Broken(error.kind())
}

impl<B: IoBuf> Link<B> {
    fn finish(&self, error: LinkError) {
        if self.end.get().is_none() {
            self.end.set(Some(error));
            self.ended.notify_all();
            self.arrival.notify_all();
        }
    }

    async fn read<E: Env<Buf = B>>(
        &self,
        env: &E,
        mut reader: impl Reader<B>,
    ) -> Result<Infallible, LinkError> {
        let mut received = BytesMut::new();
        loop {
            while let Some((head, message)) = decode(&mut received)? {
                if head.kind == KIND_GRANT {
                    self.take_grant(u64::from(head.number))?;
                    continue;
                }
                let granted = self.granted.get().checked_sub(head.window_bytes());
                self.granted.set(granted.ok_or(LinkError::Malformed("more than the window"))?);
                if self.may_owe() {
                    self.filled.notify_all();
                }
                let room = self.window.try_take(head.window_bytes()).expect("what is granted is free");
                let attached = match head.attached_bytes {
                    0 => None,
                    bytes => Some(attached(env, &mut reader, &mut received, bytes).await?),
                };
                let Head { kind, flags, number, .. } = head;
                self.arrived.borrow_mut().push_back(Received {
                    kind,
                    flags,
                    number,
                    message,
                    attached,
                    room,
                });
                self.arrival.notify_all();
            }
            if reader.read(&mut received).await.map_err(broken)? == 0 {
                let is_between_frames = received.is_empty();
                return Err(if is_between_frames {
                    LinkError::Closed
                } else {
                    LinkError::Broken(io::ErrorKind::UnexpectedEof)
                });
            }
        }
    }

    /// Whether a grant is due once all that arrived is stored. Until then the link's task need not wake for each frame that is.
    fn may_owe(&self) -> bool {
        WINDOW_BYTES - self.granted.get() >= GRANT_BYTES_MIN
    }

    fn take_grant(&self, bytes: u64) -> Result<(), LinkError> {
        if self.room.free() + bytes > WINDOW_BYTES {
            return Err(LinkError::Malformed("a grant of more than was sent"));
        }
        self.room.add(bytes);
        Ok(())
    }

    async fn write(&self, mut writer: impl Writer) -> Result<Infallible, LinkError> {
        loop {
            let (filled, stored) = (self.filled.notified(), self.window.returned());
            let owed = self.window.free() - self.granted.get();
            if owed >= GRANT_BYTES_MIN {
                self.granted.set(self.window.free());
                let grant = Frame { kind: KIND_GRANT, number: owed as u32, ..Frame::default() };
                self.outbox.borrow_mut().put(Head::of(&grant), grant);
            }
            let next = self.outbox.borrow_mut().take();
            match next {
                Some((head, body)) => writer.write(head, body).await.map_err(broken)?,
                None if self.may_owe() => {
                    race(filled, stored).await;
                }
                None => filled.await,
            }
        }
    }
}

/// Receives `bytes` attached bytes, of which some may have arrived with the message.
async fn attached<E: Env>(
    env: &E,
    reader: &mut impl Reader<E::Buf>,
    received: &mut BytesMut,
    bytes: usize,
) -> Result<E::Buf, LinkError> {
    let mut buf = loop {
        let returned = env.buf_returned();
        if let Some(buf) = env.buf(bytes) {
            break buf;
        }
        returned.await;
    };
    let early = received.len().min(bytes);
    received.copy_to_slice(&mut buf[..early]);
    if early < bytes {
        let (filled, rest) = reader.fill(buf, early).await;
        filled.map_err(broken)?;
        buf = rest;
    }
    Ok(buf)
}

impl<B: IoBuf> LinkSender for Sender<B> {
    async fn send(&self, frame: Frame) -> Result<(), LinkError> {
        let link = &self.0;
        let head = Head::of(&frame);
        assert_ne!(head.kind, KIND_GRANT, "the network's own kind");
        let ended = link.ended.notified();
        if let Some(error) = link.end.get() {
            return Err(error);
        }
        let taken = async {
            let _turn = link.turn.take(1).await;
            link.room.take(head.window_bytes()).await.keep();
        };
        if let Either::First(()) = race(ended, taken).await {
            return Err(link.end.get().expect("set before anybody is told"));
        }
        link.outbox.borrow_mut().put(head, frame);
        link.filled.notify_all();
        Ok(())
    }
}

impl<B: IoBuf> LinkReceiver for Receiver<B> {
    type Buf = B;

    fn node(&self) -> Option<u16> {
        self.0.node
    }

    async fn recv(&mut self) -> Result<Received<B>, LinkError> {
        let link = &self.0;
        loop {
            let arrival = link.arrival.notified();
            if let Some(frame) = link.arrived.borrow_mut().pop_front() {
                return Ok(frame);
            }
            if let Some(error) = link.end.get() {
                return Err(error);
            }
            arrival.await;
        }
    }
}

impl<B: IoBuf> Drop for Sender<B> {
    fn drop(&mut self) {
        self.0.finish(LinkError::Closed);
    }
}

impl<B: IoBuf> Drop for Receiver<B> {
    fn drop(&mut self) {
        self.0.finish(LinkError::Closed);
    }
}
