//! Model checker for the PG protocol. It explores every order of events within bounds on drives,
//! epochs, writes and restarts.
//!
//! The model runs the shipped [`PeeringState`](stria_pg::peering::PeeringState); only disks,
//! connections, clocks and the control plane are simulated. It checks that acknowledged writes are
//! never lost, that no primary serves a stale read, and that the PG recovers from every state once
//! failures stop.

mod closure;
mod drive;
mod explore;
mod in_sync;
mod interner;
mod liveness;
mod model;
mod next;
mod sets;
mod step;
mod symbolic;

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use drive::Fault;
use explore::{Explored, explore, random_walks};
use model::Bounds;

/// Number of states per setting that the explicit search visits. `STRIA_PROTOCOL_STATES` overrides
/// it.
const STATES: usize = 400_000;
/// Number of random walks per test.
const WALKS: u64 = 100;
/// Number of settings that are explored at the same time.
const WORKERS: usize = 4;

fn states_max() -> usize {
    std::env::var("STRIA_PROTOCOL_STATES").ok().and_then(|text| text.parse().ok()).unwrap_or(STATES)
}

/// Three drives, a failover to any of them, and one write.
const FAILOVER: Bounds = Bounds {
    drives: 3,
    epochs: 2,
    writes: 1,
    restarts: 0,
    any_acting_set: false,
    copies: false,
    has_messages_in_flight: false,
    has_late_fences: false,
    reports_stops: false,
    discards_tails: false,
    damages_logs: false,
    detects_rollbacks: false,
    sync_changes: None,
    fault: Fault::None,
};

/// Two failovers, consecutive or concurrent.
const TWO: Bounds = Bounds { epochs: 3, ..FAILOVER };

/// A failover and a restart that may discard the tail of the WAL.
const TAIL: Bounds = Bounds { restarts: 1, discards_tails: true, ..FAILOVER };

/// A failover and a restart that finds the log damaged.
const DAMAGE: Bounds = Bounds { copies: true, damages_logs: true, ..TAIL };

/// Two failovers and a stop that the host reports. The leases are checked without any write.
const STOP: Bounds = Bounds { writes: 0, restarts: 1, reports_stops: true, ..TWO };

/// Two failovers, during which a `Fence` may be overtaken by any other event.
const LATE_FENCE: Bounds = Bounds { writes: 0, has_late_fences: true, ..TWO };

/// A failover to any acting set, which may be a single replica that is in sync.
const RE_FORM: Bounds = Bounds { any_acting_set: true, sync_changes: Some(1), ..FAILOVER };

/// A replica goes out of sync and rejoins before that failover.
const REJOIN: Bounds = Bounds { sync_changes: Some(2), ..RE_FORM };

/// That failover, and a restart that may discard the tail of the WAL.
const RE_FORM_TAIL: Bounds = Bounds { any_acting_set: true, sync_changes: Some(0), ..TAIL };

/// The same, if a primary makes do with a torn tail.
const ROLLBACK: Bounds = Bounds { detects_rollbacks: true, ..RE_FORM_TAIL };

