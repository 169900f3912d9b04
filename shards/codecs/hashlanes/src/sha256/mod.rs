//! SHA-256. A single stream is left to AWS-LC, which uses the CPU's SHA instructions.

#[cfg(target_arch = "x86_64")]
mod avx512;

use crate::{BLOCK_BYTES, HashFunction, HashStream};

/// Computes the SHA-256 of a body that arrives in pieces.
pub type Sha256 = HashStream<Sha256Function>;

/// The function of FIPS 180-4, section 6.2.
#[derive(Clone)]
pub struct Sha256Function;

impl HashFunction for Sha256Function {
    type State = [u32; 8];
    type Digest = [u8; 32];
    const START: Self::State = [
        0x6a09_e667,
        0xbb67_ae85,
        0x3c6e_f372,
        0xa54f_f53a,
        0x510e_527f,
        0x9b05_688c,
        0x1f83_d9ab,
        0x5be0_cd19,
    ];

    fn compress(state: &mut Self::State, blocks: &[u8]) {
        let (blocks, rest) = blocks.as_chunks::<BLOCK_BYTES>();
        assert!(rest.is_empty(), "whole blocks only");
        if !blocks.is_empty() {
            // SAFETY: the pointers are to eight words and to this many blocks.
            unsafe {
                aws_lc_sys::SHA256_TransformBlocks(state.as_mut_ptr(), blocks.as_ptr().cast(), blocks.len())
            }
        }
    }

    fn lanes_min() -> Option<usize> {
        #[cfg(target_arch = "x86_64")]
        if crate::vectors::are_supported() {
            return Some(if is_x86_feature_detected!("sha") { 7 } else { 3 });
        }
        None
    }

    #[cfg(target_arch = "x86_64")]
    fn compress_lanes(
        states: &mut [Self::State; crate::LANES_MAX],
        data: &[&[u8]; crate::LANES_MAX],
        _: usize,
    ) {
        assert!(crate::vectors::are_supported(), "`lanes_min` is checked first");
        // SAFETY: the CPU has the required features.
        unsafe { avx512::compress_lanes(states, data) }
    }

    fn encode_length(bits: u64) -> [u8; 8] {
        bits.to_be_bytes()
    }

    fn digest(state: Self::State) -> Self::Digest {
        state.map(u32::to_be_bytes).as_flattened().try_into().expect("eight words have 32 bytes")
    }
}
