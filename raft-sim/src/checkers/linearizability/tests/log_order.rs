//! Tests the first step of the linearizability checker. This step does not search for an order of
//! the operations, but takes the order in which the commands were applied. It must accept this
//! order if the order explains all answers, and refuse it otherwise.

use std::assert_matches;

use raft_rsm::raft_core::{EntryId, LogIndex, NodeId, Term};

use super::*;
use crate::checkers::linearizability::log_order::{find, is_linearization};
use crate::event::{Digest, Event};
use crate::random::Random;

/// A model of a service that stores a number. It has few different commands, so many commands in a
/// history are equal. The command `Set` has an empty answer, which does not reveal when it took
/// effect.
struct Number;

#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
enum Ask {
    /// Answered with the number.
    Read,
    /// Answered with the previous number.
    Add(u8),
    /// Answered with `None`.
    Set(u8),
}

type Tell = Option<u8>;

fn serve(state: &mut u8, ask: Ask) -> Tell {
    let before = *state;
    match ask {
        Ask::Read => Some(before),
        Ask::Add(number) => {
            *state = before.wrapping_add(number);
            Some(before)
        }
        Ask::Set(number) => {
            *state = number;
            None
        }
    }
}

impl Model for Number {
    type Input = Ask;
    type Output = Tell;
    type State = u8;
    type Key = ();

    fn key(&self, _: &Ask) -> Option<()> {
        None
    }

    fn initial(&self) -> u8 {
        0
    }

    fn step(&self, state: &u8, ask: &Ask, told: Option<&Tell>) -> Option<u8> {
        let mut after = *state;
        let right = serve(&mut after, *ask);
        told.is_none_or(|told| *told == right).then_some(after)
    }

    fn command_digest(&self, ask: &Ask) -> Option<Digest> {
        (*ask != Ask::Read).then(|| Digest::of(format!("{ask:?}").as_bytes()))
    }
}

/// A service with the history of its clients and the events of the run.
#[derive(Default)]
struct Run {
    history: History<Ask, Tell>,
    events: Vec<Event>,
    state: u8,
    applied: u64,
}

impl Run {
    fn begin(&mut self, ask: Ask) -> OperationId {
        self.events.push(Event::OperationBegan { client: 0, operation: String::new() });
        self.history.begin(0, ask, Duration::ZERO)
    }

    fn end(&mut self, id: OperationId, ended: Ended<Tell>) {
        self.history.end(id, ended, Duration::ZERO);
        self.events.push(Event::OperationEnded {
            client: 0,
            outcome: String::new(),
            answered: true,
        });
    }

    fn answer(&mut self, id: OperationId, told: Tell) {
        self.end(id, Ended::Answered(told));
    }

    fn whole(&mut self, ask: Ask, told: Tell) {
        let id = self.begin(ask);
        self.answer(id, told);
    }

    /// Executes the request and returns the right answer.
    fn serve(&mut self, ask: Ask) -> Tell {
        if let Some(command) = Number.command_digest(&ask) {
            self.applied += 1;
            self.apply_at(1, self.applied, command);
        }
        serve(&mut self.state, ask)
    }

    fn apply_at(&mut self, node: u64, index: u64, command: Digest) {
        let node = NodeId(node);
        let id = EntryId::new(Term(1), LogIndex(index));
        self.events.push(Event::Applied { node, id, command, response: Digest(0) });
    }

    fn applications(&self) -> Applications {
        let mut applications = Applications::default();
        self.events.iter().for_each(|event| applications.observe(event));
        applications
    }

    /// Exchanges two commands that were applied one after the other.
    fn mix_up(&mut self, random: &mut Random) {
        let mut commands: Vec<&mut Digest> = Vec::new();
        for event in &mut self.events {
            if let Event::Applied { command, .. } = event {
                commands.push(command);
            }
        }
        let second = 1 + random.index(commands.len().saturating_sub(1));
        if let Some([first, second]) = commands.get_mut(second - 1..=second) {
            std::mem::swap(*first, *second);
        }
    }

    fn operations(&self) -> Vec<&OperationOf<Number>> {
        self.history.operations().iter().filter(|operation| !operation.is_failed()).collect()
    }

    /// Whether the order in which the commands were applied explains all answers.
    fn is_explained(&self) -> bool {
        let operations = self.operations();
        let order = find(&Number, &operations, &self.applications());
        order.is_some_and(|order| is_linearization(&Number, &operations, &order))
    }

    fn is_linearizable(&self) -> bool {
        check(&Number, &self.history).is_linearizable()
    }
}

