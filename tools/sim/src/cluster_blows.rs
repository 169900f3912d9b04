//! What happens to the nodes of a simulated cluster: they die, stand still, or lose touch with the others, some right when it matters most.
//!
//! Invariant: each blow ends, and afterwards the node is up and in touch again. Runs on the simulator's thread.

use std::{
    cell::{Cell, RefCell},
    pin::Pin,
    rc::Rc,
};

use stria_base::PgId;
use stria_env::sync::{Either, Notify, join_all, race};

use crate::{
    cluster::{Nodes, Touch, address},
    cluster_clients::{Clients, KEYS, PGS, delete, get, pg_of, put},
    cluster_wal::corrupt_last_frame,
    oplog,
    world::World,
};

const SECOND_NS: u64 = 1_000_000_000;
/// Longest wait for the moment at which a blow is to strike, nanoseconds.
const MOMENT_NS_MAX: u64 = 8 * SECOND_NS;
/// The largest number of blows in a flurry.
const FLURRY_BLOWS: u64 = 5;
/// How long clients look closely after something has changed, nanoseconds.
const CLOSE_NS: u64 = SECOND_NS / 5;

/// How long a whole cluster may take until everything can be written again without one of its nodes, nanoseconds.
const SERVICE_NS_MAX: u64 = 10 * SECOND_NS;
/// How long a read may take of a group whose primary is well, nanoseconds: some round trips, and no wait for anything.
const READ_NS_MAX: u64 = 25_000_000;
/// How long the cluster may take until all members have all rows, seconds.
pub(crate) const WHOLE_SECONDS: u64 = 60;

/// What a node suffers for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blow {
    /// Its process ends.
    Death,
    /// Its power is cut.
    PowerCut,
    /// Its process ends, and the last frame of the WAL of this PG is corrupted.
    Corruption(PgId),
    /// Its process is stopped, and goes on later.
    Pause,
    /// Nothing passes between it and the others.
    CutOff,
    /// The metadata and the node do not reach each other; other nodes still do.
    OutOfTouch,
    /// The node hears nothing new of the metadata, and nobody notices.
    Deaf,
    /// The node counts as dead, and hears of that.
    Misjudged,
    /// Nothing passes between it and the others, whom the metadata reaches as well as the node.
    Alone,
    /// Its drives are slow.
    Slow,
}

/// The blows that are struck, some more often than others.
const BLOWS: [Blow; 14] = [
    Blow::Death,
    Blow::Death,
    Blow::PowerCut,
    Blow::PowerCut,
    Blow::Pause,
    Blow::Pause,
    Blow::CutOff,
    Blow::OutOfTouch,
    Blow::OutOfTouch,
    Blow::OutOfTouch,
    Blow::Deaf,
    Blow::Misjudged,
    Blow::Alone,
    Blow::Slow,
];

/// Blows after which others have to take the place of a node.
const SILENCES: [Blow; 4] = [Blow::Death, Blow::PowerCut, Blow::Pause, Blow::CutOff];

/// The blows of one simulation.
pub(crate) struct Blows {
    nodes: Rc<Nodes>,
    clients: Rc<Clients>,
    /// Nodes that suffer one now.
    struck: Vec<Cell<bool>>,
    /// Rings when the first of two blows is to end before its time.
    relief: Notify,
    /// Longest pause between two calls of those who look closely while nothing has changed for some time, nanoseconds.
    look_ns_max: u64,
}

impl Blows {
    pub(crate) fn new(nodes: Rc<Nodes>, clients: Rc<Clients>, look_ns_max: u64) -> Rc<Self> {
        let struck = (0..nodes.count()).map(|_| Cell::new(false)).collect();
        Rc::new(Self { nodes, clients, struck, relief: Notify::default(), look_ns_max })
    }

    fn world(&self) -> &Rc<World> {
        &self.nodes.world
    }

    async fn sleep(&self, ns: u64) {
        self.world().sleep_until(self.world().now_ns() + ns).await;
    }

