//! The encoding of a host's heartbeat, which has an entry for each attached drive.
//!
//! A message carries only the differences from the previous heartbeat in the same direction of its
//! connection. The first one is compared with an empty heartbeat. Connections deliver in order and
//! close after any error, so both ends always agree on the previous heartbeat.
//!
//! The [`HostHeader`] is sent once for all drives. So are the drive table of the cluster map and
//! the set of reachable peers. Siblings can have different ones, because one may lag or belong to
//! another cluster, so a message lists each distinct table and set, and drives refer to them by
//! index. The proof of a drive is sent once on each connection.
//!
//! The receiver gets back the sender's heartbeat, except for [`Drive::position`]. Under writes,
//! that changes for all drives at once, but only a starting drive reads it from its peers, and only
//! its own. A table therefore has the positions of just those drives that the other end has
//! announced with a newer incarnation than the table's. A drive records only the responses to
//! requests that announced it, so each of them has its current position.

mod collections;
mod fields;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use stria_placement::{Drive, DriveId, HostId, VERSION_MIN, version_max};
use stria_supervisor::Heartbeat;

use self::{
    collections::{DriveSet, EncodedSet, EncodedTable, SentTable, distinct, index_of},
    fields::{FieldChanges, HeaderChanges, HeartbeatChanges, Readings},
};
use crate::{drive_key::DriveProof, drive_tables::DriveTableCache, error::PeerError, frames::to_json};

/// The drives of a cluster map.
pub(crate) type DriveTable = Arc<BTreeMap<DriveId, Drive>>;

/// The fields of a heartbeat that describe the host. [`Heartbeat`] documents those that it shares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostHeader {
    /// The receiver checks the id against the connection's TLS certificate.
    pub id: HostId,
    pub process_id: u64,
    pub version_min: u16,
    pub version_max: u16,
    pub clock_ms: Option<u64>,
    pub cluster_time_ms: Option<u64>,
    pub initial_drives: Arc<BTreeSet<DriveId>>,
    /// Whether the sender finds its peers by broadcast or DNS instead of a seed list.
    pub uses_discovery: bool,
    /// The address at which peers should connect to the sender, if it knows one.
    pub advertised_address: Option<String>,
    /// Set only in the handshake: the listening end of the connection, as the sender sees it.
    /// Behind NAT, the two sides see different addresses.
    pub listener_address: Option<SocketAddr>,
}

impl HostHeader {
    /// Returns a header with only the host's id and this binary's protocol versions.
    pub fn new(id: HostId) -> Self {
        Self { id, version_min: VERSION_MIN, version_max: version_max(), ..Self::default() }
    }

    /// Copies the host's fields into the heartbeat of one of its drives.
    pub fn complete(&self, heartbeat: Heartbeat) -> Heartbeat {
        Heartbeat {
            host: self.id,
            process_id: self.process_id,
            version_min: self.version_min,
            version_max: self.version_max,
            clock_ms: self.clock_ms,
            cluster_time_ms: self.cluster_time_ms,
            initial_drives: self.initial_drives.clone(),
            ..heartbeat
        }
    }
}

/// The heartbeats of all attached drives of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostHeartbeat {
    pub header: HostHeader,
    /// The heartbeats in the order of their drive ids.
    pub drives: Vec<Arc<Heartbeat>>,
    /// The proofs of the drives. A decoded heartbeat has only those that are new on its connection.
    pub proofs: Vec<Arc<DriveProof>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct EncodedHeartbeat {
    host: HeaderChanges,
    tables: Vec<EncodedTable>,
    reachable: Vec<EncodedSet>,
    /// The drives that are new, or have changed in more than their readings.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    drives: BTreeMap<DriveId, EncodedDrive>,
    /// The drives of the previous heartbeat that this one lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    detached: Vec<DriveId>,
    /// Each entry also applies to the drives after it, up to the next entry.
    readings: BTreeMap<DriveId, Readings>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    proofs: Vec<Arc<DriveProof>>,
}

/// The changes of a [`ListedDrive`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct EncodedDrive {
    #[serde(skip_serializing_if = "FieldChanges::is_empty")]
    state: HeartbeatChanges,
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reachable: Option<usize>,
}

impl EncodedDrive {
    fn between(old: &ListedDrive, new: &ListedDrive) -> Self {
        Self {
            state: HeartbeatChanges::between(&old.heartbeat, &new.heartbeat),
            table: (old.table != new.table).then_some(new.table),
            reachable: (old.reachable != new.reachable).then_some(new.reachable),
        }
    }

    fn is_empty(&self) -> bool {
        self.state.is_empty() && self.table.is_none() && self.reachable.is_none()
    }

    fn apply_to(self, drive: &mut ListedDrive) {
        self.state.apply_to(Arc::make_mut(&mut drive.heartbeat));
        drive.table = self.table.unwrap_or(drive.table);
        drive.reachable = self.reachable.unwrap_or(drive.reachable);
    }
}

/// The heartbeat of a drive, with the indexes of its table and of its set of reachable peers.
#[derive(Default)]
struct ListedDrive {
    heartbeat: Arc<Heartbeat>,
    table: usize,
    reachable: usize,
}

/// The previous heartbeat in one direction of a connection.
#[derive(Default)]
struct PreviousHeartbeat<Table> {
    header: HostHeader,
    drives: BTreeMap<DriveId, ListedDrive>,
    tables: Vec<Table>,
    sets: Vec<DriveSet>,
}

/// Encodes and decodes the heartbeats of one connection. Each one that it encodes must be sent, and
/// the connection must be closed if one fails to decode.
#[derive(Default)]
pub(crate) struct HeartbeatCodec {
    sent: PreviousHeartbeat<SentTable>,
    received: PreviousHeartbeat<DriveTable>,
    sent_proofs: BTreeMap<DriveId, Arc<DriveProof>>,
}

