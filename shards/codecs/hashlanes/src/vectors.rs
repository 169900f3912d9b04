//! Moves the words of sixteen streams into the lanes of AVX-512 registers, and back.

use std::arch::x86_64::{
    __m512i, _mm512_loadu_si512, _mm512_setzero_si512, _mm512_shuffle_i32x4, _mm512_storeu_si512,
    _mm512_unpackhi_epi32, _mm512_unpackhi_epi64, _mm512_unpacklo_epi32, _mm512_unpacklo_epi64,
};

use crate::{BLOCK_BYTES, LANES_MAX};

/// Whether this CPU can run the functions for sixteen lanes.
pub(crate) fn are_supported() -> bool {
    is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512bw")
}

#[inline]
#[target_feature(enable = "avx512f")]
fn load(bytes: &[u8; BLOCK_BYTES]) -> __m512i {
    // SAFETY: the pointer is to 64 readable bytes, and the instruction needs no alignment.
    unsafe { _mm512_loadu_si512(bytes.as_ptr().cast()) }
}

/// Returns the block at the byte offset `at` of all streams. Register `n` has its word `n`.
#[inline]
#[target_feature(enable = "avx512f")]
pub(crate) fn block_words(data: &[&[u8]; LANES_MAX], at: usize) -> [__m512i; 16] {
    let mut rows = [_mm512_setzero_si512(); 16];
    for (row, stream) in rows.iter_mut().zip(data) {
        *row = load(stream[at..].first_chunk().expect("the streams are equally long"));
    }
    // Transpose each square of 4 by 4 words, and then the 4 by 4 squares.
    for rows in rows.as_chunks_mut::<4>().0 {
        let [a, b, c, d] = *rows;
        let (ab_low, ab_high) = (_mm512_unpacklo_epi32(a, b), _mm512_unpackhi_epi32(a, b));
        let (cd_low, cd_high) = (_mm512_unpacklo_epi32(c, d), _mm512_unpackhi_epi32(c, d));
        *rows = [
            _mm512_unpacklo_epi64(ab_low, cd_low),
            _mm512_unpackhi_epi64(ab_low, cd_low),
            _mm512_unpacklo_epi64(ab_high, cd_high),
            _mm512_unpackhi_epi64(ab_high, cd_high),
        ];
    }
    const EVEN: i32 = 0b10_00_10_00;
    const ODD: i32 = 0b11_01_11_01;
    for first in 0..4 {
        let (a, b, c, d) = (rows[first], rows[first + 4], rows[first + 8], rows[first + 12]);
        let (ab_even, ab_odd) = (_mm512_shuffle_i32x4::<EVEN>(a, b), _mm512_shuffle_i32x4::<ODD>(a, b));
        let (cd_even, cd_odd) = (_mm512_shuffle_i32x4::<EVEN>(c, d), _mm512_shuffle_i32x4::<ODD>(c, d));
        rows[first] = _mm512_shuffle_i32x4::<EVEN>(ab_even, cd_even);
        rows[first + 4] = _mm512_shuffle_i32x4::<EVEN>(ab_odd, cd_odd);
        rows[first + 8] = _mm512_shuffle_i32x4::<ODD>(ab_even, cd_even);
        rows[first + 12] = _mm512_shuffle_i32x4::<ODD>(ab_odd, cd_odd);
    }
    rows
}

/// Returns a register for each word of the states.
#[target_feature(enable = "avx512f")]
pub(crate) fn gather_states<const N: usize>(states: &[[u32; N]; LANES_MAX]) -> [__m512i; N] {
    std::array::from_fn(|word| {
        let lanes = states.map(|state| state[word].to_le_bytes());
        load(lanes.as_flattened().first_chunk().expect("sixteen words fill a register"))
    })
}

/// Reverts [`gather_states`].
#[target_feature(enable = "avx512f")]
pub(crate) fn scatter_states<const N: usize>(registers: [__m512i; N], states: &mut [[u32; N]; LANES_MAX]) {
    for (word, register) in registers.into_iter().enumerate() {
        let mut lanes = [0u32; LANES_MAX];
        // SAFETY: the pointer is to 64 writable bytes, and the instruction needs no alignment.
        unsafe { _mm512_storeu_si512(lanes.as_mut_ptr().cast(), register) };
        states.iter_mut().zip(lanes).for_each(|(state, lane)| state[word] = lane);
    }
}
