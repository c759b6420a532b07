//! The lineage of a cluster: the entries that it has applied itself or inherited from a backup.
//! This module checks three properties of a restored cluster:
//!
//! - It has all entries that the backed-up node knew to be committed.
//! - It answers like a single copy of the machine that gets the inherited entries, and then the new ones.
//! - Its indexes are greater than those of all earlier clusters.

use std::time::Duration;

use bytes::Bytes;
use raft_rsm::Context;
use raft_rsm::raft_core::{EntryId, LogIndex};

use super::backup::Backup;
use crate::checkers::{Checker, CheckerKind, View};
use crate::cluster::Program;
use crate::event::Event;
use crate::model::machine::AnyMachine;
use crate::observed::Told;
use crate::random::Random;
use crate::registers::is_admitted_only_once;

/// An entry, with the version of the state machine that was in force.
type Applied = (u32, Told<Bytes>);

/// An entry of a lineage.
#[derive(Clone)]
struct Entry {
    applied: Applied,
    /// The index in the log. A recovery can cut entries off the log while a database keeps their effects. All
    /// such entries get the last index that the log had at that recovery.
    at: LogIndex,
    /// If this entry begins a restored cluster: the value to which `Context::index` jumps at this entry.
    skips_to: Option<LogIndex>,
}

impl Entry {
    fn seen(&self) -> LogIndex {
        self.applied.1.context.index
    }

    fn is_same(&self, other: &Entry) -> bool {
        let content = |(version, told): &Applied| (*version, told.context, told.command.clone());
        content(&self.applied) == content(&other.applied)
    }
}

pub(super) struct Lineage {
    /// All entries since the beginning of the log, in order.
    entries: Vec<Entry>,
    skips: Skips,
}

/// A restore appends an entry at which `Context::index` jumps ahead of the log index. This list has one pair
/// for each such entry: its log index, and the value to which `Context::index` jumps.
#[derive(Clone, Default)]
struct Skips(Vec<(LogIndex, LogIndex)>);

impl Skips {
    /// Returns the log index of the entry whose [`Context::index`] is `seen`.
    fn in_log(&self, seen: LogIndex) -> LogIndex {
        let skip = self.0.iter().rfind(|(_, to)| seen > *to);
        skip.map_or(seen, |(at, to)| LogIndex(at.0 + (seen.0 - to.0)))
    }

    fn place(&self, log: Vec<Applied>) -> Vec<Entry> {
        let place = |applied: Applied| {
            let at = self.in_log(applied.1.context.index);
            let skips_to = self.0.iter().rfind(|(skips_at, _)| *skips_at == at).map(|(_, to)| *to);
            Entry { applied, at, skips_to }
        };
        log.into_iter().map(place).collect()
    }

    /// Returns the log index at which the latest restored cluster begins.
    fn begin(&self) -> LogIndex {
        self.0.last().map_or(LogIndex::ZERO, |(at, _)| *at)
    }
}

impl Lineage {
    pub(super) fn first(entries: Vec<Applied>) -> Lineage {
        Lineage { entries: Skips::default().place(entries), skips: Skips::default() }
    }