impl HeartbeatCodec {
    /// Encodes a heartbeat. That takes time in proportion to its drives, as long as its tables and
    /// sets keep their allocations.
    pub fn encode(&mut self, heartbeat: &HostHeartbeat, cache: &DriveTableCache) -> Vec<u8> {
        let tables = distinct(heartbeat.drives.iter().map(|drive| &drive.drives));
        let sets = distinct(heartbeat.drives.iter().map(|drive| &drive.reachable));
        let list = |drive: &Arc<Heartbeat>| {
            let table = index_of(&tables, &drive.drives);
            let reachable = index_of(&sets, &drive.reachable);
            (drive.drive, ListedDrive { heartbeat: drive.clone(), table, reachable })
        };
        let drives = heartbeat.drives.iter().map(list).collect();
        let receivers = || self.received.drives.values().map(|drive| &*drive.heartbeat);
        let tables = tables.into_iter().map(|table| SentTable::new(table, receivers())).collect();
        let next = PreviousHeartbeat { header: heartbeat.header.clone(), drives, tables, sets };
        let mut proofs = heartbeat.proofs.clone();
        proofs.retain(|proof| self.sent_proofs.insert(proof.drive, proof.clone()).as_ref() != Some(proof));
        let encoded = EncodedHeartbeat { proofs, ..self.sent.changes_to(&next, cache) };
        self.sent = next;
        to_json(&encoded)
    }

    /// Decodes a heartbeat, and checks that all its drives belong to the host that it names.
    pub fn decode(&mut self, bytes: &[u8], cache: &DriveTableCache) -> Result<HostHeartbeat, PeerError> {
        let encoded: EncodedHeartbeat = serde_json::from_slice(bytes)?;
        let received = &mut self.received;
        encoded.host.apply_to(&mut received.header);
        received.update_drives(encoded.drives, &encoded.detached)?;
        // Each table or set may copy a large one, however short its encoding is.
        if encoded.tables.len().max(encoded.reachable.len()) > received.drives.len() {
            return Err(PeerError::InconsistentHeartbeat);
        }
        let tables = encoded.tables.into_iter().map(|table| table.decode(&received.tables, cache));
        received.tables = tables.collect::<Result<_, _>>()?;
        let sets = encoded.reachable.into_iter().map(|set| set.decode(&received.sets));
        received.sets = sets.collect::<Result<_, _>>()?;
        let drives = received.complete_drives(&encoded.readings)?;
        Ok(HostHeartbeat { header: received.header.clone(), drives, proofs: encoded.proofs })
    }
}

impl PreviousHeartbeat<SentTable> {
    /// Returns the message that turns this heartbeat into `next`, without proofs.
    fn changes_to(&self, next: &Self, cache: &DriveTableCache) -> EncodedHeartbeat {
        let encode_table = |(index, table)| {
            let user = next.drives.iter().find(|(_, drive)| drive.table == index);
            let former = user.and_then(|(id, _)| self.drives.get(id)).map(|drive| drive.table);
            EncodedTable::new(&self.tables, former, table, cache)
        };
        let encode_drive = |(id, drive): (&DriveId, &ListedDrive)| match self.drives.get(id) {
            Some(old) => Some((*id, EncodedDrive::between(old, drive))).filter(|(_, it)| !it.is_empty()),
            None => Some((*id, EncodedDrive::between(&ListedDrive::default(), drive))),
        };
        let mut readings =
            Vec::from_iter(next.drives.iter().map(|(id, it)| (*id, Readings::of(&it.heartbeat))));
        readings.dedup_by_key(|(_, readings)| *readings);
        EncodedHeartbeat {
            host: HeaderChanges::between(&self.header, &next.header),
            tables: next.tables.iter().enumerate().map(encode_table).collect(),
            reachable: next.sets.iter().map(|set| EncodedSet::new(&self.sets, set)).collect(),
            drives: next.drives.iter().filter_map(encode_drive).collect(),
            detached: self.drives.keys().copied().filter(|id| !next.drives.contains_key(id)).collect(),
            readings: readings.into_iter().collect(),
            proofs: Vec::new(),
        }
    }
}

impl PreviousHeartbeat<DriveTable> {
    fn update_drives(
        &mut self,
        changed: BTreeMap<DriveId, EncodedDrive>,
        detached: &[DriveId],
    ) -> Result<(), PeerError> {
        for id in detached {
            self.drives.remove(id);
        }
        for (id, changes) in changed {
            let drive = self.drives.entry(id).or_default();
            changes.apply_to(drive);
            Arc::make_mut(&mut drive.heartbeat).drive = id;
        }
        match self.drives.keys().find(|id| !id.belongs_to(self.header.id)) {
            Some(id) => Err(PeerError::ForeignDrive(*id)),
            None => Ok(()),
        }
    }

    /// Returns the heartbeats of the drives, with all that siblings share.
    fn complete_drives(
        &self,
        readings: &BTreeMap<DriveId, Readings>,
    ) -> Result<Vec<Arc<Heartbeat>>, PeerError> {
        let complete = |(id, drive): (&DriveId, &ListedDrive)| {
            let mut heartbeat = Heartbeat {
                drives: self.tables.get(drive.table)?.clone(),
                reachable: self.sets.get(drive.reachable)?.clone(),
                ..Heartbeat::clone(&drive.heartbeat)
            };
            let (_, readings) = readings.range(..=id).next_back()?;
            readings.apply_to(&mut heartbeat);
            Some(Arc::new(self.header.complete(heartbeat)))
        };
        self.drives.iter().map(complete).collect::<Option<_>>().ok_or(PeerError::InconsistentHeartbeat)
    }
}
