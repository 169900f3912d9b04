//! Streams of TCP, and their two halves, which two tasks use at the same time.
//!
//! Invariant: bytes the kernel has delivered are never lost by dropping a future: a receive in
//! flight belongs to the receiver, and the next receive takes what it brought. After an abandoned
//! send the sender refuses to send, because it is unknown which bytes left. Used by one core only.

use crate::{
    core::{Inner, OpHandle},
    ops::{OpData, OwnedFd, SendVectors},
    recv_buf::RecvBuf,
    send_file::BodyFile,
    slab::SlabBuf,
    sys::{self, Completion, SockAddr, Sys},
};
use bytes::{Buf, Bytes};
use std::{
    cell::Cell,
    future::poll_fn,
    io,
    net::SocketAddr,
    os::fd::FromRawFd,
    rc::{Rc, Weak},
    task::{Context, Poll, ready},
};

/// The largest number of bytes of one send or receive operation; longer transfers take several.
const TRANSFER_BYTES_MAX: usize = 1 << 30;
/// Bytes of a body in a [`BodyFile`] that are copied in order to wait for a full socket.
const WAITING_SEND_BYTES: usize = 16 << 10;

/// A TCP connection. Its socket is closed when the stream, or both of its halves, are dropped and
/// its operations have ended.
pub struct TcpStream {
    receiver: TcpReceiver,
    sender: TcpSender,
}

/// The half of a connection that receives.
pub struct TcpReceiver {
    core: Rc<Inner>,
    fd: Rc<OwnedFd>,
    receiving: Option<OpHandle>,
    /// Offsets in the buffer of an abandoned `recv_into`: the start of the range to fill, and
    /// (`into_at`) where the operation in flight writes.
    into_start: usize,
    into_at: usize,
    /// Received bytes that no call of `recv` or `recv_into` has returned yet.
    leftover: Option<RecvBuf>,
    /// Whether the kernel reported at the last receive that the socket was drained.
    expect_empty: bool,
}

/// The half of a connection that sends.
pub struct TcpSender {
    core: Rc<Inner>,
    fd: Rc<OwnedFd>,
    is_broken: Cell<bool>,
}

impl TcpStream {
    pub(crate) fn new(core: Rc<Inner>, fd: Rc<OwnedFd>) -> Self {
        let sender = TcpSender { core: core.clone(), fd: fd.clone(), is_broken: Cell::new(false) };
        let receiver = TcpReceiver {
            core,
            fd,
            receiving: None,
            into_start: 0,
            into_at: 0,
            leftover: None,
            expect_empty: false,
        };
        Self { receiver, sender }
    }

    fn fd(&self) -> &Rc<OwnedFd> {
        &self.sender.fd
    }

    /// The halves of the stream, which two tasks of this core can use at the same time.
    #[must_use]
    pub fn into_halves(self) -> (TcpSender, TcpReceiver) {
        (self.sender, self.receiver)
    }

    /// Ends the receive that a dropped future has left in flight, and returns whether
    /// [`Self::into_descriptor`] will succeed. Bytes that have arrived come with the next receive.
    /// A receive that waits for a buffer does not end, so the caller needs a timeout.
    pub async fn cancel_receive(&mut self) -> bool {
        let receiver = &mut self.receiver;
        if let Some(operation) = &mut receiver.receiving {
            if !operation.is_done() {
                operation.cancel();
            }
            let (completion, data) = operation.await;
            receiver.receiving = None;
            if let Some(outcome) = receiver.received(completion, data) {
                // After an error, the next receive reports the end of the stream.
                receiver.put_back(outcome.unwrap_or_else(|_| RecvBuf::empty()));
                return false;
            }
        }
        // Each half has one reference.
        receiver.leftover.is_none() && Rc::strong_count(&receiver.fd) == 2
    }

    /// Takes the connection from this core, so that another one can [adopt](crate::Core::adopt) it.
    /// `None` when the stream holds received bytes or an operation is in flight: bytes would stay
    /// behind, so the connection is closed.
    #[must_use]
    pub fn into_descriptor(self) -> Option<std::os::fd::OwnedFd> {
        let Self { receiver, sender } = self;
        if receiver.receiving.is_some() || receiver.leftover.is_some() {
            return None;
        }
        drop(receiver);
        // An operation in flight would be another owner.
        let fd = Rc::into_inner(sender.fd)?.release();
        // SAFETY: the descriptor is open and has no other owner.
        Some(unsafe { std::os::fd::OwnedFd::from_raw_fd(fd) })
    }

    /// Receives as [`TcpReceiver::recv`] does.
    ///
    /// # Errors
    /// The error of the connection.
    pub async fn recv(&mut self) -> io::Result<RecvBuf> {
        self.receiver.recv().await
    }

