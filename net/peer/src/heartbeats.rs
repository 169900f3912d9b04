//! The encoding of a host's heartbeat, which has an entry for each attached drive.
//!
//! Common fields are sent once: the [`HostHeader`], the set of reachable peers, and the drive table
//! of the cluster map. Siblings can have different tables, because one may lag or belong to another
//! cluster, so a heartbeat lists each distinct table. A table that was in the previous heartbeat in
//! the same direction of the connection is sent as a reference to it. The proof of a drive is sent
//! once on each connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use stria_placement::{Drive, DriveId, HostId, VERSION_MIN, version_max};
use stria_supervisor::Heartbeat;

use crate::{drive_key::DriveProof, error::PeerError, frames::to_json};

/// The drives of a cluster map.
pub(crate) type DriveTable = Arc<BTreeMap<DriveId, Drive>>;

/// The fields of a heartbeat that describe the host. [`Heartbeat`] documents those that it shares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HostHeader {
    /// The receiver checks the id against the connection's TLS certificate.
    pub id: HostId,
    pub process_id: u64,
    pub version_min: u16,
    pub version_max: u16,
    pub clock_ms: Option<u64>,
    pub cluster_time_ms: Option<u64>,
    #[serde(rename = "initial_nodes")]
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
    pub drives: Vec<Arc<Heartbeat>>,
    /// The proofs of the drives. A decoded heartbeat has only those that are new on its connection.
    pub proofs: Vec<Arc<DriveProof>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct EncodedHeartbeat {
    host: HostHeader,
    /// The union of [`Heartbeat::reachable`] of all drives of the host.
    reachable: Arc<BTreeSet<DriveId>>,
    tables: Vec<EncodedTable>,
    #[serde(rename = "nodes")]
    drives: Vec<EncodedDrive>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    proofs: Vec<Arc<DriveProof>>,
}

#[derive(Serialize, Deserialize)]
enum EncodedTable {
    /// The table at this index in the previous heartbeat.
    Previous(usize),
    New(DriveTable),
}

#[derive(Serialize, Deserialize)]
struct EncodedDrive {
    state: Arc<Heartbeat>,
    /// The index of the drive's table.
    table: usize,
    /// The drives that a sibling reaches, but this drive does not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unreachable: Vec<DriveId>,
}

/// Encodes and decodes the heartbeats of one connection. Each one that it encodes must be sent.
#[derive(Default)]
pub(crate) struct HeartbeatCodec {
    sent_tables: Vec<DriveTable>,
    received_tables: Vec<DriveTable>,
    sent_proofs: BTreeMap<DriveId, Arc<DriveProof>>,
}

impl HeartbeatCodec {
    /// Encodes a heartbeat. Tables count as equal only if they share their allocation.
    pub fn encode(&mut self, heartbeat: &HostHeartbeat) -> Vec<u8> {
        let position = |tables: &[DriveTable], table| tables.iter().position(|it| Arc::ptr_eq(it, table));
        let mut sets = Vec::from_iter(heartbeat.drives.iter().map(|drive| &drive.reachable));
        sets.dedup_by(|one, other| Arc::ptr_eq(one, other));
        let reachable = Arc::new(BTreeSet::from_iter(sets.into_iter().flat_map(|set| set.iter().copied())));
        let (mut tables, mut drives) = (Vec::new(), Vec::new());
        for drive in &heartbeat.drives {
            let table = position(&tables, &drive.drives).unwrap_or_else(|| {
                tables.push(drive.drives.clone());
                tables.len() - 1
            });
            let mut unreachable = Vec::new();
            if drive.reachable.len() < reachable.len() {
                unreachable.extend(reachable.difference(&drive.reachable));
            }
            drives.push(EncodedDrive { state: drive.clone(), table, unreachable });
        }
        let encoded_tables = tables.iter().map(|table| match position(&self.sent_tables, table) {
            Some(index) => EncodedTable::Previous(index),
            None => EncodedTable::New(table.clone()),
        });
        let host = heartbeat.header.clone();
        let mut proofs = heartbeat.proofs.clone();
        proofs.retain(|proof| self.sent_proofs.insert(proof.drive, proof.clone()).as_ref() != Some(proof));
        let encoded =
            to_json(&EncodedHeartbeat { host, reachable, tables: encoded_tables.collect(), drives, proofs });
        self.sent_tables = tables;
        encoded
    }

