//! `stria backup`: copies a store, served or stopped, into a folder that `stria serve --data` opens.
//!
//! Invariant: the copy gets its store.json when all else is on stable media, and a note says until then that it is
//! incomplete. A copy of a served store is valid only when the server gave no space out again until the last byte was
//! copied. Runs on the main thread of the command; may block.

mod copier;
mod lease;

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use stria_admin::client::AdminError;
use stria_base::units::print_size;
use stria_store::VolumeImage;

use self::{copier::Copier, lease::Lease};
use crate::{
    cli::info,
    config::Config,
    datadir::{
        self, DataDir, DataDirError, INCOMPLETE, SECRET_FILE, StoreRecord, VolumeRecord, open_meta,
        volumes::VolumePath,
    },
    server::{self, ServeError, cluster, wait_for_last_writes},
};

/// Files of a data directory that are not copied as they are: the lock is that of the running server, a backup gets a store.json of its own,
/// and it is no node of a cluster.
const NOT_COPIED: [&str; 4] = ["lock", "store.json", cluster::node_record::NODE_FILE, SECRET_FILE];
/// Why there is no backup. Each error prints as one line with the remedy.
#[derive(Debug)]
pub enum BackupError {
    /// The store cannot be read.
    Store(ServeError),
    /// The server does not answer as it should.
    Admin(AdminError),
    /// The server refuses, or gave the backup up; the text says why and what to do.
    Refused(String),
    /// The folder for the backup has something in it.
    NotEmpty(PathBuf),
    /// The folder for the backup lies in the data directory.
    Inside(PathBuf),
    /// No copy of a volume's superblock verifies, or no copy of its device map.
    NoHead(PathBuf),
    /// A file cannot be read or written.
    Io(PathBuf, io::Error),
}

impl<E: Into<ServeError>> From<E> for BackupError {
    fn from(error: E) -> Self {
        Self::Store(error.into())
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(error) => write!(f, "{error}"),
            Self::Admin(error) => write!(f, "{error}"),
            Self::Refused(why) => write!(f, "no backup: {}", why.trim_end()),
            Self::NotEmpty(path) => {
                write!(f, "{} is not empty: name a new folder, or delete what is there", path.display())
            }
            Self::Inside(path) => write!(
                f,
                "{} lies in the data directory, and would be lost with it: name a folder elsewhere",
                path.display()
            ),
            Self::NoHead(path) => write!(f, "{} cannot be read: `stria fsck` says more", path.display()),
            Self::Io(path, error) => {
                write!(f, "no backup: {}: {error}", path.display())?;
                match error.kind() {
                    io::ErrorKind::StorageFull => f.write_str("; name a folder with more room"),
                    io::ErrorKind::PermissionDenied => {
                        f.write_str("; run it as the user of the server, or as root")
                    }
                    _ => Ok(()),
                }
            }
        }
    }
}

impl std::error::Error for BackupError {}

fn of(path: &Path) -> impl FnOnce(io::Error) -> BackupError + '_ {
    |error| BackupError::Io(path.to_owned(), error)
}

/// A finished backup.
#[derive(Debug)]
pub struct Done {
    /// Absolute path of the folder with the backup.
    pub path: PathBuf,
    /// Number of bytes that were read from the volumes.
    pub bytes: u64,
    /// Of a node of a cluster: how many placement groups it stores, and how many there are; `None` without a cluster.
    pub part: Option<(usize, usize)>,
    /// Number of bytes that the drives could not read; they are zeros in the backup.
    pub unreadable_bytes: u64,
    /// Whether the root keys of encryption are in the backup.
    pub has_keys: bool,
    /// Whether root's credentials are in the backup; else they come from the server's options.
    pub has_credentials: bool,
    /// How long the backup took.
    pub took: Duration,
}

