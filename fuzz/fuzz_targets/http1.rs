#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| proxy::builtin::fuzz::http1(input));
