//! A witness compacts only entries that all full voters have stored. It has no snapshot to send, so a voter that
//! lacked such an entry could not take over after the loss of the other full nodes. The exception is a full witness
//! whose whole log a majority has stored without it.

use std::collections::BTreeMap;
use std::mem;

use raft_rsm::raft_core::{Configuration, EntryId, Incarnation, LogIndex, Member, NodeId};
use raft_rsm::testing::PeerMessage;
use raft_rsm::transport::Packet;

use super::View;
use crate::cluster::witness::is_of_witness;
use crate::event::Event;

/// The part of the checker [`super::Durability`] that checks each compaction of a witness.
#[derive(Debug, Default)]
pub(super) struct WitnessLog {
    /// The highest index that each data directory has had both durable and committed. A later fault does not lower
    /// it, because the witness may not know of that fault yet.
    reached: BTreeMap<Incarnation, LogIndex>,
    /// The last entry that the witness's current write removes.
    compacts: Option<EntryId>,
    /// The configurations that the witness has replaced since its last compaction. The events do not show which
    /// one was in force when the witness decided.
    earlier: Vec<Configuration>,
    /// The witness, while it reports a full disk.
    full: Option<NodeId>,
    /// The end of each witness's log when it was last full, and a later entry was committed.
    bypassed: BTreeMap<Incarnation, LogIndex>,
}

impl WitnessLog {
    pub(super) fn observe(&mut self, before: &View, event: &Event) -> Result<(), String> {
        self.watch_full_witness(before, event);
        let (Event::Progress { node: id, .. }
        | Event::Configured { node: id, .. }
        | Event::WriteBegan { node: id, .. }
        | Event::WriteEnded { node: id, .. }
        | Event::Crashed { node: id, .. }
        | Event::Stopped { node: id, .. }) = event
        else {
            return Ok(());
        };
        for (_, node) in before.nodes().filter(|(_, node)| node.is_running) {
            let reached = self.reached.entry(node.incarnation).or_default();
            *reached = node.commit.min(node.stored.durable.log.end()).max(*reached);
        }
        let Some(witness) = before.node(*id).filter(|node| is_of_witness(node.incarnation)) else {
            return Ok(());
        };
        if let Event::Configured { .. } = event {
            self.earlier.push(witness.configuration.clone());
        } else if let Event::WriteBegan { compact, .. } = event {
            self.compacts = *compact;
        } else if let Event::WriteEnded { .. } = event
            && let Some(last) = self.compacts.take()
        {
            let earlier = mem::take(&mut self.earlier);
            let mut known = earlier.iter().filter(|members| !members.voters().is_empty());
            if self.bypassed.get(&witness.incarnation).is_none_or(|end| *end < last.index)
                && let Some(voter) = self.lacking(&witness.configuration, last)
                && known.all(|members| self.lacking(members, last).is_some())
            {
                return Err(format!(
                    "the witness, node {id}, compacts its log up to {last}, which node {voter} has never stored"
                ));
            }
        }
        Ok(())
    }

    fn watch_full_witness(&mut self, view: &View, event: &Event) {
        if let Event::Sent { packet, .. } = event
            && let Packet::Peer { message: PeerMessage::DiskFull(is_full), .. } = **packet
            && view.node(packet.from()).is_some_and(|it| is_of_witness(it.incarnation))
        {
            self.full = is_full.then_some(packet.from());
        }
        self.full.take_if(|id| view.node(*id).is_none_or(|it| !it.is_running));
        let witness = self.full.and_then(|id| view.node(id));
        let bypassed = witness.filter(|it| it.last.index < view.commit());
        self.bypassed.extend(bypassed.map(|it| (it.incarnation, it.last.index)));
    }

    /// Returns a full voter that has never stored the entry `last`.
    fn lacking(&self, members: &Configuration, last: EntryId) -> Option<NodeId> {
        let lacks = |voter: &&Member| {
            let reached = voter.incarnation.and_then(|it| self.reached.get(&it)).copied();
            !voter.incarnation.is_some_and(is_of_witness) && reached < Some(last.index)
        };
        members.voters().iter().chain(members.outgoing()).find(lacks).map(|voter| voter.id)
    }
}
