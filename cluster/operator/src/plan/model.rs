//! A model of Kubernetes and of a cluster, in which operators advance one request at a time.
//!
//! It asserts the operator's promises whenever a request arrives. The model has no disruption
//! budget, and its cluster notices late that a host has stopped, so only the plan can keep them.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::{Action, Check, Note, Plan, Step, plan};
use crate::{
    admin::{ClusterStatus, ClusterView, DriveStatus, Member, UpgradeStatus},
    observed::{Desired, HostPod, HostVolume, ObjectVersion, Observed, PodState, VolumeState},
    resource::Finalization,
    roster::{HostId, HostStage, JoinToken, Roster},
    status::NO_QUORUM,
};

/// The revision whose pods never start, and the storage class whose claims are never bound.
pub const BROKEN: &str = "broken";

/// A host as the cluster knows it.
#[derive(Clone, Debug)]
pub struct ModelHost {
    pub state: &'static str,
    pub is_up: bool,
    pub is_in_sync: bool,
    /// The uid of the claim that has its data; empty if the data is gone.
    pub data: String,
    /// Whether an operator has stopped it, and it has yet to recover.
    pub is_disrupted: bool,
}

/// All state outside the operators.
#[derive(Clone, Debug)]
pub struct World {
    pub desired: Desired,
    pub has_credentials: bool,
    pub roster: Option<Roster>,
    pub volumes: BTreeMap<HostId, HostVolume>,
    pub pods: BTreeMap<HostId, HostPod>,
    pub hosts: BTreeMap<HostId, ModelHost>,
    pub upgrade: UpgradeStatus,
    pub now_s: i64,
    roster_version: u64,
    versions: u64,
}

impl World {
    pub fn new(hosts: usize) -> Self {
        let desired = Desired {
            hosts,
            replace: Vec::new(),
            revision: "first".to_owned(),
            size: "1Gi".to_owned(),
            class: String::new(),
            finalization: Finalization::AfterOneDay,
            secret: "stria".to_owned(),
            generates_secret: true,
        };
        Self {
            desired,
            has_credentials: false,
            roster: None,
            volumes: BTreeMap::new(),
            pods: BTreeMap::new(),
            hosts: BTreeMap::new(),
            upgrade: UpgradeStatus { phase: "complete".to_owned(), is_held: false },
            now_s: 0,
            roster_version: 0,
            versions: 0,
        }
    }

    fn next_version(&mut self) -> ObjectVersion {
        self.versions += 1;
        ObjectVersion { uid: self.versions.to_string(), resource_version: self.versions.to_string() }
    }

    pub fn set_pod(&mut self, id: HostId, state: PodState) {
        let version = self.next_version().resource_version;
        if let Some(pod) = self.pods.get_mut(&id).filter(|pod| pod.state != PodState::Terminating) {
            (pod.state, pod.version.resource_version) = (state, version);
        }
    }

    pub fn set_volume(&mut self, id: HostId, state: VolumeState) {
        let version = self.next_version().resource_version;
        if let Some(volume) = self.volumes.get_mut(&id) {
            (volume.state, volume.version.resource_version) = (state, version);
        }
    }

    pub fn members(&self) -> impl Iterator<Item = (HostId, &ModelHost)> {
        self.hosts.iter().filter(|(_, host)| host.state != "removed").map(|(id, host)| (*id, host))
    }

    fn runs(&self, id: HostId) -> bool {
        self.pods.get(&id).is_some_and(|pod| matches!(pod.state, PodState::Running | PodState::Ready))
    }

    fn has_data(&self, id: HostId) -> bool {
        self.volumes.get(&id).is_some_and(|volume| volume.version.uid == self.hosts[&id].data)
    }

    fn has_quorum(&self) -> bool {
        let running = self.members().filter(|(id, _)| self.runs(*id) && self.has_data(*id));
        2 * running.count() > self.members().count()
    }

    /// Whether all members have their data, and will keep it.
    pub fn has_all_data(&self) -> bool {
        let is_intact = |id| self.has_data(id) && self.volumes[&id].state == VolumeState::Bound;
        !self.hosts.is_empty() && self.members().all(|(id, _)| is_intact(id))
    }

