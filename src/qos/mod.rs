//! Divides the memory and the connections of one core among its clients: how much a client may hold, and whose
//! connections are cut off when memory or connections run short. Also decides in which order a busy core works for
//! several clients.
//!
//! Invariant: a client holds at most `SHARE` times what it leaves free. One client alone gets nearly all of a pool, and
//! there is always room for one that holds little. Owned by one core; nothing is shared between cores.
//!
//! A client is an IPv4 address or an IPv6 network of 64 bits: a client that has one address of such a network usually has all.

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

use crate::host::env::RealEnv;
pub use slots::Errand;
use slots::Place;

mod scheduler;
mod slots;

/// Number of bytes of a pool that a client may hold for each byte that is left free afterwards.
const SHARE: u64 = 8;
/// A transfer whose client has not moved a whole piece for this long, in nanoseconds, may be cut off while others wait for
/// memory.
const STALE_NS: u64 = 2_000_000_000;
/// Pause between two searches for connections that may be cut off, nanoseconds.
const RELIEF_INTERVAL_NS: u64 = 20_000_000;
/// Longest wait for memory, nanoseconds.
const WAIT_NS_MAX: u64 = 30_000_000_000;
/// When the limit of connections is reached, one in this many idle connections is closed at once, because each search for idle
/// connections goes over all of them.
const SHED_ONE_IN: usize = 64;
/// Value of [`Holder::waits_since_ns`] while the server works, or once the connection was cut.
const NEVER: u64 = u64::MAX;

/// A kind of memory that clients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// I/O buffers between a drive and a client. Their memory is reserved before they are used.
    Buffers,
    /// Bodies that are read into memory whole. Their memory is reserved before they are read.
    Bodies,
    /// Small data that a client keeps in memory: answers it does not take, heads that are not complete, bytes it sent too
    /// early. Never refused; above the budget the slowest connections of the client that holds most are cut off.
    Lent,
}

const POOLS: usize = 3;

/// Budgets of one core for the memory that clients may hold, bytes.
#[derive(Clone, Copy, Debug)]
pub struct Budgets {
    /// Budget for I/O buffers ([`Pool::Buffers`]), bytes.
    pub buffers: u64,
    /// Budget for bodies that are read whole ([`Pool::Bodies`]), bytes.
    pub bodies: u64,
    /// Budget for small data that clients keep in memory ([`Pool::Lent`]), bytes.
    pub lent: u64,
}

struct PoolUse {
    budget_bytes: u64,
    used_bytes: Cell<u64>,
    waiting: RefCell<VecDeque<Waiting>>,
    /// When the server last looked for connections that may be cut off, nanoseconds.
    relieved_ns: Cell<u64>,
}

struct Waiting {
    holder: Rc<Holder>,
    bytes: u64,
    sender: Sender<Hold>,
}

/// The memory that one client holds, and its connections.
#[derive(Default)]
struct Client {
    held_bytes: [Cell<u64>; POOLS],
    holders: RefCell<Vec<Rc<Holder>>>,
    /// The connections that wait for their next step, in the order in which they began to wait.
    queue: RefCell<VecDeque<Place>>,
    /// How much the client has under way on this core of what is done for everybody in turn, in the order of [`Errand`].
    under_way: [Cell<u32>; 2],
    /// Number of its requests that wait to begin such a thing.
    waiting: [Cell<u32>; 2],
    /// The turn of the core's main loop in which the client took its last step, when it took the first one of that turn, nanoseconds,
    /// and how many it took.
    turn: Cell<(u64, u64, u32)>,
    /// Processor time of its requests' polls that were long, since the client's last turn, nanoseconds.
    worked_ns: Rc<Cell<u64>>,
    /// Until when the client takes no steps beside others, because its last ones took long, nanoseconds.
    rests_until_ns: Cell<u64>,
}

/// One connection and the memory it holds, which other clients may need.
pub struct Holder {
    client: RefCell<(IpAddr, Rc<Client>)>,
    /// Index of the connection in `Client::holders`.
    nth: Cell<usize>,
    held_bytes: [Cell<u64>; POOLS],
    waits_since_ns: Cell<u64>,
    /// Whether the connection's last request was refused because its client has too many that wait.
    is_refused: Cell<bool>,
    breaker: AbortHandle,
}

