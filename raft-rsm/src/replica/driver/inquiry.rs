//! Finds out which incarnation of a node a change of membership means, if the change does not name
//! one.
//!
//! An incarnation identifies one data directory of a node. A node that has lost its disk runs with
//! a new incarnation, but the configuration still names the old one. If the leader took a request
//! to add this node literally, it would find the node in the configuration, and report success
//! without an effect. So the leader first waits for a message of the node, which contains its
//! incarnation. Meanwhile, the transport accepts any incarnation of the node.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::{Configuration, Incarnation, Member, NodeId, Role};

use super::Driver;
use crate::error::MembershipError;
use crate::membership::MembershipChange;
use crate::replica::responder::ChangeCaller;

/// How long the leader waits for a message of each node. A node that runs needs up to two or three
/// seconds to connect to the leader, because it pauses between its attempts.
const HEARD_WITHIN: Duration = Duration::from_secs(5);

/// A change of membership that waits until the leader has heard the nodes that it names.
pub(super) struct Inquiry {
    change: MembershipChange,
    caller: ChangeCaller,
    /// When the caller must get an answer, on the runtime's clock.
    deadline: Duration,
    /// The nodes to hear, with their addresses and without an incarnation.
    asked: Vec<Member>,
    /// The incarnation of each node that was heard.
    heard: BTreeMap<NodeId, Incarnation>,
    /// When to stop waiting, on the runtime's clock.
    until: Duration,
}

impl Inquiry {
    /// Returns when to stop waiting.
    pub(super) fn until(&self) -> Duration {
        self.until
    }

    /// Records that a message of this node has arrived.
    pub(super) fn hear(&mut self, from: NodeId, incarnation: Incarnation) {
        if self.asked.iter().any(|asked| asked.id == from) {
            self.heard.entry(from).or_insert(incarnation);
        }
    }

    pub(super) fn stop(self) {
        self.caller.answer(Err(MembershipError::Stopped));
    }

    /// Returns the change with the incarnations that were heard. Otherwise a member keeps its
    /// incarnation in `configuration`.
    fn complete(&self, configuration: &Configuration) -> MembershipChange {
        self.change.clone().map_members(|mut member| {
            if let Some(known) = configuration.member(member.id) {
                let heard = self.heard.get(&member.id).copied();
                member.incarnation = member.incarnation.or(heard).or(known.incarnation);
                if member.address.is_empty() {
                    member.address.clone_from(&known.address);
                }
            }
            member
        })
    }
}

/// Returns the nodes whose incarnation the leader must find out before it carries out `change`.
/// These are the members for which `configuration` names an incarnation, and the change does not.
fn unnamed(change: &MembershipChange, configuration: &Configuration) -> Vec<Member> {
    let asked = change.members().into_iter().filter(|member| member.incarnation.is_none());
    let asked = asked.filter_map(|member| {
        let known = configuration.member(member.id)?;
        known.incarnation.filter(|known| *known != Incarnation::NOBODY)?;
        let address = if member.address.is_empty() { &known.address } else { &member.address };
        Some(Member::new(member.id, address.clone()))
    });
    asked.collect()
}

impl Driver {
    pub(super) fn change_membership(&mut self, change: MembershipChange, caller: ChangeCaller) {
        let configuration = self.node.configuration();
        if self.operations.inquiry.is_some() {
            let configuration = configuration.clone();
            return caller.answer(Err(MembershipError::InProgress { configuration }));
        }
        let mut asked = unnamed(&change, configuration);
        asked.retain(|member| member.id != self.node.id());
        // Voters that join get extra time to catch up.
        let deadline = self.deadline().saturating_add(self.options.core.catch_up_max);
        if asked.is_empty() || self.node.role() != Role::Leader {
            return self.begin_change(change, caller, deadline);
        }
        self.routes.accept_any_incarnation(asked.clone());
        let until = self.now.saturating_add(HEARD_WITHIN.min(self.options.request_timeout));
        let heard = BTreeMap::new();
        self.operations.inquiry = Some(Inquiry { change, caller, deadline, asked, heard, until });
    }

    /// Begins the change of membership whose nodes were all heard, or whose time to wait is over.
    pub(super) fn settle_inquiry(&mut self) {
        let (now, leads) = (self.now, self.node.role() == Role::Leader);
        let is_over = |inquiry: &mut Inquiry| {
            inquiry.heard.len() == inquiry.asked.len() || inquiry.until <= now || !leads
        };
        let Some(inquiry) = self.operations.inquiry.take_if(is_over) else { return };
        self.routes.accept_any_incarnation(Vec::new());
        let configuration = self.node.configuration();
        let change = inquiry.complete(configuration);
        let silent = inquiry.asked.iter().find(|asked| !inquiry.heard.contains_key(&asked.id));
        if let Some(silent) = silent
            && leads
            && change.clone().target(configuration) == *configuration
        {
            // The node may have lost its disk. Success would mean that it is a working member.
            let (id, configuration) = (silent.id, configuration.clone());
            let error = MembershipError::NotHeard { id, configuration };
            return inquiry.caller.answer(Err(error));
        }
        self.begin_change(change, inquiry.caller, inquiry.deadline);
    }
}
