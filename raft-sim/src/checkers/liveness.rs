//! Liveness: no operation takes too long. After all faults have ended, the cluster soon has a
//! leader, clients get answers, and all members catch up, also over a slow link.

mod slow_link;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_rsm::raft_core::{LogIndex, Role};

use self::slow_link::SlowCatchUp;
pub(crate) use self::slow_link::{SLOW_CATCH_UP, SLOW_LINK_BYTES_PER_SECOND_MIN};
use super::{Checker, View};
use crate::event::Event;

/// The longest time that the cluster is allowed to take to elect a leader after all faults have ended, in
/// virtual time. Each operation that begins after this period must be answered, unless a node is still
/// catching up.
pub(crate) const LEADER_WITHIN: Duration = Duration::from_secs(5);

/// Checks how long clients wait, and how long the cluster has no leader.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    operation_max: Duration,
    /// The operation that each client waits for, with its start time.
    waiting: BTreeMap<u64, (Duration, String)>,
    /// The waiting clients, sorted by the start time of their operations.
    since: BTreeSet<(Duration, u64)>,
    healed_at: Option<Duration>,
    /// The commit index at `healed_at`.
    healed_commit: LogIndex,
    /// The last time at which a node made progress towards `healed_commit`. An operation that began before
    /// this time is allowed to fail, because a restarted node may answer queries too late while it replays
    /// its log. A node that is stuck does not advance this time, so later failures are still violations.
    catching_up_at: Option<Duration>,
    /// Whether the cluster has had a leader since `healed_at`.
    led_since: bool,
    slow_catch_up: SlowCatchUp,
}

impl Liveness {
    /// Creates a checker that allows each operation at most `operation_max`.
    #[must_use]
    pub(crate) fn new(operation_max: Duration) -> Liveness {
        Liveness { operation_max, ..Liveness::default() }
    }

    fn ended(&mut self, client: u64, answered: bool, outcome: &str) -> Result<(), String> {
        let Some((since, operation)) = self.waiting.remove(&client) else { return Ok(()) };
        self.since.remove(&(since, client));
        let has_recovered =
            self.healed_at.is_some_and(|at| since >= at.saturating_add(LEADER_WITHIN))
                && self.catching_up_at.is_none_or(|at| since >= at);
        if answered || !has_recovered {
            return Ok(());
        }
        Err(format!(
            "client {client} was not answered, although all faults have ended: {operation}: {outcome}"
        ))
    }

