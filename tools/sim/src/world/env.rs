//! The environment of a simulated core: its clock, random numbers, tasks and buffers come from the
//! simulated machine.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    ops::{Deref, DerefMut, Range},
    rc::Rc,
    sync::{Arc, Weak},
};

use stria_base::{CoreId, ShardId};
use stria_env::{
    Env, IoBuf,
    disk::BLOCK_BYTES,
    sync::{Receiver, oneshot},
};

use super::{
    clock::Clock,
    disk::SimDisk,
    executor::{TaskScope, World},
    net::SimNet,
    port::SimPort,
};

/// One simulated core, or one shard on a core. Its clones share a task scope.
#[derive(Clone)]
pub struct SimEnv {
    world: Rc<World>,
    /// The process of the core; 0 where there is only one.
    host: u16,
    core: ShardId,
    clock: Clock,
    scope: TaskScope,
    /// One in this many requests for a buffer is refused; 0 for none.
    refuse_one_in: Rc<Cell<u64>>,
    /// Each buffer from [`Env::buf`] has a weak reference, so the weak count gives their number.
    buffers: Arc<()>,
}

/// A buffer in ordinary memory, because nothing needs alignment here. As in the product, it still
/// has the bytes of its last use.
#[derive(Debug)]
pub struct SimBuf {
    bytes: Vec<u8>,
    len: usize,
    /// A slice of a frozen buffer is a copy here, which no code can tell from shared memory.
    is_frozen: bool,
    _owner: Weak<()>,
}

/// How many returned buffers of one capacity are kept for the next use.
const BUFFERS_KEPT_MAX: usize = 16;

thread_local! {
    /// Returned buffers by the the base-2 logarithm of their capacity.
    static RETURNED: RefCell<[Vec<Vec<u8>>; 64]> = const { RefCell::new([const { Vec::new() }; 64]) };
    /// Number of buffers that exist.
    static IN_USE: Cell<usize> = const { Cell::new(0) };
}

impl SimBuf {
    /// A buffer of `bytes`, with whatever is in it.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let capacity = bytes.next_multiple_of(BLOCK_BYTES as usize);
        let class = capacity.next_power_of_two();
        let returned = RETURNED.with_borrow_mut(|returned| returned[class.ilog2() as usize].pop());
        let mut all = returned.unwrap_or_else(|| vec![0; class]);
        // The code under test can see the capacity, so it must follow from `bytes` and not from the
        // buffer that is reused.
        all.resize(capacity, 0);
        IN_USE.set(IN_USE.get() + 1);
        Self { bytes: all, len: bytes, is_frozen: false, _owner: Weak::new() }
    }

    /// Number of buffers of this thread that have not been dropped.
    #[must_use]
    pub fn in_use() -> usize {
        IN_USE.get()
    }

    /// Forgets returned buffers, so that a simulation finds only its own bytes in them and can be
    /// repeated.
    pub(super) fn forget_returned() {
        RETURNED.with_borrow_mut(|returned| returned.iter_mut().for_each(Vec::clear));
    }
}

impl Drop for SimBuf {
    fn drop(&mut self) {
        IN_USE.set(IN_USE.get() - 1);
        let bytes = std::mem::take(&mut self.bytes);
        let class = bytes.len().next_power_of_two();
        // While the thread ends there is nowhere to return it to.
        let _ = RETURNED.try_with(|returned| {
            let kept = &mut returned.borrow_mut()[class.ilog2() as usize];
            if kept.len() < BUFFERS_KEPT_MAX {
                kept.push(bytes);
            }
        });
    }
}

impl Deref for SimBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl DerefMut for SimBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        assert!(!self.is_frozen, "a frozen buffer is immutable");
        &mut self.bytes[..self.len]
    }
}

