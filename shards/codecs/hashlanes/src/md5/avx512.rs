//! Computes one or sixteen MD5 streams with AVX-512 instructions.
//!
//! Both are limited by the latency of their steps, each of which depends on the previous one.
//! `vpternlogd` evaluates a round's function in one instruction instead of two, which leaves four
//! instructions per step on the critical path.

use std::{
    arch::{
        asm,
        x86_64::{
            __cpuid, __m128i, __m512i, _mm_add_epi32, _mm_cvtsi32_si128, _mm_cvtsi128_si32, _mm_rol_epi32,
            _mm_ternarylogic_epi32, _mm512_add_epi32, _mm512_rol_epi32, _mm512_set1_epi32,
            _mm512_ternarylogic_epi32,
        },
    },
    sync::LazyLock,
};

use super::{SINES, md5_steps};
use crate::{
    BLOCK_BYTES, LANES_MAX,
    vectors::{block_words, gather_states, scatter_states},
};

/// The truth tables of the four functions of RFC 1321 §3.4, for the operands d, b, c.
const F: i32 = 0xb8;
const G: i32 = 0xca;
const H: i32 = 0x96;
const I: i32 = 0x65;

/// Whether this CPU can run [`compress`], and faster than the scalar code. Only Intel's qualify,
/// because some others take two cycles for each vector instruction.
pub(crate) fn is_preferred() -> bool {
    static IS_PREFERRED: LazyLock<bool> = LazyLock::new(|| {
        #[allow(unused_unsafe, reason = "the function is safe in newer releases of Rust")]
        // SAFETY: every x86-64 CPU has the instruction and its first leaf.
        let vendor = unsafe { __cpuid(0) };
        [vendor.ebx, vendor.edx, vendor.ecx].map(u32::to_le_bytes).as_flattened() == b"GenuineIntel"
            && is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512vl")
    });
    *IS_PREFERRED
}

/// Hashes whole blocks into the MD5 state `state`.
#[target_feature(enable = "avx512f,avx512vl")]
pub(crate) fn compress(state: &mut [u32; 4], blocks: &[[u8; BLOCK_BYTES]]) {
    let mut s = state.map(|word| _mm_cvtsi32_si128(word as i32));
    for block in blocks {
        let (words, before) = (block.as_chunks::<4>().0, s);
        macro_rules! step {
            ($round:ident, $a:tt, $b:tt, $c:tt, $d:tt, $word:literal, $shift:literal, $index:expr) => {
                let input = u32::from_le_bytes(words[$word]).wrapping_add(SINES[$index]);
                let sum = opaque(_mm_add_epi32(s[$a], _mm_cvtsi32_si128(input as i32)));
                let mixed = _mm_ternarylogic_epi32::<$round>(s[$d], s[$b], s[$c]);
                s[$a] = _mm_add_epi32(_mm_rol_epi32::<$shift>(_mm_add_epi32(sum, mixed)), s[$b]);
            };
        }
        md5_steps!(step);
        for at in 0..4 {
            s[at] = _mm_add_epi32(s[at], before[at]);
        }
    }
    *state = s.map(|word| _mm_cvtsi128_si32(word) as u32);
}

/// Implements [`HashFunction::compress_lanes`](crate::HashFunction::compress_lanes).
#[target_feature(enable = "avx512f")]
pub(crate) fn compress_lanes(states: &mut [[u32; 4]; LANES_MAX], data: &[&[u8]; LANES_MAX]) {
    let mut s = gather_states(states);
    for at in (0..data[0].len()).step_by(BLOCK_BYTES) {
        let (words, before) = (block_words(data, at), s);
        macro_rules! step {
            ($round:ident, $a:tt, $b:tt, $c:tt, $d:tt, $word:literal, $shift:literal, $index:expr) => {
                let input = _mm512_add_epi32(words[$word], _mm512_set1_epi32(SINES[$index] as i32));
                let sum = opaque_lanes(_mm512_add_epi32(s[$a], input));
                let mixed = _mm512_ternarylogic_epi32::<$round>(s[$d], s[$b], s[$c]);
                s[$a] = _mm512_add_epi32(_mm512_rol_epi32::<$shift>(_mm512_add_epi32(sum, mixed)), s[$b]);
            };
        }
        md5_steps!(step);
        for word in 0..4 {
            s[word] = _mm512_add_epi32(s[word], before[word]);
        }
    }
    scatter_states(s, states);
}

/// Like [`opaque`], for sixteen lanes.
#[inline]
#[target_feature(enable = "avx512f")]
fn opaque_lanes(mut value: __m512i) -> __m512i {
    // SAFETY: the template contains no instruction.
    unsafe { asm!("/* {0} */", inout(zmm_reg) value, options(pure, nomem, nostack, preserves_flags)) };
    value
}

/// Returns `value`, but keeps the compiler from moving its additions onto the critical path.
#[inline(always)]
fn opaque(mut value: __m128i) -> __m128i {
    // SAFETY: the template contains no instruction.
    unsafe { asm!("/* {0} */", inout(xmm_reg) value, options(pure, nomem, nostack, preserves_flags)) };
    value
}
