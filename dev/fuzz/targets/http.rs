#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    kv_example::http::fuzz::http(input);
    raft_service::fuzz::headers(input);
});
