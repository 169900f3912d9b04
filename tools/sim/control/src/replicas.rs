//! A stub of a drive's data plane: the shipped [`PeeringState`] of each PG, without rows.
//!
//! The stub replicates logs of sequence numbers in datagrams, keeps read leases by its host's
//! clock, and reports to the cluster map as shards do. A log is copied whole, so there is no
//! backfill. Its WAL is flushed once per tick, and a crash loses the rest.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use stria_base::{PgId, ShardId};
use stria_member::{MemberHandle, lease::MetadataLease};
use stria_meta::{Command, Consensus};
use stria_peer::clock::mono_now;
use stria_pg::peering::{
    Epoch, EpochHistory, Flushed, PeeringMessage, PeeringState, PgSeq, Role, WalWrite, epoch_of, seq_of,
};
use stria_placement::{
    ClusterMap, DriveId, DurablePosition, METADATA_LEASE_EXPIRY, MapChange, PgReport, RejoinConfirmation,
    SyncReport, SyncState, apply_report,
};
use stria_supervisor::{DriveStats, MonoTime, disaster::SurvivingCopy};
use tokio::{sync::mpsc, time::sleep};

use crate::{disk::SimDisk, timeline::now, world::Environment};

const TICK: Duration = Duration::from_millis(200);
/// How long a primary relies on a read lease, and how long a replica waits for it to expire.
const LEASE: Duration = Duration::from_millis(1_250);
const LEASE_WAIT: Duration = Duration::from_millis(1_500);
/// How long a commit waits for a replica before that is reported.
const LAG_MAX: Duration = Duration::from_secs(1);

/// The last record of each epoch. Unlike an [`EpochHistory`], it forgets no epoch.
#[derive(Clone, Default)]
pub struct StubLog(BTreeMap<Epoch, PgSeq>);

impl StubLog {
    fn history(&self) -> EpochHistory {
        let mut history = EpochHistory::default();
        self.0.values().for_each(|seq| history.push(*seq));
        history
    }

    fn push(&mut self, seq: PgSeq) {
        self.0.insert(epoch_of(seq), seq);
    }

    /// Whether the log reaches `seq`. Every log reaches 0, which precedes the first record.
    pub fn contains(&self, seq: PgSeq) -> bool {
        seq == 0 || self.0.get(&epoch_of(seq)).is_some_and(|last| seq <= *last)
    }
}

/// The durable part of the stub.
#[derive(Clone, Default)]
pub struct StubWal {
    logs: BTreeMap<u16, Rc<StubLog>>,
    /// The number of flushes so far.
    pub frames: u64,
    is_unconfirmed: bool,
}

impl StubWal {
    /// Returns the last record of each PG that has one.
    pub fn last_records(&self) -> impl Iterator<Item = (u16, PgSeq)> {
        self.logs.iter().map(|(pg, log)| (*pg, log.history().last())).filter(|(_, last)| *last > 0)
    }
}

/// One replica's message to another.
struct ReplicaMessage {
    pg: u16,
    peering: Option<PeeringMessage>,
    log: Rc<StubLog>,
    /// From a primary, this requests a lease. From a replica, it grants the request.
    lease: Option<(Epoch, MonoTime)>,
    is_request: bool,
}

/// The messages of one drive to another.
pub struct ReplicaDatagram {
    from: DriveId,
    messages: Vec<ReplicaMessage>,
}

/// One drive's replica of a PG.
pub struct StubReplica {
    pub peering: PeeringState,
    pub log: Rc<StubLog>,
    unflushed: Vec<Flushed>,
    /// While peering: the logs that came with the replies.
    fenced_logs: BTreeMap<DriveId, Rc<StubLog>>,
    leases: BTreeMap<DriveId, MonoTime>,
    granted_at: Option<MonoTime>,
    lease: MetadataLease,
    /// When this drive saw the current epoch.
    epoch_seen_at: MonoTime,
    /// A record that a majority has had since this time, and that waits for further replicas.
    delayed: Option<(PgSeq, MonoTime)>,
    /// The rejoining drives for which commits wait, with their attempts.
    rejoining: BTreeMap<DriveId, u64>,
}

impl StubReplica {
    /// Performs the writes that the state machine has requested. Records are those of `source`.
    fn write(&mut self, writes: Vec<WalWrite>, source: Option<&Rc<StubLog>>) {
        for write in writes {
            let flushed = match write {
                WalWrite::Promise(epoch) => Flushed::Promise(epoch),
                WalWrite::Records { .. } => {
                    self.log = source.expect("records come from another replica").clone();
                    Flushed::Record(self.log.history().last())
                }
                WalWrite::Epoch { epoch, kept } => {
                    // Peering has adopted the longest log, so nothing follows `kept`.
                    assert_eq!(self.log.history().last(), kept);
                    Rc::make_mut(&mut self.log).push(seq_of(epoch, 0));
                    Flushed::Record(seq_of(epoch, 0))
                }
            };
            self.unflushed.push(flushed);
        }
    }

