//! Long histories of many clients, from a correct store and from stores with one fault.

use std::assert_matches;
use std::collections::BTreeMap;

use super::*;
use crate::model::register::carry_out;
use crate::random::Random;

type NumberedStore = VersionedStore<u64, u64>;
type Ask = Request<u64, u64>;
type Tell = Reply<u64>;
/// A version and its value, if the key exists.
type Stored = Option<(u64, u64)>;

/// A fault that the store shows once in a run.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Fault {
    /// A get returns a value that was overwritten before the get was called.
    StaleRead,
    /// The store acknowledges a put but does not execute it.
    LostUpdate,
    /// Some time after it has answered a put, the store executes the put again. The repeated put
    /// ignores the expected version, and writes the same value as a new version.
    DuplicatedPut,
    /// A get returns a value that no put has written yet.
    ReadFromTheFuture,
    /// The store refuses a put but executes it.
    RefusedAndDone,
}

const FAULTS: [Fault; 5] = [
    Fault::StaleRead,
    Fault::LostUpdate,
    Fault::DuplicatedPut,
    Fault::ReadFromTheFuture,
    Fault::RefusedAndDone,
];

/// The settings of a run. Its clients read and write keys. Each write names the version that its
/// client expects.
#[derive(Clone)]
struct Busy {
    seed: u64,
    clients: u64,
    operations: usize,
    keys: u64,
    /// The fraction of operations with an outcome unknown to the client. Half of these take effect,
    /// some much later.
    unknown: f64,
    /// The fraction of writes that are deletes instead of puts.
    deletes: f64,
    fault: Option<Fault>,
}

const BUSY: Busy = Busy {
    seed: 0,
    clients: 15,
    operations: 3_000,
    keys: 1,
    unknown: 0.1,
    deletes: 0.0,
    fault: None,
};

/// An action of a client or of the store, with a scheduled time.
enum Happens {
    Call { client: u64 },
    TakeEffect { id: OperationId, request: Ask, client: Option<u64> },
    End { id: OperationId, client: u64, ended: Ended<Tell> },
    Repeat { key: u64, value: u64 },
}

struct Run {
    busy: Busy,
    random: Random,
    history: History<Ask, Tell>,
    now: u64,
    due: BTreeMap<(u64, u64), Happens>,
    scheduled: u64,
    store: BTreeMap<u64, Stored>,
    /// The earlier states of each key, each with the time at which it was replaced.
    past: BTreeMap<u64, Vec<(u64, Stored)>>,
    /// The version that each client expects for each key.
    believed: BTreeMap<(u64, u64), u64>,
    values: u64,
    /// The progress of [`Fault::ReadFromTheFuture`]. For each key: the get that has returned a
    /// value too early, and this value. The first put after the end of this get writes the value.
    foreseen: BTreeMap<u64, (OperationId, u64)>,
    is_fault_due: bool,
}

impl Busy {
    fn history(&self) -> History<Ask, Tell> {
        let mut run = Run {
            busy: self.clone(),
            random: Random::new(self.seed),
            history: History::new(),
            now: 0,
            due: BTreeMap::new(),
            scheduled: 0,
            store: BTreeMap::new(),
            past: BTreeMap::new(),
            believed: BTreeMap::new(),
            values: 0,
            foreseen: BTreeMap::new(),
            is_fault_due: false,
        };
        for client in 0..self.clients {
            run.after(0..1_000, Happens::Call { client });
        }
        while let Some(((now, _), happens)) = run.due.pop_first() {
            run.now = now;
            run.happens(happens);
        }
        assert_eq!(run.busy.fault, None, "the fault has happened");
        run.history
    }

    /// For each key, searches for an order of the operations that explains their answers. Returns
    /// whether every key has such an order, and the total number of steps. Only the first, fast
    /// search of `check_with` is used.
    fn search<M: Model<Input = Ask, Output = Tell>>(&self, model: &M) -> (bool, u64) {
        let history = self.history();
        let mut steps = 0;
        let is_order = partitions(model, &history).into_values().all(|operations| {
            let timeline = Timeline::new(model, &operations);
            let mut search = Search::new(model, &timeline, AtOnce::Any, STEPS_MAX);
            let found = search.run();
            steps += search.spent();
            matches!(found, Found::Order)
        });
        (is_order, steps)
    }
}

