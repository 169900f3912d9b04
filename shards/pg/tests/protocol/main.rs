//! Explores the protocol of placement groups: every order of events that some nodes, epochs, writes and restarts allow.
//!
//! Invariant: what is explored is the shipped [`Group`](stria_pg::protocol::Group); only drives, links, clocks and the cluster's metadata are
//! made up. What a client was told stays true, no two primaries answer, and from every state a group serves again once nothing fails.

mod calm;
mod closure;
mod explore;
mod kept;
mod model;
mod next;
mod node;
mod sets;
mod step;
mod whole;

use explore::{Explored, explore, wander};
use model::Bounds;
use node::Fault;

/// How many states of each setting a test explores one by one, unless the environment variable `STRIA_PROTOCOL_STATES` says otherwise.
const STATES: usize = 400_000;
/// How many walks a test makes.
const WALKS: u64 = 100;

fn states_max() -> usize {
    std::env::var("STRIA_PROTOCOL_STATES").ok().and_then(|text| text.parse().ok()).unwrap_or(STATES)
}

/// Three nodes, a takeover by any of them, and one write.
const TAKEOVER: Bounds = Bounds {
    nodes: 3,
    epochs: 2,
    writes: 1,
    restarts: 0,
    any_members: false,
    copies: false,
    has_links: false,
    discards_tails: false,
    fault: Fault::None,
};

/// Two takeovers, one after the other or at the same time.
const TWO: Bounds = Bounds { epochs: 3, ..TAKEOVER };

/// A takeover and a restart that may discard the tail of the WAL.
const TAIL: Bounds = Bounds { restarts: 1, discards_tails: true, ..TAKEOVER };

/// What is explored, and whether as a whole every time. With `STRIA_PROTOCOL_SETTING` a test explores only the one of that name, and that as a
/// whole unless it has links.
const SETTINGS: [(&str, bool, Bounds); 25] = [
    ("takeover", true, TAKEOVER),
    ("two-takeovers", true, TWO),
    ("restart", true, Bounds { restarts: 1, ..TAKEOVER }),
    ("members", true, Bounds { any_members: true, ..TAKEOVER }),
    ("learners", true, Bounds { writes: 0, any_members: true, copies: true, ..TAKEOVER }),
    ("copies", true, Bounds { any_members: true, copies: true, ..TAKEOVER }),
    ("a-copy", true, Bounds { writes: 0, restarts: 1, any_members: true, copies: true, ..TAKEOVER }),
    ("tail", true, TAIL),
    ("two-tails", true, Bounds { restarts: 2, ..TAIL }),
    ("tail-members", true, Bounds { any_members: true, ..TAIL }),
    ("tail-copies", false, Bounds { any_members: true, copies: true, ..TAIL }),
    ("tail-takeovers", false, Bounds { epochs: 3, ..TAIL }),
    ("tail-links", false, Bounds { has_links: true, ..TAIL }),
    ("four-nodes", false, Bounds { nodes: 4, writes: 0, any_members: true, copies: true, ..TAKEOVER }),
    ("links", false, Bounds { has_links: true, ..TAKEOVER }),
    ("A", false, Bounds { any_members: true, ..TWO }),
    ("B", false, Bounds { restarts: 1, ..TWO }),
    ("C", false, Bounds { writes: 2, ..TWO }),
    ("D", false, Bounds { nodes: 4, restarts: 1, any_members: true, ..TAKEOVER }),
    ("E", false, Bounds { writes: 3, restarts: 1, any_members: true, ..TAKEOVER }),
    ("A-copies", false, Bounds { any_members: true, copies: true, ..TWO }),
    ("B-copies", false, Bounds { restarts: 1, copies: true, ..TWO }),
    ("C-copies", false, Bounds { writes: 2, copies: true, ..TWO }),
    ("D-copies", false, Bounds { nodes: 4, restarts: 1, any_members: true, copies: true, ..TAKEOVER }),
    ("E-copies", false, Bounds { writes: 3, restarts: 1, any_members: true, copies: true, ..TAKEOVER }),
];

#[test]
fn no_order_of_events_breaks_a_promise() {
    let wanted = std::env::var("STRIA_PROTOCOL_SETTING").ok();
    let settings =
        || SETTINGS.into_iter().filter(|(name, ..)| wanted.as_ref().is_none_or(|wanted| wanted == name));
    // One by one comes first, because that tells the shortest way to a broken promise.
    let mut counted = Vec::new();
    for (name, _, bounds) in settings() {
        let Explored { states, is_all, broken } = explore(bounds, states_max(), 1);
        assert!(broken.is_none(), "{name}: {:#?}", broken.unwrap_or_default());
        println!("{name}: {states} states one by one{}", if is_all { ", all there are" } else { "" });
        counted.push(is_all.then_some(states as u64));
    }
    assert!(!counted.is_empty(), "no setting is called {wanted:?}");
    for ((name, is_whole, bounds), counted) in settings().zip(counted) {
        if (is_whole || wanted.is_some()) && !bounds.has_links {
            let states = whole::explore(bounds).unwrap_or_else(|broken| {
                panic!("{name}, to which more STRIA_PROTOCOL_STATES show the way: {broken:#?}")
            });
            println!("{name}: {states} states in sets, all there are");
            assert!(
                counted.is_none_or(|counted| counted == states),
                "{name}: both ways find the same states"
            );
        }
    }
}

/// Several epochs, writes and restarts, by chance.
fn long_run(any_members: bool, fault: Fault) -> Bounds {
    let (nodes, epochs, writes, restarts) = (3, 6, 5, 3);
    let has_links = fault == Fault::None;
    Bounds {
        nodes,
        epochs,
        writes,
        restarts,
        any_members,
        copies: any_members,
        has_links,
        discards_tails: false,
        fault,
    }
}

#[test]
fn long_runs_keep_the_promises() {
    for (any_members, discards_tails) in [(false, false), (true, false), (false, true), (true, true)] {
        let broken = wander(Bounds { discards_tails, ..long_run(any_members, Fault::None) }, WALKS, 400);
        assert!(broken.is_none(), "{:#?}", broken.unwrap_or_default());
    }
}

/// What the exploration would miss, it could not prove.
#[test]
fn broken_surroundings_are_noticed() {
    let takeover = Bounds { fault: Fault::GrantsEndEarly, ..TAKEOVER };
    assert!(explore(takeover, STATES, usize::MAX).broken.is_some(), "two primaries answer");
    assert!(whole::explore(takeover).is_err(), "two primaries answer");
    for fault in [Fault::ServedEarly, Fault::EpochFirst, Fault::PartialForgotten] {
        let found = wander(long_run(true, fault), 10 * WALKS, 400);
        assert!(found.is_some(), "{fault:?}");
        let all = Bounds { restarts: 1, any_members: true, copies: true, fault, ..TAKEOVER };
        assert!(whole::explore(all).is_err(), "{fault:?}, in sets");
    }
}

#[test]
fn each_rule_for_discarded_tails_is_needed() {
    for (fault, restarts) in [(Fault::TailIgnored, 1), (Fault::ConfirmedEarly, 1), (Fault::TailForgotten, 2)]
    {
        assert!(whole::explore(Bounds { restarts, fault, ..TAIL }).is_err(), "{fault:?}");
    }
}
