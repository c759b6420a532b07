//! Measures this replica's results at each check, and judges them by the records in the log.
//!
//! 1. At a check, each replica sends its running checksum and a hash of its state to the leader.
//! 2. The leader records the checksums of the majority in its next check: see `driver/duties/checks.rs`.
//! 3. A replica that differs from the latest record is *outvoted*. It answers nothing, but it keeps replicating and
//!    voting, so no verdict costs a quorum.
//! 4. A replay that differs from the last undisputed record is refused, unless the replica is listed as outvoted.
//!
//! Invariant: the applier reaches each verdict itself, and does not wait for the driver. Otherwise it would answer the
//! queries that are queued behind the record.

use std::sync::Arc;
use std::time::Duration;

use raft_core::{Entry, EntryId, LogIndex, NodeId};

use super::{Answer, Applier, Report};
use crate::codec::check::{ASPECTS, Aspect, Check, Comparison, Measured, Standing};
use crate::codec::payload::check_in;
use crate::error::StopReason;
use crate::replica::program_check::Expected;
use crate::runtime::Job;
use crate::storage::Evidence;
use crate::user_types::state::CheckedParts;
use crate::{Context, versions};

/// After a hash of the state, the next one waits for this many times its duration. So it takes 0.5 % of a core, which
/// leaves room for the copies that a persistent collection makes meanwhile.
const PAUSE_PER_HASH: u32 = 200;

/// The hash of a small state is slow only if its thread was interrupted.
const SMALL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Like [`PAUSE_PER_HASH`], for the clone of the state, during which all commands wait.
const PAUSE_PER_CLONE: u32 = 1000;

#[derive(Default)]
pub(super) struct Checks {
    id: Option<NodeId>,
    /// See [`Expected::accepts`].
    accepts: u64,
    /// The latest value of [`crate::Options::accept_change`] that the start has found in the stored data.
    pub(super) accepted: u64,
    /// The last check in the log at the start. It stands in for the earlier ones until the applier has reached it.
    at_start: Option<Box<(EntryId, Check)>>,
    /// The last entry that has given the machine a command or a new version.
    pub(super) last_command: LogIndex,
    pub(super) comparison: Option<Box<Comparison>>,
    pub(super) is_outvoted: bool,
    /// Whether the machine has returned a view that cannot be hashed. A snapshot or a migration causes another try.
    pub(super) has_own_view: bool,
    /// The check whose state another thread is hashing.
    hashing: Option<LogIndex>,
    /// The latest state that waits for that thread.
    waiting: Option<Box<Unhashed>>,
}

impl Checks {
    /// Returns the accepted change before which the shapes of images do not count.
    pub(super) fn last_acceptance(&self) -> u64 {
        self.accepts.max(self.accepted)
    }

    fn last(&self) -> Option<&Check> {
        let at_start = self.at_start.as_deref().map(|(_, check)| check);
        at_start.or(self.comparison.as_deref().map(|it| &it.check))
    }
}

struct Unhashed {
    index: LogIndex,
    parts: CheckedParts,
    version: u32,
    clone_time: Duration,
}

impl Unhashed {
    fn hash(&self) -> Measured {
        let (hash, _) = versions::write_in(self.version, || self.parts.hash());
        hash.map_or(Measured::Withheld, Measured::Checksum)
    }
}

/// The hash of the state at the check `index`.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Hashed {
    index: LogIndex,
    measured: Measured,
    /// The time for which the state should not be hashed again.
    pub(crate) pause: Duration,
}

/// The applier's findings, after each check and each hash.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checked {
    pub(crate) check: Check,
    /// The results for the leader. `None` while a result is not ready.
    pub(crate) own: [Option<Measured>; 2],
    pub(crate) standing: [Standing; 2],
    pub(crate) is_outvoted: bool,
    /// The value of [`crate::Options::accept_change`], while the leader needs it.
    pub(crate) accepts: Option<u64>,
    pub(crate) last_command: LogIndex,
}

impl Applier {
    /// Must precede the first entry, and [`Applier::continue_from`]. A trial has no `id`, so it is never listed.
    pub(crate) fn expect(&mut self, id: Option<NodeId>, expected: Expected) {
        let Expected { last_check, accepts, accepted } = expected;
        self.checks = Checks { id, accepts, accepted, at_start: last_check, ..Checks::default() };
        self.judge();
    }

