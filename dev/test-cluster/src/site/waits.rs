//! Waits for the states of the replicas of a site.

use raft_rsm::host::{Concern, Host};
use raft_rsm::{Raft, Role, StateMachine, Status, StopReason, block_on};
use test_support::{eventually, wait_until};

use super::{GROUP, Site};

impl<M: StateMachine> Site<M> {
    /// Waits for a leader.
    #[track_caller]
    pub fn leader(&self) -> &Raft<M> {
        &self.nodes[&self.leader_id()]
    }

    #[track_caller]
    pub fn leader_id(&self) -> u64 {
        leader_among(&self.replicas(&self.started_replicas()))
    }

    /// Waits for a leader, and returns the other replica with the lowest id.
    #[track_caller]
    pub fn follower(&self) -> &Raft<M> {
        &self.nodes[&self.follower_ids()[0]]
    }

    /// Waits for a leader, and returns the ids of all other replicas.
    #[track_caller]
    pub fn follower_ids(&self) -> Vec<u64> {
        let leader = self.leader_id();
        let mut ids = self.started_replicas();
        ids.retain(|id| *id != leader);
        ids
    }

    /// Returns the number of replicas that have not stopped.
    pub fn running(&self) -> usize {
        self.nodes.values().filter(|raft| raft.status().running).count()
    }

    /// Fails with the reason if this replica has stopped.
    #[track_caller]
    pub fn assert_runs(&self, id: u64) {
        assert!(self.nodes[&id].status().running, "node {id}: {}", self.stop_reason(id));
    }

    /// Waits until these replicas all meet the condition.
    #[track_caller]
    pub fn wait_for(&self, ids: &[u64], condition: impl Fn(&Status) -> bool) {
        wait_for(&self.replicas(ids), &condition);
    }

    /// Waits until these replicas have stored the record of their last command. No further check follows.
    #[track_caller]
    pub fn wait_for_record(&self, ids: &[u64]) {
        let last = ids.iter().map(|id| self.nodes[id].status().last.index).max();
        self.wait_for(ids, |it| {
            Some(it.durable) >= last
                && it.responses_compared == Some(it.last.index)
                && it.durable == it.last.index
        });
    }

    /// Waits until each of these replicas knows a leader, and knows that all of them are voters with their current
    /// data.
    #[track_caller]
    pub fn wait_for_voters(&self, ids: &[u64]) {
        wait_for_voters(&self.replicas(ids));
    }

    /// Waits until a replica has stopped by itself.
    #[track_caller]
    pub fn stop_reason(&self, id: u64) -> StopReason {
        stop_reason(&self.nodes[&id].erased())
    }

    /// Like [`Site::stop_reason`], but as text. On a host, the replica may also have failed to start.
    #[track_caller]
    pub fn problem(&self, id: u64) -> String {
        match self.hosts.get(&id) {
            Some(host) => eventually("the stop of a replica", || problem_on(host)),
            None => self.stop_reason(id).to_string(),
        }
    }

    pub(super) fn find_replica(&mut self, id: u64) {
        let host = &self.hosts[&id];
        let found = eventually("the start of a replica", || match host.group(GROUP) {
            Ok(raft) => Some(Some(raft)),
            Err(_) => problem_on(host).map(|_| None),
        });
        self.nodes.extend(found.map(|raft| (id, raft)));
    }

    fn started_replicas(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn replicas(&self, ids: &[u64]) -> Vec<Raft<()>> {
        ids.iter().map(|id| self.nodes[id].erased()).collect()
    }
}

#[track_caller]
fn leader_among(replicas: &[Raft<()>]) -> u64 {
    let leader = eventually("a leader", || replicas.iter().find(|it| it.leadership().is_some()));
    leader.status().id.0
}

#[track_caller]
fn wait_for(replicas: &[Raft<()>], condition: &dyn Fn(&Status) -> bool) {
    wait_until("the status", || replicas.iter().all(|it| condition(&it.status())));
}

#[track_caller]
fn wait_for_voters(replicas: &[Raft<()>]) {
    let are_voters = |status: &Status| {
        let members = &status.configuration;
        let is_voter = |it: Status| members.is_voter_as(it.id, it.incarnation);
        !members.is_joint() && replicas.iter().map(Raft::status).all(is_voter)
    };
    wait_for(replicas, &|status| status.leader.is_some() && are_voters(status));
}

#[track_caller]
fn stop_reason(replica: &Raft<()>) -> StopReason {
    wait_until("the stop of a replica", || !replica.status().running);
    block_on(replica.stopped())
}

/// Returns why the replica of [`GROUP`] has stopped, or has failed to start.
fn problem_on(host: &Host) -> Option<String> {
    let concerns = host.status().details.concerns;
    concerns.get(&Concern::Stopped).or(concerns.get(&Concern::Damaged))?;
    host.groups().into_iter().find(|group| group.id == GROUP)?.problem
}

pub(super) fn has_followers(replica: &Raft<()>) -> bool {
    let status = replica.status();
    status.role == Role::Leader && status.configuration.voters().len() > 1
}
