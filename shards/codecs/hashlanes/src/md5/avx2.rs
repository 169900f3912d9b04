//! Computes eight or sixteen MD5 streams at once in AVX2 registers.
//!
//! Invariant: lane `n` of every register belongs to stream `n`, and no operation mixes lanes but
//! the transposition that spreads the message.

use std::arch::x86_64::{
    __m256i, _mm256_add_epi32, _mm256_and_si256, _mm256_andnot_si256, _mm256_loadu_si256, _mm256_or_si256,
    _mm256_permute2x128_si256, _mm256_set1_epi32, _mm256_setzero_si256, _mm256_slli_epi32, _mm256_srli_epi32,
    _mm256_storeu_si256, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64, _mm256_unpacklo_epi32,
    _mm256_unpacklo_epi64, _mm256_xor_si256,
};

use super::{SINES, md5_steps};
use crate::{BLOCK_BYTES, LANES_MAX};

/// Number of MD5 streams in one register.
const LANES: usize = 8;

/// Implements [`HashFunction::compress_lanes`](crate::HashFunction::compress_lanes).
///
/// # Panics
/// If the CPU lacks AVX2.
pub(crate) fn compress_lanes(states: &mut [[u32; 4]; LANES_MAX], data: &[&[u8]; LANES_MAX], count: usize) {
    fn groups<const G: usize>(states: &mut [[u32; 4]], data: &[&[u8]]) {
        let states = states.as_chunks_mut().0.first_chunk_mut().expect("there are two groups");
        let data = data.as_chunks().0.first_chunk().expect("there are two groups");
        assert!(is_x86_feature_detected!("avx2"));
        // SAFETY: the CPU has AVX2.
        unsafe { compress::<G>(states, data) }
    }
    if count > LANES { groups::<2>(states, data) } else { groups::<1>(states, data) }
}

/// Hashes `data` into the states of `G * 8` MD5 streams. Each stream has one slice of `data`; all
/// slices are whole blocks and equally long.
///
/// # Panics
/// When the data differ in length or are no whole blocks.
#[target_feature(enable = "avx2")]
fn compress<const G: usize>(states: &mut [[[u32; 4]; LANES]; G], data: &[[&[u8]; LANES]; G]) {
    let bytes = data[0][0].len();
    assert!(bytes.is_multiple_of(BLOCK_BYTES) && data.iter().flatten().all(|lane| lane.len() == bytes));
    let mut s = states.each_ref().map(|group| load_states(group));
    for block in (0..bytes).step_by(BLOCK_BYTES) {
        let words = data.each_ref().map(|group| spread(group, block));
        let before = s;
        rounds(&mut s, &words);
        for g in 0..G {
            for i in 0..4 {
                s[g][i] = _mm256_add_epi32(s[g][i], before[g][i]);
            }
        }
    }
    for (group, s) in states.iter_mut().zip(s) {
        store_states(group, s);
    }
}

#[target_feature(enable = "avx2")]
#[inline]
fn rounds<const G: usize>(s: &mut [[__m256i; 4]; G], words: &[[__m256i; 16]; G]) {
    let ones = _mm256_set1_epi32(-1);
    macro_rules! step {
        ($round:ident, $a:tt, $b:tt, $c:tt, $d:tt, $word:literal, $shift:literal, $index:expr) => {
            for g in 0..G {
                let (b, c, d) = (s[g][$b], s[g][$c], s[g][$d]);
                let sine = _mm256_set1_epi32(SINES[$index] as i32);
                let sum = _mm256_add_epi32(_mm256_add_epi32(s[g][$a], sine), words[g][$word]);
                let sum = step!(@$round sum b c d);
                let turned =
                    _mm256_or_si256(_mm256_slli_epi32::<$shift>(sum), _mm256_srli_epi32::<{ 32 - $shift }>(sum));
                s[g][$a] = _mm256_add_epi32(turned, b);
            }
        };
        (@F $sum:ident $b:ident $c:ident $d:ident) => {
            _mm256_add_epi32($sum, _mm256_xor_si256($d, _mm256_and_si256($b, _mm256_xor_si256($c, $d))))
        };
        (@G $sum:ident $b:ident $c:ident $d:ident) => {
            _mm256_add_epi32(_mm256_add_epi32($sum, _mm256_andnot_si256($d, $c)), _mm256_and_si256($d, $b))
        };
        (@H $sum:ident $b:ident $c:ident $d:ident) => {
            _mm256_add_epi32($sum, _mm256_xor_si256(_mm256_xor_si256($c, $d), $b))
        };
        (@I $sum:ident $b:ident $c:ident $d:ident) => {
            _mm256_add_epi32($sum, _mm256_xor_si256($c, _mm256_or_si256($b, _mm256_xor_si256($d, ones))))
        };
    }
    md5_steps!(step);
}

