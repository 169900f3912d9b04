//! Congestion control for rebuilds, moves, backfills and conversions.
//!
//! Such work consists of *transfers*, each of which reads a few MiB from some drives and writes to
//! others. A transfer waits in the same queues as the requests of clients, so its latency shows
//! whether any drive, link or core on its way is busy. As in FAST TCP, a window of concurrent
//! transfers grows while their latency is below a target, and shrinks above it. A window below one
//! means pauses between transfers. The window never falls below a minimum share.
//!
//! Windows that share a bottleneck settle in proportion to their minimum shares. A shard with more
//! work than others therefore gets a larger one, its *weight*, so that it does not finish last.
//!
//! The target derives from a *baseline*: the latency with a small window. While clients are active,
//! the target is just above it. Otherwise the target only keeps queues far from any timeout.
//!
//! The baseline is measured when clients come or go, and at the start of each minute of the wall
//! clock. All shards thus measure together, and none mistakes the others' queues for the baseline.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use stria_base::MIB;
use stria_env::{
    Env,
    sync::{Notify, Permit, Semaphore},
};

use super::Shard;
use crate::{
    rpc::RecoveryWork,
    timeouts::{self, Clock},
};

/// The smallest window of work that restores redundancy: one transfer, for this part of the time.
const MINIMUM_SHARE: f64 = 0.125;
/// With this weight, the baseline is measured with a window of one.
const WEIGHT_MAX: f64 = 4.0;
const WINDOW_MAX: f64 = 32.0;
/// The target latency while clients are active, as a multiple of the baseline.
const SLOWDOWN_WITH_CLIENTS: f64 = 1.2;
/// The target latency without clients, unless the baseline is more than half of it.
const IDLE_LATENCY: Duration = Duration::from_millis(100);
/// The round trips and flushes of a transfer count as this many bytes.
const OVERHEAD_BYTES: u64 = MIB;
/// The least number of transfers over which the baseline is averaged.
const BASELINE_TRANSFERS: u32 = 8;
/// The interval at which the baseline is measured again, and for how long, in milliseconds.
const BASELINE_PERIOD_MS: u64 = 60_000;
const BASELINE_TIME_MS: u64 = 1_000;
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The circumstances in which a transfer begins.
#[derive(Clone, Copy)]
struct Conditions {
    has_clients: bool,
    /// The smallest window.
    share: f64,
    wall_ms: u64,
}

impl Conditions {
    /// Returns the window with which the baseline is measured.
    fn baseline_window(self) -> f64 {
        self.share * if self.has_clients { 2.0 } else { 32.0 }
    }
}

/// The number of transfers that may be in flight, as a pure state machine.
struct CongestionWindow {
    size: f64,
    conditions: Conditions,
    /// When the measurement of the baseline began, and its earliest end, on the wall clock.
    baseline_from_ms: u64,
    baseline_until_ms: u64,
    /// The number of transfers in the baseline, and the sum of their seconds per byte.
    baseline_transfers: u32,
    baseline_sum: f64,
}

impl CongestionWindow {
    fn new(conditions: Conditions) -> Self {
        Self {
            size: conditions.baseline_window(),
            conditions,
            baseline_from_ms: conditions.wall_ms,
            baseline_until_ms: 0,
            baseline_transfers: 0,
            baseline_sum: 0.0,
        }
    }

    /// Starts to measure the baseline again, if that is due.
    fn update(&mut self, conditions: Conditions) {
        let period = conditions.wall_ms / BASELINE_PERIOD_MS;
        let is_new_period = period != self.conditions.wall_ms / BASELINE_PERIOD_MS;
        if conditions.has_clients != self.conditions.has_clients {
            *self = Self::new(conditions);
        } else if is_new_period && conditions.wall_ms.abs_diff(self.baseline_from_ms) > BASELINE_PERIOD_MS / 2
        {
            *self = Self::new(conditions);
            self.baseline_until_ms = period * BASELINE_PERIOD_MS + BASELINE_TIME_MS;
        }
        self.conditions = conditions;
    }

    /// Returns the window in whole transfers. Pauses make up for rounding a small one up.
    fn slots(&self) -> usize {
        if self.size < 2.0 { self.size.ceil() as usize } else { self.size as usize }
    }

    /// Records a transfer that was one of `in_flight`. Returns the pause before the next one.
    fn record(&mut self, bytes: u64, latency: Duration, in_flight: usize) -> Duration {
        let Conditions { has_clients, share, wall_ms } = self.conditions;
        let cost = (bytes + OVERHEAD_BYTES) as f64;
        if self.baseline_transfers < BASELINE_TRANSFERS || wall_ms < self.baseline_until_ms {
            // The weight grows while surveys find the work.
            self.size = self.conditions.baseline_window();
            self.baseline_transfers += 1;
            self.baseline_sum += latency.as_secs_f64() / cost;
        } else {
            let baseline = cost * self.baseline_sum / f64::from(self.baseline_transfers);
            let target = if has_clients {
                SLOWDOWN_WITH_CLIENTS * baseline
            } else {
                IDLE_LATENCY.as_secs_f64().max(2.0 * baseline)
            };
            let wanted = self.size * (2.0 - latency.as_secs_f64() / target).max(0.0) + share;
            // A window that is mostly unused says nothing about a larger one.
            if wanted < self.size || self.size <= 2.0 * in_flight as f64 {
                // One window of transfers moves the size half of the way.
                self.size = WINDOW_MAX.min(self.size + 0.5 * (wanted - self.size) / self.size.max(1.0));
            }
        }
        latency.mul_f64((self.slots() as f64 / self.size - 1.0).max(0.0)).min(PAUSE_MAX)
    }
}