    fn view(&self) -> Result<ClusterView, Note> {
        let member = |(id, host): (&HostId, &ModelHost)| Member {
            drive_id: *id,
            state: host.state.to_owned(),
            is_up: host.is_up,
            dependent_pgs: 0,
        };
        let drive = |(drive_id, host): (HostId, &ModelHost)| {
            let sync = if host.is_in_sync { "in_sync" } else { "rejoining" };
            DriveStatus { drive_id, sync: sync.to_owned(), is_full: false }
        };
        let view = ClusterView {
            members: self.hosts.iter().map(member).collect(),
            status: ClusterStatus { drives: self.members().map(drive).collect(), ..ClusterStatus::default() },
            upgrade: self.upgrade.clone(),
        };
        if self.has_quorum() {
            Ok(view)
        } else {
            Err(Note { reason: NO_QUORUM, message: "no quorum".to_owned() })
        }
    }

    pub fn observe(&self) -> Observed {
        Observed {
            desired: self.desired.clone(),
            roster: self.roster.clone(),
            has_credentials: self.has_credentials,
            volumes: self.volumes.clone(),
            pods: self.pods.clone(),
            cluster: self.view(),
            now_s: self.now_s,
        }
    }

    fn answers_yes(&self, check: Check) -> bool {
        match check {
            Check::OkToStop(_) => self.has_quorum(),
            Check::OkToRemove(id) => {
                self.members().filter(|it| it.0 != id && it.1.state == "active").count() >= 3
            }
        }
    }

    fn stop(&mut self, id: HostId) {
        let is_member = self.members().any(|(member, _)| member == id);
        if self.pods[&id].state == PodState::Ready && is_member {
            let other = self.members().find(|(other, host)| *other != id && host.is_disrupted);
            assert!(other.is_none(), "stopped host {id} before {other:?} had recovered");
            self.hosts.get_mut(&id).unwrap().is_disrupted = true;
        }
        self.set_pod(id, PodState::Terminating);
    }

    fn record(&mut self, roster: Roster, version: u64) {
        if version == self.roster_version {
            self.roster = Some(roster);
            self.roster_version += 1;
        }
    }

    /// Handles a request of an operator that has read `seen`, with the roster at `version`.
    fn handle(&mut self, action: Action, seen: &Observed, version: u64) {
        let new = self.next_version();
        match action {
            Action::CreateCredentials => {
                assert!(self.has_credentials || self.volumes.is_empty(), "replaced the secret");
                self.has_credentials = true;
            }
            Action::Record(roster) => self.record(roster, version),
            Action::IssueToken => {
                let token = JoinToken { text: stria_base::Secret(new.uid), issued_at_s: seen.now_s };
                self.record(seen.roster.as_ref().unwrap().with(|it| it.token = Some(token)), version);
            }
            Action::CreateVolume(id) => {
                let Desired { size, class, .. } = seen.desired.clone();
                let volume = HostVolume { version: new, state: VolumeState::Unbound, size, class };
                self.volumes.entry(id).or_insert(volume);
            }
            Action::ExpandVolume(id) => {
                _ = self.volumes.entry(id).and_modify(|it| it.size = seen.desired.size.clone())
            }
            Action::DeleteVolume(id, version)
                if self.volumes.get(&id).is_some_and(|it| it.version == version) =>
            {
                let is_needed = self.members().any(|(_, host)| host.data == version.uid);
                assert!(!is_needed, "deleted the volume of host {id}");
                self.set_volume(id, VolumeState::Deleted);
            }
            Action::CreatePod(id) => {
                let (revision, created_at_s) = (seen.desired.revision.clone(), self.now_s);
                let pod = HostPod {
                    version: new,
                    state: PodState::Waiting,
                    is_in_service: true,
                    revision,
                    created_at_s,
                    problem: None,
                };
                self.pods.entry(id).or_insert(pod);
            }
            Action::DeletePod(id, version) if self.pods.get(&id).is_some_and(|it| it.version == version) => {
                self.stop(id)
            }
            Action::EvictPod(id, uid) if self.pods.get(&id).is_some_and(|it| it.version.uid == uid) => {
                self.stop(id)
            }
            Action::RemoveHost(id) if self.has_quorum() && self.hosts[&id].state == "active" => {
                self.hosts.get_mut(&id).unwrap().state = "leaving";
                assert!(
                    self.members().filter(|(_, host)| host.state == "active").count() >= 3,
                    "too few remain"
                );
            }
            Action::LeaveService(id) => _ = self.pods.entry(id).and_modify(|pod| pod.is_in_service = false),
            Action::HoldUpgrade => self.upgrade.is_held = true,
            Action::FinalizeUpgrade => self.upgrade.phase = "complete".to_owned(),
            Action::DeleteVolume(..)
            | Action::DeletePod(..)
            | Action::EvictPod(..)
            | Action::RemoveHost(_) => {}
        }
    }