/// Each setting's name, whether it is explored exhaustively by default, and its bounds.
/// `STRIA_PROTOCOL_SETTING` selects one setting and explores it exhaustively, unless it has
/// messages in flight.
const SETTINGS: [(&str, bool, Bounds); 39] = [
    ("takeover", true, FAILOVER),
    ("two-takeovers", true, TWO),
    ("restart", true, Bounds { restarts: 1, ..FAILOVER }),
    ("members", true, Bounds { any_acting_set: true, ..FAILOVER }),
    ("learners", true, Bounds { writes: 0, any_acting_set: true, copies: true, ..FAILOVER }),
    ("copies", true, Bounds { any_acting_set: true, copies: true, ..FAILOVER }),
    ("a-copy", true, Bounds { writes: 0, restarts: 1, any_acting_set: true, copies: true, ..FAILOVER }),
    ("tail", true, TAIL),
    ("two-tails", true, Bounds { restarts: 2, ..TAIL }),
    ("tail-members", true, Bounds { any_acting_set: true, ..TAIL }),
    ("damage", true, DAMAGE),
    ("stop", true, STOP),
    ("late-fence", true, LATE_FENCE),
    ("re-form", true, RE_FORM),
    ("re-form-tail", false, RE_FORM_TAIL),
    ("rollback", false, ROLLBACK),
    ("rejoin", false, REJOIN),
    ("re-form-restart", false, Bounds { restarts: 1, reports_stops: true, ..RE_FORM }),
    ("re-form-copies", false, Bounds { copies: true, ..RE_FORM }),
    ("re-form-damage", false, Bounds { copies: true, damages_logs: true, ..RE_FORM_TAIL }),
    ("re-form-twice", false, Bounds { epochs: 3, sync_changes: Some(0), ..RE_FORM }),
    ("stop-late-fence", false, Bounds { has_late_fences: true, ..STOP }),
    ("stop-pair", false, Bounds { drives: 2, any_acting_set: true, has_messages_in_flight: true, ..STOP }),
    ("damage-members", false, Bounds { any_acting_set: true, ..DAMAGE }),
    ("tail-copies", false, Bounds { any_acting_set: true, copies: true, ..TAIL }),
    ("tail-takeovers", false, Bounds { epochs: 3, ..TAIL }),
    ("tail-links", false, Bounds { has_messages_in_flight: true, ..TAIL }),
    ("four-drives", false, Bounds { drives: 4, writes: 0, any_acting_set: true, copies: true, ..FAILOVER }),
    ("links", false, Bounds { has_messages_in_flight: true, ..FAILOVER }),
    ("A", false, Bounds { any_acting_set: true, ..TWO }),
    ("B", false, Bounds { restarts: 1, ..TWO }),
    ("C", false, Bounds { writes: 2, ..TWO }),
    ("D", false, Bounds { drives: 4, restarts: 1, any_acting_set: true, ..FAILOVER }),
    ("E", false, Bounds { writes: 3, restarts: 1, any_acting_set: true, ..FAILOVER }),
    ("A-copies", false, Bounds { any_acting_set: true, copies: true, ..TWO }),
    ("B-copies", false, Bounds { restarts: 1, copies: true, ..TWO }),
    ("C-copies", false, Bounds { writes: 2, copies: true, ..TWO }),
    ("D-copies", false, Bounds { drives: 4, restarts: 1, any_acting_set: true, copies: true, ..FAILOVER }),
    ("E-copies", false, Bounds { writes: 3, restarts: 1, any_acting_set: true, copies: true, ..FAILOVER }),
];

#[test]
fn no_order_of_events_violates_safety_or_liveness() {
    let wanted = std::env::var("STRIA_PROTOCOL_SETTING").ok();
    let mut settings = SETTINGS.to_vec();
    settings.retain(|(name, ..)| wanted.as_ref().is_none_or(|wanted| wanted == name));
    assert!(!settings.is_empty(), "no setting is called {wanted:?}");
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some((name, is_exhaustive, bounds)) = settings.get(next.fetch_add(1, Ordering::Relaxed)) {
            check_setting(name, *bounds, *is_exhaustive || wanted.is_some());
        }
    };
    // A panic names its thread, from which `cargo xtask mutate-sim` learns which test failed.
    let test = thread::current().name().unwrap_or_default().to_owned();
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            thread::Builder::new().name(test.clone()).spawn_scoped(scope, work).expect("a thread");
        }
    });
}

fn check_setting(name: &str, bounds: Bounds, is_exhaustive: bool) {
    // The explicit search runs first, because it finds the shortest trace to a violation.
    let Explored { states: counted, is_all, violation } = explore(bounds, states_max(), 1);
    assert!(violation.is_none(), "{name}: {:#?}", violation.unwrap_or_default());
    println!("{name}: {counted} states by explicit search{}", if is_all { ", exhaustive" } else { "" });
    if is_exhaustive && !bounds.has_messages_in_flight {
        let states = symbolic::explore(bounds).unwrap_or_else(|violation| {
            panic!("{name} (raise STRIA_PROTOCOL_STATES to get a trace): {violation:#?}")
        });
        println!("{name}: {states} states by symbolic search, exhaustive");
        assert!(!is_all || counted as u64 == states, "{name}: both searches find the same states");
    }
}

/// Bounds for random walks with several epochs, writes and restarts.
fn long_run(any_acting_set: bool, fault: Fault) -> Bounds {
    let (drives, epochs, writes, restarts) = (3, 6, 5, 3);
    let has_messages_in_flight = fault == Fault::None;
    Bounds {
        drives,
        epochs,
        writes,
        restarts,
        any_acting_set,
        copies: any_acting_set,
        has_messages_in_flight,
        has_late_fences: has_messages_in_flight,
        reports_stops: false,
        discards_tails: false,
        damages_logs: false,
        detects_rollbacks: false,
        sync_changes: None,
        fault,
    }
}

