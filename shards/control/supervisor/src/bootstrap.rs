//! Cluster bootstrap: deciding when a starting drive may take part in Raft, and which drive creates
//! the cluster.
//!
//! A starting drive is in one of four situations:
//!
//! 1. It has a Raft log, so it is a member already and simply rejoins.
//! 2. It is empty, and so are all other initial drives. Once all of them have responded, the one
//!    with the lowest id initializes Raft with an odd number of them as voters. The leader adds the
//!    others as learners, and places the PGs once all have registered. Each *initial host*
//!    announces its initial drives. These hosts are the seeds, or hosts 1 to N if peers are
//!    discovered by broadcast or DNS. A host without seeds is the only one.
//! 3. It is empty, and the cluster exists. It waits for the leader to add it as a learner.
//! 4. It has `--bootstrap`, and was a standalone server or is empty and finds no cluster. It
//!    initializes Raft as the only voter, and the other drives join as in case 3.
//!
//! The danger is a voter that lost its data directory and restarts empty under its old id. It has
//! forgotten its votes and the entries that it acknowledged, so its vote could lose committed data.
//! An empty drive therefore responds to no Raft request until it has a heartbeat from every initial
//! drive or from the leader, and none of them associates its id with another data directory.
//!
//! The same heartbeats reveal configuration mistakes (PG count, encryption keys), which stop the
//! drive before it writes anything.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use stria_placement::{
    ClusterGeneration, ClusterMap, Drive, DriveId, DriveState, HostId, Location, MapError,
    REPLICATION_FACTOR, RaftPosition, drives_without_root_key, version_max,
};

use crate::{Heartbeat, InitialPolicy, MonoTime, PeerTable, RaftStatus, reachable_peers, settled_voters};

/// How long a starting drive waits for optional heartbeats before it proceeds without them.
pub const PEER_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of drives and addresses listed in a message about what a drive is waiting for.
const LISTED_MAX: usize = 16;

/// A conflict between a starting drive and its peers. Each message includes the remedy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// This drive is to bootstrap a cluster alone, but the given drive already belongs to one.
    #[error(
        "cannot bootstrap: drive {0} already belongs to a cluster; to join it, omit --bootstrap and use an empty data directory, or else change --seeds"
    )]
    ClusterExists(DriveId),
    /// Drives are configured with different numbers of PGs.
    #[error(
        "drive {drive} has {theirs} placement groups, but this drive has {ours}; start all hosts of a new cluster with the same --pg-count"
    )]
    PgCountMismatch {
        /// The peer, or this drive if the conflict is with the cluster map.
        drive: DriveId,
        /// The PG count of the peer or of the cluster map.
        theirs: usize,
        /// The PG count of this drive.
        ours: u16,
    },
    /// This drive is new, and its root encryption keys differ from those of the given peer.
    #[error(
        "drive {0} has different encryption keys than this new drive; delete this drive's data directory (it holds no objects) and start its host again. This happens if the drive started before the server that holds the data, or with another cluster secret, or if --encryption-keys is set on only some hosts"
    )]
    NewDriveKeyMismatch(DriveId),
    /// This drive is a member, and lacks the root encryption key that its cluster uses.
    #[error(
        "this drive lacks the encryption key that its cluster uses for new data; copy encryption.keys from another host to this one"
    )]
    KeyMismatch,
    /// The cluster map does not accept this data directory or incarnation for this drive id.
    #[error(transparent)]
    Rejected(#[from] MapError),
}

/// The next step for a drive that does not belong to a Raft cluster yet.
#[derive(Debug, PartialEq, Eq)]
pub enum BootstrapStep {
    /// Wait for more heartbeats, and do not respond to Raft requests.
    WaitForPeers,
    /// Respond to Raft requests, and wait for another drive to bootstrap or to add this drive.
    WaitForLeader,
    /// Respond to Raft requests, and initialize Raft with these voters.
    Initialize(BTreeSet<DriveId>),
}

