//! Injects faults into a simulated cluster: crashes, pauses, partitions and failing drives, some at
//! the moments when the protocol is most vulnerable.
//!
//! Every fault ends, and leaves its drive running and connected. A fault of a host may begin while
//! some of its drives have faults of their own.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    pin::Pin,
    rc::Rc,
};

use stria_base::PgId;
use stria_env::sync::{Either, Notify, join_all, race};
use stria_placement::DriveId;
use stria_store::SpaceLevel;

use super::{
    Reachability, SimCluster,
    clients::{Clients, KEYS, PGS, delete, get, pg_of, put},
    erasure::wait_until_repaired,
    fault::Fault,
    wal,
};
use crate::{oplog, world::World};

const SECOND_NS: u64 = 1_000_000_000;
/// Longest wait for the protocol event that triggers a fault, in nanoseconds.
const TRIGGER_NS_MAX: u64 = 8 * SECOND_NS;
/// Maximum number of faults in a burst.
const BURST_FAULTS: u64 = 5;
/// How long clients probe at a high rate after a state change, in nanoseconds.
const FAST_PROBE_NS: u64 = SECOND_NS / 5;

/// Longest time that a clean cluster may take to accept all writes again after losing a drive, in
/// nanoseconds.
const SERVICE_NS_MAX: u64 = 10 * SECOND_NS;
/// Like [`SERVICE_NS_MAX`], after a stop that the host has confirmed. A PG that re-forms without
/// that confirmation waits for six seconds.
const SERVICE_AFTER_STOP_NS_MAX: u64 = 2 * SECOND_NS;
/// Like [`SERVICE_NS_MAX`], after a power cut. Peering may wait ten seconds for a dead drive.
const SERVICE_AFTER_POWER_CUT_NS_MAX: u64 = 25 * SECOND_NS;
/// Longest time that a read of a PG with a healthy primary may take, in nanoseconds. It allows a
/// few round trips but no timeout.
const READ_NS_MAX: u64 = 25_000_000;
/// Longest time that the cluster may take to become clean, in seconds.
pub(crate) const CLEAN_SECONDS: u64 = 60;

/// The faults to choose from. Repeated entries are chosen more often.
const FAULTS: [Fault; 14] = [
    Fault::Crash,
    Fault::Crash,
    Fault::PowerCut,
    Fault::PowerCut,
    Fault::Pause,
    Fault::Pause,
    Fault::Isolated,
    Fault::NoControlPlane,
    Fault::NoControlPlane,
    Fault::NoControlPlane,
    Fault::StaleMap,
    Fault::FalseDown,
    Fault::NoPeers,
    Fault::Slow,
];

/// The faults that make up half of those on a host with several drives.
const DRIVE_FAULTS: [Fault; 3] = [Fault::Stop, Fault::Stop, Fault::Hang];

/// The faults that force a failover.
const OUTAGES: [Fault; 4] = [Fault::Crash, Fault::PowerCut, Fault::Pause, Fault::Isolated];

/// Injects the faults of one simulation.
pub(crate) struct FaultInjector {
    cluster: Rc<SimCluster>,
    clients: Rc<Clients>,
    /// The drives that currently have a fault of their own.
    faulty_drives: RefCell<BTreeSet<u16>>,
    /// The drives whose host currently has a fault.
    on_faulty_hosts: RefCell<BTreeSet<u16>>,
    /// Notified to end the current faults early.
    heal: Notify,
    /// Longest pause between two probes while nothing has changed recently, in nanoseconds.
    probe_ns_max: u64,
}

impl FaultInjector {
    pub fn new(cluster: Rc<SimCluster>, clients: Rc<Clients>, probe_ns_max: u64) -> Rc<Self> {
        let (faulty_drives, on_faulty_hosts, heal) = Default::default();
        Rc::new(Self { cluster, clients, faulty_drives, on_faulty_hosts, heal, probe_ns_max })
    }

    fn world(&self) -> &Rc<World> {
        &self.cluster.world
    }

