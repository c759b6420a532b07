#![allow(dead_code, reason = "most of these types are only traced")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use serde::Deserializer;
use serde::de::Error;
use serde_json::Value;

use super::graph::{Kind, Node, Part};
use super::probe::Sampled;
use super::text::shape_of;
use super::*;
use crate::versions::{from_bytes_in, read_in, to_bytes_in};
use crate::{SelfDescribing, Since, restore_into};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Deserialize)] $item)* };
}

types! {
    enum Phase { Held, Sold }
    enum Inserted { Held, Paying, Sold }
    enum Appended { Held, Sold, Paying }
    #[serde(rename_all = "snake_case")] enum Reversed { Sold, Held }
    enum Aliased { #[serde(alias = "Held", alias = "Z")] Kept, #[serde(alias = "A", other)] Sold }
    enum Similar { Held, Unsold, Sold }
    enum Numbered { Held, SoldV1, Sold }
    enum Distant { Reserved, Sold, Held }
    enum Priced { Held, Given, Sold(u32) }
    enum SkipsFirst { #[serde(skip)] Reset, Held, Sold }
    enum Maybe { No, Yes(u32) }
    enum Either { Held(u32), Sold(u32) }

    struct Sale<P = u32, F = u32> { price: P, fee: F }
    struct Swapped<P = u32> { fee: u32, price: P }
    struct Renamed { #[serde(alias = "price", alias = "a")] cents: u32, #[serde(skip)] cache: u8, tip: u32 }
    struct Shifted<P = u32> { fee: P, tax: u32 }
    struct Longer { price: u32, fee: u32, tax: u32 }
    struct Middle { price: u32, tax: u32, fee: u32 }
    struct Grouped<S> { price: S, tax: u32 }
    struct Marked<T = u32> { #[serde(with = "Since::<20270102>", bound = "T: DeserializeOwned + Default")] fee: T, price: u32, tip: u32 }
    struct Cheap { price: u32 }
    struct Tipped { price: u32, tip: u32 }
    struct Flat { #[serde(flatten)] rest: BTreeMap<String, u32> }
    struct Price(u32);
    struct Fee(u32);
    struct Id<T>(u32, #[serde(skip)] PhantomData<T>);
    enum Tree<T> { Fork(Box<Tree<T>>, Box<Tree<T>>, T), Leaf }
    #[serde(transparent)] struct Nameless(Vec<(Nameless, Nameless)>);
}

struct Rejects;

impl<'de> Deserialize<'de> for Rejects {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Rejects, D::Error> {
        Err(D::Error::custom("planned"))
    }
}

type Wrapped<T> = SelfDescribing<T>;

/// Returns the changes from `A` to `B`, and back.
fn edit<A: DeserializeOwned, B: DeserializeOwned>() -> [Changes; 2] {
    both_ways(&CommandShapes::of::<A>(1), &CommandShapes::of::<B>(1))
}

fn both_ways(old: &CommandShapes, new: &CommandShapes) -> [Changes; 2] {
    [new.changes_since(old), old.changes_since(new)]
}

#[track_caller]
fn assert_says(text: Option<&str>, part: &str) {
    assert!(text.is_some_and(|text| text.contains(part)), "{text:?} lacks {part:?}");
}

#[test]
fn harmful_edits_are_refused_in_both_directions() {
    let edits = [
        (edit::<Phase, Inserted>(), "a stored `Phase::Sold` would be read as `Paying`"),
        (edit::<Inserted, Phase>(), "`Inserted::Paying` would be read as `Sold`"),
        (edit::<Phase, Reversed>(), "`Phase::Held` would be read as `sold`"),
        (edit::<Phase, Similar>(), "as `Unsold`"),
        (edit::<Aliased, Inserted>(), "`Aliased::A|Sold` would be read as `Paying`"),
        (edit::<Sale, Swapped>(), ".price` would be read as `fee`"),
        (edit::<Sale, Middle>(), ".fee` would be read as `tax`"),
        (edit::<Sale, Shifted>(), ".price` would be read as `fee`"),
        (edit::<Middle, Grouped<Sale>>(), "`Middle.tax` would be read as `fee`"),
        (edit::<Longer, Grouped<Swapped>>(), "as `fee`"),
        (edit::<Sale<Rejects>, Swapped<Rejects>>(), "as `fee`"),
        (edit::<Sale<Rejects>, Sale<Rejects, i32>>(), ".fee` of type `u32` would be read as `i32`"),
        (
            edit::<(Price, Fee), (Fee, Price)>(),
            "the `Price` in a stored value would be read as `Fee`",
        ),
        (edit::<(Price, u32), (u32, Price)>(), "from another position"),
        (edit::<(Id<Price>, Id<Fee>), (Id<Fee>, Id<Price>)>(), "as `Id<Fee>`"),
        (edit::<BTreeMap<String, u32>, BTreeMap<u32, String>>(), "as `u32`"),
        (edit::<(u32, u64), (u64, u32)>(), "as `u64`"),
        (edit::<u8, u16>(), "as `u16`"),
        (edit::<u8, i8>(), "as `i8`"),
        (edit::<u64, f64>(), "as `f64`"),
        (edit::<f32, f64>(), "as `f64`"),
        (edit::<bool, i32>(), "as `i32`"),
        (edit::<String, Vec<u32>>(), "as `u32`"),
        (edit::<Maybe, Option<i32>>(), "`Maybe::Yes` of type `u32`"),
        (edit::<Tree<u32>, Tree<i32>>(), "as `i32`"),
        (edit::<(Wrapped<Sale>, IpAddr, u32), (Wrapped<Sale>, IpAddr, i32)>(), "as `i32`"),
        (edit::<Wrapped<String>, String>(), "as `String`"),
        (edit::<Wrapped<Sale>, Wrapped<Tipped>>(), "is now called `tip`"),
    ];
    for ([forth, back], expected) in edits {
        assert_says(forth.misread.as_deref(), expected);
        assert!(back.misread.is_some(), "{forth:?}");
    }
}

#[test]
fn harmless_edits_pass_in_both_directions() {
    let edits = [
        edit::<Phase, Appended>(),
        edit::<Phase, Aliased>(),
        edit::<Phase, Numbered>(),
        edit::<Phase, Distant>(),
        edit::<Phase, Priced>(),
        edit::<SkipsFirst, Phase>(),
        edit::<bool, Phase>(),
        edit::<Phase, u8>(),
        edit::<Option<u32>, Maybe>(),
        edit::<Option<u32>, Vec<u32>>(),
        edit::<(Either, Sale), (Phase, u32, Sale)>(),
        edit::<(f32, Sale), ([u8; 4], Sale)>(),
        edit::<(Rejects, Sale), (Phase, u32, Sale)>(),
        edit::<Sale, Renamed>(),
        edit::<Sale, Marked>(),
        edit::<Sale, [u32; 2]>(),
        edit::<Sale<String>, Shifted<String>>(),
        edit::<Longer, Grouped<Sale>>(),
        edit::<(Sale, Price, u32), (Cheap, u32, Shifted)>(),
        edit::<Sale<Price, Fee>, Sale<Fee, Price>>(),
        edit::<Sale, Arc<Sale<Box<Price>, NonZeroU32>>>(),
        edit::<BTreeMap<String, u32>, Vec<(String, u32)>>(),
        edit::<Vec<u32>, BTreeSet<usize>>(),
        edit::<(String, Vec<u8>), (std::ffi::CString, String)>(),
        edit::<char, String>(),
        edit::<(u16, i16), (u128, i64)>(),
        edit::<Duration, (u64, u32)>(),
        edit::<Option<Value>, Option<Wrapped<Value>>>(),
        edit::<(Flat, Sale), (Phase, u32, Sale)>(),
        edit::<Wrapped<Sale>, Wrapped<Swapped>>(),
        edit::<Wrapped<Sale>, Wrapped<Cheap>>(),
        edit::<Wrapped<Tipped>, Wrapped<Renamed>>(),
        edit::<Wrapped<Phase>, Wrapped<Inserted>>(),
        edit::<Nameless, Vec<(Nameless, Nameless)>>(),
        both_ways(&CommandShapes::default(), &CommandShapes::of::<Sale>(1)),
    ];
    for (row, changes) in edits.into_iter().enumerate() {
        assert_eq!(changes.map(|it| it.misread), [None, None], "row {row}");
    }
}

#[test]
fn growth_is_reported_and_its_reversal_is_explained() {
    let edits = [
        (edit::<Phase, Appended>(), "`Appended::Paying`"),
        (edit::<Sale, Longer>(), "`Longer.tax`"),
        (edit::<u32, u64>(), "`u64`"),
        (edit::<Wrapped<Phase>, Wrapped<Inserted>>(), "`Inserted::Paying`"),
    ];
    for ([forth, back], place) in edits {
        assert_says(forth.grown.as_deref(), place);
        assert_says(back.other.as_deref(), place);
        assert_eq!([forth.misread, back.misread, back.grown], [None, None, None]);
    }
    let raised = CommandShapes::of::<Appended>(2).changes_since(&CommandShapes::of::<Phase>(1));
    assert_eq!(raised, Changes::default());
}

#[test]
fn marked_field_counts_once_both_programs_have_its_version() {
    let new = CommandShapes::of::<Marked<i32>>(u32::MAX);
    assert_eq!(new.changes_since(&CommandShapes::of::<Marked>(20_270_101)), Changes::default());
    assert!(new.changes_since(&CommandShapes::of::<Marked>(20_270_102)).misread.is_some());
    let unraised = new.changes_since(&CommandShapes::of::<Tipped>(u32::MAX));
    assert!(unraised.misread.is_none() && unraised.grown.is_some(), "{unraised:?}");
}

#[test]
fn panicking_type_is_called_once_and_hides_no_sibling() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    struct Panics;
    impl<'de> Deserialize<'de> for Panics {
        fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Panics, D::Error> {
            CALLS.fetch_add(1, Ordering::Relaxed);
            panic!("planned")
        }
    }
    assert_says(Some(&shape_of::<Sale<Panics, Sale<Panics>>>()), "price: ?\n    fee: u32");
    assert_eq!(CALLS.load(Ordering::Relaxed), 1);
}

/// Returns the shape that a program finds if a panic would end its process.
fn under_abort<T: DeserializeOwned>() -> CommandShapes {
    CommandShapes { latest_version: 1, shape: Traceable::of::<T>().trace(Sampled::Primitives) }
}

#[test]
fn harmful_edits_are_refused_if_a_panic_aborts() {
    let edits = [
        (under_abort::<Phase>(), under_abort::<Reversed>()),
        (under_abort::<Vec<Sale<Price>>>(), under_abort::<Vec<Swapped<Price>>>()),
        (under_abort::<(String, u64, Sale)>(), under_abort::<(String, u64, Swapped)>()),
        (under_abort::<BTreeMap<Vec<u16>, u8>>(), under_abort::<BTreeMap<Vec<u16>, i8>>()),
    ];
    for (row, (old, new)) in edits.iter().enumerate() {
        assert!(both_ways(old, new).iter().all(|it| it.misread.is_some()), "row {row}");
    }
}

#[test]
fn own_type_gets_no_made_up_value_if_a_panic_aborts() {
    static VALUES: AtomicU32 = AtomicU32::new(0);
    #[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(from = "String")]
    struct Trusting;
    impl From<String> for Trusting {
        fn from(_: String) -> Trusting {
            VALUES.fetch_add(1, Ordering::Relaxed);
            Trusting
        }
    }
    type Pair<T> = (T, u32);
    type All = Sale<
        Sale<Pair<Trusting>, Pair<Box<Trusting>>>,
        Sale<Pair<Vec<Trusting>>, Wrapped<BTreeMap<Trusting, [Trusting; 2]>>>,
    >;
    under_abort::<All>();
    assert_eq!(VALUES.load(Ordering::Relaxed), 0);
    CommandShapes::of::<All>(1);
    assert_ne!(VALUES.load(Ordering::Relaxed), 0);
}

#[test]
fn type_fits_itself_in_a_build_with_other_panics() {
    fn assert_fits<T: DeserializeOwned>() {
        let changes = both_ways(&under_abort::<T>(), &CommandShapes::of::<T>(1));
        assert_eq!(changes.map(|it| it.misread), [None, None]);
    }
    assert_fits::<(Price, Fee, Sale)>();
    assert_fits::<Tree<(Duration, IpAddr, [Phase; 3])>>();
    // The unknown items have two values and none, so the fields between them seem to move.
    assert_fits::<Sale<Sale<(Price, Tipped), Sale<u8, i32>>, (Price, ())>>();
}

#[test]
fn shared_and_recursive_types_have_small_shapes() {
    type Wide<T> = Vec<[Vec<[Vec<[T; 32]>; 32]>; 32]>;
    assert!(CommandShapes::of::<Wide<Wide<u32>>>(1).shape.nodes.len() < 20);
    assert!(edit::<Wide<Wide<u32>>, Wide<Wide<i32>>>()[0].misread.is_some());
    assert!(shape_of::<Nameless>().len() < 1000);
}

#[test]
fn text_shows_aliases_marks_and_wrapped_types() {
    let expected = "\
(Aliased, Map<String, [u8; 4]>, Option<Any>, Maybe, SelfDescribing<Marked>)

enum Aliased
    0 Held|Kept|Z
    1 A|Sold

struct Marked
    fee: u32 (since 20270102)
    price: u32
    tip: u32

enum Maybe
    0 No
    1 Yes: u32
";
    type All = (Aliased, BTreeMap<String, [u8; 4]>, Option<Value>, Maybe, Wrapped<Marked>);
    assert_eq!(shape_of::<All>(), expected);
}

const KINDS: [Kind; 15] = [
    Kind::Unknown,
    Kind::Any,
    Kind::Bool,
    Kind::Unsigned { bits: 8 },
    Kind::Signed { bits: 16 },
    Kind::Float { bits: 32 },
    Kind::Char,
    Kind::String,
    Kind::Bytes,
    Kind::Option,
    Kind::List,
    Kind::Map,
    Kind::Group,
    Kind::Enum,
    Kind::SelfDescribing,
];

#[test]
fn stored_shapes_keep_their_bytes() {
    assert_eq!(
        to_bytes_in(1, &KINDS).unwrap(),
        [0, 1, 2, 3, 8, 4, 16, 5, 32, 6, 7, 8, 9, 10, 11, 12, 13, 14]
    );
    let commands =
        b"\x07\x03\x0c\0\x01\0\x01\x01\x0c\x05Cheap\x01\x01\x05price\x01\x02\x03\x20\0\0";
    assert_eq!(from_bytes_in(1, commands), Ok(CommandShapes::of::<Cheap>(7)));
    let state = b"\x01\x02\x0c\0\x01\0\x01\x01\x03\x20\0\0\x01\x01\x8d\xdf\x8b\x90\x0d\x01\0";
    let shapes = from_bytes_in::<StateShapes>(1, state).unwrap();
    assert_eq!(StateTypes::from(shapes).shapes, image_of::<u32>(&[]).1.shapes);
}

/// Returns a graph that may have cycles, indexes out of range, and parts that do not fit their kind.
fn arbitrary(numbers: &[u8]) -> CommandShapes {
    let mut numbers = numbers.iter().cycle();
    let mut below = |end: u8| numbers.next().map_or(0, |number| number % end);
    let name = |at: u8| ["", "a", "b", "c", "a1"][usize::from(at)].to_owned();
    let nodes = (0..6).map(|_| {
        let kind = *KINDS.get(usize::from(below(30))).unwrap_or(&KINDS[usize::from(12 + below(2))]);
        let parts = (0..below(4)).map(|_| {
            let names = Vec::from_iter(Some(name(below(5))).filter(|name| !name.is_empty()));
            Part { names, since: below(3).into(), node: below(7).into() }
        });
        Node { kind, parts: parts.collect(), name: name(below(5)) }
    });
    CommandShapes { latest_version: 2, shape: Shape { nodes: nodes.collect() } }
}

test_support::properties! {
    fn any_graphs_are_refused_in_both_directions_or_none(numbers: Vec<u8>, at: usize, value: u8) -> bool {
        let mut edited = numbers.clone();
        edited.iter_mut().skip(at % numbers.len().max(1)).take(1).for_each(|it| *it = value);
        let [forth, back] = both_ways(&arbitrary(&numbers), &arbitrary(&edited));
        forth.misread.is_some() == back.misread.is_some()
    }
}

type Image = (Vec<u8>, StateTypes);

fn restore<T: DeserializeOwned + Default>(mut bytes: &[u8]) -> io::Result<T> {
    let mut state = T::default();
    read_in(1, || restore_into(&mut state, &mut bytes)).map(|()| state)
}

fn error_of<T: DeserializeOwned + Default>((bytes, shape): &Image) -> Option<String> {
    while_reading(shape.clone(), "go back", || restore::<T>(bytes))
        .err()
        .map(|error| error.to_string())
}

fn image_of<T: DeserializeOwned>(bytes: &[u8]) -> Image {
    (
        bytes.to_vec(),
        StateTypes { shapes: vec![images::StateShape::of(Traceable::of::<T>())], is_whole: true },
    )
}

#[test]
fn misread_image_keeps_the_state_and_allows_a_fallback() {
    let (bytes, stored) = image_of::<u32>(&to_bytes_in(1, &5000_u32).unwrap());
    while_reading(stored, "go back", || {
        let mut state = 7_i32;
        let error = restore_into(&mut state, &mut &bytes[..]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "a stored value of type `u32` would be read as `i32`; go back"
        );
        assert_eq!(state, 7);
        restore::<u32>(&bytes).map(|state| assert_eq!(state, 5000))
    })
    .unwrap();
    assert_eq!(restore::<i32>(&bytes).unwrap(), 2500, "no check outside the scope");
}

#[test]
fn image_is_compared_in_its_version() {
    let image = image_of::<Vec<Sale>>(&[1, 50, 5]);
    assert_eq!(error_of::<Vec<Marked>>(&image), None);
    assert_says(error_of::<Vec<Swapped>>(&image).as_deref(), "as `fee`; go back");
    assert_says(error_of::<Vec<Middle>>(&image).as_deref(), "`Middle.tax` was added without");
}

#[test]
fn early_error_in_a_long_image_is_explained() {
    let image = image_of::<Vec<u32>>(&to_bytes_in(1, &vec![u32::MAX; 10_000]).unwrap());
    assert_says(error_of::<Vec<u16>>(&image).as_deref(), "`u32` would be read as `u16`");
}

/// This is how the removal of `skip_deserializing` looks after a refused snapshot.
#[test]
fn field_may_be_added_to_a_struct_that_the_image_lacks() {
    assert_eq!(error_of::<(u32, Vec<Middle>)>(&image_of::<(u32, Vec<Sale>)>(&[7, 0])), None);
}

#[test]
fn image_with_parts_is_refused_only_if_a_stored_type_is_not_read() {
    let shapes = [image_of::<u32>(&[]).1.shapes, image_of::<i32>(&[]).1.shapes].concat();
    let read = |last: fn() -> io::Result<()>| {
        while_reading(StateTypes { shapes: shapes.clone(), is_whole: false }, "", || {
            // The program has written the first part by hand.
            restore::<u8>(&[2]).and(restore::<u64>(&[2])).and(last())
        })
    };
    read(|| restore::<i32>(&[2]).map(drop)).unwrap();
    read(|| restore::<f32>(&[2; 4]).map(drop)).unwrap_err();
}

#[test]
fn image_with_values_of_a_dropped_field_is_refused() {
    let image = |value: Value| {
        image_of::<Vec<Wrapped<Tipped>>>(&to_bytes_in(1, &vec![Wrapped::new(value)]).unwrap())
    };
    let tipped = image(serde_json::json!({"price": 1, "tip": 2}));
    let removed = error_of::<Vec<Wrapped<Cheap>>>(&tipped);
    assert_says(removed.as_deref(), "a stored `Tipped.tip` would be lost");
    assert_says(removed.as_deref(), "; go back");
    #[derive(Deserialize)]
    struct Reworked {
        price: u32,
        bonus: Option<u32>,
        note: Option<String>,
    }
    assert_says(error_of::<Vec<Wrapped<Reworked>>>(&tipped).as_deref(), "`Tipped.tip`");
}

#[test]
fn dropped_field_or_skipped_key_alone_passes() {
    #[derive(Deserialize)]
    struct Optional {
        price: u32,
        tip: Option<u32>,
    }
    // No type reads the key `total`, as with `skip_deserializing`.
    let stored = vec![Wrapped::new(serde_json::json!({"price": 1, "total": 2}))];
    let image = image_of::<Vec<Wrapped<Optional>>>(&to_bytes_in(1, &stored).unwrap());
    assert_eq!(error_of::<Vec<Wrapped<Optional>>>(&image), None);
    let (error, skipped) = skipped_keys(|| error_of::<Vec<Wrapped<Cheap>>>(&image));
    assert_eq!(error, None);
    assert_says(skipped.as_deref(), r#""total""#);
}

#[test]
fn skipped_keys_are_quoted_and_limited() {
    let skipped = |value: Value| {
        let bytes = to_bytes_in(1, &Wrapped::new(value)).unwrap();
        skipped_keys(|| from_bytes_in::<Wrapped<Cheap>>(1, &bytes).unwrap()).1
    };
    assert_eq!(skipped(serde_json::json!({"price": 1})), None);
    let nested = serde_json::json!({"price": 1, "a\n": {"b": [1]}});
    assert_says(skipped(nested).as_deref(), r#"skipped "a\n" within"#);
    let keys = (10..99).map(|key| key.to_string()).chain(["price".to_owned()]);
    assert_says(skipped(keys.map(|key| (key, 1)).collect()).as_deref(), r#""17" and more"#);
}

#[test]
fn stored_key_of_a_later_field_counts_as_skipped() {
    #[derive(Serialize)]
    struct Unmarked {
        fee: u32,
        price: u32,
        tip: u32,
    }
    let bytes = to_bytes_in(1, &Wrapped::new(Unmarked { fee: 1, price: 2, tip: 3 })).unwrap();
    let (_, skipped) = skipped_keys(|| from_bytes_in::<Wrapped<Marked>>(1, &bytes).unwrap());
    assert_says(skipped.as_deref(), r#""fee""#);
}
