//! Flattens a shape into the values that postcard writes one after another.
//!
//! Structs, tuples, arrays and newtypes have no bytes of their own. So they leave only *labels*, which say which
//! values a name covers. An enum or a collection is one value here, and its content has a layout of its own.

use std::cell::Cell;
use std::ops::Range;
use std::{fmt, slice};

use super::graph::{BYTE, Kind, Node, Part, Shape, UNKNOWN};

const STEPS_MAX: usize = 4_000_000;
const LAYOUT_PARTS_MAX: usize = 4096;
const DEPTH_MAX: usize = 64;

/// Counts the work of a comparison. Beyond the limit, all further places count as unknown.
#[derive(Default)]
pub(super) struct Steps(Cell<usize>);

impl Steps {
    /// Counts `steps`, and returns whether they are within the limit.
    pub(super) fn take(&self, steps: usize) -> bool {
        self.0.set(self.0.get().saturating_add(steps));
        self.0.get() <= STEPS_MAX
    }
}

/// A shape without the fields that are later than `version`.
#[derive(Copy, Clone)]
pub(super) struct Form<'s> {
    pub(super) shape: &'s Shape,
    pub(super) version: u32,
    pub(super) steps: &'s Steps,
}

/// The nearest names around a value, such as `Command::Sell.price`.
#[derive(Copy, Clone, Default)]
pub(super) struct Place<'s> {
    owner: &'s str,
    variant: Option<&'s Part>,
    field: Option<&'s Part>,
}

impl<'s> Place<'s> {
    /// Returns the place of `part` in `node`, which is at this place.
    pub(super) fn enter(self, node: &'s Node, part: &'s Part) -> Place<'s> {
        let own = Place { owner: &node.name, variant: None, field: None };
        if node.kind == Kind::Enum {
            Place { variant: Some(part), ..own }
        } else if part.names.is_empty() {
            if self.owner.is_empty() { own } else { self }
        } else {
            Place { field: Some(part), ..if node.name.is_empty() { self } else { own } }
        }
    }
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.owner.is_empty() {
            return f.write_str("value");
        }
        let variant = self.variant.map_or_default(|it| format!("::{}", it.name()));
        let field = self.field.map_or_default(|it| format!(".{}", it.name()));
        write!(f, "`{}{variant}{field}`", self.owner)
    }
}

#[derive(Copy, Clone)]
pub(super) struct Value<'s> {
    pub(super) node: &'s Node,
    pub(super) place: Place<'s>,
}

#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LabelKind {
    Field,
    Variant,
    Type,
}

pub(super) struct Label<'s> {
    pub(super) kind: LabelKind,
    pub(super) names: &'s [String],
    pub(super) part: &'s Part,
    pub(super) place: Place<'s>,
    /// The positions of the values that the name covers, or the index of a variant.
    pub(super) span: Range<usize>,
    /// The span of the struct that has this field.
    pub(super) parent: Range<usize>,
}

#[derive(Default)]
pub(super) struct Layout<'s> {
    pub(super) values: Vec<Value<'s>>,
    /// An inner label comes before the labels around it.
    pub(super) labels: Vec<Label<'s>>,
    visited_parts: usize,
}

impl Layout<'_> {
    pub(super) fn contains(&self, kind: Kind) -> bool {
        self.values.iter().any(|value| value.node.kind == kind)
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.values.truncate(len);
        self.labels.retain(|label| label.span.start < len);
    }
}