    async fn sleep(&self, ns: u64) {
        self.world().sleep_until(self.world().now_ns() + ns).await;
    }

    fn is_faulty(&self, drive: u16) -> bool {
        self.faulty_drives.borrow().contains(&drive) || self.on_faulty_hosts.borrow().contains(&drive)
    }

    fn any_fault(&self) -> Fault {
        let has_several_drives = self.cluster.host(1).has_several_drives();
        self.world().rng(|rng| {
            *if has_several_drives && rng.chance(1, 2) { rng.pick(&DRIVE_FAULTS) } else { rng.pick(&FAULTS) }
        })
    }

    /// Injects a fault into a drive or its host for `ns` nanoseconds.
    async fn inject(&self, drive: u16, fault: Fault, ns: u64) {
        let (cluster, host) = (&self.cluster, self.cluster.host(drive));
        let (affected, faulty) = match fault.hits_one_drive() {
            true => (drive..=drive, &self.faulty_drives),
            false => (host.drives.clone(), &self.on_faulty_hosts),
        };
        let is_possible = if host.has_several_drives() && !fault.hits_one_drive() {
            !self.on_faulty_hosts.borrow().contains(&drive)
        } else {
            cluster.serves(drive) && !self.is_faulty(drive)
        };
        if !is_possible {
            return;
        }
        faulty.borrow_mut().extend(affected.clone());
        oplog::record(self.world().now_ns(), fault.name(), [u64::from(drive), 0, 0, ns]);
        let process = host.starts();
        fault.begin(cluster, drive).await;
        let times_out_at_once = self.world().rng(|rng| rng.chance(1, 2));
        for drive in affected.clone().filter(|_| fault.reachability() != Reachability::GOOD) {
            cluster.set_reachability(drive, fault.reachability());
        }
        affected.clone().filter(|_| times_out_at_once).for_each(|drive| cluster.expire_heartbeat(drive));
        race(self.sleep(ns), self.heal.notified()).await;
        fault.end(cluster, drive, process).await;
        if !fault.hits_one_drive() || !self.on_faulty_hosts.borrow().contains(&drive) {
            affected.clone().for_each(|drive| cluster.set_reachability(drive, Reachability::GOOD));
        }
        oplog::record(self.world().now_ns(), "fault ends", [u64::from(drive), 0, 0, 0]);
        match fault {
            Fault::Crash | Fault::PowerCut | Fault::Corruption(_) => cluster.start_host(drive).await,
            // A new process starts all drives by itself.
            Fault::Stop | Fault::Hang if host.runs(process) && !cluster.serves(drive) => {
                cluster.start(drive).await
            }
            _ => {}
        }
        faulty.borrow_mut().retain(|drive| !affected.contains(drive));
    }

    fn any_pg(&self) -> PgId {
        PgId(self.world().rng(|rng| rng.below(u64::from(PGS))) as u16)
    }

    /// Returns a random fault duration in nanoseconds, often close to a timeout of the protocol.
    fn duration(&self) -> u64 {
        self.world().rng(|rng| {
            let most = *rng.pick(&[SECOND_NS / 2, 3 * SECOND_NS, 8 * SECOND_NS, 12 * SECOND_NS]);
            rng.below(most)
        })
    }

    /// Injects a fault into the primary of a PG, and often into a second drive, while clients probe
    /// the PG.
    pub(crate) async fn fail_primary(self: &Rc<Self>) {
        let moved = self.moving_pg().await;
        let pg = moved.unwrap_or_else(|| self.any_pg());
        let first = self.cluster.primary(pg);
        let is_over = Rc::new(Cell::new(false));
        self.world().spawn(self.clone().probe(pg, is_over.clone()));
        if moved.is_none() && self.world().rng(|rng| rng.chance(1, 2)) {
            race(self.clients.acknowledged.notified(), self.sleep(SECOND_NS)).await;
        }
        let (fault, ns) = (self.any_fault(), self.duration());
        let second = async {
            if self.world().rng(|rng| rng.chance(1, 2)) {
                self.follow_up(pg, first).await;
            }
        };
        both(self.inject(first, fault, ns), second).await;
        is_over.set(true);
    }

