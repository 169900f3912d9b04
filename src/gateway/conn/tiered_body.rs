//! Reads a tiered body for a client, one decrypted frame at a time.
//!
//! Further requests run ahead of the client, in spare memory, to cover the round trip to the tier.

use std::{ops::Range, rc::Rc};

use bytes::Bytes;
use stria_base::BucketId;
use stria_engine::{EngineError, object::ObjectMeta, tier::FRAME_BYTES};
use stria_identity::keyring::BodyKeys;
use stria_qos::{ConnBudget, MemoryReservation, Pool};
use stria_sse::{CHUNK_BYTES, Decryptor, PLAIN_BYTES, encrypted_bytes};
use stria_store::StoreError;

use super::body_reader::Consumer;
use crate::context::{
    CoreState,
    tier::{READ_AHEAD_FRAMES, TierReader},
};

/// The number of encryption chunks in a frame.
const FRAME_CHUNKS: u64 = FRAME_BYTES / CHUNK_BYTES as u64;
const _: () = assert!(FRAME_BYTES.is_multiple_of(CHUNK_BYTES as u64));

/// Returns how far requests may run ahead of `consumer`, in bytes. That is about what it takes in a
/// second, and at most four times what it has taken, because it may disconnect.
pub(super) fn prefetch_distance(consumer: &Consumer) -> u64 {
    let request_bytes = READ_AHEAD_FRAMES as u64 * FRAME_BYTES;
    let requests =
        [8, 4, 2].into_iter().find(|requests: &u64| consumer.keeps_up_with(requests * request_bytes));
    (requests.unwrap_or(1) * request_bytes).min(4 * consumer.consumed_bytes)
}

/// The body of an object or part that is in a cold tier.
pub(super) struct TieredBody {
    reader: TierReader,
    decryptor: Option<Decryptor>,
    /// The bytes of the object that the body holds.
    pub(super) range: Range<u64>,
    /// The number of frames that one request may fetch, and the memory for them.
    window: Option<(usize, MemoryReservation)>,
}

impl TieredBody {
    /// Starts reading the row `meta`, whose first byte is at `start` in its object.
    pub(super) fn new(
        state: &Rc<CoreState>,
        bucket: BucketId,
        meta: &ObjectMeta,
        start: u64,
        keys: Option<&BodyKeys>,
    ) -> Result<Self, EngineError> {
        let stored_bytes = if keys.is_some() { encrypted_bytes(meta.size) } else { meta.size };
        let pointer =
            meta.pointer().filter(|it| it.bytes == stored_bytes).ok_or(EngineError::UnreadableRow)?;
        let (reader, decryptor) =
            (TierReader::new(state, bucket, pointer), keys.map(|keys| keys.opener(stored_bytes)));
        Ok(Self { reader, decryptor, range: start..start + meta.size, window: None })
    }

    /// Returns the frame with the first byte of `wanted`, and its offset in the object.
    pub(super) async fn frame(
        &mut self,
        state: &CoreState,
        client: &Rc<ConnBudget>,
        wanted: Range<u64>,
    ) -> Result<(u64, Bytes), EngineError> {
        let frame_bytes = self.frame_bytes();
        let first = (wanted.start - self.range.start) / frame_bytes;
        let count = (wanted.end.min(self.range.end) - self.range.start).div_ceil(frame_bytes) - first;
        self.reader.skip_to(first as usize);
        // A frame that is requested has its memory. Waiting for more with that held could deadlock.
        let window = if self.reader.requested_end() > first as usize {
            1
        } else {
            self.reserve_window(state, client, count as usize).await?.min(count as usize)
        };
        let stored = self.reader.read(first as usize..first as usize + window).await?;
        let start = self.range.start + first * frame_bytes;
        let Some(decryptor) = &self.decryptor else { return Ok((start, stored)) };
        let mut plain = vec![0; frame_bytes.min(self.range.end - start) as usize];
        decryptor.open(first * FRAME_CHUNKS, &stored, &mut plain).map_err(|_| EngineError::TierCorrupt)?;
        Ok((start, plain.into()))
    }

    /// Starts those requests for the `unread` bytes of the object that begin before the offset
    /// `until`. Returns whether all of these bytes that are in this body have been requested.
    pub(super) fn prefetch(&mut self, consumer: &Consumer, unread: Range<u64>, until: u64) -> bool {
        let Consumer { state, client, .. } = consumer;
        let end = self.frames_before(unread.end);
        let mut next = self.frames_before(unread.start).max(self.reader.requested_end());
        while next < end.min(self.frames_before(until)) && !self.reader.is_cached(next) {
            let frames = next..end.min(next + READ_AHEAD_FRAMES);
            let bytes = frames.len() as u64 * self.frame_cost();
            let now_ns = state.env.runtime().now_ns();
            let Some(memory) = state.shares.take_spare(client, Pool::Bodies, bytes, now_ns) else { break };
            next = frames.end;
            self.reader.prefetch(frames, memory);
        }
        next >= end
    }

    /// Returns the number of frames that begin before `offset` of the object.
    fn frames_before(&self, offset: u64) -> usize {
        let bytes = offset.min(self.range.end).saturating_sub(self.range.start);
        (bytes.div_ceil(self.frame_bytes()) as usize).min(self.reader.pointer().frames.len())
    }

    /// Returns the bytes of the object that a whole frame holds.
    fn frame_bytes(&self) -> u64 {
        if self.decryptor.is_some() { FRAME_CHUNKS * PLAIN_BYTES as u64 } else { FRAME_BYTES }
    }

    /// Returns the memory for one frame in bytes. A frame exists twice while it is decoded.
    fn frame_cost(&self) -> u64 {
        2 * self.reader.pointer().bytes.min(FRAME_BYTES)
    }

    /// Charges the frames in transit to the client, and returns how many there may be.
    async fn reserve_window(
        &mut self,
        state: &CoreState,
        client: &Rc<ConnBudget>,
        wanted: usize,
    ) -> Result<usize, EngineError> {
        if let Some((frames, _)) = self.window {
            return Ok(frames);
        }
        let frames = wanted.min(READ_AHEAD_FRAMES);
        let frame_cost = self.frame_cost();
        let now_ns = state.env.runtime().now_ns();
        let window = match state.shares.take_spare(client, Pool::Bodies, frames as u64 * frame_cost, now_ns) {
            Some(memory) => (frames, memory),
            None => (
                1,
                state
                    .shares
                    .take(&state.env, client, Pool::Bodies, frame_cost, false)
                    .await
                    .ok_or(StoreError::NoBuffer)?,
            ),
        };
        Ok(self.window.insert(window).0)
    }
}
