//! The controller: it reads the state of a cluster, and carries out one step of the plan.
//!
//! Watches only trigger a reconciliation. Their caches may be stale, so no decision uses them.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc, time::Duration};

use futures_util::StreamExt;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        core::v1::{PersistentVolumeClaim, Pod, Secret},
        networking::v1::NetworkPolicy,
    },
    jiff::Timestamp,
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{
        AttachParams, DeleteParams, EvictParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams,
        Preconditions,
    },
    runtime::{
        Controller, controller,
        events::{Event, EventType, Recorder},
        reflector::ObjectRef,
        watcher,
    },
};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use stria_base::Credentials;
use stria_client::RequestError;
use tokio::{io::AsyncReadExt, time::timeout};

use crate::{
    admin::{AdminClient, ClusterView},
    manifests::{
        CLUSTER_LABEL, Manifests, REVISION_ANNOTATION, ROSTER_KEY, SERVICE_LABEL, SIZE_ANNOTATION,
        credentials_name, hash, roster_name,
    },
    observed::{Desired, HostPod, HostVolume, ObjectVersion, Observed, PodState},
    plan::{Action, Check, Note, Plan, Step, plan},
    resource::StriaCluster,
    roster::{HostId, JoinToken, Roster},
    status::{NO_QUORUM, report},
};

/// The name of the operator in events, and as the manager of fields.
const OPERATOR: &str = "stria-operator";
/// The time between two looks at a cluster for which work remains.
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
/// The time between two looks at any other cluster. Its health causes no events in Kubernetes.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);
/// The time over which the triggers of a reconciliation are combined.
const DEBOUNCE: Duration = Duration::from_millis(250);
/// The longest reconciliation. One that takes longer is abandoned, as if the operator was killed.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest wait for a command in a pod.
const EXEC_TIMEOUT: Duration = Duration::from_secs(30);
/// The most hosts that are asked for the cluster's state in one reconciliation.
const HOSTS_ASKED_MAX: usize = 5;
/// The most bytes that are read from a command in a pod.
const OUTPUT_BYTES_MAX: u64 = 1 << 16;
/// The keys of the Secret with the cluster secret.
const CREDENTIAL_KEYS: [&str; 4] = ["cluster-secret", "root-access-key", "root-secret-key", "metrics-token"];
/// The reasons of the steps whose events are warnings.
const WARNINGS: [&str; 2] = ["VolumeLost", "VolumeKept"];

/// A failure of a request. The next reconciliation tries again.
#[derive(Debug, thiserror::Error)]
enum OperatorError {
    #[error("{}", match .0 { kube::Error::Api(status) => status.message.clone(), other => other.to_string() })]
    Kubernetes(#[from] kube::Error),
    #[error(transparent)]
    Admin(#[from] RequestError),
    #[error(
        "The {0} {1} belongs to something else; give the cluster another name, or delete that if nothing uses it"
    )]
    NameTaken(String, String),
    #[error("The Secret {0} is damaged ({1}); delete it, and the operator records the hosts again")]
    Roster(String, #[source] serde_json::Error),
    #[error("`stria cluster token` has failed in the pod {0}: {1}")]
    Token(String, String),
    #[error("a request has timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
}

impl OperatorError {
    /// Whether the step may just have come too early or too late.
    fn is_routine(&self, action: &Action) -> bool {
        match self {
            Self::Kubernetes(kube::Error::Api(status)) => matches!(status.code, 404 | 409 | 429),
            Self::Admin(RequestError::Refused { status: 412, .. }) => true,
            Self::Admin(RequestError::Refused { status: 409, .. }) => *action == Action::HoldUpgrade,
            _ => false,
        }
    }
}

/// A kind of object that the operator manages.
trait Kind:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned
{
}

impl<K> Kind for K where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned
{
}

/// A cluster as the watch sees it. All else is skipped, because one resource that cannot be parsed
/// would stop the watch of all.
#[derive(Clone, Debug, Resource, Serialize, Deserialize)]
#[resource(inherit = StriaCluster)]
struct WatchedCluster {
    #[serde(deserialize_with = "identity")]
    metadata: ObjectMeta,
}

/// Parses the fields that identify an object. Its `managedFields` may be nested without limit.
fn identity<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Identity {
        name: Option<String>,
        namespace: Option<String>,
        resource_version: Option<String>,
    }
    let Identity { name, namespace, resource_version } = Identity::deserialize(deserializer)?;
    Ok(ObjectMeta { name, namespace, resource_version, ..ObjectMeta::default() })
}

