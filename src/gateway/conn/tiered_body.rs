//! Reads a tiered body for a client, one decrypted frame at a time.

use std::{ops::Range, rc::Rc};

use bytes::Bytes;
use stria_base::BucketId;
use stria_engine::{EngineError, object::ObjectMeta, tier::FRAME_BYTES};
use stria_identity::keyring::BodyKeys;
use stria_qos::{ConnBudget, MemoryReservation, Pool};
use stria_sse::{CHUNK_BYTES, Decryptor, PLAIN_BYTES, encrypted_bytes};
use stria_store::StoreError;

use crate::context::{
    CoreState,
    tier::{READ_AHEAD_FRAMES, TierReader},
};

/// The number of encryption chunks in a frame.
const FRAME_CHUNKS: u64 = FRAME_BYTES / CHUNK_BYTES as u64;
const _: () = assert!(FRAME_BYTES.is_multiple_of(CHUNK_BYTES as u64));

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
        let frame_bytes =
            if self.decryptor.is_some() { FRAME_CHUNKS * PLAIN_BYTES as u64 } else { FRAME_BYTES };
        let first = (wanted.start - self.range.start) / frame_bytes;
        let count = (wanted.end.min(self.range.end) - self.range.start).div_ceil(frame_bytes) - first;
        let window = self.reserve_window(state, client, count as usize).await?.min(count as usize);
        let stored = self.reader.read(first as usize..first as usize + window).await?;
        let start = self.range.start + first * frame_bytes;
        let Some(decryptor) = &self.decryptor else { return Ok((start, stored)) };
        let mut plain = vec![0; frame_bytes.min(self.range.end - start) as usize];
        decryptor.open(first * FRAME_CHUNKS, &stored, &mut plain).map_err(|_| EngineError::TierCorrupt)?;
        Ok((start, plain.into()))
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
        // A frame exists twice while it is decoded.
        let (frames, frame_cost) =
            (wanted.min(READ_AHEAD_FRAMES), 2 * self.reader.pointer().bytes.min(FRAME_BYTES));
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
