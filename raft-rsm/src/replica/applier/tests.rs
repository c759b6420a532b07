use std::any::Any;
use std::assert_matches;
use std::cell::Cell;
use std::io::{self, Read, Write};

use futures::executor::block_on;
use raft_core::{Applies, Entries, Entry, NodeId, Payload, SnapshotMeta, Term};

use super::snapshot::write_snapshot;
use super::*;
use crate::codec::image::ImageHeader;
use crate::codec::payload::{Deduplicated, Draft};
use crate::deduplication::{SessionId, SessionRequest, TableLimits};
use crate::error::{ProposeError, Uncertain};
use crate::options::Options;
use crate::replica::intake::Intake;
use crate::replica::machine::Value;
use crate::replica::responder::{Form, Output};
use crate::runtime::ThreadRuntime;
use crate::storage::MemoryStorage;
use crate::{Context, SnapshotView, StateMachine};

mod checks;
mod copies;
mod versions;

const CHECK_ENTRIES: u64 = 3;

/// A machine that records its calls. Its state is the last command.
#[derive(Default)]
struct Times {
    value: u8,
    times: Vec<Duration>,
    restores: usize,
    /// The index and the log time of each call of `advance`.
    advanced: Vec<(u64, Duration)>,
    /// The calls of `is_ready`.
    questions: Cell<usize>,
    due: Option<Duration>,
}

impl StateMachine for Times {
    type Command = u8;
    type Response = u8;
    type Query = ();
    type Answer = u8;

    fn apply(&mut self, context: &Context, value: u8) -> u8 {
        self.value = value;
        self.times.push(context.time);
        value
    }

    fn query(&self, (): ()) -> u8 {
        self.value
    }

    fn is_ready(&self, (): &(), _: LogIndex) -> bool {
        self.questions.update(|count| count + 1);
        false
    }

    fn due(&self) -> Option<Duration> {
        self.due
    }

    fn advance(&mut self, context: &Context) {
        self.advanced.push((context.index.0, context.time));
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let value = self.value;
        Box::new(move |image: &mut dyn Write| image.write_all(&[value]))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut value = [0];
        image.read_exact(&mut value)?;
        self.value = value[0];
        self.restores += 1;
        Ok(())
    }

