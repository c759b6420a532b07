use std::io;

use raft_rsm::SnapshotView;
use raft_rsm::raft_core::{LogIndex, Term};

use super::*;
use crate::history::Ended;

/// Answers a command with its index, and a query with the log time in seconds.
#[derive(Default)]
struct Clock(u64);

impl StateMachine for Clock {
    type Command = u8;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, context: &Context, _: u8) -> u64 {
        context.index.0
    }

    fn advance(&mut self, context: &Context) {
        self.0 = context.time.as_secs();
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

/// Three entries: the commands 7 and 8, and a tick entry. Entry `i` is first applied at `2 * i`
/// seconds, and has the log time `2 * i + 1` seconds.
fn log() -> Vec<(u32, Told<Bytes>)> {
    let entry = |(index, command): (u64, Option<u8>)| Told {
        context: Context {
            index: LogIndex(index),
            term: Term(1),
            time: Duration::from_secs(2 * index + 1),
            version: 1,
            date: None,
        },
        at: Duration::from_secs(2 * index),
        command: command.map(|command| (encode(&command).unwrap(), Digest(0))),
    };
    [(1, Some(7)), (2, None), (3, Some(8))].map(|drawn| (1, entry(drawn))).into()
}

/// Judges one answer to a command or, without a command, to a query. `during` contains the time of
/// the call and of the answer, in seconds.
fn judge(command: Option<u8>, during: (u64, u64), answer: u64) -> Result<(), String> {
    let request = match command {
        Some(command) => Request::command::<Clock>(&command),
        None => Request::query::<Clock>(&()),
    };
    let mut history = History::new();
    let id = history.begin(1, request.unwrap(), Duration::from_secs(during.0));
    let answer = Ended::Answered(encode(&answer).unwrap());
    history.end(id, answer, Duration::from_secs(during.1));
    let model = MachineModel::new(Clock::default).readable();
    match model.judge_by_log(&log(), &history) {
        Some(Verdict::Linearizable) => Ok(()),
        Some(Verdict::Violation(violation)) => Err(violation.to_string()),
        other @ (Some(Verdict::Undecided(_)) | None) => panic!("{other:?}"),
    }
}

#[test]
fn replay_compares_response_with_the_index_in_the_log() {
    assert_eq!(judge(Some(8), (5, 7), 3), Ok(()));
    let problem = judge(Some(8), (5, 7), 1).unwrap_err();
    assert!(problem.contains("entry 3, log time 7.000000 s, where the answer were 3"), "{problem}");
}

#[test]
fn replay_reports_answered_command_missing_in_the_log() {
    for (command, during) in [(9, (0, 9)), (7, (0, 1)), (7, (3, 9))] {
        let problem = judge(Some(command), during, 1).unwrap_err();
        assert!(problem.contains("a log without this command"), "{problem}");
    }
}

#[test]
fn replay_compares_query_with_states_during_the_query() {
    // At 3 s, only the first entry is applied. At 5 s, the second one is applied too.
    for (answer, is_right) in [(0, false), (3, true), (5, true), (7, false)] {
        assert_eq!(judge(None, (3, 5), answer).is_ok(), is_right, "{answer}");
    }
}
