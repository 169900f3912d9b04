//! Reads and writes bodies. This runs on the core that serves the client's connection.
//!
//! Invariant: `read_extents` and `read_inline` return only verified bytes. When
//! `BodyWriter::finish` returns, the body is durable, unless the sync policy defers the flush.

use std::{collections::VecDeque, pin::pin};

use bytes::Bytes;
use stria_base::{DataId, MIB, VolumeId, checksum::block_crc, units::align_up};
use stria_env::{
    Env, IoBuf,
    disk::BLOCK_BYTES,
    sync::Receiver,
    wait::{self, Wait},
};

use crate::{
    error::StoreError,
    row::{Extent, ExtentBody, InlineRef, pieces},
    space::{checksums::BlockChecksums, volumes::Volumes},
};

/// A body may always have this many writes in flight. It may have more while the core has few.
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
    assert!(offset < body.bytes && bytes_max > 0, "{offset} of {}", body.bytes);
    let block = body.block_bytes();
    let from = offset / block * block;
    let wanted = align_up((offset + bytes_max).min(body.bytes), block).min(body.bytes) - from;
    let piece = pieces(&body.extents, from, wanted, wanted).next();
    let (volume, at, bytes) = piece.expect("decoding checked that the extents cover the body");
    let to = from + bytes;
    let buf = volumes.env.buf(align_up(bytes, BLOCK_BYTES) as usize).ok_or(StoreError::NoBuffer)?;
    let buf = volumes.read(volume, at, buf).await?;
    let data = &buf[..bytes as usize];
    for (i, bytes) in data.chunks(block as usize).enumerate() {
        let index = from / block + i as u64;
        if body.crcs.get(index as usize) != Some(&block_crc(body.id, index, bytes)) {
            return Err(StoreError::Corrupt { id: body.id, block: index, volume });
        }
    }
    let end = (offset + bytes_max).min(to);
    Ok(share(buf).slice((offset - from) as usize..(end - from) as usize))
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
    /// The error of an earlier write of this body, or `NoBuffer`.
    ///
    /// # Panics
    /// When `buf` is longer than [`BodyWriter::remaining_bytes`], or after a buffer whose length
    /// was no multiple of 4 KiB.
    pub async fn push(&mut self, mut buf: E::Buf) -> Result<(), StoreError> {
        assert!(
            buf.len() as u64 <= self.remaining_bytes(),
            "{} bytes do not fit into the remaining {}",
            buf.len(),
            self.remaining_bytes()
        );
        assert!(self.bytes.is_multiple_of(BLOCK_BYTES), "only the last buffer may be unaligned");
        self.checksums.update(&buf);
        if buf.is_empty() {
            return Ok(());
        }
        loop {
            let len = buf.len() as u64;
            let (volume, offset, here) =
                pieces(&self.given, self.bytes, len, len).next().expect("the space was checked above");
            let here = here as usize;
            let rest = if here < buf.len() {
                let mut rest = self.volumes.env.buf(buf.len() - here).ok_or(StoreError::NoBuffer)?;
                rest.copy_from_slice(&buf[here..]);
                buf.set_len(here);
                Some(rest)
            } else {
                None
            };
            self.bytes += here as u64;
            let padded = align_up(here as u64, BLOCK_BYTES) as usize;
            buf.set_len(padded);
            // After the end of the body the buffer may have old contents, which must not reach the
            // disk.
            buf[here..].fill(0);
            self.submit(volume, offset, buf).await?;
            match rest {
                Some(rest) => buf = rest,
                None => return Ok(()),
            }
        }
    }

    async fn submit(&mut self, volume: VolumeId, offset: u64, buf: E::Buf) -> Result<(), StoreError> {
        let is_long = self.bytes > SHORT_BODY_BYTES_MAX;
        self.in_flight.push_back(self.volumes.start_body_write(volume, offset, buf, is_long));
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
    pub async fn finish(mut self) -> Result<(ExtentBody, Vec<Extent>), (StoreError, Vec<Extent>)> {
        while !self.in_flight.is_empty() {
            if let Err(error) = self.reap().await {
                self.failed = Some(error);
            }
        }
        let unused = self.trim();
        let mut flushed: Vec<VolumeId> = self.given.iter().map(|extent| extent.volume).collect();
        flushed.dedup();
        for volume in flushed {
            if self.failed.is_none() {
                self.failed = self.volumes.flush_body(volume).await.err();
            }
        }
        if let Some(error) = self.failed {
            let mut space = [self.given, unused].concat();
            space.retain(|extent| self.volumes.is_healthy(extent));
            return Err((error, space));
        }
        let body = ExtentBody {
            node: 0,
            id: self.id,
            bytes: self.bytes,
            block_log2: self.checksums.block_log2(),
            extents: self.given,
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