    /// Checks that no operation takes too long. Only the oldest one is examined, because its client
    /// has waited the longest.
    fn check_waiting(&self, now: Duration) -> Result<(), String> {
        match self.since.first() {
            Some((since, client)) if now.saturating_sub(*since) > self.operation_max => {
                let operation = self.waiting.get(client).map_or("", |(_, operation)| operation);
                let waits = now.saturating_sub(*since);
                Err(format!("client {client} has waited {waits:?} for {operation}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn check_leader(&self, now: Duration) -> Result<(), String> {
        match self.healed_at {
            Some(at) if !self.led_since && now.saturating_sub(at) > LEADER_WITHIN => {
                Err(format!("no leader {LEADER_WITHIN:?} after all faults have ended"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether a running leader has the latest term of all running members. A leader of an earlier term
/// does not count.
fn is_led(view: &View) -> bool {
    let members = view.members();
    let running = || members.iter().map(|(_, node)| node).filter(|node| node.is_running);
    let latest = running().map(|node| node.term).max();
    running().any(|node| node.role == Role::Leader && Some(node.term) == latest)
}

impl Checker for Liveness {
    fn name(&self) -> &'static str {
        "liveness"
    }

    fn observe(&mut self, now: Duration, before: &View, event: &Event) -> Result<(), String> {
        self.check_waiting(now)?;
        self.slow_catch_up.observe(now, before, event)?;
        match event {
            Event::OperationBegan { client, operation } => {
                self.waiting.insert(*client, (now, operation.clone()));
                self.since.insert((now, *client));
            }
            Event::OperationEnded { client, answered, outcome } => {
                self.ended(*client, *answered, outcome)?;
            }
            Event::Healed => {
                self.healed_at = Some(now);
                self.healed_commit = before.commit();
                self.catching_up_at = None;
                self.led_since = false;
            }
            Event::Progress { node, applied, .. }
                if before
                    .node(*node)
                    .is_some_and(|node| node.applied < self.healed_commit.min(*applied)) =>
            {
                self.catching_up_at = Some(now);
            }
            _ => {}
        }
        if self.healed_at.is_some() {
            self.led_since = self.led_since || is_led(before);
        }
        self.check_leader(now)
    }

    fn finish(&mut self, now: Duration, end: &View) -> Result<(), String> {
        self.led_since |= is_led(end);
        self.check_leader(now)?;
        if let Some((client, (since, operation))) = self.waiting.first_key_value() {
            return Err(format!("client {client} still waits for {operation}, since {since:?}"));
        }
        if self.healed_at.is_none() {
            return Ok(());
        }
        if let Some((id, leader)) = end.leader()
            && leader.configuration.is_joint()
        {
            return Err(format!("node {id} leads and does not leave a joint configuration"));
        }
        if let Some((id, _)) = end.nodes().find(|(_, node)| node.is_wiped) {
            return Err(format!("node {id} has lost its disk and was not readmitted"));
        }
        for (id, node) in end.members() {
            if !node.is_running {
                return Err(format!("node {id} does not run, although all faults have ended"));
            }
            if node.applied < end.commit() {
                return Err(format!(
                    "node {id} has applied {} of {} committed entries",
                    node.applied,
                    end.commit()
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_rsm::raft_core::{Configuration, EntryId, Incarnation, NodeId};

    use super::super::fixtures::{
        assert_caught, check_timed_events, commits, crashed, follows, leads, started, writes,
    };
    use super::*;

    const MAX: Duration = Duration::from_secs(12);

    /// Runs the checker over the events, with the time of each in seconds.
    fn check(story: &[(u64, Event)]) -> Result<(), String> {
        let story = story.iter().map(|(at, event)| (Duration::from_secs(*at), event.clone()));
        check_timed_events(&mut Liveness::new(MAX), story)
    }

    fn began() -> Event {
        Event::OperationBegan { client: 1, operation: "a read".to_owned() }
    }

    fn ended(answered: bool) -> Event {
        Event::OperationEnded { client: 1, answered, outcome: "maybe".to_owned() }
    }

    fn leader() -> Event {
        leads(1, 1, EntryId::ZERO)
    }

    #[test]
    fn liveness_accepts_cluster_that_recovers() {
        let story = [
            (0, started(1)),
            (1, began()),
            (11, ended(false)),
            (12, Event::Healed),
            (13, began()),
            (14, ended(false)),
            (16, leader()),
            (17, began()),
            (18, ended(true)),
        ];
        assert_eq!(check(&story), Ok(()));
    }

    #[test]
    fn liveness_reports_late_leader() {
        let late = [(0, started(1)), (1, Event::Healed), (7, leader())];
        assert_eq!(check(&late[..2]), Ok(()));
        assert_eq!(check(&[late[0].clone(), late[1].clone(), (6, leader())]), Ok(()));
        let never = [late[0].clone(), late[1].clone(), (7, began())];
        assert_caught(check(&never), "no leader 5s after");
        let all_the_time = [(0, started(1)), (0, leader()), (1, Event::Healed), (9, began())];
        assert_eq!(check(&[&all_the_time[..], &[(9, ended(true))]].concat()), Ok(()));
        let lost = [(0, started(1)), (0, leader()), (1, follows(1, 2, EntryId::ZERO))];
        assert_caught(check(&[&lost[..], &never[1..]].concat()), "no leader 5s after");
    }

    #[test]
    fn liveness_reports_slow_operation() {
        let waits = "client 1 has waited 13s for a read";
        assert_eq!(check(&[(1, began()), (13, ended(true))]), Ok(()));
        assert_caught(check(&[(1, began()), (14, ended(true))]), waits);
        assert_caught(check(&[(1, began()), (14, started(1))]), waits);
        assert_caught(check(&[(1, began())]), "client 1 still waits for a read");
    }

    #[test]
    fn liveness_reports_unanswered_client() {
        let well = [(0, started(1)), (0, leader()), (1, Event::Healed)];
        let asks = |at, answered| [(at, began()), (at + 1, ended(answered))];
        assert_eq!(check(&[&well[..], &asks(6, true)].concat()), Ok(()));
        assert_eq!(check(&[&well[..], &asks(5, false)].concat()), Ok(()));
        assert_caught(check(&[&well[..], &asks(6, false)].concat()), "client 1 was not answered");
    }

    #[test]
    fn liveness_expects_answers_unless_a_node_catches_up() {
        let last = super::super::fixtures::entry(1, 1);
        let lags = [
            (0, started(1)),
            (0, started(2)),
            (0, leader()),
            (0, commits(1, 1, last)),
            (1, Event::Healed),
            (6, began()),
        ];
        let catches_up = |at| (at, commits(2, 1, last));
        let fails = |at| (at, ended(false));
        assert_eq!(check(&[&lags[..], &[catches_up(7), fails(8)]].concat()), Ok(()));
        for rest in
            [&[fails(7), catches_up(8)][..], &[catches_up(7), fails(8), (9, began()), fails(10)]]
        {
            assert_caught(check(&[&lags[..], rest].concat()), "client 1 was not answered");
        }
    }

    fn configured(id: u64, configuration: Configuration) -> Event {
        let incarnation = Incarnation(0);
        Event::Configured { node: NodeId(id), incarnation, configuration, leads: None }
    }

    #[test]
    fn liveness_reports_unfinished_joint_configuration() {
        let joint = Configuration::joint([NodeId(1)], [NodeId(1)], []);
        let story = |configuration| {
            [(0, started(1)), (0, leader()), (1, Event::Healed), (2, configured(1, configuration))]
        };
        assert_caught(check(&story(joint)), "does not leave a joint configuration");
        assert_eq!(check(&story(Configuration::new([NodeId(1)], []))), Ok(()));
    }

    #[test]
    fn liveness_reports_wiped_node_not_readmitted() {
        let wiped = Event::Wiped { node: NodeId(1) };
        let story =
            [(0, started(1)), (0, leader()), (1, wiped), (1, started(1)), (2, Event::Healed)];
        let readmitted = Event::Readmitted { node: NodeId(1) };
        let back = [&story[..], &[(3, leader()), (3, readmitted)]].concat();
        assert_eq!(check(&back), Ok(()));
        assert_caught(check(&[&story[..], &[(3, leader())]].concat()), "has lost its disk");
    }

    #[test]
    fn liveness_ignores_removed_members() {
        let last = super::super::fixtures::entry(1, 1);
        let story = [
            (0, started(1)),
            (0, started(2)),
            (0, leader()),
            (0, configured(1, Configuration::new([NodeId(1)], []))),
            (1, Event::Healed),
            (2, commits(1, 1, last)),
            (3, crashed(2)),
        ];
        assert_eq!(check(&story), Ok(()));
    }

    #[test]
    fn liveness_reports_stopped_or_lagging_node() {
        let entries = [super::super::fixtures::summary(1, 1)];
        let last = super::super::fixtures::entry(1, 1);
        let story = [
            (0, started(1)),
            (0, started(2)),
            (0, leader()),
            (1, Event::Healed),
            (2, writes(1, 1, &entries)),
            (3, commits(1, 1, last)),
        ];
        assert_caught(check(&story), "node 2 has applied 0 of 1 committed");
        let caught_up = [&story[..], &[(4, commits(2, 1, last))]].concat();
        assert_eq!(check(&caught_up), Ok(()));
        let down = [&caught_up[..], &[(5, crashed(2))]].concat();
        assert_caught(check(&down), "node 2 does not run");
        // Before all faults have ended, a node does not have to catch up.
        let unhealed: Vec<_> = story.into_iter().filter(|(at, _)| *at != 1).collect();
        assert_eq!(check(&unhealed), Ok(()));
    }
}
