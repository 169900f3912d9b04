//! Waking a task from anywhere: task wakers without allocation, and the way in which other threads
//! reach a sleeping core.
//!
//! Invariant: a wake is never lost and never takes memory. A wake from another thread sets one bit
//! of a fixed bitmap, so repeated wakes merge; a task may be woken without cause, so every future
//! here re-checks its condition. Slots are process-wide and never freed: a waker may outlive its
//! core. Runs on every core and on ordinary threads.

use crate::{
    executor,
    parking::{self, WaitWord},
};
use std::{
    io,
    sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering},
    task::{Poll, RawWaker, RawWakerVTable, Waker},
};

/// The largest number of cores that may be alive at one time in one process.
const SLOTS: usize = 1024;
/// Number of bits in the wake bitmap. When there are more tasks, some share a bit: they are woken
/// together.
const WAKE_BITS: usize = 1 << 16;
const WORDS: usize = WAKE_BITS / 64;
const SUMMARY_WORDS: usize = WORDS / 64;
const _: () = assert!(WORDS.is_multiple_of(64));

/// A task of a core as one word: bit 63 set, the core's slot in bits 32..48, the task's index
/// below. Never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TaskRef(u64);

const TASK_REF_VALID: u64 = 1 << 63;

impl TaskRef {
    pub(crate) fn new(slot: u16, task: u32) -> Self {
        Self(TASK_REF_VALID | u64::from(slot) << 32 | u64::from(task))
    }

    fn slot(self) -> u16 {
        (self.0 >> 32 & 0x7fff) as u16
    }

    fn task(self) -> u32 {
        self.0 as u32
    }

    /// Wakes the task; any thread may call this.
    pub(crate) fn wake(self) {
        if !executor::wake_local(self.slot(), self.task()) {
            slot(self.slot()).wake(self.task());
        }
    }

    /// A std waker for the task: the word is the pointer, so cloning and dropping cost nothing.
    pub(crate) fn waker(self) -> Waker {
        let data = std::ptr::without_provenance(self.0 as usize);
        // SAFETY: the vtable treats the pointer as an integer and never dereferences it.
        unsafe { Waker::from_raw(RawWaker::new(data, &VTABLE)) }
    }

    /// The task behind `waker`, if a core of this crate made the waker.
    pub(crate) fn of(waker: &Waker) -> Option<Self> {
        let word = waker.data().addr() as u64;
        (std::ptr::eq(waker.vtable(), &VTABLE) && word & TASK_REF_VALID != 0).then_some(Self(word))
    }
}

const _: () = assert!(size_of::<usize>() == 8, "a task reference fills a pointer");

static VTABLE: RawWakerVTable = RawWakerVTable::new(
    |data| RawWaker::new(data, &VTABLE),
    |data| TaskRef(data.addr() as u64).wake(),
    |data| TaskRef(data.addr() as u64).wake(),
    |_| {},
);

/// The waiter for an operation: a task of a core as one word, any other waker (of a combinator) as
/// it is.
#[derive(Default)]
pub(crate) enum Waiter {
    #[default]
    None,
    Task(TaskRef),
    Foreign(Waker),
}

impl Waiter {
    pub(crate) fn set(&mut self, waker: &Waker) {
        match (TaskRef::of(waker), &self) {
            (Some(task), _) => *self = Self::Task(task),
            (None, Self::Foreign(held)) if held.will_wake(waker) => {}
            (None, _) => *self = Self::Foreign(waker.clone()),
        }
    }

    pub(crate) fn wake(self) {
        match self {
            Self::None => {}
            Self::Task(task) => task.wake(),
            Self::Foreign(waker) => waker.wake(),
        }
    }
}

/// A place for at most one waiting task of some core, set by that core and emptied by any thread.
#[derive(Default)]
#[repr(align(64))]
pub(crate) struct WaitSlot(WaitWord);

impl WaitSlot {
    /// Announces that `task` waits. Afterwards the task must look once more at the condition for
    /// which it waits.
    pub(crate) fn arm(&self, task: TaskRef) {
        self.0.arm(task.0);
    }

    /// Returns what `look` finds; otherwise announces that `task` waits: see
    /// [`WaitWord::poll_or_arm`].
    pub(crate) fn poll<T>(&self, task: TaskRef, look: impl FnMut() -> Option<T>) -> Poll<T> {
        self.0.poll_or_arm(task.0, look).map_or(Poll::Pending, Poll::Ready)
    }

    pub(crate) fn disarm(&self) {
        self.0.disarm();
    }

    /// Wakes the announced task, if there is one. Call it after the change that a task may wait
    /// for. Returns whether a task was woken.
    pub(crate) fn notify(&self) -> bool {
        let word = self.0.take();
        if word != 0 {
            TaskRef(word).wake();
        }
        word != 0
    }
}

/// The state through which other threads wake one core. Slots share no cache line, because the
/// owner writes to its slot on each sleep, and other threads write to the bitmap.
#[repr(align(128))]
pub(crate) struct Slot {
    claimed: AtomicBool,
    /// The descriptor whose event ends the core's sleep. Created by the first core that claims the
    /// slot, then kept forever, because a waker of a core that ended may still write to it.
    /// Stored plus one, so that an unused slot is all zeros and takes no space in the executable.
    event_fd: AtomicI32,
    sleeping: AtomicBool,
    any: AtomicBool,
    summary: [AtomicU64; SUMMARY_WORDS],
    words: [AtomicU64; WORDS],
}

static REGISTRY: [Slot; SLOTS] = [const { Slot::new() }; SLOTS];

pub(crate) fn slot(index: u16) -> &'static Slot {
    &REGISTRY[usize::from(index)]
}