/// The connections that all reconciliations share.
struct Connections {
    client: Client,
    events: Recorder,
}

/// Manages the clusters in `namespace`, or in all namespaces, until the process gets a signal.
///
/// # Errors
/// If the Kubernetes API cannot be reached at the start, or lacks the custom resource.
pub async fn run(namespace: Option<&str>) -> Result<(), kube::Error> {
    fn scoped<K: Kind>(client: &Client, namespace: Option<&str>) -> Api<K> {
        namespace.map_or_else(|| Api::all(client.clone()), |name| Api::namespaced(client.clone(), name))
    }
    fn cluster_of(object: &impl Kind) -> Option<ObjectRef<WatchedCluster>> {
        Some(ObjectRef::new(object.labels().get(CLUSTER_LABEL)?).within(&object.namespace()?))
    }
    let mut config = kube::Config::infer().await.map_err(kube::Error::InferConfig)?;
    // A repeated eviction would rest on an old answer of the cluster.
    config.default_retry = false;
    let client = Client::try_from(config)?;
    let clusters = scoped::<WatchedCluster>(&client, namespace);
    clusters.list(&ListParams::default().limit(1)).await?;
    tracing::info!(namespace, version = env!("CARGO_PKG_VERSION"), "watching clusters");
    let labelled = watcher::Config::default().labels(CLUSTER_LABEL);
    let connections =
        Connections { client: client.clone(), events: Recorder::new(client.clone(), OPERATOR.into()) };
    Controller::new(clusters, watcher::Config::default())
        .watches(scoped::<Pod>(&client, namespace), labelled.clone(), |pod| cluster_of(&pod))
        .watches(scoped::<PersistentVolumeClaim>(&client, namespace), labelled, |claim| cluster_of(&claim))
        .with_config(controller::Config::default().debounce(DEBOUNCE))
        .shutdown_on_signal()
        .run(
            |cluster, connections| async move { timeout(RECONCILE_TIMEOUT, reconcile(&cluster, &connections)).await? },
            |cluster, error, _| {
                tracing::warn!(namespace = cluster.namespace(), cluster = cluster.name_any(), %error, "failed to reconcile; retrying");
                controller::Action::requeue(BUSY_INTERVAL)
            },
            Arc::new(connections),
        )
        .for_each(|outcome| async move {
            if let Err(controller::Error::QueueError(error)) = outcome {
                tracing::warn!(%error, "failed to watch; retrying");
            }
        })
        .await;
    Ok(())
}

async fn reconcile(
    cached: &WatchedCluster,
    connections: &Connections,
) -> Result<controller::Action, OperatorError> {
    let clusters =
        Api::<StriaCluster>::namespaced(connections.client.clone(), &cached.namespace().unwrap_or_default());
    let current = clusters.get_opt(&cached.name_any()).await?;
    let Some(cluster) = current.filter(|cluster| cluster.metadata.deletion_timestamp.is_none()) else {
        return Ok(controller::Action::await_change());
    };
    let mut reconciler =
        Reconciler { connections, cluster: &cluster, roster_version: None, admins: Vec::new() };
    let manifests = Manifests::new(&cluster);
    let revision = manifests.as_ref().map(Manifests::revision).unwrap_or_default();
    let observed = match reconciler.observe(revision).await {
        Ok(observed) => observed,
        Err(error) => {
            reconciler.publish(EventType::Warning, "ReadFailed", &error.to_string()).await;
            return Err(error);
        }
    };
    let (plan, has_acted) = match &manifests {
        Err(error) => (Plan::blocked("InvalidSpec", error.to_string()), false),
        Ok(_) if cluster.spec.paused => (Plan::blocked("Paused", "spec.paused is set".to_owned()), false),
        Ok(manifests) => reconciler.advance(manifests, &observed).await,
    };
    let status = report(&cluster, &observed, &plan);
    if cluster.status.as_ref() != Some(&status) {
        let ready = &status.conditions[0];
        let previous = cluster.status.as_ref().and_then(|status| status.conditions.first());
        if previous.is_none_or(|previous| previous.reason != ready.reason) {
            if plan.blocker.is_some() && !cluster.spec.paused {
                reconciler.publish(EventType::Warning, &ready.reason, &ready.message).await;
            } else if ready.status == "True" {
                reconciler.publish(EventType::Normal, &ready.reason, &ready.message).await;
            }
        }
        let patch = Patch::Merge(json!({ "status": status }));
        clusters.patch_status(&cluster.name_any(), &PatchParams::default(), &patch).await?;
    }
    Ok(controller::Action::requeue(match () {
        () if has_acted => Duration::ZERO,
        () if plan.steps.is_empty() && plan.waits.is_empty() => IDLE_INTERVAL,
        () => BUSY_INTERVAL,
    }))
}

