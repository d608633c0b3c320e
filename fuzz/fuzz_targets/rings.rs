//! Fuzzes the virtio rings of a vhost-user port.
#![no_main]

libfuzzer_sys::fuzz_target!(|script: &[u8]| {
    tests::virtio::run_rings(script);
});
