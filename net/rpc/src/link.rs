//! A framed connection with credit-based flow control, which bounds the receiver's memory.
//!
//! Each connection has a task that keeps reading frames and sending window updates even if the
//! application neither sends nor receives, so two peers cannot deadlock on each other. The task
//! only ever waits for a buffer to hold an attachment. A connection is used by one core.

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
    frame::{Head, KIND_WINDOW_UPDATE, WINDOW_BYTES, WINDOW_UPDATE_BYTES_MIN, decode},
    outbox::FrameQueue,
};

/// The read half of a byte stream. A pending read is cancelled only when the reader is dropped.
pub trait Reader<B>: 'static {
    /// Appends the next bytes to `to` and returns their number, 0 at the end of the stream.
    fn read(&mut self, to: &mut BytesMut) -> impl Future<Output = io::Result<usize>>;
    /// Fills `buf` from offset `from` to its length. Fails when the stream ends before.
    fn fill(&mut self, buf: B, from: usize) -> impl Future<Output = (io::Result<()>, B)>;
    /// Returns the authenticated id of the peer host, or `None` if the stream has no
    /// authentication.
    fn host(&self) -> Option<u16> {
        None
    }
}

/// The write half of a byte stream. A pending write is cancelled only when the writer is dropped.
pub trait Writer: 'static {
    /// Writes all of `head`, then all of `body`.
    fn write(&mut self, head: Bytes, body: Bytes) -> impl Future<Output = io::Result<()>>;
}

struct Connection<B> {
    /// The authenticated id of the peer host, if any.
    host: Option<u16>,
    outbox: RefCell<FrameQueue>,
    /// Notified when there may be something to write.
    output_ready: Notify,
    /// Bytes that this end may still send before it needs a window update.
    send_credit: Rc<Semaphore>,
    arrived: RefCell<VecDeque<Received<B>>>,
    frame_arrived: Notify,
    /// The receive window. A received frame occupies its share until the application releases it.
    window: Rc<Semaphore>,
    /// Bytes that the peer may still send. The free part of `window` is larger by the credit that
    /// has not been sent to the peer yet.
    granted: Cell<u64>,
    /// The reason why the connection closed; `None` while it is open.
    end: Cell<Option<LinkError>>,
    ended: Notify,
}

/// The sending half of a framed connection.
pub struct Sender<B: IoBuf>(Rc<Connection<B>>);
/// The receiving half of a framed connection.
pub struct Receiver<B: IoBuf>(Rc<Connection<B>>);

/// Opens a framed connection over a byte stream whose preamble has been exchanged. Spawns a task on
/// this core that performs the I/O until the connection closes.
pub fn open<E: Env>(
    env: &E,
    reader: impl Reader<E::Buf>,
    writer: impl Writer,
) -> (Sender<E::Buf>, Receiver<E::Buf>) {
    let link = Rc::new(Connection {
        host: reader.host(),
        outbox: RefCell::default(),
        output_ready: Notify::default(),
        send_credit: Semaphore::new(WINDOW_BYTES),
        arrived: RefCell::default(),
        frame_arrived: Notify::default(),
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

fn to_link_error(error: io::Error) -> LinkError {
    LinkError::Broken(error.kind())
}

impl<B: IoBuf> Connection<B> {
    fn finish(&self, error: LinkError) {
        if self.end.get().is_none() {
            self.end.set(Some(error));
            self.ended.notify_all();
            self.frame_arrived.notify_all();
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
                if head.kind == KIND_WINDOW_UPDATE {
                    self.apply_window_update(u64::from(head.number))?;
                    continue;
                }
                let granted = self.granted.get().checked_sub(head.window_bytes());
                self.granted
                    .set(granted.ok_or(LinkError::Malformed("the peer exceeded the flow-control window"))?);
                if self.may_need_window_update() {
                    self.output_ready.notify_all();
                }
                let room =
                    self.window.try_take(head.window_bytes()).expect("granted credit is free in the window");
                let attached = match head.attached_bytes {
                    0 => None,
                    bytes => Some(read_attachment(env, &mut reader, &mut received, bytes).await?),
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
                self.frame_arrived.notify_all();
            }
            if reader.read(&mut received).await.map_err(to_link_error)? == 0 {
                let is_between_frames = received.is_empty();
                return Err(if is_between_frames {
                    LinkError::Closed
                } else {
                    LinkError::Broken(io::ErrorKind::UnexpectedEof)
                });
            }
        }
    }

    /// Whether a window update will be due once all received frames are released. If not, the
    /// connection's task need not wake for each released frame.
    fn may_need_window_update(&self) -> bool {
        WINDOW_BYTES - self.granted.get() >= WINDOW_UPDATE_BYTES_MIN
    }

    fn apply_window_update(&self, bytes: u64) -> Result<(), LinkError> {
        if self.send_credit.free() + bytes > WINDOW_BYTES {
            return Err(LinkError::Malformed("window update exceeds the bytes sent"));
        }
        self.send_credit.add(bytes);
        Ok(())
    }

    async fn write(&self, mut writer: impl Writer) -> Result<Infallible, LinkError> {
        loop {
            let (output_ready, stored) = (self.output_ready.notified(), self.window.returned());
            let unsent_credit = self.window.free() - self.granted.get();
            if unsent_credit >= WINDOW_UPDATE_BYTES_MIN {
                self.granted.set(self.window.free());
                let grant =
                    Frame { kind: KIND_WINDOW_UPDATE, number: unsent_credit as u32, ..Frame::default() };
                self.outbox.borrow_mut().push(Head::of(&grant), grant);
            }
            let next = self.outbox.borrow_mut().take();
            match next {
                Some((head, body)) => writer.write(head, body).await.map_err(to_link_error)?,
                None if self.may_need_window_update() => {
                    race(output_ready, stored).await;
                }
                None => output_ready.await,
            }
        }
    }
}

/// Receives an attachment of `bytes` bytes, part of which may already be in `received`.
async fn read_attachment<E: Env>(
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
        filled.map_err(to_link_error)?;
        buf = rest;
    }
    Ok(buf)
}

impl<B: IoBuf> LinkSender for Sender<B> {
    async fn send(&self, frame: Frame) -> Result<(), LinkError> {
        let link = &self.0;
        let head = Head::of(&frame);
        assert_ne!(head.kind, KIND_WINDOW_UPDATE, "this kind is reserved for window updates");
        let ended = link.ended.notified();
        if let Some(error) = link.end.get() {
            return Err(error);
        }
        let taken = async {
            link.send_credit.take(head.window_bytes()).await.keep();
        };
        if let Either::First(()) = race(ended, taken).await {
            return Err(link.end.get().expect("the error is set before waiters are notified"));
        }
        link.outbox.borrow_mut().push(head, frame);
        link.output_ready.notify_all();
        Ok(())
    }
}

impl<B: IoBuf> LinkReceiver for Receiver<B> {
    type Buf = B;

    fn host(&self) -> Option<u16> {
        self.0.host
    }

    async fn recv(&mut self) -> Result<Received<B>, LinkError> {
        let link = &self.0;
        loop {
            let frame_arrived = link.frame_arrived.notified();
            if let Some(frame) = link.arrived.borrow_mut().pop_front() {
                return Ok(frame);
            }
            if let Some(error) = link.end.get() {
                return Err(error);
            }
            frame_arrived.await;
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
