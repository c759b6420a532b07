use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};

use raft_rsm::SelfDescribing;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::PROBES_MAX;
use crate::json::{Echo, JsonError, echo, no_echo, parse};

fn unknown_with<T: DeserializeOwned>(text: &str, echo: Echo<T>) -> Option<String> {
    match parse(text.as_bytes(), echo) {
        Ok(_) => None,
        Err(JsonError::UnknownField(name)) => Some(name),
        Err(error) => panic!("{text}: {error}"),
    }
}

/// Checks the result for a command, and for the body of a user's route.
#[track_caller]
fn check<T: DeserializeOwned + Serialize>(text: &str, expected: Option<&str>) {
    assert_eq!(unknown_with::<T>(text, echo).as_deref(), expected, "{text}");
    assert_eq!(unknown_with::<T>(text, no_echo).as_deref(), expected, "{text}, without echo");
}

#[derive(Default, Serialize, Deserialize)]
struct Wrapped(Option<u8>);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Put {
    #[serde(alias = "ifVersion", skip_serializing_if = "Option::is_none")]
    if_version: Option<u64>,
    #[serde(skip_serializing)]
    secret: Value,
    #[serde(skip_serializing)]
    wrapped: Wrapped,
    #[serde(skip_serializing)]
    unit: (),
    labels: HashMap<String, Value>,
    ratio: f64,
}

#[derive(Serialize, Deserialize)]
enum External {
    Put(Put),
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "op")]
enum Internal {
    Put(Put),
    Get { key: Option<u8> },
    Clear,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "op", content = "a")]
enum Adjacent {
    Put(Put),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u8),
    Put(Put),
}

#[derive(Serialize, Deserialize)]
struct Flat {
    id: u8,
    #[serde(flatten)]
    put: Put,
}

fn check_each_form(fields: &str, expected: Option<&str>) {
    check::<Vec<External>>(&format!(r#"[{{"Put": {{{fields}}}}}]"#), expected);
    check::<Internal>(&format!(r#"{{"op": "Put", {fields}}}"#), expected);
    check::<SelfDescribing<Internal>>(&format!(r#"{{{fields}, "op": "Put"}}"#), expected);
    check::<Adjacent>(&format!(r#"{{"a": {{{fields}}}, "op": "Put"}}"#), expected);
    check::<BTreeMap<u8, Option<Untagged>>>(&format!(r#"{{"7": {{{fields}}}}}"#), expected);
    check::<Flat>(&format!(r#"{{"id": 1, {fields}}}"#), expected);
}

const KNOWN: [&str; 7] = [
    r#""ifVersion": 3"#,
    r#""if_version": null"#,
    r#""secret": {"any": [{"thing": null}]}"#,
    r#""wrapped": null"#,
    r#""unit": null"#,
    r#""labels": {"a": {"b": 1}, "c": null, "d": 2}"#,
    r#""ratio": 1"#,
];

#[test]
fn known_field_is_accepted_in_each_form() {
    KNOWN.iter().for_each(|field| check_each_form(field, None));
    check_each_form(&KNOWN[1..].join(","), None);
}

#[test]
fn unknown_field_is_refused_in_each_form() {
    for unknown in [r#""verison": 7"#, r#""verison": null"#, r#""verison": []"#] {
        check_each_form(unknown, Some("verison"));
        KNOWN.iter().for_each(|it| check_each_form(&format!("{it}, {unknown}"), Some("verison")));
    }
    check::<Internal>(r#"{"op": "Clear", "key": 1}"#, Some("key"));
}

#[test]
fn field_that_selects_an_untagged_variant_is_known() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Write {
        Conditional {
            key: u8,
            #[serde(alias = "v")]
            version: u8,
        },
        Plain {
            key: u8,
        },
    }
    check::<Write>(r#"{"key": 1, "v": 2}"#, None);
    check::<Write>(r#"{"key": 1, "w": 2}"#, Some("w"));
}

#[test]
fn flattened_map_takes_any_field() {
    #[derive(Serialize, Deserialize)]
    struct Open {
        id: u8,
        #[serde(flatten, skip_serializing)]
        #[expect(dead_code, reason = "the test only parses it")]
        rest: HashMap<String, Value>,
    }
    check::<Open>(r#"{"id": 1, "x": {"y": 2}}"#, None);
}

#[test]
fn command_may_have_the_fields_that_it_writes() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Tagged {
        #[serde(skip_deserializing)]
        count: u8,
    }
    assert_eq!(unknown_with::<Tagged>(r#"{"type": "Tagged", "count": 0}"#, echo), None);
    assert_eq!(unknown_with::<Tagged>(r#"{"count": 1}"#, echo).unwrap(), "count");
}

#[test]
fn unknown_field_is_found_at_the_end_of_a_long_list() {
    let mut list = vec![json!({"op": "Put", "ifVersion": 1}); 2000];
    list.push(json!({"op": "Get", "ifVersion": 1}));
    check::<Vec<Internal>>(&Value::from(list.clone()).to_string(), Some("ifVersion"));
    list[2000] = json!({"op": "Get", "kye": 1});
    check::<Vec<Internal>>(&Value::from(list).to_string(), Some("kye"));
}

#[test]
fn number_of_parses_is_limited() {
    thread_local!(static PARSES: Cell<usize> = const { Cell::new(0) });
    #[derive(Serialize)]
    struct Counted<T>(T);
    impl<'de, T: Deserialize<'de>> Deserialize<'de> for Counted<T> {
        fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            PARSES.set(PARSES.get() + 1);
            T::deserialize(from).map(Counted)
        }
    }
    let text =
        Value::from_iter((0..1000).map(|it| json!({ format!("{it}"): 0 }))).to_string() + " ";
    assert_eq!(unknown_with::<Counted<Vec<HashMap<String, u8>>>>(&text, no_echo), None);
    assert_eq!(unknown_with::<Counted<Value>>(&text, echo), None);
    assert_eq!(PARSES.replace(0), 2);
    assert_eq!(unknown_with::<Counted<Value>>(&text, no_echo), None);
    assert_eq!(PARSES.get(), 1 + PROBES_MAX);
}
