//! Classifies the differences between a stored shape and the shape of this program.

use std::collections::{BTreeSet, VecDeque};
use std::ptr;

use super::Changes;
use super::graph::{Kind, Node, Part};
use super::layout::{Encoding, Form, LabelKind, Layout, Value, variant_count, variant_labels};
use super::moves::{Likeness, Side, find_move, likeness};

#[derive(Copy, Clone, PartialEq)]
pub(super) enum Subject {
    Commands,
    /// Requests or results between a client and a node.
    Messages,
    State,
}

impl Subject {
    /// Returns the words that come before a value in a description.
    fn article(self) -> &'static str {
        match self {
            Subject::Commands | Subject::State => "a stored",
            Subject::Messages => "a",
        }
    }
}

pub(super) fn compare<'s>(old: Form<'s>, new: Form<'s>, subject: Subject) -> Changes {
    let mut changes = one_way(old, new, subject);
    if changes.misread.is_some() && one_way(new, old, subject).misread.is_none() {
        changes.withdraw_refusal();
    }
    changes
}

fn one_way<'s>(old: Form<'s>, new: Form<'s>, subject: Subject) -> Changes {
    let mut comparison = Comparison {
        old,
        new,
        article: subject.article(),
        allows_resizing: false,
        pending: VecDeque::new(),
        seen: BTreeSet::new(),
        changes: Changes::default(),
    };
    if let Some((old, new)) = old.root().zip(new.root()) {
        comparison.layouts(old, new);
    }
    comparison.allows_resizing = subject == Subject::State;
    while let Some((contents, a, b)) = comparison.pending.pop_front()
        && old.steps.take(1 + a.node.parts.len() + b.node.parts.len())
    {
        match contents {
            Contents::Variants => comparison.variants(a, b),
            Contents::Items => comparison.layouts(old.item(a), new.item(b)),
            Contents::Wrapped => comparison.wrapped(a, b),
        }
    }
    comparison.changes
}

#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Contents {
    Variants,
    Items,
    Wrapped,
}

struct Comparison<'s> {
    old: Form<'s>,
    new: Form<'s>,
    article: &'static str,
    /// Whether an added or removed field is left for decoding to find. This holds within the collections and enums
    /// of a state. After a refused snapshot, the user may have to remove `skip_deserializing` there. That looks
    /// like an inserted field, but the older image contains no value of the struct.
    allows_resizing: bool,
    pending: VecDeque<(Contents, Value<'s>, Value<'s>)>,
    seen: BTreeSet<(Contents, *const Node, *const Node)>,
    changes: Changes,
}

impl<'s> Comparison<'s> {
    fn compare_later(&mut self, contents: Contents, old: Value<'s>, new: Value<'s>) {
        if self.seen.insert((contents, ptr::from_ref(old.node), ptr::from_ref(new.node))) {
            self.pending.push_back((contents, old, new));
        }
    }