impl Run {
    fn after(&mut self, micros: std::ops::Range<u64>, happens: Happens) {
        self.scheduled += 1;
        let at = self.now + self.random.within(micros);
        self.due.insert((at, self.scheduled), happens);
    }

    fn happens(&mut self, happens: Happens) {
        let now = Duration::from_micros(self.now);
        match happens {
            Happens::Call { client } if self.history.len() < self.busy.operations => {
                let request = self.request(client);
                let id = self.history.begin(client, request.clone(), now);
                if self.history.len() > self.busy.operations * 4 / 5 {
                    self.is_fault_due = self.busy.fault.is_some();
                }
                if !self.random.chance(self.busy.unknown) {
                    self.after(0..5_000, Happens::TakeEffect { id, request, client: Some(client) });
                    return;
                }
                if self.random.chance(0.9) {
                    self.after(20_000..20_001, Happens::End { id, client, ended: Ended::Maybe });
                } else {
                    // The operation never ends, and the client continues with its next one.
                    self.after(20_000..20_001, Happens::Call { client });
                }
                if self.random.chance(0.5) {
                    let late = if self.random.chance(0.9) { 20_000 } else { 3_000_000 };
                    self.after(0..late, Happens::TakeEffect { id, request, client: None });
                }
            }
            Happens::Call { .. } => {}
            Happens::TakeEffect { id, request, client } => {
                let reply = self.serve(&request, client.map(|_| id));
                if let Some(client) = client {
                    let ended = Ended::Answered(reply);
                    self.after(0..5_000, Happens::End { id, client, ended });
                }
            }
            Happens::End { id, client, ended } => {
                let key = key_of(&self.history.operations()[id.index()].input);
                if let Ended::Answered(reply) = &ended {
                    self.believed.insert((client, key), version_told(reply));
                }
                self.history.end(id, ended, now);
                self.after(0..2_000, Happens::Call { client });
            }
            Happens::Repeat { key, value } => {
                let current = self.store.get(&key).copied().flatten();
                let version = current.map_or(0, |(version, _)| version);
                self.set(key, Some((version + 1, value)));
            }
        }
    }

    fn request(&mut self, client: u64) -> Ask {
        let key = self.random.within(0..self.busy.keys);
        if self.random.chance(0.4) {
            return Request::Get { key };
        }
        let version = self.believed.get(&(client, key)).copied().unwrap_or(0);
        if self.random.chance(self.busy.deletes) {
            let version = self.random.chance(0.5).then_some(version);
            return Request::Delete { key, version };
        }
        self.values += 1;
        let is_told = |id: OperationId| self.history.operations()[id.index()].ended.is_some();
        let foreseen = self.foreseen.remove(&key).filter(|(id, _)| is_told(*id));
        let value = foreseen.map_or(self.values, |(_, value)| value);
        Request::Put { key, value, version }
    }

    fn set(&mut self, key: u64, state: Stored) {
        let before = self.store.insert(key, state).flatten();
        self.past.entry(key).or_default().push((self.now, before));
    }

    fn serve(&mut self, request: &Ask, answered: Option<OperationId>) -> Tell {
        let key = key_of(request);
        let state = self.store.get(&key).copied().flatten();
        let (after, reply) = carry_out(&state, request);
        if self.is_fault_due
            && let Some(id) = answered
            && let Some(reply) = self.break_once(id, request, state, &reply)
        {
            self.is_fault_due = false;
            self.busy.fault = None;
            return reply;
        }
        if after != state {
            self.set(key, after);
        }
        reply
    }

