//! Checks the shape of an image while it is read.

use std::cell::RefCell;
use std::io;
use std::mem::DropGuard;
use std::sync::Arc;
use std::thread::LocalKey;

use serde::{Deserialize, Serialize};

use super::compare::{Subject, compare};
use super::graph::Shape;
use super::layout::{Form, Steps};
use super::trace::Traceable;
use super::{Changes, skipped};
use crate::versions;

/// The shape of the state in an image, in a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateShape(Arc<Shape>);

impl StateShape {
    pub(in crate::user_types) fn of(state: Traceable) -> StateShape {
        StateShape(state.shape())
    }
}

/// The shapes that a baseline has for an image from before version 5 of the library. Each view of
/// `checked_snapshot_of` has written one *section* of the image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateShapes {
    shapes: Vec<StateShape>,
    /// The length in bytes, the CRC32, the version and the index in `shapes`.
    sections: Vec<(u64, u32, u32, u32)>,
}

impl From<StateShapes> for StateTypes {
    fn from(StateShapes { shapes, .. }: StateShapes) -> StateTypes {
        StateTypes { shapes, is_whole: false }
    }
}

/// The types that `checked_snapshot_of` has written into an image, in a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateTypes {
    pub(crate) shapes: Vec<StateShape>,
    /// Whether the image is one such value and nothing else. Otherwise it may have parts of unknown types.
    pub(crate) is_whole: bool,
}

struct Reading {
    stored: StateTypes,
    /// The stored shapes that no fitting type has read yet.
    unread: Vec<StateShape>,
    /// The first misreading, in case that the part had one of the stored shapes.
    doubt: Option<String>,
    remedy: String,
}

thread_local! {
    static READING: RefCell<Option<Reading>> = const { RefCell::new(None) };
}

/// Sets `variable` during `work`, and also returns its last value.
pub(in crate::user_types) fn scoped<S, T>(
    variable: &'static LocalKey<RefCell<Option<S>>>,
    value: Option<S>,
    work: impl FnOnce() -> T,
) -> (T, Option<S>) {
    let mut outer = variable.replace(value);
    let _restore = DropGuard::new((), move |()| variable.set(outer.take()));
    (work(), variable.take())
}

/// Calls `read`, and fails with the advice `remedy` if its calls of `restore_into` misread a type in `stored`.
pub(crate) fn while_reading<T>(
    stored: StateTypes,
    remedy: &str,
    read: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let unread = stored.shapes.clone();
    let reading = Reading { stored, unread, doubt: None, remedy: remedy.to_owned() };
    let (result, reading) = scoped(&READING, Some(reading), read);
    let doubt = reading.filter(|it| !it.unread.is_empty()).and_then(|it| it.doubt);
    doubt.map_or(result, |place| Err(refusal(&place, remedy)))
}

fn refusal(place: &str, remedy: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{place}; {remedy}"))
}

/// Lets `decode` read an image as the type `state`.
///
/// Fails if the type misreads the image. Otherwise returns a difference that may explain why it does not decode.
pub(in crate::user_types) fn read_as(
    state: Traceable,
    decode: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<Option<String>> {
    // A `Deserialize` within the state may call `restore_into` on a part of it, which then has no `READING`.
    let mut reading = DropGuard::new(READING.take(), |reading| READING.set(reading));
    let Some(reading) = reading.as_mut().filter(|it| !it.stored.shapes.is_empty()) else {
        return decode().map(|()| None);
    };
    let own = StateShape::of(state);
    let changes_of = |stored: &StateShape| {
        let old = Form { shape: &stored.0, version: versions::read(), steps: &Steps::default() };
        if *stored == own {
            Changes::default()
        } else {
            compare(old, Form { shape: &own.0, ..old }, Subject::State)
        }
    };
    reading.unread.retain(|stored| changes_of(stored).misread.is_some());
    // An image with several types does not tell which one comes next, so the closest one counts.
    let changes = reading.stored.shapes.iter().map(changes_of);
    let changes =
        changes.min_by_key(|it| (it.other.is_some(), it.misread.is_some())).unwrap_or_default();
    if let Some(place) = changes.misread {
        if reading.stored.is_whole {
            return Err(refusal(&place, &reading.remedy));
        }
        reading.doubt.get_or_insert(place);
    }
    let (decoded, skipped) = skipped::collect(decode);
    decoded?;
    let loss = changes.dropped.loss(&skipped);
    loss.map_or(Ok(changes.other), |place| Err(refusal(&place, &reading.remedy)))
}
