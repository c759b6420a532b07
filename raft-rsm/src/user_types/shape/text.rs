//! Prints a shape, with one line for each field and variant.
//!
//! **Invariant: the text of a type stays the same in later releases**, because users compare it in their tests.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use super::graph::{Kind, Node, Part, Shape};
use super::trace::Traceable;
use crate::versions::FIRST;

/// The most types with parts that one line spells out. A `transparent` type can contain itself without a name.
const LINE_TYPES_MAX: usize = 64;

/// From this length on, a tuple of equal items is printed as an array. serde does not tell them apart.
const ARRAY_ITEMS_MIN: usize = 4;

/// Describes how `T` is stored: its fields and variants in their order, with their types and their
/// [`Since`](crate::Since) marks.
///
/// Check the text in, and compare it in a test. The test then fails after an edit of `T` or of a type within it,
/// so you can check the difference against the [rules](crate::guide::upgrades) before you deploy it. Pass a tuple
/// to describe several types at once.
///
/// ```
/// #[derive(serde::Deserialize)]
/// enum Command {
///     Add {
///         name: String,
///         #[serde(with = "raft_rsm::Since::<2>")]
///         priority: u8,
///     },
///     Take,
/// }
///
/// // In your test: include_str!("command.shape")
/// let checked_in = "\
/// Command
///
/// enum Command
///     0 Add
///         name: String
///         priority: u8 (since 2)
///     1 Take
/// ";
/// assert_eq!(raft_rsm::testing::shape_of::<Command>(), checked_in);
/// ```
///
/// The function calls `T::deserialize` with made-up input. It prints `Any` for a type that needs a
/// self-describing format, and `?` for a place that it cannot reach.
#[must_use]
pub fn shape_of<T: DeserializeOwned>() -> String {
    describe(&Traceable::of::<T>().shape())
}

fn describe(shape: &Shape) -> String {
    let mut uses = BTreeMap::new();
    let mut titles = BTreeMap::new();
    for (at, node) in (0..).zip(&shape.nodes).filter(|(_, node)| !node.name.is_empty()) {
        let count = *uses.entry(&node.name).and_modify(|count| *count += 1).or_insert(1);
        titles.insert(at, if count == 1 { node.name.clone() } else { format!("{node}#{count}") });
    }
    let printer = Printer { shape, titles };
    let mut lines = Vec::from_iter(shape.root().map(|root| printer.line(root)));
    let sorted: BTreeMap<_, _> = printer.titles.iter().map(|(at, title)| (title, *at)).collect();
    for (title, at) in sorted {
        let node = &shape.nodes[at as usize];
        if node.kind == Kind::Enum {
            lines.push(format!("\nenum {title}"));
            printer.variants(node, &mut lines);
        } else {
            lines.push(format!("\nstruct {title}"));
            printer.fields(node, "    ", &mut lines);
        }
    }
    lines.join("\n") + "\n"
}

struct Printer<'s> {
    shape: &'s Shape,
    /// The unique name of each struct and enum, by the index of its node.
    titles: BTreeMap<u32, String>,
}

impl Printer<'_> {
    fn variants(&self, node: &Node, lines: &mut Vec<String>) {
        for (index, variant) in node.parts.iter().enumerate() {
            let head = format!("    {index} {}", variant.name());
            let payload = self.shape.node(variant);
            let is_struct_or_unit = payload.kind == Kind::Group
                && payload.name.is_empty()
                && (payload.has_named_parts() || payload.parts.is_empty());
            if is_struct_or_unit {
                lines.push(head);
                self.fields(payload, "        ", lines);
            } else {
                lines.push(format!("{head}: {}", self.line(variant)));
            }
        }
    }

    fn fields(&self, node: &Node, indent: &str, lines: &mut Vec<String>) {
        for (index, field) in node.parts.iter().enumerate() {
            let name = if field.names.is_empty() { index.to_string() } else { field.name() };
            lines.push(format!("{indent}{name}: {}", self.line(field)));
        }
    }

    fn line(&self, part: &Part) -> String {
        self.type_of(part, &mut 0)
    }

    fn type_of(&self, part: &Part, types: &mut usize) -> String {
        let text = match self.titles.get(&part.node) {
            Some(title) => title.clone(),
            None => self.unnamed(self.shape.node(part), types),
        };
        if part.since > FIRST { format!("{text} (since {})", part.since) } else { text }
    }

    fn unnamed(&self, node: &Node, types: &mut usize) -> String {
        let Some(first) = node.parts.first() else {
            return if node.kind == Kind::Group { "()".to_owned() } else { node.to_string() };
        };
        *types += 1;
        if *types > LINE_TYPES_MAX {
            return "?".to_owned();
        }
        if node.parts.len() >= ARRAY_ITEMS_MIN && node.parts.iter().all(|part| part == first) {
            return format!("[{}; {}]", self.type_of(first, types), node.parts.len());
        }
        let parts: Vec<_> = node.parts.iter().map(|part| self.type_of(part, types)).collect();
        let parts = parts.join(", ");
        if node.kind == Kind::Group { format!("({parts})") } else { format!("{node}<{parts}>") }
    }
}