/// The claim of background work on busy hardware.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// One more failure would lose data, so the work does not yield to clients.
    Critical,
    Normal,
    /// All shards of the cluster may be writing to one drive, so each has a smaller minimum share.
    Low,
}

/// Paces one kind of background work on one shard.
pub(crate) struct Pacer<E: Env> {
    shard: Rc<Shard<E>>,
    priority: Priority,
    /// The factor of the minimum share at normal priority, while clients are active.
    weight: Cell<f64>,
    /// `None` before the first use.
    window: RefCell<Option<CongestionWindow>>,
    /// A lock that the next transfer holds while it waits, so that transfers take turns.
    queue: Rc<Semaphore>,
    in_flight: Cell<usize>,
    ended: Notify,
    paused_until: Cell<Duration>,
    /// Until this time, another drive that takes part in the work counts as having clients.
    peer_has_clients_until: Cell<Duration>,
}

impl<E: Env> Pacer<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, priority: Priority) -> Self {
        Self {
            shard,
            priority,
            weight: Cell::new(1.0),
            window: RefCell::default(),
            queue: Semaphore::new(1),
            in_flight: Cell::new(0),
            ended: Notify::default(),
            paused_until: Cell::default(),
            peer_has_clients_until: Cell::default(),
        }
    }

    /// Sets the work of this shard, as a multiple of that of a typical one.
    pub(crate) fn set_weight(&self, weight: f64) {
        self.weight.set(weight.clamp(1.0, WEIGHT_MAX));
    }

    /// Notes whether another drive that takes part in the work has clients.
    pub(crate) fn on_peer_load(&self, has_clients: bool) {
        if has_clients {
            self.peer_has_clients_until.set(self.shard.env.now() + timeouts::CLIENT_ACTIVITY);
        }
    }

    /// Whether clients are active on this core, or on another drive that takes part in the work.
    pub(crate) fn has_clients(&self) -> bool {
        self.shard.has_clients() || self.shard.env.now() < self.peer_has_clients_until.get()
    }

    /// Returns the number of transfers that may be in flight, which is at least one.
    pub(crate) fn slots(&self) -> usize {
        let shard = &self.shard;
        let has_clients = self.has_clients();
        let conditions = Conditions {
            has_clients: has_clients && self.priority != Priority::Critical,
            share: match self.priority {
                Priority::Normal if has_clients => MINIMUM_SHARE * self.weight.get(),
                Priority::Critical | Priority::Normal => MINIMUM_SHARE,
                Priority::Low => MINIMUM_SHARE.min(1.0 / shard.map().drives.len() as f64),
            },
            wall_ms: shard.env.wall_ms(),
        };
        let mut window = self.window.borrow_mut();
        let window = window.get_or_insert_with(|| CongestionWindow::new(conditions));
        window.update(conditions);
        window.slots()
    }

    /// Waits until a transfer that needs `memory_bytes` of the core's memory for `work` may begin.
    pub(crate) async fn begin(&self, work: RecoveryWork, memory_bytes: u64) -> Transfer<'_, E> {
        let env = &self.shard.env;
        let _turn = self.queue.take(1).await;
        while self.in_flight.get() >= self.slots() {
            self.ended.notified().await;
        }
        let pause = self.paused_until.get().saturating_sub(env.now());
        if !pause.is_zero() {
            env.sleep_for(pause).await;
        }
        let memory = self.shard.peers.transport().recovery_memory().budget(work).take(memory_bytes).await;
        self.in_flight.update(|count| count + 1);
        Transfer {
            pacer: self,
            started: env.now(),
            baseline_from_ms: self.baseline_from_ms(),
            memory: Some(memory),
        }
    }

    fn baseline_from_ms(&self) -> Option<u64> {
        self.window.borrow().as_ref().map(|window| window.baseline_from_ms)
    }

    /// Records a transfer that was one of `in_flight`, and returns the pause before the next. Work
    /// that cannot wait in [`Self::begin`] uses this and [`Self::slots`].
    pub(crate) fn record(&self, bytes: u64, latency: Duration, in_flight: usize) -> Duration {
        let mut window = self.window.borrow_mut();
        let pause = window.as_mut().map_or(Duration::ZERO, |window| window.record(bytes, latency, in_flight));
        // The jitter keeps the shards of a host from sending their transfers in bursts.
        pause * (50 + (self.shard.env.random() % 100) as u32) / 100
    }
}

/// A slot in the window of a [`Pacer`]. Dropping it frees the slot.
pub(crate) struct Transfer<'a, E: Env> {
    pacer: &'a Pacer<E>,
    started: Duration,
    /// Identifies the window in which the transfer began.
    baseline_from_ms: Option<u64>,
    memory: Option<Permit>,
}

impl<E: Env> Transfer<'_, E> {
    /// Returns the memory of a transfer that has no more buffers. It keeps its slot.
    pub(crate) fn release_memory(&mut self) {
        drop(self.memory.take());
    }

    /// Ends a transfer that has succeeded, and has read `bytes`.
    pub(crate) fn finish(self, bytes: u64) {
        // The queues of an earlier, larger window must not become part of the baseline.
        if self.baseline_from_ms != self.pacer.baseline_from_ms() {
            return;
        }
        let now = self.pacer.shard.env.now();
        let pause = self.pacer.record(bytes, now - self.started, self.pacer.in_flight.get());
        self.pacer.paused_until.set(now + pause);
    }
}

impl<E: Env> Drop for Transfer<'_, E> {
    fn drop(&mut self) {
        self.pacer.in_flight.update(|count| count - 1);
        self.pacer.ended.notify_all();
    }
}

#[cfg(test)]
mod tests;
