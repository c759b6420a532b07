//! Selects the events that led to an answer that is not linearizable.

use std::collections::BTreeMap;

use raft_rsm::raft_core::Role;

use super::{BACKGROUND_MAX, STEPS_MAX, Selection, name};
use crate::timeline::record::Fact;

impl Selection<'_> {
    /// Adds the wrong answer, which is in the second line of `problem`, and the earlier answers that
    /// `problem` lists.
    pub(super) fn operations(&mut self, problem: &str) {
        let ends = self.facts().filter(|(.., fact)| matches!(fact, Fact::OperationEnded { .. }));
        for (at, lane, _) in ends {
            let client = format!("  {}: ", name(lane));
            let end = format!(" to {:.6} s)", self.rows[at].record.at.as_secs_f64());
            match problem.lines().position(|it| it.starts_with(&client) && it.ends_with(&end)) {
                Some(1) => return self.wrong_answer(at),
                Some(_) => self.add(at, "An operation that the violation lists ends."),
                None => {}
            }
        }
    }

    fn wrong_answer(&mut self, wrong: usize) {
        self.suspect(wrong, "No order of the operations explains this answer.");
        if let Some(operation) = self.rows[wrong].origin
            && let Some(request) = self.last_request(operation)
        {
            self.former_leader(request);
        }
        self.leader(wrong);
        self.equal_answer(wrong);
        self.surplus_entries(wrong);
    }

    /// If a request reaches a node that still acts as the leader of an old term, adds the state of
    /// that node.
    fn former_leader(&mut self, request: usize) -> Option<()> {
        let (arrival, node, _) = self.facts().find(|(at, _, fact)| {
            matches!(fact, Fact::Arrived(_)) && self.rows[*at].origin == Some(request)
        })?;
        let led_term = |fact: &Fact| match *fact {
            Fact::Role { role: Role::Leader, term, .. } => Some(term),
            _ => None,
        };
        let role = self.latest(node, arrival, |fact| matches!(fact, Fact::Role { .. }))?;
        let old = led_term(&self.rows[role].record.fact)?;
        let leaders = self.facts().take(arrival).filter_map(|(.., fact)| led_term(fact));
        let new = leaders.max().filter(|new| *new > old)?;
        let note = format!("The request reaches {}, which still leads term {old}.", name(node));
        self.suspect(arrival, format!("{note} Term {new} already has a leader."));
        let heard = self.facts().filter(|(at, lane, fact)| {
            *at < arrival && *lane == node && matches!(fact, Fact::Arrived(_))
        });
        let heard = heard
            .map(|(at, ..)| at)
            .rfind(|at| matches!(self.origin(*at), Some(Fact::Sent { .. })));
        self.add(heard, format!("The last message from another node reaches {}.", name(node)));
        Some(())
    }

    /// Adds the latest earlier operation that has the same answer.
    fn equal_answer(&mut self, wrong: usize) {
        let answer = |at: usize| self.rows[at].record.text.split_once(": ").map(|(_, text)| text);
        let equal = self.facts().rfind(|(at, _, fact)| {
            *at < wrong
                && matches!(fact, Fact::OperationEnded { .. })
                && answer(*at) == answer(wrong)
        });
        self.add(
            equal.map(|(at, ..)| at),
            "An earlier operation gets the same answer as the wrong one.",
        );
    }

    /// Adds the latest operations that have more log entries than their client expects. Either a command was
    /// applied as several entries, or it was applied although the client recorded its operation as failed.
    fn surplus_entries(&mut self, before: usize) {
        let mut entries = BTreeMap::<_, BTreeMap<_, _>>::new();
        let mut failures = BTreeMap::new();
        for (at, _, fact) in self.facts() {
            let Some(origin) = self.rows[at].origin else { continue };
            match (fact, self.rows[origin].origin) {
                (Fact::Applied { id, command, .. }, Some(operation)) if at < before => {
                    entries.entry((operation, *command)).or_default().entry(*id).or_insert(origin);
                }
                (Fact::OperationEnded { has_failed: true, .. }, _) => {
                    _ = failures.insert(origin, at)
                }
                _ => {}
            }
        }
        let surplus = entries.iter().filter(|((operation, _), requests)| {
            requests.len() > 1 || failures.contains_key(operation)
        });
        for ((operation, _), requests) in surplus.rev().take(BACKGROUND_MAX) {
            requests.values().take(STEPS_MAX).for_each(|request| self.request(*request));
            if let Some(end) = failures.get(operation) {
                self.suspect(
                    *end,
                    "The client records the operation as failed, but its command is applied.",
                );
            }
        }
    }
}
