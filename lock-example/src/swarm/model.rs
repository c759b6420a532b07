//! The specification of the locks: which answers a client may get.

use raft_sim::model::Model;

/// One acquisition of the versioned lock: the client's number, and how many operations the client had begun
/// before this acquisition.
pub type Holder = (u64, u64);

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// Acquires a lock.
    Acquire {
        /// The lock's name.
        lock: String,
        /// The acquisition, for the versioned lock. `None` for a fenced lock.
        holder: Option<Holder>,
    },
    /// Writes to the resource that a fenced lock protects.
    Write {
        /// The lock's name.
        lock: String,
        /// The fencing token of the writer.
        token: u64,
    },
    /// Releases the versioned lock.
    Release {
        /// The lock's name.
        lock: String,
        /// The acquisition that is released.
        holder: Holder,
    },
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The client holds the lock. A fenced lock comes with a token.
    Granted(Option<u64>),
    /// The client did not get the lock, because other clients hold it or wait for it.
    NotNow,
    /// The write has reached the fence.
    Written {
        /// Whether the fence admitted the write.
        accepted: bool,
        /// Whether the writer believed at that moment that it held the lock.
        held: bool,
    },
    /// The release was answered. The client no longer holds the lock.
    Released,
}

/// The state of one lock and of its resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The latest token that was granted.
    granted: u64,
    /// The greatest token that the fence has admitted.
    written: u64,
    /// The acquisition that holds the versioned lock.
    holder: Option<Holder>,
}

/// The specification of the locks.
///
/// - Each granted token is greater than all earlier ones. So no two holders have the same token.
/// - [`Answer::NotNow`] is always allowed for a fenced lock, because the recorded history does not show
///   every client that is in the lock's queue.
/// - The fence admits a write if and only if it has not admitted a greater token. A client whose write is
///   refused must already know that it has lost the lock. Otherwise two clients held the lock at the same
///   time, which is a violation.
/// - The versioned lock is acquired only while it is free. A release does not affect other holders.
#[derive(Copy, Clone, Debug, Default)]
pub struct Locks;

impl Model for Locks {
    type Input = Request;
    type Output = Answer;
    type State = State;
    type Key = String;

    fn key(&self, input: &Request) -> Option<String> {
        match input {
            Request::Acquire { lock, .. }
            | Request::Write { lock, .. }
            | Request::Release { lock, .. } => Some(lock.clone()),
        }
    }

    fn initial(&self) -> State {
        State::default()
    }

    fn step(&self, state: &State, input: &Request, output: Option<&Answer>) -> Option<State> {
        let mut after = state.clone();
        match (input, output) {
            (Request::Acquire { holder: None, .. }, Some(Answer::Granted(Some(token)))) => {
                after.granted = *token;
                (*token > state.granted).then_some(after)
            }
            (Request::Acquire { holder: Some(holder), .. }, Some(Answer::Granted(None))) => {
                after.holder = Some(*holder);
                state.holder.is_none().then_some(after)
            }
            // The outcome is unknown. If the lock is free, this client may hold it from now on.
            (Request::Acquire { holder: Some(holder), .. }, None) => {
                after.holder = state.holder.or(Some(*holder));
                Some(after)
            }
            (Request::Write { token, .. }, Some(Answer::Written { accepted, held })) => {
                let is_latest = *token >= state.written;
                after.written = state.written.max(*token);
                let is_right = *accepted == is_latest && (is_latest || !held);
                (is_right && *token <= state.granted).then_some(after)
            }
            (Request::Release { holder, .. }, Some(Answer::Released) | None) => {
                after.holder = state.holder.filter(|other| other != holder);
                Some(after)
            }
            (Request::Acquire { holder: None, .. }, Some(Answer::NotNow) | None)
            | (Request::Write { .. }, None) => Some(after),
            (
                Request::Acquire { .. } | Request::Write { .. } | Request::Release { .. },
                Some(
                    Answer::Granted(_) | Answer::NotNow | Answer::Written { .. } | Answer::Released,
                ),
            ) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft_sim::checkers::linearizability::check;
    use raft_sim::history::{Ended, History};

    use super::*;

    /// Checks requests that are answered one after the other.
    fn is_right(story: &[(Request, Answer)]) -> bool {
        let mut history = History::new();
        for (at, (request, answer)) in story.iter().enumerate() {
            let at = Duration::from_secs(at as u64);
            let id = history.begin(0, request.clone(), at);
            history.end(id, Ended::Answered(answer.clone()), at);
        }
        check(&Locks, &history).is_linearizable()
    }

    fn granted(token: u64) -> (Request, Answer) {
        let request = Request::Acquire { lock: "l".to_owned(), holder: None };
        (request, Answer::Granted(Some(token)))
    }

    fn written(token: u64, accepted: bool, held: bool) -> (Request, Answer) {
        (Request::Write { lock: "l".to_owned(), token }, Answer::Written { accepted, held })
    }

    fn acquired(holder: Holder) -> (Request, Answer) {
        let request = Request::Acquire { lock: "l".to_owned(), holder: Some(holder) };
        (request, Answer::Granted(None))
    }

    fn released(holder: Holder) -> (Request, Answer) {
        (Request::Release { lock: "l".to_owned(), holder }, Answer::Released)
    }

    #[test]
    fn model_rejects_token_that_does_not_grow() {
        assert!(is_right(&[granted(3), granted(5)]));
        assert!(!is_right(&[granted(3), granted(3)]));
        assert!(!is_right(&[granted(5), granted(3)]));
    }

    #[test]
    fn model_allows_not_now_for_fenced_lock_only() {
        let request = Request::Acquire { lock: "l".to_owned(), holder: None };
        assert!(is_right(&[granted(3), (request, Answer::NotNow), granted(5)]));
        let request = Request::Acquire { lock: "l".to_owned(), holder: Some((1, 1)) };
        assert!(!is_right(&[(request, Answer::NotNow)]));
    }

    #[test]
    fn model_rejects_admitted_write_with_old_token() {
        let before = [granted(3), granted(5), written(5, true, true)];
        assert!(is_right(&[&before[..], &[written(3, false, false)]].concat()));
        assert!(!is_right(&[&before[..], &[written(3, true, false)]].concat()));
    }

    #[test]
    fn model_rejects_two_holders_at_once() {
        let before = [granted(3), granted(5), written(5, true, true)];
        assert!(!is_right(&[&before[..], &[written(3, false, true)]].concat()));
    }

    #[test]
    fn model_rejects_versioned_lock_held_twice() {
        assert!(is_right(&[acquired((1, 1)), released((1, 1)), acquired((2, 1))]));
        assert!(!is_right(&[acquired((1, 1)), acquired((2, 1))]));
    }

    #[test]
    fn model_rejects_release_of_another_holder() {
        let story = [
            acquired((1, 1)),
            released((1, 1)),
            acquired((2, 1)),
            released((1, 1)),
            acquired((3, 1)),
        ];
        assert!(!is_right(&story));
    }
}
