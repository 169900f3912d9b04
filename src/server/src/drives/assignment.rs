//! Divides the server's cores, memory and ports among its nodes.

use stria_base::MIB;
use stria_config::{Config, drives::NodeAssignment, machine};
use stria_datadir::drives::{
    DrivesConfig,
    inventory::{NODES_MIN, NodeDrives, listen_address, seed_address},
    record::FormattedDrive,
};

use super::{DriveError, DriveServer};

/// The smallest memory budget of a node, as in the option `memory`.
const MEMORY_BYTES_MIN: u64 = 256 * MIB;

/// The resources of each node. They are fixed when the server starts.
#[derive(Clone, Copy)]
pub struct NodeShare {
    /// Number of nodes among which the resources are divided.
    nodes: usize,
    pub cores: u16,
    pub memory_bytes: u64,
}

impl NodeShare {
    pub fn new(config: &Config, drives: &DrivesConfig) -> Result<Self, DriveError> {
        let nodes = drives.drives.len().div_ceil(drives.per_node);
        let memory_bytes = config.memory_bytes / nodes as u64;
        if memory_bytes < MEMORY_BYTES_MIN && config.given.contains("memory") {
            return Err(DriveError::Memory(nodes));
        }
        let cores = (usize::from(config.cores) / nodes).max(1) as u16;
        Ok(Self { nodes, cores, memory_bytes: memory_bytes.max(MEMORY_BYTES_MIN) })
    }
}

impl DriveServer {
    /// Returns the assignment for the next start of `node`, whose first drive is `first`.
    pub(super) fn assignment(
        &self,
        node: &NodeDrives,
        first: &FormattedDrive,
    ) -> Result<NodeAssignment, DriveError> {
        let (config, share, id) = (&self.config, self.share, node.record.node);
        let text = |path: &std::path::PathBuf| path.display().to_string();
        let cores = share.cores.min(first.cores_max.unwrap_or(u16::MAX));
        // Cores are pinned only if each gets a CPU of its own.
        let nth = self.nodes.borrow().iter().position(|other| other.id() == id).unwrap_or(usize::MAX);
        let cpus = machine::cpus().chunks_exact(share.cores.into()).nth(nth).map(<[usize]>::to_vec);
        let cpus = cpus.filter(|_| machine::cpus().len() >= share.nodes * usize::from(share.cores));
        let mut options = vec![
            ("data", vec![text(&node.drives[0].directory)]),
            ("device", node.drives.iter().filter_map(|drive| drive.device.as_ref()).map(text).collect()),
            ("node-id", vec![id.to_string()]),
            ("node-listen", vec![listen_address(&self.drives, node.record.slot())?.to_string()]),
            ("cores", vec![cores.to_string()]),
            ("memory", vec![share.memory_bytes.to_string()]),
            ("connections-max", vec![(config.connections_max / share.nodes as u32).max(16).to_string()]),
        ];
        if config.given.contains("index-memory") {
            options
                .push(("index-memory", vec![(config.index_bytes / share.nodes as u64).max(MIB).to_string()]));
        }
        // Processes cannot rotate one file together.
        let log = config.telemetry.request_log.as_ref().filter(|_| !config.telemetry.takes_output());
        if let Some(log) = log.filter(|_| config.telemetry.request_log_rotation.bytes_max.is_some()) {
            options.push(("request-log", vec![format!("{}.node{id}", log.display())]));
        }
        options.extend(self.seeds(node, first)?.map(|seeds| ("seeds", seeds)));
        Ok(NodeAssignment {
            options: options.into_iter().map(|(name, values)| (name.to_owned(), values)).collect(),
            other_directories: node.drives[1..].iter().map(|drive| drive.directory.clone()).collect(),
            cpus: cpus.unwrap_or_default(),
        })
    }

    /// Returns the seeds of a node, or `None` if those in the server's options apply.
    fn seeds(&self, node: &NodeDrives, first: &FormattedDrive) -> Result<Option<Vec<String>>, DriveError> {
        if !first.has_store {
            // The initial nodes must agree on their list, whichever drives are present now.
            return Ok(Some(node.record.seeds.clone()).filter(|seeds| !seeds.is_empty()));
        }
        // The cluster map has the nodes' addresses too, but these may have changed.
        let mut seeds = self.config.cluster.as_ref().map_or_else(Vec::new, |cluster| cluster.seeds.clone());
        for node in self.nodes.borrow().iter() {
            seeds.push(seed_address(&self.drives, node.drives.record.slot())?);
        }
        seeds.sort_unstable();
        seeds.dedup();
        Ok((seeds.len() >= NODES_MIN).then_some(seeds))
    }
}