    /// Injects a fault into the primary of a PG, and then further faults exactly when drives enter
    /// new protocol phases. Meanwhile the control plane may be slow, and two hosts may be
    /// partitioned.
    pub(crate) async fn burst(self: &Rc<Self>) {
        let learnt = (0..PGS).map(PgId).find(|pg| self.cluster.moves(*pg));
        let (pg, is_over) = (learnt.unwrap_or_else(|| self.any_pg()), Rc::new(Cell::new(false)));
        self.world().spawn(self.clone().probe(pg, is_over.clone()));
        self.cluster.slow_metadata(self.world().rng(|rng| rng.chance(1, 3)));
        let ends = [self.cluster.any(), self.cluster.any()].map(|drive| self.cluster.address(drive));
        let ways = [(ends[0], ends[1]), (ends[1], ends[0])].into_iter().filter(|(from, to)| from != to);
        ways.clone().for_each(|(from, to)| self.cluster.network.cut(from, to));
        let inject = async |nth: u64| {
            let mut turned = self.cluster.primary(pg);
            let turns = self.world().rng(|rng| rng.below(3 * nth + 1)) + u64::from(learnt.is_some());
            for _ in 0..turns {
                let Either::First(drive) =
                    race(self.cluster.next_phase_change(pg), self.sleep(TRIGGER_NS_MAX)).await
                else {
                    return;
                };
                turned = drive;
            }
            let drives = [turned, self.cluster.primary(pg), self.cluster.any()];
            let (drive, fault) = (self.world().rng(|rng| *rng.pick(&drives)), self.any_fault());
            if self.world().rng(|rng| rng.chance(1, 3)) {
                self.heal.notify_all();
            }
            self.inject(drive, fault, self.duration()).await;
        };
        join_all((0..BURST_FAULTS).map(inject)).await;
        ways.for_each(|(from, to)| self.cluster.network.heal(from, to));
        self.cluster.slow_metadata(false);
        is_over.set(true);
    }

    /// If PGs are moving, waits until the acting set of one changes, and returns that PG.
    async fn moving_pg(&self) -> Option<PgId> {
        if !(0..PGS).any(|pg| self.cluster.moves(PgId(pg))) || self.world().rng(|rng| rng.chance(1, 4)) {
            return None;
        }
        let acting = || (0..PGS).map(|pg| self.cluster.acting(PgId(pg)));
        let (before, until_ns): (Vec<_>, _) = (acting().collect(), self.world().now_ns() + TRIGGER_NS_MAX);
        while self.world().now_ns() < until_ns {
            if let Some(pg) = acting().zip(&before).position(|(now, before)| now != *before) {
                self.sleep(self.world().rng(|rng| rng.below(SECOND_NS / 10))).await;
                return Some(PgId(pg as u16));
            }
            self.sleep(SECOND_NS / 500).await;
        }
        None
    }

    /// Injects a fault into a second drive, either at once or after it has taken over from the
    /// first.
    async fn follow_up(&self, pg: PgId, first: u16) {
        let until_ns = self.world().now_ns() + TRIGGER_NS_MAX;
        let is_serving = |drive: &u16| *drive != first && self.cluster.is_serving(*drive, pg);
        let leader = || (1..=self.cluster.count()).find(is_serving);
        if self.world().rng(|rng| rng.chance(2, 3)) {
            while leader().is_none() && self.world().now_ns() < until_ns {
                self.sleep(SECOND_NS / 1_000).await;
            }
        }
        let most_ns = self.world().rng(|rng| *rng.pick(&[SECOND_NS / 100, SECOND_NS / 3]));
        self.sleep(self.world().rng(|rng| rng.below(most_ns))).await;
        let second = leader().filter(|_| self.world().rng(|rng| rng.chance(2, 3)));
        let (fault, ns) = (self.any_fault(), self.duration());
        if self.world().rng(|rng| rng.chance(1, 2)) {
            // The first drive returns as the second one fails.
            self.heal.notify_all();
        }
        self.inject(second.unwrap_or_else(|| self.cluster.any()), fault, ns).await;
    }