    /// Lets a node suffer a blow for a while.
    async fn strike(&self, node: u16, blow: Blow, ns: u64) {
        let (nodes, struck) = (&self.nodes, &self.struck[usize::from(node) - 1]);
        if !nodes.serves(node) || struck.replace(true) {
            return;
        }
        oplog::record(self.world().now_ns(), name(blow), [u64::from(node), 0, 0, ns]);
        let is_dead = matches!(blow, Blow::Death | Blow::PowerCut | Blow::Corruption(_));
        match blow {
            Blow::Death | Blow::PowerCut => nodes.kill(node, blow == Blow::PowerCut),
            Blow::Corruption(pg) => {
                nodes.kill(node, false);
                corrupt_last_frame(nodes, node, pg).await;
            }
            Blow::Pause => {
                // Answers that were under way are there when it goes on.
                nodes.cut_links(node, true, false);
                self.sleep(self.world().rng(|rng| rng.below(SECOND_NS / 2))).await;
                self.world().pause(node);
                nodes.cut_links(node, false, false);
            }
            Blow::CutOff | Blow::Alone => nodes.cut_links(node, true, true),
            Blow::Slow => {
                nodes.slow_down(node, self.world().rng(|rng| *rng.pick(&[30, 300, 1_000])));
                if self.world().rng(|rng| rng.chance(2, 3)) {
                    nodes.call_slow(node, true);
                }
            }
            Blow::OutOfTouch | Blow::Deaf | Blow::Misjudged => {}
        }
        nodes.set_touch(node, touch(blow));
        if self.world().rng(|rng| rng.chance(1, 2)) {
            nodes.give_up(node);
        }
        race(self.sleep(ns), self.relief.notified()).await;
        match blow {
            Blow::Pause => self.world().resume(node),
            Blow::CutOff | Blow::Alone => nodes.cut_links(node, false, true),
            Blow::Slow => {
                nodes.slow_down(node, 1);
                nodes.call_slow(node, false);
            }
            _ => {}
        }
        nodes.set_touch(node, Touch::GOOD);
        oplog::record(self.world().now_ns(), "node is back", [u64::from(node), 0, 0, 0]);
        // Others may have taken its place meanwhile.
        if is_dead && nodes.has(node) {
            nodes.start(node).await;
        }
        struck.set(false);
    }

    fn any_pg(&self) -> PgId {
        PgId(self.world().rng(|rng| rng.below(u64::from(PGS))) as u16)
    }

    /// How long a blow lasts, nanoseconds: often just as long as others still count on the node.
    fn duration(&self) -> u64 {
        self.world().rng(|rng| {
            let most = *rng.pick(&[SECOND_NS / 2, 3 * SECOND_NS, 8 * SECOND_NS, 12 * SECOND_NS]);
            rng.below(most)
        })
    }

    /// Strikes the primary of a placement group, and often another node too, while clients look closely.
    pub(crate) async fn fall(self: &Rc<Self>) {
        let moved = self.moving_pg().await;
        let pg = moved.unwrap_or_else(|| self.any_pg());
        let first = self.nodes.primary(pg);
        let is_over = Rc::new(Cell::new(false));
        self.world().spawn(self.clone().look(pg, is_over.clone()));
        if moved.is_none() && self.world().rng(|rng| rng.chance(1, 2)) {
            race(self.clients.answered.notified(), self.sleep(SECOND_NS)).await;
        }
        let (blow, ns) = (self.world().rng(|rng| *rng.pick(&BLOWS)), self.duration());
        let second = async {
            if self.world().rng(|rng| rng.chance(1, 2)) {
                self.follow_up(pg, first).await;
            }
        };
        both(self.strike(first, blow, ns), second).await;
        is_over.set(true);
    }

    /// Strikes the primary of a placement group, and then nodes at the very moments at which one of them enters another phase there. Meanwhile the metadata
    /// may be slow, and two nodes may not reach each other.
    pub(crate) async fn flurry(self: &Rc<Self>) {
        let learnt = (0..PGS).map(PgId).find(|pg| self.nodes.moves(*pg));
        let (pg, is_over) = (learnt.unwrap_or_else(|| self.any_pg()), Rc::new(Cell::new(false)));
        self.world().spawn(self.clone().look(pg, is_over.clone()));
        self.nodes.slow_metadata(self.world().rng(|rng| rng.chance(1, 3)));
        let ends = [address(self.nodes.any()), address(self.nodes.any())];
        let ways = [(ends[0], ends[1]), (ends[1], ends[0])].into_iter().filter(|(from, to)| from != to);
        ways.clone().for_each(|(from, to)| self.nodes.network.cut(from, to));
        let strike = async |nth: u64| {
            let mut turned = self.nodes.primary(pg);
            let turns = self.world().rng(|rng| rng.below(3 * nth + 1)) + u64::from(learnt.is_some());
            for _ in 0..turns {
                let Either::First(node) = race(self.nodes.turn(pg), self.sleep(MOMENT_NS_MAX)).await else {
                    return;
                };
                turned = node;
            }
            let nodes = [turned, self.nodes.primary(pg), self.nodes.any()];
            let (node, blow) = self.world().rng(|rng| (*rng.pick(&nodes), *rng.pick(&BLOWS)));
            if self.world().rng(|rng| rng.chance(1, 3)) {
                self.relief.notify_all();
            }
            self.strike(node, blow, self.duration()).await;
        };
        join_all((0..FLURRY_BLOWS).map(strike)).await;
        ways.for_each(|(from, to)| self.nodes.network.heal(from, to));
        self.nodes.slow_metadata(false);
        is_over.set(true);
    }

