//! Streams the data of an object for a response or a copy, chunk by chunk.
//!
//! Chunks are returned in order, and each is verified first. The object's space stays pinned until
//! the stream is dropped. Runs on the accepting core.

use std::{ops::Range, rc::Rc};

use bytes::Bytes;
use stria_engine::{
    EngineError,
    calls::{Found, FoundBody, ObjectLocator},
};
use stria_identity::keyring::BodyKeys;
use stria_linux::{env::PinGuard, phases::Phase};
use stria_pg::{BodySource, READ_CHUNK_BYTES};
use stria_qos::{ConnBudget, MemoryReservation};

use super::{
    body_reader::{BodyReader, Consumer},
    parts::{MultipartRange, OpenPart, PartPrefetcher},
    tiered_body::{TieredBody, prefetch_distance},
};
use crate::context::CoreState;

/// The source of the next bytes: memory, or a large body on drives.
enum Source {
    Bytes(Bytes),
    Stored(BodyReader),
}

/// A range of an object that is being sent or copied.
pub struct ObjectStream {
    consumer: Consumer,
    parts: Option<PartPrefetcher>,
    /// Where the bytes `source_start..source_end` of the object are.
    source: Source,
    source_start: u64,
    source_end: u64,
    /// The tiered body of which `source` is one frame.
    tiered: Option<Box<TieredBody>>,
    at: u64,
    end: u64,
    _pin: Option<PinGuard>,
}

impl ObjectStream {
    /// Starts reading `range` of the object `found` for the connection `client`. `pin` prevents
    /// reuse of the object's space. `keys` decrypt an encrypted object; a small body inside `found`
    /// is already decrypted.
    pub fn new(
        state: &Rc<CoreState>,
        client: &Rc<ConnBudget>,
        locator: &ObjectLocator,
        found: &Found,
        range: Range<u64>,
        pin: Option<PinGuard>,
        keys: Option<BodyKeys>,
    ) -> Self {
        let Range { start, end } = range;
        assert!(start <= end && end <= found.meta.size, "{start}..{end} of {}", found.meta.size);
        let (source, source_end) = match &found.body {
            FoundBody::None | FoundBody::Parts | FoundBody::Tiered => (Source::Bytes(Bytes::new()), 0),
            FoundBody::Bytes(bytes) => (Source::Bytes(bytes.clone()), found.meta.size),
            FoundBody::Extents(body) => {
                let rows = || locator.rows(&found.meta);
                let body = BodySource::new(&state.gateway, body.clone(), locator.pg, rows);
                (Source::Stored(BodyReader::new(body, keys.as_ref(), start..end)), found.meta.size)
            }
            FoundBody::Coded(body, set) => {
                let body = BodySource::coded(&state.gateway, body.clone(), locator.pg, (**set).clone());
                (Source::Stored(BodyReader::new(body, keys.as_ref(), start..end)), found.meta.size)
            }
        };
        let tiered =
            || TieredBody::new(state, locator.bucket, &found.meta, 0, keys.as_ref()).ok().map(Box::new);
        Self {
            tiered: matches!(found.body, FoundBody::Tiered).then(tiered).flatten(),
            consumer: Consumer {
                state: state.clone(),
                client: client.clone(),
                covered_bytes: 0,
                consumed_bytes: 0,
                started_ns: state.env.runtime().now_ns(),
            },
            parts: found.meta.parts.clone().map(|table| {
                PartPrefetcher::new(MultipartRange {
                    locator: locator.clone(),
                    table,
                    keys,
                    range: start..end,
                })
            }),
            source,
            source_start: 0,
            source_end,
            at: start,
            end,
            _pin: pin,
        }
    }

    /// Returns the bytes of I/O buffers that the stream needs for one chunk. The caller must
    /// reserve them before it reads, because the stream no longer does.
    ///
    /// # Errors
    /// If the first part of a multipart object, or the first frame in a tier, cannot be read.
    pub async fn delegate_reservation(&mut self) -> Result<u64, EngineError> {
        if (self.source_end..self.end).contains(&self.at) {
            let _storage = self.consumer.state.env.stopwatch().during(Phase::Storage);
            Box::pin(self.next_source()).await?;
        }
        self.consumer.covered_bytes = match &self.source {
            Source::Stored(reader) => reader.memory_bytes(),
            Source::Bytes(_) => READ_CHUNK_BYTES,
        };
        Ok(self.consumer.covered_bytes)
    }

