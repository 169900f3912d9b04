//! Finds the volumes of an existing store, and their segment geometry.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use stria_base::VolumeId;
use stria_store::{Geometry, StoreError};

use crate::{
    DataDirError, DeviceReader, StoreRecord,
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
    let record = crate::read_store(directory)?.ok_or_else(|| DataDirError::NoStore(directory.to_owned()))?;
    let paths = volume_paths(&record, directory);
    Ok((record, paths))
}

/// Reads the segment layout of a store's existing volumes. New volumes use the same layout.
///
/// # Errors
/// If no volume has a readable superblock.
pub fn existing_geometry(kept: &[VolumePath]) -> Result<Geometry, OpenError> {
    let geometry = |volume: &VolumePath| {
        let start = DeviceReader::open(&volume.path)?.read_at(volume.base_bytes, 8192);
        start.map(|start| stria_store::geometry_of(&start))
    };
    let mut found = kept.iter().map(|volume| (volume, geometry(volume)));
    let known = found.clone().find_map(|(_, geometry)| geometry.ok().flatten());
    if let Some(geometry) = known {
        return Ok(geometry);
    }
    let (volume, read) = found.next().expect("a store has a volume");
    Err(match read {
        Err(error) => OpenError::Volume { path: volume.path.clone(), error },
        Ok(_) => OpenError::Store(StoreError::NotAVolume { volume: volume.id }),
    })
}

/// Waits until the last writes of a killed process have reached the volumes, which may be after the
/// process is reported dead. Replay must not read the volumes before, because later the space of
/// these writes may belong to other data.
///
/// # Errors
/// If a volume is still in use after 30 seconds.
pub fn wait_for_last_writes(volumes: &[VolumePath]) -> Result<(), DataDirError> {
    const WAIT: Duration = Duration::from_secs(30);
    const RETRY: Duration = Duration::from_millis(5);
    let give_up = Instant::now() + WAIT;
    for volume in volumes.iter().filter(|volume| !volume.is_new()) {
        // The owning core reports a volume that cannot be opened.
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
