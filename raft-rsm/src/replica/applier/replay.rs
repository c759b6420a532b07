//! Compares a replay with the baseline, and words each refusal of a replay: see `program_check.rs`.

use std::io::{self, Read};

use raft_core::{EntryId, LogIndex};

use super::Applier;
use crate::codec::check::Aspect;
use crate::codec::image::ImageHeader;
use crate::error::StopReason;
use crate::replica::program_check::{Acceptance, GO_BACK, ProgramCheck, UNREPEATABLE};
use crate::storage::Evidence;
use crate::storage::baseline::Recorded;
use crate::user_types::shape::{self, DroppedFields, StateShapes};
use crate::versions;

/// The node cannot tell this case from a wrong program.
const FINISHED_ROLLOUT: &str = "if you are going back after all running voters have had a later program, start the \
                                later program again, stop the clients, take a snapshot on all nodes, and then go back \
                                on all nodes";

pub(super) struct Replay {
    /// See [`ProgramCheck::confirmed`].
    confirmed: Option<Recorded>,
    state: Option<(EntryId, StateShapes)>,
    command_change: Option<String>,
    /// See [`ProgramCheck::dropped`]. `None` once the applier has passed that entry.
    dropped: Option<(DroppedFields, LogIndex)>,
    /// The latest accepted change in the baseline, or 0.
    accepted: u64,
}

impl Applier {
    pub(crate) fn check_program(&mut self, check: &ProgramCheck) {
        self.replay = Some(Box::new(Replay {
            confirmed: check.confirmed,
            state: check.baseline.state.clone(),
            command_change: check.command_change.clone(),
            dropped: check.dropped.clone(),
            accepted: check.baseline.accepted.map_or(0, |it| it.value),
        }));
    }

    /// The result must live while entries are applied.
    pub(super) fn watch_dropped_fields(&self) -> Option<impl Drop + use<>> {
        self.replay.as_ref()?.dropped.as_ref().map(|_| DroppedFields::watch())
    }

    /// Is called after each entry, and before the checksum is reset.
    #[inline(always)]
    pub(super) fn check_replay(&mut self) -> Result<(), StopReason> {
        self.pass_start();
        let has_work = |it: &Replay| it.confirmed.is_some() || it.dropped.is_some();
        if self.replay.as_deref().is_some_and(has_work) { self.check_baseline() } else { Ok(()) }
    }

    #[cold]
    fn check_baseline(&mut self) -> Result<(), StopReason> {
        let Some(replay) = &mut self.replay else { return Ok(()) };
        let index = self.applied.index;
        replay.dropped.take_if(|(_, last)| index > *last);
        let loss = replay.dropped.as_ref().and_then(|(fields, _)| fields.watched_loss());
        let confirmed = replay.confirmed.take_if(|it| it.id.index <= index);
        if let Some(loss) = loss {
            let problem = format!("in entry {index}, {loss}; {GO_BACK}; {}", self.how_to_accept());
            return Err(StopReason::Unreadable { problem });
        }
        match confirmed.filter(|it| it.id == self.applied).zip(self.checksum.value()) {
            Some((first_run, own)) if own != first_run.checksum => {
                Err(self.refuse_replay(Aspect::Responses, index))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn refuse_replay(&self, aspect: Aspect, index: LogIndex) -> StopReason {
        let difference = match aspect {
            Aspect::Responses => "gives other responses or digests",
            Aspect::State => "builds another state",
        };
        let problem = format!(
            "up to entry {index}, this program {difference} than the first run did, so it may change acknowledged \
             data; {GO_BACK}, because a new rule in `apply` must depend on `Context::version`; {FINISHED_ROLLOUT}; \
             {UNREPEATABLE}; if only this node differs, see docs/upgrade-checks.md; {}",
            self.how_to_accept()
        );
        StopReason::Unreadable {
            problem: self.shared.queue.record(Some(Evidence::Suspicion), problem),
        }
    }

    pub(super) fn how_to_accept(&self) -> String {
        let in_baseline = self.replay.as_ref().map_or(0, |it| it.accepted);
        Acceptance::new(None, self.shared.tasks.runtime.wall_time())
            .advice(self.checks.accepted.max(in_baseline))
    }

    /// Restores the machine from its part of the snapshot up to `last`, unless the machine would misread it.
    pub(super) fn restore_machine(
        &mut self,
        last: EntryId,
        header: &ImageHeader,
        image: &mut dyn Read,
    ) -> io::Result<()> {
        let of_baseline =
            self.replay.as_mut().and_then(|it| it.state.take_if(|(of, _)| *of == last));
        let of_header = header.provenance.types_unless(self.checks.last_acceptance());
        let stored = of_baseline.map_or(of_header, |(_, it)| it.into());
        let remedy = format!("{GO_BACK}; {}", self.how_to_accept());
        let restore = || versions::read_in(header.version, || self.machine.restore(image));
        shape::while_reading(stored, &remedy, restore)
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