    /// Returns the lineage of a cluster that is restored at `wall_time` from a backup of this
    /// cluster.
    pub(super) fn restored(&self, backup: &Backup, wall_time: Duration) -> Lineage {
        let mut skips = self.skips.clone();
        let last = backup.last.index;
        let kept = backup.commit.max(backup.snapshot);
        skips.0.retain(|(at, _)| *at <= last.max(kept));
        // A recovery may have cut off an entry at which `Context::index` jumped (see `Skips`). The backup's
        // database has already applied that entry, so the jump still holds. The jump is therefore recorded at
        // the last entry that remains in the log.
        for (at, to) in skips.0.iter_mut().filter(|(at, _)| *at > last) {
            (*at, *to) = (last, LogIndex(to.0 - (at.0 - last.0)));
        }
        let entries = self.entries.iter().filter(|entry| entry.at <= kept);
        let entries = entries.map(|it| Entry { at: it.at.min(last), ..it.clone() }).collect();
        // A restore appends the new configuration first, and then the entry that makes the indexes
        // jump.
        for (number, time) in (1..).zip(backup.recovery_times(wall_time)) {
            let to = LogIndex(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
            skips.0.push((LogIndex(last.0 + 2 * number), to));
        }
        Lineage { entries, skips }
    }

    /// Returns the greatest index that a machine has seen.
    pub(super) fn greatest(&self) -> LogIndex {
        self.entries.last().map_or(LogIndex::ZERO, Entry::seen)
    }

    /// Draws `count` of the applied commands. Returns none if no command was applied.
    pub(super) fn commands(&self, random: &mut Random, count: u32) -> Vec<Bytes> {
        let applied = self.entries.iter().filter_map(|entry| entry.applied.1.command.as_ref());
        let all = Vec::from_iter(applied.filter(|(command, _)| !is_admitted_only_once(command)));
        (0..count).filter_map(|_| Some(all.get(random.index(all.len()))?.0.clone())).collect()
    }

    /// Wraps a checker so that it works in the restored cluster.
    pub(super) fn adapt(&self, checker: Box<dyn Checker>, backup: &Backup) -> Box<dyn Checker> {
        Box::new(InLog { checker, skips: self.skips.clone(), snapshot: backup.covered() })
    }

    /// Checks the `log` that the restored cluster has applied, and adds it to the lineage.
    /// `greatest` is the greatest index of all earlier clusters.
    pub(super) fn end(
        &mut self,
        log: Vec<Applied>,
        backup: &Backup,
        greatest: LogIndex,
        program: &dyn Program,
    ) -> Result<(), String> {
        let mut log = self.skips.place(log);
        let new = log.iter().find(|entry| entry.at > self.skips.begin()).map(Entry::seen);
        if let Some(index) = new.filter(|index| *index <= greatest) {
            return Err(format!("the index {index} is not above {greatest} of an earlier cluster"));
        }
        let covered = self.entries.partition_point(|entry| entry.at <= backup.covered());
        let early = log.partition_point(|entry| entry.at <= backup.covered());
        for entry in log.drain(..early) {
            if !self.entries[..covered].iter().any(|kept| kept.is_same(&entry)) {
                return Err(format!("entry {} differs from that of the backup", entry.seen()));
            }
        }
        for (place, kept) in self.entries[covered..].iter().enumerate() {
            if !log.get(place).is_some_and(|entry| entry.is_same(kept)) {
                return Err(format!("the committed entry {} of the backup is lost", kept.seen()));
            }
        }
        self.entries.truncate(covered);
        self.entries.extend(log);
        self.replay(&mut *program.machine())
    }

    fn replay(&self, copy: &mut dyn AnyMachine) -> Result<(), String> {
        let mut in_force = 1;
        for Entry { applied: (_, Told { context, command, .. }), skips_to, .. } in &self.entries {
            copy.begin_entry(&mut in_force, context);
            if let Some(to) = skips_to {
                copy.report_recovery(&Context { index: *to, ..*context });
            }
            if command.as_ref().is_some_and(|(command, response)| {
                copy.respond(context, command) != Some(*response)
            }) {
                return Err(format!(
                    "a single copy of the machine answers the command at {} otherwise than the restored cluster",
                    context.index
                ));
            }
        }
        Ok(())
    }
}

/// Wraps a checker, and translates the indexes that state machines see back into log indexes.
struct InLog {
    checker: Box<dyn Checker>,
    skips: Skips,
    /// The last index that the snapshot of the backup covers.
    snapshot: LogIndex,
}

impl Checker for InLog {
    fn name(&self) -> &'static str {
        self.checker.name()
    }

    fn observe(&mut self, now: Duration, before: &View, event: &Event) -> Result<(), String> {
        let Event::Applied { node, id, command, response } = *event else {
            return self.checker.observe(now, before, event);
        };
        let id = EntryId::new(id.term, self.skips.in_log(id.index));
        // Entries that the backup's snapshot covers are hidden from the checker. The first node restores them
        // from the snapshot and never applies them, but a new node may get them from the first node's log.
        // `Lineage::end` compares them with the entries of the earlier cluster instead.
        if id.index <= self.snapshot {
            return Ok(());
        }
        // The inherited commands are hidden from the checker "exactly once". No client of this cluster has
        // sent them, so the checker would report them as applied too often.
        if id.index < self.skips.begin() && CheckerKind::of(self.name()) == CheckerKind::ExactlyOnce
        {
            return Ok(());
        }
        self.checker.observe(now, before, &Event::Applied { node, id, command, response })
    }

    fn finish(&mut self, now: Duration, end: &View) -> Result<(), String> {
        self.checker.finish(now, end)
    }
}