impl Done {
    /// The backup as JSON.
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "path": self.path,
            "bytes": self.bytes,
            "unreadable_bytes": self.unreadable_bytes,
            "placement_groups_missing": self.part.map_or(0, |(stored, all)| all - stored),
            "has_encryption_keys": self.has_keys,
            "has_credentials": self.has_credentials,
            "milliseconds": self.took.as_millis() as u64,
        })
    }

    /// Whether the backup has all objects, and all of their bytes.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.unreadable_bytes == 0 && self.part.is_none_or(|(stored, all)| stored == all)
    }

    /// The backup as lines for a person.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let (path, seconds) = (self.path.display(), self.took.as_secs_f64());
        let mut lines = vec![format!("backup          {path}: {} in {seconds:.1} s", print_size(self.bytes))];
        if self.unreadable_bytes > 0 {
            let lost = print_size(self.unreadable_bytes);
            lines.push(format!(
                "WARNING         the drives did not give {lost}: `stria fsck --data {path}` names the objects"
            ));
        }
        if let Some((stored, all)) = self.part.filter(|(stored, all)| stored < all) {
            lines.push(format!(
                "WARNING         this node is up to date in {stored} of {all} placement groups: of the others it has what it had when it last stored them, or NOTHING"
            ));
        }
        lines.push(match self.has_keys {
            true => "keys            encryption.keys is in it: guard it like the store".to_owned(),
            false => "WARNING         the root keys of encryption lie elsewhere (--encryption-keys) and are NOT in it: back them up too".to_owned(),
        });
        let root = if self.has_credentials { "" } else { " and root's credentials" };
        lines.push(format!(
            "not in it       the server's options{root}: copy the configuration file with its identities too"
        ));
        lines.push(format!("to use it       stria serve --data {path}"));
        lines
    }
}

/// Copies the store in the data directory of `config` into the folder `target`, which is made when it is missing,
/// reading at most `rate` bytes a second.
///
/// # Errors
/// See [`BackupError`]. What was copied until then stays, with a note that it is incomplete.
pub fn backup(config: &Config, target: &Path, rate: Option<u64>) -> Result<Done, BackupError> {
    let (begun, data) = (Instant::now(), &config.data);
    if !data.join("store.json").exists() {
        return Err(ServeError::NoStore(data.clone()).into());
    }
    let inside = std::path::absolute(target).and_then(|path| Ok(path.starts_with(data.canonicalize()?)));
    if inside.is_ok_and(|inside| inside) {
        return Err(BackupError::Inside(target.to_owned()));
    }
    let target = begin(target)?;
    let mut copier = Copier::new(rate);
    let part = match DataDir::hold(data) {
        Ok(directory) => {
            let (_, paths) = server::kept_store(&directory)?;
            wait_for_last_writes(&paths)?;
            crate::cli::offline::verified_buckets(data)?;
            let part = copy_meta(&directory.meta_path()?, &target)?;
            let images = images(&paths)?;
            copy(data, &target, &images, &mut copier, None)?;
            part
        }
        Err(DataDirError::Held { .. }) => {
            let admin = info::admin_port(config).map_err(BackupError::Refused)?;
            let (lease, images) = Lease::begin(info::connect(admin, config))?;
            // The database of buckets is copied after the volumes' images (what to copy of each volume) were taken, so
            // that it has every bucket whose rows are in the images, unless the bucket was deleted meanwhile.
            let part = copy_meta(&datadir::meta_path(data)?, &target)?;
            copy(data, &target, &images, &mut copier, Some(&lease))?;
            lease.end()?;
            part
        }
        Err(error) => return Err(error.into()),
    };
    finish(data, &target)?;
    Ok(Done {
        part,
        bytes: copier.bytes,
        unreadable_bytes: copier.unreadable_bytes,
        has_keys: target.join("encryption.keys").exists() && config.encryption_keys.is_none(),
        has_credentials: target.join("credentials.json").exists(),
        took: begun.elapsed(),
        path: target,
    })
}

/// Copies the database of buckets. The copy of a node's database is that of a server on its own. Returns how many placement groups the node
/// stores, and how many there are; `None` without a cluster.
fn copy_meta(from: &Path, target: &Path) -> Result<Option<(usize, usize)>, BackupError> {
    let to = target.join("meta");
    open_meta(from)?.copy_to(&to)?;
    let mut copy = open_meta(&to)?;
    let map = copy.snapshot().cluster.clone();
    let node =
        cluster::node_record::read_node_id(from.parent().unwrap_or(from))?.filter(|_| map.has_mappings());
    let Some(node) = node else { return Ok(None) };
    copy.leave_cluster()?;
    let stored = map.pgs.iter().filter(|entry| entry.last_acting.contains(&node)).count();
    Ok(Some((stored, map.pgs.len())))
}

