//! Batches the bodies of one core that are waiting to be hashed.
//!
//! Invariant: while bodies are waiting, the task of the oldest one is the leader and is either
//! woken or running. Each time it is polled, it advances all waiting bodies by one slice. Dropping
//! a future removes its body and passes the leadership on. The executor must poll for I/O between
//! two polls of a self-waking task, because that is when other bodies join. Used by one core only.
//!
//! A slice costs about the same however many lanes are filled. If fewer bodies wait than did
//! recently, the leader therefore skips a few polls, in which the others can receive their bytes.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::Future,
    ops::Range,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use crate::{HashFunction, LANES_MAX, Md5, Sha256, sha256::Sha256Function, update_parallel};

/// Bytes of each body that are hashed in one go: 16 bodies take about 100 us then, a single one 60
/// us.
const SLICE_BYTES: usize = 32 << 10;
/// The most SHA-256 streams that advance per slice on a CPU that computes them one by one.
const SERIAL_SPANS_MAX: usize = 2;
/// The most polls that are skipped before a slice.
const SKIPPED_POLLS_MAX: usize = 6;
/// No poll is skipped this long after a slice, so that other requests cannot starve the uploads.
const SKIPPED_TIME_MAX: Duration = Duration::from_micros(300);
/// One body fewer is expected after this many slices that have had fewer than expected.
const MISSES_MAX: usize = 64;

/// Decides whether a slice should wait for more bodies.
#[derive(Default)]
struct Gathering {
    /// The most bodies that have recently shared a slice.
    expected: usize,
    misses: usize,
    skipped_polls: usize,
    /// The end of the last slice, if bodies were expected.
    advanced_at: Option<Instant>,
}

#[expect(clippy::disallowed_methods, reason = "the time decides only when a slice is hashed")]
impl Gathering {
    fn skips_poll(&mut self, bodies: usize) -> bool {
        self.skipped_polls += 1;
        bodies < self.expected
            && self.skipped_polls <= SKIPPED_POLLS_MAX
            && self.advanced_at.is_some_and(|at| at.elapsed() < SKIPPED_TIME_MAX)
    }

    fn on_slice(&mut self, bodies: usize) {
        self.misses = if bodies < self.expected { self.misses + 1 } else { 0 };
        if self.misses == MISSES_MAX {
            (self.expected, self.misses) = (self.expected - 1, 0);
        }
        self.expected = self.expected.max(bodies);
        self.skipped_polls = 0;
        self.advanced_at = (self.expected > 1).then(Instant::now);
    }
}

/// A SHA-256 stream, and the part of a buffer that it takes.
pub struct Sha256Span {
    /// The stream.
    pub sha256: Sha256,
    /// The byte offsets in the buffer. The range is empty once it has been hashed.
    pub range: Range<usize>,
}

/// The streams that one buffer is hashed into.
#[derive(Default)]
pub struct BufferHashes {
    /// Takes the whole buffer.
    pub md5: Md5,
    /// Take their ranges, which may overlap.
    pub spans: Vec<Sha256Span>,
}

struct Job<B> {
    hashes: BufferHashes,
    bytes: B,
    /// The offsets that the MD5 has yet to take.
    md5_range: Range<usize>,
}

impl<B: AsRef<[u8]>> Job<B> {
    fn is_done(&self) -> bool {
        self.md5_range.is_empty() && self.hashes.spans.iter().all(|span| span.range.is_empty())
    }
}

/// Removes the next slice from `range`, and returns its bytes.
fn take_slice<'a>(range: &mut Range<usize>, bytes: &'a [u8]) -> &'a [u8] {
    let slice = range.start..range.end.min(range.start + SLICE_BYTES);
    range.start = slice.end;
    &bytes[slice]
}

/// Advances the MD5 of each of `jobs`.
fn advance_md5<B: AsRef<[u8]>>(jobs: &mut [&mut Job<B>]) {
    let waiting = jobs.iter_mut().filter(|job| !job.md5_range.is_empty());
    let slices = waiting.map(|job| (&mut job.hashes.md5, take_slice(&mut job.md5_range, job.bytes.as_ref())));
    update_parallel(&mut Vec::from_iter(slices));
}

/// Advances the oldest SHA-256 streams if they fill the lanes, or if one would otherwise end after
/// the MD5 of its buffer. Until then they wait for more streams, which delays no upload.
fn advance_sha256<B: AsRef<[u8]>>(jobs: &mut [&mut Job<B>]) {
    let lanes = if Sha256Function::lanes_min().is_some() { LANES_MAX } else { SERIAL_SPANS_MAX };
    let (mut waiting, mut is_due) = (Vec::new(), false);
    for job in jobs {
        for span in job.hashes.spans.iter_mut().filter(|span| !span.range.is_empty()) {
            is_due |= span.range.len() > job.md5_range.len();
            waiting.push((span, job.bytes.as_ref()));
        }
    }
    if is_due || waiting.len() >= lanes {
        let oldest = waiting.into_iter().take(lanes);
        let slices = oldest.map(|(span, bytes)| (&mut span.sha256, take_slice(&mut span.range, bytes)));
        update_parallel(&mut Vec::from_iter(slices));
    }
}

