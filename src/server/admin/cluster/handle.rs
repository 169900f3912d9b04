//! The handle through which the admin API reads the cluster's state and executes admin commands.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    ops::Deref,
    sync::{Arc, OnceLock},
};

use stria_api::cluster::JoinTokenResponse;
use stria_base::{PgId, Secret};
use stria_gateway::context::shards::Shards;
use stria_member::MemberHandle;
use stria_meta::{Command, Consensus, ControlError, MetaError};
use stria_peer::{
    drive_key::DriveKey,
    token::{self, JoinToken},
};
use stria_pg::PgStatus;
use stria_placement::{ClusterMap, Drive, DriveId, DriveName, DriveState, HostId, MapChange, MapError};
use stria_supervisor::reachable_peers;
use tokio::sync::watch;

use super::plan::drives_of_server;
use crate::admin::history::History;

/// Gives any thread access to this drive's Raft instance and control connections. Cheap to clone.
#[derive(Clone)]
pub struct ClusterHandle {
    /// The drive's part of the control plane, to which this handle dereferences.
    pub member: MemberHandle,
    /// The cluster secret, whose authority join tokens name.
    pub secret: Secret,
    /// This drive's key, which signs join tokens.
    pub key: DriveKey,
    /// This drive's shards. The control thread sets them once they are running.
    pub shards: Arc<OnceLock<Shards>>,
    /// The load history of this drive's host. The control thread sets it together with the shards.
    pub history: Arc<OnceLock<History>>,
    /// The progress of the cluster's recovery, as this drive's host has measured it.
    pub recovery: watch::Sender<super::progress::RecoveryMeter>,
    /// The hardware beneath the drives of this drive's host.
    pub hardware: super::HostHardware,
    /// The operator's hold on an upgrade.
    pub upgrade_hold: super::UpgradeHold,
    /// The host's `--rebalance-rate`, which applies to each drive unless the cluster has a rate.
    pub rebalance_bytes_per_s: Option<u64>,
    /// The hash of the root credentials that this drive's heartbeats carry.
    pub root_credentials_hash: u64,
}

/// The reason why an admin command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminCommandError {
    #[error("drive {drive} does not exist\nhint: `stria cluster status` lists the drives")]
    NoSuchDrive { drive: DriveId },
    #[error(transparent)]
    Control(#[from] ControlError),
}

impl Deref for ClusterHandle {
    type Target = MemberHandle;

    fn deref(&self) -> &MemberHandle {
        &self.member
    }
}

