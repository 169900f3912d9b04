//! A log's writer thread, and the bounded queue in front of it.
//!
//! The queue of a log of requests holds at most [`BATCHES_MAX`] batches, and senders never block.
//! Cores hold [`Writer`]s; only the thread accesses the target.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use stria_config::Format;

/// Maximum number of queued batches. A batch is about 32 KiB.
const BATCHES_MAX: usize = 128;
/// The interval at which the thread checks for a reopen or stop request.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time between two warnings about the same log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time that the end of the process waits for the last lines to be written.
const END_WAIT: Duration = Duration::from_secs(5);

/// Lines that are written together.
#[derive(Default)]
pub struct Batch {
    /// The lines, each with its line break.
    pub bytes: Vec<u8>,
    /// Number of the lines.
    pub lines: u64,
}

/// The destination of a log.
pub trait Target: Send {
    /// Writes whole lines, or none of them.
    ///
    /// # Errors
    /// The lines were not written.
    fn write(&mut self, lines: &[u8]) -> io::Result<()>;

    /// The size up to which batches that are waiting are joined into one write.
    fn preferred_bytes(&self) -> usize {
        0
    }

    /// Opens the target again by its name, because an operator has moved the file away.
    ///
    /// # Errors
    /// The target cannot be opened; what was open stays in use.
    fn reopen(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct State {
    dropped: AtomicU64,
    /// The number of batches in the queue.
    queued: AtomicUsize,
    reopens: AtomicBool,
    ends: AtomicBool,
}

/// Hands lines to the thread of a log. Clones belong to the same log.
#[derive(Clone)]
pub struct Writer {
    name: &'static str,
    format: Format,
    queue: SyncSender<Batch>,
    state: Arc<State>,
}

impl Writer {
    /// Starts the thread of the log `name`, which writes to `target`.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn start(
        name: &'static str,
        format: Format,
        target: Box<dyn Target>,
    ) -> io::Result<(Self, JoinHandle<()>)> {
        Self::start_with_capacity(name, format, target, BATCHES_MAX)
    }

    /// Like [`Self::start`], with a queue of `batches_max` batches.
    pub(super) fn start_with_capacity(
        name: &'static str,
        format: Format,
        target: Box<dyn Target>,
        batches_max: usize,
    ) -> io::Result<(Self, JoinHandle<()>)> {
        let (queue, batches) = sync_channel(batches_max);
        let state = Arc::<State>::default();
        let thread =
            Thread { name, target, batches, state: state.clone(), warned_at: None, dropped_reported: 0 };
        let thread = thread::Builder::new().name(name.replace(' ', "-")).spawn(move || thread.run())?;
        Ok((Self { name, format, queue, state }, thread))
    }

    /// The form of this log's lines.
    #[must_use]
    pub fn format(&self) -> Format {
        self.format
    }

    /// Name of the log for display, such as `request log`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Queues a batch, or drops it if the queue is full.
    pub fn take(&self, batch: Batch) {
        let lines = batch.lines;
        self.state.queued.fetch_add(1, Ordering::Relaxed);
        if self.queue.try_send(batch).is_err() {
            self.state.queued.fetch_sub(1, Ordering::Relaxed);
            self.state.dropped.fetch_add(lines, Ordering::Relaxed);
        }
    }

    /// Whether there is room for the audit record of a request that has ended with `status`, which
    /// otherwise counts as dropped. Anyone can cause failures, so they get only half of the queue.
    #[must_use]
    pub fn admits(&self, status: u16) -> bool {
        let has_capacity = status < 400 || self.state.queued.load(Ordering::Relaxed) < BATCHES_MAX / 2;
        if !has_capacity {
            self.state.dropped.fetch_add(1, Ordering::Relaxed);
        }
        has_capacity
    }

    /// Number of lines that were dropped since the start.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.state.dropped.load(Ordering::Relaxed)
    }

    /// Makes the thread open its file again.
    pub fn reopen(&self) {
        self.state.reopens.store(true, Ordering::Relaxed);
    }

    /// Stops the thread after it has written all queued lines. Gives up after five seconds, for
    /// example on a blocked pipe.
    pub fn end(&self, thread: &JoinHandle<()>) {
        self.state.ends.store(true, Ordering::Relaxed);
        let give_up = Instant::now() + END_WAIT;
        while !thread.is_finished() && Instant::now() < give_up {
            thread::sleep(Duration::from_millis(5));
        }
        if !thread.is_finished() {
            tracing::warn!(
                "the last lines of the {} were not written, because its destination is blocked",
                self.name
            );
        }
    }
}

