//! Finds out which incarnation of a node a membership change refers to, if the change does not name one.
//!
//! An incarnation identifies one data directory of a node. A node that has lost its disk runs with a new
//! incarnation, but the configuration still names the old one. Suppose that an operator asks to add this node
//! again. If the leader compared only the ids, it would find the node in the configuration, and report
//! success without changing anything. So the leader first waits for a message from the node, because each
//! Raft message contains the sender's incarnation. Meanwhile, the transport accepts any incarnation of the
//! node.

use std::time::Duration;

use raft_core::{Incarnation, Member, NodeId};

use crate::error::MembershipError;
use crate::maps::SmallMap;
use crate::membership::MembershipChange;
use crate::replica::driver::state::State;

/// How long the leader waits for a message from each node. A node that is up needs up to two or three seconds
/// to connect to the leader, because it pauses between its attempts.
const HEARD_WITHIN: Duration = Duration::from_secs(5);

/// A membership change that waits until the leader has heard from the nodes in `asked`.
pub(super) struct IncarnationLookup {
    pub(super) change: MembershipChange,
    /// The nodes that the leader waits to hear from. These are the members that the change lists without an
    /// incarnation, although the configuration names an incarnation for them. Each item holds only the node's
    /// id and address.
    pub(super) asked: Vec<Member>,
    /// The incarnation of each node that the leader has heard from.
    heard: SmallMap<NodeId, Incarnation>,
    /// When to stop waiting, on the runtime's clock.
    pub(super) until: Duration,
}

impl IncarnationLookup {
    pub(super) fn new(change: MembershipChange, state: &State) -> IncarnationLookup {
        let is_unnamed =
            |member: &&Member| member.incarnation.is_none() && member.id != state.node.id();
        let asked = change.members().into_iter().filter(is_unnamed).filter_map(|member| {
            let known = state.node.configuration().member(member.id).filter(|_| state.leads())?;
            known.incarnation.filter(|known| *known != Incarnation::NOBODY)?;
            let address = if member.address.is_empty() { &known.address } else { &member.address };
            Some(Member::new(member.id, address.clone()))
        });
        let until = state.after(HEARD_WITHIN.min(state.options.request_timeout));
        IncarnationLookup { asked: asked.collect(), change, heard: SmallMap::new(), until }
    }

    pub(super) fn heard(&mut self, from: NodeId, incarnation: Incarnation) {
        if self.asked.iter().any(|asked| asked.id == from) {
            self.heard.get_or_insert_with(from, || incarnation);
        }
    }

    pub(super) fn is_over(&self, state: &State) -> bool {
        self.heard.len() == self.asked.len() || self.until <= state.now || !state.leads()
    }

    /// Returns the change with the incarnations that the nodes have reported. A silent member keeps the
    /// incarnation that it has in the configuration.
    pub(super) fn result(self, state: &State) -> Result<MembershipChange, MembershipError> {
        let configuration = state.node.configuration();
        let change = self.change.map_members(|mut member| {
            if let Some(known) = configuration.member(member.id) {
                let heard = self.heard.get(&member.id).copied();
                member.incarnation = member.incarnation.or(heard).or(known.incarnation);
                if member.address.is_empty() {
                    member.address.clone_from(&known.address);
                }
            }
            member
        });
        if let Some(silent) = self.asked.iter().find(|asked| !self.heard.contains_key(&asked.id))
            && state.leads()
            && change.clone().target(configuration) == *configuration
        {
            // A node has not answered, and the change would leave the configuration as it is. The leader
            // returns an error instead of a success. After a success, the caller would conclude that the node
            // is a working member, although the node may have lost its disk.
            return Err(MembershipError::NotHeard {
                id: silent.id,
                configuration: configuration.clone(),
            });
        }
        Ok(change)
    }
}
