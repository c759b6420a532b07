use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::IpAddr;

use serde::{Serialize, Serializer};
use smallvec::SmallVec;

use crate::SelfDescribing;

fn canonical(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    super::append(value, &mut bytes).unwrap();
    bytes
}

/// Returns whether the values of `make` have one form, alone and inside a `SelfDescribing`.
fn is_steady<T: Serialize>(make: impl Fn() -> T) -> bool {
    let form = || [canonical(&make()), canonical(&SelfDescribing::new(make()))];
    form() == form()
}

fn differ<T: Serialize>([one, other]: [T; 2]) -> bool {
    canonical(&one) != canonical(&other)
        && canonical(&SelfDescribing::new(one)) != canonical(&SelfDescribing::new(other))
}

fn many<C: FromIterator<u32>>() -> C {
    (0..99).collect()
}

#[derive(Serialize)]
#[serde(transparent)]
struct AllowList(imbl::HashSet<u32>);

#[derive(Serialize)]
struct Keys(#[serde(serialize_with = "keys")] HashMap<u32, ()>);

fn keys<S: Serializer>(map: &HashMap<u32, ()>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(map.keys().copied())
}

#[test]
fn equal_hash_tables_have_one_form() {
    assert!(is_steady(many::<HashSet<_>>));
    assert!(is_steady(many::<imbl::HashSet<u32>>));
    assert!(is_steady(|| Some(Box::new(many::<imbl::HashSet<u32>>()))));
    assert!(is_steady(|| AllowList(many())));
    assert!(is_steady(|| Keys((0..99).map(|key| (key, ())).collect())));
    assert!(is_steady(|| imbl::HashMap::<u32, u32>::from_iter((0..99_u32).zip(0_u32..))));
    let nested = || (0..9).map(|key| (key, vec![many::<imbl::HashSet<u32>>(); 2]));
    assert!(is_steady(|| HashMap::<u32, _>::from_iter(nested())));
}

#[test]
fn another_kind_of_set_or_map_keeps_the_form() {
    let set = canonical(&many::<BTreeSet<_>>());
    assert_eq!(canonical(&many::<HashSet<_>>()), set);
    assert_eq!(canonical(&many::<imbl::HashSet<u32>>()), set);
    let entries = [(1, 'a'), (2, 'b')];
    assert_eq!(canonical(&HashMap::from(entries)), canonical(&BTreeMap::from(entries)));
}

#[test]
fn order_counts_outside_of_maps_and_sets() {
    let orders = [[1_u32, 2], [2, 1]];
    assert!(differ(orders));
    assert!(differ(orders.map(|[first, second]| (first, second))));
    assert!(differ(orders.map(Vec::from)));
    assert!(differ(orders.map(VecDeque::from)));
    assert!(differ(orders.map(SmallVec::<u32, 2>::from_iter)));
    assert!(differ(orders.map(|it| Box::new(imbl::Vector::<u32>::from_iter(it)))));
    assert!(differ(orders.map(|it| Box::<[_]>::from(it.map(|item| HashSet::from([item]))))));
    assert!(differ(orders.map(|it| HashSet::from([it.to_vec(), Vec::new()]))));
    assert!(differ(["ab", "ba"].map(|text| HashMap::from([(1, text), (2, "")]))));
}

#[test]
fn swapped_values_of_a_map_change_the_form() {
    for (a, b) in (0..=u8::MAX).flat_map(|a| (0..a).map(move |b| (a, b))) {
        let [one, other] = [[(1_u8, a), (2, b)], [(1, b), (2, a)]].map(BTreeMap::from);
        assert_ne!(canonical(&one), canonical(&other));
    }
}

#[derive(Serialize)]
enum Plain {
    Unit,
    Newtype(Option<i128>),
    Tuple(char, f64, ()),
    Fields { list: Vec<Plain>, one: BTreeMap<String, bool>, address: IpAddr },
}

#[test]
fn value_without_a_map_or_set_has_the_bytes_of_postcard() {
    let list = vec![Plain::Unit, Plain::Newtype(None), Plain::Newtype(Some(-1 << 90))];
    let one = [("key".to_owned(), true)].into();
    let value = (
        Plain::Fields { list, one, address: [10, 0, 0, 1].into() },
        Plain::Tuple('é', 0.5, ()),
        (vec![u16::MAX; 300], bytes::Bytes::from_static(b"raw"), many::<imbl::Vector<u32>>()),
        SelfDescribing::new((many::<HashSet<_>>(), serde_json::json!({"a": [2, 1], "b": null}))),
    );
    let mut bytes = Vec::new();
    assert_eq!(super::append(&value, &mut bytes), Ok(false));
    assert_eq!(bytes, postcard::to_allocvec(&value).unwrap());
}

#[test]
fn form_that_differs_from_postcard_is_reported() {
    let mut bytes = Vec::new();
    assert_eq!(super::append(&many::<BTreeSet<_>>(), &mut bytes), Ok(true));
    let wrapped = SelfDescribing::new(SelfDescribing::new(many::<imbl::HashSet<u32>>()));
    assert_eq!(super::append(&wrapped, &mut bytes), Ok(true));
}

#[test]
fn form_never_changes() {
    let map = BTreeMap::from([("bolt", 1_u64), ("a longer name", u64::MAX)]);
    assert_eq!(canonical(&map), [2, 172, 254, 55, 8, 80, 194, 25, 18]);
}

#[test]
fn hash_of_a_large_state_depends_on_each_item_but_not_on_the_order_of_a_table() {
    let hash = |changed: u32| {
        let list = Vec::from_iter((0..50_000).map(|it| it + u32::from(it == changed)));
        let table: HashMap<u32, u32> = (0..).zip(list.iter().copied()).collect();
        [super::hash_of(&list).unwrap(), super::hash_of(&table).unwrap()]
    };
    let bytes = vec![200_u8; 50_000];
    assert_eq!(super::hash_of(&bytes), super::hash_of(&bytes::Bytes::from(bytes)));
    let unchanged = hash(u32::MAX);
    assert_eq!(hash(u32::MAX), unchanged);
    for changed in [0, 25_000, 49_999] {
        assert!(hash(changed).iter().zip(unchanged).all(|(one, other)| *one != other), "{changed}");
    }
}
