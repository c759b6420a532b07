//! Tells a moved field or variant from a renamed one.
//!
//! A name that only one program has is a rename. A name that both programs have at different positions is a move,
//! unless there is evidence that a rename has freed the name for another use. For example, `Put` may become
//! `PutV1`, and a new last variant may be called `Put`. Each rule treats the two programs alike.

use std::collections::{BTreeMap, VecDeque};
use std::slice;

use super::graph::{Kind, Part};
use super::layout::{Encoding, Form, Label, LabelKind, Place};

/// With or without a number, these words turn a name into that of an earlier generation of the same thing.
const GENERATIONS: [&str; 13] = [
    "",
    "v",
    "old",
    "oldv",
    "legacy",
    "legacyv",
    "deprecated",
    "obsolete",
    "retired",
    "unused",
    "compat",
    "original",
    "previous",
];

/// How many layouts [`likeness`] compares.
const LAYOUTS_MAX: usize = 8;

/// The labels of one program.
pub(super) struct Side<'l, 's> {
    form: Form<'s>,
    labels: &'l [Label<'s>],
    /// The number of values or variants.
    len: usize,
    fates: Vec<Fate>,
}

/// Where the other program has the name of a label.
#[derive(Copy, Clone, PartialEq)]
enum Fate {
    Absent,
    Kept,
    Elsewhere,
}

impl<'l, 's> Side<'l, 's> {
    pub(super) fn new(form: Form<'s>, labels: &'l [Label<'s>], len: usize) -> Side<'l, 's> {
        Side { form, labels, len, fates: vec![Fate::Absent; labels.len()] }
    }

    fn with_fate(&self, fate: Fate) -> impl Iterator<Item = &'l Label<'s>> {
        self.labels.iter().zip(&self.fates).filter(move |it| *it.1 == fate).map(|it| it.0)
    }

    /// Returns the outermost label that stands where the other program has `label`.
    fn replacement(&self, label: &Label<'_>, fate: Fate) -> Option<&'l Label<'s>> {
        self.with_fate(fate)
            .filter(|it| it.kind == label.kind && it.span.contains(&label.span.start))
            .last()
    }

    fn any_replacement(&self, label: &Label<'_>) -> Option<&'l Label<'s>> {
        self.replacement(label, Fate::Elsewhere).or_else(|| self.replacement(label, Fate::Absent))
    }

    /// Removes each group that contains a field of its own name, because it would hide a move of that field.
    fn retain_innermost(&mut self, namesakes: &mut Vec<usize>) {
        let spans: Vec<_> = namesakes.iter().map(|at| &self.labels[*at].span).collect();
        let is_outer = |at: &mut usize| {
            let span = &self.labels[*at].span;
            spans.iter().any(|it| it.len() < span.len() && span.contains(&it.start))
        };
        for at in namesakes.extract_if(.., is_outer) {
            self.fates[at] = Fate::Kept;
        }
    }

    fn keeps_field_within(&self, label: &Label<'_>) -> bool {
        self.with_fate(Fate::Kept).any(|it| {
            it.kind == LabelKind::Field
                && label.span.start <= it.span.start
                && it.span.end <= label.span.end
        })
    }

    fn keeps_field_at(&self, label: &Label<'_>) -> bool {
        // A field within the type itself, such as `value` in two wrappers, says nothing about the type's position.
        let own_fields = self.form.shape.node(label.part).parts.as_ptr_range();
        self.with_fate(Fate::Kept).any(|it| {
            let is_own = own_fields.contains(&std::ptr::from_ref(it.part));
            it.kind == LabelKind::Field && it.span == label.span && !is_own
        })
    }
}

/// Describes the first move.
pub(super) fn find_move<'s>(
    mut old: Side<'_, 's>,
    mut new: Side<'_, 's>,
    article: &str,
) -> Option<String> {
    let mut displaced = match_names(&mut old, &mut new)?;
    displaced.sort_by_key(|(from, to)| {
        let (from, to) = (&old.labels[*from], &new.labels[*to]);
        (from.kind, from.span.start.min(to.span.start), from.span.start)
    });
    let (from, to) = displaced
        .into_iter()
        .map(|(from, to)| (&old.labels[from], &new.labels[to]))
        .take_while(|_| old.form.steps.take(old.labels.len() + new.labels.len()))
        .find(|(from, to)| !is_reused(&old, from, &new, to))?;

    let stored = |label: &Label<'_>| match label.kind {
        LabelKind::Field | LabelKind::Variant => format!("{article} {}", label.place),
        LabelKind::Type => format!("the `{}` in {article} {}", label.names.join("|"), label.place),
    };
    let at_old_position = new.any_replacement(from).map(|read| (from, read));
    let at_new_position = old.any_replacement(to).map(|written| (written, to));
    let misread = match from.span.start < to.span.start {
        true => at_old_position.or(at_new_position),
        false => at_new_position.or(at_old_position),
    };
    Some(match misread {
        Some((written, read)) => {
            format!("{} would be read as `{}`", stored(written), read.names.join("|"))
        }
        None => format!("{} would be read from another position", stored(from)),
    })
}

