//! The options of a server with several drives, and of the node processes that it starts.
//!
//! A node process gets the command line and the environment of its supervisor. The hidden flag
//! `--drive-node` adds a [`NodeAssignment`], which replaces the options that differ between nodes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use stria_datadir::drives::{DriveSpec, DrivesConfig, NODE_ID_STRIDE};

use super::{
    Sync,
    resolve::{ConfigError, Raw, Reader, Values},
    table::OPTIONS,
};

/// The name of the hidden flag whose value is a [`NodeAssignment`] in JSON.
pub const ASSIGNMENT_FLAG: &str = "drive-node";

/// The part of its server that one node process runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeAssignment {
    /// Option values that replace those of the server. An empty list unsets the option.
    pub options: Vec<(String, Vec<String>)>,
    /// The directories of the node's other drives, which get a share of its volume files.
    pub other_directories: Vec<PathBuf>,
    /// The CPUs to which the node may pin its cores.
    pub cpus: Vec<usize>,
}

/// Decodes a [`NodeAssignment`] and applies its options to `values`.
pub(super) fn assign(json: &str, values: &mut Values) -> Result<NodeAssignment, ConfigError> {
    const INTERNAL: ConfigError = ConfigError::Cluster("--drive-node is internal\nhint: use --drive");
    let assignment: NodeAssignment = serde_json::from_str(json).map_err(|_| INTERNAL)?;
    values.remove("drive");
    for (name, given) in &assignment.options {
        let option = OPTIONS.iter().find(|option| option.name == name).ok_or(INTERNAL)?;
        values.insert(option.name, Raw { values: given.clone(), source: format!("--{name}") });
    }
    Ok(assignment)
}

/// Reads these options; `None` without `drive`.
pub(super) fn read(read: &Reader<'_>, sync: Sync) -> Result<Option<DrivesConfig>, ConfigError> {
    let Some((_, source)) = read.text("drive") else { return Ok(None) };
    let parse = |text: String| {
        text.parse().or_else(|wanted: &str| Reader::wrong("drive", (text, source.clone()), wanted.into()))
    };
    let drives = read.many("drive").into_iter().map(parse).collect::<Result<Vec<DriveSpec>, _>>()?;
    let is_flag = |name| read.text(name).is_some_and(|(_, source)| source.starts_with("--"));
    let conflicts = [
        (
            is_flag("data") && is_flag("drive"),
            "--data cannot be combined with --drive\nhint: remove --data; each drive is a data directory",
        ),
        (
            read.text("device").is_some(),
            "--device cannot be combined with --drive\nhint: use --drive DIR=DEVICE for each device",
        ),
        (
            sync != Sync::Always,
            "a server with --drive makes writes durable before it acknowledges them\nhint: remove --sync and --preset",
        ),
        (
            read.bool("witness")? || read.bool("bootstrap")?,
            "--witness and --bootstrap cannot be combined with --drive\nhint: use --data for that node",
        ),
        (
            read.address("listen")?.port() == 0 || read.address("node-listen")?.port() == 0,
            "a server with --drive needs fixed ports\nhint: set --listen and --node-listen to ports other than 0",
        ),
    ];
    if let Some((_, why)) = conflicts.into_iter().find(|(applies, _)| *applies) {
        return Err(ConfigError::Cluster(why));
    }
    // Other software also sets `NODE_ID`, so it counts only for a server that joins others.
    let given = read.text("node-id").filter(|(_, source)| source != "NODE_ID" || joins_other_servers(read));
    let server_id = given.map(|given| match given.0.parse() {
        Ok(id @ 1..NODE_ID_STRIDE) => Ok(id),
        _ => Reader::wrong("node-id", given, "with --drive, use an id from 1 to 255".to_owned()),
    });
    Ok(Some(DrivesConfig {
        drives,
        per_node: read.count("drives-per-node")? as usize,
        may_share_file_system: read.bool("allow-shared-drives")?,
        server_id: server_id.transpose()?,
        node_listen: read.address("node-listen")?,
    }))
}

/// Whether the options name other servers, through seeds or a join token.
pub(super) fn joins_other_servers(read: &Reader<'_>) -> bool {
    ["seeds", "cluster-token"]
        .into_iter()
        .any(|name| read.text(name).is_some_and(|(text, _)| !text.is_empty()))
}
