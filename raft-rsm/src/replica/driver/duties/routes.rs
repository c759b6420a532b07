//! Tells the transport where the members listen and which incarnation of each member is valid,
//! according to the current configuration. An incarnation identifies one data directory of a node:
//! a node that has lost its disk starts with a new incarnation.

use std::time::Duration;

use raft_core::{Configuration, Incarnation, Member, NodeId, Term};

use super::NEVER;
use super::membership::Membership;
use crate::replica::driver::state::{Action, State};

/// A removed member stays reachable for this long, so that it learns of its removal. The duration equals a
/// few election timeouts.
const LINGERS: Duration = Duration::from_secs(5);

/// Remembers the members and the leader on which the transport's current list of peers is based.
#[derive(Debug, Default)]
pub(super) struct Routes {
    configuration: Configuration,
    /// Members that have left recently, and until when each of them stays reachable.
    leaving: Vec<(Member, Duration)>,
    /// The term and the sender of the latest message from a leader.
    heard: Option<(Term, NodeId, Incarnation)>,
    /// The leader at the time when the transport got its current list of peers.
    leader: Option<Leader>,
    /// The members for which the transport must accept any incarnation. Each item holds only the member's id
    /// and address.
    any_incarnation: Vec<Member>,
    /// Whether `any_incarnation` has changed since the transport got its current list of peers.
    is_outdated: bool,
}

/// A leader and its incarnation. The incarnation is `None` if no message of the leader has arrived.
/// It is always `None` on the leader itself, which gets no messages from itself.
type Leader = (NodeId, Option<Incarnation>);

impl Routes {
    /// Records a message from the current leader.
    pub(super) fn heard_leader(&mut self, term: Term, id: NodeId, incarnation: Incarnation) {
        self.heard = Some((term, id, incarnation));
    }

    pub(super) fn run(&mut self, state: &mut State, membership: &Membership) -> Duration {
        let leader = state.node.leader().map(|id| {
            let heard =
                self.heard.filter(|(term, from, _)| (*term, *from) == (state.node.term(), id));
            (id, heard.map(|(_, _, incarnation)| incarnation))
        });
        self.accept_any_incarnation(membership.looked_up());
        if let Some(peers) = self.follow(state.node.configuration(), leader, state.now) {
            state.actions.push(Action::SetPeers(peers));
        }
        self.leaving.iter().map(|(_, until)| *until).min().unwrap_or(NEVER)
    }

    /// Lets the transport accept any incarnation of these members, and connect to them at these addresses.
    /// `members` replaces the list from the previous call.
    fn accept_any_incarnation(&mut self, members: &[Member]) {
        if self.any_incarnation != members {
            self.any_incarnation = members.to_vec();
            self.is_outdated = true;
        }
    }

    /// Returns the peers if they have changed. For a configuration without addresses it returns
    /// `None`, so that the transport keeps the addresses that it knows.
    ///
    /// While no leader is known, the peers are returned without incarnations, so that the transport
    /// accepts every incarnation. The next leader may be a node that was admitted again under a new
    /// incarnation, and this node's configuration may not contain that incarnation yet. Once a message of the
    /// leader has arrived, the leader is returned with the incarnation in that message, even if the
    /// configuration contains another one.
    fn follow(
        &mut self,
        configuration: &Configuration,
        leader: Option<Leader>,
        now: Duration,
    ) -> Option<Vec<Member>> {
        let is_new = std::mem::take(&mut self.is_outdated)
            || self.configuration != *configuration
            || self.leader != leader;
        let have_left = self.leaving.iter().any(|(_, until)| *until <= now);
        if !is_new && !have_left {
            return None;
        }
        let before = std::mem::replace(&mut self.configuration, configuration.clone());
        self.leader = leader;
        let left = before.members().into_iter().filter(|member| !configuration.contains(member.id));
        self.leaving.extend(left.map(|member| (member.clone(), now.saturating_add(LINGERS))));
        self.leaving.retain(|(member, until)| *until > now && !configuration.contains(member.id));
        let members = configuration.members().into_iter();
        let leaving = self.leaving.iter().map(|(member, _)| member);
        let peers = members.chain(leaving).map(|member| {
            let any = self.any_incarnation.iter().find(|any| any.id == member.id);
            any.cloned().unwrap_or_else(|| as_led_by(leader, member))
        });
        let peers: Vec<_> = peers.filter(|member| !member.address.is_empty()).collect();
        (!peers.is_empty()).then_some(peers)
    }
}

