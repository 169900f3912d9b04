//! `stria tools copy`: copies a stopped store to a directory that `stria serve --data` can open.
//!
//! The data directory stays locked throughout. A marker file flags the copy as incomplete, and
//! store.json is written only after everything else is durable.

mod copier;

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use stria_base::units::print_size;
use stria_datadir::{
    DataDir, DataDirError, DriveRecords, INCOMPLETE, MEMBER_FILE, SECRET_FILE, STORE_COPY_FILE, STORE_FILE,
    StoreRecord, VolumeRecord,
    drives::{
        list::LIST_FILE,
        record::{DRIVE_FILE, REMOVED_FILE},
    },
    layout::{fence_previous_writer, load_store},
    open_meta, read_drive_id,
    volumes::VolumePath,
};
use stria_engine::keys;
use stria_store::{VolumeImage, replay};

use self::copier::Copier;
use crate::{
    error::OfflineError,
    flags::parse_rate,
    info,
    offline::{on_core, open_disks},
    output::{Outcome, Report},
    target::Target,
};

#[derive(Args)]
pub struct CopyArgs {
    /// Destination directory; must be new or empty
    folder: String,
    /// Maximum bytes read per second, such as 100M
    #[arg(long, value_name = "SIZE")]
    rate: Option<String>,
}

pub fn run(args: CopyArgs, target: &Target) -> Outcome {
    let folder = args.folder;
    if folder.contains("://") {
        let problem = "is a URL, but this command copies to a local directory";
        return Err(format!("'{folder}' {problem}\nhint: use `stria backup add`").into());
    }
    let done = copy_store(target, folder.as_ref(), args.rate.as_deref().map(parse_rate).transpose()?)?;
    Ok(Report::lines(done.lines(), done.to_json()).with_problem(!done.is_complete()))
}

/// Files that are not copied verbatim. The copy gets its own store.json, and
/// is not a member of a cluster.
const NOT_COPIED: [&str; 7] =
    [STORE_FILE, STORE_COPY_FILE, MEMBER_FILE, SECRET_FILE, DRIVE_FILE, LIST_FILE, REMOVED_FILE];

/// A copy failed. Where a remedy is known, the message ends with a `hint:` line.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The store cannot be read.
    #[error(transparent)]
    Store(OfflineError),
    /// Another process has locked the data directory.
    #[error("{} is in use, and only a stopped store can be copied\nhint: stop the server, or use `stria backup add` while it runs", .0.display())]
    InUse(PathBuf),
    /// Rows reference erasure-coded bodies, whose other fragments are on other drives.
    #[error(
        "this drive has erasure-coded objects, but only one fragment of each\nhint: back up the whole store with `stria backup add`"
    )]
    CodedBodies,
    /// The rows of a bucket are moving between placement groups.
    #[error("a bucket is being resharded\nhint: start the server, and wait until that has ended")]
    Resharding,
    /// The options name several drives.
    #[error(
        "this command copies only one drive\nhint: use `stria backup add` for the whole store, or set --data to one drive"
    )]
    SeveralDrives,
    /// The destination is not empty.
    #[error("{} is not empty\nhint: use a new or empty directory", .0.display())]
    NotEmpty(PathBuf),
    /// The destination is inside the data directory.
    #[error("{} is inside the data directory, and would be lost with it\nhint: use a directory elsewhere", .0.display())]
    Inside(PathBuf),
    /// A volume has no valid copy of its superblock or device map.
    #[error("cannot read the header of {}\nhint: run `stria fsck` for details", .0.display())]
    NoHead(PathBuf),
    /// A file cannot be read or written.
    #[error("copy failed: {}: {}{}", .0.display(), .1, io_hint(.1))]
    Io(PathBuf, #[source] io::Error),
}

impl<E: Into<OfflineError>> From<E> for CopyError {
    fn from(error: E) -> Self {
        Self::Store(error.into())
    }
}

fn io_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull => "\nhint: use a directory with more free space",
        io::ErrorKind::PermissionDenied => "\nhint: run the command as the server's user, or as root",
        _ => "",
    }
}

fn of(path: &Path) -> impl FnOnce(io::Error) -> CopyError + '_ {
    |error| CopyError::Io(path.to_owned(), error)
}

/// A finished copy.
#[derive(Debug)]
pub struct CopyReport {
    /// Absolute path of the directory with the copy.
    pub path: PathBuf,
    /// Number of bytes that were read from the volumes.
    pub bytes: u64,
    /// Of a drive of a cluster: how many placement groups it stores, and how many there are; `None`
    /// without a cluster.
    pub part: Option<(usize, usize)>,
    /// Number of bytes that the drives could not read; they are zeros in the copy.
    pub unreadable_bytes: u64,
    /// Whether the root keys of encryption are in the copy.
    pub has_keys: bool,
    /// Whether root's credentials are in the copy; else they come from the server's options.
    pub has_credentials: bool,
    /// Whether the store has remotes or sites, from which the copy is cut off.
    pub has_suspended_services: bool,
    /// How long the copy took.
    pub took: Duration,
}

