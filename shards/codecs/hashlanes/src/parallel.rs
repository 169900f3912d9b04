//! Hashes several inputs into several streams in one go.
//!
//! Invariant: every stream takes all of its input, as if alone. Lanes without a stream compute on a
//! copy that is thrown away.

use crate::{BLOCK_BYTES, HashFunction, HashStream};

/// The largest number of streams that are computed in one pass.
pub const LANES_MAX: usize = 16;

/// A stream that stands at a block's start, and the whole blocks that it still has to hash.
struct Lane<'a, F: HashFunction> {
    stream: &'a mut HashStream<F>,
    blocks: &'a [u8],
}

/// Hashes each slice of bytes into the stream that stands beside it. Streams advance together where
/// that is faster, and more than [`LANES_MAX`] take several passes. Best when the inputs are
/// equally long.
pub fn update_parallel<F: HashFunction>(streams: &mut [(&mut HashStream<F>, &[u8])]) {
    let mut lanes = Vec::with_capacity(streams.len());
    let mut tails = Vec::with_capacity(streams.len());
    for (stream, bytes) in &mut *streams {
        let rest = stream.fill_tail(bytes);
        let (blocks, tail) = rest.split_at(rest.len() / BLOCK_BYTES * BLOCK_BYTES);
        tails.push(tail);
        if !blocks.is_empty() {
            stream.bytes += blocks.len() as u64;
            lanes.push(Lane { stream, blocks });
        }
    }
    while F::lanes_min().is_some_and(|lanes_min| lanes.len() >= lanes_min) {
        let count = lanes.len().min(LANES_MAX);
        advance(&mut lanes[..count]);
        lanes.retain(|lane| !lane.blocks.is_empty());
    }
    for lane in lanes {
        F::compress(&mut lane.stream.state, lane.blocks);
    }
    for ((stream, _), tail) in streams.iter_mut().zip(tails) {
        stream.keep_tail(tail);
    }
}

/// Hashes all lanes until the shortest has no more blocks.
fn advance<F: HashFunction>(lanes: &mut [Lane<'_, F>]) {
    let bytes = lanes.iter().map(|lane| lane.blocks.len()).min().unwrap_or(0);
    let mut states = [F::START; LANES_MAX];
    let mut data = [&lanes[0].blocks[..bytes]; LANES_MAX];
    for (index, lane) in lanes.iter().enumerate() {
        (states[index], data[index]) = (lane.stream.state, &lane.blocks[..bytes]);
    }
    F::compress_lanes(&mut states, &data, lanes.len());
    for (lane, state) in lanes.iter_mut().zip(states) {
        (lane.stream.state, lane.blocks) = (state, &lane.blocks[bytes..]);
    }
}
