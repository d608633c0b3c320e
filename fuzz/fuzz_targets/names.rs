//! Fuzzes DNS queries and upstream responses.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| tests::hostile::run_dns(bytes));
