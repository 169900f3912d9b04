//! The configuration of a core: identity, back end, memory, depth.
//!
//! Invariant: plain values, checked once by `run` before anything is allocated. Read by the thread
//! that becomes the core; owned by the start-up code.

use stria_base::CoreId;

/// Which I/O back end a core shall use (`--io-backend`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Backend {
    /// io_uring where it works, else epoll.
    #[default]
    Auto,
    /// io_uring, or an error that names the obstacle.
    Uring,
    /// epoll for sockets and a small pool of pread/pwrite threads for files.
    Epoll,
}

/// The I/O back end that a running core uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActiveBackend {
    /// io_uring: one ring for sockets, files and wake-ups.
    Uring {
        /// Whether completions run only when the core asks for them: the cheapest mode. Kernels
        /// before 6.1 lack it.
        defer_taskrun: bool,
        /// Whether completions do not interrupt the core. Kernels before 5.19 lack this mode.
        coop_taskrun: bool,
    },
    /// epoll, the portable fallback.
    Epoll,
}

/// The I/O memory of one core.
#[derive(Clone, Copy, Debug)]
pub struct SlabConfig {
    /// The largest number of bytes of I/O memory; rounded down to whole chunks of 4 MiB, at least
    /// one. Until the memory is used, it is address space only.
    pub budget_bytes: usize,
    /// How many bytes of the I/O memory are registered with the ring at start, rounded up to
    /// chunks: registered buffers save CPU on large transfers, and are pinned and resident from
    /// then on. Only at start, because pinning a chunk takes milliseconds. Registration ends early
    /// at the memlock limit (see [`crate::CoreStats`]); epoll ignores this number.
    pub registered_bytes: usize,
}

/// The buffers that idle connections share for receiving.
#[derive(Clone, Copy, Debug)]
pub struct RecvBufferConfig {
    /// Number of receive buffers: a power of two, `1..=32768`.
    pub count: u16,
    /// Size of each receive buffer in bytes: `64..=1 MiB`.
    pub bytes: u32,
}

/// Everything a core is built from.
#[derive(Clone, Copy, Debug)]
pub struct CoreConfig {
    /// Id of the core.
    pub core: CoreId,
    /// Host CPU to pin the thread to; `None` leaves it to the scheduler.
    pub pin_cpu: Option<usize>,
    /// The I/O back end that the core shall use.
    pub backend: Backend,
    /// Number of submission queue entries, rounded up to a power of two; the completion queue has 8
    /// times as many.
    pub sq_entries: u32,
    /// Size of the memory for I/O buffers.
    pub slab: SlabConfig,
    /// Number and size of the receive buffers.
    pub recv_buffers: RecvBufferConfig,
    /// Longest time in microseconds for which the core looks for new work before it sleeps. The
    /// core adapts the time below this bound. With 0 the core sleeps at once.
    pub spin_us: u32,
    /// Largest number of threads for file operations of the epoll back end, at least 1. They start
    /// when they are needed.
    pub pool_threads: u16,
    /// Largest number of kernel threads for the file operations that io_uring cannot start without
    /// blocking. With 0 the kernel chooses, by the number of CPUs.
    pub uring_workers: u32,
    /// The most bodies of [`crate::Core::copy_for_sending`] at a time, at least 1. Each takes 2 MiB
    /// of address space.
    pub send_file_slots: u32,
}

impl CoreConfig {
    /// The default configuration for `core`: automatic back end, not pinned, 64 MiB of buffers.
    #[must_use]
    pub fn new(core: CoreId) -> Self {
        Self {
            core,
            pin_cpu: None,
            backend: Backend::Auto,
            sq_entries: 1024,
            slab: SlabConfig { budget_bytes: 64 << 20, registered_bytes: 8 << 20 },
            recv_buffers: RecvBufferConfig { count: 256, bytes: 16 << 10 },
            spin_us: 20,
            pool_threads: 4,
            uring_workers: 0,
            send_file_slots: 8192,
        }
    }

    /// Whether every field of the configuration is in its documented range.
    pub(crate) fn is_valid(&self) -> bool {
        let recv = self.recv_buffers;
        (1..=32768).contains(&self.sq_entries)
            && recv.count.is_power_of_two()
            && recv.count <= 32768
            && (64..=1 << 20).contains(&recv.bytes)
            && self.pool_threads > 0
            && self.send_file_slots > 0
            && self.slab.budget_bytes <= 1 << 42
            && self.slab.registered_bytes <= 1 << 42
    }
}