impl ClusterHandle {
    /// Whether this drive cannot serve clients because it cannot renew its metadata lease:
    /// it cannot reach a quorum, or it has been marked down.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        !self.lease.is_worth_waiting_for()
    }

    /// Returns the reachable drives whose root credentials differ from this drive's.
    #[must_use]
    pub fn drives_with_other_credentials(&self) -> Vec<DriveId> {
        let differs = |hash: u64| hash != self.root_credentials_hash;
        self.connections.with_table(|table| {
            reachable_peers(&table.peers, stria_peer::clock::mono_now())
                .filter(|(_, peer)| peer.heartbeat.root_credentials_hash.is_some_and(differs))
                .map(|(id, _)| id)
                .collect()
        })
    }

    /// Returns the status of this drive's replica of `pg`, or `None` if the shards are not running
    /// or do not respond.
    pub async fn local_replica_status(&self, pg: PgId) -> Option<PgStatus> {
        self.shards.get()?.pg_status(pg).await
    }

    /// Creates a join token that is valid for an hour from `issued_at_s` (seconds since the Unix
    /// epoch).
    pub(super) fn create_token(&self, issued_at_s: u64) -> JoinTokenResponse {
        let (map, valid_until_s) = (self.state().cluster.clone(), issued_at_s + token::LIFETIME_S);
        let (addresses, members): (Vec<_>, Vec<_>) = self.token_hosts(&map).into_iter().unzip();
        let token = JoinToken::new(&self.secret, &self.key, valid_until_s, addresses.clone(), &members);
        let token = token.to_text().to_string();
        let is_free = |id: &u16| map.drives.keys().all(|drive| !drive.belongs_to(HostId(*id)));
        let free_id = (1..=u16::MAX).find(is_free).unwrap_or(u16::MAX);
        let drives = map.storage_drives().filter(|(id, _)| self.connections.is_local(*id)).count();
        let storage = match drives {
            0 | 1 => "--data /srv/stria".to_owned(),
            _ => Vec::from_iter((1..=drives).map(|nth| format!("--drive /mnt/d{nth}"))).join(" "),
        };
        let port = map
            .drives
            .get(&self.drive)
            .and_then(|drive| drive.address.rsplit_once(':'))
            .map_or("7000", |(_, port)| port);
        let command = format!(
            "CLUSTER_TOKEN={token} stria serve {storage} --node-id {free_id} --node-listen :{port} --listen :9000"
        );
        JoinTokenResponse { token, valid_until_s, addresses, command }
    }

    /// Returns the addresses of some hosts that are up, each with the key of one of its drives.
    fn token_hosts(&self, map: &ClusterMap) -> Vec<(String, String)> {
        let guess = self.connections.guess_own_address();
        let is_confirmed = self.connections.with_table(|table| table.hosts.external_address.is_some());
        let stays =
            |drive: &Drive| drive.is_up && !matches!(drive.state, DriveState::Leaving | DriveState::Removed);
        let mut up = BTreeMap::new();
        for (id, drive) in map.drives.iter().filter(|(_, drive)| stays(drive)) {
            let guess = guess.as_deref().filter(|_| self.connections.is_local(*id));
            for address in token_addresses(&drive.address, guess, is_confirmed) {
                up.insert(address.to_owned(), drive.keys.public.clone());
            }
        }
        up.into_iter().take(token::DRIVES_MAX).collect()
    }

    /// Commits an operator's change together with the request's signature, which prevents a replay.
    /// Returns a description of what happens next.
    pub(super) async fn execute(
        &self,
        signature: String,
        change: MapChange,
    ) -> Result<String, AdminCommandError> {
        let description = self.describe(&change);
        let map = self.state().cluster.clone();
        let members =
            || map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed).map(|(id, _)| *id);
        let error = match change {
            MapChange::SetState(drive, _) if !members().any(|id| id == drive) => {
                AdminCommandError::NoSuchDrive { drive }
            }
            change => match self.propose_signed(signature.clone(), change).await {
                Ok(()) => {
                    tracing::info!(result = description, "executed an admin command");
                    return Ok(description);
                }
                Err(ControlError::Refused(MetaError::Cluster(error))) if error != MapError::Replayed => {
                    ControlError::Refused(MetaError::Cluster(error)).into()
                }
                Err(error) => return Err(error.into()),
            },
        };
        // An eavesdropper could replay a rejected command later, when it would succeed.
        let _ = self.consume_signature(signature).await;
        Err(error)
    }

    /// Records a request's signature without changing anything else, so that no host accepts it
    /// again.
    pub(super) async fn consume_signature(&self, signature: String) -> Result<(), ControlError> {
        self.propose_signed(signature, MapChange::SetMappings(Vec::new())).await
    }

    async fn propose_signed(&self, signature: String, change: MapChange) -> Result<(), ControlError> {
        self.raft.propose(Command::Cluster(MapChange::Admin(signature, Box::new(change)))).await.map(drop)
    }

    /// Describes the effect of an admin command for the operator.
    fn describe(&self, change: &MapChange) -> String {
        let is_another_drive_down = |except: &DriveId| {
            self.state()
                .cluster
                .drives
                .iter()
                .any(|(id, drive)| id != except && !drive.is_up && drive.state != DriveState::Removed)
        };
        let named = |drive: &DriveId| DriveName::of(&self.state().cluster, *drive).describe(*drive);
        let hint = other_drives_hint(&self.state().cluster, change);
        let effect = match change {
            MapChange::BeginHold(_) => "the cluster is on hold".to_owned(),
            MapChange::EndHold(_) => "the hold was in force until now, and is released".to_owned(),
            MapChange::PauseRebalance(true) => {
                "rebalancing is paused until `stria cluster resume`; failover stays enabled".to_owned()
            }
            MapChange::SetState(drive, DriveState::Active) => format!("{} is active again", named(drive)),
            MapChange::ResumeRecovery => "the store will free space again, and the background work that the recovery has paused is resumed".to_owned(),
            MapChange::SetState(drive, DriveState::Out) => {
                format!("{} is out; its replicas are rebuilt on the other drives", named(drive))
            }
            MapChange::SetState(drive, DriveState::Drained) if is_another_drive_down(drive) => {
                format!("draining {}. Do NOT stop it yet: another drive is down", named(drive))
            }
            MapChange::SetState(drive, DriveState::Drained) if hint.is_some() => {
                format!("draining {}. Do NOT stop its host yet: it has more drives", named(drive))
            }
            MapChange::SetState(drive, DriveState::Drained) => {
                format!(
                    "draining {}; before you stop its host, check with `stria cluster ok-to-stop {drive}`",
                    named(drive)
                )
            }
            MapChange::SetState(drive, _) => format!(
                "removing {} once its PGs have been moved; follow the progress with `stria cluster status`. Its key is then revoked, and new hosts need a join token. It still has the root credentials and keys: if it leaves your control, change them (docs/how-to/manage-hosts.md)",
                named(drive)
            ),
            MapChange::SetPolicy(_) => super::settings::describe(&self.state().cluster, change),
            MapChange::Erasure(_) => "the bucket's erasure setting is saved".to_owned(),
            MapChange::Version(_) => "finalizing the upgrade; hosts can no longer be rolled back".to_owned(),
            _ => "rebalancing is resumed".to_owned(),
        };
        effect + hint.as_deref().unwrap_or_default()
    }
}

