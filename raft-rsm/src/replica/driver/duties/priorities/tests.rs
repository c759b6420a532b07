use raft_core::{Configuration, EntryId, Input, Node, Term};

use super::*;
use crate::codec::peer_message::PeerMessage;
use crate::replica::driver::duties::Duties;
use crate::replica::driver::fixtures::*;

/// The times in these tests are steps of a quarter of an election timeout.
const STEP: Duration = Duration::from_millis(125);
const WAIT: u32 = 24;

/// Node 1 with the duty, and the cores of the nodes 2 and 3. The time of the cores stands still.
struct Stand {
    duties: Duties,
    state: State,
    others: Vec<Node>,
    /// Whether node 3 gets entries.
    is_storing: bool,
    is_impaired: bool,
}

impl Stand {
    fn leader(priority: u32) -> Stand {
        let (mut state, others) = leader_with_followers();
        state.priority = priority;
        let duties = duties(&mut state, None);
        Stand { duties, state, others, is_storing: true, is_impaired: false }
    }

    /// Node 1 follows node 2.
    fn follower(priority: u32) -> Stand {
        let mut stand = Stand::leader(priority);
        stand.state.node.transfer_leadership(Some(NodeId(2))).unwrap();
        exchange(&mut stand.state, &mut stand.others);
        stand.state.applied = stand.state.node.commit();
        stand
    }

    /// Each offer has its sender and a priority.
    fn step(&mut self, offers: &[(u64, u32)]) {
        let state = &mut self.state;
        state.now += STEP;
        for (id, priority) in offers {
            self.duties.offer_arrived(NodeId(*id), *priority, None, state);
        }
        exchange(state, &mut self.others[..1 + usize::from(self.is_storing)]);
        self.duties.follow_priority(state);
        self.duties.priorities.run(state, self.is_impaired);
    }

    /// Returns the target of the next transfer, and the steps between the first offer and its start.
    fn transfer(&mut self, offers: &[(u64, u32)]) -> Option<(u64, u32)> {
        (0..1000).find_map(|steps| {
            self.step(offers);
            self.state.node.transferring().map(|to| (to.0, steps))
        })
    }

    fn steps(&mut self, count: u32, offers: &[(u64, u32)]) {
        for _ in 0..count {
            self.step(offers);
            assert!(self.state.node.transferring().is_none());
        }
    }

    /// Returns the number of offers in the next steps.
    fn offers(&mut self, steps: u32) -> usize {
        self.steps(steps, &[]);
        let offers = sent(&mut self.state);
        let priority = self.state.priority;
        assert!(offers.iter().all(|sent| *sent == (2, PeerMessage::Offer { priority })));
        offers.len()
    }

    fn change(&mut self, voters: &[u64], learners: &[u64]) {
        let [voters, learners] = [voters, learners].map(|ids| ids.iter().copied().map(NodeId));
        let leader = if self.state.leads() { &mut self.state.node } else { &mut self.others[0] };
        leader.change_membership(&Configuration::new(voters, learners)).unwrap();
    }
}

#[test]
fn contact_between_hosts_replaces_only_the_first_wait() {
    let mut stand = Stand::leader(1);
    stand.is_storing = false;
    let begins_probation = |stand: &mut Stand, since| {
        stand.duties.priorities.forget(NodeId(3));
        stand.duties.offer_arrived(NodeId(3), 5, Some(since), &mut stand.state);
        stand.duties.priorities.probation.is_some()
    };
    stand.steps(4 * WAIT, &[]);
    let lately = stand.state.now - STEP;
    assert!(!begins_probation(&mut stand, lately));
    assert!(begins_probation(&mut stand, Duration::ZERO));
    stand.steps(WAIT, &[]);
    assert!(!begins_probation(&mut stand, Duration::ZERO), "the first probation has failed");
}

#[test]
fn leader_hands_over_only_to_a_higher_priority() {
    assert_eq!(Stand::leader(4).transfer(&[(3, 5)]), Some((3, WAIT)));
    assert_eq!(Stand::leader(5).transfer(&[(2, 4), (3, 5)]), None);
}

#[test]
fn gap_or_closed_connection_restarts_the_wait() {
    let interruptions: [fn(&mut Stand); 2] =
        [|stand| stand.steps(4, &[]), |stand| stand.duties.priorities.forget(NodeId(3))];
    for interrupt in interruptions {
        let mut stand = Stand::leader(0);
        stand.steps(WAIT, &[(3, 5)]);
        interrupt(&mut stand);
        assert_eq!(stand.transfer(&[(3, 5)]), Some((3, WAIT)));
    }
}

#[test]
fn lagging_voter_gets_no_probation_and_blocks_no_other() {
    let mut stand = Stand::leader(0);
    stand.is_storing = false;
    let last = stand.state.propose(command(1)).unwrap();
    stand.steps(3 * WAIT, &[(3, 5)]);
    assert_eq!(stand.state.node.last(), last);
    assert_eq!(stand.transfer(&[(2, 4), (3, 5)]), Some((2, WAIT + 2)));
}

#[test]
fn leader_waits_briefly_for_a_better_voter() {
    let mut stand = Stand::leader(0);
    stand.steps(WAIT - 1, &[(2, 4)]);
    assert_eq!(stand.transfer(&[(2, 4), (3, 5)]), Some((3, WAIT)));
}