/// Makes the folder for the backup, with the note that it is incomplete. Only its owner may look into it: it has keys.
fn begin(target: &Path) -> Result<PathBuf, BackupError> {
    datadir::create_private_dir(target).map_err(of(target))?;
    let target = target.canonicalize().map_err(of(target))?;
    if target.join(INCOMPLETE).exists() {
        return Err(DataDirError::Incomplete { path: target }.into());
    }
    if fs::read_dir(&target).map_err(of(&target))?.next().is_some() {
        return Err(BackupError::NotEmpty(target));
    }
    for folder in ["meta", "volumes"] {
        datadir::create_private_dir(&target.join(folder)).map_err(of(&target))?;
    }
    fs::write(target.join(INCOMPLETE), "").map_err(of(&target))?;
    Ok(target)
}

/// Finds out what has to be copied of each volume of a stopped server: the volume's image.
fn images(paths: &[VolumePath]) -> Result<Vec<VolumeImage>, BackupError> {
    let heads = info::heads(paths.to_vec())?;
    let image = |(path, head): (&VolumePath, Option<stria_store::VolumeHead>)| {
        let parts = head.and_then(|head| head.info.zip(head.map));
        let (info, map) = parts.ok_or_else(|| BackupError::NoHead(path.path.clone()))?;
        Ok(VolumeImage::new(&info, &map))
    };
    paths.iter().zip(heads).map(image).collect()
}

/// Copies files and volumes into the folder `target`, durably.
fn copy(
    data: &Path,
    target: &Path,
    images: &[VolumeImage],
    copier: &mut Copier,
    lease: Option<&Lease>,
) -> Result<(), BackupError> {
    for entry in fs::read_dir(data).map_err(of(data))?.flatten() {
        let (name, path) = (entry.file_name(), entry.path());
        let is_wanted =
            !NOT_COPIED.iter().any(|other| name == *other) && !name.to_string_lossy().ends_with(".new");
        if is_wanted && entry.file_type().is_ok_and(|kind| kind.is_file()) {
            let to = target.join(name);
            fs::copy(&path, &to).map_err(of(&path))?;
            fs::File::open(&to).and_then(|file| file.sync_all()).map_err(of(&to))?;
        }
    }
    let (record, paths) = server::read_store(data)?;
    copier.begin(images);
    for image in images {
        let Some(path) = paths.iter().find(|path| path.id == image.volume) else { continue };
        copier.volume(path, image, &target.join(&volume_record(image.volume.0).path), lease)?;
    }
    copier.end();
    assert_eq!(images.len(), record.volumes.len(), "every volume has an image");
    Ok(())
}

/// The entry in store.json for a volume of the backup. There every volume is a file, also when the original is a
/// device.
fn volume_record(number: u16) -> VolumeRecord {
    VolumeRecord { path: format!("volumes/{number:04}").into(), base_bytes: 0, bytes: None }
}

/// Turns the copied files into a store that can be served: writes store.json and removes the note that the backup is
/// incomplete.
fn finish(data: &Path, target: &Path) -> Result<(), BackupError> {
    let record = datadir::read_store(data)?.ok_or_else(|| ServeError::NoStore(data.to_owned()))?;
    let volumes = (0..record.volumes.len()).map(|number| volume_record(number as u16)).collect();
    let bytes = serde_json::to_vec_pretty(&StoreRecord { volumes, ..record }).expect("plain fields encode");
    let sync = |path: &Path| fs::File::open(path).and_then(|file| file.sync_all()).map_err(of(path));
    let path = target.join("store.json");
    fs::write(&path, bytes).map_err(of(&path))?;
    for path in [path, target.join("volumes"), target.join("meta"), target.to_owned()] {
        sync(&path)?;
    }
    fs::remove_file(target.join(INCOMPLETE)).map_err(of(target))?;
    sync(target)
}
