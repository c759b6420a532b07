use std::assert_matches;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::*;
use crate::codec::payload::{PayloadError, decode_limited};
use crate::user_types::budget::Exceeded;
use crate::versions::{from_bytes_in, to_bytes_in};

fn bytes_of(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(&SelfDescribing(value)).unwrap()
}

fn as_request<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PayloadError> {
    decode_limited(1, bytes, &Budget::for_request(bytes.len()))
}

#[track_caller]
fn assert_returns<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) {
    assert_eq!(as_request(&bytes_of(&value)), Ok(SelfDescribing(value)));
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Plain {
    Unit,
    One(Option<()>),
    Two(i8, char),
    Named { x: f32 },
}

fn plain() -> [Plain; 4] {
    [Plain::Unit, Plain::One(Some(())), Plain::Two(-2, 'é'), Plain::Named { x: 1.5 }]
}

#[test]
fn values_that_json_would_change_come_back_equal() {
    assert_returns([None, Some(None), Some(Some(Value::Null)), Some(Some(json!([1, -1, 0.1])))]);
    assert_returns((u128::MAX, i128::MIN, i128::from(i64::MIN) - 1, 7_u128, f64::INFINITY));
    assert_returns(BTreeMap::from([((1, true), bytes::Bytes::from_static(b"\xff"))]));
    assert_returns(plain());
}

#[test]
fn attributes_that_postcard_lacks_work_together() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Host {
        Address(IpAddr),
        Number(u8),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "op")]
    enum Change {
        Set {
            hosts: [Host; 2],
            #[serde(skip_serializing_if = "Option::is_none")]
            note: Option<Option<u8>>,
            inner: SelfDescribing<[Plain; 4]>,
            #[serde(flatten)]
            rest: HashMap<String, Value>,
        },
    }
    for note in [None, Some(None), Some(Some(1))] {
        let hosts = [Host::Address([10, 0, 0, 1].into()), Host::Number(3)];
        let rest = [("more".to_owned(), json!({"a": null}))].into();
        assert_returns(Change::Set { hosts, note, inner: plain().into(), rest });
    }
}

#[test]
fn stored_bytes_do_not_change() {
    let value = (plain(), json!({"aa": null, "b": [true, 1.5]}), 1_u128 << 64);
    let cbor = b"\x9f\x9f\x64Unit\xa1\x63One\xdaSOME\xf6\xa1\x63Two\x9f\x21\x62\xc3\xa9\xff\
        \xa1\x65Named\xbf\x61x\xfa\x3f\xc0\0\0\xff\xff\
        \xbf\x61b\x9f\xf5\xfb\x3f\xf8\0\0\0\0\0\0\xff\x62aa\xf6\xff\xc2\x49\x01\0\0\0\0\0\0\0\0\xff";
    assert_eq!(bytes_of(&value), postcard::to_allocvec(&cbor[..]).unwrap());
}

#[test]
fn equal_maps_and_sets_have_equal_bytes() {
    let map =
        || -> HashMap<u32, HashSet<u32>> { (0..30).map(|key| (key, (0..key).collect())).collect() };
    assert_eq!(bytes_of(&map()), bytes_of(&map()));
    assert_ne!(bytes_of(&vec![1, 2]), bytes_of(&vec![2, 1]));
    assert_returns(map());
}

#[test]
fn image_keeps_the_order_of_a_map() {
    let map = BTreeMap::from([(-1, 0), (1, 0)]);
    let mut image = Vec::new();
    crate::checked_snapshot_of(&SelfDescribing(map.clone())).write_to(&mut image).unwrap();
    assert_eq!(image, b"\x06\xbf\x20\0\x01\0\xff");
    assert_eq!(bytes_of(&map), b"\x06\xbf\x01\0\x20\0\xff");
}

#[test]
fn field_of_a_later_version_has_no_bytes_before_it() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Job {
        #[serde(default, with = "crate::Since::<2>")]
        priority: u8,
        id: u8,
    }
    let job = |priority| SelfDescribing(Job { priority, id: 1 });
    assert_eq!(to_bytes_in(1, &job(5)).unwrap(), bytes_of(&json!({"id": 1})));
    let with_unknown_key = bytes_of(&json!({"id": 1, "priority": [{"a": 5}], "last of all": 0}));
    assert_eq!(from_bytes_in(1, &with_unknown_key), Ok(job(0)));
    for (version, priority) in [(1, 0), (2, 5)] {
        assert_eq!(
            from_bytes_in(version, &to_bytes_in(version, &job(5)).unwrap()),
            Ok(job(priority))
        );
    }
}

#[test]
fn limits_of_a_request_apply_across_its_wrappers() {
    for level in [b"\x9f", b"\x81", SOME] {
        let deep = postcard::to_allocvec(&level.repeat(20_000)).unwrap();
        let error = as_request::<SelfDescribing<Value>>(&deep).unwrap_err();
        assert_eq!(error, PayloadError::Exceeded(Exceeded::Depth));
    }
    type Large = Vec<SelfDescribing<Vec<Option<[[u64; 32]; 8]>>>>;
    let lists =
        |count| postcard::to_allocvec(&vec![SelfDescribing(vec![(); 1000]); count]).unwrap();
    assert!(as_request::<Large>(&lists(2)).is_ok());
    assert_matches!(
        as_request::<Large>(&lists(20)),
        Err(PayloadError::Exceeded(Exceeded::Memory(_)))
    );
    assert!(from_bytes_in::<Large>(1, &lists(20)).is_ok(), "a stored value has no limit");
}

#[test]
fn deep_items_count_with_the_copies_that_serde_makes() {
    let nested = |levels| {
        bytes_of(&(0..levels).fold(json!(vec![(); 100_000]), |inner, _| Value::Array(vec![inner])))
    };
    assert!(as_request::<SelfDescribing<Value>>(&nested(3)).is_ok());
    let error = as_request::<SelfDescribing<Value>>(&nested(120)).map(drop).unwrap_err();
    assert_matches!(error, PayloadError::Exceeded(Exceeded::Memory(_)));
}

#[test]
fn error_within_the_wrapper_keeps_its_message() {
    let error = as_request::<SelfDescribing<Plain>>(&bytes_of(&"Three")).unwrap_err();
    assert!(error.to_string().contains("unknown variant `Three`"), "{error}");
    assert!(as_request::<SelfDescribing<[u8; 1]>>(&bytes_of(&[1, 2])).is_err());
}

#[test]
fn damaged_bytes_are_refused_or_give_a_stable_value() {
    let whole = bytes_of(&(plain(), json!({"a": [1.5]})));
    for (at, byte) in (0..whole.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
        let mut damaged = whole.clone();
        damaged[at] = byte;
        if let Ok(SelfDescribing::<Value>(value)) = as_request(&damaged) {
            assert_returns(value);
        }
    }
}
