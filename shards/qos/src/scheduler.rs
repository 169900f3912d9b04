//! Shares the CPU time of a core among its clients.
//!
//! A step is one unit of work for a connection; a turn is one iteration of the event loop. While
//! several clients are active, each may run for at most `TURN_NS` per turn. If one of its steps
//! took longer, the client is throttled for as long as that step took.

use stria_runtime::Core;

use crate::{
    Client, ConnBudget, FairShare,
    slots::{QueueKind, QueuePosition},
};

/// A client's time slice per turn while other clients are active, in nanoseconds. It covers about
/// ten small requests, which keeps both the scheduling overhead and the added latency low.
const TURN_NS: u64 = 250_000;
/// Maximum number of steps per client and turn while other clients are active. The time slice alone
/// is not enough, because the kernel does most of a step's work only when the turn ends.
const TURN_STEPS: u32 = 8;
/// The time slice per turn of the only active client, in nanoseconds. It is limited too, because
/// calls from other cores wait for the end of the turn.
const TURN_NS_ALONE: u64 = 500_000;
/// A client counts as active for this long after its last step, in nanoseconds.
const ACTIVE_NS: u64 = 1_000_000_000;

impl FairShare {
    /// Waits until the connection may take its next step: receive data, start a request, transfer a
    /// chunk of a body, or continue a long computation.
    ///
    /// Each client gets a short time slice per event loop iteration, and a shorter one when several
    /// are active. A client with a thousand busy connections thus delays others by one slice, not
    /// by a thousand steps.
    pub async fn step(&self, core: &Core, holder: &ConnBudget) {
        if !self.may_proceed(core, holder) {
            self.wait(core, holder).await;
        }
    }

    /// Returns whether the connection may take its next step immediately. If not, release any
    /// shared buffers and call [`FairShare::wait`].
    pub fn may_proceed(&self, core: &Core, holder: &ConnBudget) -> bool {
        let (key, client) = holder.client.borrow().clone();
        if self.latest.replace(Some(key)).is_some_and(|latest| latest != key) {
            self.mixed_until_ns.set(core.now_ns() + ACTIVE_NS);
        }
        client.queue.borrow().is_empty() && self.may_step(&client, core.turns(), core.now_ns())
    }

    /// Waits for the connection's next step after [`FairShare::may_proceed`] has returned false.
    pub async fn wait(&self, core: &Core, holder: &ConnBudget) {
        let client = holder.client.borrow().1.clone();
        // A client's connections run in FIFO order. Otherwise a busy connection would starve the
        // others.
        let place = QueuePosition::last(client, QueueKind::Steps);
        place.reach_front().await;
        while !self.may_step(&place.client, core.turns(), core.now_ns()) {
            match place.client.throttled_until_ns.get().saturating_sub(core.now_ns()) {
                0 => stria_env::yield_now().await,
                rest_ns => core.sleep(rest_ns).await,
            }
        }
    }

    fn may_step(&self, client: &Client, turn: u64, now_ns: u64) -> bool {
        let is_alone = now_ns >= self.mixed_until_ns.get();
        let (steps_max, ns_max) = if is_alone { (u32::MAX, TURN_NS_ALONE) } else { (TURN_STEPS, TURN_NS) };
        let (last, since_ns, steps) = client.turn.get();
        let is_first = last != turn;
        if is_first {
            let worked_ns = client.worked_ns.take();
            if !is_alone && worked_ns > TURN_NS {
                client.throttled_until_ns.set(now_ns + worked_ns);
            }
        }
        if !is_alone && now_ns < client.throttled_until_ns.get() {
            return false;
        }
        let may = is_first || (steps < steps_max && now_ns < since_ns + ns_max);
        if may {
            client.turn.set(if is_first { (turn, now_ns, 1) } else { (turn, since_ns, steps + 1) });
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::Future,
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;
    use crate::{
        ConnSlot,
        tests::{enter, shares},
    };

    #[test]
    fn active_clients_take_turns() {
        let shares = shares();
        let (first, other) = (enter(&shares, "192.0.2.1", 0), enter(&shares, "192.0.2.2", 0));
        let may =
            |slot: &ConnSlot, turn, now_ns| shares.may_step(&slot.holder.client.borrow().1, turn, now_ns);
        assert!(may(&first, 1, 0) && may(&first, 1, TURN_NS_ALONE - 1), "alone");
        assert!(!may(&first, 1, TURN_NS_ALONE), "calls of other cores wait for the next turn");
        shares.mixed_until_ns.set(ACTIVE_NS);
        assert!(may(&first, 2, 0) && may(&first, 2, TURN_NS - 1));
        assert!(!may(&first, 2, TURN_NS), "its time is over");
        assert!(may(&other, 2, TURN_NS), "the other's begins");
        let steps = (0..100).take_while(|_| may(&other, 2, TURN_NS)).count() as u32;
        assert_eq!(steps, TURN_STEPS - 1, "however short they are");
        assert!(may(&first, 3, 2 * TURN_NS), "the next turn");
        assert!(may(&first, 4, ACTIVE_NS), "alone again");
        shares.mixed_until_ns.set(9 * ACTIVE_NS);
        first.holder.worked_ns().set(5 * TURN_NS);
        assert!(!may(&first, 5, ACTIVE_NS) && !may(&first, 6, ACTIVE_NS + 5 * TURN_NS - 1), "it rests");
        assert!(may(&first, 7, ACTIVE_NS + 5 * TURN_NS), "as long as it worked");
        let client = first.holder.client.borrow().1.clone();
        let [one, two, three] = [(); 3].map(|()| QueuePosition::last(client.clone(), QueueKind::Steps));
        drop(two);
        let mut context = Context::from_waker(Waker::noop());
        let mut waits = pin!(three.reach_front());
        assert!(one.nth() == 0 && waits.as_mut().poll(&mut context).is_pending());
        drop(one);
        assert!(waits.as_mut().poll(&mut context).is_ready(), "connections of one client go in their order");
    }
}
