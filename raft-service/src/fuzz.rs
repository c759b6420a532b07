//! The check behind the target `json` in the workspace's folder `fuzz`. The module exists only in
//! tests and under `cargo fuzz`.

#![allow(clippy::unwrap_used, reason = "a check fails by a panic")]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::json::{JsonError, Parsed, parse, write};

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

/// Parses the input as a command. Below the limits, the result must be that of `serde_json` alone, and
/// must survive a round trip.
pub fn json(input: &[u8]) {
    let plain = || serde_json::from_slice::<Command>(input);
    match parse::<Command>(input) {
        Ok(Parsed { value: command, .. }) => {
            assert_eq!(plain().unwrap(), command);
            let again = parse::<Command>(write(&command).unwrap().as_bytes()).unwrap();
            assert_eq!((again.value, again.dropped), (command, None));
        }
        Err(JsonError::Invalid(_)) => assert!(plain().is_err()),
        Err(JsonError::RepeatedKey(_)) => assert!(plain().is_ok()),
        Err(JsonError::Exceeded(_) | JsonError::UnknownFields(_)) => {}
        Err(error @ JsonError::Panicked) => panic!("{error}"),
    }
}

#[test]
fn json_seeds_find_no_fault() {
    let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz/seeds/json");
    for seed in std::fs::read_dir(seeds).unwrap() {
        json(&std::fs::read(seed.unwrap().path()).unwrap());
    }
}
