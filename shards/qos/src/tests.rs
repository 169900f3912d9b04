//! Tests of the memory pools and of eviction.

use super::*;
use std::{
    future::Future,
    pin::pin,
    task::{Context, Poll, Waker},
};
use stria_linux::env::LinuxEnv;

use stria_base::CoreId;
use stria_runtime::{CoreConfig, run};

const BUDGET: u64 = 900;

pub(super) fn shares() -> Rc<FairShare> {
    FairShare::new(Budgets { buffers: BUDGET, bodies: BUDGET, retained: BUDGET })
}

pub(super) fn enter(shares: &Rc<FairShare>, address: &str, now_ns: u64) -> ConnSlot {
    shares.enter(Some(address.parse().expect("an address")), AbortHandle::default(), now_ns)
}

fn take_all(shares: &Rc<FairShare>, slot: &ConnSlot, bytes: u64) -> Vec<MemoryReservation> {
    std::iter::from_fn(|| shares.try_take(&slot.holder, Pool::Buffers, bytes)).collect()
}

fn is_cut(slot: &ConnSlot) -> bool {
    slot.holder.waits_since_ns.get() == NEVER
}

pub(super) fn on_core(test: impl AsyncFnOnce(LinuxEnv)) {
    run(CoreConfig::new(CoreId(0)), async |core| test(LinuxEnv::new(core)).await).expect("the core runs");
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
fn a_tenant_has_one_share_at_all_addresses_and_none_of_its_neighbors() {
    let shares = shares();
    let [here, there, neighbor] =
        ["192.0.2.1", "192.0.2.2", "192.0.2.1"].map(|address| enter(&shares, address, 0));
    for slot in [&here, &there] {
        shares.assign_to_tenant(&slot.holder, Some(7));
    }
    let _held = take_all(&shares, &here, 10);
    let may_take = |slot: &ConnSlot| shares.try_take(&slot.holder, Pool::Buffers, 10).is_some();
    assert!(!may_take(&there) && may_take(&neighbor));
    shares.assign_to_tenant(&there.holder, None);
    assert!(may_take(&there));
}

#[test]
fn released_memory_goes_to_waiters_within_their_share() {
    let shares = shares();
    let (heavy, light) = (enter(&shares, "2001:db8::1", 0), enter(&shares, "2001:db8:0:1::1", 0));
    let mut held = take_all(&shares, &heavy, 10);
    let wait = |slot: &ConnSlot, bytes| {
        let (sender, receiver) = oneshot();
        let waiting = Waiting { holder: slot.holder.clone(), bytes, sender };
        shares.pools[Pool::Buffers as usize].waiting.borrow_mut().push_back(waiting);
        receiver
    };
    let (mut first, mut second) = (pin!(wait(&heavy, 10)), pin!(wait(&light, 100)));
    let mut context = Context::from_waker(Waker::noop());
    held.truncate(78);
    let Poll::Ready(Some(given)) = first.as_mut().poll(&mut context) else { panic!("it came first") };
    assert!(second.as_mut().poll(&mut context).is_pending());
    held.truncate(70);
    let Poll::Ready(Some(hold)) = second.as_mut().poll(&mut context) else { panic!("enough is free") };
    drop((given, hold, held));
}

#[test]
fn a_small_request_does_not_wait_for_newer_ones_that_exceed_the_pool() {
    let shares = shares();
    let (heavy, light) = (enter(&shares, "192.0.2.1", 0), enter(&shares, "192.0.2.2", 0));
    let held = shares.try_take(&heavy.holder, Pool::Bodies, 2 * BUDGET).expect("the pool is unused");
    let wait = |slot: &ConnSlot, bytes| {
        let (sender, receiver) = oneshot();
        let waiting = Waiting { holder: slot.holder.clone(), bytes, sender };
        shares.pools[Pool::Bodies as usize].waiting.borrow_mut().push_back(waiting);
        receiver
    };
    let (mut small, mut large) = (pin!(wait(&light, 1)), pin!(wait(&heavy, 2 * BUDGET)));
    let mut context = Context::from_waker(Waker::noop());
    drop(held);
    let Poll::Ready(Some(given)) = small.as_mut().poll(&mut context) else { panic!("it fits") };
    assert!(large.as_mut().poll(&mut context).is_pending());
    drop(given);
    assert!(large.as_mut().poll(&mut context).is_ready());
}

#[test]
fn slowest_connection_of_largest_holder_is_evicted() {
    let shares = shares();
    let light = enter(&shares, "192.0.2.2", 3);
    let heavy = [3, 1, 2].map(|since_ns| enter(&shares, "192.0.2.1", since_ns));
    let _held = [&light, &heavy[0], &heavy[1], &heavy[2]]
        .map(|slot| shares.try_take(&slot.holder, Pool::Buffers, 100).expect("room"));
    shares.evict_stalled(Pool::Buffers, 100, STALE_NS);
    assert!(!heavy.iter().any(is_cut), "none has waited long enough");
    shares.evict_stalled(Pool::Buffers, 100, 2 * STALE_NS);
    assert_eq!([&light, &heavy[0], &heavy[1], &heavy[2]].map(is_cut), [false, false, true, false]);
    let many = ["192.0.2.3", "192.0.2.4"].map(|address| enter(&shares, address, 2 * STALE_NS));
    let _each = many.each_ref().map(|slot| shares.try_take(&slot.holder, Pool::Buffers, 100).expect("room"));
    heavy.iter().for_each(|slot| slot.holder.works());
    shares.evict_stalled(Pool::Buffers, 300, 4 * STALE_NS);
    assert!(
        many.iter().all(is_cut) && is_cut(&light),
        "clients that hold little each, when no other one waits"
    );
    heavy[0].holder.waits(0);
    light.holder.waits(0);
    // The largest client has three connections. One was evicted above and one is busy, so the
    // third is evicted.
    heavy[2].holder.works();
    assert!(shares.shed());
    assert_eq!([&light, &heavy[0]].map(is_cut), [false, true]);
}

#[test]
fn stalled_connection_is_evicted_when_buffers_run_out() {
    on_core(async |env| {
        let shares = shares();
        let slow = enter(&shares, "192.0.2.1", 0);
        // The pool has free memory; only a buffer of the right size is missing.
        let _held = shares.try_take(&slow.holder, Pool::Buffers, 1).expect("room");
        let mut waits = pin!(shares.buf_returned(&env, 1));
        assert!(waits.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(is_cut(&slow));
    });
}

/// Regression: a few connections that stopped reading kept the spare half of the pool, which turned
/// off read-ahead and cache fills for all clients of the core.
#[test]
fn stalled_client_leaves_spare_memory_to_others() {
    let shares = shares();
    let (stalled, other) = (enter(&shares, "192.0.2.1", 0), enter(&shares, "192.0.2.2", 0));
    let take_all_spare = |slot: &ConnSlot| -> Vec<_> {
        std::iter::from_fn(|| shares.take_spare(&slot.holder, Pool::Buffers, 10, 2 * STALE_NS)).collect()
    };
    let held = take_all_spare(&stalled);
    assert_eq!(held.len(), 45, "half of the pool");
    assert_eq!(take_all_spare(&other).len(), 9, "a fifth of the rest");
    assert!(!is_cut(&stalled), "memory is not short");
}

/// Stalled clients may fill the pool to just below the point at which required memory is refused.
#[test]
fn stalled_connection_is_evicted_when_no_client_gets_spare_memory() {
    let shares = shares();
    let stalled = ["192.0.2.1", "192.0.2.2"].map(|address| enter(&shares, address, 0));
    let _held = stalled.each_ref().map(|slot| take_all(&shares, slot, 10));
    let other = enter(&shares, "192.0.2.3", 2 * STALE_NS);
    assert!(shares.take_spare(&other.holder, Pool::Buffers, 10, 2 * STALE_NS).is_none());
    assert_eq!(stalled.each_ref().map(is_cut), [true, false]);
}

#[test]
fn requests_are_admitted_up_to_a_share_and_a_few_always() {
    const REQUEST_BYTES: usize = 32 << 10;
    let shares = FairShare::new(Budgets { buffers: 0, bodies: 0, retained: 90 * REQUEST_BYTES as u64 });
    let start_all = |slot: &ConnSlot| -> Vec<MemoryReservation> {
        slot.holder.works();
        let start = || shares.charge(&slot.holder, REQUEST_BYTES, 0);
        std::iter::from_fn(|| shares.admits_request(&slot.holder, 0).then(start)).take(1_000).collect()
    };
    let slots = ["192.0.2.1", "192.0.2.2", "192.0.2.3"].map(|address| enter(&shares, address, 0));
    let requests = slots.each_ref().map(start_all);
    assert_eq!(requests.each_ref().map(Vec::len), [81, 9, 8]);
    drop(requests);
    assert!(shares.admits_request(&slots[0].holder, 0));
}
