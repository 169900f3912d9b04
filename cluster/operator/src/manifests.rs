//! The Kubernetes objects of a cluster, as functions of its custom resource.
//!
//! The volume claims and the Secrets have no owner, so they outlive the resource. All else is
//! deleted with it.

use std::collections::BTreeMap;

use k8s_openapi::api::{
    core::v1::{PersistentVolumeClaim, Pod, Secret, Service},
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
};
use kube::{Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use stria_client::sha256_hex;

use crate::{
    resource::{AntiAffinity, ClusterSpec, StriaCluster},
    roster::{HostId, HostStage, Roster},
};

/// The label with the name of the cluster.
pub const CLUSTER_LABEL: &str = "stria.dev/cluster";
/// The label with the id of the host.
pub const HOST_LABEL: &str = "stria.dev/host";
/// The label by which the Service of the S3 port selects pods.
pub const SERVICE_LABEL: &str = "stria.dev/in-service";
/// The annotation with a hash of the manifest from which an object was made.
pub const REVISION_ANNOTATION: &str = "stria.dev/revision";
/// The annotation of a claim with the size as the custom resource spells it.
pub const SIZE_ANNOTATION: &str = "stria.dev/size";
/// The annotation of a claim with the storage class as the custom resource spells it.
pub const CLASS_ANNOTATION: &str = "stria.dev/storage-class";
/// The annotation of a pod that holds its configuration file. Unlike a ConfigMap, it changes for
/// one host at a time.
const SETUP_ANNOTATION: &str = "stria.dev/setup";
/// The key of the roster in its Secret.
pub const ROSTER_KEY: &str = "roster.json";

const S3_PORT: u16 = 9000;
/// The port of the admin API.
pub const ADMIN_PORT: u16 = 8080;
const PEER_PORT: u16 = 7000;

/// The options that the operator sets, or that would contradict those.
const RESERVED_OPTIONS: &str = "admin-listen bootstrap cluster-secret cluster-secret-file cluster-token config data \
    device drive listen metrics-token node-id node-listen root-access-key root-secret-key seeds tls-cert tls-key witness";

/// A mistake in the custom resource that its schema cannot express.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    /// An option or a variable belongs to the operator.
    #[error("The operator controls the option {0}; remove it from spec.options and spec.env")]
    Reserved(&'static str),
    /// An option has a map or null as its value.
    #[error("spec.options.{0} must be a text, a number, a boolean or a list of those")]
    OptionValue(String),
    /// A declaration contains a secret.
    #[error(
        "spec.setup has a field `{0}`, which all who may see pods could read; use `{0}_file` and spec.setupSecret"
    )]
    InlineSecret(&'static str),
    /// The declarations contain null.
    #[error("spec.setup is no valid configuration: {0}")]
    Setup(#[from] toml::ser::Error),
}

/// Builds the objects of one cluster.
pub struct Manifests<'a> {
    cluster: &'a StriaCluster,
    name: String,
    /// The configuration file, with the options and the declarations. The server refuses an unknown
    /// key in it, whereas it would only warn of an unknown variable.
    configuration: String,
}

impl<'a> Manifests<'a> {
    /// Checks the custom resource.
    ///
    /// # Errors
    /// If it has a mistake.
    pub fn new(cluster: &'a StriaCluster) -> Result<Self, SpecError> {
        let spec = &cluster.spec;
        let of_env = spec.env.iter().flatten().map(|variable| variable.name.clone());
        let given = Vec::from_iter(spec.options.keys().map(|name| variable_of(name)).chain(of_env));
        if let Some(name) = RESERVED_OPTIONS.split(' ').find(|name| given.contains(&variable_of(name))) {
            return Err(SpecError::Reserved(name));
        }
        if let Some((name, _)) = spec.options.iter().find(|(_, value)| !is_option_value(value)) {
            return Err(SpecError::OptionValue(name.clone()));
        }
        let tables = || spec.setup.values().filter_map(Value::as_array).flatten();
        let is_inline = |field: &&str| tables().any(|table| table.get(field).is_some());
        if let Some(field) = ["secret", "authorization"].into_iter().find(is_inline) {
            return Err(SpecError::InlineSecret(field));
        }
        let configuration = toml::to_string(&spec.options)? + &toml::to_string(&spec.setup)?;
        Ok(Self { cluster, name: cluster.name_any(), configuration })
    }

    /// Returns the name of a host's pod, which is also that of its claim.
    pub fn host_name(&self, id: HostId) -> String {
        format!("{}-{id}", self.name)
    }

    fn nodes_name(&self) -> String {
        format!("{}-nodes", self.name)
    }

    fn selector(&self) -> Value {
        json!({ CLUSTER_LABEL: self.name })
    }