    fn save_with_bookmark(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn id(index: u64) -> EntryId {
    EntryId::new(Term(1), LogIndex(index))
}

const SNAPSHOT: Work = Work::Snapshot { after: LogIndex::ZERO };

fn voters() -> Configuration {
    Configuration::new([NodeId(1)], [])
}

fn applier() -> Applier {
    Applier::new(
        Box::new(Times::default()),
        1,
        CHECK_ENTRIES,
        Shared {
            metrics: Arc::default(),
            queue: Arc::default(),
            storage: Arc::new(MemoryStorage::new(voters())),
            tasks: Tasks::new(
                Arc::new(Intake::new(&Options::new(NodeId(1)))),
                Arc::new(ThreadRuntime::new()),
            ),
        },
    )
}

fn machine(applier: &Applier) -> &Times {
    let machine: &dyn Any = &*applier.machine;
    machine.downcast_ref().expect("the machine of these tests")
}

/// Returns the work for entries without callers.
fn work(entries: Entries) -> Work {
    Work::Apply(Applies { entries, configuration: voters() }, [].into())
}

/// Gives the entry at `index` a local caller.
fn with_caller(work: Work, index: u64) -> Work {
    let Work::Apply(applies, _) = work else { panic!("{work:?}") };
    Work::Apply(applies, [(LogIndex(index), Form::Value)].into())
}

fn answers(applier: &Applier) -> Vec<Answer> {
    let mut answers = Vec::new();
    applier
        .shared
        .queue
        .take_answers(&mut std::task::Context::from_waker(std::task::Waker::noop()), &mut answers);
    answers
}

/// Returns the only answer, which must belong to an entry.
fn response(applier: &Applier) -> Result<Output, ProposeError> {
    let Ok([Answer::Entry(_, result)]) = <[Answer; 1]>::try_from(answers(applier)) else {
        panic!("not the answer to one entry")
    };
    result
}

fn byte(output: Output) -> u8 {
    let Output::Value(value) = output else { panic!("{output:?}") };
    value.take().expect("a byte")
}

fn session_id(output: Output) -> SessionId {
    let Output::Session(id) = output else { panic!("{output:?}") };
    id
}

/// Creates entries from index `first` on. Each command is a value, with its log time in seconds.
fn apply(first: u64, commands: &[(u8, u64)]) -> Work {
    let entries = commands.iter().zip(first..).map(|((value, stamp), index)| {
        let payload =
            Draft::command(Deduplicated::Not, value).expect("a byte").stamp(seconds(*stamp));
        Entry::command(id(index), payload)
    });
    let entries: Entries = entries.collect();
    work(entries)
}

fn restore(last: u64) -> Work {
    Work::Restore(SnapshotMeta::new(id(last), voters()))
}

fn carry_out(applier: &mut Applier, work: impl IntoIterator<Item = Work>) {
    applier.carry_out(work).expect("it can be done");
}

fn store(applier: &Applier, last: u64, value: u8, time: Duration) {
    store_with(&Sessions::default(), applier, last, value, time);
}

fn store_with(sessions: &Sessions, applier: &Applier, last: u64, value: u8, time: Duration) {
    let meta = SnapshotMeta::new(id(last), voters());
    let view = move |image: &mut dyn Write| image.write_all(&[value]);
    let header = ImageHeader {
        version: 0,
        library: 0,
        date_offset: 0,
        skipped: 0,
        time,
        checksum: None,
        provenance: Default::default(),
    };
    let sessions = Some(sessions.freeze());
    let frozen = Frozen { meta, header, sessions, view: Box::new(view), needs: 1 };
    write_snapshot(&*applier.shared.storage, None, frozen).expect("stored");
}

/// Ten commands, each with its log time.
const TEN: [(u8, u64); 10] =
    [(1, 5), (2, 3), (3, 0), (4, 7), (5, 7), (6, 8), (7, 8), (8, 8), (9, 9), (10, 9)];

fn checksum_after(commands: &[(u8, u64)]) -> Option<u32> {
    let mut applier = applier();
    carry_out(&mut applier, [apply(1, commands)]);
    applier.checksum.value()
}

fn reports(applier: &Applier) -> Vec<Report> {
    let mut reports = Vec::new();
    let waker = std::task::Waker::noop();
    let _ =
        applier.shared.queue.poll_reports(&mut std::task::Context::from_waker(waker), &mut reports);
    reports
}

#[test]
fn log_time_is_the_greatest_stamp_so_far() {
    let mut applier = applier();
    // The log times in the entries are not always in order. For example, a leader writes zero as
    // long as it does not know the log time.
    carry_out(&mut applier, [apply(1, &[(1, 5), (2, 3), (3, 0), (4, 7)])]);
    assert_eq!(machine(&applier).times, [5, 5, 5, 7].map(seconds));
    let reports = reports(&applier);
    let [.., Report::Applied { last, summary: Summary { time, due: None, .. }, .. }] = reports[..]
    else {
        panic!("{reports:?}")
    };
    assert_eq!((last, time), (id(4), seconds(7)));
}

#[test]
fn log_time_continues_after_a_restored_snapshot() {
    let mut applier = applier();
    store(&applier, 9, 90, seconds(100));
    carry_out(&mut applier, [restore(9), apply(10, &[(1, 40), (2, 101)])]);
    assert_eq!(machine(&applier).times, [100, 101].map(seconds));
}

#[test]
fn newer_of_two_received_snapshots_is_restored_once() {
    let mut applier = applier();
    store(&applier, 5, 50, seconds(5));
    // The second snapshot is stored before the machine restores the first one, so the first restore
    // already finds the second snapshot.
    store(&applier, 8, 80, seconds(8));

    carry_out(
        &mut applier,
        [restore(5), with_caller(apply(6, &[(6, 6)]), 6), SNAPSHOT, restore(8)],
    );
    let answer = response(&applier);
    assert_eq!(answer.err(), Some(ProposeError::Maybe(Uncertain::SnapshotPassed)));
    assert_eq!((machine(&applier).value, machine(&applier).restores), (80, 1));
    assert!(machine(&applier).times.is_empty(), "nothing that the snapshot contains is applied");

    carry_out(&mut applier, [apply(9, &[(9, 0)])]);
    assert_eq!((machine(&applier).value, machine(&applier).times.clone()), (9, vec![seconds(8)]));
    let ends = reports(&applier).into_iter().map(|completion| match completion {
        Report::Applied { last, .. } => last.index.0,
        Report::Restored { last, .. } => last.index.0,
        Report::SnapshotSkipped => 0,
        other @ (Report::SnapshotTaken { .. }
        | Report::SnapshotDoesNotFit { .. }
        | Report::SnapshotRefused(_)
        | Report::Checked(_)
        | Report::Hashed(_)
        | Report::DatabaseFull(_)
        | Report::Scrubbed(_)
        | Report::WaitsForLog(_)
        | Report::MigrationsTried(_)
        | Report::Stop(_)) => panic!("{other:?}"),
    });
    assert_eq!(ends.collect::<Vec<u64>>(), [5, 6, 0, 8, 9]);
}

#[test]
fn database_restores_a_later_snapshot_only_after_the_log() {
    let mut applier = Box::new(applier());
    applier.continue_from(Opened::default(), 0);
    store(&applier, 8, 80, seconds(8));
    let queue = Arc::clone(&applier.shared.queue);
    queue.push(restore(5));
    queue.push(apply(6, &[(6, 6)]));
    applier.run(None);
    assert!(queue.take_idle().is_none());

    queue.resume(LogIndex(8));
    let (applier, _) = queue.take_idle().unwrap();
    assert_matches!(reports(&applier)[..], [Report::WaitsForLog(LogIndex(8))]);
    assert_eq!((machine(&applier).value, machine(&applier).restores), (0, 0));
    applier.run(None);
    queue.push(Work::EndWaits);
    let (applier, _) = queue.take_idle().unwrap();
    assert_eq!((machine(&applier).value, machine(&applier).restores), (80, 1));
}

#[test]
fn no_snapshot_is_taken_ahead_of_the_core() {
    let mut applier = applier();
    store(&applier, 8, 80, seconds(8));
    carry_out(&mut applier, [restore(5)]);
    // The state now ends at entry 8, but the core has handed out only the entries up to 5.
    carry_out(&mut applier, [SNAPSHOT]);
    let reports = reports(&applier);
    assert_matches!(reports.last(), Some(Report::SnapshotSkipped), "{reports:?}");
}

#[test]
fn gap_between_entries_is_an_error() {
    let mut applier = applier();
    let result = applier.carry_out([apply(2, &[(1, 1)])]);
    assert_matches!(result, Err(StopReason::Internal { .. }));
    assert!(machine(&applier).times.is_empty());
}

/// The driver uses this to name the entry at which a machine hangs. The batch does not end here.
#[test]
fn driver_sees_each_applied_entry_of_an_unfinished_batch() {
    let mut applier = applier();
    let command = |index| Entry::command(id(index), Draft::tick().stamp(seconds(1)));
    let empty = Entry { id: id(2), payload: Payload::Empty };
    let entries: Entries = [command(1), empty, command(4)].into_iter().collect();
    assert!(applier.carry_out([work(entries)]).is_err(), "entry 3 is missing");
    assert_eq!((applier.shared.queue.applied(), reports(&applier).len()), (LogIndex(2), 0));
}

#[test]
fn checksum_does_not_depend_on_the_batches() {
    for batch in 1..TEN.len() {
        let mut applier = applier();
        for (commands, first) in TEN.chunks(batch).zip((1..).step_by(batch)) {
            carry_out(&mut applier, [apply(first, commands)]);
        }
        assert_eq!(applier.checksum.value(), checksum_after(&TEN), "in batches of {batch}");
    }
}

#[test]
fn checksum_covers_commands_and_stamps() {
    for change in
        [|(value, _): &mut (u8, u64)| *value = 99, |(_, stamp): &mut (u8, u64)| *stamp = 99]
    {
        let mut ten = TEN;
        change(&mut ten[4]);
        assert_ne!(checksum_after(&ten), checksum_after(&TEN));
    }
}

#[test]
fn entries_without_a_command_change_no_checksum() {
    let empty = |index| Entry { id: id(index), payload: Payload::Empty };
    let configuration = Entry { id: id(2), payload: Payload::Configuration(voters()) };
    let entries: Entries = [empty(1), configuration, empty(3)].into_iter().collect();
    let mut applier = applier();
    carry_out(&mut applier, [work(entries)]);
    assert_eq!(applier.checksum.value(), Some(0));
}

#[test]
fn checksum_continues_after_a_restored_snapshot() {
    for taken in 1..10 {
        let mut one = applier();
        carry_out(&mut one, [apply(1, &TEN[..taken]), SNAPSHOT]);
        block_on(one.shared.tasks.ended());
        let last = taken as u64;
        let mut other = applier();
        other.shared.storage = Arc::clone(&one.shared.storage);
        carry_out(&mut other, [restore(last), apply(last + 1, &TEN[taken..])]);
        assert_eq!(other.checksum.value(), checksum_after(&TEN), "restored at {taken}");
    }
}

#[test]
fn disabled_check_stores_no_checksum() {
    let mut one = applier();
    one.checksum = RunningChecksum::new(false);
    carry_out(&mut one, [apply(1, &TEN[..4]), SNAPSHOT]);
    block_on(one.shared.tasks.ended());
    let mut other = applier();
    other.shared.storage = Arc::clone(&one.shared.storage);
    carry_out(&mut other, [restore(4), apply(5, &TEN[4..])]);
    assert_eq!(other.checksum.value(), None, "what it would compare is not known");
}

fn query(wait_until: Option<Duration>, deadline: Duration) -> Query {
    let value = Value::new(());
    let arrived_at = Duration::ZERO;
    Query { id: QueryId(1), value, form: Form::Value, seen: None, arrived_at, wait_until, deadline }
}

fn answers_to_queries(applier: &Applier) -> Vec<u8> {
    let output = |answer| if let Answer::Query(_, output) = answer { output.ok() } else { None };
    answers(applier).into_iter().filter_map(output).map(byte).collect()
}

#[test]
fn query_waits_for_the_machine_until_its_wait_is_over() {
    let mut applier = applier();
    let waits = Work::Query(query(Some(Duration::MAX), Duration::MAX));
    carry_out(&mut applier, [waits, apply(1, &[(7, 1)]), Work::EndWaits]);
    assert!(answers(&applier).is_empty(), "it waits");
    applier.waiting[0].wait_until = Some(Duration::ZERO);
    carry_out(&mut applier, [Work::EndWaits]);
    assert_eq!(answers_to_queries(&applier), [7]);
    assert!(applier.waiting.is_empty());
}

/// A query may reach the machine so late that its time to wait is already over. If the query could
/// still wait, the caller would get an error at the deadline instead of an answer.
#[test]
fn query_after_its_wait_is_answered_at_once() {
    let mut applier = applier();
    carry_out(&mut applier, [Work::Query(query(Some(Duration::ZERO), Duration::MAX))]);
    assert_eq!(answers_to_queries(&applier), [0]);
}

/// A waiting query is stored in the applier. If the applier did not remove it after the timeout, the query
/// would stay in memory for as long as the node runs.
#[test]
fn applier_forgets_a_query_that_has_timed_out() {
    let mut applier = applier();
    applier.waiting.push(query(Some(Duration::ZERO), Duration::ZERO));
    carry_out(&mut applier, [Work::EndWaits]);
    assert!(applier.waiting.is_empty() && answers(&applier).is_empty());
}

#[test]
fn applier_forgets_a_waiting_query_whose_caller_is_gone() {
    let mut applier = applier();
    let waits = query(Some(Duration::MAX), Duration::MAX);
    let id = waits.id;
    carry_out(&mut applier, [Work::Query(waits), Work::KeepQueries(vec![id])]);
    assert_eq!(applier.waiting.len(), 1);
    carry_out(&mut applier, [Work::KeepQueries(Vec::new())]);
    assert!(applier.waiting.is_empty() && answers(&applier).is_empty());
}

const LIMITS: TableLimits =
    TableLimits { age_max_nanos: 60_000_000_000, count_max: 10, bytes_max: 10_000 };

/// Applies an entry at the log time `at`, in seconds. Returns the answer that its caller gets.
fn outcome<T>(
    applier: &mut Applier,
    index: u64,
    at: u64,
    draft: Draft,
    plain: fn(Output) -> T,
) -> Result<T, ProposeError> {
    let entries = [Entry::command(id(index), draft.stamp(seconds(at)))].into_iter().collect();
    carry_out(applier, [with_caller(work(entries), index)]);
    response(applier).map(plain)
}

fn in_session(session: SessionId, sequence: u64, value: u8) -> Draft {
    let request = SessionRequest { session, sequence, answered_below: 0 };
    Draft::command(Deduplicated::InSession(request), &value).expect("a byte")
}

#[test]
fn command_of_a_session_is_applied_once() {
    let mut applier = applier();
    let id = outcome(&mut applier, 1, 0, Draft::open(LIMITS), session_id).unwrap();
    for index in 2..5 {
        let draft = in_session(id, 0, 7);
        assert_eq!(outcome(&mut applier, index, index, draft, byte), Ok(7));
    }
    assert_eq!(machine(&applier).times, [seconds(2)]);
    let closed = outcome(&mut applier, 5, 5, Draft::close(id), session_id);
    assert_eq!(closed, Ok(id));
    let late = outcome(&mut applier, 6, 6, in_session(id, 0, 7), byte);
    assert_eq!((late, machine(&applier).times.len()), (Err(ProposeError::SessionExpired), 1));
}

#[test]
fn commands_of_many_sessions_are_applied_once() {
    let mut applier = applier();
    let limits = TableLimits { count_max: 5000, bytes_max: 1 << 20, ..LIMITS };
    let opens = (0..5000).map(|_| Draft::open(limits));
    // The sessions after the 5,000th do not exist.
    let commands = || (1..=5100).map(|id| in_session(SessionId(id), 0, 7));
    let drafts = opens.chain(commands()).chain(commands()).zip(1..);
    let entries = drafts.map(|(draft, at)| Entry::command(id(at), draft.stamp(seconds(1))));
    carry_out(&mut applier, [work(entries.collect())]);
    assert!(applier.sessions.is_large());
    assert_eq!(machine(&applier).times.len(), 5000);
}

#[test]
fn command_with_a_name_is_applied_once() {
    let mut applier = applier();
    let named =
        |value: u8| Draft::command(Deduplicated::ByName(b"me", LIMITS), &value).expect("a byte");
    assert_eq!(outcome(&mut applier, 1, 0, named(7), byte), Ok(7));
    assert_eq!(outcome(&mut applier, 2, 1, named(7), byte), Ok(7));
    let other = outcome(&mut applier, 3, 1, named(8), byte);
    assert_eq!((other, machine(&applier).times.len()), (Err(ProposeError::NameTaken), 1));
}

/// A known fault of other implementations: the session table is not in the snapshot.
#[test]
fn sessions_are_restored_with_a_snapshot() {
    let mut first = applier();
    let session = outcome(&mut first, 1, 0, Draft::open(LIMITS), session_id).unwrap();
    assert_eq!(outcome(&mut first, 2, 1, in_session(session, 0, 7), byte), Ok(7));
    let mut second = applier();
    store_with(&first.sessions, &second, 2, 7, seconds(1));
    carry_out(&mut second, [restore(2)]);
    assert_eq!(outcome(&mut second, 3, 9, in_session(session, 0, 7), byte), Ok(7));
    assert!(machine(&second).times.is_empty());
    // The session was last used at 9 seconds. It expires after 60 idle seconds on this replica too.
    let late = outcome(&mut second, 4, 69, in_session(session, 1, 7), byte);
    assert_eq!(late, Err(ProposeError::SessionExpired));
}

/// The lost nodes may have used the next indexes, for example as fencing tokens.
#[test]
fn machine_never_sees_the_indexes_that_a_recovery_skips() {
    const SKIPPED: u64 = 1 << 32;
    let mut applier = applier();
    let begin = Entry::command(id(2), Draft::recovered(SKIPPED).stamp(seconds(0)));
    let begin = work([begin].into_iter().collect());
    carry_out(&mut applier, [apply(1, &[(1, 1)]), begin, apply(3, &[(1, 1)])]);
    carry_out(&mut applier, [SNAPSHOT]);
    block_on(applier.shared.tasks.ended());
    let indexes = |applier: &Applier| -> Vec<u64> {
        machine(applier).advanced.iter().map(|(index, _)| *index).collect()
    };
    assert_eq!(indexes(&applier), [1, 2, SKIPPED + 3]);
    let mut restarted = self::applier();
    restarted.shared.storage = Arc::clone(&applier.shared.storage);
    carry_out(&mut restarted, [restore(3), apply(4, &[(1, 1)])]);
    assert_eq!(indexes(&restarted), [SKIPPED + 4]);

    // A subscriber of the lost cluster may have seen more entries than the recovered log has.
    let seen = Some(crate::subscription::Position { index: LogIndex(100), digest: None });
    carry_out(&mut restarted, [Work::Query(Query { seen, ..query(None, Duration::MAX) })]);
    let Some(Answer::Query(_, Ok(Output::Value(result)))) = answers(&restarted).pop() else {
        panic!("the poll has no answer")
    };
    assert_eq!(result.take::<PollResult>().unwrap().position.index, LogIndex(SKIPPED + 4));
}

#[test]
fn tick_entry_advances_the_machine_without_a_command() {
    let mut applier = applier();
    carry_out(&mut applier, [apply(1, &[(1, 5)])]);
    let entries: Entries =
        [Entry::command(id(2), Draft::tick().stamp(seconds(9)))].into_iter().collect();
    carry_out(&mut applier, [work(entries)]);
    assert_eq!((applier.time, machine(&applier).times.clone()), (seconds(9), vec![seconds(5)]));
    assert_eq!(machine(&applier).advanced, [(1, seconds(5)), (2, seconds(9))]);
}

#[test]
fn late_applier_leaves_remaining_entries_for_another_thread() {
    let mut applier = Box::new(applier());
    let queue = Arc::clone(&applier.shared.queue);
    queue.push(apply(1, &TEN));
    queue.push(apply(11, &TEN));
    while let before @ ..20 = machine(&applier).times.len() {
        applier = applier.run(Some(Duration::ZERO)).expect("late");
        assert!((1..=CLOCK_EACH_ITEMS).contains(&(machine(&applier).times.len() - before)));
    }
    assert_eq!(machine(&applier).times.len(), 20);
    assert!(applier.run(None).is_none() && queue.close().is_some());
}

#[test]
fn late_applier_leaves_remaining_queries_for_another_thread() {
    let applier = Box::new(applier());
    applier.shared.queue.push_queries((0..20).map(|_| query(None, seconds(60))).collect());
    let applier = applier.run(Some(Duration::ZERO)).expect("late");
    assert_eq!(answers(&applier).len(), 1, "the first query is timed alone");
    let queue = Arc::clone(&applier.shared.queue);
    assert!(applier.run(None).is_none());
    assert_eq!(answers(&queue.close().expect("idle")).len(), 19);
}
