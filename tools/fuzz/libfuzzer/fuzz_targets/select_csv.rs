//! See `stria_fuzz::select_csv`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| stria_fuzz::select_csv(bytes));