/// The identity and configuration of a drive that is starting.
#[derive(Clone, Debug)]
pub struct StartingDrive {
    /// The drive's id.
    pub id: DriveId,
    /// The entry that the drive will register in the cluster map, without its address.
    pub drive: Drive,
    /// The id of the drive's host.
    pub host: HostId,
    /// The initial drives of that host, which need not include this one.
    pub host_initial_drives: BTreeSet<DriveId>,
    /// The address at which the drive's host reaches its own peer port.
    pub local_address: SocketAddr,
    /// The configured seed addresses, one for each host.
    pub seeds: Vec<String>,
    /// With discovery, hosts 1 to this number form the initial cluster. `None` with a seed list.
    pub initial_hosts: Option<u16>,
    /// The configured number of PGs.
    pub pg_count: u16,
    /// The ids of the drive's root encryption keys.
    pub key_ids: Vec<String>,
    /// The settings that the cluster gets if this drive leads it before its PGs are placed.
    pub initial_policy: InitialPolicy,
    /// Whether the drive leaves the Raft leadership to another host if it can.
    pub is_secondary: bool,
    /// Whether this drive bootstraps the cluster as its only voter.
    pub bootstraps_alone: bool,
    /// When the drive began to connect to its peers.
    pub started_at: MonoTime,
}

/// Returns the root keys of `peer` that all members of its cluster have, oldest first.
fn common_root_keys(peer: &Heartbeat) -> impl Iterator<Item = &String> {
    peer.key_ids.iter().filter(|id| drives_without_root_key(&peer.drives, id).next().is_none())
}

impl StartingDrive {
    /// Decides what this drive, which has no Raft log, does next.
    ///
    /// # Errors
    /// If a peer's heartbeat conflicts with this drive's identity or configuration.
    pub fn next_step(&self, table: &PeerTable, now: MonoTime) -> Result<BootstrapStep, BootstrapError> {
        if self.bootstraps_alone {
            if let Some(peer) = table.find_cluster_member() {
                return Err(BootstrapError::ClusterExists(peer));
            }
            // With discovery, the wait for peers starts at the first search, because no peer can
            // respond before it.
            let since = if self.initial_hosts.is_some() {
                table.hosts.discovery_started_at
            } else {
                Some(self.started_at)
            };
            // Without seeds, the hosts of an existing cluster show only by dialing this one.
            let knows_peers = self.initial_hosts.is_some() || !self.seeds.is_empty();
            let is_ready = since.is_some_and(|at| {
                knows_peers && self.have_all_responded(table) || now.duration_since(at) >= PEER_WAIT
            });
            return Ok(if is_ready {
                BootstrapStep::Initialize([self.id].into())
            } else {
                BootstrapStep::WaitForPeers
            });
        }
        self.check_identity(table)?;
        self.check_configuration(table)?;
        let voters = table.peers.values().find_map(|peer| peer.heartbeat.voters.as_ref());
        let is_host_known = table.hosts.own_seed.is_some()
            || table.peers.values().any(|peer| peer.is_sibling() && peer.heartbeat.has_cluster);
        let is_known_non_voter = is_host_known && voters.is_some_and(|voters| !voters.contains(&self.id));
        if !is_known_non_voter && !self.have_all_responded(table) {
            return Ok(BootstrapStep::WaitForPeers);
        }
        Ok(self.initial_voters(table, now).map_or(BootstrapStep::WaitForLeader, BootstrapStep::Initialize))
    }

    /// Returns the drives that must register before a new cluster places its PGs, each with the id
    /// of its host. Returns `None` unless all initial hosts are reachable and announce different
    /// drives.
    #[must_use]
    pub fn initial_drives(&self, table: &PeerTable, now: MonoTime) -> Option<BTreeMap<DriveId, HostId>> {
        if self.bootstraps_alone {
            return Some([(self.id, self.host)].into());
        }
        // Ignore unreachable peers, because they may have restarted under another id.
        let remote = reachable_peers(&table.peers, now).filter(|(_, peer)| !peer.is_sibling());
        let processes: BTreeMap<u64, &Heartbeat> =
            remote.map(|(_, peer)| (peer.heartbeat.process_id, &*peer.heartbeat)).collect();
        let announced = processes.values().map(|peer| (peer.host, &*peer.initial_drives));
        let (mut hosts, mut drives) = (BTreeSet::new(), BTreeMap::new());
        for (host, ids) in announced.chain([(self.host, &self.host_initial_drives)]) {
            if !self.is_initial_host(host) {
                continue;
            }
            hosts.insert(host);
            if ids.iter().any(|id| drives.insert(*id, host).is_some()) {
                return None;
            }
        }
        let is_complete = hosts.len() >= self.initial_hosts.map_or(self.seeds.len(), usize::from);
        (is_complete && !drives.is_empty()).then_some(drives)
    }

