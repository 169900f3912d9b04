//! Adapts the number of requests in flight to one S3 remote.
//!
//! A distant endpoint needs its rate times its round trip. Like TCP's congestion window, the limit
//! grows by one with each prompt response to a request that had to wait, and is halved when the
//! endpoint is overloaded. An endpoint that stalls thus never gets more than [`REQUESTS_MIN`].
//!
//! Each request needs a connection. Those above the minimum are borrowed from the host's
//! [`ConnectionBudget`], and are returned only after they have been closed.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::http::HttpClient;

/// The number of requests in flight that every remote is allowed.
pub(crate) const REQUESTS_MIN: usize = 32;
/// The most requests in flight to one remote, which allow 20,000 per second at 50 ms.
const REQUESTS_MAX: usize = 1024;
/// The slots that speculative requests leave free for those that a client waits for.
const RESERVED_SLOTS: usize = REQUESTS_MIN / 4;
/// A slower response has waited for bandwidth or in a queue, so more requests would not help.
const PROMPT: Duration = Duration::from_secs(1);
/// For this long after an overload, the window grows by one per round trip.
const CAUTION: Duration = Duration::from_secs(30);
/// The interval at which a window returns the connections that it has not needed.
const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// The connections that several clients may have beyond 32 each. Clones share them.
#[derive(Clone)]
pub struct ConnectionBudget(Arc<Semaphore>);

impl ConnectionBudget {
    /// Creates a budget of this many connections. One client gets at most half of what is left.
    #[must_use]
    pub fn new(connections: usize) -> Self {
        Self(Arc::new(Semaphore::new(connections)))
    }
}

/// The limit on the requests in flight to one remote.
pub(crate) struct RequestWindow {
    slots: Arc<Semaphore>,
    budget: ConnectionBudget,
    sizing: Mutex<WindowSizing>,
}

/// The slots above [`REQUESTS_MIN`]. Invariant: `wanted <= issued <= borrowed.len()`.
#[derive(Default)]
struct WindowSizing {
    wanted: usize,
    /// The slots that exist. Surplus ones are removed as they become free.
    issued: usize,
    /// A trimming task runs while there are any.
    borrowed: Vec<OwnedSemaphorePermit>,
    /// The most that were in use since the last trim.
    peak: usize,
    overloaded_at: Option<Instant>,
    /// The prompt responses since the window last grew.
    responses: usize,
}

/// A request that has got its response, or has failed.
pub(crate) struct RequestOutcome {
    pub sent_at: Instant,
    pub has_waited: bool,
    /// `None` if there was no response.
    pub status: Option<u16>,
}

impl RequestWindow {
    pub fn new(budget: ConnectionBudget) -> Arc<Self> {
        Arc::new(Self { slots: Arc::new(Semaphore::new(REQUESTS_MIN)), budget, sizing: Mutex::default() })
    }

    pub fn is_full(&self) -> bool {
        self.slots.available_permits() == 0
    }

    /// Whether a speculative request may be sent.
    pub fn has_spare_slot(&self) -> bool {
        self.slots.available_permits() > RESERVED_SLOTS
    }

    /// Waits until one more request may be in flight.
    pub async fn slot(&self) -> OwnedSemaphorePermit {
        loop {
            let slot = self.slots.clone().acquire_owned().await.expect("the semaphore is never closed");
            let mut sizing = self.sizing.lock().await;
            if sizing.issued == sizing.wanted {
                sizing.peak = sizing.peak.max(sizing.issued.saturating_sub(self.slots.available_permits()));
                return slot;
            }
            sizing.issued -= 1;
            slot.forget();
        }
    }

    /// Adapts the window. Returns true if the caller must start [`Self::keep_trimmed`].
    pub async fn record(&self, outcome: RequestOutcome) -> bool {
        let mut sizing = self.sizing.lock().await;
        let had_borrowed = !sizing.borrowed.is_empty();
        match outcome.status {
            // The requests of one window fail together, and count as one overload.
            _ if sizing.overloaded_at.is_some_and(|at| outcome.sent_at <= at) => {}
            None | Some(429 | 502..=504) => {
                sizing.wanted = sizing.wanted.saturating_sub(REQUESTS_MIN) / 2;
                sizing.overloaded_at = Some(Instant::now());
            }
            _ if outcome.sent_at.elapsed() > PROMPT => sizing.wanted = sizing.wanted.saturating_sub(1),
            Some(200..300 | 404) if outcome.has_waited => self.grow(&mut sizing),
            Some(_) => {}
        }
        !had_borrowed && !sizing.borrowed.is_empty()
    }

    fn grow(&self, sizing: &mut WindowSizing) {
        let size = REQUESTS_MIN + sizing.wanted;
        let is_cautious = sizing.overloaded_at.is_some_and(|at| at.elapsed() < CAUTION);
        sizing.responses += 1;
        if size == REQUESTS_MAX || is_cautious && sizing.responses < size {
            return;
        }
        if sizing.wanted == sizing.borrowed.len() {
            if sizing.wanted >= self.budget.0.available_permits() {
                return;
            }
            let Ok(connection) = self.budget.0.clone().try_acquire_owned() else { return };
            sizing.borrowed.push(connection);
        }
        sizing.responses = 0;
        sizing.wanted += 1;
        if sizing.issued < sizing.wanted {
            sizing.issued += 1;
            self.slots.add_permits(1);
        }
    }

    /// Closes and returns the connections that `client` no longer needs, until none is borrowed.
    pub async fn keep_trimmed(self: Arc<Self>, client: Arc<HttpClient>) {
        loop {
            tokio::time::sleep(TRIM_INTERVAL).await;
            let mut sizing = self.sizing.lock().await;
            sizing.wanted = sizing.wanted.min(sizing.peak);
            sizing.peak = 0;
            let issued = sizing.issued - self.slots.forget_permits(sizing.issued - sizing.wanted);
            sizing.issued = issued;
            if issued < sizing.borrowed.len() {
                client.close_idle_beyond(self.slots.available_permits()).await;
                sizing.borrowed.truncate(issued);
            }
            if issued == 0 {
                return;
            }
        }
    }
}