    /// Returns whether applying `entry` may clone the state, which can take long.
    #[inline]
    pub(super) fn may_clone_state(&self, entry: &Entry) -> bool {
        check_in(entry).is_some_and(|check| check.asks_for_state() && !self.checks.has_own_view)
    }

    #[cold]
    pub(super) fn apply_check(
        &mut self,
        entry: &Entry,
        context: &Context,
    ) -> Result<(), StopReason> {
        let index = entry.id.index;
        let problem = || format!("entry {} is committed, but is no readable check", entry.id);
        let check = check_in(entry).ok_or_else(|| StopReason::Unreadable { problem: problem() })?;
        let mut comparison = self.checks.comparison.take().unwrap_or_default();
        if check.begins_anew {
            // A replica that has differed keeps another checksum.
            let recorded = check.records[Aspect::Responses].latest;
            let differs = comparison.differs(Aspect::Responses, recorded) == Some(true);
            self.checksum.restored(Some(differs.into()));
        }
        if self.checksum.is_on {
            let digest = self.machine.digest(context);
            // A digest may cover only a part of the state. In the running checksum, a difference stays.
            self.checksum.applied(context, &[], &digest);
            let responses = self.checksum.value().map(Measured::Checksum);
            let state = check.asks_for_state().then(|| self.measure_state(entry.id, digest));
            for (own, measured) in comparison.own.iter_mut().zip([responses, state.flatten()]) {
                own.extend(measured.map(|measured| (index, measured)));
            }
        }
        let at_start = self.checks.at_start.as_deref().map(|(_, check)| check);
        for aspect in ASPECTS {
            let is_kept =
                |at| at_start.into_iter().chain([&check]).any(|it| it.refers_to(aspect, at));
            comparison.own[aspect].retain(|(at, _)| is_kept(*at));
            // A listed replica may have stored its wrong state, so a difference proves nothing about its program.
            let is_unlisted = |it: &Check| it.outvoted().all(|id| Some(id) != self.checks.id);
            let expected = at_start.filter(|c| is_unlisted(c) && c.accepted >= self.checks.accepts);
            let expected = expected.and_then(|it| it.records[aspect].undisputed);
            if comparison.differs(aspect, expected.filter(|it| it.index == index)) == Some(true) {
                return Err(self.refuse_replay(aspect, index));
            }
        }
        comparison.check = check;
        self.checks.comparison = Some(comparison);
        self.judge();
        Ok(())
    }

    /// Returns `None` if the result comes later, or if no record needs it.
    fn measure_state(&mut self, at: EntryId, digest: Option<u64>) -> Option<Measured> {
        if let Some(digest) = digest {
            return Some(Measured::Checksum(crc32fast::hash(&digest.to_le_bytes())));
        }
        if self.has_database || self.checks.has_own_view {
            return Some(Measured::Withheld);
        }
        let index = at.index;
        let later = self.checks.at_start.as_deref().filter(|(id, _)| at < *id).map(|(_, it)| it);
        if later.is_some_and(|check| !check.refers_to(Aspect::State, index)) {
            return None;
        }
        let began_at = self.shared.tasks.runtime.now();
        let snapshot = || CheckedParts::created_by(|| self.machine.snapshot());
        let ((_, parts), _) = versions::write_in(self.version, snapshot);
        let clone_time = self.shared.tasks.runtime.now().saturating_sub(began_at);
        self.checks.has_own_view = parts.is_empty();
        let unhashed = Box::new(Unhashed { index, parts, version: self.version, clone_time });
        // A replay must not pass a record before it has compared its state.
        let is_recorded = later.is_some_and(|it| it.records[Aspect::State].has_point_at(index));
        if is_recorded || self.checks.has_own_view {
            return Some(unhashed.hash());
        }
        self.checks.waiting = Some(unhashed);
        self.start_hashing();
        None
    }

    fn start_hashing(&mut self) {
        let Checks { hashing, waiting, .. } = &mut self.checks;
        let Some(unhashed) = waiting.take_if(|_| hashing.is_none()) else { return };
        *hashing = Some(unhashed.index);
        let queue = Arc::clone(&self.shared.queue);
        let runtime = Arc::clone(&self.shared.tasks.runtime);
        self.shared.tasks.spawn_job(Job::HashState, move || {
            let began_at = runtime.now();
            let measured = unhashed.hash();
            let Unhashed { index, clone_time, .. } = *unhashed;
            let pause_max =
                if unhashed.parts.are_small() { SMALL_PAUSE_MAX } else { Duration::MAX };
            drop(unhashed);
            let for_hash = runtime.now().saturating_sub(began_at).saturating_mul(PAUSE_PER_HASH);
            let pause =
                for_hash.min(pause_max).saturating_add(clone_time.saturating_mul(PAUSE_PER_CLONE));
            queue.report(Report::Hashed(Hashed { index, measured, pause }));
        });
    }

