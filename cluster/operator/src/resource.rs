//! The custom resource. The comments on its fields are what `kubectl explain` shows.

#![expect(clippy::duplicated_attributes, reason = "several columns have the same type")]

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{
        EnvVar, LocalObjectReference, NodeAffinity, PodSecurityContext, ResourceRequirements, Toleration,
    },
    apimachinery::pkg::apis::meta::v1::Condition,
};
use kube::CustomResource;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The desired state of a cluster.
#[derive(Clone, Debug, CustomResource, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "stria.dev",
    version = "v1alpha1",
    kind = "StriaCluster",
    shortname = "stria",
    doc = "A cluster of the object store Stria.",
    namespaced,
    status = "ClusterReport",
    scale(spec_replicas_path = ".spec.hosts", status_replicas_path = ".status.hosts"),
    printcolumn(name = "Hosts", type_ = "integer", json_path = ".status.hosts"),
    printcolumn(name = "Up", type_ = "integer", json_path = ".status.hostsUp"),
    printcolumn(name = "Updated", type_ = "integer", json_path = ".status.hostsUpdated"),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].status"
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].reason"
    ),
    printcolumn(name = "Image", type_ = "string", json_path = ".spec.image", priority = "1"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSpec {
    /// The image of the server. A change upgrades one host at a time.
    #[schemars(length(min = 1))]
    pub image: String,
    /// When the image is pulled.
    #[schemars(extend("enum" = ["Always", "IfNotPresent", "Never"], "default" = "IfNotPresent"))]
    pub image_pull_policy: Option<String>,
    /// Secrets with the credentials of the image's registry.
    pub image_pull_secrets: Option<Vec<LocalObjectReference>>,
    /// The number of hosts. Each has one pod and one volume.
    #[serde(default = "default_hosts")]
    #[schemars(range(min = 3, max = 250))]
    pub hosts: u16,
    /// The ids of hosts to replace with new ones. Ids that no longer exist have no effect.
    #[serde(default)]
    pub replace: Vec<u16>,
    /// The volume of each host.
    pub storage: StorageSpec,
    /// The resources of each host. The memory limit must leave room above the option `memory`.
    pub resources: Option<ResourceRequirements>,
    /// Options of `stria serve`, without the dashes in front. A list repeats an option.
    #[serde(default)]
    #[schemars(schema_with = "any_object")]
    pub options: Map<String, Value>,
    /// Further variables of the container, such as secret options from `valueFrom`.
    pub env: Option<Vec<EnvVar>>,
    /// Buckets, users, keys, policies and remotes, as in the configuration file.
    #[serde(default)]
    #[schemars(schema_with = "any_object")]
    pub setup: Map<String, Value>,
    /// A Secret whose keys appear as files in /secrets.
    pub setup_secret: Option<String>,
    /// A Secret of type kubernetes.io/tls. With it, the S3 port serves only HTTPS.
    pub tls_secret: Option<String>,
    /// A Secret with the keys cluster-secret, root-access-key, root-secret-key and metrics-token.
    /// By default the operator generates one with the name of the cluster.
    pub existing_secret: Option<String>,
    /// When an upgrade is finalized, which ends the possibility of a rollback: AfterOneDay, Hold
    /// (not until this is changed to Immediately), or Immediately (once all hosts are upgraded).
    #[serde(default)]
    pub finalize_upgrade: Finalization,
    /// Whether the operator only reports, and changes nothing. It then replaces no pod either.
    #[serde(default)]
    pub paused: bool,
    /// The Service of the S3 port.
    #[serde(default)]
    pub service: ServiceSpec,
    /// Whether a NetworkPolicy admits only the cluster's own pods to the peer port.
    #[serde(default = "default_network_policy")]
    pub network_policy: bool,
    /// Required puts every host on its own machine. Preferred lets hosts share one, for tests.
    #[serde(default)]
    pub anti_affinity: AntiAffinity,
    /// The labels of the machines on which hosts may run.
    pub node_selector: Option<BTreeMap<String, String>>,
    /// The node affinity of the pods.
    pub node_affinity: Option<NodeAffinity>,
    /// The tolerations of the pods.
    pub tolerations: Option<Vec<Toleration>>,
    /// The priority class of the pods.
    pub priority_class_name: Option<String>,
    /// A service account whose token the pods get. By default they get none.
    pub service_account_name: Option<String>,
    /// Replaces the security context of the pods, which by default run as user and group 9000 with
    /// the runtime's seccomp profile.
    pub pod_security_context: Option<PodSecurityContext>,
    /// Further labels of the pods.
    #[serde(default)]
    pub pod_labels: BTreeMap<String, String>,
    /// Annotations of the pods. A change restarts one host at a time.
    #[serde(default)]
    pub pod_annotations: BTreeMap<String, String>,
}

/// The volume of each host.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StorageSpec {
    /// The size, such as 100Gi. A volume gets another size if its storage class allows the
    /// expansion, or when its host is replaced.
    #[schemars(length(max = 32), extend("x-kubernetes-validations" = [
        { "rule": "isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))", "message": "must be a size such as 100Gi" },
    ]))]
    pub size: String,
    /// The storage class of new volumes. To move a host to another class, list it in `replace`.
    pub storage_class_name: Option<String>,
}