    fn step(&mut self, event: impl FnOnce(&mut PeeringState) -> Vec<WalWrite>) {
        let writes = event(&mut self.peering);
        self.write(writes, None);
        if let Some((drive, history)) = self.peering.fence_responses().log_to_fetch() {
            let (history, log) = (history.clone(), self.fenced_logs[&drive].clone());
            let writes = self.peering.on_log_fetched(&history);
            self.write(writes, Some(&log));
        }
    }

    /// Whether this replica would serve a read now, by the installed clock.
    pub fn is_serving(&mut self) -> bool {
        if self.peering.role() != Role::Active {
            return false;
        }
        let now = mono_now();
        for (drive, _) in self.leases.extract_if(.., |_, expiry| *expiry <= now) {
            self.peering.on_lease_expired(drive);
        }
        self.peering.has_lease() && self.lease.is_valid()
    }

    /// Applies the mapping of `pg`, and makes commits wait for the drives that rejoin.
    fn follow_map(&mut self, map: &ClusterMap, pg: u16) {
        let mapping = &*map.pgs[usize::from(pg)];
        if mapping.epoch > self.peering.mapping().epoch {
            self.leases.clear();
            self.rejoining.clear();
            (self.epoch_seen_at, self.delayed) = (mono_now(), None);
        }
        if mapping != self.peering.mapping() {
            self.step(|peering| peering.on_mapping(mapping.clone()));
        }
        let has_ended = |drive: &DriveId, attempt: &mut u64| {
            map.sync.rejoin(*drive).is_none_or(|rejoin| rejoin.attempt != *attempt)
        };
        for (drive, _) in self.rejoining.extract_if(.., has_ended) {
            self.peering.set_awaited(drive, false);
        }
        for (drive, rejoin) in map.sync.rejoins() {
            if self.peering.role() == Role::Active && self.peering.progress().is_caught_up(drive) {
                self.rejoining.insert(drive, rejoin.attempt);
                self.peering.set_awaited(drive, true);
            }
        }
    }

    /// Acts on the passage of time.
    fn expire(&mut self) {
        let now = mono_now();
        if self.granted_at.take_if(|granted_at| *granted_at + LEASE_WAIT <= now).is_some() {
            self.step(PeeringState::on_granted_leases_expired);
        }
        if self.peering.role() == Role::Peering && self.epoch_seen_at + METADATA_LEASE_EXPIRY <= now {
            self.step(PeeringState::on_earlier_primaries_stopped);
        }
        let progress = self.peering.progress();
        let delayed = self.delayed.filter(|(seq, _)| progress.awaited_without(*seq).next().is_some());
        self.delayed = delayed.or(progress.delayed_record().map(|seq| (seq, now)));
    }

    /// Returns the replicas that have delayed a commit for too long.
    fn lagging(&self) -> Vec<DriveId> {
        let overdue = self.delayed.filter(|(_, since)| *since + LAG_MAX <= mono_now());
        overdue.into_iter().flat_map(|(seq, _)| self.peering.progress().awaited_without(seq)).collect()
    }

    /// Handles a message, and returns the response to a request.
    fn receive(&mut self, from: DriveId, message: ReplicaMessage) -> Option<ReplicaMessage> {
        if let Some(peering) = &message.peering {
            match peering {
                PeeringMessage::Fenced { epoch, .. } if *epoch == self.peering.mapping().epoch => {
                    self.fenced_logs.insert(from, message.log.clone());
                }
                PeeringMessage::Append { history, .. } => self.peering.set_catch_up_target(history.last()),
                _ => {}
            }
            let writes = self.peering.on_message(from, peering);
            self.write(writes, Some(&message.log));
            self.step(|_| Vec::new());
        }
        if !message.is_request {
            let (epoch, sent_at) =
                message.lease.filter(|(epoch, _)| *epoch == self.peering.mapping().epoch)?;
            let expiry = self.leases.entry(from).or_default();
            *expiry = (sent_at + LEASE).max(*expiry);
            self.peering.on_lease_granted(from, epoch);
            return None;
        }
        let lease = message.lease.filter(|(epoch, _)| self.peering.grant_lease(from, *epoch));
        if lease.is_some() {
            self.granted_at = Some(mono_now());
        }
        let peering = self.peering.message_for(from).filter(|_| self.peering.role() == Role::Replica);
        Some(ReplicaMessage { pg: message.pg, peering, log: self.log.clone(), lease, is_request: false })
    }

