//! Fuzzes the gossip messages of the cluster's failure detector.
#![no_main]

libfuzzer_sys::fuzz_target!(|script: &[u8]| tests::hostile::run_gossip(script));
