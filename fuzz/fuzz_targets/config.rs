//! Fuzzes the parsing, validation and compilation of configuration files.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| tests::hostile::run_config(text));
