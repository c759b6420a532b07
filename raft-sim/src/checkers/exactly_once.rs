//! Exactly once: no acknowledged command is lost, no refused command is applied, and no command is
//! applied more often than it was sent.
//!
//! For example, a client repeats a command in its session because the answer was lost. If the nodes applied
//! both copies, a counter would grow twice for one call.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::raft_core::LogIndex;

use super::{Checker, View};
use crate::event::{CallId, CallOutcome, Digest, Event, RequestKind};

/// Counts how often each command was sent, answered and applied. The checker works best if all commands
/// differ, because equal commands share their counts. If one of two equal commands is applied twice and the
/// other never, the counts still look right.
#[derive(Debug, Default)]
pub(crate) struct ExactlyOnce {
    commands: BTreeMap<Digest, Count>,
    calls: BTreeMap<CallId, Sent>,
    /// The commands that have an idempotency key or belong to a session, so that a node recognizes a retry.
    /// The flag is true if a client has received an answer to the command.
    known: BTreeMap<Digest, bool>,
    /// The greatest index at which a node has applied a command.
    applied: LogIndex,
}

/// One request with a command.
#[derive(Copy, Clone, Debug)]
enum Sent {
    Plain(Digest),
    /// The digest that identifies the command across retries, and the digest of the command itself.
    Known(Digest, Digest),
}

#[derive(Copy, Clone, Debug, Default)]
struct Count {
    sent: u64,
    refused: u64,
    answered: u64,
    applied: u64,
}

impl Count {
    fn check(&self, command: Digest) -> Result<(), String> {
        let Count { sent, refused, answered, applied } = *self;
        if applied + refused > sent {
            return Err(format!(
                "command {command} was sent {sent} times and applied {applied} times, although \
                 {refused} transmissions were said to be without effect"
            ));
        }
        if answered > applied {
            return Err(format!(
                "command {command} was answered {answered} times and applied {applied} times"
            ));
        }
        Ok(())
    }
}

impl Checker for ExactlyOnce {
    fn name(&self) -> &'static str {
        "exactly once"
    }

    fn observe(&mut self, _: Duration, _: &View, event: &Event) -> Result<(), String> {
        match event {
            Event::Asked { call, kind: RequestKind::Propose(command), .. } => {
                self.calls.insert(*call, Sent::Plain(*command));
                self.commands.entry(*command).or_default().sent += 1;
                Ok(())
            }
            // A command with an idempotency key or in a session is applied only once, however often
            // it is sent. So it counts as sent once.
            Event::Asked { call, kind: RequestKind::ProposeKnown { known, command }, .. } => {
                self.calls.insert(*call, Sent::Known(*known, *command));
                if !self.known.contains_key(known) {
                    self.known.insert(*known, false);
                    self.commands.entry(*command).or_default().sent += 1;
                }
                Ok(())
            }
            Event::CallEnded { call, outcome } => {
                let command = match self.calls.remove(call) {
                    None => return Ok(()),
                    Some(Sent::Plain(command)) => command,
                    Some(Sent::Known(known, command)) => {
                        let was_answered = self.known.entry(known).or_default();
                        // Record only the first answer to the command. Ignore a refusal, because another
                        // transmission of the same command can still be applied.
                        if *outcome != CallOutcome::Answered || *was_answered {
                            return Ok(());
                        }
                        *was_answered = true;
                        command
                    }
                };
                let count = self.commands.entry(command).or_default();
                match outcome {
                    CallOutcome::Answered => count.answered += 1,
                    CallOutcome::Refused => count.refused += 1,
                    CallOutcome::Maybe => {}
                }
                count.check(command)
            }
            // All nodes apply the entry, but it counts only once.
            Event::Applied { id, command, .. } if id.index > self.applied => {
                self.applied = id.index;
                let count = self.commands.entry(*command).or_default();
                count.applied += 1;
                count.check(*command)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{assert_caught, check_events, entry, node};
    use super::*;

    const COMMAND: Digest = Digest(7);

    fn check(story: &[Event]) -> Result<(), String> {
        check_events(ExactlyOnce::default(), story)
    }

    fn asked(call: u64) -> Event {
        let kind = RequestKind::Propose(COMMAND);
        Event::Asked { call: CallId(call), client: 1, to: node(1), kind, bytes: 10 }
    }

    fn ended(call: u64, outcome: CallOutcome) -> Event {
        Event::CallEnded { call: CallId(call), outcome }
    }

    fn applied(id: u64, index: u64) -> Event {
        let id = (node(id), entry(1, index));
        let response = Digest(0);
        Event::Applied { node: id.0, id: id.1, command: COMMAND, response }
    }

    #[test]
    fn exactly_once_accepts_command_applied_on_each_node() {
        let answered = ended(1, CallOutcome::Answered);
        assert_eq!(check(&[asked(1), applied(1, 1), answered, applied(2, 1)]), Ok(()));
    }

    #[test]
    fn exactly_once_reports_command_applied_twice() {
        let twice = [applied(1, 1), applied(1, 2)];
        assert_caught(check(&[&[asked(1)], &twice[..]].concat()), "sent 1 times and applied 2");
        // After an unknown outcome, a client may send the command again. Both transmissions can
        // then be applied.
        let again = [asked(1), ended(1, CallOutcome::Maybe), asked(2)];
        assert_eq!(check(&[&again, &twice[..]].concat()), Ok(()));
    }

    #[test]
    fn exactly_once_counts_retries_in_session_once() {
        let sent = |call, known| {
            let kind = RequestKind::ProposeKnown { known: Digest(known), command: COMMAND };
            Event::Asked { call: CallId(call), client: 1, to: node(1), kind, bytes: 10 }
        };
        let answered = |call| ended(call, CallOutcome::Answered);
        let again = [sent(1, 5), ended(1, CallOutcome::Maybe), sent(2, 5), sent(3, 5)];
        let once = [&again[..], &[applied(1, 1), answered(2), answered(3)]].concat();
        assert_eq!(check(&once), Ok(()));
        let twice = [&once[..], &[applied(1, 2)]].concat();
        assert_caught(check(&twice), "sent 1 times and applied 2");
        let other = [&once[..], &[sent(4, 6), applied(1, 2), answered(4)]].concat();
        assert_eq!(check(&other), Ok(()));
        assert_caught(check(&[&again[..], &[answered(2)]].concat()), "applied 0 times");
    }

    #[test]
    fn exactly_once_reports_refused_command_applied() {
        let refused = ended(1, CallOutcome::Refused);
        let words = "1 transmissions were said to be without effect";
        assert_caught(check(&[asked(1), refused.clone(), applied(1, 1)]), words);
        assert_caught(check(&[asked(1), applied(1, 1), refused.clone()]), words);
        assert_eq!(check(&[asked(1), refused, asked(2), applied(1, 1)]), Ok(()));
    }

    #[test]
    fn exactly_once_reports_answered_command_not_applied() {
        let story = [asked(1), ended(1, CallOutcome::Answered)];
        assert_caught(check(&story), "answered 1 times and applied 0 times");
    }
}