    /// Writes a key of `pg` through healthy drives and reads it through faulty ones, until
    /// `is_over` is set.
    async fn probe(self: Rc<Self>, pg: PgId, is_over: Rc<Cell<bool>>) {
        let key = (0..KEYS).find(|key| pg_of(*key) == pg).expect("each has keys");
        let is_faulty = |drive: u16| self.is_faulty(drive);
        // Most bugs show right after a drive fails, returns or starts to serve.
        let (known, changed_ns) = (RefCell::new(Vec::new()), Cell::new(0));
        let pause = async |close_ns: u64| {
            let until_ns = self.world().now_ns() + self.world().rng(|rng| rng.below(self.probe_ns_max));
            loop {
                self.sleep(self.world().rng(|rng| rng.below(close_ns))).await;
                let state = |drive| (is_faulty(drive), self.cluster.is_serving(drive, pg));
                let now: Vec<_> = (1..=self.cluster.count()).map(state).collect();
                if known.replace(now) != *known.borrow() {
                    changed_ns.set(self.world().now_ns());
                }
                if !(changed_ns.get() + FAST_PROBE_NS..until_ns).contains(&self.world().now_ns()) {
                    break;
                }
            }
        };
        let reads = async {
            while !is_over.get() {
                pause(SECOND_NS / 50).await;
                let faulty: Vec<u16> = (1..=self.cluster.count()).filter(|drive| is_faulty(*drive)).collect();
                let drive = match &faulty[..] {
                    [] => self.cluster.any(),
                    some => self.world().rng(|rng| *rng.pick(some)),
                };
                self.clients.read(drive, key, SECOND_NS / 10).await;
            }
        };
        let writes = async {
            while !is_over.get() {
                pause(SECOND_NS / 20).await;
                let drive = self.cluster.any();
                // A gateway that is independent of the drives must work while one of them fails.
                if self
                    .cluster
                    .drives_on_host(drive)
                    .any(|drive| self.cluster.serves(drive) && !is_faulty(drive))
                {
                    self.clients.write(drive, key, 10 * SECOND_NS).await;
                }
            }
        };
        both(reads, writes).await;
    }

    /// Takes one drive of a clean cluster down for a long time. Checks that all PGs soon accept
    /// writes again, and that PGs with another primary serve reads without interruption.
    pub(crate) async fn long_outage(&self) {
        assert!(
            self.cluster.wait_until_clean(CLEAN_SECONDS).await,
            "the cluster is not clean{}",
            self.cluster.describe()
        );
        let (drive, fault) = (self.cluster.any(), self.world().rng(|rng| *rng.pick(&OUTAGES)));
        let until_ns = self.world().now_ns() + SERVICE_NS_MAX;
        let writes = self.expect_writes_without(drive, until_ns);
        // With two replicas, the primary needs the other one's lease.
        let is_spared = |key: &u64| {
            self.cluster.primary(pg_of(*key)) != drive && self.cluster.acting(pg_of(*key)).len() > 2
        };
        let spared: Vec<u64> = (0..KEYS).filter(is_spared).collect();
        let before = self.cluster.map.borrow().clone();
        let reads = async {
            while self.world().now_ns() < until_ns && !spared.is_empty() {
                self.sleep(self.world().rng(|rng| rng.below(4 * READ_NS_MAX))).await;
                let (at, key) = (self.cluster.any(), self.world().rng(|rng| *rng.pick(&spared)));
                // A drive that is lost stays a member until its removal has ended.
                let is_read =
                    at == drive || !self.cluster.serves(at) || self.clients.read(at, key, READ_NS_MAX).await;
                // A drive that has just been slow may still be flagged, which moves its primaries.
                let was_primary = |id: &DriveId| *id == before.pgs[usize::from(pg_of(key).0)].primary;
                let has_moved =
                    self.cluster.map.borrow().drives.iter().any(|(id, it)| it.is_slow && was_primary(id));
                assert!(is_read || has_moved, "key {key} waits for drive {drive}{}", self.cluster.describe());
            }
        };
        both(self.inject(drive, fault, SERVICE_NS_MAX + SECOND_NS), both(writes, reads)).await;
    }

