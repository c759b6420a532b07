use futures::FutureExt;
use futures::channel::oneshot;

use super::*;

type Answer = oneshot::Receiver<Result<Value, QueryError>>;

fn asked(query: u64, deadline: u64) -> (PendingQuery, Answer) {
    let (sender, receiver) = oneshot::channel();
    let deadline = Duration::from_secs(deadline);
    let len_bytes = usize::try_from(query).expect("short");
    let (respond, wait_until) = (Responder::Local(sender), Duration::ZERO);
    let query = Value::new(query);
    let asked = PendingQuery {
        arrived_at: Duration::ZERO,
        query,
        respond,
        len_bytes,
        deadline,
        wait_until,
    };
    (asked, receiver)
}

/// Creates a query for each number. The number is also the deadline in seconds and the size in
/// bytes.
fn some(numbers: impl IntoIterator<Item = u64>) -> (Vec<PendingQuery>, Vec<Answer>) {
    numbers.into_iter().map(|number| asked(number, number)).unzip()
}

/// Answers the queries of a group, and returns them in the order of the answers.
fn take_group(queries: &mut Queries, group: u64) -> Vec<u64> {
    let mut taken = Vec::new();
    while let Some(NextQuery { query, .. }) = queries.begin(group) {
        let query: u64 = query.take().expect("a number");
        taken.push(query);
        queries.finish().expect("the caller waits").answer(Ok(Value::new(query)));
    }
    taken
}

/// Returns the result that the caller of a query got, or `None` if the caller still waits.
fn answer(answer: &mut Answer) -> Option<Result<u64, QueryError>> {
    let answer = answer.now_or_never()?.expect("it is answered before it is dropped");
    Some(answer.map(|value| value.take().expect("a number")))
}

fn load(count: usize, bytes: usize) -> Load {
    Load { count, bytes }
}

/// Hands queries to the machine, as the driver does when it has given the applier all entries up to
/// `index`. Returns the id of the group.
fn hand_over(queries: &mut Queries, index: LogIndex) -> Option<u64> {
    let ready = queries.ready(index);
    (!ready.is_empty()).then(|| queries.hand_to_machine(ready, None))
}

#[test]
fn confirmed_queries_wait_until_the_state_has_their_index() {
    let mut queries = Queries::new();
    let (group, _answers) = some(1..=3);
    queries.wait_for_read(ReadId(7), group);
    assert_eq!(hand_over(&mut queries, LogIndex(100)), None, "the core has not named an index");
    queries.confirmed(ReadId(7), LogIndex(5));
    assert_eq!(hand_over(&mut queries, LogIndex(4)), None);
    let group = hand_over(&mut queries, LogIndex(5)).expect("all of it is handed out");
    assert_eq!(hand_over(&mut queries, LogIndex(5)), None, "once");
    assert_eq!(take_group(&mut queries, group), [1, 2, 3]);
    assert!(take_group(&mut queries, group).is_empty());
    assert_eq!(queries.load(), load(0, 0));
}

#[test]
fn query_at_an_applied_index_is_ready_at_once() {
    let mut queries = Queries::new();
    let (group, _answers) = some([1]);
    queries.wait_for_index(LogIndex::ZERO, group);
    assert!(hand_over(&mut queries, LogIndex::ZERO).is_some());
}

/// All queries whose index is reached are handed to the machine in one group, in the order of the
/// indexes.
#[test]
fn queries_with_reached_indexes_form_one_group() {
    let mut queries = Queries::new();
    let mut answers = Vec::new();
    for (number, index) in [(1, 9), (2, 3), (3, 6), (4, 3)] {
        let (group, answer) = some([number]);
        queries.wait_for_index(LogIndex(index), group);
        answers.extend(answer);
    }
    let first = hand_over(&mut queries, LogIndex(6)).expect("three of them");
    let (late, _answer) = some([5]);
    let direct = queries.hand_to_machine(late, None);
    let last = hand_over(&mut queries, LogIndex(9)).expect("the last one");
    assert!(first < direct && direct < last, "each group has its own number");
    assert_eq!(take_group(&mut queries, first), [2, 4, 3]);
    assert_eq!(take_group(&mut queries, last), [1]);
    assert_eq!(take_group(&mut queries, direct), [5]);
    let answers: Vec<_> = answers.iter_mut().filter_map(answer).collect();
    assert_eq!(answers, [Ok(1), Ok(2), Ok(3), Ok(4)]);
}

