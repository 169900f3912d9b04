//! Reads and writes bodies. This runs on the core that serves the client's connection.
//!
//! Invariant: `read_extents` and `read_inline` return only verified bytes. When
//! `BodyWriter::finish` returns, the body is durable, unless the sync policy defers the flush.

use std::{collections::VecDeque, ops::Range, pin::pin};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{DataId, MIB, VolumeId, checksum::block_crc, units::align_up};
use stria_env::{
    Env, IoBuf,
    disk::BLOCK_BYTES,
    sync::{Permit, Receiver},
    wait::{self, Wait},
};

use crate::{
    error::StoreError,
    row::{Extent, ExtentBody, InlineRef, pieces},
    space::{
        checksums::{BlockChecksums, ChunkCrcs},
        volumes::Volumes,
    },
};

/// Size of a body's first allocation in bytes. It is a multiple of the largest checksum block.
const ALLOCATION_BYTES_MIN: u64 = MIB;
/// Largest allocation for a body of known length, in bytes.
const ALLOCATION_BYTES_MAX: u64 = 64 * MIB;
/// Largest allocation for a body of unknown length, in bytes. It is small because the last
/// allocation may remain mostly unused.
const OPEN_ENDED_ALLOCATION_BYTES_MAX: u64 = 4 * MIB;
/// A body's next allocation is this multiple of the space allocated to it so far. A slow client
/// therefore cannot reserve much more space than it has filled.
const ALLOCATION_GROWTH: u64 = 3;
/// A body may always have this many writes in flight. It may have more while the shard has few.
const WRITES_IN_FLIGHT_MIN: usize = 4;
/// Bodies up to this size cause no background flushes, because their own flush follows soon.
const SHORT_BODY_BYTES_MAX: u64 = MIB;

/// An I/O buffer that can be shared as immutable bytes.
struct Shared<B>(B);

impl<B: IoBuf> AsRef<[u8]> for Shared<B> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Turns an I/O buffer into immutable bytes that can be shared.
#[must_use]
pub fn share(buf: impl IoBuf) -> Bytes {
    Bytes::from_owner(Shared(buf))
}

/// Reads and verifies a part of a body in extents: from byte `offset` of the body on, at least one
/// byte and at most `bytes_max`, no further than one extent reaches. The caller calls again for the
/// rest.
///
/// # Errors
/// `Corrupt` when a block fails verification; `NoBuffer`; device errors.
///
/// # Panics
/// When `offset` is not inside the body or `bytes_max` is 0.
pub async fn read_extents<E: Env>(
    volumes: &Volumes<E>,
    body: &ExtentBody,
    offset: u64,
    bytes_max: u64,
) -> Result<Bytes, StoreError> {
    let read = BlockRead::plan(body, offset, bytes_max);
    read.verify(body, read_blocks(volumes, read.range, None).await?)
}

/// A range of a volume. It starts at a multiple of 4 KiB.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct VolumeRange {
    /// The volume.
    pub volume: VolumeId,
    /// The offset in the volume, in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub bytes: u64,
}

/// Reads a range of a volume without verifying it, into `buf` or else into a new buffer.
///
/// # Errors
/// `NoBuffer`; device errors.
///
/// # Panics
/// If the range exceeds the capacity of `buf`.
pub async fn read_blocks<E: Env>(
    volumes: &Volumes<E>,
    range: VolumeRange,
    buf: Option<E::Buf>,
) -> Result<Bytes, StoreError> {
    let bytes = align_up(range.bytes, BLOCK_BYTES) as usize;
    let mut buf = buf.or_else(|| volumes.env.buf(bytes)).ok_or(StoreError::NoBuffer)?;
    buf.set_len(bytes);
    let mut buf = volumes.read(range.volume, range.offset, buf).await?;
    buf.set_len(range.bytes as usize);
    Ok(share(buf))
}

/// The checksum blocks that one read of a body covers. Planning and verifying are separate from
/// the I/O, so that they can run on another core or host than the drive.
pub struct BlockRead {
    /// The location of the blocks.
    pub range: VolumeRange,
    /// The offset of the first block in the body.
    start: u64,
    /// The bytes that were asked for, relative to `start`.
    wanted: Range<usize>,
}