    /// Returns the initial drives that this drive, as the leader of a cluster without PG mappings,
    /// must add as learners. The supervisor adds none before the mappings exist. They are added
    /// together, because every change of the membership restarts the replication to all members.
    #[must_use]
    pub fn missing_learners(&self, table: &PeerTable, raft: &RaftStatus, now: MonoTime) -> Vec<DriveId> {
        if raft.leader != Some(self.id) {
            return Vec::new();
        }
        let initial = self.initial_drives(table, now).unwrap_or_default();
        initial.into_keys().filter(|id| !raft.voters.contains(id) && !raft.learners.contains(id)).collect()
    }

    /// Whether this voter should wait for a heartbeat before it responds to Raft requests.
    ///
    /// If its data directory was restored from an old copy, its vote could undo committed entries.
    /// A peer's heartbeat would show that. A sibling may have been restored with it, and so counts
    /// only if it leads, or if no other host has a voter. Waiting costs nothing while there can be
    /// no quorum without such a peer. Otherwise it ends after [`PEER_WAIT`].
    #[must_use]
    pub fn awaits_first_heartbeat(
        &self,
        table: &PeerTable,
        voters: &BTreeSet<DriveId>,
        now: MonoTime,
    ) -> bool {
        let hosts_all = self.hosts_all(voters);
        let leads = |heartbeat: &Heartbeat| heartbeat.is_serving && heartbeat.voters.is_some();
        let has_heartbeat =
            table.peers.values().any(|peer| hosts_all || !peer.is_sibling() || leads(&peer.heartbeat));
        let local_voters = voters.iter().filter(|id| id.belongs_to(self.host)).count();
        let quorum_needs_peer = hosts_all || 2 * local_voters <= voters.len();
        voters.len() > 1
            && !has_heartbeat
            && (quorum_needs_peer || now.duration_since(self.started_at) < PEER_WAIT)
    }

    /// Counts the members of the stored `map` whose first heartbeat is worth a short wait.
    ///
    /// The first peer may be an old copy too, and the two could form a quorum just before a
    /// current drive responds. A peer that serves has a quorum already, and so ends the wait.
    #[must_use]
    pub fn count_silent_members(&self, table: &PeerTable, map: &ClusterMap) -> usize {
        if table.peers.values().any(|peer| peer.heartbeat.is_serving) {
            return 0;
        }
        let is_expected = |drive: &Drive| !matches!(drive.state, DriveState::Out | DriveState::Removed);
        let expected = map.drives.iter().filter(|(id, drive)| **id != self.id && is_expected(drive));
        expected.filter(|(id, _)| !table.peers.contains_key(id)).count()
    }

    /// Returns the address to register in the cluster map, or `None` while it is unknown.
    ///
    /// That is the address at which other hosts have connected. A host with all voters must start
    /// without them, and the supervisor corrects the address later if needed.
    #[must_use]
    pub fn address(
        &self,
        table: &PeerTable,
        map: &ClusterMap,
        voters: &BTreeSet<DriveId>,
    ) -> Option<SocketAddr> {
        let own_seed = table.hosts.own_seed.as_ref().map(|own| own.resolved);
        let known = table.hosts.external_address.or(own_seed.filter(|_| self.bootstraps_alone));
        if known.is_some() || !self.hosts_all(voters) {
            return known;
        }
        // Keep the address by which other hosts know this one, or knew it before a disaster.
        let is_remote =
            |(id, drive): (&DriveId, &Drive)| !id.belongs_to(self.host) && drive.state != DriveState::Removed;
        let is_known_to_others = map.generation.number > 0 || map.drives.iter().any(is_remote);
        let entry = map.drives.get(&self.id).filter(|_| is_known_to_others);
        let previous = entry.and_then(|drive| drive.address.parse().ok());
        previous.or(own_seed).or(self.is_seedless().then_some(self.local_address))
    }