    /// While nodes come and go, waits until a placement group gets other members, and returns it.
    async fn moving_pg(&self) -> Option<PgId> {
        if !(0..PGS).any(|pg| self.nodes.moves(PgId(pg))) || self.world().rng(|rng| rng.chance(1, 4)) {
            return None;
        }
        let members = || (0..PGS).map(|pg| self.nodes.members(PgId(pg)));
        let (before, until_ns): (Vec<_>, _) = (members().collect(), self.world().now_ns() + MOMENT_NS_MAX);
        while self.world().now_ns() < until_ns {
            if let Some(pg) = members().zip(&before).position(|(now, before)| now != *before) {
                self.sleep(self.world().rng(|rng| rng.below(SECOND_NS / 10))).await;
                return Some(PgId(pg as u16));
            }
            self.sleep(SECOND_NS / 500).await;
        }
        None
    }

    /// Strikes a second node: at once, or when it has taken the place of the first.
    async fn follow_up(&self, pg: PgId, first: u16) {
        let until_ns = self.world().now_ns() + MOMENT_NS_MAX;
        let leads = |node: &u16| *node != first && self.nodes.leads(*node, pg);
        let leader = || (1..=self.nodes.count()).find(leads);
        if self.world().rng(|rng| rng.chance(2, 3)) {
            while leader().is_none() && self.world().now_ns() < until_ns {
                self.sleep(SECOND_NS / 1_000).await;
            }
        }
        let most_ns = self.world().rng(|rng| *rng.pick(&[SECOND_NS / 100, SECOND_NS / 3]));
        self.sleep(self.world().rng(|rng| rng.below(most_ns))).await;
        let second = leader().filter(|_| self.world().rng(|rng| rng.chance(2, 3)));
        let (blow, ns) = (self.world().rng(|rng| *rng.pick(&BLOWS)), self.duration());
        if self.world().rng(|rng| rng.chance(1, 2)) {
            // One returns while the other falls.
            self.relief.notify_all();
        }
        self.strike(second.unwrap_or_else(|| self.nodes.any()), blow, ns).await;
    }

    /// Writes a key of a placement group through nodes that are well, and reads it at those that are struck, until all is over.
    async fn look(self: Rc<Self>, pg: PgId, is_over: Rc<Cell<bool>>) {
        let key = (0..KEYS).find(|key| pg_of(*key) == pg).expect("each has keys");
        let is_struck = |node: u16| self.struck[usize::from(node) - 1].get();
        // Most mistakes show within moments after a node was struck, came back or began to lead.
        let (known, changed_ns) = (RefCell::new(Vec::new()), Cell::new(0));
        let pause = async |close_ns: u64| {
            let until_ns = self.world().now_ns() + self.world().rng(|rng| rng.below(self.look_ns_max));
            loop {
                self.sleep(self.world().rng(|rng| rng.below(close_ns))).await;
                let state = |node| (is_struck(node), self.nodes.leads(node, pg));
                let now: Vec<_> = (1..=self.nodes.count()).map(state).collect();
                if known.replace(now) != *known.borrow() {
                    changed_ns.set(self.world().now_ns());
                }
                if !(changed_ns.get() + CLOSE_NS..until_ns).contains(&self.world().now_ns()) {
                    break;
                }
            }
        };
        let reads = async {
            while !is_over.get() {
                pause(SECOND_NS / 50).await;
                let struck: Vec<u16> = (1..=self.nodes.count()).filter(|node| is_struck(*node)).collect();
                let node = match &struck[..] {
                    [] => self.nodes.any(),
                    some => self.world().rng(|rng| *rng.pick(some)),
                };
                self.clients.read(node, key, SECOND_NS / 10).await;
            }
        };
        let writes = async {
            while !is_over.get() {
                pause(SECOND_NS / 20).await;
                let node = self.nodes.any();
                if !is_struck(node) {
                    self.clients.write(node, key, 10 * SECOND_NS).await;
                }
            }
        };
        both(reads, writes).await;
    }

