//! Records the shapes of an image while it is written, and checks them while it is read.
//!
//! A user's image may have a header and several *sections*, each written by one view or read by one call of
//! `restore_into`. Their order says nothing, because a program may write a section by hand, or try several types
//! on it. So a section is recognized by its length and checksum, and an unrecognized section is not checked.

use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::mem::DropGuard;
use std::thread::LocalKey;

use serde::{Deserialize, Serialize};

use super::Changes;
use super::compare::{Subject, compare};
use super::graph::{Kind, Shape};
use super::layout::{Form, Steps};
use super::skipped;
use super::trace::Traceable;
use crate::versions;

/// An image with more sections has unknown shapes.
const SECTIONS_MAX: usize = 1024;

/// The shapes of one image, in a stored format. The default is an unknown shape.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateShapes {
    shapes: Vec<Shape>,
    sections: Vec<Section>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Section {
    digest: Digest,
    version: u32,
    /// An index into [`StateShapes::shapes`].
    shape: u32,
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Digest {
    bytes: u64,
    crc: u32,
}

impl StateShapes {
    fn add(&mut self, digest: Digest, version: u32, shape: &Shape) {
        if self.sections.len() > SECTIONS_MAX {
            return;
        }
        let at = self.shapes.iter().position(|it| it == shape).unwrap_or_else(|| {
            self.shapes.push(shape.clone());
            self.shapes.len() - 1
        });
        self.sections.push(Section { digest, version, shape: at.try_into().unwrap_or(u32::MAX) });
    }

    fn if_complete(self) -> StateShapes {
        if self.sections.len() > SECTIONS_MAX { StateShapes::default() } else { self }
    }

    fn matching(&self, digest: Digest) -> impl Iterator<Item = &Section> {
        self.sections.iter().filter(move |section| section.digest == digest)
    }
}

#[derive(Default)]
struct Reading {
    stored: StateShapes,
    remedy: String,
    read: StateShapes,
}

thread_local! {
    static WRITING: RefCell<Option<StateShapes>> = const { RefCell::new(None) };
    static READING: RefCell<Option<Reading>> = const { RefCell::new(None) };
}

/// Sets `variable` during `work`, and also returns its last value.
pub(super) fn scoped<S: Default, T>(
    variable: &'static LocalKey<RefCell<Option<S>>>,
    value: S,
    work: impl FnOnce() -> T,
) -> (T, S) {
    let mut outer = variable.replace(Some(value));
    let _restore = DropGuard::new((), move |()| variable.set(outer.take()));
    let result = work();
    (result, variable.take().unwrap_or_default())
}

/// Calls `write`, and also returns the shapes that the views of `checked_snapshot_of` wrote on this thread.
pub(crate) fn while_writing<T>(write: impl FnOnce() -> T) -> (T, StateShapes) {
    let (result, written) = scoped(&WRITING, StateShapes::default(), write);
    (result, written.if_complete())
}

/// Calls `read`, in which `restore_into` refuses a type that would misread `stored`, and advises `remedy`. Also
/// returns the shapes that were read successfully.
pub(crate) fn while_reading<T>(
    stored: &StateShapes,
    remedy: &str,
    read: impl FnOnce() -> T,
) -> (T, StateShapes) {
    let reading =
        Reading { stored: stored.clone(), remedy: remedy.to_owned(), read: StateShapes::default() };
    let (result, reading) = scoped(&READING, reading, read);
    (result, reading.read.if_complete())
}

/// Lets `write` write a section of the type `state`.
pub(in crate::user_types) fn write_section(
    state: Traceable,
    image: &mut dyn Write,
    write: &dyn Fn(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    if WRITING.with_borrow(Option::is_none) {
        return write(image);
    }
    let mut image = Measured::new(image);
    write(&mut image)?;
    let shape = state.shape();
    WRITING.with_borrow_mut(|written| {
        if let Some(written) = written {
            written.add(image.digest, versions::written(), &shape);
        }
    });
    Ok(())
}

/// Lets `decode` read a section as the type `state`. `decode` returns whether the section held such a value.
///
/// Fails if the type misreads the section. Otherwise returns a difference that may explain a failure of `decode`.
pub(in crate::user_types) fn read_section(
    state: Traceable,
    image: &mut dyn Read,
    decode: &mut dyn FnMut(&mut dyn Read) -> io::Result<bool>,
) -> io::Result<Option<String>> {
    let Some(longest_bytes) = READING.with_borrow(|it| it.as_ref().map(Reading::longest_bytes))
    else {
        return decode(image).map(|_| None);
    };
    let mut image = Measured::new(image);
    let (is_decoded, skipped) = skipped::collect(|| decode(&mut image));
    let is_decoded = is_decoded?;
    if !is_decoded {
        // The digest must cover the whole section.
        let rest_bytes = longest_bytes.saturating_sub(image.digest.bytes);
        io::copy(&mut (&mut image).take(rest_bytes), &mut io::sink())?;
    }
    let shape = state.shape();
    READING.with_borrow_mut(|reading| {
        let Some(reading) = reading else { return Ok(None) };
        let changes = reading.changes(&image, &shape, &skipped);
        if let Some(place) = changes.misread {
            let text = format!("{place}; {}", reading.remedy);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if is_decoded {
            reading.read.add(image.digest, versions::read(), &shape);
        }
        Ok(changes.other)
    })
}

impl Reading {
    fn longest_bytes(&self) -> u64 {
        self.stored.sections.iter().map(|section| section.digest.bytes).max().unwrap_or(0)
    }

    /// Several sections may have equal bytes. A type is refused only if it would misread each of them.
    /// `skipped` has the keys that decoding has skipped.
    fn changes(
        &self,
        image: &Measured<&mut dyn Read>,
        shape: &Shape,
        skipped: &[String],
    ) -> Changes {
        let mut changes = Changes::default();
        if self.read.matching(image.digest).count() >= self.stored.matching(image.digest).count() {
            return changes;
        }
        let new = Form { shape, version: versions::read(), steps: &Steps::default() };
        for section in self.stored.matching(image.digest) {
            let stored = self.stored.shapes.get(section.shape as usize);
            let Some(stored) = stored.filter(|it| *it != shape) else { return Changes::default() };
            let old = Form { shape: stored, version: section.version, ..new };
            changes = compare(old, new, Subject::State);
            // Zeros and empty collections mean the same in all types, and a hand-written section often has them too.
            let has_variant =
                |form: Form<'_>| form.root().is_some_and(|it| it.contains(Kind::Enum));
            if image.is_all_zeros && !(has_variant(old) && has_variant(new)) {
                changes.withdraw_refusal();
            }
            changes.misread = changes.misread.take().or_else(|| changes.dropped.loss(skipped));
            if changes.misread.is_none() {
                break;
            }
        }
        changes
    }
}

/// Computes the digest of the bytes that pass through a stream.
struct Measured<S> {
    stream: S,
    digest: Digest,
    is_all_zeros: bool,
}

impl<S> Measured<S> {
    fn new(stream: S) -> Measured<S> {
        Measured { stream, digest: Digest::default(), is_all_zeros: true }
    }

    fn measure(&mut self, bytes: &[u8]) {
        let mut crc = crc32fast::Hasher::new_with_initial(self.digest.crc);
        crc.update(bytes);
        self.digest = Digest { bytes: self.digest.bytes + bytes.len() as u64, crc: crc.finalize() };
        self.is_all_zeros = self.is_all_zeros && bytes.iter().all(|byte| *byte == 0);
    }
}

impl Read for Measured<&mut dyn Read> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).inspect(|len| self.measure(&buffer[..*len]))
    }
}

impl Write for Measured<&mut dyn Write> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes).inspect(|len| self.measure(&bytes[..*len]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}