    /// Injects the run's fault into this request, if the request is suitable for it. Returns the answer that
    /// the client then gets.
    fn break_once(
        &mut self,
        id: OperationId,
        request: &Ask,
        state: Stored,
        reply: &Tell,
    ) -> Option<Tell> {
        let called = self.history.operations()[id.index()].called.time;
        let key = key_of(request);
        let is_get = matches!(request, Request::Get { .. });
        match (self.busy.fault?, reply) {
            (Fault::StaleRead, Reply::Value(Some(_))) => {
                let past = &self.past[&key];
                let is_old = |(until, state): &&(u64, Stored)| {
                    // The get was called more than 10 ms after the value was overwritten. By then,
                    // the write that replaced the value has been answered, so the old value is a
                    // wrong result.
                    state.is_some() && Duration::from_micros(*until + 10_000) < called
                };
                past.iter().rfind(is_old).map(|(_, state)| Reply::Value(*state))
            }
            (Fault::LostUpdate, Reply::Written { .. }) => Some(reply.clone()),
            (Fault::DuplicatedPut, Reply::Written { version }) => {
                let Request::Put { value, .. } = *request else { return None };
                self.set(key, Some((*version, value)));
                self.after(30_000..40_000, Happens::Repeat { key, value });
                Some(reply.clone())
            }
            (Fault::ReadFromTheFuture, _) if is_get => {
                self.values += 1;
                self.foreseen.insert(key, (id, self.values));
                let version = state.map_or(0, |(version, _)| version);
                Some(Reply::Value(Some((version + 1, self.values))))
            }
            (Fault::RefusedAndDone, Reply::VersionMismatch { current }) => {
                let Request::Put { value, .. } = *request else { return None };
                self.set(key, Some((current + 1, value)));
                Some(reply.clone())
            }
            _ => None,
        }
    }
}

fn key_of(request: &Ask) -> u64 {
    match request {
        Request::Get { key } | Request::Put { key, .. } | Request::Delete { key, .. } => *key,
    }
}

fn version_told(reply: &Tell) -> u64 {
    match reply {
        Reply::Value(value) => value.map_or(0, |(version, _)| version),
        Reply::Written { version } | Reply::VersionMismatch { current: version } => *version,
        Reply::Deleted { .. } | Reply::NoKey => 0,
    }
}

/// A model of the store without the optional methods of [`Model`], which are hints for the checker.
struct Unhinted;

impl Model for Unhinted {
    type Input = Ask;
    type Output = Tell;
    type State = Stored;
    type Key = u64;

    fn key(&self, input: &Ask) -> Option<u64> {
        Some(key_of(input))
    }

    fn initial(&self) -> Self::State {
        None
    }

    fn step(&self, state: &Self::State, input: &Ask, output: Option<&Tell>) -> Option<Self::State> {
        NumberedStore::new().step(state, input, output)
    }
}

#[test]
fn search_accepts_correct_store_in_few_steps() {
    for keys in [1, 10, 1_000] {
        for deletes in [0.0, 0.1] {
            for seed in 0..3 {
                let busy = Busy { seed, keys, deletes, ..BUSY };
                let (found, steps) = busy.search(&NumberedStore::new());
                assert!(found, "seed {seed}, {keys} keys");
                assert!(steps < 50 * 3_000, "{steps} steps, seed {seed}, {keys} keys");
            }
        }
    }
}

#[test]
fn search_accepts_correct_store_without_model_hints() {
    for seed in 0..3 {
        let (found, steps) = Busy { seed, ..BUSY }.search(&Unhinted);
        assert!(found, "seed {seed}");
        assert!(steps < 200 * 3_000, "{steps} steps, seed {seed}");
    }
}

#[test]
fn search_takes_linear_steps_on_long_history() {
    let (found, steps) = Busy { operations: 45_000, ..BUSY }.search(&NumberedStore::new());
    assert!(found);
    assert!(steps < 15 * 45_000, "{steps} steps");
}

#[test]
fn check_reports_each_store_fault_briefly() {
    for fault in FAULTS {
        for keys in [1, 10] {
            for seed in 0..3 {
                let busy = Busy { seed, keys, fault: Some(fault), ..BUSY };
                let verdict = check_within(&NumberedStore::new(), &busy.history(), 100_000);
                assert_matches!(verdict, Verdict::Violation(_), "{fault:?}, {seed}: {verdict}");
                let lines = verdict.to_string().lines().count();
                assert!(lines < 40, "{lines} lines: {verdict}");
            }
        }
    }
}

#[test]
fn check_reports_stale_read_among_deletes() {
    for seed in 0..3 {
        let fault = Some(Fault::StaleRead);
        let busy = Busy { seed, operations: 1_000, deletes: 0.1, fault, ..BUSY };
        let verdict = check(&NumberedStore::new(), &busy.history());
        assert_matches!(verdict, Verdict::Violation(_), "seed {seed}: {verdict}");
    }
}
