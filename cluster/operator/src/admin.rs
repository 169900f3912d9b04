//! The client of a host's admin port, and the cluster's state as it reports it.
//!
//! The responses are declared here with only the fields that the operator needs. The crate
//! `stria-api` would bring the storage engine with it, and would accept only responses of its own
//! release. A test compares the fields with the OpenAPI document.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use stria_base::Credentials;
use stria_client::{
    Request, RequestError, Response, S3Client,
    agent::{direct_agent, local_agent},
};

use crate::{manifests::ADMIN_PORT, roster::HostId};

/// Longer than the server waits for a quorum before it responds with an error.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A drive in `GET /cluster/membership`, which the Raft leader has confirmed.
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub struct Member {
    /// The id of the drive, and so of its host.
    pub drive_id: HostId,
    /// The administrative state, such as `active`, `leaving` or `removed`.
    pub state: String,
    /// Whether the drive is up.
    pub is_up: bool,
    /// The number of PGs that have no quorum without the drive.
    pub dependent_pgs: usize,
}

impl Member {
    /// Whether the drive's data is being moved to the others.
    pub fn is_leaving(&self) -> bool {
        self.state == "leaving"
    }

    /// Whether the drive has been removed, which is final.
    pub fn is_removed(&self) -> bool {
        self.state == "removed"
    }
}

#[derive(Deserialize)]
struct Membership {
    drives: Vec<Member>,
}

/// The response of `GET /cluster/status`.
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub struct ClusterStatus {
    /// The number of PGs that serve no requests.
    pub pgs_unavailable: usize,
    /// The number of PGs that a disaster recovery has restarted, until it is resumed.
    pub pgs_frozen: usize,
    /// The number of PGs that rebalancing has yet to move.
    pub pgs_misplaced: usize,
    /// The number of replicas that are down, out of sync, incomplete or corrupt.
    pub replicas_missing: u64,
    /// The number of corrupt replicas.
    pub replicas_corrupt: u64,
    /// Whether rebalancing is paused.
    pub is_rebalance_paused: bool,
    /// The erasure-coded objects.
    pub erasure: ErasureStatus,
    /// The drives that have not been removed.
    pub drives: Vec<DriveStatus>,
}

/// The erasure-coded objects in [`ClusterStatus`].
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub struct ErasureStatus {
    /// The size of those that lack fragments.
    pub degraded_bytes: u64,
    /// The number of those that lack too many.
    pub unreadable_bodies: u64,
}

/// A drive in [`ClusterStatus`].
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub struct DriveStatus {
    /// The id of the drive.
    pub drive_id: HostId,
    /// `in_sync` if the drive has every acknowledged write that it should have.
    pub sync: String,
    /// Whether the drive is out of space.
    pub is_full: bool,
}

/// The response of `GET /cluster/upgrade`.
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub struct UpgradeStatus {
    /// `upgrading`, `ready`, `finalizing` or `complete`.
    pub phase: String,
    /// Whether automatic finalization is suspended.
    pub is_held: bool,
}

/// The state of a cluster that has a quorum.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// All drives, including removed ones.
    pub members: Vec<Member>,
    /// The state of the data.
    pub status: ClusterStatus,
    /// The progress of an upgrade.
    pub upgrade: UpgradeStatus,
}

impl ClusterView {
    /// Returns the host `id` if it has ever joined.
    pub fn member(&self, id: HostId) -> Option<&Member> {
        self.members.iter().find(|member| member.drive_id == id)
    }

