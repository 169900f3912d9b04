//! Finds the volumes of an existing store, and their segment geometry.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use stria_base::VolumeId;
use stria_store::Geometry;

use crate::{
    DataDir, DataDirError, DeviceReader, StoreRecord, check_directory,
    volumes::{OpenError, VolumePath},
};

/// Number, path and place of every volume of a store, as needed to open them.
#[must_use]
pub fn volume_paths(record: &StoreRecord, directory: &Path) -> Vec<VolumePath> {
    let paths = record.volumes.iter().enumerate().map(|(i, volume)| VolumePath {
        id: VolumeId(i as u16),
        path: match stria_nvme::spdk::transport_id(&volume.path) {
            Some(_) => volume.path.clone(),
            None => directory.join(&volume.path),
        },
        base_bytes: volume.base_bytes,
        bytes: volume.bytes,
        new: None,
    });
    paths.collect()
}

/// Record and volumes of the store in a data directory, which another process may serve.
///
/// # Errors
/// `NoStore` when there is no store, or errors of the directory.
pub fn load_store(directory: &Path) -> Result<(StoreRecord, Vec<VolumePath>), DataDirError> {
    let record = check_directory(directory)?.ok_or_else(|| DataDirError::NoStore(directory.to_owned()))?;
    let paths = volume_paths(&record, directory);
    Ok((record, paths))
}

/// Reads the segment layout of a store's existing volumes. New volumes use the same layout.
///
/// # Errors
/// If no volume has a readable superblock.
pub fn existing_geometry(kept: &[VolumePath]) -> Result<Geometry, OpenError> {
    let geometry = |volume: &VolumePath| -> Result<Geometry, OpenError> {
        let start = DeviceReader::open(&volume.path).and_then(|it| it.read_at(volume.base_bytes, 8192));
        let start = start.map_err(|error| OpenError::Volume { path: volume.path.clone(), error })?;
        Ok(stria_store::geometry_of(&start, volume.id)?)
    };
    let mut found = kept.iter().map(geometry);
    let first = found.next().expect("a store has a volume");
    first.or_else(|error| found.find(Result::is_ok).unwrap_or(Err(error)))
}

/// Waits until the last writes of a killed process have reached the volumes, which may be after the
/// process is reported dead. Replay must not read the volumes before, because later the space of
/// these writes may belong to other data.
///
/// An NVMe over Fabrics target shows nothing of such writes. `sleep` is then called with the time
/// after which it has dropped the connections of that process.
///
/// # Errors
/// If a volume is still in use after 30 seconds.
pub fn fence_previous_writer(
    directory: &DataDir,
    volumes: &[VolumePath],
    sleep: impl FnOnce(Duration),
) -> Result<(), DataDirError> {
    const WAIT: Duration = Duration::from_secs(30);
    const RETRY: Duration = Duration::from_millis(5);
    let delay = volumes.iter().map(|volume| stria_nvme::spdk::fence_delay(&volume.path)).max();
    if let Some(delay) = delay.filter(|delay| !delay.is_zero() && directory.was_left_unclean()) {
        tracing::info!(?delay, "waiting for the NVMe target to drop the connections of the previous process");
        sleep(delay);
    }
    let give_up = Instant::now() + WAIT;
    for volume in volumes.iter().filter(|volume| !volume.is_new()) {
        // The owning shard reports a volume that cannot be opened.
        let Ok(file) = std::fs::File::open(&volume.path) else { continue };
        while let Err(std::fs::TryLockError::WouldBlock) = file.try_lock() {
            if Instant::now() >= give_up {
                return Err(DataDirError::VolumeBusy { path: volume.path.clone() });
            }
            thread::sleep(RETRY);
        }
    }
    Ok(())
}
