//! See `stria_fuzz::replica_rows`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| stria_fuzz::replica_rows(bytes));