    fn kept_metadata(&self, name: &str) -> Value {
        let labels = json!({
            CLUSTER_LABEL: self.name,
            "app.kubernetes.io/name": "stria",
            "app.kubernetes.io/instance": self.name,
            "app.kubernetes.io/managed-by": "stria-operator",
        });
        json!({ "name": name, "labels": labels })
    }

    fn owned_metadata(&self, name: &str) -> Value {
        let mut metadata = self.kept_metadata(name);
        metadata["ownerReferences"] = json!([self.cluster.controller_owner_ref(&())]);
        metadata
    }

    /// Returns a Secret with a new cluster secret and new credentials.
    pub fn credentials(&self) -> Secret {
        let random = |bytes: usize| {
            let mut random = vec![0; bytes];
            getrandom::fill(&mut random).expect("the kernel has a random source");
            const_hex::encode(random)
        };
        typed(json!({
            "metadata": self.kept_metadata(&self.name),
            "stringData": {
                "cluster-secret": random(32),
                "root-access-key": random(10).to_uppercase(),
                "root-secret-key": random(20),
                "metrics-token": random(16),
            },
        }))
    }

    /// Returns the Secret with `roster`, and with either the seeds or the join token of each host.
    pub fn roster(&self, roster: &Roster) -> Secret {
        let namespace = self.cluster.namespace().unwrap_or_default();
        let seeds = format!("dns:{}:{}.{namespace}.svc", roster.hosts_needed_to_form(), self.nodes_name());
        let mut data = BTreeMap::from([(ROSTER_KEY.to_owned(), json!(roster).to_string())]);
        for (id, stage) in &roster.hosts {
            match roster.token.as_ref().filter(|_| *stage == HostStage::Joining) {
                Some(token) => data.insert(format!("token-{id}"), token.text.0.clone()),
                None => data.insert(format!("seeds-{id}"), seeds.clone()),
            };
        }
        typed(json!({ "metadata": self.kept_metadata(&roster_name(self.cluster)), "stringData": data }))
    }