/// The 16 words of the block at `at` in each lane's data: register `n` has word `n` of every lane.
#[target_feature(enable = "avx2")]
#[inline]
fn spread(lanes: &[&[u8]; LANES], at: usize) -> [__m256i; 16] {
    let mut words = [_mm256_setzero_si256(); 16];
    for half in 0..2 {
        let mut rows = [_mm256_setzero_si256(); 8];
        for (row, lane) in rows.iter_mut().zip(lanes) {
            let bytes = &lane[at + half * 32..at + half * 32 + 32];
            // SAFETY: the pointer is to 32 readable bytes, and the instruction needs no alignment.
            *row = unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) };
        }
        words[half * 8..half * 8 + 8].copy_from_slice(&transpose(rows));
    }
    words
}

/// Transposes 8 rows of 8 words: rows become columns.
#[target_feature(enable = "avx2")]
#[inline]
fn transpose(r: [__m256i; 8]) -> [__m256i; 8] {
    let mut pairs = r;
    for i in 0..4 {
        pairs[2 * i] = _mm256_unpacklo_epi32(r[2 * i], r[2 * i + 1]);
        pairs[2 * i + 1] = _mm256_unpackhi_epi32(r[2 * i], r[2 * i + 1]);
    }
    let mut quads = r;
    for i in 0..2 {
        let p = &pairs[4 * i..4 * i + 4];
        quads[4 * i] = _mm256_unpacklo_epi64(p[0], p[2]);
        quads[4 * i + 1] = _mm256_unpackhi_epi64(p[0], p[2]);
        quads[4 * i + 2] = _mm256_unpacklo_epi64(p[1], p[3]);
        quads[4 * i + 3] = _mm256_unpackhi_epi64(p[1], p[3]);
    }
    let mut out = r;
    for i in 0..4 {
        out[i] = _mm256_permute2x128_si256::<0x20>(quads[i], quads[i + 4]);
        out[i + 4] = _mm256_permute2x128_si256::<0x31>(quads[i], quads[i + 4]);
    }
    out
}

#[target_feature(enable = "avx2")]
fn load_states(states: &[[u32; 4]; LANES]) -> [__m256i; 4] {
    let column = |i: usize| {
        let words: [u32; LANES] = states.map(|state| state[i]);
        // SAFETY: the pointer is to 32 readable bytes, and the instruction needs no alignment.
        unsafe { _mm256_loadu_si256(words.as_ptr().cast()) }
    };
    [column(0), column(1), column(2), column(3)]
}

#[target_feature(enable = "avx2")]
fn store_states(states: &mut [[u32; 4]; LANES], s: [__m256i; 4]) {
    for (i, column) in s.into_iter().enumerate() {
        let mut words = [0u32; LANES];
        // SAFETY: the pointer is to 32 writable bytes, and the instruction needs no alignment.
        unsafe { _mm256_storeu_si256(words.as_mut_ptr().cast(), column) };
        for (state, word) in states.iter_mut().zip(words) {
            state[i] = word;
        }
    }
}
