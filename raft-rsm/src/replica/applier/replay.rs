//! Compares a replay with the first run, and reports what the next replay will be compared with: see
//! `program_check.rs`.
//!
//! The applier itself stops at a difference, so it answers no query that is queued behind the entry.

use std::collections::VecDeque;
use std::io::{self, Read};

use raft_core::{EntryId, LogIndex};

use super::{Applier, Report};
use crate::error::StopReason;
use crate::replica::checksum::{is_reset, next_reset};
use crate::replica::program_check::{GO_BACK, ProgramCheck, UNREPEATABLE};
use crate::storage::baseline::Recorded;
use crate::user_types::shape::{self, DroppedFields, StateShapes};
use crate::versions;

/// The node cannot tell this case from a wrong program.
const FINISHED_ROLLOUT: &str = "if you are going back after all nodes have run a later program, start the later \
                                program again, stop the clients, take a snapshot on all nodes, and then go back on \
                                all nodes";

pub(super) struct Replay {
    /// The checksums of the first run that the applier has not reached yet.
    expected: VecDeque<Recorded>,
    /// The next index that is expected or resets the checksum, or a lower one.
    next_index: LogIndex,
    /// The log time of the latest report, in whole seconds. The first entry of each second gets a report, so
    /// all nodes choose the same entries.
    second: u64,
    /// The first entry that may have got another response. `None` until an entry is applied.
    first_unchecked: Option<LogIndex>,
    has_warned: bool,
    /// The last entry whose response has put the order of a map or a set into the checksum. Even the same program may
    /// not repeat that order.
    pub(super) depends_on_order_at: LogIndex,
    state: Option<(EntryId, StateShapes)>,
    command_change: Option<String>,
    /// See [`ProgramCheck::dropped`]. `None` once the applier has passed that entry.
    dropped: Option<(DroppedFields, LogIndex)>,
    how_to_accept: String,
}

impl Replay {
    /// The entry at `index` puts the bytes of an earlier response into the checksum.
    pub(super) fn repeats_stored_response(&mut self, index: LogIndex) {
        if self.depends_on_order_at > LogIndex::ZERO {
            self.depends_on_order_at = index;
        }
    }

    /// Fails if decoding the command at `index` has skipped the value of a dropped field.
    #[cold]
    fn check_skipped(&mut self, index: LogIndex) -> Result<(), StopReason> {
        self.dropped.take_if(|(_, last)| index > *last);
        let loss = self.dropped.as_ref().and_then(|(fields, _)| fields.watched_loss());
        loss.map_or(Ok(()), |loss| {
            let problem = format!("in entry {index}, {loss}; {GO_BACK}; {}", self.how_to_accept);
            Err(StopReason::Unreadable { problem })
        })
    }

    fn compare(&mut self, expected: Recorded, checksum: u32) -> Result<(), StopReason> {
        let last = expected.id.index;
        if checksum == expected.checksum {
            self.first_unchecked = Some(last.next());
            return Ok(());
        }
        let first = self.first_unchecked.unwrap_or(last);
        let difference = format!(
            "this program gives other responses to entries {first} to {last} than their first run did"
        );
        if expected.is_confirmed {
            let problem = format!(
                "{difference}, so it may change acknowledged data; {GO_BACK}, because a new rule in `apply` must \
                 depend on `Context::version`; {FINISHED_ROLLOUT}; {UNREPEATABLE}; {}",
                self.how_to_accept
            );
            return Err(StopReason::Unreadable { problem });
        }
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "{difference}; this is only a warning, because not all voters had agreed on the first run; it is \
                 expected if you have just gone back to this program; if you are upgrading, acknowledged data may \
                 have changed, so start the previous program before the next snapshot; {UNREPEATABLE}"
            );
        }
        Ok(())
    }
}

