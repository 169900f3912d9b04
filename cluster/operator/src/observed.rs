//! The input of the decisions: the parts of the Kubernetes objects and of the cluster's responses
//! that matter.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, PersistentVolumeClaim, Pod};
use kube::{ResourceExt, api::ObjectMeta};

use crate::{
    admin::ClusterView,
    manifests::{CLASS_ANNOTATION, HOST_LABEL, REVISION_ANNOTATION, SERVICE_LABEL, SIZE_ANNOTATION},
    plan::Note,
    resource::Finalization,
    roster::{HostId, Roster},
};

/// The server's exit status if a restart cannot help.
const EXIT_REJECTED: i32 = 78;
/// The start of the server's error if the cluster knows its id with other data.
const DIFFERENT_STORE: &str = "this drive id belongs to another data directory";
/// The most characters of a container's error that a condition repeats.
const PROBLEM_CHARACTERS_MAX: usize = 400;

/// The state of one cluster. The fields are read in this order, and none comes from a cache.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The custom resource.
    pub desired: Desired,
    /// The roster, if its Secret exists.
    pub roster: Option<Roster>,
    /// Whether the Secret with the cluster secret exists, and has all its keys.
    pub has_credentials: bool,
    /// The volume claims, which may include some of former hosts.
    pub volumes: BTreeMap<HostId, HostVolume>,
    /// The pods.
    pub pods: BTreeMap<HostId, HostPod>,
    /// The report of a host that has a quorum, or the reason why there is none.
    pub cluster: Result<ClusterView, Note>,
    /// The time in seconds since the Unix epoch.
    pub now_s: i64,
}

/// The parts of the custom resource on which decisions depend.
#[derive(Clone, Debug)]
pub struct Desired {
    /// The number of hosts.
    pub hosts: usize,
    /// The hosts to replace.
    pub replace: Vec<HostId>,
    /// The hash of the pods' manifest.
    pub revision: String,
    /// The size of each volume.
    pub size: String,
    /// The storage class of new volumes; empty for the default one.
    pub class: String,
    /// The time at which an upgrade is finalized.
    pub finalization: Finalization,
    /// The name of the Secret with the cluster secret.
    pub secret: String,
    /// Whether the operator generates that Secret.
    pub generates_secret: bool,
}

/// One state of one Kubernetes object, as the precondition of a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectVersion {
    /// Differs between objects of the same name.
    pub uid: String,
    /// Changes with every change of the object.
    pub resource_version: String,
}

impl ObjectVersion {
    fn of(metadata: &ObjectMeta) -> Self {
        Self {
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: metadata.resource_version.clone().unwrap_or_default(),
        }
    }
}

/// The state of a volume claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeState {
    /// It has never had a volume.
    Unbound,
    /// It has a volume.
    Bound,
    /// Its volume no longer exists.
    Lost,
    /// It has been deleted. It remains for as long as a pod uses it.
    Deleted,
}

/// The volume claim of a host.
#[derive(Clone, Debug)]
pub struct HostVolume {
    /// The claim's version.
    pub version: ObjectVersion,
    /// The claim's state.
    pub state: VolumeState,
    /// The size that the operator has last requested.
    pub size: String,
    /// The storage class that the operator has requested; empty for the default one.
    pub class: String,
}

impl HostVolume {
    /// Returns the claim's host and state, or `None` if it names no host.
    pub fn of(claim: &PersistentVolumeClaim) -> Option<(HostId, Self)> {
        let has_volume = claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some());
        let state = match claim.status.as_ref().and_then(|status| status.phase.as_deref()) {
            _ if claim.metadata.deletion_timestamp.is_some() => VolumeState::Deleted,
            Some("Lost") => VolumeState::Lost,
            _ if has_volume => VolumeState::Bound,
            _ => VolumeState::Unbound,
        };
        let [size, class] = [SIZE_ANNOTATION, CLASS_ANNOTATION]
            .map(|name| claim.annotations().get(name).cloned().unwrap_or_default());
        Some((
            host_of(&claim.metadata)?,
            Self { version: ObjectVersion::of(&claim.metadata), state, size, class },
        ))
    }
}

/// The state of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodState {
    /// The server has not started yet, or has exited and will be started again.
    Waiting,
    /// As `Waiting`, because the cluster has found that the volume lacks the host's data.
    Rejected,
    /// The server runs, but fails its health check.
    Running,
    /// The server passes its health check.
    Ready,
    /// The kubelet has ended the pod, and will not restart it.
    Finished,
    /// The pod has been deleted. The server may still run.
    Terminating,
}

/// The pod of a host.
#[derive(Clone, Debug)]
pub struct HostPod {
    /// The pod's version.
    pub version: ObjectVersion,
    /// The pod's state.
    pub state: PodState,
    /// Whether the Service of the S3 port selects it.
    pub is_in_service: bool,
    /// The hash of its manifest.
    pub revision: String,
    /// The time of its creation, in seconds since the Unix epoch.
    pub created_at_s: i64,
    /// The explanation of Kubernetes or of the server why it does not run.
    pub problem: Option<String>,
}

