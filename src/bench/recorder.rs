//! Records the operations of one thread.
//!
//! An operation belongs to the interval in which it completes. Operations that complete during the
//! warm-up are dropped, but their errors are kept. Operations that are in flight at the end add
//! their latency but no throughput, so that a stall at the end is not omitted.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::Sender,
    },
    time::{Duration, Instant},
};

use crate::LatencyHistogram;

/// The number of distinct error messages that are kept; further ones are counted together.
const ERROR_MESSAGES_MAX: usize = 16;

/// The measured period of a run.
#[derive(Debug)]
pub(crate) struct Window {
    /// The start of the warm-up.
    pub origin: Instant,
    /// The end of the warm-up.
    pub start: Instant,
    pub interval: Duration,
    /// Nanoseconds from `origin` to the end. It decreases when the run stops early.
    end_ns: AtomicU64,
}

impl Window {
    pub fn new(warmup: Duration, duration: Duration, interval: Duration) -> Self {
        let (origin, end_ns) = (Instant::now(), (warmup + duration).as_nanos() as u64);
        Self { origin, start: origin + warmup, interval, end_ns: AtomicU64::new(end_ns) }
    }

    pub fn end(&self) -> Instant {
        self.origin + Duration::from_nanos(self.end_ns.load(Ordering::Relaxed))
    }

    /// Ends the window now, unless it has ended already.
    pub fn close(&self) {
        self.end_ns.fetch_min(self.origin.elapsed().as_nanos() as u64, Ordering::Relaxed);
    }
}

/// Counters of one kind of operation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub count: u64,
    pub bytes: u64,
    pub errors: u64,
    pub unsent: u64,
    pub latency: LatencyHistogram,
}

impl Tally {
    pub fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.bytes += other.bytes;
        self.errors += other.errors;
        self.unsent += other.unsent;
        self.latency.merge(&other.latency);
    }
}

/// The operations of one thread in one interval.
#[derive(Debug)]
pub(crate) struct Batch {
    pub interval: u32,
    pub tallies: Vec<Tally>,
    pub errors: BTreeMap<String, u64>,
}

impl Batch {
    fn new(interval: u32, operations: usize) -> Self {
        Self { interval, tallies: vec![Tally::default(); operations], errors: BTreeMap::new() }
    }
}

/// Adds `count` occurrences of `message` to `errors`, which keeps a bounded number of messages.
pub(crate) fn count_error(errors: &mut BTreeMap<String, u64>, message: String, count: u64) {
    let has_capacity = errors.len() < ERROR_MESSAGES_MAX || errors.contains_key(&message);
    *errors.entry(if has_capacity { message } else { "other errors".to_owned() }).or_default() += count;
}

/// Records the operations of one thread. Drop it when the thread has finished its work.
///
/// In all methods, `operation` is an index into the names given to
/// [`Run::start`](crate::Run::start).
#[derive(Debug)]
pub struct Recorder {
    window: Arc<Window>,
    batch: Batch,
    sender: Sender<Batch>,
}

impl Recorder {
    pub(crate) fn new(window: Arc<Window>, operations: usize, sender: Sender<Batch>) -> Self {
        Self { window, batch: Batch::new(0, operations), sender }
    }

    pub(crate) fn window(&self) -> &Arc<Window> {
        &self.window
    }

    /// Returns the current time as the start of another operation, or `None` if the run is over.
    #[must_use]
    pub fn next_start(&self) -> Option<Instant> {
        Some(Instant::now()).filter(|now| *now < self.window.end())
    }

    /// Records an operation that has just succeeded and transferred `bytes` of payload.
    pub fn record(&mut self, operation: usize, started: Instant, bytes: u64) {
        let (now, end) = (Instant::now(), self.window.end());
        if now.min(end) < self.window.start {
            return;
        }
        let tally = self.tally(operation, now.min(end));
        tally.latency.record(now - started);
        if now <= end {
            tally.count += 1;
            tally.bytes += bytes;
        }
    }

    /// Records an operation that has just failed. Equal messages are counted together.
    pub fn record_error(&mut self, operation: usize, message: String) {
        self.tally(operation, Instant::now().min(self.window.end())).errors += 1;
        count_error(&mut self.batch.errors, message, 1);
    }

    /// Records `count` operations of an open loop that were due at `due` but still waited for a
    /// connection when the run ended. Their wait is a lower bound of their latency.
    pub(crate) fn record_unsent(&mut self, operation: usize, due: Instant, count: u64) {
        let end = self.window.end();
        let tally = self.tally(operation, end);
        tally.latency.record_many(end - due, count);
        tally.unsent += count;
    }

    fn tally(&mut self, operation: usize, at: Instant) -> &mut Tally {
        let interval =
            ((at - self.window.start).as_nanos() as u64 / self.window.interval.as_nanos() as u64) as u32;
        if interval != self.batch.interval {
            self.flush(interval);
        }
        &mut self.batch.tallies[operation]
    }

    fn flush(&mut self, next_interval: u32) {
        let next = Batch::new(next_interval, self.batch.tallies.len());
        // The receiver is gone only if the run was abandoned.
        let _ = self.sender.send(std::mem::replace(&mut self.batch, next));
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.flush(0);
    }
}