    /// Receives as [`TcpReceiver::recv_into`] does.
    ///
    /// # Panics
    /// When the range is not within the buffer's capacity.
    pub async fn recv_into(
        &mut self,
        buf: SlabBuf,
        from: usize,
        to: usize,
        exact: bool,
    ) -> (io::Result<usize>, SlabBuf) {
        self.receiver.recv_into(buf, from, to, exact).await
    }

    /// Gives received bytes back as [`TcpReceiver::put_back`] does.
    ///
    /// # Panics
    /// When the stream already holds received bytes that no receive has returned yet.
    pub fn put_back(&mut self, received: RecvBuf) {
        self.receiver.put_back(received);
    }

    /// Sends as [`TcpSender::send`] does.
    ///
    /// # Errors
    /// The errors of [`TcpSender::send`].
    pub async fn send(&mut self, head: impl Into<Bytes>, body: Bytes) -> io::Result<()> {
        self.sender.send(head, body).await
    }

    /// Sends all of `bytes`.
    ///
    /// # Errors
    /// The errors of [`TcpSender::send`].
    pub async fn send_bytes(&mut self, bytes: Bytes) -> io::Result<()> {
        self.sender.send(Bytes::new(), bytes).await
    }

    /// Says that nothing more will be sent; the peer sees the end of the stream.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn shutdown_write(&self) -> io::Result<()> {
        // SAFETY: the call takes no pointers.
        let rc = unsafe { libc::shutdown(self.fd().fd, libc::SHUT_WR) };
        if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Closes the connection with a TCP reset instead of a graceful shutdown.
    pub fn abort(self) {
        reset_at_close(self.fd());
    }

    /// A handle that can end the connection without the stream.
    #[must_use]
    pub fn abort_handle(&self) -> AbortHandle {
        AbortHandle(Rc::downgrade(self.fd()))
    }

    /// The address of the connection's peer.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        // SAFETY: the caller passes space for any address, and for its length.
        SockAddr::from_kernel(|addr, bytes| unsafe { libc::getpeername(self.fd().fd, addr, bytes) })
    }

    /// The local address of the connection.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        // SAFETY: the caller passes space for any address, and for its length.
        SockAddr::from_kernel(|addr, bytes| unsafe { libc::getsockname(self.fd().fd, addr, bytes) })
    }
}

impl TcpReceiver {
    /// Waits for the next bytes. They come in a buffer that is taken only when they arrive; it is
    /// empty at the end of the stream. The future may be dropped (a timeout): the bytes come with
    /// the next call.
    ///
    /// # Errors
    /// The error of the connection.
    pub async fn recv(&mut self) -> io::Result<RecvBuf> {
        if let Some(leftover) = self.leftover.take() {
            return Ok(leftover);
        }
        poll_fn(|context| self.poll_recv(context)).await
    }

    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<io::Result<RecvBuf>> {
        loop {
            let operation = self.receiving.get_or_insert_with(|| {
                let sys = Sys::Recv { fd: self.fd.fd, expect_empty: self.expect_empty };
                self.core.submit(&sys, OpData::Recv(self.fd.clone()))
            });
            let (completion, data) = ready!(operation.poll(context.waker()));
            self.receiving = None;
            if let Some(outcome) = self.received(completion, data) {
                return Poll::Ready(outcome);
            }
        }
    }

    /// The outcome of a receive operation that ended; `None` when it was cancelled or interrupted
    /// before any byte.
    fn received(&mut self, completion: Completion, data: OpData) -> Option<io::Result<RecvBuf>> {
        self.expect_empty = !completion.nonempty;
        if let OpData::RecvInto(_, buf) = data {
            let end = self.into_at + completion.result.max(0) as usize;
            if end > self.into_start {
                return Some(Ok(RecvBuf::slab(buf, self.into_start, end)));
            }
        }
        match completion.result {
            0 => {
                if let Some(index) = completion.buffer {
                    self.core.provide(index);
                }
                Some(Ok(RecvBuf::empty()))
            }
            result if result > 0 => {
                let index = completion.buffer.expect("the kernel names the buffer it filled");
                Some(Ok(RecvBuf::shared(self.core.clone(), index, result as usize)))
            }
            result if cut_off(result) && !self.core.closing.get() => None,
            result => Some(Err(io::Error::from_raw_os_error(-result))),
        }
    }

