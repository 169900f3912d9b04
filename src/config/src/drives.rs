//! The options of a server with several drives.

use stria_datadir::drives::{DriveSpec, DrivesConfig, NODE_ID_STRIDE};

use super::{
    Sync,
    resolve::{ConfigError, Reader},
};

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
        may_share_file_system: read.bool("allow-shared-drives")?,
        server_id: server_id.transpose()?,
        joins_other_servers: joins_other_servers(read),
    }))
}

/// Whether the options name other servers, through seeds or a join token.
fn joins_other_servers(read: &Reader<'_>) -> bool {
    ["seeds", "cluster-token"]
        .into_iter()
        .any(|name| read.text(name).is_some_and(|(text, _)| !text.is_empty()))
}
