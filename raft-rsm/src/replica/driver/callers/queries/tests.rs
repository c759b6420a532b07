use super::*;
use crate::replica::driver::fixtures::{Receipt, caller};
use crate::replica::machine::Value;
use crate::replica::responder::Form;

type Answer = Receipt<Value, QueryError>;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Adds the caller of a query. `number` is the query and its size in bytes. Times are in seconds.
fn add(
    queries: &mut Queries,
    number: u64,
    wait_until: Option<u64>,
    deadline: u64,
) -> (Query, Answer) {
    let (respond, answer) = caller();
    let query = Query {
        id: queries.next_id(),
        value: Value::new(number),
        form: Form::Value,
        seen: None,
        arrived_at: Duration::ZERO,
        wait_until: wait_until.map(seconds),
        deadline: seconds(deadline),
    };
    queries.add(&query, usize::try_from(number).expect("short"), respond);
    (query, answer)
}

/// Adds a query for each number. The number is also the deadline in seconds.
fn some(
    queries: &mut Queries,
    numbers: impl IntoIterator<Item = u64>,
) -> (Vec<Query>, Vec<Answer>) {
    numbers.into_iter().map(|number| add(queries, number, None, number)).unzip()
}

/// Answers each query with its own number, as the applier would. Returns the numbers.
fn answer_all(queries: &mut Queries, group: Vec<Query>) -> Vec<u64> {
    let answer = |query: Query| {
        let number: u64 = query.value.take().expect("a number");
        queries.answer(query.id, Ok(Output::Value(Value::new(number))));
        number
    };
    group.into_iter().map(answer).collect()
}

/// Returns the result that the caller of a query got, or `None` if the caller still waits.
fn answer(answer: &mut Answer) -> Option<Result<u64, QueryError>> {
    Some(answer.result()?.map(|value| value.take().expect("a number")))
}

fn load(count: usize, bytes: usize) -> Load {
    Load { count, bytes }
}

fn confirm(queries: &mut Queries, read: u64, index: u64) {
    queries.take_read(Read { id: ReadId(read), index: Ok(LogIndex(index)) });
}

fn hand_over(queries: &mut Queries, index: u64) -> Vec<u64> {
    let ready = queries.ready(LogIndex(index));
    answer_all(queries, ready)
}

#[test]
fn confirmed_queries_wait_until_the_state_has_their_index() {
    let mut queries = Queries::default();
    let (group, _answers) = some(&mut queries, 1..=3);
    queries.wait_for_read(ReadId(7), group);
    assert!(hand_over(&mut queries, 100).is_empty(), "the core has not named an index");
    confirm(&mut queries, 7, 5);
    assert!(hand_over(&mut queries, 4).is_empty());
    assert_eq!(hand_over(&mut queries, 5), [1, 2, 3]);
    assert!(hand_over(&mut queries, 5).is_empty(), "once");
    assert_eq!(queries.load(), load(0, 0));
}

#[test]
fn query_at_an_applied_index_is_ready_at_once() {
    let mut queries = Queries::default();
    let (group, _answers) = some(&mut queries, [1]);
    queries.wait_for_index(LogIndex::ZERO, group);
    assert_eq!(hand_over(&mut queries, 0), [1]);
}

#[test]
fn queries_with_reached_indexes_form_one_group() {
    let mut queries = Queries::default();
    let mut answers = Vec::new();
    for (number, index) in [(1, 9), (2, 3), (3, 6), (4, 3)] {
        let (group, answer) = some(&mut queries, [number]);
        queries.wait_for_index(LogIndex(index), group);
        answers.extend(answer);
    }
    assert_eq!(hand_over(&mut queries, 6), [2, 4, 3]);
    assert_eq!(hand_over(&mut queries, 9), [1]);
    let answers: Vec<_> = answers.iter_mut().filter_map(answer).collect();
    assert_eq!(answers, [Ok(1), Ok(2), Ok(3), Ok(4)]);
}

#[test]
fn refused_read_fails_only_its_own_queries() {
    let mut queries = Queries::default();
    let (one, mut refused) = some(&mut queries, [1, 2]);
    let (other, mut waiting) = some(&mut queries, [3]);
    queries.wait_for_read(ReadId(1), one);
    queries.wait_for_read(ReadId(2), other);
    let refusal = Read { id: ReadId(1), index: Err(ReadRefused::LostLeader) };
    let leaderless = queries.take_read(refusal);
    queries.fail(leaderless, &QueryError::Superseded);
    for one in &mut refused {
        assert_eq!(answer(one), Some(Err(QueryError::Superseded)));
    }
    assert_eq!(answer(&mut waiting[0]), None);
    assert_eq!(queries.load(), load(1, 3));
    // The core may answer a read whose queries are gone, for example because they have timed out.
    queries.take_read(refusal);
    confirm(&mut queries, 9, 1);
    assert!(hand_over(&mut queries, 9).is_empty());
}

#[test]
fn load_counts_the_queries_of_all_stages() {
    let mut queries = Queries::default();
    let (read, _r) = some(&mut queries, [10, 20]);
    let (index, _i) = some(&mut queries, [30]);
    let (machine, _m) = some(&mut queries, [40]);
    queries.wait_for_read(ReadId(1), read);
    queries.wait_for_index(LogIndex(4), index);
    assert_eq!(queries.load(), load(4, 100));
    confirm(&mut queries, 1, 4);
    assert_eq!(queries.load(), load(4, 100), "they only move");
    assert_eq!(answer_all(&mut queries, machine), [40]);
    assert_eq!(queries.load(), load(3, 60));
}

