//! The options that name the drives of a host.

use std::path::PathBuf;

use stria_datadir::drives::{DRIVE_ID_STRIDE, DriveSpec, DrivesConfig};

use super::{
    ClusterConfig, Sync,
    host_id::GivenHostId,
    resolve::{ConfigError, Reader},
};

/// The largest number of paths that one pattern may stand for.
const PATHS_MAX: usize = 1024;

/// Refuses a URL, which the file system would take for a relative path.
fn check_local(option: &'static str, text: &str, source: &str) -> Result<(), ConfigError> {
    if !text.contains("://") {
        return Ok(());
    }
    let wanted = "use a local path, not a URL; the hosts of a cluster find each other with --seeds";
    Reader::wrong(option, (text.to_owned(), source.to_owned()), wanted.to_owned())
}

/// Returns the paths that a value of `option` stands for. As in MinIO, each range such as `{1...4}`
/// or `{01...12}` multiplies them.
pub(super) fn expand(option: &'static str, pattern: &str, source: &str) -> Result<Vec<String>, ConfigError> {
    check_local(option, pattern, source)?;
    let wrong = |wanted: &str| Reader::wrong(option, (pattern.to_owned(), source.to_owned()), wanted.into());
    let (mut paths, mut rest) = (vec![String::new()], pattern);
    while let Some((before, after)) = rest.split_once('{').filter(|(_, after)| after.contains("..")) {
        let Some((range, tail)) = after.split_once('}') else { break };
        let bounds = range
            .split_once("...")
            .and_then(|(first, last)| Some((first.parse::<u16>().ok()?..=last.parse().ok()?, first.len())));
        let Some((numbers, width)) = bounds.filter(|(numbers, _)| !numbers.is_empty()) else {
            return wrong("write a range with rising numbers and three dots, as in /mnt/d{1...4}");
        };
        if paths.len() * numbers.len() > PATHS_MAX {
            return wrong(&format!("use at most {PATHS_MAX} paths"));
        }
        let extend =
            |path: String| numbers.clone().map(move |number| format!("{path}{before}{number:0width$}"));
        (paths, rest) = (paths.into_iter().flat_map(extend).collect(), tail);
    }
    Ok(paths.into_iter().map(|path| path + rest).collect())
}

/// Returns the expanded values of `option`.
pub(super) fn paths(read: &Reader<'_>, option: &'static str) -> Result<Vec<String>, ConfigError> {
    let Some((_, source)) = read.text(option) else { return Ok(Vec::new()) };
    let expanded: Result<Vec<_>, _> =
        read.many(option).iter().map(|it| expand(option, it, &source)).collect();
    Ok(expanded?.concat())
}

pub(super) fn data_directory(read: &Reader<'_>) -> Result<PathBuf, ConfigError> {
    let (text, source) = read.text("data").expect("it has a default");
    if expand("data", &text, &source)? != [text.as_str()] {
        return Reader::wrong("data", (text, source), "use --drive for several directories".to_owned());
    }
    Ok(text.into())
}

/// Reads these options; `None` without `drive`.
pub(super) fn read(read: &Reader<'_>, sync: Sync) -> Result<Option<DrivesConfig>, ConfigError> {
    let Some((_, source)) = read.text("drive") else { return Ok(None) };
    let parse = |text: String| {
        text.parse().or_else(|wanted: &str| Reader::wrong("drive", (text, source.clone()), wanted.into()))
    };
    let drives = paths(read, "drive")?.into_iter().map(parse).collect::<Result<Vec<DriveSpec>, _>>()?;
    let is_flag = |name| read.text(name).is_some_and(|(_, source)| source.starts_with("--"));
    let conflicts = [
        (
            is_flag("data") && is_flag("drive"),
            "--data cannot be combined with --drive\nhint: remove --data; each drive is a data directory",
        ),
        (
            read.text("device").is_some(),
            "--device cannot be combined with --drive\nhint: use --drive DEVICE for each device",
        ),
        (
            sync != Sync::Always,
            "a server with --drive makes writes durable before it acknowledges them\nhint: remove --sync and --preset",
        ),
        (
            read.bool("witness")? || read.bool("bootstrap")?,
            "--witness and --bootstrap cannot be combined with --drive\nhint: use --data for that host; a host with --drive creates a cluster alone if it has no seeds",
        ),
    ];
    if let Some((_, why)) = conflicts.into_iter().find(|(applies, _)| *applies) {
        return Err(ConfigError::Cluster(why));
    }
    // Other software also sets `NODE_ID`, so it counts only for a server that joins others.
    let given = read.text("node-id").filter(|(_, source)| source != "NODE_ID" || joins_other_servers(read));
    let host_id = given.map(|given| match GivenHostId::read(read) {
        Ok(Some(GivenHostId { number: id @ 1..DRIVE_ID_STRIDE, .. })) => Ok(id),
        _ => Reader::wrong("node-id", given, "with --drive, use an id from 1 to 255, or a name".to_owned()),
    });
    Ok(Some(DrivesConfig {
        drives,
        is_data_directory: false,
        may_have_grown: true,
        may_share_file_system: read.bool("allow-shared-drives")?,
        host_id: host_id.transpose()?,
        joins_other_servers: joins_other_servers(read),
        has_root_credentials: read.text("root-access-key").is_some(),
    }))
}

/// Describes the directory of `data` as the only drive of its host.
pub(super) fn of_data_directory(
    read: &Reader<'_>,
    cluster: Option<&ClusterConfig>,
) -> Result<DrivesConfig, ConfigError> {
    let path = data_directory(read)?;
    let directory = std::path::absolute(&path).unwrap_or(path).components().collect();
    let device = match &paths(read, "device")?[..] {
        [device] => Some(device.into()),
        _ => None,
    };
    Ok(DrivesConfig {
        drives: vec![DriveSpec { directory, device }],
        is_data_directory: true,
        // A member with only `NODE_ID` looks standalone once it has lost its stored secret.
        may_have_grown: read.text("node-id").is_some(),
        may_share_file_system: read.bool("allow-shared-drives")?,
        host_id: cluster.map(|cluster| cluster.id.0),
        joins_other_servers: joins_other_servers(read),
        has_root_credentials: read.text("root-access-key").is_some(),
    })
}

/// Whether the options name other servers, through seeds or a join token.
fn joins_other_servers(read: &Reader<'_>) -> bool {
    ["seeds", "cluster-token"]
        .into_iter()
        .any(|name| read.text(name).is_some_and(|(text, _)| !text.is_empty()))
}
