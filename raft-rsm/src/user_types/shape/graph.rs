//! The stored form of a shape.
//!
//! **Invariant: these types are a stored format**, so their fields and variants keep their positions. Nodes refer
//! to each other by index. So a shared or recursive type is stored once, and decoding needs no recursion. But a
//! stored index may be out of range or form a cycle, so each walk needs a limit.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::versions::FIRST;

/// A type and all types within it. The first node is a group whose only part is that type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Shape {
    pub(super) nodes: Vec<Node>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) kind: Kind,
    /// The name of a struct or an enum. Other types have an empty name.
    pub(super) name: String,
    pub(super) parts: Vec<Part>,
}

/// A field, a variant, an item of a tuple, or the content of a collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    /// The name of a field or variant, and its aliases. serde does not tell which is which.
    pub(super) names: Vec<String>,
    /// The first version that has this part.
    pub(super) since: u32,
    pub(super) node: u32,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Kind {
    /// A place that no probe has reached.
    Unknown,
    /// A type that needs a self-describing format, so postcard cannot read it.
    Any,
    Bool,
    Unsigned {
        bits: u8,
    },
    Signed {
        bits: u8,
    },
    Float {
        bits: u8,
    },
    Char,
    String,
    Bytes,
    Option,
    List,
    Map,
    /// A struct, tuple, array, newtype or unit. postcard writes its parts and nothing else.
    Group,
    Enum,
    SelfDescribing,
}

pub(super) static UNKNOWN: Node = Node::plain(Kind::Unknown);
pub(super) static BYTE: Node = Node::plain(Kind::Unsigned { bits: 8 });

impl Shape {
    pub(super) fn root(&self) -> Option<&Part> {
        self.nodes.first()?.parts.first()
    }

    pub(super) fn node(&self, part: &Part) -> &Node {
        self.nodes.get(part.node as usize).unwrap_or(&UNKNOWN)
    }

    /// Returns the first version, and each version that adds a field.
    pub(super) fn versions(&self) -> BTreeSet<u32> {
        self.nodes.iter().flat_map(|node| &node.parts).map(|it| it.since).chain([FIRST]).collect()
    }
}

impl Node {
    pub(super) const fn plain(kind: Kind) -> Node {
        Node { kind, name: String::new(), parts: Vec::new() }
    }

    pub(super) fn has_named_parts(&self) -> bool {
        self.parts.first().is_some_and(|part| !part.names.is_empty())
    }
}

impl Part {
    pub(super) fn name(&self) -> String {
        self.names.join("|")
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            Kind::Unsigned { bits } => return write!(f, "u{bits}"),
            Kind::Signed { bits } => return write!(f, "i{bits}"),
            Kind::Float { bits } => return write!(f, "f{bits}"),
            Kind::Unknown => "?",
            Kind::Any => "Any",
            Kind::Bool => "bool",
            Kind::Char => "char",
            Kind::String => "String",
            Kind::Bytes => "Bytes",
            Kind::Option => "Option",
            Kind::List => "List",
            Kind::Map => "Map",
            Kind::Group | Kind::Enum => &self.name,
            Kind::SelfDescribing => "SelfDescribing",
        })
    }
}