    /// Returns the newest protocol version that all initial drives of a new cluster support.
    /// Returns `None` unless this drive is one of its `voters`, and all others report that no drive
    /// has registered.
    #[must_use]
    pub fn initial_version(
        &self,
        table: &PeerTable,
        voters: &BTreeSet<DriveId>,
        now: MonoTime,
    ) -> Option<u16> {
        let initial = self.initial_drives(table, now).unwrap_or_default();
        let responded = initial.keys().filter(|id| table.peers.contains_key(id));
        let mut others = voters.iter().chain(responded).filter(|id| **id != self.id);
        let version = others.try_fold(version_max(), |version, id| {
            let peer = table.peers.get(id).filter(|peer| peer.heartbeat.drives.is_empty())?;
            Some(version.min(peer.heartbeat.version_max))
        });
        version.filter(|_| voters.contains(&self.id))
    }

    /// Checks this drive against what its peers' cluster maps record about its id.
    ///
    /// # Errors
    /// If the data directory is another one or an outdated copy, or has other encryption keys.
    pub fn check_identity(&self, table: &PeerTable) -> Result<(), BootstrapError> {
        let heartbeats = || table.peers.values().map(|peer| &*peer.heartbeat);
        // A peer that has been down may remember only an old incarnation of this drive, whose boot
        // id this drive no longer keeps. Such an entry cannot be checked.
        let forgotten_up_to = self.drive.incarnation.saturating_sub(self.drive.boot_ids.len() as u64);
        for recorded in heartbeats().filter_map(|peer| peer.drives.get(&self.id)) {
            match recorded.check_restart(&self.drive) {
                Err(MapError::StaleIncarnation) if recorded.incarnation <= forgotten_up_to => {}
                checked => checked?,
            }
        }
        let lacks_current_key =
            |peer| common_root_keys(peer).last().is_some_and(|id| !self.key_ids.contains(id));
        if heartbeats().any(|peer| peer.drives.contains_key(&self.id) && lacks_current_key(peer)) {
            return Err(BootstrapError::KeyMismatch);
        }
        Ok(())
    }

    /// Whether this is an initial drive of a host without members, and members on other hosts
    /// respond to it, but none of them admits it.
    #[must_use]
    pub fn is_ignored_by_cluster(&self, table: &PeerTable) -> bool {
        let mut members = table.peers.values().filter(|peer| peer.heartbeat.has_cluster);
        self.host_initial_drives.contains(&self.id)
            && table.find_cluster_member().is_some()
            && members.all(|peer| !peer.is_sibling() && !peer.heartbeat.reachable.contains(&self.id))
    }

    /// Whether a peer of the same `generation` has recorded that this drive applied more than
    /// `applied`. Its metadata has then been rolled back, and may lack votes and entries.
    #[must_use]
    pub fn is_rolled_back(
        &self,
        table: &PeerTable,
        generation: ClusterGeneration,
        applied: RaftPosition,
    ) -> bool {
        let peers = table.peers.values().map(|peer| &peer.heartbeat);
        let mut entries = peers
            .filter(|peer| peer.generation.unwrap_or_default() == generation)
            .filter_map(|peer| peer.drives.get(&self.id));
        let is_earlier =
            |entry: &Drive| entry.store == self.drive.store && entry.incarnation < self.drive.incarnation;
        entries.any(|entry| is_earlier(entry) && entry.position.last.applied > applied)
    }

    /// Checks that this empty drive has the same encryption keys and PG count as its peers.
    fn check_configuration(&self, table: &PeerTable) -> Result<(), BootstrapError> {
        let cluster_exists = table.find_cluster_member().is_some();
        for (id, peer) in &table.peers {
            let peer = &*peer.heartbeat;
            if (peer.has_cluster || !cluster_exists) && self.has_different_root_keys(peer) {
                return Err(BootstrapError::NewDriveKeyMismatch(*id));
            }
            if peer.pg_count != self.pg_count {
                let theirs = usize::from(peer.pg_count);
                return Err(BootstrapError::PgCountMismatch { drive: *id, theirs, ours: self.pg_count });
            }
        }
        Ok(())
    }

