//! Fair sharing of one core's memory, connections and CPU time among its clients.
//!
//! A client is an IPv4 address or an IPv6 /64 network, because a host that has one address of such
//! a network usually has all of them. A connection on which a tenant has authenticated belongs to
//! that tenant's account instead, so tenants neither share a limit nor multiply theirs.
//!
//! - **Memory.** A client may hold at most `SHARE` times the memory that it leaves free in a pool.
//!   A single client thus gets nearly the entire pool, while a client that holds little can always
//!   get some. When memory runs out, stalled connections of the largest holder are evicted.
//!   Optional work gets less; see [`FairShare::take_spare`].
//! - **Requests.** Each request in progress holds memory, however long it waits. A client that has
//!   used up its share starts no more; see [`FairShare::admits_request`].
//! - **Connections.** At the connection limit, the client with the most connections loses its
//!   idlest ones.
//! - **CPU time.** Active clients take turns in the event loop; see [`FairShare::step`].
//! - **Control thread.** Each client may have only a few requests in flight there; see
//!   [`FairShare::turn`].
//!
//! Each core has its own [`FairShare`]; nothing is shared between cores.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    pin::pin,
    rc::Rc,
};

use stria_base::client_of;
use stria_env::{
    Env,
    sync::{Either, Sender, oneshot, race},
};
use stria_runtime::AbortHandle;

use slots::Queue;
pub use slots::WorkClass;

mod scheduler;
mod slots;
#[cfg(test)]
mod tests;

/// A client may hold this many bytes of a pool for each byte that remains free.
const SHARE: u64 = 8;
/// Once half of a pool is in use, a client gets spare memory only while this many bytes remain free
/// for each byte that it holds.
const FREE_PER_SPARE: u64 = 4;
/// A connection that has not transferred a full chunk for this long, in nanoseconds, may be evicted
/// while others wait for memory.
const STALE_NS: u64 = 2_000_000_000;
/// Minimum time between two eviction scans, in nanoseconds.
const EVICTION_INTERVAL_NS: u64 = 20_000_000;
/// Maximum wait for memory, in nanoseconds.
const WAIT_NS_MAX: u64 = 30_000_000_000;
/// At the connection limit, one in this many idle connections is evicted in a batch, because each
/// scan visits all of them.
const SHED_ONE_IN: usize = 64;
/// Value of [`ConnBudget::waits_since_ns`] while the server is not waiting for the client, and
/// after eviction.
const NEVER: u64 = u64::MAX;

/// A pool of memory that clients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// I/O buffers between a drive and a client. Their memory is reserved before they are used.
    Buffers,
    /// Request bodies that are buffered in full, and listings. Their memory is reserved first.
    Bodies,
    /// Small allocations that a client keeps alive: the state of its requests, unread responses,
    /// incomplete heads and pipelined bytes. They are accounted after the fact. Above the budget,
    /// the slowest connections of the largest holder are evicted.
    Retained,
}

const POOLS: usize = 3;

/// The sizes of one core's memory pools, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Budgets {
    /// Size of [`Pool::Buffers`].
    pub buffers: u64,
    /// Size of [`Pool::Bodies`].
    pub bodies: u64,
    /// Size of [`Pool::Retained`].
    pub retained: u64,
}

struct PoolUse {
    budget_bytes: Cell<u64>,
    used_bytes: Cell<u64>,
    waiting: RefCell<VecDeque<Waiting>>,
    /// Time of the last eviction scan, in nanoseconds.
    last_scan_ns: Cell<u64>,
}

