//! The bytes of a value that a state machine stores as a row.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::canonical;
use crate::error::CodecError;
use crate::versions::{from_bytes_in, write_row};

/// Serializes a value that a state machine keeps as bytes, such as a row of its database. The row begins with
/// the lowest state machine version that includes every field with a non-default value ([`Since`](crate::Since)).
///
/// Because the row records its version, [`decode_row`] can read it in every later release of your program,
/// and in every method of the state machine. An earlier release can read the row as long as the newer fields
/// have their default values. In that case all releases write the same bytes, so an image can contain the
/// rows as they are.
///
/// All nodes write the same bytes for a value, because the function sorts the hash maps and hash sets of std,
/// hashbrown, imbl and dashmap. Other collections keep their order. The function cannot recognize a table of imbl
/// or dashmap behind `#[serde(transparent)]`, or a table over which your own `Serialize` iterates.
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// #[derive(Serialize, Deserialize)]
/// struct Account {
///     #[serde(with = "raft_rsm::Since::<2>")]
///     flags: u8,
///     balance: u64,
/// }
///
/// let row = raft_rsm::encode_row(&Account { flags: 0, balance: 7 })?;
/// assert_eq!(row, [1, 7]); // version 1, which has only the balance
/// assert_eq!(raft_rsm::decode_row::<Account>(&row)?.balance, 7);
/// # Ok::<(), raft_rsm::CodecError>(())
/// ```
///
/// # Errors
/// The `Serialize` implementation of the value has failed.
pub fn encode_row<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CodecError> {
    write_row(|version| canonical::sorted(&(version, value))).map_err(CodecError)
}

/// Deserializes a row from [`encode_row`]. Fields that were added after the row's version get their default
/// values.
///
/// # Errors
/// The row does not contain exactly one `T`.
pub fn decode_row<T: DeserializeOwned>(row: &[u8]) -> Result<T, CodecError> {
    let (version, body) = postcard::take_from_bytes(row).map_err(CodecError)?;
    from_bytes_in(version, body)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
    use std::fmt::Debug;

    use serde::Deserialize;

    use super::*;
    use crate::{SelfDescribing, Since};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Later<T: Serialize + DeserializeOwned + Default + PartialEq>(
        #[serde(with = "Since::<2>", bound = "")] T,
    );

    /// The bytes of these numbers sort differently from the numbers.
    fn many<C: FromIterator<u32>>() -> C {
        (200..300).rev().collect()
    }

    fn map<V, C: FromIterator<(u32, V)>>(value: fn() -> V) -> C {
        (250..270).map(|key| (key, value())).collect()
    }

    #[track_caller]
    fn assert_steady<T: Serialize + DeserializeOwned + PartialEq + Debug>(make: impl Fn() -> T) {
        let row = encode_row(&make()).unwrap();
        assert_eq!(encode_row(&make()).unwrap(), row);
        assert_eq!(decode_row(&row), Ok(make()));
    }

    #[test]
    fn equal_hash_tables_give_equal_rows() {
        type Nested = HashMap<u32, imbl::HashMap<u32, imbl::HashSet<u32>>>;
        let nested = || -> Nested { map(|| map(many)) };
        assert_steady(many::<HashSet<_>>);
        assert_steady(|| vec![Some(Box::new(nested()))]);
        assert_steady(|| SelfDescribing::new(nested()));
        assert_steady(|| Later(many::<imbl::HashSet<u32>>()));
        assert_steady(|| SelfDescribing::new(Later(many::<imbl::HashSet<u32>>())));
    }

    #[test]
    fn ordered_collections_keep_the_bytes_of_postcard() {
        #[derive(Serialize)]
        #[serde(transparent)]
        struct Hidden(imbl::Vector<u32>);

        let lists = (many::<Vec<_>>(), many::<VecDeque<_>>(), Hidden(many()));
        let trees = (many::<BTreeSet<_>>(), map::<_, BTreeMap<_, _>>(|| 'a'));
        let value = (&lists, trees, SelfDescribing::new(&lists));
        assert_eq!(encode_row(&value).unwrap(), postcard::to_allocvec(&(1_u32, &value)).unwrap());
    }
}