    /// Receives into `buf[from..to]`, whatever the visible length of `buf`, and returns the number
    /// of bytes: `to - from` when `exact` (less only at the end of the stream), else whatever
    /// arrives first. The future may be dropped: the buffer returns when the kernel is done with
    /// it, and the bytes come with the next call.
    ///
    /// # Panics
    /// When the range is not within the buffer's capacity.
    pub async fn recv_into(
        &mut self,
        mut buf: SlabBuf,
        from: usize,
        to: usize,
        exact: bool,
    ) -> (io::Result<usize>, SlabBuf) {
        assert!(from <= to && to <= buf.capacity(), "{from}..{to} of {}", buf.capacity());
        if from == to {
            return (Ok(0), buf);
        }
        if self.receiving.is_some() && self.leftover.is_none() {
            match poll_fn(|context| self.poll_recv(context)).await {
                Ok(received) if received.is_empty() => return (Ok(0), buf),
                Ok(received) => self.leftover = Some(received),
                Err(error) => return (Err(error), buf),
            }
        }
        let at = from + self.take_leftover(&mut buf, from, to);
        if at == to || (at > from && !exact) {
            return (Ok(at - from), buf);
        }
        self.recv_direct(buf, from, at, to, exact).await
    }

    fn take_leftover(&mut self, buf: &mut SlabBuf, from: usize, to: usize) -> usize {
        let Some(leftover) = &mut self.leftover else { return 0 };
        let count = leftover.len().min(to - from);
        // SAFETY: `from + count` is at most `to`, which is within the buffer's capacity, and the
        // leftover bytes are in another buffer.
        unsafe { std::ptr::copy_nonoverlapping(leftover.as_ptr(), buf.ptr().add(from), count) };
        leftover.advance(count);
        if leftover.is_empty() {
            self.leftover = None;
        }
        count
    }

    async fn recv_direct(
        &mut self,
        mut buf: SlabBuf,
        from: usize,
        mut at: usize,
        to: usize,
        exact: bool,
    ) -> (io::Result<usize>, SlabBuf) {
        buf.assert_mutable();
        loop {
            let bytes = (to - at).min(TRANSFER_BYTES_MAX) as u32;
            // SAFETY: `at` is less than `to`, which is within the buffer's capacity.
            let ptr = unsafe { buf.ptr().add(at) };
            let sys = Sys::RecvInto { fd: self.fd.fd, ptr, bytes, all: exact };
            self.into_start = from;
            self.into_at = at;
            self.receiving = Some(self.core.submit(&sys, OpData::RecvInto(self.fd.clone(), buf)));
            let mut abandoned = CancelReceive(self);
            let (completion, data) = poll_fn(|context| abandoned.poll(context)).await;
            drop(abandoned);
            let OpData::RecvInto(_, returned) = data else { unreachable!("the operation's own data") };
            buf = returned;
            self.expect_empty = !completion.nonempty;
            match completion.result {
                0 => return (Ok(at - from), buf),
                result if result > 0 => at += result as usize,
                result if cut_off(result) && !self.core.closing.get() => {}
                result => return (Err(io::Error::from_raw_os_error(-result)), buf),
            }
            if at == to || (at > from && !exact) {
                return (Ok(at - from), buf);
            }
        }
    }

    /// Gives received bytes back: the next receive begins with them.
    ///
    /// # Panics
    /// When the stream already holds received bytes that no receive has returned yet.
    pub fn put_back(&mut self, received: RecvBuf) {
        assert!(self.leftover.is_none(), "bytes given back come before all others");
        self.leftover = (!received.is_empty()).then_some(received);
    }
}

impl TcpSender {
    /// Sends all of `head` and `body`, with one call where possible. After a `send` whose future
    /// was dropped, sending is refused.
    ///
    /// # Errors
    /// The error of the connection; `BrokenPipe` after an abandoned send.
    pub async fn send(&mut self, head: impl Into<Bytes>, body: Bytes) -> io::Result<()> {
        if self.is_broken.replace(true) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        match BodyFile::of(&body) {
            // Boxed, so that the future of every small send does not grow.
            Some(file) => Box::pin(self.send_from_file(file, head.into(), body)).await?,
            None => self.send_parts(head.into(), body).await?,
        }
        self.is_broken.set(false);
        Ok(())
    }

    async fn send_from_file(&self, file: BodyFile, mut head: Bytes, mut body: Bytes) -> io::Result<()> {
        while !body.is_empty() {
            self.set_nonblocking(true)?;
            let may_be_writable = file.send(self.fd.fd, &mut head, &mut body);
            self.set_nonblocking(false)?;
            if !may_be_writable {
                // An ordinary send waits until the socket is writable, or reports its error.
                let next = body.split_to(body.len().min(WAITING_SEND_BYTES));
                self.send_parts(std::mem::take(&mut head), next).await?;
            } else if !body.is_empty() {
                stria_env::yield_now().await;
            }
        }
        Ok(())
    }