/// The Service of the S3 port.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ServiceSpec {
    /// The type of the Service.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    #[schemars(extend("enum" = ["ClusterIP", "NodePort", "LoadBalancer"], "default" = "ClusterIP"))]
    pub kind: Option<String>,
    /// The annotations of the Service.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
}

/// The time at which an upgrade is finalized.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Finalization {
    /// The cluster does it by itself, 24 hours after the last host was upgraded.
    #[default]
    AfterOneDay,
    /// The upgrade is put on hold.
    Hold,
    /// The operator does it as soon as all hosts are upgraded.
    Immediately,
}

/// Whether hosts may share a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AntiAffinity {
    /// They never do.
    #[default]
    Required,
    /// They do if there are too few machines.
    Preferred,
}

/// The state of the cluster, as the operator has last seen it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterReport {
    /// The generation of the resource to which this status refers.
    pub observed_generation: i64,
    /// The number of hosts, including those that are joining or leaving.
    pub hosts: u16,
    /// The number of hosts that the cluster reports as up.
    pub hosts_up: u16,
    /// The number of hosts whose pods match the resource.
    pub hosts_updated: u16,
    /// Ready, Available, Degraded, Progressing and UpgradeFinalized.
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
}

fn default_hosts() -> u16 {
    3
}

fn default_network_policy() -> bool {
    true
}

fn any_object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}

#[cfg(test)]
pub(crate) mod tests {
    use kube::CustomResourceExt;
    use serde_json::json;

    use super::*;

    /// Returns the cluster of `deploy/example.yaml`.
    pub fn example() -> StriaCluster {
        let mut cluster: StriaCluster =
            serde_saphyr::from_str(include_str!("../deploy/example.yaml")).expect("it is valid");
        cluster.metadata.namespace = Some("storage".to_owned());
        cluster.metadata.uid = Some("uid".to_owned());
        cluster
    }

    /// Removes the descriptions inside the types of Kubernetes, which would fill most of the file.
    fn remove_nested_descriptions(schema: &mut Value) {
        for nested in schema.as_object_mut().into_iter().flat_map(Map::values_mut) {
            if nested["description"].is_string() {
                nested.as_object_mut().unwrap().remove("description");
            }
            remove_nested_descriptions(nested);
        }
    }

    /// `UPDATE_EXPECT=1` writes the file.
    #[test]
    fn the_published_definition_is_current() {
        let mut definition = serde_json::to_value(StriaCluster::crd()).unwrap();
        let root = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        root["x-kubernetes-validations"] = json!([{
            "rule": "self.metadata.name.matches('^[a-z]([-a-z0-9]{0,48}[a-z0-9])?$')",
            "message": "the name must start with a letter, and have at most 50 letters, digits and hyphens",
        }]);
        for part in ["spec", "status"] {
            for (name, field) in root["properties"][part]["properties"].as_object_mut().unwrap() {
                if !["storage", "service"].contains(&name.as_str()) {
                    remove_nested_descriptions(field);
                }
            }
        }
        let text = serde_saphyr::to_string(&definition).unwrap();
        let published = expect_test::expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/crd.yaml")];
        published.assert_eq(&format!("# Generated from src/resource.rs; do not edit.\n{text}"));
    }
}