impl BlockRead {
    /// Plans the read that [`read_extents`] describes.
    ///
    /// # Panics
    /// As [`read_extents`].
    #[must_use]
    pub fn plan(body: &ExtentBody, offset: u64, bytes_max: u64) -> Self {
        Self::aligned(body, offset, bytes_max, body.block_bytes())
    }

    /// Plans a read for [`Self::unverified`], which need not cover whole checksum blocks.
    ///
    /// # Panics
    /// As [`read_extents`].
    #[must_use]
    pub fn plan_unverified(body: &ExtentBody, offset: u64, bytes_max: u64) -> Self {
        Self::aligned(body, offset, bytes_max, BLOCK_BYTES)
    }

    fn aligned(body: &ExtentBody, offset: u64, bytes_max: u64, block: u64) -> Self {
        assert!(offset < body.bytes && bytes_max > 0, "{offset} of {}", body.bytes);
        let start = offset / block * block;
        let wanted = align_up((offset + bytes_max).min(body.bytes), block).min(body.bytes) - start;
        let piece = pieces(&body.extents, start, wanted, wanted).next();
        let (volume, at, bytes) = piece.expect("decoding checked that the extents cover the body");
        let end = (offset + bytes_max).min(start + bytes);
        let wanted = (offset - start) as usize..(end - start) as usize;
        Self { range: VolumeRange { volume, offset: at, bytes }, start, wanted }
    }

    /// Returns the bytes that were asked for from `blocks`, the contents of [`Self::range`].
    ///
    /// # Errors
    /// `Corrupt` if a block fails verification or is missing; `MissingChecksums`.
    pub fn verify(&self, body: &ExtentBody, blocks: Bytes) -> Result<Bytes, StoreError> {
        if !body.has_checksums(self.start..self.start + self.range.bytes) {
            return Err(StoreError::MissingChecksums);
        }
        let skipped = body.first_block as usize;
        let first = self.start / body.block_bytes();
        let corrupt = |block| StoreError::Corrupt { id: body.id, block, volume: self.range.volume };
        if blocks.len() as u64 != self.range.bytes {
            return Err(corrupt(first));
        }
        for (index, bytes) in (first..).zip(blocks.chunks(body.block_bytes() as usize)) {
            if body.crcs.get(index as usize - skipped) != Some(&block_crc(body.id, index, bytes)) {
                return Err(corrupt(index));
            }
        }
        Ok(self.unverified(&blocks))
    }

    /// Like [`Self::verify`], for a caller that has checksums of its own.
    #[must_use]
    pub fn unverified(&self, blocks: &Bytes) -> Bytes {
        blocks.slice(self.wanted.clone())
    }
}

/// Reads an inline body from the log and verifies it.
///
/// # Errors
/// `Corrupt` when the body fails verification; `NoBuffer`; device errors.
pub async fn read_inline<E: Env>(volumes: &Volumes<E>, inline: &InlineRef) -> Result<Bytes, StoreError> {
    let from = inline.offset / BLOCK_BYTES * BLOCK_BYTES;
    let to = align_up(inline.offset + u64::from(inline.bytes), BLOCK_BYTES);
    let buf = volumes.env.buf((to - from) as usize).ok_or(StoreError::NoBuffer)?;
    let buf = volumes.read(inline.volume, from, buf).await?;
    let start = (inline.offset - from) as usize;
    let body = start..start + inline.bytes as usize;
    if block_crc(inline.id, 0, &buf[body.clone()]) != inline.crc {
        return Err(StoreError::Corrupt { id: inline.id, block: 0, volume: inline.volume });
    }
    Ok(share(buf).slice(body))
}

/// Writes one body into extents, buffer by buffer, while it is being received.
pub struct BodyWriter<E: Env> {
    volumes: Volumes<E>,
    id: DataId,
    bytes: u64,
    bytes_expected: Option<u64>,
    given: Vec<Extent>,
    given_bytes: u64,
    in_flight: VecDeque<Receiver<Result<(), StoreError>>>,
    checksums: BlockChecksums,
    failed: Option<StoreError>,
}

