//! Decides what to do next. This is a pure function of the observed state.
//!
//! An operator may be killed between any two requests, or be delayed for any time while another
//! one continues. Every step is therefore safe whenever it arrives, in one of three ways:
//!
//! - A decision is a write of the [`Roster`], which succeeds only if the roster has not changed
//!   since it was read. It is read before the pods and the cluster. Of two operators that both find
//!   it safe to stop or to remove a host, only one can thus record its choice.
//! - Stopping a host that serves, or removing one, only carries out a recorded decision. These are
//!   never withdrawn. The first names the uid of a pod, so it cannot stop that pod's successor.
//! - Any other deletion names the version of the object that was seen to be dispensable.
//!
//! A volume is deleted only if the cluster lists its host as removed at the operator's request, and
//! has all its redundancy without it; or if the claim has never been bound.
//!
//! The steps of a plan are independent, so one that keeps failing does not block the others.

use crate::{
    admin::{ClusterView, Member},
    observed::{HostPod, HostVolume, ObjectVersion, Observed, PodState, VolumeState},
    resource::Finalization,
    roster::{HostId, HostStage, Roster},
};

/// The age in seconds at which a join token is replaced, and a host that is still joining is
/// restarted with the new one. A token lasts an hour, but the addresses in it may not.
const TOKEN_AGE_MAX_S: i64 = 600;

/// One request that changes something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Generates the Secret with the cluster secret.
    CreateCredentials,
    /// Replaces the observed roster.
    Record(Roster),
    /// Records a new join token in the observed roster.
    IssueToken,
    /// Creates a host's volume claim.
    CreateVolume(HostId),
    /// Requests the desired size for a host's volume.
    ExpandVolume(HostId),
    /// Deletes this version of a host's volume claim.
    DeleteVolume(HostId, ObjectVersion),
    /// Creates a host's pod.
    CreatePod(HostId),
    /// Deletes this version of a pod that does not serve.
    DeletePod(HostId, ObjectVersion),
    /// Evicts the pod with this uid, if the disruption budget allows it.
    EvictPod(HostId, String),
    /// Takes a host's pod out of the Service of the S3 port.
    LeaveService(HostId),
    /// Asks the cluster to move a host's data to the others, and to remove it.
    RemoveHost(HostId),
    /// Suspends the automatic finalization of an upgrade.
    HoldUpgrade,
    /// Finalizes an upgrade.
    FinalizeUpgrade,
}

/// A check that the cluster must pass just before an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The cluster keeps serving without the host, and Kubernetes would accept its new pod.
    OkToStop(HostId),
    /// The other hosts suffice for the host's data.
    OkToRemove(HostId),
}

/// An activity of the operator, or an obstacle, as conditions and events report it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// One word in upper camel case.
    pub reason: &'static str,
    /// A human-readable sentence.
    pub message: String,
}

/// An action, with its precondition and its description.
#[derive(Clone, Debug)]
pub struct Step {
    /// The check that precedes it.
    pub check: Option<Check>,
    /// The request.
    pub action: Action,
    /// The text of its event.
    pub note: Note,
}

/// The work that remains. It is empty if the cluster matches the custom resource.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The steps that are possible now, the most urgent first.
    pub steps: Vec<Step>,
    /// The events for which other steps wait.
    pub waits: Vec<Note>,
    /// A problem that only a person can solve.
    pub blocker: Option<Note>,
    /// The number of pods that evictions must leave ready.
    pub pods_needed: usize,
}

impl Plan {
    fn step(&mut self, action: Action, reason: &'static str, message: String) {
        self.steps.push(Step { check: None, action, note: Note { reason, message } });
    }

    fn checked_step(&mut self, check: Check, action: Action, reason: &'static str, message: String) {
        self.steps.push(Step { check: Some(check), action, note: Note { reason, message } });
    }

    fn wait(&mut self, reason: &'static str, message: String) {
        self.waits.push(Note { reason, message });
    }

    /// Returns a plan in which nothing can be done.
    pub fn blocked(reason: &'static str, message: String) -> Self {
        Self { blocker: Some(Note { reason, message }), ..Self::default() }
    }
}

