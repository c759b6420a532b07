//! Finds out which variant a type's `Deserialize` chooses for a number, and which for a name.
//!
//! The list of names that serde passes to a deserializer cannot tell this, because it includes aliases. But
//! serde first decodes a variant into a private enum without fields, whose discriminant is visible. That
//! happens before a type can normalize its value.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use serde::de::{DeserializeSeed, EnumAccess, Error, IntoDeserializer};

use super::survey::Variant;

/// How a probe presents its variants to the reader.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Number,
    Name,
}

/// The reader's reaction to one variant.
#[derive(Copy, Clone, Debug)]
pub(super) enum Reading {
    /// The reader has chosen the variant whose discriminant has this hash.
    As(u64),
    Refused,
    /// The reader's enum has no variant of this name.
    Unlisted,
    /// The reader decodes a different type here, so the names say nothing.
    Unrelated,
}

/// Takes part in the decoding of one value, and ends it after the last of `variants`.
#[derive(Debug)]
pub(crate) struct Probe {
    variants: Vec<Variant>,
    key: Key,
    /// The number of enums that were decoded so far.
    position: Cell<u64>,
    /// The name of the enum that the reader decodes now, and the names of its variants.
    expected: Cell<(&'static str, &'static [&'static str])>,
    readings: RefCell<Vec<Reading>>,
}

impl Probe {
    pub(super) fn new(variants: &[Variant], key: Key) -> Probe {
        Probe {
            variants: variants.to_vec(),
            key,
            position: Cell::new(0),
            expected: Cell::default(),
            readings: RefCell::default(),
        }
    }

    /// Returns a reading for each variant that the reader has reached.
    pub(super) fn into_readings(self) -> Vec<Reading> {
        self.readings.into_inner()
    }

    pub(crate) fn begin_enum(&self, name: &'static str, variants: &'static [&'static str]) {
        self.expected.set((name, variants));
    }

    /// Takes the place of [`EnumAccess::variant_seed`].
    #[cold]
    #[inline(never)]
    pub(crate) fn variant_seed<'de, A: EnumAccess<'de>, S: DeserializeSeed<'de>>(
        &self,
        access: A,
        seed: S,
    ) -> Result<(S::Value, A::Variant), A::Error> {
        let (number, content) = access.variant::<u32>()?;
        let step = self.step(number);
        let chosen: Result<_, A::Error> = match step {
            Step::Name(name) => seed.deserialize(name.into_deserializer()),
            Step::Number | Step::Pass => seed.deserialize(number.into_deserializer()),
        };
        let mut readings = self.readings.borrow_mut();
        if step != Step::Pass {
            let hash = |it| {
                BuildHasherDefault::<DefaultHasher>::new().hash_one(std::mem::discriminant(it))
            };
            readings.push(chosen.as_ref().map(hash).map_or(Reading::Refused, Reading::As));
        }
        match readings.len() < self.variants.len() {
            true => Ok((chosen?, content)),
            false => Err(A::Error::custom("the probe is complete")),
        }
    }

    /// Decides about the next enum. Records its reading at once if the reader's reaction does not matter.
    fn step(&self, number: u32) -> Step {
        let position = self.position.replace(self.position.get() + 1);
        let mut readings = self.readings.borrow_mut();
        let Some(sent) = self.variants.get(readings.len()).filter(|it| it.position == position)
        else {
            return Step::Pass;
        };
        let (owner, names) = self.expected.get();
        let is_listed = names.contains(&sent.name);
        let is_related = number == sent.number && (is_listed || owner == sent.owner);
        match self.key {
            Key::Number | Key::Name if !is_related => readings.push(Reading::Unrelated),
            Key::Number => return Step::Number,
            Key::Name if is_listed => return Step::Name(sent.name),
            Key::Name => readings.push(Reading::Unlisted),
        }
        Step::Pass
    }
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Step {
    /// The reader gets the number, and its reaction is not recorded.
    Pass,
    Number,
    Name(&'static str),
}