    fn request_for(&self, pg: u16, to: DriveId) -> Option<ReplicaMessage> {
        let peering = Some(self.peering.message_for(to)?);
        let lease =
            self.peering.progress().replicates_to(to).then(|| (self.peering.mapping().epoch, mono_now()));
        Some(ReplicaMessage { pg, peering, log: self.log.clone(), lease, is_request: true })
    }

    fn report(&self) -> Option<PgReport> {
        if self.peering.progress().needs_activation_report() {
            return Some(PgReport::Activated);
        }
        let drives = self.peering.progress().promotable_drives();
        (!drives.is_empty()).then_some(PgReport::CaughtUp(drives))
    }
}

/// The replicas of one incarnation of a drive, by PG id.
pub struct StubShard {
    environment: Rc<Environment>,
    disk: Rc<SimDisk>,
    cluster: MemberHandle,
    pub replicas: RefCell<Vec<StubReplica>>,
}

impl StubShard {
    /// Recovers the replicas from the WAL, once the cluster map has recorded this incarnation.
    pub fn recover(environment: Rc<Environment>, disk: Rc<SimDisk>, cluster: MemberHandle) -> Self {
        let (map, mut contents) = (cluster.state().cluster.clone(), disk.contents.borrow_mut());
        contents.wal.is_unconfirmed |= map.drives[&disk.id].position.last.frames > contents.wal.frames;
        let recover = |pg| {
            let log = contents.wal.logs.get(&pg).cloned().unwrap_or_default();
            let mut peering = PeeringState::start(disk.id, contents.incarnation, 0, log.history());
            if contents.wal.is_unconfirmed {
                peering.mark_rolled_back();
            }
            StubReplica {
                peering,
                log,
                unflushed: Vec::new(),
                fenced_logs: BTreeMap::new(),
                leases: BTreeMap::new(),
                granted_at: Some(mono_now()),
                lease: cluster.lease.clone(),
                epoch_seen_at: mono_now(),
                delayed: None,
                rejoining: BTreeMap::new(),
            }
        };
        let replicas = RefCell::new((0..map.pgs.len() as u16).map(recover).collect());
        drop(contents);
        Self { environment, disk, cluster, replicas }
    }

    /// Returns the state of each replica, as a disaster recovery asks for it.
    pub fn copies(&self) -> Vec<SurvivingCopy> {
        let copy = |replica: &StubReplica| SurvivingCopy {
            last_seq: replica.peering.history().last(),
            is_complete: true,
            is_confirmed: replica.peering.is_confirmed(),
        };
        self.replicas.borrow().iter().map(copy).collect()
    }

    /// Returns the PGs of which this drive is the active primary, with their epochs.
    pub fn active_pgs(&self) -> Vec<(PgId, u32)> {
        let replicas = self.replicas.borrow();
        let active = (0..).zip(replicas.iter()).filter(|(_, replica)| replica.peering.role() == Role::Active);
        active.map(|(pg, replica)| (PgId(pg), replica.peering.mapping().epoch)).collect()
    }

    /// Runs the replicas, and calls `on_tick` after each tick. Never returns.
    pub async fn run(&self, on_tick: impl Fn()) {
        let (mailbox, mut datagrams) = mpsc::unbounded_channel();
        self.environment.mailboxes.borrow_mut().insert(self.disk.id, mailbox);
        let tick = async {
            loop {
                self.tick();
                on_tick();
                sleep(TICK).await;
            }
        };
        let receive = async {
            while let Some(ReplicaDatagram { from, messages }) = datagrams.recv().await {
                let replicas = &mut *self.replicas.borrow_mut();
                let respond =
                    |message: ReplicaMessage| replicas[usize::from(message.pg)].receive(from, message);
                self.send(from, messages.into_iter().filter_map(respond).collect());
            }
        };
        let report = async {
            loop {
                for change in self.reports() {
                    drop(self.cluster.raft.propose(Command::Cluster(change)).await);
                }
                sleep(TICK).await;
            }
        };
        tokio::join!(tick, receive, report);
    }

    fn send(&self, to: DriveId, messages: Vec<ReplicaMessage>) {
        let from = self.disk.id;
        let mailbox = self.environment.mailboxes.borrow().get(&to).cloned();
        if let Some(mailbox) = mailbox.filter(|_| !messages.is_empty()) {
            let deliver = move || drop(mailbox.send(ReplicaDatagram { from, messages }));
            self.environment.network.send_datagram(from.host(), to.host(), deliver);
        }
    }