/// Returns the work that remains in the state `observed`.
pub fn plan(observed: &Observed) -> Plan {
    let (desired, mut plan) = (&observed.desired, Plan::default());
    let is_new = observed.roster.is_none() && observed.volumes.is_empty();
    let may_generate = is_new && desired.generates_secret;
    if !observed.has_credentials && !may_generate {
        let remedy =
            if is_new { "create it" } else { "restore it, because the data cannot be read without it" };
        let message =
            format!("The Secret {} is missing, or lacks one of its four keys; {remedy}", desired.secret);
        let blocked = Plan::blocked("SecretMissing", message);
        return Plan { pods_needed: observed.pods.len(), ..blocked };
    }
    match &observed.roster {
        _ if !observed.has_credentials => {
            plan.step(
                Action::CreateCredentials,
                "Creating",
                format!("Generating the Secret {}", desired.secret),
            );
        }
        None if is_new => {
            plan.step(Action::Record(Roster::initial()), "Creating", "Creating a new cluster".into())
        }
        None => {
            let roster = Roster::of_volumes(observed.volumes.keys().copied());
            plan.pods_needed = observed.pods.len();
            plan.step(
                Action::Record(roster),
                "Adopting",
                "Starting the cluster on the existing volumes".into(),
            );
        }
        Some(roster) if roster.is_formed && observed.volumes.is_empty() => {
            let message = "All volumes are gone; restore them, or delete the cluster's Secret that ends in .hosts to create an empty cluster";
            return Plan::blocked("VolumesMissing", message.to_owned());
        }
        Some(roster) => Planner { observed, roster, view: observed.cluster.as_ref().ok() }.plan(&mut plan),
    }
    plan
}

/// The state of a cluster that has a roster.
struct Planner<'a> {
    observed: &'a Observed,
    roster: &'a Roster,
    view: Option<&'a ClusterView>,
}

