//! The operator's durable record of a cluster's hosts.
//!
//! It is stored in the Secret `NAME.hosts`, which outlives the custom resource as the volumes do.
//! The same Secret holds the options by which each host finds its cluster. The kubelet reads those
//! at every start of a container, so they change without a restart, and together with the record.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A host's `--node-id`, which is also the id of its only drive.
pub type HostId = u16;

/// Hosts 1 to this number form a new cluster. All others join it with a token.
pub const INITIAL_HOSTS: HostId = 3;

/// The stage of a host's life. A host that has left is no longer recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostStage {
    /// The cluster has not been seen to list the host.
    Joining,
    /// The host belongs to the cluster, so its volume is never created again.
    Member,
    /// The operator has decided to remove the host. That decision is final.
    Leaving,
}

/// A join token, which all joining hosts share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The token.
    #[serde(with = "secret_text")]
    pub text: stria_base::Secret,
    /// The time of its creation, in seconds since the Unix epoch.
    pub issued_at_s: i64,
}

/// The hosts of a cluster, and the changes that the operator has decided on. The names of the
/// fields are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Whether the cluster may hold data. Empty hosts can then no longer form a new one.
    pub is_formed: bool,
    /// The highest id that a host has ever had.
    pub last_id: HostId,
    /// The current hosts.
    pub hosts: BTreeMap<HostId, HostStage>,
    /// The hosts that the cluster has rejected, because their volumes no longer have their data.
    pub emptied: BTreeSet<HostId>,
    /// The uid of the only pod that may be stopped while it serves.
    pub restarting_pod: Option<String>,
    /// The token of the joining hosts.
    pub token: Option<JoinToken>,
}

impl Roster {
    /// Returns the roster of a cluster that has yet to form.
    pub fn initial() -> Self {
        let hosts = (1..=INITIAL_HOSTS).map(|id| (id, HostStage::Joining)).collect();
        Self { last_id: INITIAL_HOSTS, hosts, ..Self::default() }
    }

    /// Returns the roster of a cluster of which only the volumes of these hosts remain.
    pub fn of_volumes(ids: impl Iterator<Item = HostId>) -> Self {
        let hosts = BTreeMap::from_iter(ids.map(|id| (id, HostStage::Member)));
        let last_id = hosts.keys().copied().fold(INITIAL_HOSTS, HostId::max);
        Self { is_formed: true, last_id, hosts, ..Self::default() }
    }

    /// Returns the hosts in `stage`, in ascending order.
    pub fn in_stage(&self, stage: HostStage) -> impl DoubleEndedIterator<Item = HostId> {
        self.hosts.iter().filter(move |(_, it)| **it == stage).map(|(id, _)| *id)
    }

    /// Returns the N of `--seeds dns:N:NAME`: empty hosts form a cluster if they include hosts 1 to
    /// N. Once there is a cluster, host N does not exist.
    pub fn hosts_needed_to_form(&self) -> HostId {
        if self.is_formed { self.last_id.saturating_add(1) } else { INITIAL_HOSTS }
    }

    /// Returns a copy that `change` has modified.
    pub fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self.clone();
        change(&mut changed);
        changed.emptied.retain(|id| changed.hosts.contains_key(id));
        if changed.in_stage(HostStage::Joining).next().is_none() {
            changed.token = None;
        }
        changed
    }
}

mod secret_text {
    use serde::{Deserialize, Deserializer, Serializer};
    use stria_base::Secret;

    pub fn serialize<S: Serializer>(secret: &Secret, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&secret.0)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Secret, D::Error> {
        String::deserialize(from).map(Secret)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_roster_keeps_its_stored_names() {
        let json = r#"{"is_formed":true,"last_id":4,"hosts":{"1":"Member","2":"Leaving","4":"Joining"},"emptied":[2],"restarting_pod":"u","token":{"text":"t","issued_at_s":5}}"#;
        let roster: Roster = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&roster).unwrap(), json);
    }
}
