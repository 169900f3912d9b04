//! Connections of a port that anybody may reach. Only a small number is served at once, and no client can use them all up.
//!
//! Invariant: a new connection is always served. When there are too many connections, the client that has most of them loses
//! its oldest one. A client that does not read its answer loses its connection. Runs on the control thread, and on the thread "links".

use std::{
    collections::BTreeMap,
    future::Future,
    io,
    net::IpAddr,
    pin::Pin,
    sync::{Arc, MutexGuard, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    task::AbortHandle,
    time::{Sleep, sleep},
};

use crate::qos::client_of;

/// Largest number of connections to one port that are served at once.
const CONNECTIONS_MAX: usize = 64;
/// Largest number of connections that have a [`Seat`] beside them. One account gets half of those that the others leave: alone, as many as a barrier
/// has parties.
const SEATS_MAX: usize = 2_000;
/// A client that takes no byte of its answer for this long loses its connection.
const WRITE_PATIENCE: Duration = Duration::from_secs(10);

/// The connections that are served, oldest first: address of the client, and the handle that ends the connection's task.
#[derive(Default)]
pub struct Slots(Vec<(IpAddr, AbortHandle, Seat)>);

/// What lets a connection stay although newer ones come. Clones belong to the same connection.
#[derive(Clone, Default)]
pub struct Seat(Arc<OnceLock<Taken>>);

impl Seat {
    /// Lets the connection stay for as long as it lasts, and count no more, unless too many of this account do. For clients that have proved who they are,
    /// and wait for something.
    pub fn take(&self, account: &str) {
        // A second seat of the connection is given back.
        let _ = Taken::new(account).map(|seat| self.0.set(seat));
    }

    /// Returns whether [`Self::take`] found a free seat.
    #[must_use]
    pub fn is_taken(&self) -> bool {
        self.0.get().is_some()
    }
}

/// The number of seats of each account that has any.
#[expect(clippy::disallowed_types, reason = "no data core counts seats")]
fn seats() -> MutexGuard<'static, BTreeMap<String, usize>> {
    static SEATS: std::sync::Mutex<BTreeMap<String, usize>> = std::sync::Mutex::new(BTreeMap::new());
    SEATS.lock().expect("nothing panics while it counts")
}

/// A seat of this account, which is given back when dropped.
struct Taken(String);

impl Taken {
    /// Takes a seat; `None` when the account has as many as are free.
    fn new(account: &str) -> Option<Self> {
        let mut seats = seats();
        let free = SEATS_MAX - seats.values().sum::<usize>();
        (seats.get(account).copied().unwrap_or(0) < free).then(|| {
            *seats.entry(account.to_owned()).or_default() += 1;
            Self(account.to_owned())
        })
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let mut seats = seats();
        seats.entry(self.0.clone()).and_modify(|count| *count -= 1);
        seats.retain(|_, count| *count > 0);
    }
}

impl Slots {
    /// Adds a connection, ending another one when there are too many.
    pub fn add(&mut self, client: IpAddr, served: AbortHandle, seat: Seat) {
        let client = client_of(Some(client));
        self.0.retain(|(_, served, seat)| !served.is_finished() && seat.0.get().is_none());
        if self.0.len() >= CONNECTIONS_MAX {
            let mut counts = BTreeMap::<IpAddr, usize>::new();
            self.0.iter().for_each(|(client, ..)| *counts.entry(*client).or_default() += 1);
            let most = counts.values().max().copied();
            // Of the clients that have most connections, the one with the oldest connection loses it: answers take
            // milliseconds, so an old connection is hardly in use.
            if let Some(nth) = self.0.iter().position(|(client, ..)| counts.get(client).copied() == most) {
                self.0.remove(nth).1.abort();
            }
        }
        self.0.push((client, served, seat));
    }
}

/// A connection that fails when its client takes nothing for ten seconds.
pub struct Patient {
    stream: TcpStream,
    /// When the connection fails; `None` unless a write waits for the client.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Patient {
    /// Takes over a connection.
    #[must_use]
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, deadline: None }
    }

    fn judge<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.deadline = None;
            return written;
        }
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(WRITE_PATIENCE)));
        ready!(deadline.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Patient {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buf)
    }
}

impl AsyncWrite for Patient {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.judge(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.judge(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_leaves_seats_to_others() {
        let take_all = |account| std::iter::from_fn(|| Taken::new(account)).collect::<Vec<_>>();
        let (first, second) = (take_all("first"), take_all("second"));
        assert_eq!((first.len(), second.len()), (1_000, 500));
        drop((first, second));
        assert!(seats().is_empty());
    }

    /// A former bug: when all clients had one connection each, that of the highest address was ended, though it was the newest.
    #[tokio::test]
    async fn the_oldest_connection_of_whoever_has_most_gives_way() {
        let mut slots = Slots::default();
        let address = |last: usize| IpAddr::from([192, 0, 2, last as u8]);
        for last in (0..CONNECTIONS_MAX).chain([200, 200, 201]) {
            slots.add(
                address(last),
                tokio::spawn(std::future::pending::<()>()).abort_handle(),
                Seat::default(),
            );
        }
        let served: Vec<IpAddr> = slots.0.iter().map(|(client, ..)| *client).collect();
        let expected: Vec<IpAddr> = (2..CONNECTIONS_MAX).chain([200, 201]).map(address).collect();
        assert_eq!(served, expected);
    }
}
