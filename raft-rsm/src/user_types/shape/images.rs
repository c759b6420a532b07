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
use super::skipped;
use super::trace::Traceable;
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
    pub(crate) shapes: Vec<StateShape>,
    /// The length in bytes, the CRC32, the version and the index in `shapes`.
    sections: Vec<(u64, u32, u32, u32)>,
}

thread_local! {
    /// The shapes in the image that this thread reads, and the advice after a refusal.
    static READING: RefCell<Option<(Vec<StateShape>, String)>> = const { RefCell::new(None) };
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

/// Calls `read`, in which `restore_into` refuses a type that would misread each of `stored`, and advises `remedy`.
pub(crate) fn while_reading<T>(stored: &[StateShape], remedy: &str, read: impl FnOnce() -> T) -> T {
    scoped(&READING, Some((stored.to_vec(), remedy.to_owned())), read).0
}

/// Lets `decode` read an image as the type `state`.
///
/// Fails if the type misreads the image. Otherwise returns a difference that may explain why it does not decode.
pub(in crate::user_types) fn read_as(
    state: Traceable,
    decode: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<Option<String>> {
    let (stored, remedy) = READING.with_borrow(Clone::clone).unwrap_or_default();
    // A `Deserialize` within the state may call `restore_into` on a part of it.
    let mut decode = || while_reading(&[], "", &mut *decode);
    if stored.is_empty() || stored.contains(&StateShape::of(state)) {
        return decode().map(|()| None);
    }
    let refuse =
        |place| Err(io::Error::new(io::ErrorKind::InvalidData, format!("{place}; {remedy}")));
    let changes = stored.iter().map(|StateShape(stored)| {
        let old = Form { shape: stored, version: versions::read(), steps: &Steps::default() };
        compare(old, Form { shape: &state.shape(), ..old }, Subject::State)
    });
    // An image with several types does not tell which one comes next, so the closest one counts.
    let changes =
        changes.min_by_key(|it| (it.other.is_some(), it.misread.is_some())).unwrap_or_default();
    if let Some(place) = changes.misread {
        return refuse(place);
    }
    let (decoded, skipped) = skipped::collect(decode);
    decoded?;
    changes.dropped.loss(&skipped).map_or(Ok(changes.other), refuse)
}