    fn admit(&mut self, id: HostId) {
        let data = self.volumes[&id].version.uid.clone();
        self.hosts.insert(
            id,
            ModelHost { state: "active", is_up: true, is_in_sync: true, data, is_disrupted: false },
        );
    }

    /// Lets the kubelet or the server of one host take its next step.
    fn advance_pod(&mut self, id: HostId) {
        let (Some(pod), Some(roster)) = (self.pods.get(&id), &self.roster) else { return };
        let (stage, volume) = (roster.hosts.get(&id), self.volumes.get(&id).map(|volume| volume.state));
        let is_stranger = !self.hosts.contains_key(&id);
        let has_token = stage == Some(&HostStage::Joining) && roster.token.is_some();
        let is_empty = |id| self.runs(id) && !(self.hosts.contains_key(&id) && self.has_data(id));
        let can_form = (1..=roster.hosts_needed_to_form()).all(is_empty);
        match pod.state {
            PodState::Terminating => _ = self.pods.remove(&id),
            PodState::Waiting if volume == Some(VolumeState::Unbound) => {
                if self.volumes[&id].class != BROKEN {
                    self.set_volume(id, VolumeState::Bound);
                }
            }
            PodState::Waiting
                if volume == Some(VolumeState::Bound) && stage.is_some() && pod.revision != BROKEN =>
            {
                // A server registers its start before it serves.
                self.hosts.entry(id).and_modify(|host| (host.is_up, host.is_in_sync) = (false, false));
                self.set_pod(id, PodState::Running);
            }
            PodState::Running if can_form => {
                assert!(self.hosts.is_empty(), "formed a second cluster");
                (1..=3).for_each(|id| self.admit(id));
            }
            PodState::Running if !self.has_quorum() => {}
            PodState::Running if is_stranger && has_token => self.admit(id),
            PodState::Running if is_stranger => {}
            PodState::Running if !self.has_data(id) => self.set_pod(id, PodState::Rejected),
            PodState::Running if self.hosts[&id].is_up => self.set_pod(id, PodState::Ready),
            _ => {}
        }
    }

    /// Lets the cluster take its next step for one host.
    fn advance_host(&mut self, id: HostId) {
        if !self.has_quorum() || !self.members().any(|(member, _)| member == id) {
            return;
        }
        let serves = self.runs(id) && self.has_data(id);
        let is_ready = self.pods.get(&id).is_some_and(|pod| pod.state == PodState::Ready);
        let targets = self
            .members()
            .filter(|(id, host)| host.state == "active" && self.runs(*id) && self.has_data(*id));
        let can_evacuate = targets.count() >= 3;
        let host = self.hosts.get_mut(&id).unwrap();
        match () {
            () if host.is_up != serves => (host.is_up, host.is_in_sync) = (serves, false),
            () if host.state == "leaving" && can_evacuate => (host.state, host.is_up) = ("removed", false),
            () if is_ready => (host.is_in_sync, host.is_disrupted) = (true, false),
            () => {}
        }
    }

    fn ids(&self) -> Vec<HostId> {
        let ids = self.pods.keys().chain(self.volumes.keys()).chain(self.hosts.keys());
        Vec::from_iter(std::collections::BTreeSet::from_iter(ids.copied()))
    }

    fn release_volumes(&mut self) {
        self.volumes.retain(|id, volume| volume.state != VolumeState::Deleted || self.pods.contains_key(id));
    }

    /// Lets everything but the operators take one step.
    pub fn advance_all(&mut self) {
        for id in self.ids() {
            self.advance_host(id);
            self.advance_pod(id);
        }
        self.release_volumes();
    }