    /// Decodes a heartbeat, and checks that all its drives belong to the host that it names.
    pub fn decode(&mut self, bytes: &[u8]) -> Result<HostHeartbeat, PeerError> {
        let EncodedHeartbeat { host, reachable, tables, drives, proofs } = serde_json::from_slice(bytes)?;
        let tables = tables.into_iter().map(|table| match table {
            EncodedTable::Previous(index) => self.received_tables.get(index).cloned(),
            EncodedTable::New(table) => Some(table),
        });
        self.received_tables = tables.collect::<Option<_>>().ok_or(PeerError::UnknownDriveTable)?;
        let decode_drive = |EncodedDrive { state, table, unreachable }| {
            let state = Arc::unwrap_or_clone(state);
            if !state.drive.belongs_to(host.id) {
                return Err(PeerError::ForeignDrive(state.drive));
            }
            let drives = self.received_tables.get(table).ok_or(PeerError::UnknownDriveTable)?.clone();
            let mut reachable = reachable.clone();
            for id in &unreachable {
                Arc::make_mut(&mut reachable).remove(id);
            }
            Ok(Arc::new(host.complete(Heartbeat { drives, reachable, ..state })))
        };
        let drives = drives.into_iter().map(decode_drive).collect::<Result<_, _>>()?;
        Ok(HostHeartbeat { header: host, drives, proofs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(store: &str) -> DriveTable {
        Arc::new([(DriveId(1), Drive { store: store.into(), ..Drive::default() })].into())
    }

    /// Builds a heartbeat of host 1 from the id, the table and the reachable peers of each drive.
    fn heartbeat(drives: &[(u16, &DriveTable, &[u16])]) -> HostHeartbeat {
        let header = HostHeader { process_id: 7, clock_ms: Some(8), ..HostHeader::new(HostId(1)) };
        let entry = |(id, table, reachable): &(u16, &DriveTable, &[u16])| {
            Arc::new(header.complete(Heartbeat {
                drive: DriveId(*id),
                drives: DriveTable::clone(table),
                reachable: Arc::new(reachable.iter().chain([id]).copied().map(DriveId).collect()),
                ..Heartbeat::default()
            }))
        };
        HostHeartbeat { drives: drives.iter().map(entry).collect(), header, proofs: Vec::new() }
    }

    #[test]
    fn a_drive_table_is_sent_once_and_each_drive_keeps_its_own() {
        let (old, new) = (table("old-store"), table("new-store"));
        let (mut sender, mut receiver) = (HeartbeatCodec::default(), HeartbeatCodec::default());
        for (heartbeat, tables_sent) in [
            (heartbeat(&[(1, &old, &[2, 257]), (257, &old, &[1])]), 1),
            (heartbeat(&[(1, &old, &[2, 257]), (257, &old, &[1, 2])]), 0),
            (heartbeat(&[(1, &new, &[]), (257, &old, &[1, 2])]), 1),
            (heartbeat(&[(1, &new, &[]), (257, &old, &[1, 2])]), 0),
        ] {
            let bytes = sender.encode(&heartbeat);
            assert_eq!(String::from_utf8_lossy(&bytes).matches("-store").count(), tables_sent);
            assert_eq!(receiver.decode(&bytes).expect("decodes"), heartbeat);
        }
        let bytes = sender.encode(&heartbeat(&[(1, &new, &[])]));
        assert!(matches!(HeartbeatCodec::default().decode(&bytes), Err(PeerError::UnknownDriveTable)));
    }

    /// A copy for each sibling would make decoding proportional to siblings × all drives.
    #[test]
    fn decoded_siblings_share_their_set_of_reachable_drives() {
        let table = table("");
        let sent = heartbeat(&[(1, &table, &[2, 257]), (257, &table, &[1, 2])]);
        let bytes = HeartbeatCodec::default().encode(&sent);
        let drives = HeartbeatCodec::default().decode(&bytes).expect("decodes").drives;
        assert!(Arc::ptr_eq(&drives[0].reachable, &drives[1].reachable));
    }

    #[test]
    fn heartbeats_keep_their_schema() {
        let schema = stria_schema::Schema::default().with::<EncodedHeartbeat>("heartbeat");
        expect_test::expect_file!["heartbeats_schema.txt"].assert_eq(&schema.to_string());
    }

    #[test]
    fn a_host_cannot_speak_for_the_drives_of_another() {
        let bytes = HeartbeatCodec::default().encode(&heartbeat(&[(258, &table(""), &[])]));
        let decoded = HeartbeatCodec::default().decode(&bytes);
        assert!(matches!(decoded, Err(PeerError::ForeignDrive(DriveId(258)))));
    }
}