    fn layouts(&mut self, mut old: Layout<'s>, mut new: Layout<'s>) {
        // postcard cannot read such a layout. So it was never stored, or decoding will fail.
        if old.contains(Kind::Any) || new.contains(Kind::Any) {
            return;
        }
        let are_known = !old.contains(Kind::Unknown) && !new.contains(Kind::Unknown);
        if are_known && old.values.len() != new.values.len() {
            self.note_resizing(&old, &new);
            if self.allows_resizing {
                return;
            }
        }
        // Only one program may know some places, and their widths can add up to their number by chance.
        let unknown = |layout: &Layout<'s>| {
            layout.values.iter().filter(|it| it.node.kind == Kind::Unknown).count()
        };
        let may_be_shifted =
            old.values.len() != new.values.len() || unknown(&old).abs_diff(unknown(&new)) > 1;
        if may_be_shifted && let Some(len) = self.first_of_unclear_width(&old, &new) {
            old.truncate(len);
            new.truncate(len);
        }
        if self.changes.misread.is_none() {
            let before = Side::new(self.old, &old.labels, old.values.len());
            let after = Side::new(self.new, &new.labels, new.values.len());
            self.changes.misread = find_move(before, after, self.article)
                .or_else(|| find_swapped_items(&old, &new, self.article));
        }
        for (old, new) in old.values.into_iter().zip(new.values) {
            if !self.values(old, new) {
                break;
            }
        }
    }

    fn note_resizing(&mut self, old: &Layout<'s>, new: &Layout<'s>) {
        let has_grown = new.values.len() > old.values.len();
        let (short, long) = if has_grown { (old, new) } else { (new, old) };
        let known: BTreeSet<_> = short.labels.iter().map(|label| label.names).collect();
        let extra =
            long.labels.iter().rfind(|it| it.kind == LabelKind::Field && !known.contains(it.names));
        let place = extra.map_or(long.values[short.values.len()].place, |label| label.place);
        let what = match extra {
            Some(_) => format!("the field {place}"),
            None => format!("a part of the {place}"),
        };
        if has_grown {
            self.changes.grown.get_or_insert_with(|| format!("{what} is new"));
            self.changes.other.get_or_insert_with(|| {
                format!("{what} was added without a new version in `raft_rsm::Since`")
            });
        } else {
            self.changes
                .other
                .get_or_insert_with(|| format!("{what} is stored, but no longer read"));
        }
    }

    /// Finds a value that may have the same bytes as several values of the other layout, so that later positions
    /// cannot be compared. For example, an enum may have become a tag and a common payload.
    fn first_of_unclear_width(&self, old: &Layout<'s>, new: &Layout<'s>) -> Option<usize> {
        let may_split = |form: Form<'s>, whole: Value<'s>, other: Form<'s>, first: Value<'s>| match (
            whole.node.kind,
            first.node.kind,
        ) {
            (Kind::Unknown, _) | (Kind::Float { .. }, Kind::Unsigned { bits: 8 }) => true,
            (Kind::Enum, Kind::Enum | Kind::Bool | Kind::Unsigned { .. }) => {
                form.has_payload(whole) && !other.has_payload(first)
            }
            _ => false,
        };
        old.values.iter().zip(&new.values).position(|(a, b)| {
            may_split(self.old, *a, self.new, *b) || may_split(self.new, *b, self.old, *a)
        })
    }

    /// Returns whether the following values can still be compared by their positions.
    fn values(&mut self, old: Value<'s>, new: Value<'s>) -> bool {
        let kinds = [old.node.kind, new.node.kind];
        let article = self.article;
        let changed = || retyped(old, new, article);
        match kinds.map(Encoding::of) {
            [Encoding::Unknown, _] | [_, Encoding::Unknown] => {}
            [Encoding::Cbor, Encoding::Cbor] => self.compare_later(Contents::Wrapped, old, new),
            [Encoding::Choice, Encoding::Choice] => {
                self.compare_later(Contents::Variants, old, new)
            }
            [Encoding::Items, Encoding::Items] => {
                if matches!(
                    kinds,
                    [Kind::String, Kind::Char] | [Kind::Bytes | Kind::List, Kind::String]
                ) {
                    self.changes.other.get_or_insert_with(changed);
                }
                self.compare_later(Contents::Items, old, new);
            }
            // An option has the bytes of a list with at most one item.
            [Encoding::Items, _] | [_, Encoding::Items] if kinds.contains(&Kind::Option) => {
                self.changes.other.get_or_insert_with(changed);
                if kinds.contains(&Kind::List) {
                    self.compare_later(Contents::Items, old, new);
                }
            }
            [a, b] if a == b => {
                if kinds[0] < kinds[1] {
                    let wider = || {
                        format!("the {} has grown from `{}` to `{}`", new.place, old.node, new.node)
                    };
                    self.changes.grown.get_or_insert_with(wider);
                } else if kinds[0] > kinds[1] {
                    self.changes.other.get_or_insert_with(changed);
                }
            }
            [a, b] if a.is_number() && b.is_number() => {
                self.changes.misread.get_or_insert_with(changed);
            }
            [Encoding::Choice, number] | [number, Encoding::Choice]
                if number.is_number()
                    && !self.old.has_payload(old)
                    && !self.new.has_payload(new) =>
            {
                match matches!(
                    number,
                    Encoding::Byte { .. } | Encoding::Varint { is_signed: false }
                ) {
                    true => self.changes.other.get_or_insert_with(changed),
                    false => self.changes.misread.get_or_insert_with(changed),
                };
            }
            // The header of a short CBOR text is a letter, which would become a part of the string.
            [Encoding::Cbor, _] | [_, Encoding::Cbor]
                if kinds.contains(&Kind::String)
                    && (wraps_string(self.old, old) || wraps_string(self.new, new)) =>
            {
                self.changes.misread.get_or_insert_with(changed);
            }
            _ => {
                self.changes.other.get_or_insert_with(changed);
                return false;
            }
        }
        true
    }

    fn variants(&mut self, old: Value<'s>, new: Value<'s>) {
        let [old_labels, new_labels] = [old, new].map(variant_labels);
        let [old_count, new_count] = [old.node, new.node].map(variant_count);
        if self.changes.misread.is_none() {
            let before = Side::new(self.old, &old_labels, old_count);
            self.changes.misread =
                find_move(before, Side::new(self.new, &new_labels, new_count), self.article);
        }
        if let Some(added) = new_labels.get(old_count) {
            self.changes.grown.get_or_insert_with(|| format!("the variant {} is new", added.place));
        }
        if let Some(lost) = old_labels.get(new_count) {
            self.changes
                .other
                .get_or_insert_with(|| format!("the variant {} was removed", lost.place));
        }
        for index in 0..old_count.min(new_count) {
            self.layouts(self.old.payload(old, index), self.new.payload(new, index));
        }
    }

    /// Compares two values within a `SelfDescribing`, where names count and the order of fields does not.
    fn wrapped(&mut self, old: Value<'s>, new: Value<'s>) {
        let parts = |form: Form<'s>, node: &'s Node| -> Vec<&'s Part> {
            node.parts.iter().filter(|part| form.has(part)).collect()
        };
        let old_parts = parts(self.old, old.node);
        let new_parts = parts(self.new, new.node);
        let is_named = old.node.has_named_parts();
        let is_same_size = old_parts.len() == new_parts.len();
        let [old_names, new_names] = [old, new]
            .map(|it| it.node.parts.iter().map(|part| 1 + part.names.len()).sum::<usize>());
        let is_comparable = old.node.kind == new.node.kind
            && is_named == new.node.has_named_parts()
            && (is_named || is_same_size);
        if !is_comparable || !self.old.steps.take(old_names.saturating_mul(new_names) / 8) {
            return;
        }
        let namesake = |part: &Part, others: &[&'s Part]| {
            others.iter().copied().find(|it| it.names.iter().any(|name| part.names.contains(name)))
        };
        for (at, &part) in old_parts.iter().enumerate() {
            let place = old.place.enter(old.node, part);
            if old.node.kind == Kind::Group {
                let is_read = |name: &String| new_parts.iter().any(|it| it.names.contains(name));
                for name in part.names.iter().filter(|name| !is_read(name)) {
                    self.changes.dropped.add(name, place);
                }
            }
            let read_as = if is_named { namesake(part, &new_parts) } else { Some(new_parts[at]) };
            if let Some(read_as) = read_as {
                let old = Value { node: self.old.shape.node(part), place };
                let place = new.place.enter(new.node, read_as);
                self.compare_later(
                    Contents::Wrapped,
                    old,
                    Value { node: self.new.shape.node(read_as), place },
                );
            } else if old.node.kind == Kind::Enum {
                self.changes
                    .other
                    .get_or_insert_with(|| format!("the variant {place} was removed or renamed"));
            } else if is_same_size
                && !(part.names.is_empty() || new_parts[at].names.is_empty())
                && namesake(new_parts[at], &old_parts).is_none()
                && likeness(self.old, part, self.new, new_parts[at]) >= Likeness::SameFields
            {
                let name = new_parts[at].name();
                self.changes.misread.get_or_insert_with(|| {
                    format!("{} {place} would be lost, because `SelfDescribing` stores names, and the field is now called `{name}`", self.article)
                });
            }
        }
        if new.node.kind == Kind::Enum
            && let Some(added) = new_parts.iter().find(|part| namesake(part, &old_parts).is_none())
        {
            let place = new.place.enter(new.node, added);
            self.changes.grown.get_or_insert_with(|| format!("the variant {place} is new"));
        }
    }
}