    /// Whether this new drive lacks a root key that the cluster of `peer` may have used. Before a
    /// cluster exists, all drives must have the same keys.
    fn has_different_root_keys(&self, peer: &Heartbeat) -> bool {
        if !peer.drives.is_empty() {
            // The first test is cheap. The second visits all drives, and runs for every peer.
            let is_missing = |id: &String| !self.key_ids.contains(id);
            return peer.key_ids.iter().any(is_missing) && common_root_keys(peer).any(is_missing);
        }
        !peer.key_ids.is_empty() && BTreeSet::from_iter(&peer.key_ids) != BTreeSet::from_iter(&self.key_ids)
    }

    /// Returns the voters of the new cluster if this drive has to initialize it. Returns `None` if
    /// that is another drive's job, the cluster exists, or an initial drive is unreachable.
    fn initial_voters(&self, table: &PeerTable, now: MonoTime) -> Option<BTreeSet<DriveId>> {
        let initial = self.initial_drives(table, now)?;
        let reachable = table.reachable(now);
        let is_complete = initial.keys().all(|id| *id == self.id || reachable.contains(id));
        let is_first = initial.keys().next() == Some(&self.id);
        (table.find_cluster_member().is_none() && is_complete && is_first).then(|| choose_voters(&initial))
    }

    /// With discovery, only hosts 1 to N are initial. A fixed set ensures that two sides of a
    /// partition cannot both bootstrap.
    fn is_initial_host(&self, host: HostId) -> bool {
        self.initial_hosts.is_none_or(|last| host.0 <= last)
    }

    /// Whether the options name no other host.
    fn is_seedless(&self) -> bool {
        self.seeds.is_empty() && self.initial_hosts.is_none()
    }

    /// Whether there are `voters`, and all belong to this drive's host.
    fn hosts_all(&self, voters: &BTreeSet<DriveId>) -> bool {
        !voters.is_empty() && voters.iter().all(|id| id.belongs_to(self.host))
    }

    /// Whether every initial drive has responded. With a seed list, one seed must be this host.
    /// With discovery, every discovered address must respond too, because it may have a duplicate
    /// drive id.
    fn have_all_responded(&self, table: &PeerTable) -> bool {
        let is_own = |address: &String| table.hosts.own_addresses.contains(address);
        let has_responded = |address: &String| is_own(address) || table.has_responded(address);
        let have_hosts_responded = match self.initial_hosts {
            Some(_) => table.hosts.discovered.keys().all(has_responded),
            None if self.seeds.is_empty() => !self.host_initial_drives.is_empty(),
            None => self.seeds.iter().any(is_own) && self.seeds.iter().all(has_responded),
        };
        have_hosts_responded && self.missing_initial_drives(table).is_empty()
    }