/// Sets the fates, and returns the pairs of labels that have one name at different positions.
fn match_names(old: &mut Side<'_, '_>, new: &mut Side<'_, '_>) -> Option<Vec<(usize, usize)>> {
    let steps = old.form.steps;
    let mut by_name: BTreeMap<_, [Vec<usize>; 2]> = BTreeMap::new();
    for (side, labels) in [old.labels, new.labels].into_iter().enumerate() {
        for (at, label) in labels.iter().enumerate() {
            for name in label.names {
                steps.take(1 + name.len() / 8).then_some(())?;
                by_name.entry((label.kind, normalized(name))).or_default()[side].push(at);
            }
        }
    }
    for [in_old, in_new] in by_name.values_mut() {
        steps.take((in_old.len() + in_new.len()).saturating_pow(2) / 16).then_some(())?;
        old.retain_innermost(in_old);
        new.retain_innermost(in_new);
        for &from in &*in_old {
            for &to in &*in_new {
                let (a, b) = (&old.labels[from].span, &new.labels[to].span);
                // The spans need not be equal, because a new group may take the name of one of its fields.
                if a.start < b.end && b.start < a.end {
                    old.fates[from] = Fate::Kept;
                    new.fates[to] = Fate::Kept;
                }
            }
        }
    }
    let mut displaced = Vec::new();
    for [in_old, in_new] in by_name.into_values() {
        let left = in_old.into_iter().filter(|at| old.fates[*at] != Fate::Kept);
        displaced.extend(left.zip(in_new.into_iter().filter(|at| new.fates[*at] != Fate::Kept)));
    }
    for &(from, to) in &displaced {
        old.fates[from] = Fate::Elsewhere;
        new.fates[to] = Fate::Elsewhere;
    }
    Some(displaced)
}

/// Returns whether renames explain why the name of `from` is now at `to`.
fn is_reused<'s>(old: &Side<'_, 's>, from: &Label<'s>, new: &Side<'_, 's>, to: &Label<'s>) -> bool {
    // The name of a field says more about its meaning than the name of its type.
    if from.kind == LabelKind::Type && (old.keeps_field_at(from) || new.keeps_field_at(to)) {
        return true;
    }
    let is_swap_or_shift = new.replacement(from, Fate::Elsewhere).is_some()
        || old.replacement(to, Fate::Elsewhere).is_some();
    if is_swap_or_shift {
        return false;
    }
    let successor = new.replacement(from, Fate::Absent);
    let predecessor = old.replacement(to, Fate::Absent);
    let is_replaced = successor.is_some() || predecessor.is_some();
    // The name of a group may pass to other fields, which all stay in their positions.
    if !is_replaced && old.keeps_field_within(from) && new.keeps_field_within(to) {
        return true;
    }
    let alike = |a: &Label<'s>, b: &Label<'s>| likeness(old.form, a.part, new.form, b.part);
    let if_moved = alike(from, to);
    let names_show_rename = successor.is_some_and(|it| {
        are_generations(from, it) && alike(from, it) >= if_moved.min(Likeness::SameEncodings)
    }) || predecessor.is_some_and(|it| {
        are_generations(to, it) && alike(it, to) >= if_moved.min(Likeness::SameEncodings)
    });
    let types_show_rename = is_replaced
        && successor.is_none_or(|it| alike(from, it) > if_moved)
        && predecessor.is_none_or(|it| alike(it, to) > if_moved);
    match from.kind {
        LabelKind::Type => is_replaced,
        LabelKind::Field => {
            let is_in_other_struct = from.parent != to.parent;
            old.len == new.len && (names_show_rename || types_show_rename || is_in_other_struct)
        }
        LabelKind::Variant => {
            let between = from.span.start.min(to.span.start)..from.span.start.max(to.span.start);
            // An insertion would also have shifted the variants between the two positions.
            let is_appended = between.end >= old.len.min(new.len)
                && old.with_fate(Fate::Kept).any(|it| between.contains(&it.span.start));
            names_show_rename || types_show_rename || is_appended
        }
    }
}

/// Removes the differences that `rename_all` makes.
fn normalized(name: &str) -> String {
    name.replace(['_', '-'], "").to_lowercase()
}

fn are_generations(plain: &Label<'_>, marked: &Label<'_>) -> bool {
    let Some(plain) = plain.names.first().map(|name| normalized(name)) else { return false };
    marked.names.iter().any(|marked| {
        normalized(marked).split_once(&plain).is_some_and(|(before, after)| {
            GENERATIONS.contains(&[before, after].concat().replace(char::is_numeric, "").as_str())
        })
    })
}

#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Likeness {
    Different,
    SameEncodings,
    SameKinds,
    SameFields,
    SameTypeNames,
}

/// Returns how similar the first levels of two parts are.
pub(super) fn likeness<'s>(old: Form<'s>, a: &'s Part, new: Form<'s>, b: &'s Part) -> Likeness {
    let layout = |form: Form<'s>, part| form.layout(slice::from_ref(part), Place::default());
    let mut pending = VecDeque::from([(layout(old, a), layout(new, b))]);
    let mut layouts = 1;
    let mut likeness = Likeness::SameTypeNames;
    while let Some((a, b)) = pending.pop_front() {
        if a.values.len() != b.values.len() {
            return Likeness::Different;
        }
        for (kind, otherwise) in
            [(LabelKind::Field, Likeness::SameKinds), (LabelKind::Type, Likeness::SameFields)]
        {
            let [a, b] =
                [&a, &b].map(|it| it.labels.iter().filter(|it| it.kind == kind).map(|it| it.names));
            if !a.eq(b) {
                likeness = likeness.min(otherwise);
            }
        }
        for (a, b) in a.values.into_iter().zip(b.values) {
            if Encoding::of(a.node.kind) != Encoding::of(b.node.kind) {
                return Likeness::Different;
            } else if a.node.kind != b.node.kind {
                likeness = likeness.min(Likeness::SameEncodings);
            } else if a.node.kind != Kind::Enum && !a.node.parts.is_empty() && layouts < LAYOUTS_MAX
            {
                layouts += 1;
                pending.push_back((old.item(a), new.item(b)));
            }
        }
    }
    likeness
}
