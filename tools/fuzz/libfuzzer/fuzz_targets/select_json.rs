//! See `stria_fuzz::select_json`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| stria_fuzz::select_json(bytes));
