//! Each value is tried as a request, and as a short and a long state.

use std::collections::{BTreeMap, HashMap};
use std::io;

use serde::{Deserialize, Deserializer, Serializer};

use super::*;
use crate::user_types::state::UnfitState;
use crate::{SnapshotView, checked_snapshot_of};

trait Sample: Serialize + DeserializeOwned + Clone + Send + 'static {}

impl<T: Serialize + DeserializeOwned + Clone + Send + 'static> Sample for T {}

fn refusal(view: &dyn SnapshotView) -> Option<Unfit> {
    view.write_to(&mut io::sink()).err().map(|error| UnfitState::cause_of(&error).unwrap().problem)
}

fn as_state(value: &impl Sample) -> Option<Unfit> {
    let [long, short] = [200_000, 0].map(|len| {
        let padding = "x".repeat(len);
        refusal(&*checked_snapshot_of(&(padding.clone(), value.clone(), padding)))
    });
    assert_eq!(long.is_some(), short.is_some());
    short
}

#[track_caller]
fn assert_passes(value: impl Sample) {
    for _ in 0..2 {
        assert_eq!((check_request(&value).err(), as_state(&value)), (None, None));
    }
}

#[track_caller]
fn assert_refused(value: impl Sample, cause: &str) {
    for unfit in [check_request(&value).err(), check_request(&value).err(), as_state(&value)] {
        let text = unfit.expect("a refusal").to_string();
        assert!(text.contains(cause) && text.contains("SelfDescribing"), "{text}");
    }
}

#[derive(Clone, Serialize, Deserialize)]
enum Account {
    Open,
    #[serde(skip_deserializing)]
    Reset(u8),
    // The alias takes the place of the skipped variant in serde's list of names.
    #[serde(alias = "Add")]
    Deposit(u8),
    Withdraw(u8),
}

#[test]
fn variants_from_a_skipped_one_on_are_refused() {
    assert_passes(Account::Open);
    assert_refused(Account::Reset(1), "`Reset`");
    assert_refused(Account::Deposit(1), "`Deposit`");
    assert_refused(Account::Withdraw(1), "`Withdraw`");
    let nested = [Account::Open, Account::Open, Account::Deposit(1)].map(Ok::<_, ()>);
    assert_refused(HashMap::from([(1, Some(nested))]), "`Deposit`");
}

#[test]
fn verified_variant_does_not_vouch_for_its_namesake() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(rename = "Account")]
    enum Sound {
        Open,
        Reset,
        Deposit(u8),
    }
    assert_passes((Sound::Deposit(1), None::<Account>));
    assert_refused((Sound::Deposit(1), Some(Account::Deposit(1))), "`Deposit`");
}

#[test]
fn aliases_renamings_and_skipped_fields_pass() {
    #[derive(Clone, Serialize, Deserialize)]
    enum Kind {
        #[serde(alias = "a", alias = "b")]
        First,
        #[serde(rename(serialize = "out", deserialize = "in"))]
        Second(u8, #[serde(skip)] ()),
        #[serde(other)]
        Other,
    }
    assert_passes([Kind::Other, Kind::Second(1, ()), Kind::First]);
}

#[test]
fn type_that_replaces_variants_when_it_is_read_passes() {
    #[derive(Clone, Serialize, Deserialize)]
    enum Size {
        Outdated,
        Current,
    }
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "Vec<Size>")]
    struct Updated(Vec<Size>);
    impl From<Vec<Size>> for Updated {
        fn from(_: Vec<Size>) -> Updated {
            Updated(vec![Size::Current])
        }
    }
    assert_passes(Updated(vec![Size::Outdated, Size::Outdated]));
}

#[test]
fn reader_that_knows_only_numbers_hides_no_later_mistake() {
    use serde::de::{EnumAccess, VariantAccess, Visitor};

    #[derive(Clone)]
    struct Ten;
    impl Serialize for Ten {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            to.serialize_unit_variant("Code", 10, "Ten")
        }
    }
    impl<'de> Deserialize<'de> for Ten {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Ten, D::Error> {
            from.deserialize_enum("Code", &["Ten"], Ten)
        }
    }
    impl<'de> Visitor<'de> for Ten {
        type Value = Ten;
        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a code")
        }
        fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<Ten, A::Error> {
            access.variant::<u32>()?.1.unit_variant().map(|()| Ten)
        }
    }
    assert_refused((Ten, Account::Deposit(1)), "`Deposit`");
    assert_passes((Ten, Account::Open));
}

#[test]
fn left_out_field_is_refused_even_if_the_bytes_decode() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Order {
        #[serde(skip_serializing_if = "String::is_empty")]
        note: String,
        count: u8,
        sizes: Vec<u8>,
    }
    let order = |note: &str| Order { note: note.to_owned(), count: 0, sizes: vec![0] };
    let bytes = postcard::to_allocvec(&order("")).unwrap();
    assert_eq!(versions::from_bytes_in::<Order>(1, &bytes).unwrap().count, 1);
    assert_refused(order(""), "`note`");
    assert_passes(order("soon"));
}

#[test]
fn field_that_both_sides_leave_out_passes() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Order {
        #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
        id: Option<u8>,
    }
    assert_passes(Order { id: None });
    assert!(as_state(&Order { id: Some(0) }).unwrap().to_string().contains("more bytes"));
}

#[test]
fn flattened_field_is_refused() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Open {
        #[serde(flatten)]
        rest: BTreeMap<String, u8>,
    }
    assert_refused(Open::default(), "Open` does not announce");
}

#[test]
fn refusal_of_a_state_names_the_unreadable_type() {
    let text = as_state(&vec![Box::new(Some(serde_json::json!(1)))]).unwrap().to_string();
    assert!(text.starts_with("`serde_json::value::Value` needs"), "{text}");
}

#[test]
fn state_whose_reader_panics_is_refused() {
    #[derive(Clone, Serialize)]
    struct Panics;
    impl<'de> Deserialize<'de> for Panics {
        fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Panics, D::Error> {
            std::panic::resume_unwind(Box::new("not written yet"))
        }
    }
    assert!(as_state(&Panics).unwrap().to_string().contains("not written yet"));
}

#[test]
fn state_may_exceed_the_limits_of_requests() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Chain(Option<Box<Chain>>);
    let deep = (0..600).fold(Chain(None), |rest, _| Chain(Some(Box::new(rest))));
    assert_eq!(as_state(&deep), None);
}

#[test]
fn state_that_would_overflow_the_stack_is_refused() {
    #[derive(Clone, Deserialize)]
    struct Chain(#[allow(dead_code, reason = "only its decoding counts")] Option<Box<Chain>>);
    impl Serialize for Chain {
        /// Writes a long chain without recursion.
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            use serde::ser::SerializeTuple;
            let mut links = to.serialize_tuple(200_000)?;
            (1..=200_000).try_for_each(|link| links.serialize_element(&(link < 200_000)))?;
            links.end()
        }
    }
    assert_eq!(as_state(&Chain(None)), Some(Unfit::TooDeep));
}