    /// Lets a node of a whole cluster fall out for long: everything can be written again soon, and groups with another primary are read throughout.
    ///
    /// # Panics
    /// When something cannot.
    pub(crate) async fn fall_out(&self) {
        assert!(self.nodes.become_whole(WHOLE_SECONDS).await, "no copy is complete{}", self.nodes.describe());
        let (node, blow) = (self.nodes.any(), self.world().rng(|rng| *rng.pick(&SILENCES)));
        let until_ns = self.world().now_ns() + SERVICE_NS_MAX;
        let write = async |key| {
            while self.world().now_ns() < until_ns {
                let at = self.nodes.any();
                if at != node && self.clients.write(at, key, until_ns - self.world().now_ns()).await {
                    return;
                }
                self.sleep(SECOND_NS / 100).await;
            }
            panic!("key {key} cannot be written without node {node}{}", self.nodes.describe());
        };
        let writes = async { drop(join_all((0..u64::from(PGS)).map(write)).await) };
        // Of two members each needs the other one.
        let is_spared =
            |key: &u64| self.nodes.primary(pg_of(*key)) != node && self.nodes.members(pg_of(*key)).len() > 2;
        let spared: Vec<u64> = (0..KEYS).filter(is_spared).collect();
        let reads = async {
            while self.world().now_ns() < until_ns && !spared.is_empty() {
                self.sleep(self.world().rng(|rng| rng.below(4 * READ_NS_MAX))).await;
                let (at, key) = (self.nodes.any(), self.world().rng(|rng| *rng.pick(&spared)));
                let is_read = at == node || self.clients.read(at, key, READ_NS_MAX).await;
                assert!(is_read, "key {key} waits for node {node}{}", self.nodes.describe());
            }
        };
        both(self.strike(node, blow, SERVICE_NS_MAX + SECOND_NS), both(writes, reads)).await;
    }

    /// Corrupts an acknowledged write on one of the two replicas that have it. The other one often
    /// fails too, and the corrupt one often restarts twice.
    ///
    /// # Panics
    /// When the cluster does not recover.
    pub(crate) async fn corrupt_tail(self: &Rc<Self>) {
        assert!(self.nodes.become_whole(WHOLE_SECONDS).await, "no copy is complete{}", self.nodes.describe());
        if !self.nodes.is_fully_redundant() {
            return;
        }
        let (pg, is_over) = (self.any_pg(), Rc::new(Cell::new(false)));
        let mut members = self.nodes.members(pg);
        members.rotate_left(self.world().rng(|rng| rng.below(3)) as usize);
        let [lagging, corrupt, intact] = members[..] else { unreachable!("it has three members") };
        self.world().spawn(self.clone().look(pg, is_over.clone()));
        let any_of = |blows: &[Blow]| self.world().rng(|rng| *rng.pick(blows));
        let faults = async {
            let key = (0..KEYS).find(|key| pg_of(*key) == pg).expect("each has keys");
            self.clients.write(corrupt, key, SERVICE_NS_MAX).await;
            // The lagging replica returns at once.
            self.relief.notify_all();
            let restarts = async {
                self.strike(corrupt, Blow::Corruption(pg), self.duration() / 4).await;
                if self.world().rng(|rng| rng.chance(1, 2)) {
                    self.sleep(self.duration() / 4).await;
                    self.strike(corrupt, any_of(&SILENCES), self.duration() / 4).await;
                }
            };
            let other = async {
                if self.world().rng(|rng| rng.chance(1, 3)) {
                    self.sleep(self.duration() / 2).await;
                }
                self.strike(intact, any_of(&BLOWS), SERVICE_NS_MAX / 2 + self.duration()).await;
            };
            both(restarts, other).await;
        };
        both(self.strike(lagging, any_of(&SILENCES), 2 * SERVICE_NS_MAX), faults).await;
        is_over.set(true);
        assert!(self.nodes.become_whole(WHOLE_SECONDS).await, "no copy is complete{}", self.nodes.describe());
    }