/// Returns the member with the incarnation that is valid while `leader` leads.
fn as_led_by(leader: Option<Leader>, member: &Member) -> Member {
    let incarnation = member.incarnation.filter(|_| leader.is_some());
    let heard = leader.filter(|(id, _)| *id == member.id).and_then(|(_, heard)| heard);
    Member { incarnation: incarnation.map(|named| heard.unwrap_or(named)), ..member.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_keep_a_removed_member_reachable_for_a_while() {
        let of = |ids: &[u64]| {
            let members = ids.iter().map(|id| Member::new(NodeId(*id), format!("host:{id}")));
            Configuration::of_members(members, [], [])
        };
        let second = Duration::from_secs(1);
        let mut routes = Routes::default();
        let mut follow = |configuration: &Configuration, now| {
            let peers = routes.follow(configuration, None, now)?;
            Some(peers.into_iter().map(|peer| peer.id.0).collect::<Vec<_>>())
        };
        assert_eq!(follow(&of(&[1, 2, 3]), second), Some(vec![1, 2, 3]));
        assert_eq!(follow(&of(&[1, 2, 3]), second), None);
        assert_eq!(follow(&of(&[1, 2, 4]), 2 * second), Some(vec![1, 2, 4, 3]));
        assert_eq!(follow(&of(&[1, 2, 4]), 6 * second), None);
        assert_eq!(follow(&of(&[1, 2, 4]), 7 * second), Some(vec![1, 2, 4]));
        assert_eq!(follow(&of(&[1, 2, 3, 4]), 8 * second), Some(vec![1, 2, 3, 4]));
        assert_eq!(follow(&Configuration::new([NodeId(1)], []), 8 * second), Some(vec![2, 3, 4]));
    }

    #[test]
    fn routes_ignore_a_configuration_without_addresses() {
        let configuration = Configuration::new([NodeId(1), NodeId(2)], []);
        assert_eq!(Routes::default().follow(&configuration, None, Duration::ZERO), None);
    }

    /// After a node has lost its disk, the old computer and its replacement may both use the node's id. An
    /// outdated configuration still names the incarnation on the old computer.
    #[test]
    fn routes_use_the_incarnation_of_the_current_leader() {
        let member = |id, incarnation| {
            Member::of_incarnation(NodeId(id), Incarnation(incarnation), format!("host:{id}"))
        };
        let unknown = Member::new(NodeId(3), "host:3");
        let members = [member(1, 10), member(2, 20), unknown];
        let configuration = Configuration::of_members(members, [], []);
        let mut routes = Routes::default();
        let mut follow = |leader: Option<Leader>| {
            let peers = routes.follow(&configuration, leader, Duration::ZERO)?;
            let named = |peer: Member| peer.incarnation.map(|incarnation| incarnation.0);
            Some(peers.into_iter().map(named).collect::<Vec<_>>())
        };
        let led_by = |id, incarnation| Some((NodeId(id), Some(Incarnation(incarnation))));
        assert_eq!(follow(None), Some(vec![None, None, None]));
        assert_eq!(follow(Some((NodeId(1), None))), Some(vec![Some(10), Some(20), None]));
        assert_eq!(follow(led_by(2, 21)), Some(vec![Some(10), Some(21), None]));
        assert_eq!(follow(led_by(2, 21)), None);
        assert_eq!(follow(led_by(3, 30)), Some(vec![Some(10), Some(20), None]));
        assert_eq!(follow(None), Some(vec![None, None, None]));
    }

    #[test]
    fn routes_accept_any_incarnation_of_a_member_on_request() {
        let old = Member::of_incarnation(NodeId(2), Incarnation(20), "host:2");
        let configuration = Configuration::of_members([old.clone()], [], []);
        let leader = Some((NodeId(1), None));
        let mut routes = Routes::default();
        let follow = |routes: &mut Routes| routes.follow(&configuration, leader, Duration::ZERO);
        assert_eq!(follow(&mut routes), Some(vec![old.clone()]));
        let any = vec![Member::new(NodeId(2), "host:3")];
        routes.accept_any_incarnation(&any);
        assert_eq!(follow(&mut routes), Some(any));
        assert_eq!(follow(&mut routes), None);
        routes.accept_any_incarnation(&[]);
        assert_eq!(follow(&mut routes), Some(vec![old]));
    }
}
