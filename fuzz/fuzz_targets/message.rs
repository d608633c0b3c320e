//! Fuzzes a peer's key exchange messages.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| tests::hostile::run_key_exchange(text));
