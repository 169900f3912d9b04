//! The host's one admission for the work that anonymous clients cause at other systems: checks of
//! passwords, redemptions of codes, and fetches of signing keys.
//!
//! Clients take turns for a fixed number of slots. A client that has some slots gets another only
//! while twice as many are free, so a few busy clients leave room for a new one. Administrators'
//! lookups and the periodic checks of the directory need no slot. Runs on the control thread.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use tokio::{sync::oneshot, time::timeout};

/// The most work at a time. Each slot stands for a child process or a thread.
const SLOTS: usize = 16;
/// The most requests that wait. Beyond that, the client with the most of them loses its newest.
const WAITING_MAX: usize = 1024;
/// The longest wait for a slot. Stalled work holds one for ten seconds.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// The waiting requests of one client, oldest first. There is at least one.
struct ClientQueue {
    client: IpAddr,
    requests: VecDeque<oneshot::Sender<LoginSlot>>,
}

#[derive(Default)]
struct AdmissionState {
    /// The number of slots of each client that has any.
    running: BTreeMap<IpAddr, usize>,
    /// The waiting clients, in the order of their turns.
    queues: VecDeque<ClientQueue>,
}

impl AdmissionState {
    fn enqueue(&mut self, client: IpAddr, request: oneshot::Sender<LoginSlot>) {
        match self.queues.iter_mut().find(|queue| queue.client == client) {
            Some(queue) => queue.requests.push_back(request),
            None => self.queues.push_back(ClientQueue { client, requests: [request].into() }),
        }
        if self.queues.iter().map(|queue| queue.requests.len()).sum::<usize>() > WAITING_MAX {
            let longest = self.queues.iter_mut().max_by_key(|queue| queue.requests.len());
            longest.and_then(|queue| queue.requests.pop_back());
            self.queues.retain(|queue| !queue.requests.is_empty());
        }
    }

    /// Takes a slot for the next request that may run, and returns that request.
    fn take_turn(&mut self) -> Option<(IpAddr, oneshot::Sender<LoginSlot>)> {
        let free = SLOTS - self.running.values().sum::<usize>();
        let may_run = |queue: &ClientQueue| 2 * self.running.get(&queue.client).unwrap_or(&0) < free;
        let position = self.queues.iter().position(may_run)?;
        let mut queue = self.queues.remove(position)?;
        let (client, request) = (queue.client, queue.requests.pop_front()?);
        if !queue.requests.is_empty() {
            self.queues.push_back(queue);
        }
        *self.running.entry(client).or_default() += 1;
        Some((client, request))
    }

    fn release(&mut self, client: IpAddr) {
        self.running.entry(client).and_modify(|slots| *slots -= 1);
        self.running.retain(|_, slots| *slots > 0);
    }
}

/// The admission. Clones share its slots.
#[derive(Clone, Default)]
#[expect(clippy::disallowed_types, reason = "data cores never take this lock")]
pub struct LoginAdmission(Arc<std::sync::Mutex<AdmissionState>>);

/// The right to run. Dropping it admits the next request.
pub struct LoginSlot {
    /// `None` if the slot has been released.
    admission: Option<LoginAdmission>,
    client: IpAddr,
}

impl LoginAdmission {
    /// Waits for a slot for `client`, as [`stria_base::client_of`] returns it. Returns `None` if
    /// that takes too long, or too many requests wait.
    pub async fn admit(&self, client: IpAddr) -> Option<LoginSlot> {
        timeout(WAIT_MAX, self.request(client)).await.ok()?.ok()
    }

    fn request(&self, client: IpAddr) -> oneshot::Receiver<LoginSlot> {
        let (request, granted) = oneshot::channel();
        let mut state = self.lock();
        state.enqueue(client, request);
        self.grant(&mut state);
        granted
    }

    fn grant(&self, state: &mut AdmissionState) {
        while let Some((client, request)) = state.take_turn() {
            // The request has timed out. Its slot must not take the lock again.
            if let Err(mut slot) = request.send(LoginSlot { admission: Some(self.clone()), client }) {
                slot.admission = None;
                state.release(client);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, AdmissionState> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

impl Drop for LoginSlot {
    fn drop(&mut self) {
        let Some(admission) = &self.admission else { return };
        let mut state = admission.lock();
        state.release(self.client);
        admission.grant(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use oneshot::error::TryRecvError;

    use super::*;

    fn address(last: usize) -> IpAddr {
        [192, 0, 2, last as u8].into()
    }

    #[test]
    fn busy_clients_leave_a_slot_for_a_new_one() {
        let admission = LoginAdmission::default();
        let _busy = Vec::from_iter((0..32).map(|nth| admission.request(address(nth % 8))));
        assert!(admission.request(address(99)).try_recv().is_ok());
    }

    #[test]
    fn a_new_client_waits_for_one_turn_of_the_others_and_is_never_displaced() {
        let admission = LoginAdmission::default();
        let clients = 2 * SLOTS;
        let mut flood =
            Vec::from_iter((0..2 * WAITING_MAX).map(|nth| admission.request(address(nth % clients))));
        let mut late_request = admission.request(address(99));
        let mut finished = 0;
        while matches!(late_request.try_recv(), Err(TryRecvError::Empty)) {
            drop(flood.iter_mut().find_map(|request| request.try_recv().ok()).expect("a request runs"));
            finished += 1;
        }
        assert!((1..=2 * clients).contains(&finished), "{finished}");
        drop(flood);
        let state = admission.lock();
        assert!(state.running.is_empty() && state.queues.is_empty());
    }
}