impl<E: Env> BodyWriter<E> {
    /// A writer for the body with identity `id`. `bytes_expected` is the size of the body, `None`
    /// when it is not known yet.
    #[must_use]
    pub fn new(volumes: Volumes<E>, id: DataId, bytes_expected: Option<u64>) -> Self {
        Self {
            volumes,
            id,
            bytes: 0,
            bytes_expected,
            given: Vec::new(),
            given_bytes: 0,
            in_flight: VecDeque::new(),
            checksums: BlockChecksums::new(id, bytes_expected),
            failed: None,
        }
    }

    /// The space assigned to the writer that it has not filled yet, in bytes.
    #[must_use]
    pub fn remaining_bytes(&self) -> u64 {
        self.given_bytes - self.bytes
    }

    /// Returns how much space to allocate for the next [`Self::add_extents`], in bytes. It never
    /// reaches beyond a known end, because releasing the excess would fragment the free space.
    ///
    /// # Panics
    /// If the writer has space for all the bytes that it expects.
    #[must_use]
    pub fn next_allocation_bytes(&self) -> u64 {
        let bytes_max = match self.bytes_expected {
            Some(expected) => expected.saturating_sub(self.given_bytes).min(ALLOCATION_BYTES_MAX),
            None => OPEN_ENDED_ALLOCATION_BYTES_MAX,
        };
        assert!(bytes_max > 0, "a body is no longer than was announced");
        (self.given_bytes * ALLOCATION_GROWTH).max(ALLOCATION_BYTES_MIN).min(bytes_max)
    }

    /// The checksums of the bytes pushed so far.
    #[must_use]
    pub fn checksums(&self) -> &BlockChecksums {
        &self.checksums
    }

    /// Appends extents to the space that the writer fills.
    ///
    /// # Panics
    /// When an extent other than the last one given ends inside a checksum block, the part of the
    /// body that one checksum covers.
    pub fn add_extents(&mut self, extents: Vec<Extent>) {
        for extent in extents {
            assert!(
                self.given_bytes.is_multiple_of(1 << self.checksums.block_log2()),
                "only the last extent may end inside a checksum block"
            );
            self.given_bytes += u64::from(extent.bytes);
            self.given.push(extent);
        }
    }

    /// Writes `buf`, the next bytes of the body. Its length is a multiple of 4 KiB, unless it is
    /// the last buffer of the body. Waits while too many writes are in flight.
    ///
    /// # Errors
    /// The error of an earlier write of this body.
    ///
    /// # Panics
    /// When `buf` is longer than [`BodyWriter::remaining_bytes`], or after a buffer whose length
    /// was no multiple of 4 KiB.
    pub fn push(&mut self, buf: E::Buf) -> impl Future<Output = Result<(), StoreError>> {
        self.push_chunk(buf, ChunkCrcs::default(), None)
    }

    /// Like [`Self::push`], for a chunk of which `crcs` are known. `permit` is held until the chunk
    /// has been written, which may be after this returns.
    ///
    /// # Errors
    /// As [`Self::push`].
    pub async fn push_chunk(
        &mut self,
        buf: E::Buf,
        crcs: ChunkCrcs,
        mut permit: Option<Permit>,
    ) -> Result<(), StoreError> {
        assert!(
            buf.len() as u64 <= self.remaining_bytes(),
            "{} bytes do not fit into the remaining {}",
            buf.len(),
            self.remaining_bytes()
        );
        assert!(self.bytes.is_multiple_of(BLOCK_BYTES), "only the last buffer may be unaligned");
        self.checksums.update_reusing(&buf, crcs);
        // Freezing zeroes the old contents after the end of the body, which must not reach the
        // disk.
        let (buf, mut written) = (buf.freeze(), 0);
        while written < buf.len() {
            let left = (buf.len() - written) as u64;
            let piece = pieces(&self.given, self.bytes, left, left).next();
            let (volume, offset, bytes) = piece.expect("the space was checked above");
            let mut slice = buf.slice(written..written + bytes as usize);
            slice.set_len(align_up(bytes, BLOCK_BYTES) as usize);
            self.bytes += bytes;
            written += bytes as usize;
            self.submit(volume, offset, slice, permit.take_if(|_| written == buf.len())).await?;
        }
        Ok(())
    }