    /// Switches the mode of a socket that is otherwise blocking, because `sendfile` has no flag for
    /// that. The sockets of the epoll back end never block.
    fn set_nonblocking(&self, is_nonblocking: bool) -> io::Result<()> {
        if self.core.sockets_nonblocking() {
            return Ok(());
        }
        let value = libc::c_int::from(is_nonblocking);
        // SAFETY: the kernel reads one integer, which lives for the call.
        let rc = unsafe { libc::ioctl(self.fd.fd, libc::FIONBIO, &raw const value) };
        if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    async fn send_parts(&self, mut head: Bytes, mut body: Bytes) -> io::Result<()> {
        loop {
            if head.is_empty() {
                std::mem::swap(&mut head, &mut body);
            }
            if head.is_empty() {
                return Ok(());
            }
            let result = if body.is_empty() {
                self.send_one(&mut head).await
            } else {
                self.send_two(&mut head, &mut body).await
            };
            let mut sent = match result {
                result if cut_off(result) && !self.core.closing.get() => continue,
                result => sys::check(result)?,
            };
            let of_head = sent.min(head.len());
            head.advance(of_head);
            sent -= of_head;
            body.advance(sent);
        }
    }

    async fn send_one(&self, bytes: &mut Bytes) -> i32 {
        let length = bytes.len().min(TRANSFER_BYTES_MAX) as u32;
        let sys = Sys::Send { fd: self.fd.fd, ptr: bytes.as_ptr(), bytes: length };
        let data = OpData::Send(self.fd.clone(), std::mem::take(bytes));
        let (completion, data) = self.core.submit(&sys, data).await;
        let OpData::Send(_, returned) = data else { unreachable!("the operation's own data") };
        *bytes = returned;
        completion.result
    }

    async fn send_two(&self, head: &mut Bytes, body: &mut Bytes) -> i32 {
        let spare = self.core.send_vectors.borrow_mut().pop();
        let mut vectors = spare.unwrap_or_else(SendVectors::boxed);
        vectors.set(head, body);
        let sys = Sys::SendMsg { fd: self.fd.fd, message: &raw const vectors.message };
        let parts = [std::mem::take(head), std::mem::take(body)];
        let (completion, data) =
            self.core.submit(&sys, OpData::SendMsg(self.fd.clone(), parts, vectors)).await;
        let OpData::SendMsg(fd, [first, second], vectors) = data else {
            unreachable!("the operation's own data")
        };
        self.core.reclaim(OpData::SendMsg(fd, [Bytes::new(), Bytes::new()], vectors));
        *head = first;
        *body = second;
        completion.result
    }
}

/// Aborts a connection from outside the task that owns the stream. The default value represents a
/// closed connection.
#[derive(Default)]
pub struct AbortHandle(Weak<OwnedFd>);

impl AbortHandle {
    /// Ends both directions: sends and receives in flight fail now, and the peer sees a reset when
    /// the stream is dropped.
    pub fn cut(&self) {
        let Some(fd) = self.0.upgrade() else { return };
        reset_at_close(&fd);
        // SAFETY: the call takes no pointers. It fails when the connection is gone already, which
        // is no problem here.
        unsafe { libc::shutdown(fd.fd, libc::SHUT_RDWR) };
    }
}

fn reset_at_close(fd: &OwnedFd) {
    let linger = libc::linger { l_onoff: 1, l_linger: 0 };
    let bytes = size_of::<libc::linger>() as libc::socklen_t;
    // SAFETY: the kernel reads one `linger`, which lives for the call. If the call fails, the
    // connection is closed in order instead.
    unsafe { libc::setsockopt(fd.fd, libc::SOL_SOCKET, libc::SO_LINGER, (&raw const linger).cast(), bytes) };
}

/// Whether an operation with this result was cancelled or interrupted, so that it has to be
/// repeated.
fn cut_off(result: i32) -> bool {
    result == -libc::ECANCELED || result == -libc::EINTR
}

/// Cancels the receive in flight when the future that wanted it is dropped; the receiver keeps the
/// outcome.
struct CancelReceive<'a>(&'a mut TcpReceiver);

impl CancelReceive<'_> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<(Completion, OpData)> {
        let operation = self.0.receiving.as_mut().expect("set before the first poll");
        let outcome = ready!(operation.poll(context.waker()));
        self.0.receiving = None;
        Poll::Ready(outcome)
    }
}

impl Drop for CancelReceive<'_> {
    fn drop(&mut self) {
        if let Some(operation) = &self.0.receiving
            && !operation.is_done()
        {
            operation.cancel();
        }
    }
}

impl SendVectors {
    fn boxed() -> Box<Self> {
        // SAFETY: null pointers and zero lengths are valid in both structures.
        Box::new(unsafe { std::mem::zeroed() })
    }

    fn set(&mut self, head: &Bytes, body: &Bytes) {
        let part = |bytes: &Bytes| libc::iovec {
            iov_base: bytes.as_ptr().cast_mut().cast(),
            iov_len: bytes.len().min(TRANSFER_BYTES_MAX),
        };
        self.parts = [part(head), part(body)];
        self.message.msg_iov = self.parts.as_mut_ptr();
        self.message.msg_iovlen = self.parts.len();
    }
}
