//! Verifies all copies of the superblock, device map and manifest, and rewrites a corrupt copy from
//! the other copies or from memory.
//!
//! Invariant: no copy is repaired while a new version is being written. Either the caller excludes
//! other writers, or no server is running. Copies are rewritten and flushed one at a time. Runs on
//! the shard that owns the volume.

use stria_base::VolumeId;
use stria_env::Env;

use crate::{
    error::StoreError,
    space::{
        io::{read_padded, write_padded},
        map::{DeviceMap, SLOT_OFFSETS},
        superblock::{self, COPY_OFFSETS, ManifestRef, VolumeInfo},
        volumes::Volumes,
    },
    store::{
        Store,
        scrub_state::{Corruption, CorruptionKind},
    },
};

/// A copy of the superblock, device map or manifest with wrong contents.
#[derive(Debug)]
pub(crate) struct BadCopy {
    pub(crate) kind: CorruptionKind,
    pub(crate) offset: u64,
    /// The bytes that the copy should have.
    bytes: Vec<u8>,
}

/// The expected superblock, device map and manifest of a volume.
pub(crate) struct Header<'a> {
    pub(crate) info: &'a VolumeInfo,
    pub(crate) map: &'a DeviceMap,
    /// The location of the manifest, and its bytes; `None` when no manifest is to be checked.
    pub(crate) manifest: Option<(ManifestRef, Vec<u8>)>,
}

/// Returns the copies that differ from `header`, and the number of bytes compared.
pub(crate) async fn bad_copies<E: Env>(
    volumes: &Volumes<E>,
    header: &Header<'_>,
) -> Result<(Vec<BadCopy>, u64), StoreError> {
    let (uuid, volume) = (header.info.identity.store_uuid, header.info.identity.volume);
    let mut wanted: Vec<(CorruptionKind, u64, Vec<u8>)> = Vec::new();
    for (copy, offset) in COPY_OFFSETS.into_iter().enumerate() {
        let bytes = superblock::encode(header.info, copy as u32).to_vec();
        wanted.push((CorruptionKind::Superblock, offset, bytes));
    }
    let map = header.map.encode(uuid, volume);
    wanted.extend(SLOT_OFFSETS.map(|offset| (CorruptionKind::Map, offset, map.clone())));
    if let Some((named, bytes)) = &header.manifest {
        wanted.extend(named.offsets.map(|offset| (CorruptionKind::Manifest, offset, bytes.clone())));
    }
    let (mut bad, mut compared) = (Vec::new(), 0);
    for (kind, offset, bytes) in wanted {
        compared += bytes.len() as u64;
        let found = read_with_retries(volumes, volume, offset, bytes.len()).await?;
        if found != bytes {
            bad.push(BadCopy { kind, offset, bytes });
        }
    }
    Ok((bad, compared))
}

async fn read_with_retries<E: Env>(
    volumes: &Volumes<E>,
    volume: VolumeId,
    offset: u64,
    bytes: usize,
) -> Result<Vec<u8>, StoreError> {
    loop {
        match read_padded(&volumes.env, volumes.disk(volume)?, volume, offset, bytes).await {
            Ok(found) => return Ok(found),
            Err(StoreError::Io { .. }) => return Ok(Vec::new()),
            Err(StoreError::NoBuffer) => volumes.env.buf_returned().await,
            Err(other) => return Err(other),
        }
    }
}

/// Writes a corrupt copy again with the bytes that it should have.
pub(crate) async fn rewrite<E: Env>(
    volumes: &Volumes<E>,
    volume: VolumeId,
    copy: &BadCopy,
) -> Result<(), StoreError> {
    write_padded(volumes, volume, copy.offset, &copy.bytes).await?;
    volumes.flush(volume).await
}

impl<E: Env> Store<E> {
    /// Checks the copies of superblock, map and manifest on this shard's volumes and repairs them.
    pub(crate) async fn scrub_headers(&self) -> Result<(), StoreError> {
        for (nth, volume) in self.0.own_volumes.iter().enumerate() {
            let turn = self.0.checkpoints.lock_checkpoints().await;
            let writer = volume.take_map_writer().await;
            self.check_running()?;
            if self.is_failed() {
                // A failed store writes nothing any more, and its superblock may be half written.
                return Ok(());
            }
            let begun_ns = self.0.env.mono_ns();
            let (info, map) = (volume.info(), volume.map());
            let manifest = self.held_manifest(nth);
            let header = Header { info: &info, map: &map, manifest };
            let (bad, compared) = bad_copies(&self.0.volumes, &header).await?;
            let had_intact_maps = volume.mark_maps_intact();
            let mut found: Vec<Corruption> = Vec::new();
            for copy in &bad {
                // If the device rejects the write, the copy stays corrupt and the next pass reports
                // it again.
                let is_repaired = rewrite(&self.0.volumes, volume.id, copy).await.is_ok();
                // The first pass after a crash cannot distinguish a corrupt map copy from a torn
                // write.
                if copy.kind == CorruptionKind::Map && is_repaired && !had_intact_maps {
                    continue;
                }
                found.push(Corruption {
                    is_repaired,
                    ..self.corruption_at(copy.kind, volume.id, copy.offset)
                });
            }
            drop((turn, writer));
            found.into_iter().for_each(|corruption| self.record_corruption(corruption));
            self.throttle_scrub(compared, self.0.env.mono_ns() - begun_ns, false).await;
        }
        Ok(())
    }
}