#[test]
fn random_walks_find_no_violation() {
    for (any_acting_set, discards_tails) in [(false, false), (true, false), (false, true), (true, true)] {
        let violation =
            random_walks(Bounds { discards_tails, ..long_run(any_acting_set, Fault::None) }, WALKS, 400);
        assert!(violation.is_none(), "{:#?}", violation.unwrap_or_default());
    }
    let violation = random_walks(Bounds { reports_stops: true, ..long_run(true, Fault::None) }, WALKS, 400);
    assert!(violation.is_none(), "{:#?}", violation.unwrap_or_default());
    let damage = Bounds { discards_tails: true, damages_logs: true, ..long_run(true, Fault::None) };
    let violation = random_walks(damage, WALKS, 400);
    assert!(violation.is_none(), "{:#?}", violation.unwrap_or_default());
}

#[test]
fn random_walks_with_re_forming_find_no_violation() {
    let base = Bounds { sync_changes: Some(6), reports_stops: true, ..long_run(true, Fault::None) };
    let tails = Bounds { discards_tails: true, ..base };
    let (damage, rollbacks) =
        (Bounds { damages_logs: true, ..tails }, Bounds { detects_rollbacks: true, ..tails });
    for bounds in [base, Bounds { drives: 4, ..base }, tails, damage, rollbacks] {
        let violation = random_walks(bounds, WALKS, 400);
        assert!(violation.is_none(), "{:#?}", violation.unwrap_or_default());
    }
}

#[test]
fn each_rule_for_re_forming_is_needed() {
    for (fault, bounds, message) in [
        (Fault::CommitsByMajority, RE_FORM, "writes"),
        (Fault::MetadataLeaseNotAwaited, RE_FORM, "holds leases"),
        (Fault::InSyncSetRetained, RE_FORM, "writes"),
        (Fault::TailIgnored, RE_FORM_TAIL, "writes"),
        (Fault::RollbackAccepted, ROLLBACK, "writes"),
        (Fault::ConfirmedWhileBehind, REJOIN, "writes"),
        (Fault::ConfirmedWithoutWaiting, REJOIN, "writes"),
    ] {
        let violation = symbolic::explore(Bounds { fault, ..bounds }).expect_err("a violation");
        assert!(violation.last().is_some_and(|last| last.contains(message)), "{fault:?}: {violation:?}");
    }
}

/// Shows that the checks can fail, by breaking each assumption about the environment.
#[test]
fn broken_assumptions_are_detected() {
    let failover = Bounds { fault: Fault::LeasesExpireEarly, ..FAILOVER };
    assert!(explore(failover, STATES, usize::MAX).violation.is_some(), "two primaries serve");
    assert!(symbolic::explore(failover).is_err(), "two primaries serve");
    for fault in [Fault::LastActingEarly, Fault::EpochFirst, Fault::IncompleteForgotten] {
        let found = random_walks(long_run(true, fault), 10 * WALKS, 400);
        assert!(found.is_some(), "{fault:?}");
        let all = Bounds { restarts: 1, any_acting_set: true, copies: true, fault, ..FAILOVER };
        assert!(symbolic::explore(all).is_err(), "{fault:?}, in sets");
    }
}

#[test]
fn each_rule_for_discarded_tails_is_needed() {
    for (fault, restarts) in [(Fault::TailIgnored, 1), (Fault::ConfirmedEarly, 1), (Fault::TailForgotten, 2)]
    {
        assert!(symbolic::explore(Bounds { restarts, fault, ..TAIL }).is_err(), "{fault:?}");
    }
}

#[test]
fn each_rule_for_skipping_the_lease_wait_is_needed() {
    for (fault, bounds) in [
        (Fault::StoppedWhilePeering, STOP),
        (Fault::StopFlagCopied, STOP),
        (Fault::FenceCancelsLeases, LATE_FENCE),
    ] {
        let violation = symbolic::explore(Bounds { fault, ..bounds }).expect_err("two primaries serve");
        assert!(violation[0].contains("holds leases"), "{fault:?}: {violation:?}");
    }
}

#[test]
fn each_rule_for_damaged_logs_is_needed() {
    for fault in [Fault::DamageIgnored, Fault::RepairedInOldEpoch] {
        assert!(symbolic::explore(Bounds { fault, ..DAMAGE }).is_err(), "{fault:?}");
    }
}
