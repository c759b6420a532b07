//! The check of the limits on a decoded request.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use crate::codec::payload::{PayloadError, decode_body, decode_limited};
use crate::user_types::budget::Budget;
use crate::user_types::fingerprint::Fingerprints;

/// A type that nests in several ways, and has items that are much larger in memory than in postcard.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Request {
    Nothing,
    Not(Box<Request>),
    Maybe(Option<Box<Request>>),
    List(Vec<Request>),
    Map(HashMap<u8, Request>),
    Sorted(BTreeMap<String, Request>),
    Set(HashSet<i128>),
    Fields { first: Box<Request>, rest: Vec<(char, bool)> },
    Large(Vec<Option<[[u64; 32]; 8]>>),
}

/// Decodes the input with and without limits. If the input is within the limits, both decodings must return
/// the same result, and equal values must have the same fingerprint.
pub fn limits(input: &[u8]) {
    let read = || decode_limited::<Request>(1, input, &Budget::for_request(input.len()));
    match read() {
        Ok(request) => {
            let again = decode_body::<Request>(1, input).unwrap();
            assert_eq!(request, again);
            assert_eq!(Fingerprints::of(&request), Fingerprints::of(&again));
        }
        Err(PayloadError::Exceeded(_)) => {}
        Err(_) => assert!(decode_body::<Request>(1, input).is_err()),
    }
}