    async fn submit(
        &mut self,
        volume: VolumeId,
        offset: u64,
        buf: E::Buf,
        permit: Option<Permit>,
    ) -> Result<(), StoreError> {
        let is_long = self.bytes > SHORT_BODY_BYTES_MAX;
        self.in_flight.push_back(self.volumes.start_body_write(volume, offset, buf, is_long, permit));
        // Collect completed writes too, so that an error ends the upload early.
        while self.in_flight.front().is_some_and(|oldest| !oldest.is_expected())
            || self.in_flight.len() > WRITES_IN_FLIGHT_MIN && self.volumes.has_many_body_writes()
        {
            self.reap().await?;
        }
        Ok(())
    }

    async fn reap(&mut self) -> Result<(), StoreError> {
        let Some(oldest) = self.in_flight.pop_front() else { return Ok(()) };
        wait::on(Wait::Disk, pin!(oldest)).await.unwrap_or(Err(StoreError::Failed))
    }

    /// Waits for all writes of the body and flushes them, unless the sync policy defers that.
    /// Returns the body and the unused extents.
    ///
    /// # Errors
    /// Device errors, in which case the body does not exist. The error comes with the extents to
    /// release, which exclude those in which a write failed.
    pub fn finish(
        self,
    ) -> impl Future<Output = Result<(ExtentBody, Vec<Extent>), (StoreError, Vec<Extent>)>> {
        self.finish_except(None)
    }

    /// Like [`Self::finish`], but leaves it to the caller to flush the volume `unflushed`.
    pub(crate) async fn finish_except(
        mut self,
        unflushed: Option<VolumeId>,
    ) -> Result<(ExtentBody, Vec<Extent>), (StoreError, Vec<Extent>)> {
        while !self.in_flight.is_empty() {
            if let Err(error) = self.reap().await {
                self.failed = Some(error);
            }
        }
        let unused = self.trim();
        let mut flushed: Vec<VolumeId> = self.given.iter().map(|extent| extent.volume).collect();
        flushed.dedup();
        for volume in flushed {
            if self.failed.is_none() && Some(volume) != unflushed {
                self.failed = self.volumes.flush_body(volume).await.err();
            }
        }
        if let Some(error) = self.failed {
            let mut space = [self.given, unused].concat();
            space.retain(|extent| self.volumes.is_healthy(extent));
            return Err((error, space));
        }
        let body = ExtentBody {
            drive: 0,
            id: self.id,
            bytes: self.bytes,
            block_log2: self.checksums.block_log2(),
            extents: self.given,
            first_block: 0,
            crcs: self.checksums.finish(),
        };
        Ok((body, unused))
    }

    /// Keeps as much of the assigned space as the body needs, in units of 4 KiB, and returns the
    /// rest.
    fn trim(&mut self) -> Vec<Extent> {
        let mut unused = Vec::new();
        let mut needed = align_up(self.bytes, BLOCK_BYTES);
        self.given.retain_mut(|extent| {
            let here = needed.min(u64::from(extent.bytes)) as u32;
            needed -= u64::from(here);
            if here < extent.bytes {
                unused.push(Extent {
                    offset: extent.offset + u64::from(here),
                    bytes: extent.bytes - here,
                    ..*extent
                });
                extent.bytes = here;
            }
            here > 0
        });
        unused
    }

    /// Aborts the body. Waits for the writes in flight, then returns the extents to release, which
    /// exclude those in which a write failed.
    pub async fn abort(mut self) -> Vec<Extent> {
        while !self.in_flight.is_empty() {
            // The body is aborted, so the result of its writes does not matter.
            let _ = self.reap().await;
        }
        self.given.retain(|extent| self.volumes.is_healthy(extent));
        self.given
    }
}