    /// Checks that every PG accepts a write before `until_ns`, although `drive` is down.
    async fn expect_writes_without(&self, drive: u16, until_ns: u64) {
        let write = async |key| {
            while self.world().now_ns() < until_ns {
                let at = self.cluster.any();
                // The gateway of a drive that is removed during the call gets no further map.
                let is_usable = at != drive && !self.cluster.is_leaving(at);
                if is_usable && self.clients.write(at, key, until_ns - self.world().now_ns()).await {
                    return;
                }
                self.sleep(SECOND_NS / 100).await;
            }
            panic!("key {key} cannot be written without drive {drive}{}", self.cluster.describe());
        };
        join_all((0..u64::from(PGS)).map(write)).await;
    }

    /// Cuts the power of all hosts of a clean cluster, and checks that they serve without one of
    /// the drives. If `corrupts` is set, the WALs of all drives come back with a flipped bit.
    pub(crate) async fn power_cut_with_dead_drive(self: &Rc<Self>, corrupts: bool) {
        let cluster = &self.cluster;
        wait_until_repaired(cluster).await;
        let running = Vec::from_iter((1..=cluster.count()).filter(|drive| cluster.serves(*drive)));
        let (dead, is_over) = (self.world().rng(|rng| *rng.pick(&running)), Rc::new(Cell::new(false)));
        self.world().spawn(self.clone().probe(self.any_pg(), is_over.clone()));
        self.sleep(self.world().rng(|rng| rng.below(SECOND_NS))).await;
        oplog::record(self.world().now_ns(), "power cut kills a drive", [dead.into(), corrupts.into(), 0, 0]);
        cluster.hosts.iter().for_each(|host| cluster.kill(host.id(), true));
        for drive in running.iter().filter(|_| corrupts) {
            wal::corrupt_recent_frames(cluster, *drive).await;
        }
        for drive in running.iter().filter(|drive| **drive != dead) {
            cluster.start(*drive).await;
        }
        self.expect_writes_without(dead, self.world().now_ns() + SERVICE_AFTER_POWER_CUT_NS_MAX).await;
        cluster.start(dead).await;
        is_over.set(true);
    }

    /// Like [`Self::stop_in_clean_cluster`], for the primary of some PG.
    pub(crate) async fn stop_primary_in_clean_cluster(&self) {
        wait_until_repaired(&self.cluster).await;
        self.stop_and_expect_service(&[self.cluster.primary(self.any_pg())]).await;
    }

    /// Stops `drives` of a clean cluster at once. Checks that all PGs serve again without waiting
    /// for leases, and that every key can then be written and read through the gateways of their
    /// host.
    pub(crate) async fn stop_in_clean_cluster(&self, drives: &[u16]) {
        wait_until_repaired(&self.cluster).await;
        self.stop_and_expect_service(drives).await;
    }

    /// Whether the map knows that `drives` are down, and `pg` serves with enough copies.
    fn takes_writes_without(&self, drives: &[u16], pg: PgId) -> bool {
        let map = self.cluster.map.borrow().clone();
        let mapping = &map.pgs[usize::from(pg.0)];
        !drives.iter().any(|drive| map.is_up(DriveId(*drive)))
            && mapping.is_available(&map)
            && mapping.acting == mapping.last_acting
            && !map.redundancy().is_below_min_copies(mapping)
            && self.cluster.is_serving(mapping.primary.0, pg)
    }

