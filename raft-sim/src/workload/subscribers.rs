//! Subscribers, which stay subscribed to a query of the workload through all faults. Each runs on a node or
//! on a client, and receives a stream of *items*: answers, each with its log index.
//!
//! - Each item must be the answer that a single copy of the state machine gives at the item's index.
//! - The indexes of a subscriber's items must rise, also when it resumes at another node.
//! - Within one stream, each answer must differ from the previous one.
//! - After the faults have ended, each subscriber must get the final answer.
//! - `is_ready` must hide no changed answer from a subscriber: see `wakeups.rs`.

mod wakeups;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::{AbortHandle, Either, abortable, select};
use futures::{FutureExt, StreamExt};
use raft_rsm::raft_core::{LogIndex, NodeId};
use raft_rsm::{ClientOptions, SubscriptionError};

use self::wakeups::{RULE, Wakeups};
use crate::cluster::{AnyCluster, Items};
use crate::event::Digest;
use crate::executor::WORLD;
use crate::model::machine::AnyMachine;
use crate::plan::Plan;
use crate::random::Random;
use crate::workload::AnyWorkload;

/// The name under which violations are reported.
pub(crate) const SUBSCRIPTIONS: &str = "subscriptions";

/// The time within which each subscriber must have the final answer, once the cluster has recovered. A
/// subscriber on a removed node first needs a request timeout to notice that it must move.
const FINAL_WITHIN: Duration = Duration::from_secs(40);

/// The name under which a hidden answer is counted, if it is no certain violation.
const MAY_MISS: &str = "subscribers that can miss an answer";

const MS: Duration = Duration::from_millis(1);

/// The subscribers of a run. All clones refer to the same ones.
#[derive(Clone)]
pub(crate) struct Subscribers {
    cluster: AnyCluster,
    records: Arc<Mutex<Records>>,
    /// Whether the user has said that the queries are meant for subscriptions.
    are_named: bool,
}

#[derive(Default)]
struct Records {
    subscribers: Vec<Record>,
    counts: BTreeMap<String, u64>,
    /// The first violation that was found during the run.
    problem: Option<String>,
}

struct Record {
    /// The serialized query.
    query: Vec<u8>,
    /// The index and the answer of each item.
    items: Vec<(LogIndex, Digest)>,
    task: AbortHandle,
}

/// How a subscriber behaves.
struct Habits {
    /// The number of the client that the subscriber uses. `None`: the subscriber runs in a node's process.
    client: Option<u64>,
    /// The longest pause after an item.
    pause_max: Duration,
    /// The longest wait for an item. After it, the subscriber drops its stream and resumes with another.
    wait_max: Duration,
}

impl Subscribers {
    /// Draws the subscribers of a run, and starts them. Half of the runs have some.
    pub(crate) fn draw(
        cluster: &AnyCluster,
        plan: &Plan,
        workload: &dyn AnyWorkload,
    ) -> Subscribers {
        let all = Subscribers {
            cluster: cluster.clone(),
            records: Arc::default(),
            are_named: workload.names_subscriptions(),
        };
        let mut random = Random::new(plan.seed).fork("subscribers");
        for _ in 0..*random.choose(&[0, 0, 0, 1, 2, 3]) {
            let Some(query) = workload.subscription(&mut random) else { continue };
            let habits = Habits {
                client: random.chance(0.5).then(|| random.index(plan.clients) as u64),
                pause_max: MS * *random.choose(&[1, 1, 3000]),
                wait_max: MS * *random.choose(&[20_000, 1_000_000]),
            };
            let number = all.records().subscribers.len();
            let random = random.fork(&number.to_string());
            let (follow, task) = abortable(all.clone().follow(number, habits, random));
            all.records().subscribers.push(Record { query, items: Vec::new(), task });
            cluster.executor().spawn(WORLD, "subscriber", follow.map(drop).boxed());
        }
        all
    }

    async fn follow(self, number: usize, habits: Habits, mut random: Random) {
        let client = habits.client.map(|it| self.cluster.client(it, ClientOptions::default()));
        loop {
            self.cluster.sleep(random.duration(&(MS..MS * 500))).await;
            let node = *random.choose(&self.members());
            let (query, last) = self.progress(number);
            let after = last.map_or(LogIndex::ZERO, |(index, _)| index);
            let (stream, kind) = match (query, &client, self.cluster.replica(node)) {
                (None, ..) => return,
                (Some(query), Some(client), _) => (client.subscribe(&query, after), "on clients"),
                (Some(query), None, Some(replica)) => {
                    (replica.subscribe(&query, after), "on nodes")
                }
                (Some(_), None, None) => continue,
            };
            let Some(stream) = stream else { return };
            self.count(&format!("subscriptions {kind}"));
            let node = client.is_none().then_some(node);
            self.read(number, stream, node, &habits, &mut random).await;
        }
    }