/// The state of a log's writer thread.
struct Thread {
    name: &'static str,
    target: Box<dyn Target>,
    batches: Receiver<Batch>,
    state: Arc<State>,
    /// The time of the last warning, if any.
    warned_at: Option<Instant>,
    /// Number of dropped lines that warnings have already reported.
    dropped_reported: u64,
}

impl Thread {
    fn run(mut self) {
        loop {
            // Read the flag first, so that all batches sent before it was set are already in the
            // queue.
            let ends = self.state.ends.load(Ordering::Relaxed);
            let next = self.batches.recv_timeout(if ends { Duration::ZERO } else { LOOK_INTERVAL });
            if self.state.reopens.swap(false, Ordering::Relaxed)
                && let Err(error) = self.target.reopen()
            {
                tracing::error!("cannot reopen the {}: {error}; continuing with the old file", self.name);
            }
            match next {
                Ok(batch) => self.write(batch),
                Err(RecvTimeoutError::Timeout) if !ends => {}
                Err(_) => return,
            }
        }
    }

    fn write(&mut self, mut batch: Batch) {
        self.state.queued.fetch_sub(1, Ordering::Relaxed);
        while batch.bytes.len() < self.target.preferred_bytes()
            && let Ok(next) = self.batches.try_recv()
        {
            self.state.queued.fetch_sub(1, Ordering::Relaxed);
            batch.bytes.extend_from_slice(&next.bytes);
            batch.lines += next.lines;
        }
        let written = self.target.write(&batch.bytes);
        if written.is_err() {
            self.state.dropped.fetch_add(batch.lines, Ordering::Relaxed);
        }
        let dropped = self.state.dropped.load(Ordering::Relaxed);
        let is_time = self.warned_at.is_none_or(|then| then.elapsed() >= WARNING_INTERVAL);
        if dropped > self.dropped_reported && is_time {
            let why =
                written.err().map_or("the destination is too slow".to_owned(), |error| error.to_string());
            let lines = dropped - std::mem::replace(&mut self.dropped_reported, dropped);
            tracing::warn!("dropped {lines} lines of the {}: {why}", self.name);
            self.warned_at = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Sender, channel};

    use super::*;

    /// Passes lines on, each time only when `allowed` has a message or is closed.
    struct Slow {
        allowed: Receiver<()>,
        written: Sender<Vec<u8>>,
    }

    impl Target for Slow {
        fn write(&mut self, lines: &[u8]) -> io::Result<()> {
            let _ = self.allowed.recv();
            if lines == b"bad\n" {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.written.send(lines.to_vec()).map_err(io::Error::other)
        }
    }

    #[test]
    fn failed_requests_leave_room_for_changes() {
        let ((_allow, allowed), (write, _written)) = (channel(), channel());
        let target = Box::new(Slow { allowed, written: write });
        let (writer, _) = Writer::start("test log", Format::Json, target).expect("a thread");
        let log =
            |status| writer.admits(status).then(|| writer.take(Batch { bytes: "x\n".into(), lines: 1 }));
        for _ in 0..10 * BATCHES_MAX {
            log(403);
        }
        let dropped = writer.dropped();
        assert!((0..BATCHES_MAX / 2).all(|_| log(200).is_some()));
        assert_eq!(writer.dropped(), dropped);
    }

    #[test]
    fn blocked_log_drops_lines_without_blocking_senders() -> Result<(), mpsc::RecvTimeoutError> {
        let ((allow, allowed), (write, written)) = (channel(), channel());
        let target = Box::new(Slow { allowed, written: write });
        let (writer, thread) = Writer::start("test log", Format::Text, target).expect("a thread");
        let line = |text: &str| Batch { bytes: text.into(), lines: 1 };
        // The target is blocked throughout this loop, so a sender that waited for it would hang.
        for _ in 0..BATCHES_MAX + 50 {
            writer.take(line("x\n"));
        }
        // The thread may have taken one batch out of the queue already.
        let dropped = writer.dropped();
        assert!((49..=50).contains(&dropped), "{dropped}");
        drop(allow);
        for _ in dropped..BATCHES_MAX as u64 + 50 {
            assert_eq!(written.recv_timeout(Duration::from_secs(90))?, b"x\n");
        }
        writer.take(line("bad\n"));
        writer.take(line("last\n"));
        writer.end(&thread);
        assert!(thread.is_finished() && writer.dropped() == dropped + 1);
        assert_eq!(written.try_iter().collect::<Vec<_>>(), [b"last\n"]);
        Ok(())
    }
}