struct Slot<B> {
    /// The buffer and its hashes; `None` after the task has taken the outcome.
    job: RefCell<Option<Job<B>>>,
    waker: Cell<Option<Waker>>,
}

impl<B> Slot<B> {
    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// The bodies of a core that wait to be hashed, oldest first. Cheap to clone.
pub struct HashLanes<B> {
    slots: Rc<RefCell<VecDeque<Rc<Slot<B>>>>>,
    gathering: Rc<RefCell<Gathering>>,
}

impl<B> Clone for HashLanes<B> {
    fn clone(&self) -> Self {
        Self { slots: self.slots.clone(), gathering: self.gathering.clone() }
    }
}

impl<B> Default for HashLanes<B> {
    fn default() -> Self {
        Self { slots: Rc::default(), gathering: Rc::default() }
    }
}

impl<B> HashLanes<B> {
    fn leads(&self, slot: &Rc<Slot<B>>) -> bool {
        self.slots.borrow().front().is_some_and(|first| Rc::ptr_eq(first, slot))
    }

    /// Wakes the task that leads now, which is the task of the oldest waiting body.
    fn wake_leader(&self) {
        if let Some(first) = self.slots.borrow().front() {
            first.wake();
        }
    }
}

impl<B: AsRef<[u8]>> HashLanes<B> {
    /// Hashes `bytes` into `hashes`, together with the bodies of other tasks. The future gives both
    /// back.
    #[must_use]
    pub fn update(&self, hashes: BufferHashes, bytes: B) -> Update<B> {
        let job = RefCell::new(Some(Job { hashes, md5_range: 0..bytes.as_ref().len(), bytes }));
        let slot = Rc::new(Slot { job, waker: Cell::new(None) });
        Update { lanes: self.clone(), slot, waiting: false }
    }

    /// Hashes one slice of each of the bodies that wait longest, and wakes the tasks of those that
    /// are done. Does nothing if more bodies are about to join.
    fn advance(&self) {
        let (mut slots, mut gathering) = (self.slots.borrow_mut(), self.gathering.borrow_mut());
        if gathering.skips_poll(slots.len()) {
            return;
        }
        let mut borrowed: Vec<_> = slots.iter().take(LANES_MAX).map(|slot| slot.job.borrow_mut()).collect();
        let mut jobs: Vec<_> = borrowed.iter_mut().filter_map(|job| job.as_mut()).collect();
        advance_md5(&mut jobs);
        advance_sha256(&mut jobs);
        gathering.on_slice(jobs.len());
        drop(borrowed);
        slots.retain(|slot| {
            let waits = slot.job.borrow().as_ref().is_some_and(|job| !job.is_done());
            if !waits {
                slot.wake();
            }
            waits
        });
    }
}

/// A future that hashes a body. Dropping the future ends the hashing.
pub struct Update<B> {
    lanes: HashLanes<B>,
    slot: Rc<Slot<B>>,
    waiting: bool,
}

impl<B> Drop for Update<B> {
    fn drop(&mut self) {
        if self.waiting {
            self.lanes.slots.borrow_mut().retain(|slot| !Rc::ptr_eq(slot, &self.slot));
            self.lanes.wake_leader();
        }
    }
}

impl<B: AsRef<[u8]>> Update<B> {
    fn is_done(&self) -> bool {
        self.slot.job.borrow().as_ref().is_some_and(Job::is_done)
    }
}

impl<B: AsRef<[u8]>> Future for Update<B> {
    type Output = (BufferHashes, B);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if !self.waiting && !self.is_done() {
            self.waiting = true;
            self.lanes.slots.borrow_mut().push_back(self.slot.clone());
        } else if self.lanes.leads(&self.slot) {
            self.lanes.advance();
        }
        if self.is_done() {
            self.waiting = false;
            self.lanes.wake_leader();
            let job = self.slot.job.borrow_mut().take().expect("the outcome is taken once");
            return Poll::Ready((job.hashes, job.bytes));
        }
        if self.lanes.leads(&self.slot) {
            // Other tasks may bring bodies to hash beside this one before the next slice.
            context.waker().wake_by_ref();
        } else {
            self.slot.waker.set(Some(context.waker().clone()));
        }
        Poll::Pending
    }
}
