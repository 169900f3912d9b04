//! Checks that the volumes and the metadata database are still in place. A file that was removed,
//! unmounted or unplugged keeps accepting writes while it is open, but these writes do not survive
//! a restart. The same reads show whether another program has overwritten a device: `dd` ignores
//! its exclusive use.
//!
//! A lost file stays lost until its drive restarts. A single failed check is tolerated. Runs on the
//! control thread and on blocking threads, which may hang on a drive.

use std::{
    convert::Infallible,
    fs::Metadata,
    io,
    ops::Range,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use stria_base::VolumeId;
use stria_datadir::{DeviceReader, raw, volumes::VolumePath};

use super::{RunningDrive, period::next_period};

/// A file is lost once this many checks in a row have failed.
const FAILURES_MAX: u8 = 2;
/// Pause between two checks of the files.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A warning is logged if a check takes longer than this.
const HANG_TIMEOUT: Duration = Duration::from_secs(20);
const BLOCK_BYTES: usize = 4096;
/// Offsets of the first and last superblock copies. The last is read if the first fails, because
/// one bad sector does not mean a lost drive.
const PROBES: [u64; 2] = [0, (4 << 20) - BLOCK_BYTES as u64];
/// The position of the UUID in a superblock, and in the label and the records of a raw drive.
const UUID_BYTES: Range<usize> = 16..32;

/// Two blocks with the same UUID, of which one is read at each check.
struct Probe {
    offsets: [u64; 2],
    /// `None` if the blocks did not agree at the start.
    uuid: Option<Vec<u8>>,
}

impl Probe {
    fn new(reader: &DeviceReader, offsets: [u64; 2]) -> Self {
        let [first, second] = offsets.map(|at| read_uuid(reader, at).ok());
        let uuid = first.filter(|uuid| second.as_ref() == Some(uuid) && uuid.iter().any(|byte| *byte != 0));
        Self { offsets, uuid }
    }

    fn check(&self, reader: &DeviceReader) -> Option<Loss> {
        let loss_at = |at: u64| match read_uuid(reader, at) {
            Ok(found) => self.uuid.as_ref().filter(|uuid| **uuid != found).map(|_| Loss::Overwritten),
            Err(error) => Some(Loss::Unreadable(error)),
        };
        match (loss_at(self.offsets[0])?, loss_at(self.offsets[1])?) {
            (first @ Loss::Unreadable(_), Loss::Unreadable(_)) => Some(first),
            _ => Some(Loss::Overwritten),
        }
    }
}

fn read_uuid(reader: &DeviceReader, offset: u64) -> io::Result<Vec<u8>> {
    Ok(reader.read_at(offset, BLOCK_BYTES)?[UUID_BYTES].to_vec())
}

/// A volume or the metadata database, as opened at startup.
pub struct WatchedFile {
    /// Number of the volume; `None` for the metadata database.
    volume: Option<VolumeId>,
    path: PathBuf,
    reader: DeviceReader,
    /// The blocks that show whether the drive still responds, and still holds this file.
    probes: Vec<Probe>,
    space: Arc<FileSystemSpace>,
}

/// The space of the file system that holds a file, as of the last check.
pub struct FileSystemSpace {
    /// The path of the file.
    pub path: PathBuf,
    /// Free and total bytes; both 0 if unknown.
    bytes: [AtomicU64; 2],
}

impl FileSystemSpace {
    /// Returns the free and total bytes; `None` for a device.
    #[must_use]
    pub fn bytes(&self) -> Option<(u64, u64)> {
        let [free, all] = self.bytes.each_ref().map(|bytes| bytes.load(Ordering::Relaxed));
        (all > 0).then_some((free, all))
    }
}

/// The way in which a volume or the metadata database was lost.
#[derive(Debug, thiserror::Error)]
pub enum Loss {
    /// The file was removed: its space is freed when the process ends.
    #[error("the file was removed")]
    Removed,
    /// The path no longer exists, or refers to another file.
    #[error("it is no longer at its path (unmounted, mounted over, moved or unplugged)")]
    Moved,
    /// All probe reads failed.
    #[error("the drive cannot read it: {0}")]
    Unreadable(#[source] io::Error),
    /// The probed blocks have other contents.
    #[error("it was overwritten")]
    Overwritten,
}

impl WatchedFile {
    /// Opens the volumes that are in place now, to watch them.
    fn volumes(volumes: &[VolumePath]) -> Vec<Self> {
        let watched = |(nth, volume): (usize, &VolumePath)| {
            let mut probes = vec![PROBES.map(|at| volume.base_bytes + at)];
            // A raw drive has its records and its metadata before the first volume.
            probes.extend(raw::front_offsets(&volume.path).filter(|_| nth == 0));
            let watched = Self::open(Some(volume.id), volume.path.clone(), probes)?;
            watched.pin_label(volume.base_bytes);
            Some(watched)
        };
        volumes.iter().enumerate().filter_map(watched).collect()
    }

    /// Opens the volumes that are in place now, and the metadata database in the directory
    /// `database` if there is one, to watch them.
    #[must_use]
    pub fn all(volumes: &[VolumePath], database: Option<&Path>) -> Vec<Self> {
        let mut all = Self::volumes(volumes);
        all.extend(database.and_then(|database| Self::open(None, database.join("data.mdb"), Vec::new())));
        all
    }

    fn open(volume: Option<VolumeId>, path: PathBuf, probes: Vec<[u64; 2]>) -> Option<Self> {
        let reader = DeviceReader::open(&path).ok()?;
        let probes = probes.into_iter().map(|offsets| Probe::new(&reader, offsets)).collect();
        let space = Arc::new(FileSystemSpace { path: path.clone(), bytes: Default::default() });
        let watched = Self { volume, path, reader, probes, space };
        watched.update_space();
        Some(watched)
    }

    /// Lets SPDK resume after a lost connection only if the volume is still at `base_bytes`.
    fn pin_label(&self, base_bytes: u64) {
        let label = stria_store::VOLUME_LABEL_BYTES;
        if let DeviceReader::Nvme(namespace) = &self.reader
            && let Err(error) =
                namespace.pin_label(base_bytes + label.start as u64..base_bytes + label.end as u64)
        {
            tracing::warn!(device = %self.path.display(), %error, "cannot read the volume label; I/O may not resume after a lost connection");
        }
    }

    /// Returns the space of the file's file system, which each check updates.
    #[must_use]
    pub fn file_system(&self) -> Arc<FileSystemSpace> {
        self.space.clone()
    }

    /// Updates the file system statistics. They do not apply to a device.
    fn update_space(&self) {
        if let DeviceReader::File(file) = &self.reader
            && file.metadata().is_ok_and(|found| found.is_file())
            && let Ok((free, all)) = stria_runtime::file_system_bytes(file)
        {
            self.space.bytes[0].store(free, Ordering::Relaxed);
            self.space.bytes[1].store(all, Ordering::Relaxed);
        }
    }

    /// Checks the file; `None` if it is in place. Blocks for as long as the drive hangs.
    #[must_use]
    pub fn check(&self) -> Option<Loss> {
        if let Some(loss) = self.check_path() {
            return Some(loss);
        }
        self.update_space();
        self.probes.iter().find_map(|probe| probe.check(&self.reader))
    }

    /// Checks that the path still leads to the open file. An NVMe namespace that has vanished fails
    /// the probe reads instead.
    fn check_path(&self) -> Option<Loss> {
        let DeviceReader::File(file) = &self.reader else { return None };
        let open = file.metadata().ok()?;
        if open.nlink() == 0 {
            return Some(Loss::Removed);
        }
        let is_same = |there: &Metadata| {
            (there.dev(), there.ino()) == (open.dev(), open.ino())
                || (there.rdev() != 0 && there.rdev() == open.rdev())
        };
        (!std::fs::metadata(&self.path).is_ok_and(|there| is_same(&there))).then_some(Loss::Moved)
    }

    /// Logs the loss and the remedy.
    pub fn report(&self, loss: &Loss) {
        let path = self.path.display();
        match self.volume {
            Some(volume) => tracing::error!(
                "volume {} ({path}) is lost: {loss}; its shard rejects writes. Copy off any data that is still readable, reattach the device and restart",
                volume.0
            ),
            None => tracing::error!(
                "the metadata database ({path}) is lost: {loss}; buckets and their settings cannot be changed. Restore it and restart"
            ),
        }
    }
}

/// Checks the files of `drive` periodically, and reports their loss to it. Calls `on_checked` after
/// each round.
pub async fn run(watched: Arc<Vec<WatchedFile>>, drive: &RunningDrive, on_checked: impl Fn()) -> Infallible {
    // The number of consecutive checks that each file has failed, up to its loss.
    let mut failures = vec![0; watched.len()];
    loop {
        next_period(LOOK_INTERVAL).await;
        let remaining = Vec::from_iter((0..watched.len()).filter(|nth| failures[*nth] < FAILURES_MAX));
        for (nth, loss) in check_all(&watched, remaining).await {
            // The volume stays in use, because it may have the only copy of what is left.
            if let Some(Loss::Overwritten) = loss {
                if !drive.is_overwritten.swap(true, Ordering::Relaxed) {
                    let file = watched[nth].path.display();
                    tracing::error!(drive = %drive.drive, %file, "another program has overwritten the drive; see `stria status`");
                }
                continue;
            }
            failures[nth] = if loss.is_some() { failures[nth] + 1 } else { 0 };
            let Some(loss) = loss.filter(|_| failures[nth] == FAILURES_MAX) else { continue };
            match &drive.cluster {
                Some(_) => {
                    tracing::error!(drive = %drive.drive, file = %watched[nth].path.display(), %loss, "a file of the drive is lost")
                }
                None => watched[nth].report(&loss),
            }
            match watched[nth].volume {
                Some(volume) => {
                    drop(drive.shards.run(move |shard| async move { shard.store().lose(volume) }).await)
                }
                None => drive.is_database_lost.store(true, Ordering::Relaxed),
            }
        }
        on_checked();
    }
}

/// Checks the files with the indexes `selected` on a blocking thread.
async fn check_all(watched: &Arc<Vec<WatchedFile>>, selected: Vec<usize>) -> Vec<(usize, Option<Loss>)> {
    let files = watched.clone();
    let mut check = tokio::task::spawn_blocking(move || {
        selected.into_iter().map(|nth| (nth, files[nth].check())).collect()
    });
    let checked = match tokio::time::timeout(HANG_TIMEOUT, &mut check).await {
        Ok(checked) => checked,
        Err(_) => {
            let paths: Vec<_> = watched.iter().map(|file| &file.path).collect();
            tracing::error!(?paths, "a file has not responded for {HANG_TIMEOUT:?}; check its drive");
            check.await
        }
    };
    checked.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::FileExt};

    use super::*;

    #[test]
    fn a_volume_is_overwritten_if_both_probes_have_changed() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let fill = |at: u64, byte| file.as_file().write_all_at(&[byte; BLOCK_BYTES], at).expect("written");
        PROBES.into_iter().for_each(|at| fill(at, 7));
        let path = file.path().to_owned();
        let volume = VolumePath { id: VolumeId(3), path, base_bytes: 0, bytes: None, new: None };
        let watched = WatchedFile::volumes(&[volume]).pop().expect("it is there");
        fill(PROBES[0], 0);
        assert!(watched.check().is_none(), "a scrub repairs one copy");
        fill(PROBES[1], 0);
        assert!(matches!(watched.check(), Some(Loss::Overwritten)));
    }

    #[test]
    fn every_way_to_lose_a_file_is_seen() {
        let home = tempfile::tempdir().expect("a folder");
        let (path, other) = (home.path().join("volume"), home.path().join("other"));
        let make =
            |path: &PathBuf, bytes| File::create(path).and_then(|file| file.set_len(bytes)).expect("made");
        let watch = |bytes| {
            make(&path, bytes);
            let volume =
                VolumePath { id: VolumeId(3), path: path.clone(), base_bytes: 0, bytes: None, new: None };
            WatchedFile::volumes(&[volume]).pop().expect("it is there")
        };
        let watched = watch(8 << 20);
        assert!(watched.check().is_none());
        std::fs::rename(&path, &other).expect("moved");
        assert!(matches!(watched.check(), Some(Loss::Moved)));
        make(&path, 8 << 20);
        assert!(matches!(watched.check(), Some(Loss::Moved)), "another file is in its place");
        std::fs::rename(&other, &path).expect("moved back");
        assert!(watched.check().is_none());
        std::fs::remove_file(&path).expect("removed");
        assert!(matches!(watched.check(), Some(Loss::Removed)));
        // A file that is shorter than its superblocks counts like a drive that fails every read.
        let watched = watch(0);
        assert!(matches!(watched.check(), Some(Loss::Unreadable(_))));
    }
}
