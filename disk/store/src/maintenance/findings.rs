//! Keeps the findings of corruption that are not repaired across restarts.
//!
//! They are stored once, in the header of the shard's first volume. If that copy is torn or
//! corrupt, it is ignored, and the next scrub finds them again. Runs on the owner shard.

use stria_base::checksum::crc32c_seeded;
use stria_env::{Env, disk::BLOCK_BYTES};

use crate::{
    error::StoreError,
    index::view::u32_at,
    space::{
        io::{read_padded, write_padded},
        map::SLOT_OFFSETS,
    },
    store::{
        Store,
        scrub_state::{Corruption, CorruptionKind},
    },
};

/// The byte offset of the findings in the volume, and the space for them.
const OFFSET: u64 = 512 << 10;
const BYTES_MAX: usize = 512 << 10;
/// The checksum and the length of the findings precede them.
const HEAD_BYTES: usize = 8;

const _: () = assert!(OFFSET + BYTES_MAX as u64 <= SLOT_OFFSETS[0], "they end before the device map");

impl<E: Env> Store<E> {
    fn open_findings(&self) -> Vec<Corruption> {
        let known = self.0.scrub.known.borrow();
        known.iter().map(|known| &known.corruption).filter(|found| !found.is_repaired).cloned().collect()
    }

    /// Writes the findings that are not repaired, if they have changed.
    ///
    /// # Errors
    /// Device errors. The next call tries again.
    pub async fn save_findings(&self) -> Result<(), StoreError> {
        let findings = self.open_findings();
        if findings == *self.0.scrub.saved.borrow() || self.check_running().is_err() {
            return Ok(());
        }
        let mut bytes = vec![0; HEAD_BYTES];
        for finding in &findings {
            let encoded = postcard::to_vec(finding).expect("a finding has no map");
            if bytes.len() + encoded.len() <= BYTES_MAX {
                bytes.extend(encoded);
            }
        }
        let (volume, length) = (&self.0.own_volumes[0], bytes.len() as u32);
        bytes[4..HEAD_BYTES].copy_from_slice(&length.to_le_bytes());
        let crc = crc32c_seeded(volume.uuid as u64, &bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        write_padded(&self.0.volumes, volume.id, OFFSET, &bytes).await?;
        self.0.volumes.flush(volume.id).await?;
        self.0.scrub.saved.replace(findings);
        Ok(())
    }

    /// Restores the findings of the previous run. Corrupt bodies are queued for repair again.
    ///
    /// An offline repair may have replaced the structures that a shallow pass checks. Findings in
    /// those are not restored. Returns whether there were any, so that such a pass must run now.
    pub async fn load_findings(&self) -> bool {
        let findings = self.read_findings().await.unwrap_or_default();
        let is_in_log = |finding: &Corruption| {
            let volume = self.0.own_volumes.iter().find(|volume| volume.id == finding.volume);
            volume.is_some_and(|volume| {
                let number = volume.geometry.segment_of(finding.offset);
                volume.log_segments().iter().any(|(segment, ..)| *segment == number)
            })
        };
        for finding in findings.iter().filter(|finding| !finding.kind.is_shallow()) {
            if finding.kind != CorruptionKind::Log || is_in_log(finding) {
                self.record_corruption(finding.clone());
            }
        }
        let needs_shallow_pass = findings.iter().any(|finding| finding.kind.is_shallow());
        self.0.scrub.saved.replace(findings);
        needs_shallow_pass
    }

    async fn read_findings(&self) -> Option<Vec<Corruption>> {
        let (env, volume) = (&self.0.env, &self.0.own_volumes[0]);
        let disk = self.0.volumes.disk(volume.id).ok()?;
        let head = read_padded(env, disk, volume.id, OFFSET, BLOCK_BYTES as usize).await.ok()?;
        let length =
            Some(u32_at(&head, 4) as usize).filter(|length| (HEAD_BYTES..=BYTES_MAX).contains(length))?;
        let bytes = read_padded(env, disk, volume.id, OFFSET, length.next_multiple_of(BLOCK_BYTES as usize))
            .await
            .ok()?;
        let is_intact = u32_at(&bytes, 0) == crc32c_seeded(volume.uuid as u64, &bytes[4..length]);
        let (mut findings, mut rest) = (Vec::new(), is_intact.then_some(&bytes[HEAD_BYTES..length])?);
        while !rest.is_empty() {
            let finding: Corruption;
            (finding, rest) = postcard::take_from_bytes(rest).ok()?;
            // A PG may have moved to another shard, whose scrub then finds this again.
            findings.extend(finding.pg.is_none_or(|pg| self.pgs().any(|own| own == pg)).then_some(finding));
        }
        Some(findings)
    }
}
