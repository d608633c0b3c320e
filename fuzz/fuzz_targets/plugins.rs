//! Fuzzes Docker, CNI and netavark requests.
#![no_main]

libfuzzer_sys::fuzz_target!(|script: &[u8]| {
    if let Ok(script) = std::str::from_utf8(script) {
        tests::hostile::run_plugin_requests(script);
    }
});