impl HostPod {
    /// Returns the pod's host and state, or `None` if it names no host.
    pub fn of(pod: &Pod) -> Option<(HostId, Self)> {
        let status = pod.status.clone().unwrap_or_default();
        let mut containers = status.container_statuses.iter().flatten();
        let server = containers.find(|it| it.name == "stria").cloned().unwrap_or_default();
        let conditions = status.conditions.unwrap_or_default();
        let is_ready = conditions.iter().any(|it| it.type_ == "Ready" && it.status == "True");
        let exit = last_exit(&server);
        let state = match status.phase.as_deref() {
            _ if pod.metadata.deletion_timestamp.is_some() => PodState::Terminating,
            Some("Failed" | "Succeeded") => PodState::Finished,
            _ if is_ready => PodState::Ready,
            _ if server.state.as_ref().is_some_and(|state| state.running.is_some()) => PodState::Running,
            _ => match &exit {
                Some((EXIT_REJECTED, log)) if log.contains(DIFFERENT_STORE) => PodState::Rejected,
                _ => PodState::Waiting,
            },
        };
        let of_exit = exit.map(|(code, log)| {
            let error = log.lines().rfind(|line| line.starts_with("error: ")).or(log.lines().last());
            format!("the server has exited with status {code}: {}", error.unwrap_or("it logged nothing"))
        });
        let of_kubelet = server.state.and_then(|state| state.waiting).and_then(|it| it.message.or(it.reason));
        let of_scheduler =
            conditions.into_iter().find(|it| it.type_ == "PodScheduled").and_then(|it| it.message);
        let of_probe = (state == PodState::Running)
            .then(|| format!("it fails its health check; `kubectl logs {}` says why", pod.name_any()));
        let problem = match (of_probe, of_exit) {
            (Some(present), Some(earlier)) => Some(format!("{present}. Before that, {earlier}")),
            (of_probe, of_exit) => of_probe.or(of_exit).or(of_kubelet).or(of_scheduler),
        };
        let observed = Self {
            version: ObjectVersion::of(&pod.metadata),
            state,
            is_in_service: pod.labels().contains_key(SERVICE_LABEL),
            revision: pod.annotations().get(REVISION_ANNOTATION).cloned().unwrap_or_default(),
            created_at_s: pod.creation_timestamp().map_or(0, |time| time.0.as_second()),
            problem: problem
                .filter(|_| !is_ready)
                .map(|text| text.chars().take(PROBLEM_CHARACTERS_MAX).collect()),
        };
        Some((host_of(&pod.metadata)?, observed))
    }

    /// Whether the server is known not to run.
    pub fn is_stopped(&self) -> bool {
        matches!(self.state, PodState::Waiting | PodState::Rejected | PodState::Finished)
    }
}

/// Returns the exit status and the end of the log of the container's last run.
fn last_exit(container: &ContainerStatus) -> Option<(i32, String)> {
    let mut states = [&container.state, &container.last_state].into_iter().flatten();
    let exit = states.find_map(|state| state.terminated.as_ref())?;
    Some((exit.exit_code, exit.message.clone().unwrap_or_default()))
}

/// Returns the host to which a pod or a claim belongs.
pub fn host_of(metadata: &ObjectMeta) -> Option<HostId> {
    metadata.labels.as_ref()?.get(HOST_LABEL)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod_after_exit(state: &Value, code: i32, log: &str) -> HostPod {
        let server = json!({
            "name": "stria",
            "state": state,
            "lastState": { "terminated": { "exitCode": code, "message": log } },
        });
        let pod = json!({
            "metadata": { "labels": { HOST_LABEL: "2" } },
            "status": { "phase": "Running", "containerStatuses": [server] },
        });
        HostPod::of(&serde_json::from_value(pod).unwrap()).unwrap().1
    }

    fn state_of(state: &Value, code: i32, log: &str) -> PodState {
        pod_after_exit(state, code, log).state
    }

    #[test]
    fn an_earlier_exit_does_not_hide_a_failed_health_check() {
        let problem = pod_after_exit(&json!({ "running": {} }), 1, "error: no space").problem.unwrap();
        assert!(
            problem.starts_with("it fails its health check") && problem.ends_with("no space"),
            "{problem}"
        );
    }

    #[test]
    fn only_the_servers_own_error_marks_a_volume_as_empty() {
        assert!(include_str!("../../../shards/control/placement/src/map.rs").contains(DIFFERENT_STORE));
        let (waiting, running) = (json!({ "waiting": {} }), json!({ "running": {} }));
        assert_eq!(state_of(&waiting, 78, &format!("error: {DIFFERENT_STORE}; start")), PodState::Rejected);
        assert_eq!(
            state_of(&waiting, 78, "error: a newer release has written this store"),
            PodState::Waiting
        );
        assert_eq!(state_of(&waiting, 137, DIFFERENT_STORE), PodState::Waiting);
        assert_eq!(state_of(&running, 78, DIFFERENT_STORE), PodState::Running, "the data may be back");
    }
}