fn retyped(old: Value<'_>, new: Value<'_>, article: &str) -> String {
    format!("{article} {} of type `{}` would be read as `{}`", old.place, old.node, new.node)
}

fn wraps_string<'s>(form: Form<'s>, value: Value<'s>) -> bool {
    let content = form.item(value);
    content.labels.iter().all(|label| label.kind == LabelKind::Type)
        && matches!(content.values[..], [only] if only.node.kind == Kind::String)
}

/// Finds values without names that have exchanged their types, such as the key and the value of a map.
fn find_swapped_items<'s>(old: &Layout<'s>, new: &Layout<'s>, article: &str) -> Option<String> {
    let [old_fields, new_fields] = [old, new].map(|layout| -> BTreeSet<usize> {
        let fields =
            layout.labels.iter().filter(|it| it.kind == LabelKind::Field && it.span.len() == 1);
        fields.map(|label| label.span.start).collect()
    });
    let kinds = |at: usize| [old.values[at].node.kind, new.values[at].node.kind];
    let changed: Vec<usize> = (0..old.values.len().min(new.values.len()))
        .filter(|at| !(old_fields.contains(at) && new_fields.contains(at)))
        .filter(|at| kinds(*at)[0] != kinds(*at)[1] && !kinds(*at).contains(&Kind::Unknown))
        .filter(|at| kinds(*at).map(Encoding::of) != [Encoding::Items; 2])
        .collect();
    let [before, after] = [0, 1].map(|side| {
        let mut sorted: Vec<Kind> = changed.iter().map(|at| kinds(*at)[side]).collect();
        sorted.sort_unstable();
        sorted
    });
    let first = *changed.first().filter(|_| before == after)?;
    let (old, new) = (old.values[first], new.values[first]);
    Some(format!("the `{}` in {article} {} would be read as `{}`", old.node, old.place, new.node))
}
