//! Checks that volumes and the database of buckets are still in place: one that was removed, unmounted or unplugged takes
//! writes for as long as the process holds it open, and these writes are gone after a restart.
//!
//! Invariant: a file that counts as lost stays lost until a restart; one that was away for a moment does not count. Runs on the
//! control thread and on threads that may hang with a drive, never on a data core.

use std::{
    fmt,
    fs::{File, Metadata, OpenOptions},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use stria_base::VolumeId;

use crate::{context::cores::Cores, datadir::volumes::VolumePath};

/// Pause between two checks of the files. A file that is not found by two checks in a row is lost.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A drive that does not answer a check for this long is named in the log.
const ANSWER_WAIT: Duration = Duration::from_secs(20);
const BLOCK_BYTES: usize = 4096;
/// Offsets of the first and the last copy of a volume's superblock. Both are read, because one bad sector is no lost drive.
const PROBES: [u64; 2] = [0, (4 << 20) - BLOCK_BYTES as u64];

/// A volume, or the database of buckets, as it was when the server began.
pub struct Watched {
    /// Number of the volume; `None` for the database of buckets.
    volume: Option<VolumeId>,
    path: PathBuf,
    file: File,
    /// Offsets that are read to see whether the drive still answers.
    probes: Vec<u64>,
    /// Free bytes and all bytes of the file system with the file, as of the last check; both 0 when they are not known.
    room: [AtomicU64; 2],
}

/// How a volume, or the database of buckets, was lost.
#[derive(Debug)]
pub enum Loss {
    /// The file was removed: its space is freed when the process ends.
    Removed,
    /// The path of the file leads nowhere, or to another file.
    Elsewhere,
    /// The drive gives none of the bytes that a check reads.
    Unreadable(io::Error),
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => f.write_str("the file was removed"),
            Self::Elsewhere => {
                f.write_str("it is not at its path any more (unmounted, mounted over, moved or unplugged)")
            }
            Self::Unreadable(error) => write!(f, "the drive does not give it: {error}"),
        }
    }
}

impl Watched {
    /// Opens the volumes that are in place now, to watch them.
    fn volumes(volumes: &[VolumePath]) -> Vec<Self> {
        let watched = |volume: &VolumePath| {
            let probes = PROBES.iter().map(|at| volume.base_bytes + at).collect();
            Self::open(Some(volume.id), volume.path.clone(), probes)
        };
        volumes.iter().filter_map(watched).collect()
    }

    /// Opens the volumes that are in place now, and the database of buckets in the folder `database`, to watch them.
    #[must_use]
    pub fn all(volumes: &[VolumePath], database: &Path) -> Vec<Self> {
        let mut all = Self::volumes(volumes);
        all.extend(Self::open(None, database.join("data.mdb"), Vec::new()));
        all
    }

    fn open(volume: Option<VolumeId>, path: PathBuf, probes: Vec<u64>) -> Option<Self> {
        let direct = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(&path);
        let file = direct.or_else(|_| File::open(&path)).ok()?;
        let watched = Self { volume, path, file, probes, room: Default::default() };
        watched.look_at_room();
        Some(watched)
    }

    /// Path of the file or device.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Free bytes and all bytes of the file system with the file, as of the last check; `None` for a device.
    #[must_use]
    pub fn room(&self) -> Option<(u64, u64)> {
        let [free, all] = self.room.each_ref().map(|bytes| bytes.load(Ordering::Relaxed));
        (all > 0).then_some((free, all))
    }

    /// A device lies in no file system that says anything about its room.
    fn look_at_room(&self) {
        let is_file = self.file.metadata().is_ok_and(|found| found.is_file());
        if let (true, Ok((free, all))) = (is_file, stria_runtime::file_system_bytes(&self.file)) {
            self.room[0].store(free, Ordering::Relaxed);
            self.room[1].store(all, Ordering::Relaxed);
        }
    }

    /// Checks the file, and says how it was lost; `None` when it is in place. May block for as long as the drive does not answer.
    #[must_use]
    pub fn look(&self) -> Option<Loss> {
        let open = self.file.metadata().ok()?;
        if open.nlink() == 0 {
            return Some(Loss::Removed);
        }
        let is_same = |there: &Metadata| {
            (there.dev(), there.ino()) == (open.dev(), open.ino())
                || (there.rdev() != 0 && there.rdev() == open.rdev())
        };
        if !std::fs::metadata(&self.path).is_ok_and(|there| is_same(&there)) {
            return Some(Loss::Elsewhere);
        }
        self.look_at_room();
        let mut memory = vec![0; 2 * BLOCK_BYTES];
        let start = memory.as_ptr().align_offset(BLOCK_BYTES);
        let mut read = |at: &u64| self.file.read_exact_at(&mut memory[start..start + BLOCK_BYTES], *at);
        let errors: Vec<io::Error> = self.probes.iter().filter_map(|at| read(at).err()).collect();
        let is_dead = !errors.is_empty() && errors.len() == self.probes.len();
        errors.into_iter().next().filter(|_| is_dead).map(Loss::Unreadable)
    }

    /// Logs what is lost, and what to do.
    pub fn report(&self, loss: &Loss) {
        let path = self.path.display();
        match self.volume {
            Some(volume) => tracing::error!(
                "volume {} ({path}) is lost: {loss}. Its core takes no writes; copy away what can still be read, attach the drive and restart",
                volume.0
            ),
            None => tracing::error!(
                "the database of buckets ({path}) is lost: {loss}. Buckets and their settings cannot be changed; bring it back and restart"
            ),
        }
    }
}

/// Checks all files again and again until the process ends, and tells the cores which volume is lost.
pub async fn run(watched: Arc<Vec<Watched>>, cores: Cores, is_database_lost: Arc<AtomicBool>) {
    let mut missed = vec![false; watched.len()];
    let mut lost = vec![false; watched.len()];
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        for nth in (0..watched.len()).filter(|nth| !lost[*nth]).collect::<Vec<_>>() {
            let all = watched.clone();
            let mut look = tokio::task::spawn_blocking(move || all[nth].look());
            let looked = match tokio::time::timeout(ANSWER_WAIT, &mut look).await {
                Ok(looked) => looked,
                Err(_) => {
                    tracing::error!(
                        "{} has not answered for {ANSWER_WAIT:?}; look after its drive",
                        watched[nth].path.display()
                    );
                    look.await
                }
            };
            let Ok(Some(loss)) = looked else {
                missed[nth] = false;
                continue;
            };
            if !std::mem::replace(&mut missed[nth], true) {
                continue;
            }
            lost[nth] = true;
            watched[nth].report(&loss);
            match watched[nth].volume {
                Some(volume) => cores.lose(volume).await,
                None => is_database_lost.store(true, Ordering::Relaxed),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            Watched::volumes(&[volume]).pop().expect("it is there")
        };
        let watched = watch(8 << 20);
        assert!(watched.look().is_none());
        std::fs::rename(&path, &other).expect("moved");
        assert!(matches!(watched.look(), Some(Loss::Elsewhere)));
        make(&path, 8 << 20);
        assert!(matches!(watched.look(), Some(Loss::Elsewhere)), "another file is in its place");
        std::fs::rename(&other, &path).expect("moved back");
        assert!(watched.look().is_none());
        std::fs::remove_file(&path).expect("removed");
        assert!(matches!(watched.look(), Some(Loss::Removed)));
        // A file that is shorter than its superblocks counts like a drive that fails every read.
        let watched = watch(0);
        assert!(matches!(watched.look(), Some(Loss::Unreadable(_))));
    }
}