    pub(super) fn take_hash(&mut self, Hashed { index, measured, .. }: Hashed) {
        // A snapshot may have replaced the state meanwhile.
        if self.checks.hashing.take_if(|hashing| *hashing == index).is_some() {
            self.checks.comparison.get_or_insert_default().own[Aspect::State]
                .push((index, measured));
            self.start_hashing();
            self.judge();
        }
    }

    /// Is called after each entry.
    #[inline]
    pub(super) fn pass_start(&mut self) {
        if self.checks.at_start.take_if(|it| it.0 <= self.applied).is_some() {
            self.judge();
        }
    }

    /// Continues with the comparison of another state.
    pub(super) fn replace_comparison(&mut self, comparison: Option<Box<Comparison>>) {
        self.checks.comparison = comparison;
        self.checks.hashing = None;
        self.checks.waiting = None;
        self.checks.at_start.take_if(|it| it.0 <= self.applied);
        self.judge();
    }

    /// Drops all records after a recovery, because the operator has chosen this state.
    #[cold]
    pub(super) fn forget_records(&mut self) {
        if let Some(comparison) = &self.checks.comparison {
            let check = Check { accepted: comparison.check.accepted, ..Check::default() };
            self.replace_comparison(Some(Box::new(Comparison { check, ..Comparison::default() })));
        }
    }

    #[cold]
    fn judge(&mut self) {
        let checks = &mut self.checks;
        if checks.last().is_none() && checks.accepts == 0 && !checks.is_outvoted {
            return;
        }
        let check = checks.last().cloned().unwrap_or_default();
        let comparison = checks.comparison.get_or_insert_default();
        if !self.checksum.is_on {
            // The operator may correct the program meanwhile.
            comparison.own = Default::default();
            comparison.standing = Default::default();
        }
        comparison.standing = ASPECTS.map(|aspect| standing(comparison, &check, aspect, checks.id));
        let is_exempt = checks.accepts > check.accepted || !self.checksum.is_on;
        let standing = if is_exempt { Default::default() } else { comparison.standing };
        let is_reached = check.index() <= comparison.check.index();
        let own = ASPECTS.map(|aspect| match comparison.own_at(aspect, check.asked[aspect]) {
            _ if !self.checksum.is_on => Some(Measured::Off),
            _ if is_exempt => Some(Measured::Withheld),
            _ if standing.contains(&Standing::Refuted) => Some(Measured::Refuted),
            None if is_reached && checks.hashing.is_none() => Some(Measured::Missed),
            measured => measured,
        });
        let is_outvoted = standing != [Standing::Agrees; 2];
        let is_awaited =
            |it: &u64| *it > check.accepted || (*it == check.accepted && check.is_accepting);
        let accepts = Some(checks.accepts).filter(is_awaited);
        let last_command = checks.last_command;
        let checked = Checked { check, own, standing, is_outvoted, accepts, last_command };
        let was_outvoted = std::mem::replace(&mut checks.is_outvoted, is_outvoted);
        self.shared.queue.report(Report::Checked(Box::new(checked)));
        if is_outvoted && !was_outvoted {
            // Lost rows may be the cause, so the next start checks the database.
            self.shared.queue.record(Some(Evidence::Suspicion), "it was outvoted".to_owned());
            for query in std::mem::take(&mut self.waiting) {
                self.answer(Answer::Outvoted(query.id));
            }
        }
    }
}

/// A replica that lacks the recorded checksum keeps its standing, unless the record lists it.
fn standing(own: &Comparison, check: &Check, aspect: Aspect, id: Option<NodeId>) -> Standing {
    let record = &check.records[aspect];
    match own.differs(aspect, record.latest) {
        _ if own.differs(aspect, record.undisputed) == Some(true) => Standing::Refuted,
        Some(true) => Standing::Outvoted,
        Some(false) => Standing::Agrees,
        None if id.is_some_and(|id| record.outvoted.contains(&id)) => {
            own.standing[aspect].max(Standing::Outvoted)
        }
        None => own.standing[aspect],
    }
}