impl CopyReport {
    /// The copy as JSON.
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "path": self.path,
            "bytes": self.bytes,
            "unreadable_bytes": self.unreadable_bytes,
            "placement_groups_missing": self.part.map_or(0, |(stored, all)| all - stored),
            "has_encryption_keys": self.has_keys,
            "has_credentials": self.has_credentials,
            "has_suspended_services": self.has_suspended_services,
            "milliseconds": self.took.as_millis() as u64,
        })
    }

    /// Whether the copy has all objects and all their data.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unreadable_bytes == 0 && self.part.is_none_or(|(stored, all)| stored == all)
    }

    /// Formats the result as text.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let (path, seconds) = (self.path.display(), self.took.as_secs_f64());
        let mut lines = vec![format!("copy            {path}: {} in {seconds:.1} s", print_size(self.bytes))];
        if self.unreadable_bytes > 0 {
            let lost = print_size(self.unreadable_bytes);
            lines.push(format!(
                "WARNING         {lost} could not be read from the drives; `stria fsck --data {path}` lists the affected objects"
            ));
        }
        if let Some((stored, all)) = self.part.filter(|(stored, all)| stored < all) {
            lines.push(format!(
                "WARNING         this drive has current data for only {stored} of {all} PGs; the others are stale or missing in the copy"
            ));
        }
        lines.push(match self.has_keys {
            true => "keys            the copy contains encryption.keys; protect it like the store".to_owned(),
            false => "WARNING         the root encryption keys (--encryption-keys) are NOT in the copy; back them up separately".to_owned(),
        });
        if self.has_suspended_services {
            lines.push("services        in the copy, remotes and lifecycle rules are paused, tiers are read-only and no site is linked; see `stria remote resume`, `lifecycle resume` and `tier take-over`".to_owned());
        }
        let root = if self.has_credentials { "" } else { " and root's credentials" };
        lines.push(format!(
            "not included    the server's options{root}; also copy the configuration file with its identities"
        ));
        lines.push(format!(
            "to restore      stria tools copy ./NEW --data {path} && stria serve --data ./NEW"
        ));
        lines
    }
}

/// Copies the store in the data directory of `config` into the directory `target`, which is created
/// when it is missing, reading at most `rate` bytes a second.
///
/// # Errors
/// See [`CopyError`]. What was copied until then stays, with a note that it is incomplete.
fn copy_store(config: &Target, target: &Path, rate: Option<u64>) -> Result<CopyReport, CopyError> {
    let (begun, data) = (Instant::now(), config.only_drive().map_err(|_| CopyError::SeveralDrives)?);
    // A store that cannot be copied is refused before the destination is created.
    load_store(data)?;
    let inside = std::path::absolute(target).and_then(|path| Ok(path.starts_with(data.canonicalize()?)));
    if inside.is_ok_and(|inside| inside) {
        return Err(CopyError::Inside(target.to_owned()));
    }
    let directory = DataDir::hold(data).map_err(|error| match error {
        DataDirError::Held { path, .. } => CopyError::InUse(path),
        other => other.into(),
    })?;
    let (record, paths) = load_store(directory.path())?;
    fence_previous_writer(&directory, &paths, std::thread::sleep)?;
    crate::offline::verified_buckets(data)?;
    let part = stored_pgs(&directory)?;
    let is_member = part.is_some() || directory.records().contains(MEMBER_FILE);
    if is_member && has_coded_bodies(&record, &paths)? {
        return Err(CopyError::CodedBodies);
    }
    let images = images(&paths)?;
    let target = begin(target)?;
    copy_meta(&directory, &target)?;
    let mut copier = Copier::new(rate);
    copy(data, &target, &images, &mut copier)?;
    // A restore that is only a test must not send events again, or write to other sites.
    let has_suspended_services = open_meta(&target.join("meta"))?.suspend_services()?;
    finish(data, &target)?;
    Ok(CopyReport {
        part,
        bytes: copier.bytes,
        unreadable_bytes: copier.unreadable_bytes,
        has_keys: target.join("encryption.keys").exists() && config.encryption_keys.is_none(),
        has_credentials: target.join("credentials.json").exists(),
        has_suspended_services,
        took: begun.elapsed(),
        path: target,
    })
}