    /// Reads a stream until it ends, or until the subscriber drops it. `node` is the node in whose process
    /// the subscriber runs, or `None` for a subscriber on a client.
    async fn read(
        &self,
        number: usize,
        mut stream: Items,
        node: Option<NodeId>,
        habits: &Habits,
        random: &mut Random,
    ) {
        let mut previous = None;
        loop {
            // Each poll of the stream may begin one read at the node, so each poll is reported to the
            // checkers as a read.
            let next = poll_fn(|cx| {
                node.inspect(|node| self.cluster.report_own_read(*node));
                stream.poll_next_unpin(cx)
            });
            let wait = self.cluster.sleep(random.duration(&(MS..habits.wait_max)));
            let item = match select(next, pin!(wait)).await {
                Either::Left((item, _)) => item,
                Either::Right(_) => return,
            };
            match item {
                Some(Ok(item)) => self.record(number, item, previous.replace(item.1)),
                Some(Err(SubscriptionError::Interrupted { .. })) => {
                    self.count("subscriptions interrupted");
                    if node.is_some_and(|node| !self.members().contains(&node)) {
                        return;
                    }
                }
                Some(Err(SubscriptionError::Stopped)) if node.is_some() => return,
                // This subscriber has died with its process. The simulator ends a slow query of that process by a panic.
                Some(Err(_)) if node.is_some_and(|node| self.cluster.status(node).is_none()) => {
                    return;
                }
                Some(Err(error)) => return self.report(number, &format!("has failed: {error}")),
                None => return self.report(number, "has ended without an error"),
            }
            self.cluster.sleep(random.duration(&(Duration::ZERO..habits.pause_max))).await;
        }
    }

    fn record(&self, number: usize, item: (LogIndex, Digest), previous: Option<Digest>) {
        let (index, answer) = item;
        if let Some((last, _)) = self.progress(number).1.filter(|(last, _)| *last >= index) {
            self.report(number, &format!("got index {index} after index {last}"));
        }
        if previous == Some(answer) {
            self.report(number, &format!("got an unchanged answer at index {index}"));
        }
        self.records().subscribers[number].items.push(item);
        self.count("answers to subscriptions");
    }

    /// Waits until each subscriber has the answer of the leader, and stops the subscribers.
    pub(crate) async fn finish(&self) {
        let ends_at = self.cluster.now() + FINAL_WITHIN;
        let count = self.records().subscribers.len();
        for number in 0..count {
            while !self.is_up_to_date(number, true) {
                if self.cluster.now() >= ends_at {
                    let what =
                        format!("lacks the final answer, although all faults have ended ({RULE})");
                    if !self.is_excused(number) {
                        self.report(number, &what);
                    }
                    break;
                }
                self.cluster.sleep(MS * 100).await;
            }
            if self.progress(number).1.is_none() {
                self.count("subscribers without any answer");
            }
            self.records().subscribers[number].task.abort();
        }
    }

    /// Returns whether `is_ready` must notice each change of the answer. A query that waits in the initial state
    /// may be meant only for `query_when_ready`, and may then ignore a part of its answer, such as a cursor.
    fn must_wake(&self, query: &[u8], initial: &dyn AnyMachine) -> bool {
        self.are_named || initial.has_answer(query, LogIndex::ZERO) == Some(true)
    }

    /// Returns whether the subscriber lacks only an answer that its query may hide.
    fn is_excused(&self, number: usize) -> bool {
        let query = self.records().subscribers[number].query.clone();
        self.is_up_to_date(number, self.must_wake(&query, &*self.cluster.program().machine()))
    }

    fn is_up_to_date(&self, number: usize, must_wake: bool) -> bool {
        let (Some(query), last) = self.progress(number) else { return true };
        let Some(leader) = self.cluster.leader().and_then(|id| self.cluster.status(id)) else {
            return false;
        };
        let is_final = |machine: &dyn AnyMachine| {
            let is_ready = |since| machine.has_answer(&query, since) == Some(true);
            let Some((index, answer)) = last else { return !is_ready(LogIndex::ZERO) };
            let has_answer = is_ready(index) || (must_wake && is_ready(LogIndex::ZERO));
            !has_answer || machine.gives(leader.version, &query, answer)
        };
        self.cluster.inspect(leader.id, is_final) == Some(true)
    }