/// While a slow machine is busy, its queries wait in a group. The driver adds new queries to this
/// group under a lock that the applier needs too. If it moved all waiting queries each time, it
/// would hold the lock for a long time.
#[test]
fn query_joins_a_group_without_moving_the_others() {
    let mut queries = Queries::new();
    let (first, _answers) = some(0..100);
    let group = queries.hand_to_machine(first, None);
    let place = |queries: &Queries| -> (usize, *const PendingQuery) {
        let waiting = &queries.groups[&Stage::Machine(group)];
        (waiting.capacity(), &raw const waiting[0])
    };
    let mut moved = 0;
    for number in 100..1000 {
        let before = place(&queries);
        let (next, _answer) = some([number]);
        assert_eq!(queries.hand_to_machine(next, Some(group)), group);
        moved += usize::from(place(&queries) != before);
    }
    assert!(moved < 10, "only where there is no more room: {moved}");
    assert_eq!(queries.load(), load(1000, (0..1000).sum()));
    assert_eq!(take_group(&mut queries, group), (0..1000).collect::<Vec<_>>());
    assert_eq!(queries.load(), load(0, 0));
}

#[test]
fn refused_read_fails_only_its_own_queries() {
    let mut queries = Queries::new();
    let (one, mut refused) = some([1, 2]);
    let (other, mut waiting) = some([3]);
    queries.wait_for_read(ReadId(1), one);
    queries.wait_for_read(ReadId(2), other);
    queries.refused(ReadId(1), &QueryError::Superseded);
    for one in &mut refused {
        assert_eq!(answer(one), Some(Err(QueryError::Superseded)));
    }
    assert_eq!(answer(&mut waiting[0]), None);
    assert_eq!(queries.load(), load(1, 3));
    // The core may answer a read whose queries are gone, for example because they have timed out.
    queries.refused(ReadId(1), &QueryError::Superseded);
    queries.confirmed(ReadId(9), LogIndex(1));
    assert_eq!(hand_over(&mut queries, LogIndex(9)), None);
}

#[test]
fn load_counts_the_queries_of_all_stages() {
    let mut queries = Queries::new();
    let (read, _r) = some([10, 20]);
    let (index, _i) = some([30]);
    let (machine, _m) = some([40]);
    queries.wait_for_read(ReadId(1), read);
    queries.wait_for_index(LogIndex(4), index);
    let group = queries.hand_to_machine(machine, None);
    assert_eq!(queries.load(), load(4, 100));
    queries.confirmed(ReadId(1), LogIndex(4));
    assert_eq!(queries.load(), load(4, 100), "they only move");
    assert_eq!(take_group(&mut queries, group), [40]);
    assert_eq!(queries.load(), load(3, 60));
}

#[test]
fn queries_time_out_in_every_stage() {
    let mut queries = Queries::new();
    let (read, mut at_core) = some([2, 5]);
    let (index, mut at_index) = some([3, 6]);
    let (machine, mut at_machine) = some([1, 7]);
    queries.wait_for_read(ReadId(1), read);
    queries.wait_for_index(LogIndex(4), index);
    let group = queries.hand_to_machine(machine, None);
    assert_eq!(queries.sweep(Duration::ZERO), Some(Duration::from_secs(1)));
    assert_eq!(queries.sweep(Duration::from_secs(3)), Some(Duration::from_secs(5)));
    for place in [&mut at_core, &mut at_index, &mut at_machine] {
        assert_eq!(answer(&mut place[0]), Some(Err(QueryError::TimedOut)));
        assert_eq!(answer(&mut place[1]), None);
    }
    assert_eq!(queries.load(), load(3, 18));
    assert_eq!(take_group(&mut queries, group), [7]);
    queries.confirmed(ReadId(1), LogIndex(4));
    let group = hand_over(&mut queries, LogIndex(4)).expect("both");
    assert_eq!(take_group(&mut queries, group), [6, 5]);
    assert_eq!(queries.sweep(Duration::from_secs(99)), None);
}