/// For a drive of a cluster, returns the number of PGs that it stores and the total number.
fn stored_pgs(from: &DataDir) -> Result<Option<(usize, usize)>, CopyError> {
    let metadata = from.metadata()?.open()?;
    let map = metadata.snapshot().cluster.clone();
    if !map.has_mappings() {
        return Ok(None);
    }
    if metadata.snapshot().states.reshardings().next().is_some() {
        return Err(CopyError::Resharding);
    }
    // Without node.json, no PG is known to be current, unless the cluster has only one drive.
    let only_drive = map.drives.keys().next().copied().filter(|_| map.drives.len() == 1);
    let drive = read_drive_id(from.path())?.or(only_drive).unwrap_or_default();
    let stored = map.pgs.iter().filter(|entry| entry.last_acting.contains(&drive)).count();
    Ok(Some((stored, map.pgs.len())))
}

/// Copies the metadata database, converting that of a cluster to a standalone one.
fn copy_meta(from: &DataDir, target: &Path) -> Result<(), CopyError> {
    let to = target.join("meta");
    from.metadata()?.open()?.copy_to(&to)?;
    let mut copy = open_meta(&to)?;
    // The original may sign entries that the copy lacks.
    copy.freeze_ledgers()?;
    if copy.snapshot().cluster.has_mappings() {
        copy.leave_cluster()?;
    }
    Ok(())
}

/// Creates the destination with its incomplete marker. Only the owner may access it, because it
/// will contain keys.
fn begin(target: &Path) -> Result<PathBuf, CopyError> {
    stria_datadir::create_private_dir(target).map_err(of(target))?;
    let target = target.canonicalize().map_err(of(target))?;
    if target.join(INCOMPLETE).exists() {
        return Err(DataDirError::Incomplete { path: target }.into());
    }
    if fs::read_dir(&target).map_err(of(&target))?.next().is_some() {
        return Err(CopyError::NotEmpty(target));
    }
    for folder in ["meta", "volumes"] {
        stria_datadir::create_private_dir(&target.join(folder)).map_err(of(&target))?;
    }
    fs::write(target.join(INCOMPLETE), "").map_err(of(&target))?;
    Ok(target)
}

/// Whether the stopped store has the layout of an erasure-coded body.
fn has_coded_bodies(record: &StoreRecord, paths: &[VolumePath]) -> Result<bool, CopyError> {
    let (uuid, paths) = (u128::from_str_radix(&record.uuid, 16).unwrap_or_default(), paths.to_vec());
    Ok(on_core(async move |env| {
        let mut is_found = false;
        for pg in replay(&env, uuid, open_disks(&env, &paths).await?).await?.into_recovered_pgs() {
            pg.each(|key, _| is_found |= keys::reserved_id(keys::RowKind::Layout, key).is_some());
        }
        Ok(is_found)
    })?)
}

/// Finds out what has to be copied of each volume of a stopped server: the volume's image.
fn images(paths: &[VolumePath]) -> Result<Vec<VolumeImage>, CopyError> {
    let heads = info::heads(paths.to_vec())?;
    let image = |(path, head): (&VolumePath, Option<stria_store::VolumeHead>)| {
        let parts = head.and_then(|head| head.info.zip(head.map));
        let (info, map) = parts.ok_or_else(|| CopyError::NoHead(path.path.clone()))?;
        Ok(VolumeImage::new(&info, &map))
    };
    paths.iter().zip(heads).map(image).collect()
}

/// Copies files and volumes into the directory `target`, durably.
fn copy(data: &Path, target: &Path, images: &[VolumeImage], copier: &mut Copier) -> Result<(), CopyError> {
    let records = DriveRecords::of(data);
    for name in records.names()?.iter().filter(|name| !NOT_COPIED.contains(&name.as_str())) {
        if let Some(content) = records.read(name)? {
            DriveRecords::of(target).write(name, &content)?;
        }
    }
    let (record, paths) = load_store(data)?;
    copier.begin(images);
    for image in images {
        let Some(path) = paths.iter().find(|path| path.id == image.volume) else { continue };
        copier.volume(path, image, &target.join(&volume_record(image.volume.0).path))?;
    }
    copier.end();
    assert_eq!(images.len(), record.volumes.len(), "every volume has an image");
    Ok(())
}

/// The entry in store.json for a volume of the copy. There every volume is a file, also when the
/// original is a device.
fn volume_record(number: u16) -> VolumeRecord {
    VolumeRecord { path: format!("volumes/{number:04}").into(), base_bytes: 0, bytes: None }
}

/// Turns the copied files into a store that can be served: writes store.json and removes the note
/// that the copy is incomplete.
fn finish(data: &Path, target: &Path) -> Result<(), CopyError> {
    let record = stria_datadir::read_store(data)?.ok_or_else(|| DataDirError::NoStore(data.to_owned()))?;
    let volumes = (0..record.volumes.len()).map(|number| volume_record(number as u16)).collect();
    stria_datadir::write_store(target, &StoreRecord { volumes, ..record })?;
    fs::remove_file(target.join(INCOMPLETE)).map_err(of(target))?;
    fs::File::open(target).and_then(|folder| folder.sync_all()).map_err(of(target))
}