    /// Returns a host's volume claim.
    pub fn volume(&self, id: HostId) -> PersistentVolumeClaim {
        let storage = &self.cluster.spec.storage;
        let mut metadata = self.kept_metadata(&self.host_name(id));
        metadata["labels"][HOST_LABEL] = json!(id.to_string());
        metadata["annotations"] = json!({ SIZE_ANNOTATION: storage.size, CLASS_ANNOTATION: storage.storage_class_name.clone().unwrap_or_default() });
        typed(json!({
            "metadata": metadata,
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": storage.storage_class_name,
                "resources": { "requests": { "storage": storage.size } },
            },
        }))
    }

    /// Returns the hash of the pods' manifest, which is the same for all hosts.
    pub fn revision(&self) -> String {
        let pod = self.unowned_pod(0);
        hash(&json!(pod))
    }

    /// Returns a host's pod.
    pub fn pod(&self, id: HostId) -> Pod {
        let mut pod = self.unowned_pod(id);
        pod.annotations_mut().insert(REVISION_ANNOTATION.to_owned(), self.revision());
        pod.owner_references_mut().extend(self.cluster.controller_owner_ref(&()));
        pod
    }

    fn unowned_pod(&self, id: HostId) -> Pod {
        let (spec, name) = (&self.cluster.spec, self.host_name(id));
        let mut metadata = self.kept_metadata(&name);
        metadata["labels"][HOST_LABEL] = json!(id.to_string());
        metadata["labels"][SERVICE_LABEL] = json!("true");
        for (label, value) in &spec.pod_labels {
            if metadata["labels"].get(label).is_none() {
                metadata["labels"][label] = json!(value);
            }
        }
        metadata["annotations"] = json!(spec.pod_annotations);
        let mut volumes = vec![json!({ "name": "data", "persistentVolumeClaim": { "claimName": name } })];
        if !self.configuration.is_empty() {
            metadata["annotations"][SETUP_ANNOTATION] = json!(self.configuration);
            let field = json!({ "fieldPath": format!("metadata.annotations['{SETUP_ANNOTATION}']") });
            let files =
                json!({ "defaultMode": 0o440, "items": [{ "path": "stria.toml", "fieldRef": field }] });
            volumes.push(json!({ "name": "setup", "downwardAPI": files }));
        }
        for (volume, secret) in [("tls", &spec.tls_secret), ("secrets", &spec.setup_secret)] {
            let files = secret.iter().map(|name| json!({ "secretName": name, "defaultMode": 0o440 }));
            volumes.extend(files.map(|files| json!({ "name": volume, "secret": files })));
        }
        let default_security = json!({
            "runAsNonRoot": true,
            "runAsUser": 9000,
            "runAsGroup": 9000,
            "fsGroup": 9000,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": { "type": "RuntimeDefault" },
        });
        typed(json!({
            "metadata": metadata,
            "spec": {
                "hostname": name,
                "subdomain": self.nodes_name(),
                "serviceAccountName": spec.service_account_name,
                "automountServiceAccountToken": spec.service_account_name.is_some(),
                "enableServiceLinks": false,
                // This covers --shutdown-timeout and the final checkpoint.
                "terminationGracePeriodSeconds": 90,
                "securityContext": spec.pod_security_context.as_ref().map_or(default_security, |it| json!(it)),
                "imagePullSecrets": spec.image_pull_secrets,
                "priorityClassName": spec.priority_class_name,
                "nodeSelector": spec.node_selector,
                "tolerations": spec.tolerations,
                "affinity": { "nodeAffinity": spec.node_affinity, "podAntiAffinity": self.anti_affinity() },
                "containers": [self.container(id, &volumes)],
                "volumes": volumes,
            },
        }))
    }

    fn anti_affinity(&self) -> Value {
        let selector = json!({ "matchLabels": self.selector() });
        let term = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": selector });
        match self.cluster.spec.anti_affinity {
            AntiAffinity::Required => json!({ "requiredDuringSchedulingIgnoredDuringExecution": [term] }),
            AntiAffinity::Preferred => json!({
                "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 100, "podAffinityTerm": term }],
            }),
        }
    }

    fn container(&self, id: HostId, volumes: &[Value]) -> Value {
        let spec = &self.cluster.spec;
        let mount =
            |name: &str| json!({ "name": name, "mountPath": format!("/{name}"), "readOnly": name != "data" });
        let scheme = if spec.tls_secret.is_some() { "HTTPS" } else { "HTTP" };
        json!({
            "name": "stria",
            "image": spec.image,
            "imagePullPolicy": spec.image_pull_policy,
            "env": self.variables(id),
            "ports": [
                { "name": "s3", "containerPort": S3_PORT },
                { "name": "admin", "containerPort": ADMIN_PORT },
                { "name": "node", "containerPort": PEER_PORT },
            ],
            // There is no liveness probe: a restart does not help a host that waits for others.
            "readinessProbe": {
                "httpGet": { "path": "/-/health", "port": "s3", "scheme": scheme },
                "periodSeconds": 2,
                "timeoutSeconds": 2,
                "failureThreshold": 2,
            },
            // The operator learns from the server's last lines why it has exited.
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "resources": spec.resources,
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
            },
            "volumeMounts": Vec::from_iter(volumes.iter().filter_map(|volume| volume["name"].as_str()).map(mount)),
        })
    }

    /// The container has no arguments, so that commands run with `kubectl exec` have its options.
    fn variables(&self, id: HostId) -> Vec<Value> {
        let spec: &ClusterSpec = &self.cluster.spec;
        let plain = |option, value: &str| json!({ "name": variable_of(option), "value": value });
        let from_secret = |option, name: String, key: String, is_optional: bool| {
            let source = json!({ "name": name, "key": key, "optional": is_optional });
            json!({ "name": variable_of(option), "valueFrom": { "secretKeyRef": source } })
        };
        let mut variables = vec![
            // A subdirectory keeps its mode 0700 whatever the kubelet does to the volume's root.
            plain("data", "/data/stria"),
            plain("node-id", &id.to_string()),
            // With neither of these, the server refuses to start.
            from_secret("seeds", roster_name(self.cluster), format!("seeds-{id}"), true),
            from_secret("cluster-token", roster_name(self.cluster), format!("token-{id}"), true),
        ];
        for option in ["cluster-secret", "root-access-key", "root-secret-key", "metrics-token"] {
            variables.push(from_secret(option, credentials_name(self.cluster), option.to_owned(), false));
        }
        if !self.configuration.is_empty() {
            variables.push(plain("config", "/setup/stria.toml"));
        }
        if spec.tls_secret.is_some() {
            variables.extend([plain("tls-cert", "/tls/tls.crt"), plain("tls-key", "/tls/tls.key")]);
        }
        variables.extend(spec.env.iter().flatten().map(|variable| json!(variable)));
        variables
    }

    /// Returns the Service of the S3 port, and the one through which the hosts find each other.
    pub fn services(&self) -> [Service; 2] {
        let service = &self.cluster.spec.service;
        let port = |name: &str, port: u16| json!({ "name": name, "port": port, "targetPort": name });
        let mut metadata = self.owned_metadata(&self.name);
        metadata["annotations"] = json!(service.annotations);
        let selector = json!({ CLUSTER_LABEL: self.name, SERVICE_LABEL: "true" });
        let s3 = json!({
            "metadata": metadata,
            "spec": { "type": service.kind, "selector": selector, "ports": [port("s3", S3_PORT)] },
        });
        let nodes = json!({
            "metadata": self.owned_metadata(&self.nodes_name()),
            "spec": {
                "clusterIP": "None",
                "publishNotReadyAddresses": true,
                "selector": self.selector(),
                "ports": [port("admin", ADMIN_PORT), port("node", PEER_PORT)],
            },
        });
        [s3, nodes].map(typed)
    }

    /// Returns the budget that leaves `pods_needed` pods ready.
    pub fn disruption_budget(&self, pods_needed: usize) -> PodDisruptionBudget {
        typed(json!({
            "metadata": self.owned_metadata(&self.name),
            "spec": { "minAvailable": pods_needed, "selector": { "matchLabels": self.selector() } },
        }))
    }

    /// Returns the policy that protects the peer port.
    pub fn network_policy(&self) -> NetworkPolicy {
        let pods = json!({ "matchLabels": self.selector() });
        typed(json!({
            "metadata": self.owned_metadata(&self.name),
            "spec": {
                "podSelector": pods,
                "policyTypes": ["Ingress"],
                "ingress": [
                    { "ports": [{ "port": S3_PORT }, { "port": ADMIN_PORT }] },
                    { "ports": [{ "port": PEER_PORT }], "from": [{ "podSelector": pods }] },
                ],
            },
        }))
    }
}

