//! The body of the fuzz target `http` in the folder `dev/fuzz`. This module is compiled
//! only for tests and for `cargo fuzz`.

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::IntoResponse;
use raft_service::http::{Json, Origin};

use super::{condition, key, tags, transactions, watches};

const HEADERS: [&str; 5] = ["host", "origin", "if-match", "if-none-match", "idempotency-key"];

/// Passes the input to each parser of the store's routes: as a key, as a position of a watch, as a body,
/// and line by line as header values. No parser may panic, and keys and positions must survive a
/// round trip. This function does not test the parsing of the request itself, which hyper does.
pub fn http(input: &[u8]) {
    if let Ok(text) = std::str::from_utf8(input) {
        if let Ok(key) = key::decode(text) {
            let encoded: String = key.bytes().map(|byte| format!("%{byte:02X}")).collect();
            assert_eq!(key::decode(&encoded).ok(), Some(key));
        }
        if let Ok(place) = watches::place(text, "from") {
            assert_eq!(watches::place(&watches::id(place), "from").ok(), Some(place));
        }
        let _ = text.parse::<Origin>();
    }
    let _ = Json::from_bytes(input).map(|Json(asked)| transactions::transaction(asked));

    let mut request = Request::new(Body::empty());
    for (name, line) in HEADERS.into_iter().cycle().zip(input.split(|byte| *byte == b'\n')) {
        if let Ok(value) = HeaderValue::from_bytes(line.trim_ascii())
            && !line.is_empty()
        {
            request.headers_mut().append(name, value);
        }
    }
    let headers = request.headers();
    let _ = tags::precondition(headers, &HeaderValue::from_static("\"7\""));
    if let Err(error) = condition::condition(headers) {
        assert!(error.into_response().status().is_client_error());
    }
}

#[test]
fn http_seeds_find_no_fault() {
    for seed in
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../dev/fuzz/seeds/http")).unwrap()
    {
        http(&std::fs::read(seed.unwrap().path()).unwrap());
    }
}
