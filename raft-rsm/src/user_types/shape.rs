//! Finds the edits of a user's type that would misread stored data.
//!
//! postcard stores neither names nor types, so after two fields are swapped, old bytes still decode. A node
//! therefore stores the *shape* of its types: their fields, variants and numbers, as `Deserialize` asks for them.
//!
//! **Invariant: only a certain misreading is refused, and in both directions.** A false refusal is an outage.
//! And if an edit passed but its reversal did not, the previous program could not start again. The one exception is
//! a stored value that decoding has in fact skipped: see [`DroppedFields`].
//!
//! | file | job |
//! |---|---|
//! | [`graph`] | the stored form of a shape |
//! | [`probe`] | a deserializer that finds out what a type asks for at one place |
//! | [`trace`] | builds a shape from many probes |
//! | [`layout`] | flattens a shape into the values that postcard writes |
//! | [`moves`] | tells a moved field or variant from a renamed one |
//! | [`compare`] | classifies the differences between two shapes |
//! | [`exchange`] | the shapes that a client compares with those of a node |
//! | [`images`] | checks the shape of an image |
//! | [`skipped`] | collects the keys that decoding skips within a `SelfDescribing` |
//! | `text` | prints a shape, for the feature `testing` |

mod compare;
mod exchange;
mod graph;
pub(super) mod images;
mod layout;
mod moves;
mod probe;
pub(super) mod skipped;
#[cfg(test)]
mod tests;
#[cfg(feature = "testing")]
pub(crate) mod text;
pub(super) mod trace;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::compare::{Subject, compare};
pub(crate) use self::exchange::{Exchange, MachineShapes, TypesDigest};
use self::graph::{Kind, Shape};
pub(crate) use self::images::{StateShapes, StateTypes, while_reading};
use self::layout::{Form, Steps};
pub(crate) use self::skipped::{DroppedFields, skipped_keys};
use self::trace::Traceable;
use crate::Quoted;

/// The shape of a program's commands in each of its versions. The default is an unknown shape.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommandShapes {
    latest_version: u32,
    shape: Shape,
}

impl CommandShapes {
    pub(crate) fn of<C: DeserializeOwned>(latest_version: u32) -> CommandShapes {
        CommandShapes { latest_version, shape: Shape::clone(&Traceable::of::<C>().shape()) }
    }

    /// Compares the forms of all versions that both programs have.
    pub(crate) fn changes_since(&self, stored: &CommandShapes) -> Changes {
        self.compare_with(stored, Subject::Commands)
    }

    /// Says how the names of the variants show that `other` has the commands of another service.
    ///
    /// An edit may rename a variant, even the only one. But two enums with several variants and no common name
    /// belong to two programs.
    pub(crate) fn foreign_to(&self, other: &CommandShapes) -> Option<String> {
        let variants = |shapes: &CommandShapes| {
            let node = shapes.shape.node(shapes.shape.root()?);
            let names = node.parts.iter().flat_map(|part| part.names.iter().cloned());
            (node.kind == Kind::Enum && node.parts.len() > 1).then(|| Vec::from_iter(names))
        };
        let (ours, theirs) = variants(self).zip(variants(other))?;
        let (own, their) = ours.first().zip(theirs.first())?;
        ours.iter().all(|name| !theirs.contains(name)).then(|| {
            format!(
                "the variants have no name in common, and {} would be read as {}, so this is probably another \
                 service; if you have renamed all variants, keep one old name in `#[serde(alias)]`",
                Quoted(own),
                Quoted(their)
            )
        })
    }

    fn compare_with(&self, stored: &CommandShapes, subject: Subject) -> Changes {
        let mut all = Changes::default();
        if self.shape == stored.shape {
            return all;
        }
        let latest = self.latest_version.min(stored.latest_version).max(crate::versions::FIRST);
        let old_versions = stored.shape.versions();
        let new_versions = self.shape.versions();
        let steps = Steps::default();
        for &version in old_versions.union(&new_versions).take_while(|it| **it <= latest) {
            let old = Form { shape: &stored.shape, version, steps: &steps };
            let mut found = compare(old, Form { shape: &self.shape, ..old }, subject);
            // A command is written in the lowest version that has its fields. So a program without a field of
            // this version may never have written this form.
            if !(old_versions.contains(&version) && new_versions.contains(&version)) {
                found.withdraw_refusal();
            }
            all.misread = all.misread.or(found.misread);
            all.other = all.other.or(found.other);
            all.grown = all.grown.or(found.grown);
            all.dropped.append(found.dropped);
        }
        all.grown.take_if(|_| self.latest_version != stored.latest_version);
        all
    }
}

/// The first difference of each kind between two shapes. Each text is a clause that names the place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    /// Stored bytes would certainly get another meaning.
    pub(crate) misread: Option<String>,
    /// A difference that only explains a later error of decoding.
    pub(crate) other: Option<String>,
    /// The previous program cannot read some new values, although the version has not risen.
    pub(crate) grown: Option<String>,
    /// All fields whose stored values the new type would skip.
    pub(crate) dropped: DroppedFields,
}

impl Changes {
    fn withdraw_refusal(&mut self) {
        self.other = self.misread.take().or(self.other.take());
    }
}
