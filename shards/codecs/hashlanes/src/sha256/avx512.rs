//! Computes sixteen SHA-256 streams in AVX-512 registers. The names are those of FIPS 180-4.

use std::arch::x86_64::{
    __m512i, _mm512_add_epi32 as add, _mm512_ror_epi32 as rotate, _mm512_set1_epi32, _mm512_set4_epi32,
    _mm512_shuffle_epi8, _mm512_srli_epi32 as shift, _mm512_ternarylogic_epi32 as combine,
};

use crate::{
    BLOCK_BYTES, LANES_MAX,
    vectors::{block_words, gather_states, scatter_states},
};

/// The round constants of section 4.2.2.
#[rustfmt::skip]
const K: [u32; 64] = [
    0x428a_2f98, 0x7137_4491, 0xb5c0_fbcf, 0xe9b5_dba5, 0x3956_c25b, 0x59f1_11f1, 0x923f_82a4, 0xab1c_5ed5,
    0xd807_aa98, 0x1283_5b01, 0x2431_85be, 0x550c_7dc3, 0x72be_5d74, 0x80de_b1fe, 0x9bdc_06a7, 0xc19b_f174,
    0xe49b_69c1, 0xefbe_4786, 0x0fc1_9dc6, 0x240c_a1cc, 0x2de9_2c6f, 0x4a74_84aa, 0x5cb0_a9dc, 0x76f9_88da,
    0x983e_5152, 0xa831_c66d, 0xb003_27c8, 0xbf59_7fc7, 0xc6e0_0bf3, 0xd5a7_9147, 0x06ca_6351, 0x1429_2967,
    0x27b7_0a85, 0x2e1b_2138, 0x4d2c_6dfc, 0x5338_0d13, 0x650a_7354, 0x766a_0abb, 0x81c2_c92e, 0x9272_2c85,
    0xa2bf_e8a1, 0xa81a_664b, 0xc24b_8b70, 0xc76c_51a3, 0xd192_e819, 0xd699_0624, 0xf40e_3585, 0x106a_a070,
    0x19a4_c116, 0x1e37_6c08, 0x2748_774c, 0x34b0_bcb5, 0x391c_0cb3, 0x4ed8_aa4a, 0x5b9c_ca4f, 0x682e_6ff3,
    0x748f_82ee, 0x78a5_636f, 0x84c8_7814, 0x8cc7_0208, 0x90be_fffa, 0xa450_6ceb, 0xbef9_a3f7, 0xc671_78f2,
];

/// The truth tables of three-way XOR, and of the functions Ch and Maj of section 4.1.2.
const XOR: i32 = 0x96;
const CH: i32 = 0xca;
const MAJ: i32 = 0xe8;

/// Implements [`HashFunction::compress_lanes`](crate::HashFunction::compress_lanes).
#[target_feature(enable = "avx512f,avx512bw")]
pub(super) fn compress_lanes(states: &mut [[u32; 8]; LANES_MAX], data: &[&[u8]; LANES_MAX]) {
    let big_endian = _mm512_set4_epi32(0x0c0d_0e0f, 0x0809_0a0b, 0x0405_0607, 0x0001_0203);
    let mut state = gather_states(states);
    for at in (0..data[0].len()).step_by(BLOCK_BYTES) {
        let (mut w, before) = (block_words(data, at), state);
        for word in &mut w {
            *word = _mm512_shuffle_epi8(*word, big_endian);
        }
        for (index, constants) in K.as_chunks::<16>().0.iter().enumerate() {
            // Constant indexes keep the schedule in registers.
            macro_rules! rounds {
                ($($t:literal)*) => {
                    if index > 0 {
                        $(w[$t] = next_word(w[$t], w[($t + 1) % 16], w[($t + 9) % 16], w[($t + 14) % 16]);
                        state = round(state, w[$t], constants[$t]);)*
                    } else {
                        $(state = round(state, w[$t], constants[$t]);)*
                    }
                };
            }
            rounds!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
        }
        for word in 0..8 {
            state[word] = add(state[word], before[word]);
        }
    }
    scatter_states(state, states);
}

/// Returns the word of the message schedule that follows those 16, 15, 7 and 2 places before it.
#[inline]
#[target_feature(enable = "avx512f")]
fn next_word(w16: __m512i, w15: __m512i, w7: __m512i, w2: __m512i) -> __m512i {
    let sigma0 = combine::<XOR>(rotate::<7>(w15), rotate::<18>(w15), shift::<3>(w15));
    let sigma1 = combine::<XOR>(rotate::<17>(w2), rotate::<19>(w2), shift::<10>(w2));
    add(add(w16, sigma0), add(w7, sigma1))
}

#[inline]
#[target_feature(enable = "avx512f")]
fn round([a, b, c, d, e, f, g, h]: [__m512i; 8], word: __m512i, constant: u32) -> [__m512i; 8] {
    let sum0 = combine::<XOR>(rotate::<2>(a), rotate::<13>(a), rotate::<22>(a));
    let sum1 = combine::<XOR>(rotate::<6>(e), rotate::<11>(e), rotate::<25>(e));
    let input = add(h, add(word, _mm512_set1_epi32(constant as i32)));
    let t1 = add(add(input, combine::<CH>(e, f, g)), sum1);
    let t2 = add(sum0, combine::<MAJ>(a, b, c));
    [add(t1, t2), a, b, c, add(d, t1), e, f, g]
}