impl Applier {
    pub(crate) fn check_program(&mut self, check: &ProgramCheck) {
        self.replay = Some(Box::new(Replay {
            expected: check.expected().collect(),
            next_index: LogIndex::ZERO,
            second: 0,
            first_unchecked: None,
            has_warned: false,
            depends_on_order_at: LogIndex::ZERO,
            state: check.baseline.state.clone(),
            command_change: check.command_change.clone(),
            dropped: check.dropped.clone(),
            how_to_accept: check.how_to_accept.clone(),
        }));
    }

    /// The result must live while entries are applied.
    pub(super) fn watch_dropped_fields(&self) -> Option<impl Drop + use<>> {
        self.replay.as_ref()?.dropped.as_ref().map(|_| DroppedFields::watch())
    }

    /// Is called after each entry, and before the checksum is reset.
    #[inline(always)]
    pub(super) fn check_responses(&mut self) -> Result<(), StopReason> {
        if let Some(replay) = self.replay.as_deref_mut().filter(|it| it.dropped.is_some()) {
            replay.check_skipped(self.applied.index)?;
        }
        let is_due =
            |it: &Replay| self.applied.index >= it.next_index || self.time.as_secs() != it.second;
        if self.replay.as_deref().is_some_and(is_due) { self.report_responses() } else { Ok(()) }
    }

    #[cold]
    fn report_responses(&mut self) -> Result<(), StopReason> {
        let Some(replay) = &mut self.replay else { return Ok(()) };
        let id = self.applied;
        let passed = replay.expected.partition_point(|it| it.id.index <= id.index);
        let expected = replay.expected.drain(..passed).find(|it| it.id == id);
        let reset = next_reset(id.index.next());
        replay.next_index = replay.expected.front().map_or(reset, |it| it.id.index.min(reset));
        replay.second = self.time.as_secs();
        replay.first_unchecked.get_or_insert(id.index);
        let Some(checksum) = self.checksum.value() else { return Ok(()) };
        if let Some(expected) = expected {
            replay.compare(expected, checksum)?;
        }
        self.shared.queue.report(Report::Responses { id, checksum });
        Ok(())
    }

    /// Is called at the end of each batch, before `handed_out` rises.
    pub(super) fn report_order(&self) {
        let index = self.replay.as_ref().map(|it| it.depends_on_order_at);
        if let Some(index) = index.filter(|it| *it > self.handed_out) {
            self.shared.queue.report(Report::DependsOnOrder(index));
        }
    }

    /// Returns the value of [`super::Summary::checksum`].
    pub(super) fn checksum_for_baseline(&self) -> Option<u32> {
        self.replay.as_ref()?;
        let is_current = self.applied.index == self.handed_out && !is_reset(self.applied.index);
        self.checksum.value().filter(|_| is_current)
    }

    /// Restores the machine from the image of the snapshot up to `last`, unless the machine would misread it.
    pub(super) fn restore_machine(
        &mut self,
        last: EntryId,
        version: u32,
        image: &mut dyn Read,
    ) -> io::Result<()> {
        let mut restore = || versions::read_in(version, || self.machine.restore(image));
        let Some(replay) = &mut self.replay else { return restore() };
        let (_, stored) = replay.state.take().filter(|(of, _)| *of == last).unwrap_or_default();
        let remedy = format!("{GO_BACK}; {}", replay.how_to_accept);
        let (restored, shapes) = shape::while_reading(&stored, &remedy, restore);
        restored.map(|()| self.shared.queue.report(Report::StateShapes(last, shapes)))
    }

    /// Adds the change of the commands, if one is known, to the error of a command that cannot be decoded.
    #[cold]
    pub(super) fn explain(&self, mut reason: StopReason) -> StopReason {
        if let StopReason::Unreadable { problem } = &mut reason
            && let Some(change) = self.replay.as_ref().and_then(|it| it.command_change.as_ref())
        {
            *problem = format!("the type of the commands has changed ({change}), and {problem}");
        }
        reason
    }
}
