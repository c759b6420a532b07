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
    shapes: Vec<StateShape>,
    /// The length in bytes, the CRC32, the version and the index in `shapes`.
    sections: Vec<(u64, u32, u32, u32)>,
}

impl StateShapes {
    /// Returns the shape of a machine's image of this length, if that consists of one section.
    pub(crate) fn of_whole(&self, image_bytes: u64) -> Option<&StateShape> {
        self.shapes
            .first()
            .filter(|_| matches!(self.sections[..], [(bytes, ..)] if bytes == image_bytes))
    }
}

thread_local! {
    /// The shape of the image that this thread reads, and the advice after a refusal.
    static READING: RefCell<Option<(StateShape, String)>> = const { RefCell::new(None) };
}

/// Sets `variable` during `work`, and also returns its last value.
pub(super) fn scoped<S, T>(
    variable: &'static LocalKey<RefCell<Option<S>>>,
    value: Option<S>,
    work: impl FnOnce() -> T,
) -> (T, Option<S>) {
    let mut outer = variable.replace(value);
    let _restore = DropGuard::new((), move |()| variable.set(outer.take()));
    (work(), variable.take())
}

/// Calls `read`, in which `restore_into` refuses a type that would misread `stored`, and advises `remedy`.
pub(crate) fn while_reading<T>(
    stored: Option<&StateShape>,
    remedy: &str,
    read: impl FnOnce() -> T,
) -> T {
    scoped(&READING, stored.map(|shape| (shape.clone(), remedy.to_owned())), read).0
}

/// Lets `decode` read an image as the type `state`.
///
/// Fails if the type misreads the image. Otherwise returns a difference that may explain why it does not decode.
pub(in crate::user_types) fn read_as(
    state: Traceable,
    decode: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<Option<String>> {
    let shape = || state.shape();
    let reading = READING.with_borrow(Clone::clone).filter(|(stored, _)| stored.0 != shape());
    // A `Deserialize` within the state may call `restore_into` on a part of it.
    let mut decode = || while_reading(None, "", &mut *decode);
    let Some((StateShape(stored), remedy)) = reading else { return decode().map(|()| None) };
    let refuse =
        |place| Err(io::Error::new(io::ErrorKind::InvalidData, format!("{place}; {remedy}")));
    let old = Form { shape: &stored, version: versions::read(), steps: &Steps::default() };
    let changes = compare(old, Form { shape: &shape(), ..old }, Subject::State);
    if let Some(place) = changes.misread {
        return refuse(place);
    }
    let (decoded, skipped) = skipped::collect(decode);
    decoded?;
    changes.dropped.loss(&skipped).map_or(Ok(changes.other), refuse)
}
