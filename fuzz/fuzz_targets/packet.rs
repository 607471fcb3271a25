#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| sidecar_fuzz::packet::run(input));