    /// Returns the hosts that have not been removed.
    pub fn current_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_removed())
    }

    /// Returns the reason why some data may exist only on hosts that are down.
    pub fn unavailability(&self) -> Option<String> {
        let status = &self.status;
        let counts = [
            (status.pgs_unavailable as u64, "unavailable placement groups"),
            (status.erasure.unreadable_bodies, "unreadable objects"),
            (status.pgs_frozen as u64, "placement groups that wait for `stria cluster recover --resume`"),
        ];
        counts.into_iter().find(|(count, _)| *count > 0).map(|(count, what)| format!("{what}: {count}"))
    }

    /// Returns the reason why the cluster lacks some of its redundancy. Corrupt replicas do not
    /// count, because their repair may need the upgrade that they would block.
    pub fn missing_redundancy(&self) -> Option<String> {
        let status = &self.status;
        if let Some(down) = self.current_members().find(|member| !member.is_up) {
            return Some(format!("host {} is down", down.drive_id));
        }
        if let Some(behind) = status.drives.iter().find(|drive| drive.sync != "in_sync") {
            return Some(format!("host {} is catching up", behind.drive_id));
        }
        let is_degraded =
            status.replicas_missing > status.replicas_corrupt || status.erasure.degraded_bytes > 0;
        self.unavailability().or_else(|| is_degraded.then(|| "replicas or fragments are missing".to_owned()))
    }
}

/// A client of one host's admin port.
#[derive(Clone)]
pub struct AdminClient(S3Client);

impl AdminClient {
    /// Returns a client of the pod at `address`. A certificate is not checked, because it has the
    /// names by which clients know the S3 port.
    pub fn new(address: IpAddr, has_tls: bool, credentials: Credentials) -> Self {
        let (scheme, agent) =
            if has_tls { ("https", local_agent(TIMEOUT, 0)) } else { ("http", direct_agent(false)) };
        let endpoint = format!("{scheme}://{}", SocketAddr::new(address, ADMIN_PORT));
        Self(S3Client { agent, endpoint, region: "us-east-1".to_owned(), credentials, session_token: None })
    }

    /// Sends one signed request.
    ///
    /// # Errors
    /// If no response arrives, or it has no status of success.
    pub async fn send(&self, method: &'static str, target: &str) -> Result<Response, RequestError> {
        // The server accepts the signature of a command only once.
        let nonce = Timestamp::now().as_nanosecond().to_string();
        let mut request = Request::encoded(method, target).header("x-stria-nonce", nonce);
        request.service = "stria";
        request.timeout = TIMEOUT;
        let client = self.0.clone();
        let exchange = move || client.collect(&request, client.exchange(&request)?);
        let response = tokio::task::spawn_blocking(exchange).await.expect("a request does not panic")?;
        if (200..300).contains(&response.status) {
            return Ok(response);
        }
        Err(RequestError::Refused {
            endpoint: self.0.endpoint.clone(),
            status: response.status,
            code: String::new(),
            message: response.text().trim_end().replace('\n', "; "),
        })
    }

    /// Reads the state of the cluster.
    ///
    /// # Errors
    /// If the host does not respond, or has no quorum.
    pub async fn view(&self) -> Result<ClusterView, RequestError> {
        // The host catches up with the leader for this request, so the others are no older.
        let membership: Membership = self.send("GET", "/cluster/membership").await?.parse()?;
        Ok(ClusterView {
            members: membership.drives,
            status: self.send("GET", "/cluster/status").await?.parse()?,
            upgrade: self.send("GET", "/cluster/upgrade").await?.parse()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_server_has_every_field_that_the_operator_reads() {
        let api: Value = serde_json::from_str(include_str!("../../../docs/reference/openapi.json")).unwrap();
        for (name, ours) in [
            ("Member", json!(Member::default())),
            ("ClusterStatus", json!(ClusterStatus::default())),
            ("ErasureStatus", json!(ErasureStatus::default())),
            ("DriveStatus", json!(DriveStatus::default())),
            ("UpgradeStatus", json!(UpgradeStatus::default())),
        ] {
            let theirs = &api["components"]["schemas"][name]["properties"];
            for field in ours.as_object().unwrap().keys() {
                assert!(theirs.get(field).is_some(), "{name} lacks {field}");
            }
        }
    }
}