/// Takes a free slot for a core that starts on this thread, and returns the slot's index.
pub(crate) fn claim() -> io::Result<u16> {
    for (index, slot) in REGISTRY.iter().enumerate() {
        if slot.claimed.load(Ordering::Relaxed) || slot.claimed.swap(true, Ordering::AcqRel) {
            continue;
        }
        if let Err(error) = slot.open_event_fd() {
            slot.claimed.store(false, Ordering::Release);
            return Err(error);
        }
        slot.clear_event();
        slot.sleeping.store(false, Ordering::SeqCst);
        slot.take_woken(|_| {});
        return Ok(index as u16);
    }
    Err(io::ErrorKind::QuotaExceeded.into())
}

impl Slot {
    const fn new() -> Self {
        Self {
            claimed: AtomicBool::new(false),
            event_fd: AtomicI32::new(0),
            sleeping: AtomicBool::new(false),
            any: AtomicBool::new(false),
            summary: [const { AtomicU64::new(0) }; SUMMARY_WORDS],
            words: [const { AtomicU64::new(0) }; WORDS],
        }
    }

    pub(crate) fn release(&self) {
        self.claimed.store(false, Ordering::Release);
    }

    fn open_event_fd(&self) -> io::Result<()> {
        if self.event_fd() >= 0 {
            return Ok(());
        }
        // SAFETY: the call takes no pointers.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        self.event_fd.store(fd + 1, Ordering::Release);
        Ok(())
    }

    /// The descriptor that becomes readable when a thread wakes the sleeping core.
    pub(crate) fn event_fd(&self) -> i32 {
        self.event_fd.load(Ordering::Acquire) - 1
    }

    /// Empties the event counter, so that the descriptor is not readable any more.
    pub(crate) fn clear_event(&self) {
        let mut count = 0u64;
        // SAFETY: the pointer is to eight writable bytes. The descriptor does not block.
        unsafe { libc::read(self.event_fd(), (&raw mut count).cast(), 8) };
    }

    /// Marks the task as woken and ends the core's sleep; any thread may call this. Sends one event
    /// per sleep at most.
    pub(crate) fn wake(&self, task: u32) {
        let bit = task as usize % WAKE_BITS;
        let word = bit / 64;
        self.words[word].fetch_or(1 << (bit % 64), Ordering::AcqRel);
        self.summary[word / 64].fetch_or(1 << (word % 64), Ordering::AcqRel);
        self.any.store(true, Ordering::Release);
        self.signal_event_fd();
    }

    /// Ends the core's sleep without marking a task.
    pub(crate) fn signal_event_fd(&self) {
        if parking::must_signal(&self.sleeping) {
            let one = 1u64;
            // SAFETY: the pointer is to eight readable bytes. If the counter is full (EAGAIN), an
            // event is pending anyway.
            unsafe { libc::write(self.event_fd(), (&raw const one).cast(), 8) };
            executor::count_wake_sent();
        }
    }

    /// Whether another thread woke a task since the last `take_woken`.
    pub(crate) fn has_woken(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// The core that owns the slot announces its sleep. False when a wake came first: then the core
    /// must not sleep.
    pub(crate) fn try_sleep(&self) -> bool {
        parking::try_sleep(&self.sleeping, &self.any)
    }

    pub(crate) fn awake(&self) {
        self.sleeping.store(false, Ordering::Relaxed);
    }

    /// Calls `each` with every bit that is set in the wake bitmap, and clears these bits. Bit `b`
    /// stands for the tasks `b + n * WAKE_BITS`.
    pub(crate) fn take_woken(&self, mut each: impl FnMut(usize)) {
        if !self.any.swap(false, Ordering::AcqRel) {
            return;
        }
        for (index, summary) in self.summary.iter().enumerate() {
            let mut marked =
                if summary.load(Ordering::Relaxed) == 0 { 0 } else { summary.swap(0, Ordering::AcqRel) };
            while marked != 0 {
                let word = index * 64 + marked.trailing_zeros() as usize;
                marked &= marked - 1;
                let mut bits = self.words[word].swap(0, Ordering::AcqRel);
                while bits != 0 {
                    each(word * 64 + bits.trailing_zeros() as usize);
                    bits &= bits - 1;
                }
            }
        }
    }
}

/// Distance between the indexes of tasks that share a bit of the wake bitmap.
pub(crate) const TASK_STRIDE: usize = WAKE_BITS;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_during_arming_is_not_lost() {
        let slot = WaitSlot::default();
        let mut looks = 0;
        let found = slot.poll(TaskRef::new(0, 1), || {
            looks += 1;
            (looks == 2).then_some("message")
        });
        assert_eq!(found, Poll::Ready("message"));
        assert!(!slot.notify(), "no task is waiting");
        assert!(slot.poll(TaskRef::new(0, 1), || None::<()>).is_pending());
    }

    #[test]
    fn a_wake_before_the_sleep_prevents_it() {
        let slot = Box::new(Slot::new());
        assert!(slot.try_sleep());
        slot.awake();
        slot.wake(70);
        assert!(!slot.try_sleep());
        let mut woken = Vec::new();
        slot.take_woken(|bit| woken.push(bit));
        assert_eq!(woken, [70]);
        assert!(slot.try_sleep(), "taken wakes do not count again");
    }

    #[test]
    fn a_waker_names_its_task_and_no_other_waker_does() {
        let task = TaskRef::new(250, 4_000_000_000);
        assert_eq!(TaskRef::of(&task.waker().clone()), Some(task));
        assert_eq!(TaskRef::of(Waker::noop()), None);
        assert_eq!((task.slot(), task.task()), (250, 4_000_000_000));
    }
}
