//! See `stria_fuzz::tier_segment`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| stria_fuzz::tier_segment(bytes));
