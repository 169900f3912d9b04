//! The status of the custom resource, as a pure function of the observed state and the plan.

use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::Timestamp,
};

use crate::{
    admin::ClusterView,
    observed::Observed,
    plan::{Note, Plan},
    resource::{ClusterReport, StriaCluster},
};

/// The reason if no host reports the cluster's state, although the operator could sign in.
pub const NO_QUORUM: &str = "NoQuorum";
/// The most notes that the message of a condition repeats.
const NOTES_MAX: usize = 4;

/// The value of a condition, which is `None` if it is unknown, and its explanation.
type Finding = (Option<bool>, Note);

fn finding(value: Option<bool>, reason: &'static str, message: impl Into<String>) -> Finding {
    (value, Note { reason, message: message.into() })
}

/// Returns the new status of `cluster`. A condition that keeps its value keeps its time.
pub fn report(cluster: &StriaCluster, observed: &Observed, plan: &Plan) -> ClusterReport {
    let generation = cluster.metadata.generation.unwrap_or_default();
    let [available, degraded, finalized] = match &observed.cluster {
        Ok(view) => [availability(view), degradation(view), finalization(view)],
        Err(error) => {
            let available = (error.reason == NO_QUORUM).then_some(false);
            [available, None, None].map(|value| (value, error.clone()))
        }
    };
    let progressing = progress(plan);
    let ready = match () {
        () if plan.blocker.is_some() || progressing.0 == Some(true) => (Some(false), progressing.1.clone()),
        () if available.0 != Some(true) => (Some(false), available.1.clone()),
        () if degraded.0 != Some(false) => (Some(false), degraded.1.clone()),
        () => finding(Some(true), "Healthy", "The cluster matches the resource, and has all its redundancy"),
    };
    let now = Time(Timestamp::from_second(observed.now_s).unwrap_or_default());
    let condition = |(kind, (value, note)): (&str, Finding)| {
        let status = value.map_or("Unknown", |value| if value { "True" } else { "False" });
        let mut previous = cluster.status.iter().flat_map(|status| &status.conditions);
        let unchanged = previous.find(|it| it.type_ == kind && it.status == status);
        Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: note.reason.to_owned(),
            message: note.message,
            observed_generation: Some(generation),
            last_transition_time: unchanged.map_or(&now, |it| &it.last_transition_time).clone(),
        }
    };
    let findings = [
        ("Ready", ready),
        ("Available", available),
        ("Degraded", degraded),
        ("Progressing", progressing),
        ("UpgradeFinalized", finalized),
    ];
    let up = observed.cluster.iter().flat_map(ClusterView::current_members).filter(|member| member.is_up);
    let updated = observed.pods.values().filter(|pod| pod.revision == observed.desired.revision);
    ClusterReport {
        observed_generation: generation,
        hosts: observed.roster.as_ref().map_or(0, |roster| roster.hosts.len() as u16),
        hosts_up: up.count() as u16,
        hosts_updated: updated.count() as u16,
        conditions: findings.map(condition).into(),
    }
}

fn availability(view: &ClusterView) -> Finding {
    match view.unavailability() {
        Some(problem) => finding(Some(false), "DataUnavailable", problem),
        None => finding(Some(true), "Serving", "The cluster serves all data"),
    }
}

fn degradation(view: &ClusterView) -> Finding {
    let corrupt = view.status.replicas_corrupt;
    match (view.missing_redundancy(), view.status.drives.iter().find(|drive| drive.is_full)) {
        (Some(problem), _) => finding(Some(true), "RedundancyMissing", problem),
        (None, Some(full)) => finding(Some(true), "VolumeFull", format!("host {} is full", full.drive_id)),
        _ if corrupt > 0 => finding(Some(true), "Corruption", format!("corrupt replicas: {corrupt}")),
        _ if view.status.pgs_misplaced > 0 => {
            finding(Some(false), "Rebalancing", "All replicas are complete, and some have yet to move")
        }
        _ => finding(Some(false), "Redundant", "All replicas are complete"),
    }
}

fn finalization(view: &ClusterView) -> Finding {
    match view.upgrade.phase.as_str() {
        "complete" => finding(Some(true), "Complete", "The cluster uses the newest version of its hosts"),
        "finalizing" => finding(Some(false), "Finalizing", "A rollback is no longer possible"),
        _ if view.upgrade.is_held => {
            finding(Some(false), "Held", "A rollback is possible until spec.finalizeUpgrade is Immediately")
        }
        _ => finding(
            Some(false),
            "Pending",
            "A rollback is possible until a day after the last host's upgrade",
        ),
    }
}

fn progress(plan: &Plan) -> Finding {
    if let Some(blocker) = &plan.blocker {
        return (Some(false), blocker.clone());
    }
    let notes = Vec::from_iter(plan.steps.iter().map(|step| &step.note).chain(&plan.waits).take(NOTES_MAX));
    let message = Vec::from_iter(notes.iter().map(|note| note.message.as_str())).join(". ");
    match notes.first() {
        Some(first) => finding(Some(true), first.reason, message),
        None => finding(Some(false), "Complete", "The cluster matches the resource"),
    }
}