/// The machine may hang while it answers a query. The caller must get an error at the deadline all
/// the same.
#[test]
fn query_times_out_while_the_machine_answers_it() {
    let mut queries = Queries::new();
    let (asked, mut answers) = some([1, 2, 9]);
    let group = queries.hand_to_machine(asked, None);
    assert_eq!(queries.begin(group).and_then(|begun| begun.query.take()), Some(1_u64));
    assert_eq!(queries.load(), load(3, 12));
    assert_eq!(queries.sweep(Duration::from_secs(2)), Some(Duration::from_secs(9)));
    assert_eq!(answer(&mut answers[0]), Some(Err(QueryError::TimedOut)));
    assert_eq!(answer(&mut answers[1]), Some(Err(QueryError::TimedOut)));
    assert!(queries.finish().is_none(), "its caller has timed out");
    assert_eq!(queries.begin(group).and_then(|begun| begun.query.take()), Some(9_u64));
    queries.stop();
    assert_eq!(answer(&mut answers[2]), Some(Err(QueryError::Stopped)));
    assert!(queries.begin(group).is_none());
    assert_eq!(queries.load(), load(0, 0));
}

/// When all queries of a group have timed out, the group is removed. Otherwise the state machine
/// would later get an empty group.
#[test]
fn timed_out_group_is_removed() {
    let mut queries = Queries::new();
    let (index, _answers) = some([3]);
    queries.wait_for_index(LogIndex(4), index);
    assert_eq!(queries.sweep(Duration::from_secs(3)), None);
    assert_eq!(hand_over(&mut queries, LogIndex(4)), None);
    assert_eq!(queries.load(), load(0, 0));
}

#[test]
fn stop_answers_the_queries_of_all_stages() {
    let mut queries = Queries::new();
    let (read, at_core) = some([2]);
    let (index, at_index) = some([3]);
    let (machine, at_machine) = some([4]);
    queries.wait_for_read(ReadId(1), read);
    queries.wait_for_index(LogIndex(4), index);
    let group = queries.hand_to_machine(machine, None);
    queries.stop();
    for mut one in at_core.into_iter().chain(at_index).chain(at_machine) {
        assert_eq!(answer(&mut one), Some(Err(QueryError::Stopped)));
    }
    assert_eq!(queries.load(), load(0, 0));
    assert!(take_group(&mut queries, group).is_empty());
}

/// Creates a query that may wait for the machine until `wait_until`, in seconds.
fn waits(number: u64, wait_until: u64) -> (PendingQuery, Answer) {
    let (mut asked, answer) = asked(number, 100);
    asked.wait_until = Duration::from_secs(wait_until);
    (asked, answer)
}