    async fn stop_and_expect_service(&self, drives: &[u16]) {
        let cluster = &self.cluster;
        for drive in drives {
            oplog::record(self.world().now_ns(), Fault::Stop.name(), [u64::from(*drive), 0, 0, 0]);
        }
        join_all(drives.iter().map(|drive| cluster.stop(*drive))).await;
        let until_ns = self.world().now_ns() + SERVICE_AFTER_STOP_NS_MAX;
        // A PG that has re-formed begins further epochs while it restores its copies.
        let mut waiting = Vec::from_iter((0..PGS).map(PgId));
        loop {
            waiting.retain(|pg| !self.takes_writes_without(drives, *pg));
            if waiting.is_empty() {
                break;
            }
            assert!(self.world().now_ns() < until_ns, "failover from {drives:?} waits{}", cluster.describe());
            self.sleep(SECOND_NS / 100).await;
        }
        // By now the gateways have the map.
        self.sleep(SECOND_NS / 10).await;
        // Each of those epochs can fail a request, so it gets the three attempts of an SDK.
        let attempts = if cluster.map.borrow().pgs.iter().any(|it| it.is_re_formed()) { 3 } else { 1 };
        for key in 0..KEYS {
            let mut is_served = false;
            for _ in 0..attempts {
                is_served = is_served
                    || self.clients.read(drives[0], key, SERVICE_NS_MAX).await
                        && self.clients.write(drives[0], key, SERVICE_NS_MAX).await;
            }
            assert!(is_served, "key {key} is not served without {drives:?}{}", cluster.describe());
        }
        join_all(drives.iter().map(|drive| cluster.start(*drive))).await;
    }

    /// Corrupts an acknowledged write on one of the two replicas that have it. The other one often
    /// fails too, and the corrupt one often restarts twice.
    ///
    /// # Panics
    /// When the cluster does not recover.
    pub(crate) async fn corrupt_tail(self: &Rc<Self>) {
        assert!(
            self.cluster.wait_until_clean(CLEAN_SECONDS).await,
            "the cluster is not clean{}",
            self.cluster.describe()
        );
        if !self.cluster.is_fully_redundant() {
            return;
        }
        let (pg, is_over) = (self.any_pg(), Rc::new(Cell::new(false)));
        let mut acting = self.cluster.acting(pg);
        acting.rotate_left(self.world().rng(|rng| rng.below(3)) as usize);
        let [lagging, corrupt, intact] = acting[..] else { unreachable!("it has three members") };
        self.world().spawn(self.clone().probe(pg, is_over.clone()));
        let any_of = |faults: &[Fault]| self.world().rng(|rng| *rng.pick(faults));
        let faults = async {
            let key = (0..KEYS).find(|key| pg_of(*key) == pg).expect("each has keys");
            self.clients.write(corrupt, key, SERVICE_NS_MAX).await;
            // The lagging replica returns at once.
            self.heal.notify_all();
            let restarts = async {
                self.inject(corrupt, Fault::Corruption(pg), self.duration() / 4).await;
                if self.world().rng(|rng| rng.chance(1, 2)) {
                    self.sleep(self.duration() / 4).await;
                    self.inject(corrupt, any_of(&OUTAGES), self.duration() / 4).await;
                }
            };
            let other = async {
                if self.world().rng(|rng| rng.chance(1, 3)) {
                    self.sleep(self.duration() / 2).await;
                }
                self.inject(intact, any_of(&FAULTS), SERVICE_NS_MAX / 2 + self.duration()).await;
            };
            both(restarts, other).await;
        };
        both(self.inject(lagging, any_of(&OUTAGES), 2 * SERVICE_NS_MAX), faults).await;
        is_over.set(true);
        assert!(
            self.cluster.wait_until_clean(CLEAN_SECONDS).await,
            "the cluster is not clean{}",
            self.cluster.describe()
        );
    }