/// Creates a run in which each operation takes effect between its call and its answer. An operation
/// of unknown outcome takes effect at any time after its call, or never. `wrong` is the probability
/// of a random answer.
fn busy(seed: u64, operations: usize, unknown: f64, wrong: f64) -> Run {
    let mut random = Random::new(seed);
    let mut run = Run::default();
    let mut under_way: Vec<(OperationId, Ask, Option<Tell>)> = Vec::new();
    let mut late: Vec<Ask> = Vec::new();
    while run.history.len() < operations || !under_way.is_empty() {
        if !late.is_empty() && random.chance(0.1) {
            let ask = late.swap_remove(random.index(late.len()));
            run.serve(ask);
        }
        if run.history.len() < operations && random.chance(0.4) {
            let number = u8::try_from(random.within(0..3)).unwrap();
            let ask = *random.choose(&[Ask::Read, Ask::Read, Ask::Add(number), Ask::Set(number)]);
            under_way.push((run.begin(ask), ask, None));
        }
        if under_way.is_empty() {
            continue;
        }
        let which = random.index(under_way.len());
        let (id, ask, told) = under_way[which];
        if told.is_none() && random.chance(0.7) {
            under_way[which].2 = Some(run.serve(ask));
            continue;
        }
        under_way.swap_remove(which);
        match told {
            Some(_) if random.chance(unknown) => run.end(id, Ended::Maybe),
            Some(_) if random.chance(wrong) => {
                let drawn = u8::try_from(random.within(0..4)).unwrap();
                run.answer(id, Some(drawn));
            }
            Some(told) => run.answer(id, told),
            None if random.chance(0.5) => run.end(id, Ended::Failed),
            None => {
                run.end(id, Ended::Maybe);
                late.push(ask);
            }
        }
    }
    run
}

#[test]
fn log_order_explains_answers_of_correct_run() {
    for seed in 0..3_000 {
        let run = busy(seed, 40, 0.2, 0.0);
        assert!(run.is_explained(), "seed {seed}: {:#?}", run.history.operations());
    }
}

#[test]
fn search_accepts_each_history_accepted_by_log_order() {
    let mut taken = 0;
    let mut refused = 0;
    let mut wrong = 0;
    for seed in 0..3_000 {
        let mut run = busy(seed, 12, 0.1, if seed % 2 == 0 { 0.1 } else { 0.0 });
        if seed % 4 > 1 {
            run.mix_up(&mut Random::new(seed));
        }
        let is_linearizable = run.is_linearizable();
        wrong += u64::from(!is_linearizable);
        if run.is_explained() {
            taken += 1;
            assert!(is_linearizable, "seed {seed}: {:#?}", run.history.operations());
        } else {
            refused += 1;
        }
    }
    assert!(taken > 500 && refused > 500 && wrong > 500, "{taken} {refused} {wrong}");
}

#[test]
fn log_order_decides_history_with_many_unknown_commands() {
    let run = busy(1, 2_000, 0.5, 0.0);
    let decide = |applications| check_with(&Number, &run.history, &applications, 100);
    assert_matches!(decide(Applications::default()), Verdict::Undecided(_));
    assert!(decide(run.applications()).is_linearizable());
}

#[test]
fn undecided_tells_whether_applied_order_was_refuted() {
    let run = busy(1, 2_000, 0.5, 0.0);
    let of_another = busy(2, 2_000, 0.5, 0.0).applications();
    for (applications, expected) in [(Applications::default(), false), (of_another, true)] {
        let verdict = check_with(&Number, &run.history, &applications, 100);
        let Verdict::Undecided(undecided) = verdict else { panic!("{verdict}") };
        assert_eq!(undecided.is_order_refuted, expected);
        assert_eq!(undecided.to_string().contains("does not explain"), expected);
    }
}

#[test]
fn log_order_refuses_read_of_overwritten_value() {
    for (told, is_right) in [(1, true), (0, false)] {
        let mut run = Run::default();
        let id = run.begin(Ask::Set(1));
        run.serve(Ask::Set(1));
        run.answer(id, None);
        run.whole(Ask::Read, Some(told));
        assert_eq!((run.is_explained(), run.is_linearizable()), (is_right, is_right));
    }
}

#[test]
fn log_order_refuses_read_of_value_written_later() {
    for (is_called_before, is_right) in [(true, true), (false, false)] {
        let mut run = Run::default();
        let early = is_called_before.then(|| run.begin(Ask::Set(1)));
        run.whole(Ask::Read, Some(1));
        let id = early.unwrap_or_else(|| run.begin(Ask::Set(1)));
        run.serve(Ask::Set(1));
        run.answer(id, None);
        assert_eq!((run.is_explained(), run.is_linearizable()), (is_right, is_right));
    }
}

#[test]
fn log_order_refuses_read_older_than_earlier_read() {
    for (told, is_right) in [([0, 1], true), ([1, 1], true), ([1, 0], false)] {
        let mut run = Run::default();
        let id = run.begin(Ask::Set(1));
        run.serve(Ask::Set(1));
        for told in told {
            run.whole(Ask::Read, Some(told));
        }
        run.answer(id, None);
        assert_eq!((run.is_explained(), run.is_linearizable()), (is_right, is_right));
    }
}