#[test]
fn queries_time_out_in_every_stage() {
    let mut queries = Queries::default();
    let (read, mut at_core) = some(&mut queries, [2, 5]);
    let (index, mut at_index) = some(&mut queries, [3, 6]);
    let (machine, mut at_machine) = some(&mut queries, [1, 7]);
    queries.wait_for_read(ReadId(1), read);
    queries.wait_for_index(LogIndex(4), index);
    assert_eq!(queries.sweep(Duration::ZERO), Some(Duration::from_secs(1)));
    assert_eq!(queries.sweep(Duration::from_secs(3)), Some(Duration::from_secs(5)));
    for place in [&mut at_core, &mut at_index, &mut at_machine] {
        assert_eq!(answer(&mut place[0]), Some(Err(QueryError::TimedOut)));
        assert_eq!(answer(&mut place[1]), None);
    }
    assert_eq!(queries.load(), load(3, 18));
    answer_all(&mut queries, machine);
    assert_eq!(answer(&mut at_machine[1]), Some(Ok(7)));
    confirm(&mut queries, 1, 4);
    assert_eq!(hand_over(&mut queries, 4), [6, 5]);
    assert_eq!(queries.sweep(Duration::from_secs(99)), None);
}

/// The machine may hang while it answers a query. The caller must get an error at the deadline all
/// the same.
#[test]
fn query_times_out_while_the_machine_answers_it() {
    let mut queries = Queries::default();
    let (mut asked, mut answers) = some(&mut queries, [1, 2, 9]);
    assert_eq!(queries.load(), load(3, 12));
    assert_eq!(queries.sweep(Duration::from_secs(2)), Some(Duration::from_secs(9)));
    assert_eq!(answer(&mut answers[0]), Some(Err(QueryError::TimedOut)));
    assert_eq!(answer(&mut answers[1]), Some(Err(QueryError::TimedOut)));
    asked.truncate(1);
    answer_all(&mut queries, asked);
    assert_eq!(queries.load(), load(1, 9), "the late answer has no caller");
    queries.stop();
    assert_eq!(answer(&mut answers[2]), Some(Err(QueryError::Stopped)));
    assert_eq!(queries.load(), load(0, 0));
}

#[test]
fn timed_out_group_is_removed() {
    let mut queries = Queries::default();
    let (index, _answers) = some(&mut queries, [3]);
    queries.wait_for_index(LogIndex(4), index);
    assert_eq!(queries.sweep(Duration::from_secs(3)), None);
    assert!(queries.groups.is_empty());
    assert_eq!(queries.load(), load(0, 0));
}

#[test]
fn stop_answers_the_queries_of_all_stages() {
    let mut queries = Queries::default();
    let (read, at_core) = some(&mut queries, [2]);
    let (index, at_index) = some(&mut queries, [3]);
    let (_, at_machine) = some(&mut queries, [4]);
    let (_, waiting) = add(&mut queries, 5, Some(10), 100);
    queries.wait_for_read(ReadId(1), read);
    queries.wait_for_index(LogIndex(4), index);
    queries.stop();
    for mut one in at_core.into_iter().chain(at_index).chain(at_machine).chain([waiting]) {
        assert_eq!(answer(&mut one), Some(Err(QueryError::Stopped)));
    }
    assert_eq!(queries.load(), load(0, 0));
}

#[test]
fn waiting_query_is_answered_when_ready_or_after_its_wait() {
    let mut queries = Queries::default();
    let (first, mut first_answer) = add(&mut queries, 3, Some(10), 100);
    let (second, mut second_answer) = add(&mut queries, 4, Some(20), 100);
    let (overtaking, _answers) = some(&mut queries, [50]);
    answer_all(&mut queries, overtaking);
    assert_eq!((answer(&mut first_answer), queries.load()), (None, load(2, 7)));
    // The next event is the end of the first query's wait at 10 seconds, not the deadline at 100
    // seconds. The query is then answered even if the machine is not ready.
    assert_eq!(queries.sweep(seconds(5)), Some(seconds(10)));
    assert!(!queries.end_waits(seconds(9)));

    assert!(queries.end_waits(seconds(10)));
    assert_eq!(queries.sweep(seconds(10)), Some(seconds(20)));
    answer_all(&mut queries, vec![first]);
    assert_eq!(answer(&mut first_answer), Some(Ok(3)));

    assert_eq!(queries.load(), load(1, 4), "it counts until it is answered");
    answer_all(&mut queries, vec![second]);
    assert_eq!((answer(&mut second_answer), queries.load()), (Some(Ok(4)), load(0, 0)));
}

/// The driver must not queue the same work in each pass while the machine hangs.
#[test]
fn applier_is_told_once_about_late_queries() {
    let mut queries = Queries::default();
    let (_, mut first_answer) = add(&mut queries, 3, Some(10), 100);
    let (_, mut second_answer) = add(&mut queries, 4, Some(20), 100);
    assert!(queries.end_waits(seconds(20)));
    assert!(!queries.end_waits(seconds(21)));
    assert_eq!(queries.sweep(seconds(21)), Some(seconds(100)));
    // The machine has not answered, so both callers get an error at the deadline.
    assert_eq!(queries.sweep(seconds(100)), None);
    for late in [&mut first_answer, &mut second_answer] {
        assert_eq!(answer(late), Some(Err(QueryError::TimedOut)));
    }
    assert_eq!(queries.load(), load(0, 0));
    assert!(!queries.end_waits(seconds(200)));
}
