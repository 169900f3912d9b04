//! Finds the volumes of a store, and their segment geometry.

use std::path::Path;

use stria_base::{CoreId, VolumeId};
use stria_datadir::{
    DataDir, DeviceReader, StoreRecord,
    volumes::{OpenError, VolumePath},
};
use stria_store::{Geometry, StoreError};

use crate::server::ServeError;

/// Chooses the segment layout of a new store from the size of its device or file system.
pub(super) fn geometry_for_new(paths: &[VolumePath], folder: &Path) -> Geometry {
    let of_file_system = || {
        let folder = std::fs::File::open(folder).ok()?;
        stria_runtime::file_system_bytes(&folder).ok().map(|(_, total)| total / paths.len() as u64)
    };
    paths[0].bytes.or_else(of_file_system).map_or_else(Geometry::default, Geometry::for_room)
}

/// Reads the segment layout of a store's existing volumes. New volumes use the same layout.
pub(crate) fn existing_geometry(kept: &[VolumePath]) -> Result<Geometry, ServeError> {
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
    let error = match read {
        Err(error) => OpenError::Volume { path: volume.path.clone(), error },
        Ok(_) => OpenError::Store(StoreError::NotAVolume { volume: volume.id }),
    };
    Err(ServeError::Core { core: CoreId(0), error })
}

/// Waits until no write of a crashed process can still reach the volumes, neither through the
/// kernel nor through an NVMe over Fabrics target.
pub(super) fn wait_for_previous_process(
    directory: &DataDir,
    volumes: &[VolumePath],
) -> Result<(), ServeError> {
    let delay = volumes.iter().map(|volume| stria_nvme::spdk::fence_delay(&volume.path)).max();
    if let Some(delay) = delay.filter(|delay| !delay.is_zero() && directory.was_left_unclean()) {
        tracing::info!(?delay, "waiting for the NVMe target to drop the connections of the previous process");
        std::thread::sleep(delay);
    }
    super::wait_for_last_writes(volumes)
}

/// Number, path and place of every volume of a store, as needed to open them.
pub(super) fn volume_paths(record: &StoreRecord, directory: &Path) -> Vec<VolumePath> {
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

/// Record and volumes of the store in a data directory.
///
/// # Errors
/// `NoStore` when there is no store, or errors of the directory.
pub fn load_store(directory: &DataDir) -> Result<(StoreRecord, Vec<VolumePath>), ServeError> {
    read_store(directory.path())
}

/// Record and volumes of the store in a data directory that another process may serve.
///
/// # Errors
/// `NoStore` when there is no store, or errors of the directory.
pub fn read_store(directory: &Path) -> Result<(StoreRecord, Vec<VolumePath>), ServeError> {
    let record =
        stria_datadir::read_store(directory)?.ok_or_else(|| ServeError::NoStore(directory.to_owned()))?;
    let paths = volume_paths(&record, directory);
    Ok((record, paths))
}