/// One reconciliation of one cluster.
struct Reconciler<'a> {
    connections: &'a Connections,
    cluster: &'a StriaCluster,
    /// The version of the roster's Secret that was read.
    roster_version: Option<String>,
    /// The hosts that run. The first has reported the cluster's state, if any has.
    admins: Vec<(HostId, AdminClient)>,
}

impl Reconciler<'_> {
    fn api<K: Kind>(&self) -> Api<K> {
        Api::namespaced(self.connections.client.clone(), &self.cluster.namespace().unwrap_or_default())
    }

    /// Reads the state in the order that the plan relies on.
    async fn observe(&mut self, revision: String) -> Result<Observed, OperatorError> {
        let (spec, secrets) = (&self.cluster.spec, self.api::<Secret>());
        let recorded = secrets.get_opt(&roster_name(self.cluster)).await?;
        let roster = recorded.as_ref().map(|secret| serde_json::from_str(&value_of(secret, ROSTER_KEY)));
        let roster =
            roster.transpose().map_err(|error| OperatorError::Roster(roster_name(self.cluster), error))?;
        self.roster_version = recorded.and_then(|secret| secret.metadata.resource_version);
        let secret = secrets.get_opt(&credentials_name(self.cluster)).await?;
        let generates_secret = spec.existing_secret.is_none() && secret.is_none();
        let secret = secret.filter(|it| CREDENTIAL_KEYS.iter().all(|key| !value_of(it, key).is_empty()));
        let own = ListParams::default().labels(&format!("{CLUSTER_LABEL}={}", self.cluster.name_any()));
        let volumes = self.api().list(&own).await?.iter().filter_map(HostVolume::of).collect();
        let mut pods = BTreeMap::new();
        for pod in self.api::<Pod>().list(&own).await? {
            let Some((id, observed)) = HostPod::of(&pod) else { continue };
            if matches!(observed.state, PodState::Ready | PodState::Running) {
                self.admins
                    .extend(secret.as_ref().and_then(|secret| admin_of(&pod, secret)).map(|it| (id, it)));
            }
            pods.insert(id, observed);
        }
        self.admins.sort_by_key(|(id, _)| (pods[id].state != PodState::Ready, *id));
        let desired = Desired {
            hosts: spec.hosts.into(),
            replace: spec.replace.clone(),
            revision,
            size: spec.storage.size.clone(),
            class: spec.storage.storage_class_name.clone().unwrap_or_default(),
            finalization: spec.finalize_upgrade,
            secret: credentials_name(self.cluster),
            generates_secret,
        };
        let cluster = match secret {
            None if !pods.is_empty() => Err(cannot_sign_in("the Secret is missing")),
            _ => self.view().await,
        };
        let now_s = Timestamp::now().as_second();
        Ok(Observed { desired, roster, has_credentials: secret.is_some(), volumes, pods, cluster, now_s })
    }

    async fn view(&mut self) -> Result<ClusterView, Note> {
        let mut first_error = None;
        for at in 0..self.admins.len().min(HOSTS_ASKED_MAX) {
            match self.admins[at].1.view().await {
                Ok(view) => {
                    self.admins.swap(0, at);
                    return Ok(view);
                }
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let message = match first_error {
            Some(RequestError::Refused { status: 401 | 403, .. }) => {
                let remedy = "if you have changed them, delete the pod with the lowest id";
                return Err(cannot_sign_in(&format!(
                    "the hosts refuse the Secret's root credentials; {remedy}"
                )));
            }
            // The server's hints are about disasters, and would also appear while pods start.
            Some(error) => error.to_string().split("; hint:").next().unwrap_or_default().to_owned(),
            None => "no host is running".to_owned(),
        };
        Err(Note { reason: NO_QUORUM, message })
    }

    /// Carries out the first step that succeeds. Returns the plan, with the failures in its notes,
    /// and whether there was such a step.
    async fn advance(&self, manifests: &Manifests<'_>, observed: &Observed) -> (Plan, bool) {
        let mut plan = plan(observed);
        match self.maintain_shared_objects(manifests, plan.pods_needed).await {
            Ok(()) => {}
            Err(error @ OperatorError::NameTaken(..)) => {
                return (Plan::blocked("NameTaken", error.to_string()), false);
            }
            // The name may be taken.
            Err(error) if observed.roster.is_none() => {
                return (Plan::blocked("ApplyFailed", error.to_string()), false);
            }
            Err(error) => plan.waits.insert(0, Note { reason: "ApplyFailed", message: error.to_string() }),
        }
        for at in 0..plan.steps.len() {
            let outcome = self.take(&plan.steps[at], manifests, observed).await;
            let Step { action, note, .. } = &mut plan.steps[at];
            let Err(error) = outcome else {
                let kind =
                    if WARNINGS.contains(&note.reason) { EventType::Warning } else { EventType::Normal };
                self.publish(kind, note.reason, &note.message).await;
                return (plan, true);
            };
            note.message = format!("{}: {error}", note.message);
            if !error.is_routine(action) {
                self.publish(EventType::Warning, &format!("{}Failed", note.reason), &note.message).await;
            }
        }
        (plan, false)
    }

    async fn maintain_shared_objects(
        &self,
        manifests: &Manifests<'_>,
        pods_needed: usize,
    ) -> Result<(), OperatorError> {
        // The headless Service comes first, because a Helm release of this name has one too.
        let [s3, nodes] = manifests.services();
        self.apply(nodes).await?;
        self.apply(manifests.disruption_budget(pods_needed)).await?;
        self.apply(s3).await?;
        if self.cluster.spec.network_policy {
            return self.apply(manifests.network_policy()).await;
        }
        let (policies, name) = (self.api::<NetworkPolicy>(), self.cluster.name_any());
        if policies.get_opt(&name).await?.is_some_and(|policy| self.is_own(&policy)) {
            policies.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    fn is_own(&self, object: &impl Kind) -> bool {
        object.labels().get(CLUSTER_LABEL) == Some(&self.cluster.name_any())
    }

    /// Creates or corrects an object, and writes nothing if it is as desired.
    async fn apply<K: Kind>(&self, mut object: K) -> Result<(), OperatorError> {
        let (api, name, revision) = (self.api::<K>(), object.name_any(), hash(&json!(object)));
        // The annotation reveals fields that are no longer wanted.
        object.annotations_mut().insert(REVISION_ANNOTATION.to_owned(), revision);
        match api.get_opt(&name).await? {
            Some(found) if !self.is_own(&found) => Err(OperatorError::NameTaken(K::kind(&()).into(), name)),
            Some(found) if contains(&json!(found), &json!(object)) => Ok(()),
            _ => Ok(api
                .patch(&name, &PatchParams::apply(OPERATOR).force(), &Patch::Apply(object))
                .await
                .map(drop)?),
        }
    }

    /// Sends a request to the host that has reported the cluster's state.
    async fn ask(&self, method: &'static str, target: &str) -> Result<(), RequestError> {
        let (_, admin) = self.admins.first().expect("only a report leads to a request");
        admin.send(method, target).await.map(drop)
    }

    /// Fails if Kubernetes would never accept `pod`. Other refusals, such as that of its name or of
    /// a quota, end with its predecessor.
    async fn validate(&self, pod: &Pod) -> Result<(), kube::Error> {
        match self.api().create(&PostParams { dry_run: true, ..PostParams::default() }, pod).await {
            Err(kube::Error::Api(status))
                if status.code != 422 && !status.message.contains("PodSecurity") =>
            {
                Ok(())
            }
            outcome => outcome.map(drop),
        }
    }

    async fn take(
        &self,
        step: &Step,
        manifests: &Manifests<'_>,
        observed: &Observed,
    ) -> Result<(), OperatorError> {
        match step.check {
            Some(Check::OkToStop(id)) => {
                self.validate(&manifests.pod(id)).await?;
                self.ask("GET", &format!("/cluster/ok-to-stop?target={id}")).await?
            }
            Some(Check::OkToRemove(id)) => {
                self.ask("GET", &format!("/cluster/plan/remove-node?node={id}")).await?
            }
            None => {}
        }
        let (pods, claims) = (self.api::<Pod>(), self.api::<PersistentVolumeClaim>());
        let (name, create) = (|id: &HostId| manifests.host_name(*id), PostParams::default());
        match &step.action {
            Action::CreateCredentials => _ = self.api().create(&create, &manifests.credentials()).await?,
            Action::Record(roster) => self.record(manifests, roster).await?,
            Action::IssueToken => {
                let text = self.issue_token(name(&self.admins[0].0)).await?;
                let roster = observed.roster.as_ref().expect("only recorded hosts join");
                let token = JoinToken { text, issued_at_s: observed.now_s };
                self.record(manifests, &roster.with(|it| it.token = Some(token))).await?;
            }
            Action::CreateVolume(id) => _ = claims.create(&create, &manifests.volume(*id)).await?,
            Action::ExpandVolume(id) => {
                let size = &observed.desired.size;
                let patch = json!({
                    "metadata": { "annotations": { SIZE_ANNOTATION: size } },
                    "spec": { "resources": { "requests": { "storage": size } } },
                });
                claims.patch(&name(id), &PatchParams::default(), &Patch::Merge(patch)).await?;
            }
            Action::DeleteVolume(id, version) => _ = claims.delete(&name(id), &only(version)).await?,
            Action::CreatePod(id) => _ = pods.create(&create, &manifests.pod(*id)).await?,
            Action::DeletePod(id, version) => _ = pods.delete(&name(id), &only(version)).await?,
            Action::EvictPod(id, uid) => {
                let preconditions = Preconditions { uid: Some(uid.clone()), resource_version: None };
                let delete_options = Some(DeleteParams::default().preconditions(preconditions));
                pods.evict(&name(id), &EvictParams { delete_options, post_options: create }).await?;
            }
            Action::LeaveService(id) => {
                let patch = json!({ "metadata": { "labels": { SERVICE_LABEL: null } } });
                pods.patch(&name(id), &PatchParams::default(), &Patch::Merge(patch)).await?;
            }
            Action::RemoveHost(id) => self.ask("DELETE", &format!("/cluster/nodes/{id}")).await?,
            Action::HoldUpgrade => self.hold_upgrade().await?,
            Action::FinalizeUpgrade => self.ask("POST", "/cluster/upgrade/finalize").await?,
        }
        Ok(())
    }

    /// Writes the roster, unless it has changed since it was read.
    async fn record(&self, manifests: &Manifests<'_>, roster: &Roster) -> Result<(), kube::Error> {
        let (mut secret, parameters) = (manifests.roster(roster), PostParams::default());
        secret.metadata.resource_version.clone_from(&self.roster_version);
        match self.roster_version {
            Some(_) => self.api().replace(&secret.name_any(), &parameters, &secret).await.map(drop),
            None => self.api().create(&parameters, &secret).await.map(drop),
        }
    }

    /// The server issues tokens only to local clients, so this runs a command in `pod`.
    async fn issue_token(&self, pod: String) -> Result<stria_base::Secret, OperatorError> {
        let (mut output, mut errors) = (String::new(), String::new());
        let run = async {
            let (command, parameters) = (["stria", "cluster", "token", "--json"], AttachParams::default());
            let mut process = self.api::<Pod>().exec(&pod, command, &parameters.container("stria")).await?;
            let mut stdout = process.stdout().expect("it was requested").take(OUTPUT_BYTES_MAX);
            let mut stderr = process.stderr().expect("it was requested").take(OUTPUT_BYTES_MAX);
            // Incomplete output is noticed when it is parsed.
            let _ = tokio::join!(stdout.read_to_string(&mut output), stderr.read_to_string(&mut errors));
            Ok::<(), kube::Error>(())
        };
        timeout(EXEC_TIMEOUT, run).await??;
        let response: Value = serde_json::from_str(&output).unwrap_or_default();
        let token = response["token"].as_str().map(|token| stria_base::Secret(token.to_owned()));
        token.ok_or_else(|| OperatorError::Token(pod, errors.trim_end().replace('\n', "; ")))
    }

    /// Only a host with the new release accepts a hold. The highest ids get it first.
    async fn hold_upgrade(&self) -> Result<(), RequestError> {
        let mut outcome = Ok(());
        for (_, admin) in self.admins.iter().rev() {
            outcome = admin.send("POST", "/cluster/upgrade/hold").await.map(drop);
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Logs an event, and attaches it to the custom resource.
    async fn publish(&self, kind: EventType, reason: &str, message: &str) {
        let (namespace, cluster) = (self.cluster.namespace(), self.cluster.name_any());
        tracing::info!(namespace, cluster, reason, "{message}");
        // Kubernetes refuses notes above 1 KiB. The recorder merges events with the same action,
        // whatever their notes.
        let note = message[..message.floor_char_boundary(1000)].to_owned();
        let action = format!("{reason}-{}", &hash(&json!(note))[..8]);
        let event =
            Event { type_: kind, reason: reason.to_owned(), note: Some(note), action, secondary: None };
        if let Err(error) = self.connections.events.publish(&event, &self.cluster.object_ref(&())).await {
            tracing::warn!(namespace, cluster, %error, "failed to publish an event");
        }
    }
}

fn cannot_sign_in(why: &str) -> Note {
    Note { reason: "CannotSignIn", message: format!("the operator cannot sign in: {why}") }
}

fn value_of(secret: &Secret, key: &str) -> String {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
}

/// Returns a client of the host in `pod`, or `None` while that has no address.
fn admin_of(pod: &Pod, secret: &Secret) -> Option<AdminClient> {
    let address = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
    let has_tls = pod.spec.as_ref()?.volumes.iter().flatten().any(|volume| volume.name == "tls");
    let secret_key = stria_base::Secret(value_of(secret, "root-secret-key"));
    let credentials = Credentials { access_key: value_of(secret, "root-access-key"), secret_key };
    Some(AdminClient::new(address, has_tls, credentials))
}

/// Returns the parameters that delete only this version of an object.
fn only(version: &ObjectVersion) -> DeleteParams {
    let ObjectVersion { uid, resource_version } = version.clone();
    DeleteParams::default()
        .preconditions(Preconditions { uid: Some(uid), resource_version: Some(resource_version) })
}

/// Whether `found` has all fields of `wanted`. Kubernetes adds others.
fn contains(found: &Value, wanted: &Value) -> bool {
    match (found, wanted) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, field)| contains(&found[name], field)),
        (Value::Array(found), Value::Array(wanted)) => {
            found.len() == wanted.len()
                && found.iter().zip(wanted).all(|(found, wanted)| contains(found, wanted))
        }
        _ => found == wanted,
    }
}

#[cfg(test)]
mod tests {
    use kube::core::WatchEvent;

    use super::*;

    #[test]
    fn the_watch_accepts_a_resource_that_is_nested_too_deeply_to_parse() {
        let deep = r#"{"a":"#.repeat(200) + "1" + &"}".repeat(200);
        let metadata = format!(r#"{{"name":"deep","managedFields":[{{"fieldsV1":{deep}}}]}}"#);
        let event = format!(r#"{{"type":"ADDED","object":{{"metadata":{metadata},"spec":{deep}}}}}"#);
        let event: WatchEvent<WatchedCluster> = serde_json::from_str(&event).unwrap();
        assert!(matches!(event, WatchEvent::Added(cluster) if cluster.name_any() == "deep"));
    }
}