    /// Applies the drive's newest map. A metadata lease promises that the replicas have its map.
    pub fn follow_map(&self) {
        let map = self.cluster.state().cluster.clone();
        for (pg, replica) in (0..).zip(self.replicas.borrow_mut().iter_mut()) {
            replica.follow_map(&map, pg);
        }
    }

    fn tick(&self) {
        if now() >= self.disk.busy_until.get() {
            self.flush();
        }
        self.follow_map();
        let map = self.cluster.state().cluster.clone();
        let mut requests: BTreeMap<DriveId, Vec<ReplicaMessage>> = BTreeMap::new();
        for (pg, replica) in (0..).zip(self.replicas.borrow_mut().iter_mut()) {
            let mapping = &*map.pgs[usize::from(pg)];
            replica.expire();
            if replica.peering.role() == Role::Replica {
                continue;
            }
            self.write_and_acknowledge(pg, replica);
            let peers = mapping.acting.iter().chain(&mapping.last_acting).chain(&mapping.learners);
            for to in BTreeSet::from_iter(peers.copied()) {
                requests.entry(to).or_default().extend(replica.request_for(pg, to));
            }
        }
        requests.into_iter().for_each(|(to, messages)| self.send(to, messages));
    }

    /// Acts as the client of a primary.
    fn write_and_acknowledge(&self, pg: u16, replica: &mut StubReplica) {
        if !replica.is_serving() {
            return;
        }
        let mut oracle = self.environment.oracle.borrow_mut();
        let acknowledged = oracle.records.entry(pg).or_default();
        *acknowledged = replica.peering.visible().max(*acknowledged);
        if self.environment.timeline.one_in(2) {
            let seq = replica.peering.next_seq().expect("the primary is active");
            Rc::make_mut(&mut replica.log).push(seq);
            replica.unflushed.push(Flushed::Record(seq));
        }
    }

    fn flush(&self) {
        let (wal, mut replicas) = (&mut self.disk.contents.borrow_mut().wal, self.replicas.borrow_mut());
        for (pg, replica) in (0..).zip(replicas.iter_mut()).filter(|(_, it)| !it.unflushed.is_empty()) {
            wal.logs.insert(pg, replica.log.clone());
            wal.frames += 1;
            for flushed in std::mem::take(&mut replica.unflushed) {
                replica.step(|peering| peering.on_flushed(flushed));
            }
        }
        if replicas.iter().all(|replica| replica.peering.is_confirmed()) {
            wal.is_unconfirmed = false;
            self.disk.has_forgotten.set(false);
        }
        let position = DurablePosition { frames: wal.frames, ..DurablePosition::default() };
        self.cluster.stats.set(
            ShardId(0),
            DriveStats { position, ..DriveStats::default() },
            Default::default(),
            Default::default(),
        );
    }

    /// Returns the changes that the cluster map lacks.
    fn reports(&self) -> Vec<MapChange> {
        let (map, replicas) = (self.cluster.state().cluster.clone(), self.replicas.borrow());
        let mappings = (0..).zip(replicas.iter()).filter_map(|(pg, replica)| {
            apply_report(&map, (PgId(pg), replica.peering.mapping().epoch, replica.report()?))
        });
        let (mappings, confirmations) = (Vec::from_iter(mappings), self.confirmations(&map));
        let mut changes = Vec::new();
        if !mappings.is_empty() {
            changes.push(MapChange::SetMappings(mappings));
        }
        let mut lagging = BTreeSet::from_iter(replicas.iter().flat_map(StubReplica::lagging));
        lagging.retain(|drive| map.sync.state(*drive) != SyncState::OutOfSync);
        let report = SyncReport { lagging, confirmations };
        if !report.is_empty() {
            changes.push(MapChange::ReportSync(report));
        }
        changes
    }

    fn confirmations(&self, map: &ClusterMap) -> BTreeSet<RejoinConfirmation> {
        let (replicas, mut confirmations) = (self.replicas.borrow(), BTreeSet::new());
        for (drive, rejoin) in map.sync.rejoins() {
            let confirm = |pg| RejoinConfirmation { drive, attempt: rejoin.attempt, pg };
            if drive == self.disk.id && !rejoin.has_metadata {
                confirmations.insert(confirm(None));
            }
            for (pg, epoch) in self.active_pgs().into_iter().filter(|(pg, _)| !rejoin.pgs.contains(&pg.0)) {
                let StubReplica { peering, rejoining, .. } = &replicas[usize::from(pg.0)];
                let is_awaited = rejoining.get(&drive) == Some(&rejoin.attempt);
                if !peering.mapping().acting.contains(&drive)
                    || is_awaited && peering.progress().may_confirm(drive)
                {
                    confirmations.insert(confirm(Some((pg, epoch))));
                }
            }
        }
        confirmations
    }
}
