//! `drive.json`, which makes a directory a drive of a server, and the inspection of a drive.
//!
//! These functions block for as long as a drive hangs. [`inspect_all`] bounds the wait.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use stria_base::{Secret, checksum::crc32c};
use stria_placement::NodeId;

use crate::{
    DataDir, DataDirError, MINIO_DIRECTORY, NODE_FILE, PLACEHOLDERS, SECRET_FILE,
    drives::{DriveSpec, NODE_ID_STRIDE},
};

/// The file that makes a data directory one of the drives of a server.
pub const DRIVE_FILE: &str = "drive.json";
/// An empty file on a drive whose node is known to have left the cluster.
pub const REMOVED_FILE: &str = "removed";
/// Files that all nodes of a server have in common, so that a damaged copy can be outvoted.
pub const SHARED_FILES: [&str; 3] = [SECRET_FILE, "credentials.json", "encryption.keys"];
/// Entries that an interrupted formatting leaves behind.
const LEFTOVERS: [&str; 5] = ["lock", "reserve", SECRET_FILE, "cluster.secret.new", "drive.json.new"];
/// A drive that takes longer to inspect counts as failed.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// The identity of a drive. It is written once, and the names are part of the on-disk format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveRecord {
    /// A random id that all drives of one server share, as 32 hex digits.
    pub server: String,
    /// The node that the drive belongs to.
    pub node: u16,
    /// The nodes with which the server was formatted, which form or join its cluster together.
    /// A server that has grown from a single data directory has only the node of that directory.
    pub initial_nodes: Vec<u16>,
    /// The node that must be removed once this one has joined.
    pub replaces: Option<u16>,
}

/// The contents of `drive.json`. The checksum tells a damaged record from that of another server.
#[derive(Serialize, Deserialize)]
struct DriveFile {
    drive: DriveRecord,
    crc32c: u32,
}

impl DriveRecord {
    /// The `--node-id` of the drive's server.
    pub fn server_id(&self) -> u16 {
        self.node % NODE_ID_STRIDE
    }

    fn checksum(&self) -> u32 {
        crc32c(&serde_json::to_vec(self).expect("a record of plain fields encodes"))
    }

    /// Formats a drive. The record is written last, so the drive is unformatted after a crash.
    pub fn write(&self, directory: &DataDir, secret: Option<&Secret>) -> Result<(), DataDirError> {
        match secret {
            Some(secret) => directory.write_cluster_secret(secret)?,
            None => directory.remove(SECRET_FILE)?,
        }
        directory.write_json(DRIVE_FILE, &DriveFile { drive: self.clone(), crc32c: self.checksum() })
    }
}

/// Durably marks the drive `spec` as removed, if it still has the record `expected`.
///
/// # Errors
/// If the drive cannot be written.
pub fn mark_removed(spec: DriveSpec, expected: &DriveRecord) -> io::Result<()> {
    let drive = inspect(spec);
    if drive.formatted().is_none_or(|found| found.record != *expected) {
        return Ok(());
    }
    fs::File::create(drive.spec.directory.join(REMOVED_FILE))?;
    fs::File::open(&drive.spec.directory)?.sync_all()
}

/// A drive with a valid record.
#[derive(Clone)]
pub struct FormattedDrive {
    /// The contents of `drive.json`.
    pub record: DriveRecord,
    /// Whether a node has ever started on this drive, or it has a store from before its formatting.
    pub has_started: bool,
    /// The contents of each of [`SHARED_FILES`] that exists.
    pub shared_files: [Option<Vec<u8>>; SHARED_FILES.len()],
}

/// The contents of a drive's directory.
#[derive(Clone)]
pub enum DriveContents {
    /// The drive is new, or it is not mounted.
    Empty,
    /// The drive belongs to some server.
    Formatted(FormattedDrive),
    /// The drive is the data directory of a server with `--data`, and holds this node if that
    /// server belongs to a cluster.
    Store(Option<NodeId>),
    /// The drive must be neither used nor formatted, for this reason.
    Unusable(String),
}

/// The result of inspecting a drive.
#[derive(Clone)]
pub struct InspectedDrive {
    /// The drive as the options name it.
    pub spec: DriveSpec,
    /// The device number of the file system that holds the directory, or would hold it.
    pub file_system: Option<u64>,
    /// The contents of its directory.
    pub contents: DriveContents,
}