impl<'s> Form<'s> {
    pub(super) fn layout(self, parts: &'s [Part], place: Place<'s>) -> Layout<'s> {
        let mut layout = Layout::default();
        if parts.iter().try_for_each(|part| self.flatten(part, place, 0, &mut layout)).is_none() {
            layout.values.push(Value { node: &UNKNOWN, place });
        }
        layout.labels.retain(|label| !label.span.is_empty());
        layout
    }

    pub(super) fn root(self) -> Option<Layout<'s>> {
        Some(self.layout(slice::from_ref(self.shape.root()?), Place::default()))
    }

    /// Returns the layout of one item of a collection, an option or a string.
    pub(super) fn item(self, Value { node, place }: Value<'s>) -> Layout<'s> {
        if matches!(node.kind, Kind::Char | Kind::String | Kind::Bytes) {
            return Layout { values: vec![Value { node: &BYTE, place }], ..Layout::default() };
        }
        self.layout(&node.parts, place)
    }

    /// Returns the layout that follows the variant number `index` of an enum, an option or a `bool`.
    pub(super) fn payload(self, value: Value<'s>, index: usize) -> Layout<'s> {
        match value.node.parts.get(index) {
            Some(part) if value.node.kind == Kind::Enum => {
                self.layout(slice::from_ref(part), value.place.enter(value.node, part))
            }
            _ if index == 1 => self.item(value),
            _ => Layout::default(),
        }
    }

    pub(super) fn has_payload(self, value: Value<'s>) -> bool {
        (0..variant_count(value.node)).any(|index| !self.payload(value, index).values.is_empty())
    }

    /// Returns `None` at a limit.
    fn flatten(
        self,
        part: &'s Part,
        place: Place<'s>,
        depth: usize,
        layout: &mut Layout<'s>,
    ) -> Option<()> {
        layout.visited_parts += 1;
        if depth > DEPTH_MAX || layout.visited_parts > LAYOUT_PARTS_MAX || !self.steps.take(1) {
            return None;
        }
        if !self.has(part) {
            return Some(());
        }
        let node = self.shape.node(part);
        let start = layout.values.len();
        let mut fields = Vec::new();
        let mut completed = Some(());
        if node.kind == Kind::Group {
            completed = node.parts.iter().try_for_each(|field| {
                let start = layout.values.len();
                self.flatten(field, place.enter(node, field), depth + 1, layout)?;
                fields.push((field, start..layout.values.len()));
                Some(())
            });
        } else {
            layout.values.push(Value { node, place });
        }
        let whole = start..layout.values.len();
        let mut add = |kind, names, part, place, span| {
            layout.labels.push(Label { kind, names, part, place, span, parent: whole.clone() });
        };
        for (field, span) in fields.into_iter().filter(|(field, _)| !field.names.is_empty()) {
            add(LabelKind::Field, &field.names[..], field, place.enter(node, field), span);
        }
        if !node.name.is_empty() {
            add(LabelKind::Type, slice::from_ref(&node.name), part, place, whole.clone());
        }
        completed
    }

    pub(super) fn has(self, part: &Part) -> bool {
        part.since <= self.version.max(crate::versions::FIRST)
    }
}

pub(super) fn variant_count(node: &Node) -> usize {
    if node.kind == Kind::Enum { node.parts.len() } else { 2 }
}

pub(super) fn variant_labels(Value { node, place }: Value<'_>) -> Vec<Label<'_>> {
    let variants = node.parts.iter().enumerate().filter(|_| node.kind == Kind::Enum);
    let labels = variants.map(|(at, part)| Label {
        kind: LabelKind::Variant,
        names: &part.names,
        part,
        place: place.enter(node, part),
        span: at..at + 1,
        parent: 0..0,
    });
    labels.collect()
}

/// The kinds that postcard writes in the same way.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Encoding {
    Unknown,
    Byte {
        is_signed: bool,
    },
    Varint {
        is_signed: bool,
    },
    Float {
        bits: u8,
    },
    /// The number of a variant, and its payload.
    Choice,
    /// A length, and that many items.
    Items,
    Cbor,
}

impl Encoding {
    pub(super) fn of(kind: Kind) -> Encoding {
        match kind {
            Kind::Unknown | Kind::Any | Kind::Group => Encoding::Unknown,
            Kind::Unsigned { bits: 8 } => Encoding::Byte { is_signed: false },
            Kind::Signed { bits: 8 } => Encoding::Byte { is_signed: true },
            Kind::Unsigned { .. } => Encoding::Varint { is_signed: false },
            Kind::Signed { .. } => Encoding::Varint { is_signed: true },
            Kind::Float { bits } => Encoding::Float { bits },
            Kind::Bool | Kind::Option | Kind::Enum => Encoding::Choice,
            Kind::Char | Kind::String | Kind::Bytes | Kind::List | Kind::Map => Encoding::Items,
            Kind::SelfDescribing => Encoding::Cbor,
        }
    }

    pub(super) fn is_number(self) -> bool {
        matches!(self, Encoding::Byte { .. } | Encoding::Varint { .. } | Encoding::Float { .. })
    }
}