    /// Writes objects to a whole cluster until a drive is full, and lets a node fall out: all objects can be read and deleted without it.
    ///
    /// # Panics
    /// When one cannot.
    pub(crate) async fn fill_up(&self) {
        assert!(self.nodes.become_whole(WHOLE_SECONDS).await, "no copy is complete{}", self.nodes.describe());
        // Keys of one placement group that clients do not use, and of which no versions are kept.
        let (first, bytes) = self.world().rng(|rng| (rng.below(3), rng.between(20_000, 200_000)));
        let key = |number: u64| first + number * KEYS;
        let fill = async |at: u16, mut count: u64, most: u64| {
            while count < most
                && put(&self.nodes.routers(at)[0], key(count + 1), count + 1, bytes).await.is_ok()
            {
                count += 1;
            }
            count
        };
        let count = fill(self.nodes.any(), 0, u64::MAX).await;
        let (node, blow) = (self.nodes.any(), self.world().rng(|rng| *rng.pick(&SILENCES)));
        let other = if node == 1 { 2 } else { 1 };
        let empty = async {
            self.sleep(SERVICE_NS_MAX).await;
            // Without the node that is full the others take more. It may return before that is deleted, and has no room for it.
            let more = fill(other, count, count + count / 4).await;
            if more > count && self.world().rng(|rng| rng.chance(2, 3)) {
                self.relief.notify_all();
                self.sleep(SERVICE_NS_MAX).await;
            }
            let (router, count) = (self.nodes.routers(other).remove(0), more);
            for number in 1..=count {
                let found = get(&router, key(number)).await;
                let deleted = delete(&router, key(number)).await;
                let is_well = found.as_ref().is_ok_and(|found| *found == number) && deleted.is_ok();
                assert!(
                    is_well,
                    "object {number} on a full drive: {found:?}, {deleted:?}{}",
                    self.nodes.describe()
                );
            }
            self.relief.notify_all();
        };
        both(self.strike(node, blow, WHOLE_SECONDS * SECOND_NS), empty).await;
    }

    /// Cuts the power of all nodes at once, and starts them again one after the other. Often one of them has a power supply of its own, and is out of
    /// touch meanwhile.
    pub(crate) async fn black_out(self: &Rc<Self>) {
        let pg = self.any_pg();
        let spared = Some(self.nodes.primary(pg)).filter(|_| self.world().rng(|rng| rng.chance(2, 3)));
        let is_over = Rc::new(Cell::new(false));
        self.world().spawn(self.clone().look(pg, is_over.clone()));
        if let Some(primary) = spared.filter(|_| self.world().rng(|rng| rng.chance(2, 3))) {
            self.write_with_slow_members(pg, primary).await;
        }
        let most_ns = self.world().rng(|rng| *rng.pick(&[SECOND_NS / 5, 3 * SECOND_NS]));
        let strikes = (1..=self.nodes.count()).map(|node| {
            let ns = self.world().rng(|rng| rng.below(most_ns));
            match spared == Some(node) {
                true => self.strike(node, Blow::OutOfTouch, ns + 3 * SECOND_NS),
                false => self.strike(node, Blow::PowerCut, ns),
            }
        });
        join_all(strikes).await;
        is_over.set(true);
    }

    /// Writes the keys of a placement group while the drives of all nodes but `primary` are slow: what they acknowledged too early is not flushed on return.
    async fn write_with_slow_members(&self, pg: PgId, primary: u16) {
        let others = || (1..=self.nodes.count()).filter(|node| *node != primary);
        others().for_each(|node| self.nodes.slow_down(node, 300));
        let keys = (0..KEYS).filter(|key| pg_of(*key) == pg);
        join_all(keys.map(|key| self.clients.write(primary, key, SECOND_NS))).await;
        others().for_each(|node| self.nodes.slow_down(node, 1));
    }
}

/// Waits for two things that happen at the same time.
async fn both(one: impl Future<Output = ()>, other: impl Future<Output = ()>) {
    let all: [Pin<Box<dyn Future<Output = ()>>>; 2] = [Box::pin(one), Box::pin(other)];
    join_all(all).await;
}

/// What the metadata and a node know of each other during a blow.
fn touch(blow: Blow) -> Touch {
    match blow {
        Blow::Death | Blow::PowerCut | Blow::Corruption(_) | Blow::Alone | Blow::Slow => Touch::GOOD,
        Blow::Pause | Blow::CutOff | Blow::OutOfTouch => Touch { hears: false, is_heard: false },
        Blow::Deaf => Touch { hears: false, is_heard: true },
        Blow::Misjudged => Touch { hears: true, is_heard: false },
    }
}

fn name(blow: Blow) -> &'static str {
    match blow {
        Blow::Death => "node dies",
        Blow::PowerCut => "node loses its power",
        Blow::Corruption(_) => "node dies with a corrupt last frame",
        Blow::Pause => "node stands still",
        Blow::CutOff => "node is cut off",
        Blow::OutOfTouch => "node is out of touch with the metadata",
        Blow::Deaf => "node hears nothing of the metadata",
        Blow::Misjudged => "node counts as dead",
        Blow::Alone => "node does not reach the others",
        Blow::Slow => "node has slow drives",
    }
}