impl AsRef<[u8]> for SimBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl IoBuf for SimBuf {
    fn capacity(&self) -> usize {
        self.bytes.len()
    }
    fn set_len(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes.len(), "{bytes} exceeds the capacity {}", self.bytes.len());
        self.len = bytes;
    }

    fn freeze(mut self) -> Self {
        if !std::mem::replace(&mut self.is_frozen, true) {
            self.bytes[self.len..].fill(0);
        }
        self
    }

    fn slice(&self, range: Range<usize>) -> Self {
        assert!(self.is_frozen && range.start.is_multiple_of(BLOCK_BYTES as usize) && range.end <= self.len);
        let mut slice = Self::new(range.len());
        let blocks = range.start..range.start + slice.capacity();
        slice.bytes.copy_from_slice(&self.bytes[blocks]);
        slice.is_frozen = true;
        slice
    }
}

impl SimEnv {
    /// Core number `core` of the simulated machine `world`.
    #[must_use]
    pub fn new(world: Rc<World>, core: u16) -> Self {
        Self::on(world, 0, core)
    }

    /// Core number `core` of the host `host`.
    #[must_use]
    pub fn on(world: Rc<World>, host: u16, core: u16) -> Self {
        let clock = world.clock(host);
        Self {
            world,
            host,
            core: ShardId(core),
            clock,
            scope: TaskScope::default(),
            refuse_one_in: Rc::default(),
            buffers: Arc::default(),
        }
    }

    /// The core, if this is the environment of a core and not that of a shard.
    #[must_use]
    pub fn core(&self) -> CoreId {
        CoreId(self.core.0)
    }

    /// The simulated machine.
    #[must_use]
    pub fn world(&self) -> &Rc<World> {
        &self.world
    }

    /// The scope of the tasks that this environment spawns.
    #[must_use]
    pub fn scope(&self) -> &TaskScope {
        &self.scope
    }

    /// Cancels the tasks of this environment.
    pub fn cancel(&self) {
        self.world.cancel(&self.scope);
    }

    /// Runs `task` in this environment. The result is `None` if the task is killed or cancelled.
    pub fn run<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> Receiver<T> {
        let (sender, receiver) = oneshot();
        self.spawn(async move { sender.send(task.await) });
        receiver
    }

    /// From now on one in `n` requests for a buffer is refused; 0 for none.
    pub fn refuse_buffers(&self, n: u64) {
        self.refuse_one_in.set(n);
    }

    /// Returns the number of buffers that this environment has allocated and that still exist.
    #[must_use]
    pub fn buffers_in_use(&self) -> usize {
        Arc::weak_count(&self.buffers)
    }
}

impl Env for SimEnv {
    type Buf = SimBuf;
    type Disk = SimDisk;
    type Net = SimNet;
    type Port<M: Send + 'static> = SimPort<M>;

    fn shard(&self) -> ShardId {
        self.core
    }
    fn mono_ns(&self) -> u64 {
        self.clock.shown(self.world.now_ns())
    }
    fn wall_ms(&self) -> u64 {
        self.world.wall_ms().saturating_add_signed(self.clock.ahead_ms)
    }
    fn random(&self) -> u64 {
        self.world.rng(super::Rng::bits)
    }
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.world.spawn_on(self.host, self.core, &self.scope, task);
    }
    fn sleep(&self, ns: u64) -> impl Future<Output = ()> + 'static {
        let world = self.world.clone();
        let at_ns = self.clock.real(self.mono_ns() + ns);
        async move { world.sleep_until(at_ns).await }
    }
    fn buf(&self, bytes: usize) -> Option<SimBuf> {
        let one_in = self.refuse_one_in.get();
        if one_in > 0 && self.world.rng(|rng| rng.chance(1, one_in)) {
            return None;
        }
        let mut buffer = SimBuf::new(bytes);
        buffer._owner = Arc::downgrade(&self.buffers);
        Some(buffer)
    }
    fn buf_returned(&self) -> impl Future<Output = ()> + 'static {
        // Buffers are refused at random here, and not because all are in use, so the next request
        // may succeed at any time.
        self.sleep(1_000_000)
    }
}