impl Holder {
    /// Whether the connection's last request was refused because its client has too many that wait; only the first call says so.
    pub fn take_refusal(&self) -> bool {
        self.is_refused.take()
    }

    /// Notes that the server waits for the client from `now_ns` on.
    pub fn waits(&self, now_ns: u64) {
        self.waits_since_ns.set(now_ns);
    }

    /// Notes that the server works for the client, and does not wait for it.
    pub fn works(&self) {
        self.waits_since_ns.set(NEVER);
    }

    /// Whether the server waits for the client.
    pub fn is_waited_for(&self) -> bool {
        self.waits_since_ns.get() != NEVER
    }

    /// Where the time of long polls is counted that work for the client.
    pub fn worked_ns(&self) -> Rc<Cell<u64>> {
        self.client.borrow().1.worked_ns.clone()
    }

    fn cut(&self) {
        self.works();
        self.breaker.cut();
    }
}

/// The memory and connections of one core that clients hold.
pub struct Shares {
    pools: [PoolUse; POOLS],
    clients: RefCell<BTreeMap<IpAddr, Rc<Client>>>,
    /// Client that took the last step: it began a request, or moved a piece of a body (see [`Shares::step`]).
    latest: Cell<Option<IpAddr>>,
    /// Until when several clients count as active at once, so that they take turns, nanoseconds.
    mixed_until_ns: Cell<u64>,
    /// Number of connections cut off because other clients needed their memory or their place.
    pub gave_way: Cell<u64>,
    /// Each connection whose client still sends after the last answer holds a clone, so that the reference count tells their
    /// number.
    pub lingering: Rc<()>,
}

/// Registers a connection with [`Shares`] until it is dropped.
pub struct Seat {
    shares: Rc<Shares>,
    /// The connection that is registered.
    pub holder: Rc<Holder>,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.shares.leave(&self.holder);
    }
}

/// Memory of a pool that is reserved for a connection; given back when this value is dropped.
pub struct Hold {
    shares: Rc<Shares>,
    holder: Rc<Holder>,
    pool: Pool,
    bytes: u64,
}

impl Hold {
    /// Number of bytes that are reserved.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.shares.add(&self.holder, self.pool, self.bytes.wrapping_neg());
        self.shares.serve_waiting(self.pool);
    }
}

impl Shares {
    /// Makes the shares of a core with these memory budgets; no client holds anything yet.
    #[must_use]
    pub fn new(budgets: Budgets) -> Rc<Self> {
        let pool = |budget_bytes| PoolUse {
            budget_bytes,
            used_bytes: Cell::new(0),
            waiting: RefCell::default(),
            relieved_ns: Cell::new(0),
        };
        Rc::new(Self {
            pools: [budgets.buffers, budgets.bodies, budgets.lent].map(pool),
            clients: RefCell::default(),
            latest: Cell::new(None),
            mixed_until_ns: Cell::new(0),
            gave_way: Cell::new(0),
            lingering: Rc::default(),
        })
    }

    /// Adds a connection of the client at `address`; from `now_ns` on the server counts as waiting for this client.
    #[must_use]
    pub fn enter(self: &Rc<Self>, address: Option<IpAddr>, breaker: AbortHandle, now_ns: u64) -> Seat {
        let key = client_of(address);
        let client = self.clients.borrow_mut().entry(key).or_default().clone();
        let holder = Rc::new(Holder {
            nth: Cell::new(client.holders.borrow().len()),
            client: RefCell::new((key, client.clone())),
            held_bytes: Default::default(),
            waits_since_ns: Cell::new(now_ns),
            is_refused: Cell::new(false),
            breaker,
        });
        client.holders.borrow_mut().push(holder.clone());
        Seat { shares: self.clone(), holder }
    }

