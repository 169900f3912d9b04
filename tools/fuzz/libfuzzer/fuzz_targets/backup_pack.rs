//! See `stria_fuzz::backup_pack`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| stria_fuzz::backup_pack(bytes));