/// Lets all queries of a group wait for the machine to become ready. Returns their ids.
fn say_nothing(queries: &mut Queries, group: u64) -> Vec<WaitingId> {
    let mut waiting = Vec::new();
    while let Some(NextQuery { may_wait, .. }) = queries.begin(group) {
        assert!(may_wait);
        waiting.push(queries.wait().expect("it may"));
    }
    waiting
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn waiting_query_is_answered_when_ready_or_after_its_wait() {
    let mut queries = Queries::new();
    let ((first, mut first_answer), (second, mut second_answer)) = (waits(3, 10), waits(4, 20));
    let group = queries.hand_to_machine(vec![first, second], None);
    let waiting = say_nothing(&mut queries, group);
    assert_eq!((answer(&mut first_answer), queries.load()), (None, load(2, 7)));
    // The next event is the end of the first query's wait at 10 seconds, not the deadline at 100
    // seconds. The query is then answered even if the machine is not ready.
    assert_eq!(queries.sweep(seconds(5)), Some(seconds(10)));
    assert!(!queries.end_waits(seconds(9)));

    assert!(queries.end_waits(seconds(10)));
    assert_eq!(queries.sweep(seconds(10)), Some(seconds(20)));
    assert_eq!((queries.take_late(), queries.load()), (vec![waiting[0]], load(2, 7)));
    assert!(queries.resume(waiting[0]));
    queries.finish().unwrap().answer(Ok(Value::new(3_u64)));
    assert_eq!(answer(&mut first_answer), Some(Ok(3)));

    assert!(queries.resume(waiting[1]));
    assert_eq!(queries.load(), load(1, 4), "it counts until it is answered");
    queries.finish().unwrap().answer(Ok(Value::new(4_u64)));
    assert_eq!((answer(&mut second_answer), queries.load()), (Some(Ok(4)), load(0, 0)));
    assert!(!queries.resume(waiting[1]), "once");
}

/// A query may reach the machine so late that its time to wait is already over. The machine must
/// then answer at once. If the query could still wait, the caller would get an error at the
/// deadline instead of an answer.
#[test]
fn query_wait_ends_in_every_stage() {
    let mut queries = Queries::new();
    let (mut answers, asked): (Vec<_>, Vec<_>) = (1..=4)
        .map(|number| waits(number, 10 * number))
        .map(|(asked, answer)| (answer, asked))
        .unzip();
    let mut asked = asked.into_iter().rev().map(|asked| vec![asked]);
    let mut next = || asked.next().expect("four");
    queries.wait_for_read(ReadId(1), next());
    assert_eq!(queries.sweep(Duration::ZERO), Some(seconds(40)));
    queries.wait_for_index(LogIndex(4), next());
    assert_eq!(queries.sweep(Duration::ZERO), Some(seconds(30)));
    let at_machine = queries.hand_to_machine(next(), None);
    assert_eq!(queries.sweep(Duration::ZERO), Some(seconds(20)));
    let answered = queries.hand_to_machine(next(), None);
    assert_eq!(queries.begin(answered).map(|begun| begun.may_wait), Some(true));
    assert_eq!(queries.sweep(Duration::ZERO), Some(seconds(10)));

    assert!(!queries.end_waits(seconds(50)), "none of them waits for something to be said yet");
    assert_eq!(queries.sweep(seconds(50)), Some(seconds(100)), "only the deadline is left");
    assert!(queries.wait().is_none(), "the machine is to answer at once");
    queries.finish().unwrap().answer(Ok(Value::new(1_u64)));
    queries.confirmed(ReadId(1), LogIndex(4));
    let confirmed = hand_over(&mut queries, LogIndex(4)).expect("both");
    for group in [at_machine, confirmed] {
        while let Some(NextQuery { query, may_wait }) = queries.begin(group) {
            assert!(!may_wait);
            queries.finish().unwrap().answer(Ok(query));
        }
    }
    for (answered, number) in answers.iter_mut().zip(1..) {
        assert_eq!(answer(answered), Some(Ok(number)));
    }
}

/// The driver must not queue the same work in each round while the machine hangs.
#[test]
fn applier_is_told_once_about_late_queries() {
    let mut queries = Queries::new();
    let ((first, mut first_answer), (second, mut second_answer)) = (waits(3, 10), waits(4, 20));
    let group = queries.hand_to_machine(vec![first, second], None);
    let waiting = say_nothing(&mut queries, group);
    assert!(queries.end_waits(seconds(10)));
    assert!(!queries.end_waits(seconds(20)), "it has not looked yet");
    assert_eq!(queries.sweep(seconds(20)), Some(seconds(100)));
    // The machine has not answered, so both callers get an error at the deadline.
    assert_eq!(queries.sweep(seconds(100)), None);
    for late in [&mut first_answer, &mut second_answer] {
        assert_eq!(answer(late), Some(Err(QueryError::TimedOut)));
    }
    assert_eq!((queries.take_late(), queries.load()), (waiting.clone(), load(0, 0)));
    assert!(
        waiting.into_iter().all(|number| !queries.resume(number)),
        "both callers have timed out"
    );
    assert!(!queries.end_waits(seconds(200)));
}

#[test]
fn stop_answers_queries_that_wait_for_the_machine() {
    let mut queries = Queries::new();
    let ((first, mut first_answer), (second, mut second_answer)) = (waits(3, 10), waits(4, 20));
    let group = queries.hand_to_machine(vec![first], None);
    let waiting = say_nothing(&mut queries, group);
    let group = queries.hand_to_machine(vec![second], None);
    // The machine is working on the second query when the node stops.
    assert!(queries.begin(group).is_some());
    queries.stop();
    for stopped in [&mut first_answer, &mut second_answer] {
        assert_eq!(answer(stopped), Some(Err(QueryError::Stopped)));
    }
    assert!(queries.wait().is_none() && !queries.resume(waiting[0]));
    assert_eq!(queries.load(), load(0, 0));
}
