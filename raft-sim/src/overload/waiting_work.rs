//! Demands that no call fails if all the waiting work fits into half of its caller's time.
//!
//! The waiting work of a call is that of all commands which were under way at some moment of the call. It includes
//! upper bounds for the commits and the batches of these commands. So a library that keeps its machine busy has the
//! other half of the time to spare. Only a limit on memory may refuse such a call.

use std::time::Duration;

use raft_rsm::ClientOptions;

use super::MS;
use super::load::{Outcome, Path, Request};

/// About the cost of a named command's entry.
pub(crate) const ENTRY_BYTES: usize = 128;

/// The longest commit on healthy disks and links.
const COMMIT_TIME: Duration = Duration::from_millis(6);

/// After an idle time, the leader needs this many batches to learn that the commands are cheap.
const FIRST_BATCHES: u32 = 4;

/// The settings of the replicas that decide how much work fits into a caller's time.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) request_timeout: Duration,
    /// With more commands under way, a limit on memory may refuse one at once.
    pub(crate) accepted_max: usize,
    /// The number of commands that all limits allow in one commit and one batch.
    pub(crate) batch_max: usize,
    /// The longest time that a batch takes, apart from its commit and its commands.
    pub(crate) batch_time: Duration,
}

impl Settings {
    /// Returns how many commands of this cost may be under way on `path`, beside other work of the length `beside`.
    pub(super) fn fitting(&self, path: Path, cost: Duration, beside: Duration) -> usize {
        let time = self.time_of_caller(path, Outcome::Refused) / 2;
        let left = time.saturating_sub(self.work_of([]) + beside);
        usize::try_from(left.as_nanos() / self.share(cost).as_nanos()).unwrap_or(usize::MAX)
    }

    /// Checks `requests`, which must have ended, and must be all the commands of their time.
    pub(super) fn check(
        &self,
        requests: &[Request],
        has_leader_changed: bool,
    ) -> Result<(), String> {
        let failed = Vec::from_iter(requests.iter().filter(|it| it.outcome != Outcome::Answered));
        for call in failed.iter().filter(|it| !(has_leader_changed && needs_same_leader(it))) {
            let overlaps = |other: &&Request| {
                Some(other.began_at) <= call.ended_at && call.began_at <= end_of_work(other)
            };
            let work = self.work_of(requests.iter().filter(overlaps).filter_map(|it| it.cost));
            let time = self.time_of_caller(call.path, call.outcome);
            let is_under_way =
                |it: &&Request| it.began_at <= call.began_at && Some(call.began_at) <= it.ended_at;
            let exceeds_memory = call.outcome == Outcome::Refused
                && requests.iter().filter(is_under_way).count() > self.accepted_max.max(1);
            if work <= time / 2 && !exceeds_memory {
                return Err(format!(
                    "needless failure: {} of {} calls fail; at most {work:.2?} of work waited with this one, whose \
                     caller has {time:?}: {call:?}",
                    failed.len(),
                    requests.len()
                ));
            }
        }
        Ok(())
    }

    /// Returns the time after which a caller has to accept the `outcome`.
    fn time_of_caller(&self, path: Path, outcome: Outcome) -> Duration {
        let client = ClientOptions::default();
        match path {
            Path::Local | Path::Forwarded => self.request_timeout,
            // The client cannot repeat a command without a name after a timeout.
            Path::Client if outcome == Outcome::InDoubt => {
                client.call_timeout.min(self.request_timeout)
            }
            Path::Client | Path::Named | Path::Query => client.deadline,
        }
    }

    fn work_of(&self, costs: impl IntoIterator<Item = Duration>) -> Duration {
        let shares: Duration = costs.into_iter().map(|cost| self.share(cost)).sum();
        (COMMIT_TIME + self.batch_time) * FIRST_BATCHES + shares
    }

    /// Returns the cost of a command, with its share of a batch. The leader limits a batch to 100 ms of work.
    fn share(&self, cost: Duration) -> Duration {
        let batch = COMMIT_TIME + self.batch_time;
        let by_limits = batch / u32::try_from(self.batch_max.max(1)).unwrap_or(u32::MAX);
        let by_cost = batch.mul_f64(cost.div_duration_f64(100 * MS).min(1.0));
        cost + by_limits.max(by_cost)
    }
}

/// A local command cannot follow the leadership. A node that has forwarded a command waits for only one election timeout
/// for the answer of a former leader, whose machine may be busy for longer.
fn needs_same_leader(call: &Request) -> bool {
    call.path == Path::Local || (call.path, call.outcome) == (Path::Forwarded, Outcome::InDoubt)
}

/// Returns the latest time at which a command may keep the machine busy.
fn end_of_work(command: &Request) -> Duration {
    let ended_at = command.ended_at.unwrap_or(Duration::MAX);
    match command.outcome {
        // The simulator charges a call in the driver's task only after its answer (`observed/effort.rs`).
        Outcome::Answered => ended_at + command.cost.unwrap_or_default(),
        Outcome::Refused => ended_at,
        Outcome::Pending | Outcome::InDoubt => Duration::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overload::SECOND;

    /// Checks a call that fails while a command of the length `other` is under way.
    fn is_allowed(path: Path, outcome: Outcome, other: Duration) -> bool {
        let request = |cost, outcome| Request {
            path,
            cost: Some(cost),
            began_at: Duration::ZERO,
            ended_at: Some(SECOND),
            outcome,
            error: None,
        };
        let settings = Settings {
            request_timeout: 4 * SECOND,
            accepted_max: 100,
            batch_max: 100,
            batch_time: MS,
        };
        settings.check(&[request(other, Outcome::Answered), request(MS, outcome)], false).is_ok()
    }

    #[test]
    fn call_may_fail_only_behind_half_of_its_time() {
        for (path, outcome, half) in [
            (Path::Local, Outcome::Refused, 2 * SECOND),
            (Path::Forwarded, Outcome::InDoubt, 2 * SECOND),
            (Path::Named, Outcome::InDoubt, 5 * SECOND),
            (Path::Client, Outcome::Refused, 5 * SECOND),
            (Path::Client, Outcome::InDoubt, SECOND / 2),
        ] {
            let allowed = [half - 100 * MS, half].map(|other| is_allowed(path, outcome, other));
            assert_eq!(allowed, [false, true], "{path:?}, {outcome:?}");
        }
    }
}
