//! Fuzz target of runs and manifests.
//!
//! Invariant: no bytes make a decoder panic, a block gives no more rows than expected, and a
//! manifest that was decoded is the same after it was encoded and decoded again.

/// Inputs are cut off after this many bytes: longer ones only slow the fuzzer down.
const INPUT_BYTES_MAX: usize = 256 << 10;

/// Decodes the input as a block of a run, as the index of a run and as a manifest.
pub fn checkpoint(bytes: &[u8]) {
    stria_store::fuzz_decode(&bytes[..bytes.len().min(INPUT_BYTES_MAX)]);
}