    fn leave(&self, holder: &Rc<Holder>) {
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

    /// Moves a connection to the client at `address`: behind a proxy only a request shows whose connection it is.
    pub fn belongs_to(&self, holder: &Rc<Holder>, address: Option<IpAddr>) {
        let key = client_of(address);
        if holder.client.borrow().0 == key {
            return;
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
    }

    /// Adds `bytes` to what the pool, the connection and the client have in use; a negative number comes as its two's
    /// complement.
    fn add(&self, holder: &Holder, pool: Pool, bytes: u64) {
        let sums = [
            &self.pools[pool as usize].used_bytes,
            &holder.held_bytes[pool as usize],
            &holder.client.borrow().1.held_bytes[pool as usize],
        ];
        for sum in sums {
            sum.set(sum.get().wrapping_add(bytes));
        }
    }

    fn hold(self: &Rc<Self>, holder: &Rc<Holder>, pool: Pool, bytes: u64) -> Hold {
        self.add(holder, pool, bytes);
        Hold { shares: self.clone(), holder: holder.clone(), pool, bytes }
    }

    fn may_take(&self, holder: &Holder, pool: Pool, bytes: u64) -> bool {
        let PoolUse { budget_bytes, used_bytes, .. } = &self.pools[pool as usize];
        // When nothing of the pool is in use, a client may take any amount: otherwise a request for more than its share would
        // wait for ever.
        let Some(free) = budget_bytes.checked_sub(used_bytes.get() + bytes) else {
            return used_bytes.get() == 0;
        };
        holder.client.borrow().1.held_bytes[pool as usize].get() + bytes <= SHARE * free
            || used_bytes.get() == 0
    }

    /// Reserves memory of a pool for a connection; `None` when there is no room at once.
    #[must_use]
    pub fn try_take(self: &Rc<Self>, holder: &Rc<Holder>, pool: Pool, bytes: u64) -> Option<Hold> {
        self.may_take(holder, pool, bytes).then(|| self.hold(holder, pool, bytes))
    }

    /// Reserves memory for optional work, such as reading ahead; `None` unless at least half of the pool stays free.
    #[must_use]
    pub fn take_spare(self: &Rc<Self>, holder: &Rc<Holder>, pool: Pool, bytes: u64) -> Option<Hold> {
        let PoolUse { budget_bytes, used_bytes, .. } = &self.pools[pool as usize];
        (2 * (used_bytes.get() + bytes) <= *budget_bytes).then(|| self.hold(holder, pool, bytes))
    }

    /// Reserves memory of a pool, and waits for room if necessary. `None` after 30 seconds, and at once for new work of the
    /// client that holds most.
    pub async fn take(
        self: &Rc<Self>,
        env: &RealEnv,
        holder: &Rc<Holder>,
        pool: Pool,
        bytes: u64,
        is_new_work: bool,
    ) -> Option<Hold> {
        if let Some(hold) = self.try_take(holder, pool, bytes) {
            return Some(hold);
        }
        self.relieve(pool, bytes, env.mono_ns());
        if is_new_work && self.is_heaviest(holder, pool) {
            return None;
        }
        let (sender, mut receiver) = oneshot();
        let waiting = Waiting { holder: holder.clone(), bytes, sender };
        self.pools[pool as usize].waiting.borrow_mut().push_back(waiting);
        let give_up_ns = env.mono_ns() + WAIT_NS_MAX;
        while env.mono_ns() < give_up_ns {
            match race(&mut receiver, env.sleep(RELIEF_INTERVAL_NS)).await {
                Either::First(hold) => return hold,
                Either::Second(()) => self.relieve(pool, bytes, env.mono_ns()),
            }
        }
        None
    }

    /// Waits until I/O buffers may have come back. Memory that is reserved is no promise of a buffer of the right size, so
    /// connections that move nothing give way here too, until `bytes` are free.
    pub async fn buf_returned(&self, env: &RealEnv, bytes: u64) {
        let mut returned = pin!(env.buf_returned());
        loop {
            self.relieve(Pool::Buffers, bytes, env.mono_ns());
            if let Either::First(()) = race(returned.as_mut(), env.sleep(RELIEF_INTERVAL_NS)).await {
                return;
            }
        }
    }

    /// Counts `bytes` that are in memory already as held by a connection.
    #[must_use]
    pub fn lend(self: &Rc<Self>, holder: &Rc<Holder>, bytes: usize, now_ns: u64) -> Hold {
        let hold = self.hold(holder, Pool::Lent, bytes as u64);
        let PoolUse { budget_bytes, used_bytes, .. } = &self.pools[Pool::Lent as usize];
        if let Some(excess) = used_bytes.get().checked_sub(*budget_bytes) {
            self.relieve(Pool::Lent, excess, now_ns);
        }
        hold
    }

    fn serve_waiting(self: &Rc<Self>, pool: Pool) {
        let waiting = &self.pools[pool as usize].waiting;
        while !waiting.borrow().is_empty() {
            let served = |waiting: &Waiting| {
                !waiting.sender.is_awaited() || self.may_take(&waiting.holder, pool, waiting.bytes)
            };
            // The latest request that fits is served first: under overload the clients of the oldest requests gave up,
            // or never meant to read the answer.
            let nth = waiting.borrow().iter().rposition(served);
            let Some(next) = nth.and_then(|nth| waiting.borrow_mut().remove(nth)) else { return };
            if next.sender.is_awaited() {
                next.sender.send(self.hold(&next.holder, pool, next.bytes));
            }
        }
    }

    fn is_heaviest(&self, holder: &Holder, pool: Pool) -> bool {
        let most = self.clients.borrow().values().map(|client| client.held_bytes[pool as usize].get()).max();
        let held = holder.client.borrow().1.held_bytes[pool as usize].get();
        held > 0 && most.is_none_or(|most| held >= most)
    }

    /// Cuts off connections until they free `bytes`: those for which the server has waited at least `STALE_NS`, first of the
    /// clients that hold most, and of one client the longest waits first.
    fn relieve(&self, pool: Pool, bytes: u64, now_ns: u64) {
        let relieved_ns = &self.pools[pool as usize].relieved_ns;
        if now_ns < relieved_ns.get() + RELIEF_INTERVAL_NS {
            return;
        }
        relieved_ns.set(now_ns);
        let clients = self.clients.borrow();
        let held = |bytes: &[Cell<u64>; POOLS]| bytes[pool as usize].get();
        let mut stale: Vec<(u64, Rc<Holder>)> = Vec::new();
        for client in clients.values().filter(|client| held(&client.held_bytes) > 0) {
            let holders = client.holders.borrow();
            let is_stale = |holder: &&Rc<Holder>| {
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
            self.gave_way.set(self.gave_way.get() + 1);
        }
    }

    /// Makes room for a new connection: the clients with most connections lose those for which the server has waited longest.
    /// False when the server waits for none of these connections.
    pub fn shed(&self) -> bool {
        let clients = self.clients.borrow();
        let most = clients.values().map(|client| client.holders.borrow().len()).max().unwrap_or(0);
        let mut idle: Vec<Rc<Holder>> = Vec::new();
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
        self.gave_way.set(self.gave_way.get() + count as u64);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        future::Future,
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use stria_base::CoreId;
    use stria_runtime::{CoreConfig, run};

    const BUDGET: u64 = 900;

    pub(super) fn shares() -> Rc<Shares> {
        Shares::new(Budgets { buffers: BUDGET, bodies: BUDGET, lent: BUDGET })
    }

    pub(super) fn enter(shares: &Rc<Shares>, address: &str, now_ns: u64) -> Seat {
        shares.enter(Some(address.parse().expect("an address")), AbortHandle::default(), now_ns)
    }

    fn take_all(shares: &Rc<Shares>, seat: &Seat, bytes: u64) -> Vec<Hold> {
        std::iter::from_fn(|| shares.try_take(&seat.holder, Pool::Buffers, bytes)).collect()
    }

    fn is_cut(seat: &Seat) -> bool {
        seat.holder.waits_since_ns.get() == NEVER
    }

    pub(super) fn on_core(test: impl AsyncFnOnce(RealEnv)) {
        run(CoreConfig::new(CoreId(0)), async |core| test(RealEnv::new(core)).await).expect("the core runs");
    }

    #[test]
    fn one_client_gets_nearly_all_and_another_still_some() {
        let shares = shares();
        let (first, other) = (enter(&shares, "192.0.2.1", 0), enter(&shares, "192.0.2.2", 0));
        let same = enter(&shares, "::ffff:192.0.2.1", 0);
        let held = take_all(&shares, &first, 10);
        assert_eq!(held.len(), 80, "eight ninths");
        assert!(shares.try_take(&same.holder, Pool::Buffers, 10).is_none(), "the same client");
        let others = take_all(&shares, &other, 10);
        assert!((5..10).contains(&others.len()), "{}", others.len());
        drop((held, others));
        assert!(shares.try_take(&first.holder, Pool::Buffers, 5 * BUDGET).is_some(), "alone even that");
        assert_eq!(shares.pools[Pool::Buffers as usize].used_bytes.get(), 0);
    }

    #[test]
    fn what_comes_free_goes_to_who_may_have_it() {
        let shares = shares();
        let (heavy, light) = (enter(&shares, "2001:db8::1", 0), enter(&shares, "2001:db8:0:1::1", 0));
        let mut held = take_all(&shares, &heavy, 10);
        let wait = |seat: &Seat, bytes| {
            let (sender, receiver) = oneshot();
            let waiting = Waiting { holder: seat.holder.clone(), bytes, sender };
            shares.pools[Pool::Buffers as usize].waiting.borrow_mut().push_back(waiting);
            receiver
        };
        let (mut first, mut second) = (pin!(wait(&heavy, 10)), pin!(wait(&light, 100)));
        let mut context = Context::from_waker(Waker::noop());
        held.truncate(78);
        let Poll::Ready(Some(given)) = first.as_mut().poll(&mut context) else { panic!("it came first") };
        assert!(second.as_mut().poll(&mut context).is_pending());
        held.truncate(70);
        let Poll::Ready(Some(hold)) = second.as_mut().poll(&mut context) else { panic!("there is room") };
        drop((given, hold, held));
    }

    #[test]
    fn who_holds_most_and_is_slowest_gives_way() {
        let shares = shares();
        let light = enter(&shares, "192.0.2.2", 3);
        let heavy = [3, 1, 2].map(|since_ns| enter(&shares, "192.0.2.1", since_ns));
        let _held = [&light, &heavy[0], &heavy[1], &heavy[2]]
            .map(|seat| shares.try_take(&seat.holder, Pool::Buffers, 100).expect("room"));
        shares.relieve(Pool::Buffers, 100, STALE_NS);
        assert!(!heavy.iter().any(is_cut), "none has waited long enough");
        shares.relieve(Pool::Buffers, 100, 2 * STALE_NS);
        assert_eq!([&light, &heavy[0], &heavy[1], &heavy[2]].map(is_cut), [false, false, true, false]);
        let many = ["192.0.2.3", "192.0.2.4"].map(|address| enter(&shares, address, 2 * STALE_NS));
        let _each =
            many.each_ref().map(|seat| shares.try_take(&seat.holder, Pool::Buffers, 100).expect("room"));
        heavy.iter().for_each(|seat| seat.holder.works());
        shares.relieve(Pool::Buffers, 300, 4 * STALE_NS);
        assert!(
            many.iter().all(is_cut) && is_cut(&light),
            "clients that hold little each, when no other one waits"
        );
        heavy[0].holder.waits(0);
        light.holder.waits(0);
        // Of the three connections of the client with most connections, one was cut off above, and the server works for
        // another: the third one is cut off.
        heavy[2].holder.works();
        assert!(shares.shed());
        assert_eq!([&light, &heavy[0]].map(is_cut), [false, true]);
    }

    #[test]
    fn who_moves_nothing_gives_way_to_whoever_lacks_a_buffer() {
        on_core(async |env| {
            let shares = shares();
            let slow = enter(&shares, "192.0.2.1", 0);
            // The budget has room, so nobody waits for memory: only a buffer of the right size is missing.
            let _held = shares.try_take(&slow.holder, Pool::Buffers, 1).expect("room");
            let mut waits = pin!(shares.buf_returned(&env, 1));
            assert!(waits.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            assert!(is_cut(&slow));
        });
    }
}