    /// Applies the log to `copy`, which is in its initial state, and compares all items with its answers.
    /// Also checks after each entry that a subscriber with an outdated answer would be woken.
    pub(crate) fn check(&self, copy: &mut dyn AnyMachine) -> Result<(), String> {
        let records = &mut *self.records();
        records.problem.clone().map_or(Ok(()), Err)?;
        let mut items = Vec::new();
        for (number, Record { query, items: own, .. }) in records.subscribers.iter().enumerate() {
            items.extend(own.iter().map(|(index, answer)| (*index, number, query, *answer)));
        }
        items.sort_by_key(|(index, ..)| *index);
        let mut wakeups =
            Vec::from_iter(records.subscribers.iter().map(|it| Wakeups::new(&it.query, copy)));
        let must_wake =
            Vec::from_iter(records.subscribers.iter().map(|it| self.must_wake(&it.query, copy)));
        let mut unwoken = BTreeSet::new();
        let mut log = self.cluster.log().into_iter().peekable();
        let mut in_force = 1;
        let mut apply_up_to = |copy: &mut dyn AnyMachine, index| -> Result<u32, String> {
            while let Some((_, told)) = log.next_if(|(_, told)| told.context.index <= index) {
                copy.begin_entry(&mut in_force, &told.context);
                if let Some((command, _)) = &told.command {
                    copy.respond(&told.context, command);
                }
                for (number, wakeups) in wakeups.iter_mut().enumerate() {
                    let Err(problem) = wakeups.check(copy, told.context.index) else { continue };
                    if must_wake[number] {
                        return Err(format!("subscriber {number} {problem}"));
                    }
                    unwoken.insert(number);
                }
            }
            Ok(in_force)
        };
        for (index, number, query, answer) in items {
            let version = apply_up_to(copy, index)?;
            if !copy.gives(version, query, answer) {
                return Err(format!("subscriber {number} got a wrong answer at index {index}"));
            }
        }
        if !records.subscribers.is_empty() {
            apply_up_to(copy, LogIndex(u64::MAX))?;
        }
        if !unwoken.is_empty() {
            records.counts.insert(MAY_MISS.to_owned(), unwoken.len() as u64);
        }
        Ok(())
    }

    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        self.records().counts.clone()
    }

    /// Returns the full members according to the leader, or all nodes if there is no leader.
    fn members(&self) -> Vec<NodeId> {
        match self.cluster.leader().and_then(|id| self.cluster.status(id)) {
            Some(leader) => self.cluster.full_nodes(leader.configuration.members()),
            None => {
                self.cluster.ids().into_iter().filter(|id| !self.cluster.is_witness(*id)).collect()
            }
        }
    }

    /// Returns the query of a subscriber if it can be decoded, and the subscriber's latest item.
    fn progress(&self, number: usize) -> (Option<Vec<u8>>, Option<(LogIndex, Digest)>) {
        let Record { query, items, .. } = &self.records().subscribers[number];
        (self.cluster.program().is_query(query).then(|| query.clone()), items.last().copied())
    }

    fn count(&self, what: &str) {
        *self.records().counts.entry(what.to_owned()).or_default() += 1;
    }

    fn report(&self, number: usize, what: &str) {
        let at = self.cluster.now().as_secs_f64();
        self.records().problem.get_or_insert(format!("subscriber {number} {what}, at {at:.6} s"));
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registers::{Registers, Write};
    use crate::{Cluster, Simulation};

    /// Writes a register, passes `items` to a subscriber of that register, and returns the verdict. Each item
    /// is a pair: its log index relative to that of the write, and whether its answer shows the write.
    fn verdict(items: &'static [(i64, bool)]) -> Result<(), String> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let scenario = move |cluster: Cluster<Registers>| async move {
            cluster.sleep(MS * 100).await;
            let write = Write { register: 1, version: 0, value: vec![7] };
            cluster.propose(NodeId(1), write).await.unwrap();
            let written = cluster.told().pop().unwrap().context.index;
            let all =
                Subscribers { cluster: cluster.any, records: Arc::default(), are_named: true };
            let task = AbortHandle::new_pair().0;
            all.records().subscribers.push(Record { query: vec![1], items: Vec::new(), task });
            let mut previous = None;
            for (distance, is_written) in items {
                let answer = Digest::of_value(&is_written.then(|| (1_u64, vec![7_u8])));
                let index = LogIndex(written.0.saturating_add_signed(*distance));
                all.record(0, (index, answer), previous.replace(answer));
            }
            all.finish().await;
            sender.send(all.check(&mut Registers::default())).unwrap();
        };
        Simulation::new(7).nodes(1).machine(Registers::default).scenario(|_| {}, scenario).unwrap();
        receiver.recv().unwrap()
    }

    #[test]
    fn subscription_checker_reports_each_kind_of_wrong_item() {
        assert_eq!(verdict(&[(-1, false), (0, true)]), Ok(()));
        for (items, problem) in [
            (&[(-1, true)][..], "a wrong answer"),
            (&[(0, false), (0, true)], "after index"),
            (&[(-2, false), (-1, false), (0, true)], "an unchanged answer"),
            (&[(-1, false)], "lacks the final answer"),
        ] {
            let found = verdict(items).unwrap_err();
            assert!(found.contains(problem), "{found}");
        }
    }
}