struct Waiting {
    holder: Rc<ConnBudget>,
    bytes: u64,
    sender: Sender<MemoryReservation>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClientId {
    Address(IpAddr),
    Tenant(u64),
}

/// The memory that one client holds, and its connections.
#[derive(Default)]
struct Client {
    held_bytes: [Cell<u64>; POOLS],
    holders: RefCell<Vec<Rc<ConnBudget>>>,
    /// Connections that wait for their next step, in FIFO order.
    queue: Queue,
    /// The client's requests to the control thread, indexed by [`WorkClass`]. Those at the front
    /// are in flight.
    requests: [Queue; 3],
    /// Like `requests`, with at most one request of each signer. One user of an account thus cannot
    /// shut out the administrator who revokes it.
    first_requests: [Queue; 3],
    /// The requests that wait in [`FairShare::take_in_order`].
    reservations: Queue,
    /// The event loop iteration of the client's last step, the time of its first step in that
    /// iteration in nanoseconds, and its number of steps in it.
    turn: Cell<(u64, u64, u32)>,
    /// CPU time of the client's long polls since its last turn, in nanoseconds.
    worked_ns: Rc<Cell<u64>>,
    /// The client is throttled until this time, in nanoseconds, because its last steps took long.
    /// Applies only while other clients are active.
    throttled_until_ns: Cell<u64>,
}

/// The memory accounting of one connection, and the handle that evicts it.
pub struct ConnBudget {
    client: RefCell<(ClientId, Rc<Client>)>,
    /// The network of the peer, or behind a proxy that of the last request.
    address: Cell<IpAddr>,
    /// A hash of the user or role that has signed the last request; 0 if none has.
    signer: Cell<u64>,
    /// Index of the connection in `Client::holders`.
    nth: Cell<usize>,
    held_bytes: [Cell<u64>; POOLS],
    waits_since_ns: Cell<u64>,
    /// Whether the last request was rejected because its client had too many requests queued.
    is_refused: Cell<bool>,
    breaker: AbortHandle,
}

impl ConnBudget {
    /// Returns the IPv4 address or the IPv6 network from which the current request comes.
    pub fn address(&self) -> IpAddr {
        self.address.get()
    }

    /// Records a hash of the user or role that has signed the current request, or 0.
    pub fn set_signer(&self, signer: u64) {
        self.signer.set(signer);
    }

    /// Returns the last value of [`Self::set_signer`].
    pub fn signer(&self) -> u64 {
        self.signer.get()
    }

    /// Returns and clears the flag that the last request was rejected because its client had too
    /// many requests queued.
    pub fn take_refusal(&self) -> bool {
        self.is_refused.take()
    }

    /// Marks the connection as waiting for the client since `now_ns`, which makes it a candidate
    /// for eviction.
    pub fn waits(&self, now_ns: u64) {
        self.waits_since_ns.set(now_ns);
    }

    /// Marks the connection as busy on the server side, which protects it from eviction.
    pub fn works(&self) {
        self.waits_since_ns.set(NEVER);
    }

    /// Whether the server is waiting for the client.
    pub fn is_waited_for(&self) -> bool {
        self.waits_since_ns.get() != NEVER
    }

    /// Returns the counter to which the client's long polls are charged, in nanoseconds.
    pub fn worked_ns(&self) -> Rc<Cell<u64>> {
        self.client.borrow().1.worked_ns.clone()
    }

    fn cut(&self) {
        self.works();
        self.breaker.cut();
    }
}

/// Tracks and limits the memory, connections and CPU time that each client uses on one core.
pub struct FairShare {
    pools: [PoolUse; POOLS],
    clients: RefCell<BTreeMap<ClientId, Rc<Client>>>,
    /// The client that took the last step (see [`FairShare::step`]).
    latest: Cell<Option<ClientId>>,
    /// Until this time, in nanoseconds, several clients count as active and must take turns.
    mixed_until_ns: Cell<u64>,
    /// Number of connections evicted to free memory or connection slots.
    pub evicted: Cell<u64>,
    /// Each connection in lingering close holds a clone, so the reference count gives their number.
    pub lingering: Rc<()>,
}

/// Registers a connection with [`FairShare`] until it is dropped.
pub struct ConnSlot {
    shares: Rc<FairShare>,
    /// The connection that is registered.
    pub holder: Rc<ConnBudget>,
}

impl Drop for ConnSlot {
    fn drop(&mut self) {
        self.shares.leave(&self.holder);
    }
}

/// Memory reserved in a pool for a connection. Dropping it releases the memory.
pub struct MemoryReservation {
    shares: Rc<FairShare>,
    holder: Rc<ConnBudget>,
    pool: Pool,
    bytes: u64,
}

impl MemoryReservation {
    /// Number of bytes that are reserved.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Grows the reservation to at least `bytes` without waiting. Returns whether it could.
    #[must_use]
    pub fn try_grow(&mut self, bytes: u64) -> bool {
        if bytes > self.bytes && self.shares.may_take(&self.holder, self.pool, bytes - self.bytes) {
            self.shares.add(&self.holder, self.pool, bytes - self.bytes);
            self.bytes = bytes;
        }
        self.bytes >= bytes
    }