/// Returns the addresses at which another machine should try a host.
///
/// A host that no peer has reached since its start may have `registered` a loopback address, or the
/// one that it had before a disaster. Only a peer can correct that, so the first one needs the
/// host's own `guess`.
fn token_addresses<'a>(registered: &'a str, guess: Option<&'a str>, is_confirmed: bool) -> Vec<&'a str> {
    let is_loopback = registered.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
    match guess {
        Some(guess) if is_loopback => vec![guess],
        Some(guess) if !is_confirmed => vec![registered, guess],
        _ => vec![registered],
    }
}

/// Returns a line that names the drives of the same server which still lack a drive's new state. A
/// server's id is also that of its first drive, so the operator may have meant all of them.
fn other_drives_hint(map: &ClusterMap, change: &MapChange) -> Option<String> {
    let MapChange::SetState(changed, state) = change else { return None };
    let lacks_state = |drive: &Drive| match state {
        DriveState::Drained => drive.state == DriveState::Active,
        DriveState::Active => matches!(drive.state, DriveState::Drained | DriveState::Leaving),
        DriveState::Leaving => drive.is_storage(),
        DriveState::Witness | DriveState::Out | DriveState::Removed => false,
    };
    let others = drives_of_server(map, *changed).filter(|(id, drive)| id != changed && lacks_state(drive));
    let others = Vec::from_iter(others.map(|(id, drive)| drive.name.describe(id))).join(", ");
    (!others.is_empty()).then(|| {
        format!("\nhint: this affects one drive; for its whole server, repeat the command for {others}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_the_present_address_of_a_host_that_no_peer_has_reached() {
        let (former, present) = ("10.0.0.9:7000", "10.0.0.1:7000");
        assert_eq!(token_addresses(former, Some(present), false), [former, present]);
        assert_eq!(token_addresses(former, Some(present), true), [former]);
        assert_eq!(token_addresses("127.0.1.1:7000", Some(present), true), [present]);
        assert_eq!(token_addresses(former, None, false), [former]);
    }
}
