//! Finds the values that postcard would write without an error, but read as other values.
//!
//! **Invariant: a value is refused only if it is certainly read wrongly.** It is not enough that the decoded
//! value differs, because a type may sort a list or replace an outdated variant when it is read. Such types
//! work well.
//!
//! Two mistakes can pass a decoder unnoticed, so the sender must find them:
//!
//! - `skip_serializing_if` leaves out a field. The reader then takes the next field's bytes for it.
//! - serde counts a skipped variant when it writes a variant's number, but not when it reads one. Each later
//!   variant is then read as its successor.
//!
//! `survey.rs` lists the variants and the left-out fields of a value. `probe.rs` finds out whether a variant's
//! number and its name mean the same to the reader. The result depends only on the type, so `verified.rs`
//! remembers it, and most values need only the survey.

mod probe;
mod survey;
#[cfg(test)]
mod tests;
mod verified;

use std::any::TypeId;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) use self::probe::Probe;
use self::probe::{Key, Reading};
pub(super) use self::survey::Survey;
use self::survey::Variant;
use super::budget::Budget;
use super::encode::Encode;
use super::remedy::{OWN_BYTES, UNLESS_IN_RESPONSE, WRAP};
use crate::panics::catch;
use crate::versions;

/// Why a value would not arrive as it was sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unfit {
    #[error(
        "`{owner}` leaves out its field `{field}`, which postcard cannot read; remove `skip_serializing_if`, \
         {UNLESS_IN_RESPONSE}"
    )]
    LeftOut { owner: &'static str, field: &'static str },
    #[error(
        "the variant `{variant}` of `{owner}` would not be read as itself; move the variants with \
         `#[serde(skip)]` or `skip_deserializing` to the end of the enum, {UNLESS_IN_RESPONSE}"
    )]
    ChangedVariant { owner: &'static str, variant: &'static str },
    #[error("{0}; {WRAP}")]
    Failed(String),
    #[error("{0}; {OWN_BYTES}")]
    Unreadable(String),
    #[error(
        "it is nested too deeply for the stack of a restore; keep the old field, and move long chains to a list \
         in a new field with `raft_rsm::Since`"
    )]
    TooDeep,
    #[error("no thread could be started to read it back; raise the limit on threads or on memory")]
    NoThread,
}

/// Checks a command or a query, in the state machine version in which it will be sent.
pub(crate) fn check_request<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
) -> Result<(), Unfit> {
    versions::write_in_lowest(|_| check(value)).0
}

/// Checks a value in the state machine version in which this thread writes. The value may still fail to
/// decode, which its receiver notices.
pub(crate) fn check<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<(), Unfit> {
    check_with(value, &|probe| {
        let mut bytes = Vec::new();
        value.append_to(&mut bytes).map_err(|error| Unfit::Failed(error.to_string()))?;
        let version = versions::written();
        let budget = Budget::for_answer(bytes.len()).with_probe(probe);
        let copy = match catch("`Deserialize`", || budget.decode::<T>(version, &bytes)) {
            Ok(Ok((copy, []))) if budget.exceeded().is_none() => Some(copy),
            Ok(_) | Err(_) => None,
        };
        Ok(RoundTrip::new(version, copy, budget))
    })
}

/// Writes the value under examination, and reads it again with a probe or without one.
type Trial<'t> = &'t dyn Fn(Option<Probe>) -> Result<RoundTrip, Unfit>;

pub(super) fn check_with<T: Serialize + 'static>(value: &T, trial: Trial<'_>) -> Result<(), Unfit> {
    let mut survey = Survey::without_verified(TypeId::of::<T>());
    survey.add(value)?;
    // This check comes first, because a probe would read the wrong bytes after a missing field.
    if let Some(unfit) = survey.left_out()
        && !reader_leaves_out_too(&survey, len_of(value), trial)?
    {
        return Err(unfit);
    }
    if survey.variants.is_empty() { Ok(()) } else { check_variants(&survey.variants, trial) }
}

/// The result of a [`Trial`].
#[derive(Default)]
pub(super) struct RoundTrip {
    readings: Vec<Reading>,
    /// The survey of the decoded copy. `None` if the value was not decoded completely.
    copy: Option<Survey>,
    copy_bytes: Option<usize>,
}

impl RoundTrip {
    pub(super) fn new<T: Serialize>(version: u32, copy: Option<T>, budget: Budget) -> RoundTrip {
        let readings = budget.into_probe().map_or_default(Probe::into_readings);
        let examine = || RoundTrip {
            readings,
            copy: copy.as_ref().and_then(|copy| Survey::of(copy).ok()),
            copy_bytes: copy.as_ref().and_then(len_of),
        };
        versions::write_in(version, examine).0
    }
}

fn len_of<T: Serialize>(value: &T) -> Option<usize> {
    postcard::experimental::serialized_size(value).ok()
}

/// A left-out field does no harm if the reader does not expect it, as with `skip_deserializing`. A reader that
/// expects the field consumes bytes for it. The copy then either has the field, or is shorter.
#[cold]
fn reader_leaves_out_too(
    sent: &Survey,
    bytes: Option<usize>,
    trial: Trial<'_>,
) -> Result<bool, Unfit> {
    let RoundTrip { copy, copy_bytes, .. } = trial(None)?;
    Ok(copy_bytes == bytes && copy.is_some_and(|copy| copy.left_out_count == sent.left_out_count))
}

#[cold]
fn check_variants(mut variants: &[Variant], trial: Trial<'_>) -> Result<(), Unfit> {
    let mut unlisted = Vec::new();
    // A reader that refuses a name ends its trial early, so the remaining variants need another round.
    while !variants.is_empty() {
        let by_number = trial(Some(Probe::new(variants, Key::Number)))?.readings;
        let by_name = trial(Some(Probe::new(variants, Key::Name)))?.readings;
        for (variant, readings) in variants.iter().zip(by_number.iter().zip(&by_name)) {
            match readings {
                (Reading::Refused, _) => return Err(variant.changed()),
                (Reading::As(one), Reading::As(other)) if one != other => {
                    return Err(variant.changed());
                }
                (_, Reading::Unlisted) => unlisted.push(variant),
                (_, Reading::As(_) | Reading::Refused | Reading::Unrelated) => {
                    verified::insert(variant.key)
                }
            }
        }
        match by_number.len().min(by_name.len()) {
            0 => break,
            judged => variants = &variants[judged..],
        }
    }
    if unlisted.is_empty() { Ok(()) } else { check_unlisted(&unlisted, trial) }
}

/// Checks the variants whose names the reader does not know. Such a variant is either renamed in one direction,
/// which does no harm, or has `skip_deserializing`, and is read as a later variant.
fn check_unlisted(variants: &[&Variant], trial: Trial<'_>) -> Result<(), Unfit> {
    let Some(copy) = trial(None)?.copy else { return Ok(()) };
    for sent in variants {
        let numbers = copy.variants.iter().filter(|it| it.place == sent.place).map(|it| it.number);
        match numbers.filter(|number| *number >= sent.number).min() {
            Some(number) if number == sent.number => verified::insert(sent.key),
            Some(_) => return Err(sent.changed()),
            None => {}
        }
    }
    Ok(())
}