    /// Writes to a clean cluster until a drive is full, and then takes a host down. Checks that all
    /// objects can be read and deleted without it.
    pub(crate) async fn fill_up(&self) {
        assert!(
            self.cluster.wait_until_clean(CLEAN_SECONDS).await,
            "the cluster is not clean{}",
            self.cluster.describe()
        );
        // These keys belong to one PG, are unversioned, and are not used by the other clients.
        let (first, bytes) = self.world().rng(|rng| (rng.below(3), rng.between(20_000, 200_000)));
        let key = |number: u64| first + number * KEYS;
        let fill = async |at: u16, mut count: u64, most: u64| {
            while count < most
                && put(&self.cluster.routers(at)[0], key(count + 1), count + 1, bytes).await.is_ok()
            {
                count += 1;
            }
            count
        };
        let is_full = |drive: u16| {
            self.cluster.serves(drive)
                && self.cluster.drive(drive).stores.iter().any(|store| store.space_level() != SpaceLevel::All)
        };
        let (at, mut count) = (self.cluster.any(), 0);
        while !(1..=self.cluster.count()).any(is_full) && fill(at, count, count + 1).await > count {
            count += 1;
        }
        // The other drives have space, so writes continue without the full one.
        let count = fill(at, count, count + self.world().rng(|rng| rng.below(count / 2 + 1))).await;
        let (drive, fault) = (self.cluster.any(), self.world().rng(|rng| *rng.pick(&OUTAGES)));
        let other = if drive == 1 { 2 } else { 1 };
        let empty = async {
            self.sleep(SERVICE_NS_MAX).await;
            // Without the full drive the others accept more writes. It may return before these are
            // deleted, and then has no space for them.
            let more = fill(other, count, count + count / 4).await;
            if more > count && self.world().rng(|rng| rng.chance(2, 3)) {
                self.heal.notify_all();
                self.sleep(SERVICE_NS_MAX).await;
            }
            let (router, count) = (self.cluster.routers(other).remove(0), more);
            for number in 1..=count {
                let found = get(&router, key(number)).await;
                let deleted = delete(&router, key(number)).await;
                let is_well = found.as_ref().is_ok_and(|found| *found == number) && deleted.is_ok();
                assert!(
                    is_well,
                    "object {number} on a full drive: {found:?}, {deleted:?}{}",
                    self.cluster.describe()
                );
            }
            self.heal.notify_all();
        };
        both(self.inject(drive, fault, CLEAN_SECONDS * SECOND_NS), empty).await;
    }

    /// Cuts the power of all hosts at once and restarts them one by one. Often one primary keeps
    /// its power, but loses contact with the control plane.
    pub(crate) async fn blackout(self: &Rc<Self>) {
        let pg = self.any_pg();
        let spared = self.world().rng(|rng| rng.chance(2, 3)).then_some(self.cluster.primary(pg));
        let is_over = Rc::new(Cell::new(false));
        self.world().spawn(self.clone().probe(pg, is_over.clone()));
        if let Some(primary) = spared.filter(|_| self.world().rng(|rng| rng.chance(2, 3))) {
            self.write_with_slow_replicas(pg, primary).await;
        }
        let most_ns = self.world().rng(|rng| *rng.pick(&[SECOND_NS / 5, 3 * SECOND_NS]));
        let faults = self.cluster.hosts.iter().map(|host| {
            let (drive, ns) = (host.id(), self.world().rng(|rng| rng.below(most_ns)));
            match spared.is_some_and(|primary| host.drives.contains(&primary)) {
                true => self.inject(drive, Fault::NoControlPlane, ns + 3 * SECOND_NS),
                false => self.inject(drive, Fault::PowerCut, ns),
            }
        });
        join_all(faults).await;
        is_over.set(true);
    }

    /// Writes the keys of a PG while all other replicas are slow. A write that they
    /// acknowledged prematurely is then not yet durable when this returns.
    async fn write_with_slow_replicas(&self, pg: PgId, primary: u16) {
        let others = || (1..=self.cluster.count()).filter(|drive| *drive != primary);
        others().for_each(|drive| self.cluster.slow_down(drive, 300));
        let keys = (0..KEYS).filter(|key| pg_of(*key) == pg);
        join_all(keys.map(|key| self.clients.write(primary, key, SECOND_NS))).await;
        others().for_each(|drive| self.cluster.slow_down(drive, 1));
    }
}

/// Runs two futures concurrently.
async fn both(one: impl Future<Output = ()>, other: impl Future<Output = ()>) {
    let all: [Pin<Box<dyn Future<Output = ()>>>; 2] = [Box::pin(one), Box::pin(other)];
    join_all(all).await;
}