    /// The connection that the bytes are for.
    pub fn client(&self) -> &Rc<ConnBudget> {
        &self.consumer.client
    }

    /// Whether the last chunk is already charged to the client.
    pub fn is_counted(&self) -> bool {
        matches!(&self.source, Source::Stored(reader) if reader.is_counted())
    }

    /// Whether the last chunk came from a cold tier.
    pub fn is_tiered(&self) -> bool {
        self.tiered.is_some()
    }

    /// Returns the next chunk of the range, or `None` at its end.
    ///
    /// # Errors
    /// If a checksum does not match, a drive fails, or the wait for a buffer times out.
    pub async fn next(&mut self) -> Result<Option<Bytes>, EngineError> {
        if self.at == self.end {
            return Ok(None);
        }
        let _storage = self.consumer.state.env.stopwatch().during(Phase::Storage);
        if self.at >= self.source_end {
            // Boxed, so that the future of every other read does not grow.
            Box::pin(self.next_source()).await?;
            self.prefetch();
        }
        let piece_end = if self.is_tiered() { self.at + READ_CHUNK_BYTES } else { u64::MAX };
        let end = self.end.min(self.source_end).min(piece_end);
        let piece = match &mut self.source {
            Source::Bytes(bytes) => {
                bytes.slice((self.at - self.source_start) as usize..(end - self.source_start) as usize)
            }
            Source::Stored(reader) => reader.next(&self.consumer).await?,
        };
        assert!(
            !piece.is_empty() && piece.len() as u64 <= end - self.at,
            "a chunk stays within the requested range"
        );
        self.at += piece.len() as u64;
        self.consumer.consumed_bytes += piece.len() as u64;
        self.prefetch();
        Ok(Some(piece))
    }

    /// Continues the read-ahead into the next frames and parts.
    fn prefetch(&mut self) {
        if let Some(body) = &mut self.tiered {
            let until = self.at + prefetch_distance(&self.consumer);
            if body.prefetch(&self.consumer, self.source_end..self.end, until)
                && let Some(parts) = &mut self.parts
            {
                parts.prefetch_from_tier(&self.consumer, until);
            }
        }
        let Some(parts) = &mut self.parts else { return };
        parts.open_ahead(&self.consumer, self.at);
        if matches!(&self.source, Source::Stored(reader) if reader.has_requested_all()) {
            parts.read_ahead(&self.consumer);
        }
    }

    /// Switches the source to the part or the frame that contains the current offset.
    async fn next_source(&mut self) -> Result<(), EngineError> {
        let chunk_memory = match std::mem::replace(&mut self.source, Source::Bytes(Bytes::new())) {
            Source::Stored(reader) => reader.into_chunk_memory(),
            Source::Bytes(_) => None,
        };
        self.tiered.take_if(|body| self.at >= body.range.end);
        if !self.is_tiered() {
            self.next_part(chunk_memory).await?;
        }
        if let Some(body) = &mut self.tiered {
            let (start, frame) =
                body.frame(&self.consumer.state, &self.consumer.client, self.at..self.end).await?;
            (self.source_start, self.source_end) = (start, start + frame.len() as u64);
            self.source = Source::Bytes(frame);
        }
        Ok(())
    }

    /// Switches the source to the part of a multipart object that contains the current offset.
    async fn next_part(&mut self, chunk_memory: Option<MemoryReservation>) -> Result<(), EngineError> {
        let parts = self.parts.as_mut().ok_or(EngineError::UnreadableRow)?;
        let (part, opened) = parts.next(&self.consumer, self.at).await?;
        match opened {
            OpenPart::Bytes(bytes) => self.source = Source::Bytes(bytes),
            OpenPart::Stored(mut reader) => {
                reader.inherit(chunk_memory);
                self.source = Source::Stored(*reader);
            }
            OpenPart::Tiered(body) => self.tiered = Some(body),
        }
        self.source_start = part.start;
        self.source_end = part.start + part.bytes;
        Ok(())
    }
}