impl InspectedDrive {
    /// Returns `None` if the drive has no valid record.
    pub fn formatted(&self) -> Option<&FormattedDrive> {
        match &self.contents {
            DriveContents::Formatted(formatted) => Some(formatted),
            DriveContents::Empty | DriveContents::Store(_) | DriveContents::Unusable(_) => None,
        }
    }
}

/// Inspects drives in parallel, without writing to them.
pub fn inspect_all(drives: &[DriveSpec]) -> Vec<InspectedDrive> {
    let start = |spec: &DriveSpec| {
        let ((sender, receiver), spec) = (mpsc::channel(), spec.clone());
        // A thread that cannot be spawned drops the sender, which is reported like a timeout.
        let _ =
            thread::Builder::new().name("inspect".into()).spawn(move || sender.send(inspect(spec)).is_ok());
        receiver
    };
    let (receivers, deadline) =
        (Vec::from_iter(drives.iter().map(start)), Instant::now() + INSPECTION_TIMEOUT);
    let collect = |(receiver, spec): (mpsc::Receiver<InspectedDrive>, &DriveSpec)| {
        receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).unwrap_or_else(|_| {
            let contents = DriveContents::Unusable("the drive does not respond".to_owned());
            InspectedDrive { spec: spec.clone(), file_system: None, contents }
        })
    };
    receivers.into_iter().zip(drives).map(collect).collect()
}

/// Inspects one drive, without writing to it.
pub fn inspect(spec: DriveSpec) -> InspectedDrive {
    let existing = spec.directory.ancestors().find_map(|path| fs::metadata(path).ok());
    let contents =
        read_contents(&spec.directory).unwrap_or_else(|error| DriveContents::Unusable(error.to_string()));
    InspectedDrive { spec, file_system: existing.map(|found| found.dev()), contents }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn read_contents(directory: &Path) -> io::Result<DriveContents> {
    let read = |name: &str| if_exists(fs::read(directory.join(name)));
    let has_store = crate::read_store(directory).map_err(io::Error::other)?.is_some();
    let Some(bytes) = read(DRIVE_FILE)? else {
        if has_store {
            return Ok(DriveContents::Store(crate::read_node_id(directory).map_err(io::Error::other)?));
        }
        if directory.join(MINIO_DIRECTORY).exists() {
            let why = "it holds MinIO's data; copy that to empty drives with `stria migrate`";
            return Ok(DriveContents::Unusable(why.to_owned()));
        }
        for entry in if_exists(fs::read_dir(directory))?.into_iter().flatten() {
            let name = entry?.file_name();
            if !LEFTOVERS.iter().chain(&PLACEHOLDERS).any(|leftover| name == *leftover) {
                let name = name.display();
                return Ok(DriveContents::Unusable(format!("it has no {DRIVE_FILE}, but contains {name}")));
            }
        }
        return Ok(DriveContents::Empty);
    };
    if serde_json::from_slice::<serde_json::Value>(&bytes).is_ok_and(|it| it["drive"]["position"].is_u64()) {
        return Ok(DriveContents::Unusable("an earlier, incompatible version has formatted it".to_owned()));
    }
    let file = serde_json::from_slice::<DriveFile>(&bytes).ok();
    let Some(file) = file.filter(|file| file.crc32c == file.drive.checksum()) else {
        return Ok(DriveContents::Unusable(format!("its {DRIVE_FILE} is corrupt")));
    };
    let [secret, credentials, keys] = SHARED_FILES.map(read);
    Ok(DriveContents::Formatted(FormattedDrive {
        record: file.drive,
        has_started: has_store || directory.join(NODE_FILE).try_exists()?,
        shared_files: [secret?, credentials?, keys?],
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drive_json_keeps_its_stored_names() {
        let json = r#"{"drive":{"server":"ab","node":257,"initial_nodes":[1,257],"replaces":1},"crc32c":7}"#;
        let file: DriveFile = serde_json::from_str(json).expect("decodes");
        assert_eq!(serde_json::to_string(&file).expect("encodes"), json);
    }
}
