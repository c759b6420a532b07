//! The checks behind the targets `json` and `http` in the folder `dev/fuzz`. The module exists only in
//! tests and under `cargo fuzz`.

#![allow(clippy::unwrap_used, reason = "a check fails by a panic")]

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderValue;
use serde::{Deserialize, Serialize};

use crate::http::head::errors_of;
use crate::json::{JsonError, Parsed, echo, parse, write};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Nothing,
    Floats(f64, f32),
    Long { signed: i128, unsigned: Option<u128> },
    Text(String),
    List(Vec<Command>),
    Map(BTreeMap<i8, Command>),
    Large(Vec<Option<[[u8; 32]; 32]>>),
    Any(Untagged),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(i64),
    List(Vec<Untagged>),
}

/// Parses the input as a command. Unless the input exceeds the decoding limits, the result must match that of
/// plain `serde_json`, and must survive a round trip.
pub fn json(input: &[u8]) {
    let plain = || serde_json::from_slice::<Command>(input);
    match parse::<Command>(input, echo) {
        Ok(Parsed { value: command, .. }) => {
            assert_eq!(plain().unwrap(), command);
            let again = parse::<Command>(write(&command).unwrap().as_bytes(), echo).unwrap();
            assert_eq!(again.value, command);
        }
        Err(JsonError::Invalid(_)) => assert!(plain().is_err()),
        Err(JsonError::RepeatedKey(_)) => assert!(plain().is_ok()),
        Err(JsonError::Exceeded(_) | JsonError::UnknownField(_)) => {}
        Err(error @ JsonError::Panicked) => panic!("{error}"),
    }
}

/// Uses each line of the input as a header value, and runs the server's header checks. Each refusal must have
/// a 4xx status.
pub fn headers(input: &[u8]) {
    const NAMES: [&str; 5] = ["host", "origin", "if-match", "if-none-match", "idempotency-key"];
    let mut request = Request::new(Body::empty());
    for (name, line) in NAMES.into_iter().cycle().zip(input.split(|byte| *byte == b'\n')) {
        if let Ok(value) = HeaderValue::from_bytes(line.trim_ascii())
            && !line.is_empty()
        {
            request.headers_mut().append(name, value);
        }
    }
    assert!(errors_of(&request).iter().all(|error| error.on_the_wire().starts_with(b"HTTP/1.1 4")));
}

#[test]
fn http_seeds_find_no_fault_in_header_checks() {
    let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/../dev/fuzz/seeds/http");
    for seed in std::fs::read_dir(seeds).unwrap() {
        headers(&std::fs::read(seed.unwrap().path()).unwrap());
    }
}

#[test]
fn json_seeds_find_no_fault() {
    let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/../dev/fuzz/seeds/json");
    for seed in std::fs::read_dir(seeds).unwrap() {
        json(&std::fs::read(seed.unwrap().path()).unwrap());
    }
}