/// Returns the name of the Secret with the cluster secret and the root credentials.
pub fn credentials_name(cluster: &StriaCluster) -> String {
    cluster.spec.existing_secret.clone().unwrap_or_else(|| cluster.name_any())
}

/// Returns the name of the Secret with the roster. No cluster has a dot in its name.
pub fn roster_name(cluster: &StriaCluster) -> String {
    format!("{}.hosts", cluster.name_any())
}

/// Returns a short hash of a manifest.
pub fn hash(manifest: &Value) -> String {
    sha256_hex(manifest.to_string().as_bytes())[..16].to_owned()
}

fn typed<K: DeserializeOwned>(manifest: Value) -> K {
    serde_json::from_value(manifest).expect("a manifest has the fields of its kind")
}

fn variable_of(option: &str) -> String {
    format!("STRIA_{}", option.to_uppercase().replace(['-', '.'], "_"))
}

fn is_option_value(value: &Value) -> bool {
    let is_scalar = |value: &Value| matches!(value, Value::String(_) | Value::Bool(_) | Value::Number(_));
    value.as_array().map_or(is_scalar(value), |values| values.iter().all(is_scalar))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::tests::example;

    fn changed(field: &str, value: Value) -> StriaCluster {
        let mut cluster = json!(example());
        cluster["spec"][field] = value;
        typed(cluster)
    }

    #[test]
    fn only_changes_of_the_pods_restart_them() {
        let revision = |cluster: &StriaCluster| Manifests::new(cluster).unwrap().revision();
        let mut recreated = changed("hosts", json!(5));
        recreated.metadata.uid = Some("another".to_owned());
        assert_eq!(revision(&recreated), revision(&example()));
        for (field, value) in [
            ("image", json!("other")),
            ("options", json!({ "domain": ["a", "b"] })),
            ("setup", json!({ "bucket": [{ "name": "other" }] })),
            ("tlsSecret", json!("tls")),
            ("podAnnotations", json!({ "restarted": "today" })),
        ] {
            assert_ne!(revision(&changed(field, value)), revision(&example()), "{field}");
        }
    }

    #[test]
    fn mistakes_in_the_resource_are_refused() {
        for (field, value, expected) in [
            ("options", json!({ "node_id": 1 }), "controls the option node-id"),
            ("env", json!([{ "name": "STRIA_DATA", "value": "/tmp" }]), "controls the option data"),
            ("options", json!({ "cores": { "a": 1 } }), "spec.options.cores must be"),
            ("setup", json!({ "user": [{ "name": "a", "secret": "b" }] }), "use `secret_file`"),
        ] {
            let error = Manifests::new(&changed(field, value)).err().expect("it is refused").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn volumes_and_secrets_outlive_the_resource() {
        let cluster = example();
        let manifests = Manifests::new(&cluster).unwrap();
        assert!(manifests.volume(1).owner_references().is_empty());
        assert!(manifests.credentials().owner_references().is_empty());
        assert!(manifests.roster(&Roster::initial()).owner_references().is_empty());
        assert_eq!(manifests.pod(1).owner_references().len(), 1);
    }

    #[test]
    fn empty_hosts_can_form_a_cluster_only_once() {
        let cluster = example();
        let seeds = |roster| {
            Manifests::new(&cluster).unwrap().roster(&roster).string_data.unwrap()["seeds-1"].clone()
        };
        assert_eq!(seeds(Roster::initial()), "dns:3:stria-nodes.storage.svc");
        assert_eq!(seeds(Roster::of_volumes(1..=3)), "dns:4:stria-nodes.storage.svc");
    }
}