#[test]
fn failed_probation_starts_no_transfer_and_doubles_the_wait() {
    let mut stand = Stand::leader(0);
    stand.is_storing = false;
    let last = stand.state.node.last().index;
    stand.steps(WAIT + 4, &[(3, 5)]);
    assert_eq!(stand.state.node.last().index, last.next());
    assert!(stand.duties.priorities.probation.is_none());
    assert_eq!(stand.duties.priorities.attempts.wait(NodeId(3), &stand.state), 2 * WAIT * STEP);
}

#[test]
fn each_leadership_doubles_the_wait_up_to_a_limit() {
    let mut stand = Stand::leader(0);
    let wait =
        |stand: &Stand| stand.duties.priorities.attempts.wait(NodeId(3), &stand.state).as_secs();
    assert!(stand.transfer(&[(3, 5)]).is_some());
    stand.step(&[]);
    assert_eq!((stand.state.node.leader(), wait(&stand)), (Some(NodeId(3)), 6));
    for expected in [12, 24, 48, 96, 96] {
        for (from, to) in [(1, 2), (0, 3)] {
            stand.others[from].transfer_leadership(Some(NodeId(to))).unwrap();
            stand.step(&[]);
        }
        assert_eq!(wait(&stand), expected);
    }
    stand.state.now += 600 * SECOND;
    assert_eq!(wait(&stand), 3);
}

#[test]
fn leader_ignores_offers_of_learners_and_strangers() {
    let mut stand = Stand::leader(0);
    stand.change(&[1, 2], &[3]);
    assert_eq!(stand.transfer(&[(3, 5), (9, 5)]), None);
    assert!(stand.duties.priorities.successors.is_empty());
}

#[test]
fn leader_begins_no_probation_during_a_change_of_members() {
    let mut stand = Stand::leader(0);
    stand.steps(WAIT, &[(3, 5)]);
    stand.change(&[1, 2, 3], &[4]);
    stand.state.node.drain(&mut raft_core::Effects::default());
    stand.state.now += STEP;
    stand.duties.offer_arrived(NodeId(3), 5, None, &mut stand.state);
    assert!(stand.duties.priorities.probation.is_none());
}

#[test]
fn chosen_leader_keeps_the_leadership_for_a_while() {
    let mut stand = Stand::leader(0);
    stand.duties.succession.chosen_by_operator(&stand.state);
    assert_eq!(stand.transfer(&[(3, 5)]), Some((3, 4 * 120 - 1)));
}

#[test]
fn priority_counts_only_while_a_voter_offers_steadily() {
    let mut stand = Stand::leader(9);
    let ready =
        |stand: &Stand| [2, 3].map(|id| stand.duties.priorities.of_ready(NodeId(id), &stand.state));
    stand.steps(WAIT, &[(2, 4)]);
    assert_eq!(ready(&stand), [None, None]);
    stand.steps(WAIT, &[(2, 4), (3, 5)]);
    assert_eq!(ready(&stand), [Some(4), None]);
    stand.step(&[(2, 4), (3, 5)]);
    assert_eq!(ready(&stand), [Some(4), Some(5)]);
    stand.steps(5, &[]);
    assert_eq!(ready(&stand), [None, None]);
}

#[test]
fn default_priorities_cause_no_message_and_no_timer() {
    for mut stand in [Stand::leader(0), Stand::follower(0)] {
        assert_eq!(stand.offers(100), 0);
        assert_eq!(stand.duties.priorities.run(&mut stand.state, false), NEVER);
    }
}

#[test]
fn follower_leaves_a_gap_after_its_start_and_an_impairment() {
    let mut stand = Stand::follower(5);
    assert_eq!([7, 8].map(|steps| stand.offers(steps)), [0, 8]);
    stand.is_impaired = true;
    assert_eq!(stand.offers(1), 0);
    stand.is_impaired = false;
    assert_eq!([7, 8].map(|steps| stand.offers(steps)), [0, 8]);
}

#[test]
fn node_that_cannot_lead_well_sends_no_offer() {
    let troubles: [fn(&mut Stand); 4] = [
        |stand| stand.state.applied = LogIndex::ZERO,
        |stand| stand.state.node.set_lost(EntryId::new(Term(9), LogIndex(99))),
        |stand| stand.state.node.step(Input::Tick(stand.state.node.next_tick() + SECOND)),
        |stand| {
            stand.change(&[2, 3], &[1]);
            stand.state.applied = LogIndex(99);
        },
    ];
    for (number, trouble) in troubles.into_iter().enumerate() {
        let mut stand = Stand::follower(5);
        trouble(&mut stand);
        assert_eq!(stand.offers(100), 0, "trouble {number}");
    }
    assert_eq!(Stand::leader(5).offers(100), 0);
}

#[test]
fn lag_of_the_machine_is_seen_between_reviews() {
    let mut state = leader();
    state.priority = 1;
    state.applied = LogIndex::ZERO;
    let mut priorities = Priorities::new(&state);
    assert!(!priorities.has_work(&state));
    state.now += state.election_timeout();
    assert!(priorities.has_work(&state));
}