    /// Returns the initial drives that have never responded, as far as their ids are known. With
    /// discovery, the id of a host stands for its drives until it has announced them.
    #[must_use]
    pub fn missing_initial_drives(&self, table: &PeerTable) -> Vec<DriveId> {
        let heartbeats = || table.peers.values().map(|peer| &*peer.heartbeat);
        let is_awaited = |peer: &&Heartbeat| match self.initial_hosts {
            Some(_) => self.is_initial_host(peer.host),
            None => self.seeds.iter().any(|seed| table.hosts.processes.get(seed) == Some(&peer.process_id)),
        };
        // All drives of a process announce the same set.
        let processes: BTreeMap<(HostId, u64), &Heartbeat> =
            heartbeats().map(|peer| ((peer.host, peer.process_id), peer)).collect();
        let announced =
            processes.into_values().filter(is_awaited).flat_map(|peer| peer.initial_drives.iter());
        let own = self.host_initial_drives.iter().filter(|_| self.is_initial_host(self.host));
        let drives =
            announced.chain(own).copied().filter(|id| *id != self.id && !table.peers.contains_key(id));
        let hosts = (1..=self.initial_hosts.unwrap_or(0)).map(HostId);
        let hosts = hosts.filter(|host| *host != self.host && heartbeats().all(|peer| peer.host != *host));
        drives.chain(hosts.map(HostId::first_drive)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Describes for the log what this drive is waiting for: the `awaited` drives, the addresses
    /// that do not respond, or else the most likely misconfiguration.
    #[must_use]
    pub fn describe_wait(&self, table: &PeerTable, awaited: &[DriveId]) -> String {
        let missing = self.describe_missing(table, awaited);
        let Some(theirs) = self.version_of_refusing_cluster(table) else { return missing };
        format!(
            "a newer release on this host: the cluster has protocol version {theirs}, and refuses version {} \
             once its upgrade is finalized (see docs/how-to/upgrade.md); if it is not finalized, {missing}",
            version_max()
        )
    }

    /// Returns the protocol version of the members on other hosts, if it is newer than this drive's
    /// and none of them admits this drive. Heartbeats do not say whether that version is required.
    fn version_of_refusing_cluster(&self, table: &PeerTable) -> Option<u16> {
        let remote = table.peers.values().filter(|peer| !peer.is_sibling());
        let members = remote.map(|peer| &peer.heartbeat).filter(|peer| peer.has_cluster);
        let is_admitted = members.clone().any(|peer| peer.reachable.contains(&self.id));
        members.map(|peer| peer.version_max).min().filter(|theirs| *theirs > version_max() && !is_admitted)
    }

    fn describe_missing(&self, table: &PeerTable, awaited: &[DriveId]) -> String {
        let hosts = &table.hosts;
        let with_error = |address: &String| Some(format!("{address} ({})", table.error_at(address)?));
        // Without seeds, the addresses come from the cluster map.
        let of_map = hosts
            .connection_errors
            .keys()
            .filter(|address| !self.seeds.contains(address) && !hosts.discovered.contains_key(*address));
        let addresses = self.seeds.iter().chain(hosts.discovered.keys()).chain(of_map).filter_map(with_error);
        let drives = awaited.iter().map(|id| format!("drive {id}"));
        let mut missing: Vec<String> =
            hosts.discovery_error.iter().cloned().chain(drives).chain(addresses).collect();
        if missing.len() > LISTED_MAX {
            let more = missing.drain(LISTED_MAX..).count();
            missing.push(format!("and {more} more"));
        }
        let remote = table.peers.values().filter(|peer| !peer.is_sibling());
        let other_hosts = remote.map(|peer| peer.heartbeat.host).collect::<BTreeSet<_>>().len();
        match &hosts.own_seed {
            _ if !missing.is_empty() => missing.join(", "),
            None if !self.is_seedless() => {
                "this host itself: none of the seeds is its address; check --node-listen".into()
            }
            Some(own) if hosts.external_address.is_none() && other_hosts > 0 => {
                format!(
                    "an inbound connection: no peer reaches this host at {}; check --node-listen",
                    own.seed
                )
            }
            _ if table.find_cluster_member().is_some() => {
                "a Raft leader: a majority of the voters must be up".into()
            }
            _ if other_hosts + 1 < self.seeds.len() => {
                "one host per seed: two seeds address the same host, or two hosts have the same --node-id"
                    .into()
            }
            _ => "the drive with the lowest id, which bootstraps the cluster".into(),
        }
    }
}

/// Chooses the voters of a new cluster from its initial drives and their hosts. They include the
/// lowest id. The supervisor considers zones and racks once the drives have registered them.
fn choose_voters(initial: &BTreeMap<DriveId, HostId>) -> BTreeSet<DriveId> {
    // Both drives of a mirror vote, because a single voter could continue alone.
    if initial.len() < REPLICATION_FACTOR {
        return initial.keys().copied().collect();
    }
    let entry = |(id, host): (&DriveId, &HostId)| {
        let location = Location { host: host.to_string(), ..Location::default() };
        (*id, Drive { location, is_up: true, ..Drive::default() })
    };
    settled_voters(&ClusterMap { drives: initial.iter().map(entry).collect(), ..ClusterMap::default() })
}

#[cfg(test)]
mod tests;