    /// Releases all but `bytes` of the reservation.
    pub fn shrink(&mut self, bytes: u64) {
        let released = self.bytes.saturating_sub(bytes);
        self.bytes -= released;
        self.shares.add(&self.holder, self.pool, released.wrapping_neg());
        self.shares.serve_waiting(self.pool);
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

impl FairShare {
    /// Creates the accounting of a core with these pool sizes.
    #[must_use]
    pub fn new(budgets: Budgets) -> Rc<Self> {
        let pool = |budget_bytes| PoolUse {
            budget_bytes: Cell::new(budget_bytes),
            used_bytes: Cell::new(0),
            waiting: RefCell::default(),
            last_scan_ns: Cell::new(0),
        };
        Rc::new(Self {
            pools: [budgets.buffers, budgets.bodies, budgets.retained].map(pool),
            clients: RefCell::default(),
            latest: Cell::new(None),
            mixed_until_ns: Cell::new(0),
            evicted: Cell::new(0),
            lingering: Rc::default(),
        })
    }

    /// Changes the size of `pool`. Reservations beyond the new size last until they are released.
    pub fn resize(&self, pool: Pool, budget_bytes: u64) {
        self.pools[pool as usize].budget_bytes.set(budget_bytes);
    }

    /// Registers a connection from `address`. It starts out as waiting for the client since
    /// `now_ns`.
    #[must_use]
    pub fn enter(self: &Rc<Self>, address: Option<IpAddr>, breaker: AbortHandle, now_ns: u64) -> ConnSlot {
        let address = client_of(address);
        let key = ClientId::Address(address);
        let client = self.clients.borrow_mut().entry(key).or_default().clone();
        let holder = Rc::new(ConnBudget {
            nth: Cell::new(client.holders.borrow().len()),
            client: RefCell::new((key, client.clone())),
            address: Cell::new(address),
            held_bytes: Default::default(),
            waits_since_ns: Cell::new(now_ns),
            signer: Cell::new(0),
            is_refused: Cell::new(false),
            breaker,
        });
        client.holders.borrow_mut().push(holder.clone());
        ConnSlot { shares: self.clone(), holder }
    }

    fn leave(&self, holder: &Rc<ConnBudget>) {
        let (key, client) = holder.client.borrow().clone();
        let mut holders = client.holders.borrow_mut();
        holders.swap_remove(holder.nth.get());
        if let Some(moved) = holders.get(holder.nth.get()) {
            moved.nth.set(holder.nth.get());
        }
        if holders.is_empty() {
            self.clients.borrow_mut().remove(&key);
        }
    }

    /// Reassigns a connection to the client at `address`. Behind a proxy, each request can come
    /// from a different client.
    pub fn reassign(&self, holder: &Rc<ConnBudget>, address: Option<IpAddr>) {
        holder.address.set(client_of(address));
        self.assign_to_tenant(holder, None);
    }

    /// Assigns a connection to the tenant with this id, or with `None` back to its address.
    /// Returns whether it belonged to another client before.
    pub fn assign_to_tenant(&self, holder: &Rc<ConnBudget>, tenant: Option<u64>) -> bool {
        let key = tenant.map_or(ClientId::Address(holder.address.get()), ClientId::Tenant);
        if holder.client.borrow().0 == key {
            return false;
        }
        self.leave(holder);
        let client = self.clients.borrow_mut().entry(key).or_default().clone();
        let before = holder.client.replace((key, client.clone())).1;
        for (pool, held) in holder.held_bytes.iter().enumerate() {
            before.held_bytes[pool].set(before.held_bytes[pool].get() - held.get());
            client.held_bytes[pool].set(client.held_bytes[pool].get() + held.get());
        }
        holder.nth.set(client.holders.borrow().len());
        client.holders.borrow_mut().push(holder.clone());
        true
    }

    /// Adds `bytes` to the usage of the pool, the connection and the client. To subtract, pass the
    /// two's complement.
    fn add(&self, holder: &ConnBudget, pool: Pool, bytes: u64) {
        let sums = [
            &self.pools[pool as usize].used_bytes,
            &holder.held_bytes[pool as usize],
            &holder.client.borrow().1.held_bytes[pool as usize],
        ];
        for sum in sums {
            sum.set(sum.get().wrapping_add(bytes));
        }
    }

    /// Reserves memory even beyond the client's share and the size of the pool. It is for a
    /// transfer that has been admitted and turns out to need more, but could deadlock if it waited.
    #[must_use]
    pub fn hold(self: &Rc<Self>, holder: &Rc<ConnBudget>, pool: Pool, bytes: u64) -> MemoryReservation {
        self.add(holder, pool, bytes);
        MemoryReservation { shares: self.clone(), holder: holder.clone(), pool, bytes }
    }

    fn may_take(&self, holder: &ConnBudget, pool: Pool, bytes: u64) -> bool {
        let PoolUse { budget_bytes, used_bytes, .. } = &self.pools[pool as usize];
        // An unused pool grants any amount. Otherwise a request for more than the fair share would
        // never be granted.
        let Some(free) = budget_bytes.get().checked_sub(used_bytes.get() + bytes) else {
            return used_bytes.get() == 0;
        };
        holder.client.borrow().1.held_bytes[pool as usize].get() + bytes <= SHARE * free
            || used_bytes.get() == 0
    }

    /// Reserves memory in a pool without waiting; `None` if it is not available.
    #[must_use]
    pub fn try_take(
        self: &Rc<Self>,
        holder: &Rc<ConnBudget>,
        pool: Pool,
        bytes: u64,
    ) -> Option<MemoryReservation> {
        self.may_take(holder, pool, bytes).then(|| self.hold(holder, pool, bytes))
    }

    /// Reserves memory for optional work, such as reading ahead, without waiting.
    ///
    /// The first half of the pool is open to everyone. The rest serves only clients that hold
    /// little, so that those who have filled the first half do not turn off the read-ahead of the
    /// others. Stalled connections are evicted only if the pool is nearly exhausted, because
    /// optional work is no reason to disconnect a slow client.
    #[must_use]
    pub fn take_spare(
        self: &Rc<Self>,
        holder: &Rc<ConnBudget>,
        pool: Pool,
        bytes: u64,
        now_ns: u64,
    ) -> Option<MemoryReservation> {
        let PoolUse { budget_bytes, used_bytes, .. } = &self.pools[pool as usize];
        let free = budget_bytes.get().saturating_sub(used_bytes.get());
        let held = holder.client.borrow().1.held_bytes[pool as usize].get();
        let must_stay_free = (budget_bytes.get() / 2).min(FREE_PER_SPARE * (held + bytes));
        if bytes + must_stay_free <= free {
            return Some(self.hold(holder, pool, bytes));
        }
        if SHARE * free < budget_bytes.get() {
            self.evict_stalled(pool, bytes, now_ns);
        }
        None
    }

    /// Reserves memory in a pool, waiting for it if necessary. Returns `None` after 30 seconds, or
    /// immediately if `is_new_work` is set and the client is the pool's largest holder.
    pub async fn take(
        self: &Rc<Self>,
        env: &impl Env,
        holder: &Rc<ConnBudget>,
        pool: Pool,
        bytes: u64,
        is_new_work: bool,
    ) -> Option<MemoryReservation> {
        if let Some(hold) = self.try_take(holder, pool, bytes) {
            return Some(hold);
        }
        self.evict_stalled(pool, bytes, env.mono_ns());
        if is_new_work && self.is_largest_holder(holder, pool) {
            return None;
        }
        let (sender, mut receiver) = oneshot();
        let waiting = Waiting { holder: holder.clone(), bytes, sender };
        self.pools[pool as usize].waiting.borrow_mut().push_back(waiting);
        let give_up_ns = env.mono_ns() + WAIT_NS_MAX;
        while env.mono_ns() < give_up_ns {
            match race(&mut receiver, env.sleep(EVICTION_INTERVAL_NS)).await {
                Either::First(hold) => return hold,
                Either::Second(()) => self.evict_stalled(pool, bytes, env.mono_ns()),
            }
        }
        None
    }

    /// Waits until an I/O buffer has been released. A reservation does not guarantee a free buffer
    /// of the right size, so this also evicts stalled connections until `bytes` are free.
    pub async fn buf_returned(&self, env: &impl Env, bytes: u64) {
        let mut returned = pin!(env.buf_returned());
        loop {
            self.evict_stalled(Pool::Buffers, bytes, env.mono_ns());
            if let Either::First(()) = race(returned.as_mut(), env.sleep(EVICTION_INTERVAL_NS)).await {
                return;
            }
        }
    }

    /// Charges `bytes` that are already allocated to a connection, in [`Pool::Retained`].
    #[must_use]
    pub fn charge(self: &Rc<Self>, holder: &Rc<ConnBudget>, bytes: usize, now_ns: u64) -> MemoryReservation {
        let hold = self.hold(holder, Pool::Retained, bytes as u64);
        let PoolUse { budget_bytes, used_bytes, .. } = &self.pools[Pool::Retained as usize];
        if let Some(excess) = used_bytes.get().checked_sub(budget_bytes.get()) {
            self.evict_stalled(Pool::Retained, excess, now_ns);
        }
        hold
    }

    fn serve_waiting(self: &Rc<Self>, pool: Pool) {
        let PoolUse { waiting, budget_bytes, .. } = &self.pools[pool as usize];
        while !waiting.borrow().is_empty() {
            let served = |waiting: &Waiting| {
                !waiting.sender.is_awaited() || self.may_take(&waiting.holder, pool, waiting.bytes)
            };
            // Serve the newest request that fits (LIFO). Under overload, the clients of the oldest
            // requests have given up, or never meant to read the response. A request for more than
            // the entire pool goes last, because it keeps all others waiting.
            let fits = |waiting: &Waiting| waiting.bytes < budget_bytes.get() && served(waiting);
            let nth = waiting.borrow().iter().rposition(fits);
            let nth = nth.or_else(|| waiting.borrow().iter().rposition(served));
            let Some(next) = nth.and_then(|nth| waiting.borrow_mut().remove(nth)) else { return };
            if next.sender.is_awaited() {
                next.sender.send(self.hold(&next.holder, pool, next.bytes));
            }
        }
    }

    fn is_largest_holder(&self, holder: &ConnBudget, pool: Pool) -> bool {
        let most = self.clients.borrow().values().map(|client| client.held_bytes[pool as usize].get()).max();
        let held = holder.client.borrow().1.held_bytes[pool as usize].get();
        held > 0 && most.is_none_or(|most| held >= most)
    }

    /// Evicts connections until `bytes` are freed. Only connections stalled for at least `STALE_NS`
    /// qualify. The largest holders lose theirs first, longest stall first.
    fn evict_stalled(&self, pool: Pool, bytes: u64, now_ns: u64) {
        let last_scan_ns = &self.pools[pool as usize].last_scan_ns;
        if now_ns < last_scan_ns.get() + EVICTION_INTERVAL_NS {
            return;
        }
        last_scan_ns.set(now_ns);
        let clients = self.clients.borrow();
        let held = |bytes: &[Cell<u64>; POOLS]| bytes[pool as usize].get();
        let mut stale: Vec<(u64, Rc<ConnBudget>)> = Vec::new();
        for client in clients.values().filter(|client| held(&client.held_bytes) > 0) {
            let holders = client.holders.borrow();
            let is_stale = |holder: &&Rc<ConnBudget>| {
                held(&holder.held_bytes) > 0 && holder.waits_since_ns.get().saturating_add(STALE_NS) <= now_ns
            };
            stale.extend(
                holders.iter().filter(is_stale).map(|holder| (held(&client.held_bytes), holder.clone())),
            );
        }
        stale.sort_unstable_by_key(|(of_client, holder)| (Reverse(*of_client), holder.waits_since_ns.get()));
        let mut freed = 0;
        for (_, holder) in stale {
            if freed >= bytes {
                break;
            }
            freed += held(&holder.held_bytes);
            holder.cut();
            self.evicted.set(self.evicted.get() + 1);
        }
    }

    /// Frees a slot for a new connection by evicting the idlest connections of the clients that
    /// have the most. Returns false if none of their connections is idle.
    pub fn shed(&self) -> bool {
        let clients = self.clients.borrow();
        let most = clients.values().map(|client| client.holders.borrow().len()).max().unwrap_or(0);
        let mut idle: Vec<Rc<ConnBudget>> = Vec::new();
        for client in clients.values() {
            let holders = client.holders.borrow();
            if holders.len() == most {
                idle.extend(holders.iter().filter(|holder| holder.waits_since_ns.get() != NEVER).cloned());
            }
        }
        if idle.is_empty() {
            return false;
        }
        let count = idle.len().div_ceil(SHED_ONE_IN);
        idle.select_nth_unstable_by_key(count - 1, |holder| holder.waits_since_ns.get());
        idle[..count].iter().for_each(|holder| holder.cut());
        self.evicted.set(self.evicted.get() + count as u64);
        true
    }
}