    /// Runs one undisturbed operator until nothing changes any more. Returns its actions.
    pub fn settle(&mut self) -> Vec<Action> {
        let (mut actions, mut idle_rounds) = (Vec::new(), 0);
        while idle_rounds < 10 {
            let seen = self.observe();
            let is_possible = |step: &Step| step.check.is_none_or(|check| self.answers_yes(check));
            idle_rounds += 1;
            if let Some(step) = plan(&seen).steps.into_iter().find(is_possible) {
                actions.push(step.action.clone());
                self.handle(step.action, &seen, self.roster_version);
                idle_rounds = 0;
            }
            self.advance_all();
            assert!(actions.len() < 500, "the operator never rests: {:?}", &actions[490..]);
        }
        actions
    }

    pub fn plan(&self) -> Plan {
        plan(&self.observe())
    }

    /// Empties a host's volume, and restarts its server.
    pub fn empty_volume(&mut self, id: HostId) {
        self.hosts.get_mut(&id).unwrap().data.clear();
        self.set_pod(id, PodState::Waiting);
    }

    /// Changes the custom resource, or causes a failure that the cluster can survive.
    fn disturb(&mut self, random: &mut Rng) {
        let id = random.choice(self.ids()).unwrap_or(1);
        let may_lose = self.has_all_data() && self.members().any(|(member, _)| member == id);
        match random.u8(..14) {
            0..=2 => self.desired.hosts = random.usize(3..=6),
            3..=5 => self.desired.revision = format!("revision {}", random.u8(..3)),
            6 => self.desired.revision = BROKEN.to_owned(),
            7 => self.desired.replace.push(id),
            8 => self.set_pod(
                id,
                random.choice([PodState::Waiting, PodState::Finished, PodState::Terminating]).unwrap(),
            ),
            9 if may_lose => self.empty_volume(id),
            10 if may_lose => self.set_volume(id, VolumeState::Deleted),
            11 if may_lose => {
                self.empty_volume(id);
                self.set_volume(id, VolumeState::Lost);
            }
            // The custom resource is deleted and created again.
            12 if self.has_all_data() => {
                self.ids().into_iter().for_each(|id| self.set_pod(id, PodState::Terminating))
            }
            _ => self.now_s += 400,
        }
    }
}

/// An operator in the middle of a reconciliation.
struct ModelOperator {
    /// The number of requests that it has sent.
    requests: u8,
    seen: Observed,
    roster_version: u64,
    step: Option<Step>,
}

impl ModelOperator {
    fn start(world: &World) -> Self {
        Self { requests: 0, seen: world.observe(), roster_version: 0, step: None }
    }

    fn send_next_request(&mut self, world: &mut World, random: &mut Rng) {
        self.requests += 1;
        match self.requests {
            1 => (self.seen.roster, self.roster_version) = (world.roster.clone(), world.roster_version),
            2 => self.seen.has_credentials = world.has_credentials,
            3 => self.seen.volumes = world.volumes.clone(),
            4 => self.seen.pods = world.pods.clone(),
            5 => (self.seen.cluster, self.seen.now_s) = (world.view(), world.now_s),
            6 => {
                // Any step can be the first that succeeds.
                let step = random.choice(plan(&self.seen).steps);
                self.step = step.filter(|step| step.check.is_none_or(|check| world.answers_yes(check)));
            }
            _ => {
                if let Some(step) = self.step.take() {
                    world.handle(step.action, &self.seen, self.roster_version);
                }
                *self = Self::start(world);
            }
        }
    }
}

/// Runs three operators, which are killed and paused at random, and then lets one finish the work.
pub fn run_randomly(seed: u64) -> World {
    let random = &mut Rng::with_seed(seed);
    let mut world = World::new(random.usize(3..=5));
    let mut operators = [(); 3].map(|()| ModelOperator::start(&world));
    let (mut paused_until, disturbance_period) = ([0; 3], random.u32(50..600));
    for time in 0..4_000 {
        let (at, id) = (random.usize(..3), random.choice(world.ids()).unwrap_or(1));
        match random.u8(..100) {
            _ if random.u32(..disturbance_period) == 0 => world.disturb(random),
            0 => operators[at] = ModelOperator::start(&world),
            1 => paused_until[at] = time + random.u32(..400),
            2..60 if paused_until[at] <= time => operators[at].send_next_request(&mut world, random),
            60..80 => world.advance_pod(id),
            80..95 => world.advance_host(id),
            _ => world.release_volumes(),
        }
    }
    world.desired.revision = "last".to_owned();
    world.settle();
    world
}