#[test]
fn log_order_matches_equal_command_answered_first() {
    let mut run = Run::default();
    let first = run.begin(Ask::Set(1));
    let second = run.begin(Ask::Set(1));
    run.serve(Ask::Set(1));
    run.answer(second, None);
    let between = run.begin(Ask::Set(2));
    run.serve(Ask::Set(2));
    run.answer(between, None);
    run.serve(Ask::Set(1));
    run.answer(first, None);
    run.whole(Ask::Read, Some(1));
    assert!(run.is_explained());
}

#[test]
fn log_order_matches_equal_command_with_right_answer() {
    let mut run = Run::default();
    let first = run.begin(Ask::Add(1));
    let second = run.begin(Ask::Add(1));
    let told = [run.serve(Ask::Add(1)), run.serve(Ask::Add(1))];
    run.answer(first, told[1]);
    run.answer(second, told[0]);
    assert!(run.is_explained());
}

#[test]
fn log_order_matches_answered_command_before_unknown_one() {
    let mut run = Run::default();
    let unknown = run.begin(Ask::Add(1));
    run.end(unknown, Ended::Maybe);
    let answered = run.begin(Ask::Add(1));
    let told = run.serve(Ask::Add(1));
    run.answer(answered, told);
    run.whole(Ask::Read, Some(1));
    assert!(run.is_explained());
}

#[test]
fn log_order_accepts_unknown_command_only_after_its_call() {
    for (is_called_before, is_right) in [(true, true), (false, false)] {
        let mut run = Run::default();
        let give_up = |run: &mut Run| {
            let id = run.begin(Ask::Add(1));
            run.end(id, Ended::Maybe);
        };
        if is_called_before {
            give_up(&mut run);
        }
        run.whole(Ask::Read, Some(0));
        run.serve(Ask::Add(1));
        run.whole(Ask::Read, Some(1));
        if !is_called_before {
            give_up(&mut run);
        }
        assert_eq!((run.is_explained(), run.is_linearizable()), (is_right, is_right));
    }
}

#[test]
fn log_order_refuses_answered_command_not_applied() {
    let mut run = Run::default();
    run.whole(Ask::Set(0), None);
    assert!(!run.is_explained());
    // The command was answered, but never applied. The history does not show this, so a search that
    // considers only the history finds a valid order.
    assert!(run.is_linearizable());
}

#[test]
fn applications_record_each_log_entry_once() {
    let mut run = Run::default();
    let one = run.begin(Ask::Add(1));
    let other = run.begin(Ask::Add(2));
    let told = [run.serve(Ask::Add(1)), run.serve(Ask::Add(2))];
    for index in [1, 2] {
        let command = Number.command_digest(&Ask::Add(u8::try_from(index).unwrap())).unwrap();
        run.apply_at(2, index, command);
    }
    run.answer(one, told[0]);
    run.answer(other, told[1]);
    assert!(run.is_explained());
    assert_eq!(run.applications().len(), 2);
}

#[test]
fn is_linearization_refuses_each_kind_of_wrong_order() {
    let mut run = Run::default();
    let lost = run.begin(Ask::Add(1));
    run.whole(Ask::Set(1), None);
    run.whole(Ask::Set(1), None);
    run.end(lost, Ended::Maybe);
    run.whole(Ask::Read, Some(2));
    let is_order = |order: &[usize]| is_linearization(&Number, &run.operations(), order);
    assert!(is_order(&[1, 2, 0, 3]));
    // An operation is in the order twice.
    assert!(!is_order(&[1, 2, 0, 0, 3]) && !is_order(&[1, 2, 0, 3, 3]));
    // An answered operation is missing.
    assert!(!is_order(&[1, 0, 3]) && !is_order(&[1, 2, 0]) && !is_order(&[]));
    // Operation 2 was called after the answer to operation 1, but comes first in the order.
    assert!(!is_order(&[2, 1, 0, 3]));
    // An answer is wrong.
    assert!(!is_order(&[1, 2, 3]) && !is_order(&[1, 2, 3, 0]) && !is_order(&[1, 0, 2, 3]));
}

#[test]
fn is_linearization_compares_times_with_all_earlier_calls() {
    let mut run = Run::default();
    let lost = run.begin(Ask::Set(2));
    run.whole(Ask::Set(1), None);
    run.whole(Ask::Set(1), None);
    run.end(lost, Ended::Maybe);
    let is_order = |order: &[usize]| is_linearization(&Number, &run.operations(), order);
    assert!(is_order(&[1, 0, 2]));
    assert!(!is_order(&[2, 0, 1]));
}