impl Planner<'_> {
    fn plan(&self, plan: &mut Plan) {
        plan.pods_needed = self.pods_needed();
        // All other rules rely on a roster that agrees with the cluster.
        if let Some((roster, note)) = self.view.and_then(|view| self.correct_roster(view)) {
            return plan.step(Action::Record(roster), note.reason, note.message);
        }
        // A host that is no longer wanted is given up before it could be started.
        if let Some(view) = self.view {
            self.add_hosts(view, plan);
        }
        for (id, stage) in &self.roster.hosts {
            self.run_host(*id, *stage, plan);
        }
        let Some(view) = self.view else {
            let error = self.observed.cluster.as_ref().err().map_or("", |error| &error.message);
            let reason = if self.roster.is_formed { "WaitingForQuorum" } else { "Creating" };
            return plan.wait(reason, format!("Waiting for the cluster: {error}"));
        };
        self.clean_up(view, plan);
        self.remove_hosts(view, plan);
        self.restart_hosts(view, plan);
        self.finalize_upgrade(view, plan);
        for id in self.staying_members() {
            let (volume, size) = (&self.observed.volumes[&id], &self.observed.desired.size);
            if volume.state == VolumeState::Bound && volume.size != *size {
                plan.step(
                    Action::ExpandVolume(id),
                    "Expanding",
                    format!("Expanding the volume of host {id} to {size}"),
                );
            }
        }
    }

    fn member(&self, id: HostId) -> Option<&Member> {
        self.view?.member(id)
    }

    fn is_removed(&self, id: HostId) -> bool {
        self.member(id).is_some_and(Member::is_removed)
    }

    fn is_down(&self, id: HostId) -> bool {
        self.member(id).is_some_and(|member| !member.is_up)
    }

    fn is_ready(&self, id: HostId) -> bool {
        self.observed.pods.get(&id).is_some_and(|pod| pod.state == PodState::Ready)
    }

    fn is_forming(&self) -> bool {
        !self.roster.is_formed && !self.roster.hosts.keys().any(|id| self.is_ready(*id))
    }

    fn volume_state(&self, id: HostId) -> Option<VolumeState> {
        self.observed.volumes.get(&id).map(|volume| volume.state)
    }

    fn has_volume(&self, id: HostId) -> bool {
        matches!(self.volume_state(id), Some(VolumeState::Unbound | VolumeState::Bound))
    }

    /// Whether the host is down, and the cluster serves all data without it.
    fn is_dispensable(&self, id: HostId) -> bool {
        let is_available = self.view.is_some_and(|view| view.unavailability().is_none());
        is_available && self.member(id).is_some_and(|member| !member.is_up && member.dependent_pgs == 0)
    }

    /// Returns the reason why a member needs a successor, if it does.
    fn retirement(&self, id: HostId) -> Option<&'static str> {
        match self.volume_state(id) {
            None | Some(VolumeState::Deleted) => Some("its volume claim was deleted"),
            Some(VolumeState::Lost) => Some("its volume is lost"),
            _ if self.roster.emptied.contains(&id) => Some("its volume no longer has its data"),
            _ if self.observed.desired.replace.contains(&id) => Some("it is listed in spec.replace"),
            _ if self.member(id).is_some_and(|it| it.is_leaving() || it.is_removed()) => {
                Some("its removal has been requested")
            }
            _ => None,
        }
    }

    fn staying_members(&self) -> Vec<HostId> {
        self.roster.in_stage(HostStage::Member).filter(|id| self.retirement(*id).is_none()).collect()
    }

    /// Returns the pod whose restart has been decided, until it begins to stop.
    fn pending_restart(&self) -> Option<(HostId, &HostPod)> {
        let uid = self.roster.restarting_pod.as_ref()?;
        let (id, pod) = self.observed.pods.iter().find(|(_, pod)| pod.version.uid == *uid)?;
        (pod.state != PodState::Terminating).then_some((*id, pod))
    }

    /// Returns the reason why no host may be stopped now.
    fn disruption(&self, view: &ClusterView) -> Option<String> {
        // The cluster may not have noticed yet that a pod has stopped.
        let unready = view.current_members().find(|member| !self.is_ready(member.drive_id));
        unready
            .map(|member| format!("host {} is not ready", member.drive_id))
            .or_else(|| view.missing_redundancy())
    }

    /// A pod is ready before its host has caught up, so a fixed budget would allow the next
    /// eviction too early.
    fn pods_needed(&self) -> usize {
        let is_counted = |(id, stage): &(&HostId, &HostStage)| {
            self.is_ready(**id) || **stage != HostStage::Joining && !self.is_removed(**id)
        };
        let may_lose_one = self.view.is_some_and(|view| self.disruption(view).is_none());
        self.roster.hosts.iter().filter(is_counted).count().saturating_sub(may_lose_one.into())
    }

    /// Returns a roster that records one more fact about the cluster.
    fn correct_roster(&self, view: &ClusterView) -> Option<(Roster, Note)> {
        let roster = self.roster;
        let change = |reason, message: String, change: &dyn Fn(&mut Roster)| {
            Some((roster.with(change), Note { reason, message }))
        };
        let is_unrecorded = |member: &&Member| match roster.hosts.get(&member.drive_id) {
            Some(stage) => *stage == HostStage::Joining,
            None => !member.is_removed(),
        };
        // The first hosts have no token, so they must become members as the cluster becomes formed.
        let joined = Vec::from_iter(view.members.iter().filter(is_unrecorded).map(|member| member.drive_id));
        if let Some(highest) = joined.iter().max() {
            return change("HostsJoined", format!("The cluster has admitted {}", names(&joined)), &|it| {
                it.is_formed = true;
                it.hosts.extend(joined.iter().map(|id| (*id, HostStage::Member)));
                it.last_id = it.last_id.max(*highest);
            });
        }
        for (&id, stage) in &roster.hosts {
            let state = self.observed.pods.get(&id).map(|pod| pod.state);
            let is_emptied = roster.emptied.contains(&id);
            if *stage != HostStage::Joining && view.member(id).is_none() {
                let message = format!("Host {id} has a volume, but has yet to join");
                return change("AddingHosts", message, &|it| _ = it.hosts.insert(id, HostStage::Joining));
            }
            if state == Some(PodState::Rejected) && self.is_down(id) && !is_emptied {
                let message = format!("The volume of host {id} no longer has its data");
                return change("VolumeLost", message, &|it| _ = it.emptied.insert(id));
            }
            if state == Some(PodState::Ready) && is_emptied {
                let message = format!("The volume of host {id} has its data again");
                return change("VolumeRestored", message, &|it| _ = it.emptied.remove(&id));
            }
        }
        None
    }

    /// Gives a host its volume and its pod, and deletes a pod that cannot serve as it is.
    fn run_host(&self, id: HostId, stage: HostStage, plan: &mut Plan) {
        if self.is_removed(id) {
            return;
        }
        let is_joining = stage == HostStage::Joining;
        if is_joining && self.volume_state(id).is_none() {
            plan.step(
                Action::CreateVolume(id),
                "CreatingVolume",
                format!("Creating the volume claim of host {id}"),
            );
        }
        let has_other_class = |volume: &&HostVolume| {
            is_joining && volume.state == VolumeState::Unbound && volume.class != self.observed.desired.class
        };
        if let Some(volume) = self.observed.volumes.get(&id).filter(has_other_class) {
            let message =
                format!("Deleting the unbound volume claim of host {id}, which has another storage class");
            plan.step(Action::DeleteVolume(id, volume.version.clone()), "DeletingVolume", message);
        }
        // A removed host exits at once, and would refuse connections until Kubernetes notices.
        if stage == HostStage::Leaving && self.observed.pods.get(&id).is_some_and(|pod| pod.is_in_service) {
            plan.step(
                Action::LeaveService(id),
                "RemovingHost",
                format!("Sending no more clients to host {id}"),
            );
        }
        let Some(pod) = self.observed.pods.get(&id) else {
            // Without a quorum, a volume that was only mounted wrongly may restore one.
            let is_given_up = self.roster.emptied.contains(&id) && self.is_dispensable(id);
            let lacks_token = is_joining && self.roster.is_formed && self.roster.token.is_none();
            if self.has_volume(id) && !is_given_up && !lacks_token {
                plan.step(Action::CreatePod(id), "StartingHost", format!("Starting host {id}"));
            }
            return;
        };
        if let Some(why) = self.reason_to_delete(id, is_joining, pod) {
            let message = format!("Deleting the pod of host {id}, which does not serve and {why}");
            plan.step(Action::DeletePod(id, pod.version.clone()), "DeletingPod", message);
        } else if pod.state != PodState::Ready && (is_joining || self.retirement(id).is_none()) {
            let problem = pod.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
            plan.wait("WaitingForHost", format!("Waiting for host {id} to become ready{problem}"));
        }
    }

    fn reason_to_delete(&self, id: HostId, is_joining: bool, pod: &HostPod) -> Option<&'static str> {
        let is_running = pod.state == PodState::Running;
        if !pod.is_stopped() && !(is_running && (is_joining || self.is_down(id))) {
            return None;
        }
        // The pod occupies a machine that its successor may need. But it also keeps a deleted claim
        // in existence, and that may have the last copy of some data.
        if !self.has_volume(id) || pod.state == PodState::Rejected {
            let has_no_data = is_joining && (self.view.is_some() || self.is_forming());
            return (has_no_data || self.is_dispensable(id)).then_some("has lost its volume");
        }
        let age_s = self.observed.now_s - pod.created_at_s;
        match () {
            () if pod.state == PodState::Finished => Some("has ended"),
            () if pod.revision != self.observed.desired.revision => {
                // The kubelet may still restart the server that is known to work.
                (is_joining || !self.is_revision_on_trial(id)).then_some("is outdated")
            }
            () if is_running && is_joining && self.view.is_some() && age_s > TOKEN_AGE_MAX_S => {
                Some("has failed to join")
            }
            () => None,
        }
    }

    /// Whether another member than `id` is getting the desired revision, and no pod has shown yet
    /// that it works. Without a quorum no pod becomes ready, so it then suffices that one runs.
    fn is_revision_on_trial(&self, id: HostId) -> bool {
        let (pods, revision) = (&self.observed.pods, &self.observed.desired.revision);
        let works = |pod: &HostPod| {
            pod.revision == *revision
                && (pod.state == PodState::Ready || pod.state == PodState::Running && self.view.is_none())
        };
        let is_updated = |other: HostId| {
            pods.get(&other).is_none_or(|pod| pod.revision == *revision || pod.state == PodState::Terminating)
        };
        !pods.values().any(works) && self.staying_members().into_iter().any(|it| it != id && is_updated(it))
    }

    /// Deletes what remains of hosts that have been removed, or have never joined.
    fn clean_up(&self, view: &ClusterView, plan: &mut Plan) {
        let is_former = |id: HostId| id <= self.roster.last_id && !self.roster.hosts.contains_key(&id);
        for (&id, pod) in &self.observed.pods {
            if (self.is_removed(id) || is_former(id)) && pod.state != PodState::Terminating {
                let message = format!("Deleting the pod of host {id}, which is no member");
                plan.step(Action::DeletePod(id, pod.version.clone()), "DeletingPod", message);
            }
        }
        for (&id, volume) in &self.observed.volumes {
            if is_former(id) && volume.state == VolumeState::Unbound && view.member(id).is_none() {
                let message = format!("Deleting the volume claim of host {id}, which has never been bound");
                plan.step(Action::DeleteVolume(id, volume.version.clone()), "DeletingVolume", message);
            }
        }
        for (&id, stage) in self.roster.hosts.iter().filter(|(id, _)| self.is_removed(**id)) {
            let forget = Action::Record(self.roster.with(|it| _ = it.hosts.remove(&id)));
            let volume = self.observed.volumes.get(&id).filter(|volume| volume.state != VolumeState::Deleted);
            match (volume, view.missing_redundancy()) {
                (None, _) => plan.step(forget, "HostRemoved", format!("Host {id} has been removed")),
                // A disaster recovery also removes hosts, and does not move their data first.
                (Some(_), _) if *stage != HostStage::Leaving => {
                    let message =
                        format!("Host {id} was removed without the operator; its volume claim is kept");
                    plan.step(forget, "VolumeKept", message);
                }
                (Some(_), Some(why)) => {
                    plan.wait(
                        "WaitingForRedundancy",
                        format!("Keeping the volume of host {id}, because {why}"),
                    );
                }
                (Some(volume), None) => {
                    let message =
                        format!("Deleting the volume claim of host {id}, whose data is on the other hosts");
                    plan.step(Action::DeleteVolume(id, volume.version.clone()), "DeletingVolume", message);
                }
            }
        }
    }

    /// Keeps as many hosts joining as the cluster lacks, and gives them a token.
    fn add_hosts(&self, view: &ClusterView, plan: &mut Plan) {
        let joining = Vec::from_iter(self.roster.in_stage(HostStage::Joining));
        let lacking = self.observed.desired.hosts.saturating_sub(self.staying_members().len());
        for (nth, &id) in joining.iter().enumerate() {
            let is_unusable = self.volume_state(id).is_some() && !self.has_volume(id);
            let is_unwanted = nth >= lacking || is_unusable || self.observed.desired.replace.contains(&id);
            // If it joins all the same, it is recorded again.
            if is_unwanted && self.observed.pods.get(&id).is_none_or(HostPod::is_stopped) {
                let message =
                    format!("Giving up host {id}, which has not joined; a bound volume claim is kept");
                plan.step(
                    Action::Record(self.roster.with(|it| _ = it.hosts.remove(&id))),
                    "HostCancelled",
                    message,
                );
            } else if self.is_ready(id) || !self.has_volume(id) {
                plan.wait("WaitingForHost", format!("Waiting for host {id} to join"));
            }
        }
        let is_fresh = |issued_at_s| self.observed.now_s - issued_at_s < TOKEN_AGE_MAX_S;
        if !joining.is_empty() && !self.roster.token.as_ref().is_some_and(|token| is_fresh(token.issued_at_s))
        {
            plan.step(Action::IssueToken, "AddingHosts", "Creating a join token".into());
        }
        let used =
            view.members.iter().map(|member| member.drive_id).chain(self.observed.volumes.keys().copied());
        let last_id = used.fold(self.roster.last_id, HostId::max);
        let ids = Vec::from_iter((last_id..HostId::MAX).skip(1).take(lacking.saturating_sub(joining.len())));
        if let Some(last_id) = ids.last() {
            let roster = self.roster.with(|it| {
                it.hosts.extend(ids.iter().map(|id| (*id, HostStage::Joining)));
                it.last_id = *last_id;
            });
            plan.step(Action::Record(roster), "AddingHosts", format!("Adding {}", names(&ids)));
        }
    }

    /// Removes hosts that have a successor or are surplus. Only one that is up leaves at a time.
    fn remove_hosts(&self, view: &ClusterView, plan: &mut Plan) {
        let mut is_draining = false;
        for member in view.current_members() {
            let id = member.drive_id;
            if member.is_leaving() {
                let paused = if view.status.is_rebalance_paused { ", but rebalancing is paused" } else { "" };
                plan.wait(
                    "RemovingHost",
                    format!("The data of host {id} is moving to the other hosts{paused}"),
                );
            } else if self.roster.hosts[&id] == HostStage::Leaving {
                plan.step(Action::RemoveHost(id), "RemovingHost", format!("Moving the data off host {id}"));
            } else {
                continue;
            }
            is_draining |= member.is_up;
        }
        let leave = |plan: &mut Plan, id, why: &str| {
            let roster = self.roster.with(|it| _ = it.hosts.insert(id, HostStage::Leaving));
            let message = format!("Removing host {id}, because {why}");
            plan.checked_step(Check::OkToRemove(id), Action::Record(roster), "RemovingHost", message);
        };
        let (staying, hosts) = (self.staying_members(), self.observed.desired.hosts);
        for id in self.roster.in_stage(HostStage::Member) {
            let is_active =
                self.member(id).is_some_and(|member| !member.is_leaving() && !member.is_removed());
            let Some(why) = self.retirement(id).filter(|_| is_active) else { continue };
            let obstacle = match view.unavailability() {
                _ if staying.len() < hosts => Some("its successor has yet to join".to_owned()),
                Some(problem) => Some(problem),
                None if self.is_dispensable(id) => None,
                None if self.is_down(id) => Some("the cluster still needs it".to_owned()),
                None => is_draining.then(|| "another host is leaving".to_owned()),
            };
            match obstacle {
                Some(obstacle) => {
                    plan.wait("ReplacingHost", format!("Replacing host {id}, because {why}: {obstacle}"))
                }
                None => leave(plan, id, why),
            }
        }
        if let Some(&id) = staying.last().filter(|_| staying.len() > hosts && !is_draining) {
            let restart = self.pending_restart().map(|(id, _)| format!("host {id} is about to restart"));
            match self.disruption(view).or(restart) {
                Some(why) => {
                    plan.wait("WaitingForRedundancy", format!("Not removing host {id} yet, because {why}"))
                }
                None => leave(plan, id, "the cluster has too many"),
            }
        }
    }

    /// Restarts one outdated host, if all are up and have caught up.
    fn restart_hosts(&self, view: &ClusterView, plan: &mut Plan) {
        let (staying, pending) = (self.staying_members(), self.pending_restart());
        let is_outdated = |id: &HostId| {
            self.observed.pods.get(id).is_some_and(|pod| pod.revision != self.observed.desired.revision)
        };
        let Some(id) = pending.map(|(id, _)| id).or(staying.iter().copied().rfind(is_outdated)) else {
            return;
        };
        // A host whose claim was deleted must not stop, because it could not start again.
        let is_changing = match pending {
            Some(_) => !staying.contains(&id),
            None => view.current_members().count() > staying.len(),
        };
        let change = is_changing.then(|| "a host is being removed".to_owned());
        if let Some(why) = self.disruption(view).or(change) {
            return plan.wait("WaitingForRedundancy", format!("Not restarting host {id} yet, because {why}"));
        }
        let uid = self.observed.pods[&id].version.uid.clone();
        let (action, message) = match pending {
            Some(_) => (Action::EvictPod(id, uid), format!("Restarting host {id}")),
            None => {
                let roster = self.roster.with(|it| it.restarting_pod = Some(uid));
                (Action::Record(roster), format!("Host {id} is the next to be updated"))
            }
        };
        plan.checked_step(Check::OkToStop(id), action, "UpdatingHost", message);
    }

    fn finalize_upgrade(&self, view: &ClusterView, plan: &mut Plan) {
        let desired = &self.observed.desired;
        // An outdated pod may be the new release, during a rollback.
        let is_rolled_out = self.observed.pods.values().all(|pod| pod.revision == desired.revision);
        match (desired.finalization, view.upgrade.phase.as_str()) {
            (Finalization::Hold, "upgrading" | "ready") if !view.upgrade.is_held => {
                plan.step(Action::HoldUpgrade, "HoldingUpgrade", "Putting the upgrade on hold".into());
            }
            (Finalization::Immediately, "ready") if is_rolled_out => match self.disruption(view) {
                Some(why) => plan.wait("WaitingForRedundancy", format!("Not finalizing yet, because {why}")),
                None => plan.step(Action::FinalizeUpgrade, "Finalizing", "Finalizing the upgrade".into()),
            },
            (_, "finalizing") => plan.wait("Finalizing", "The upgrade is being finalized".into()),
            _ => {}
        }
    }
}

fn names(ids: &[HostId]) -> String {
    Vec::from_iter(ids.iter().map(|id| format!("host {id}"))).join(", ")
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
