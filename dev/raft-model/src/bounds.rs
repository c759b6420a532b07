//! The bounds of a check: which events can happen, and how often.

use raft_core::{Configuration, NodeId};

/// The limits of one check. Lost, repeated and reordered messages are not limited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The name on the command line.
    pub name: &'static str,
    /// A short description for `--list`.
    pub about: &'static str,
    /// The voters of the initial configuration. Servers are numbered from 1.
    pub voters: &'static [u64],
    /// The learners of the initial configuration.
    pub learners: &'static [u64],
    /// If set, a leader can change the configuration once, to these voters and learners.
    pub change_to: Option<(&'static [u64], &'static [u64])>,
    /// The servers whose election timer can expire, so that they campaign.
    pub candidates: &'static [u64],
    /// The servers that can begin reads and start rounds of heartbeats while they lead.
    pub round_starters: &'static [u64],
    /// The greatest term. States in which a node has a greater term are not explored. Together with
    /// `proposals`, this limits the length of the logs.
    pub term_max: u64,
    /// How many commands can be proposed.
    pub proposals: u8,
    /// How many crashes can happen. A crashed server restarts at once.
    pub crashes: u8,
    /// The servers that can crash, and that can take snapshots.
    pub crashing: &'static [u64],
    /// Whether server 2 can restart once from an old copy of its disk, while server 1 leads term 1. The check
    /// then starts in a prepared state: server 1 is elected, and has committed a command or the membership
    /// change. The copy was taken earlier, so it lacks the entries of that commit.
    pub old_copy: bool,
    /// How many snapshots can reach server 2 after it has restarted from the old copy.
    pub snapshots: u8,
    /// How many snapshots the servers can take of their own state machines. Each compacts a log.
    pub compactions: u8,
    /// How many linearizable reads the leaders can begin. If this is above 0, the check starts after server 1
    /// is elected.
    pub reads: u8,
    /// How many heartbeat rounds the leaders' timers can start. Besides the periodic rounds, this limits the
    /// rounds that a leader starts for waiting reads while its previous round is still unanswered.
    pub heartbeats: u8,
    /// Whether candidates ask for pre-votes before they raise the term (diss. §9.6).
    pub pre_vote: bool,
    /// Whether CheckQuorum is on (diss. §6.2). A leader then steps down if it does not hear from a quorum.
    /// Also, a node refuses to vote while it hears from a leader.
    pub check_quorum: bool,
    /// Whether other events can happen before a write is durable. If not, each write is durable at
    /// once.
    pub slow_disks: bool,
    /// Whether a node answers a message from an old term with a refusal. If `false`, nodes send neither such
    /// refusals nor denied votes. Instead, a node can learn of a later term at any time from any node in that
    /// term.
    pub refusals: bool,
    /// The maximum number of entries in one AppendEntries message.
    pub message_entries_max: usize,
}

impl Bounds {
    /// Elections in up to two terms, with slow disks. No commands, heartbeats or crashes happen. All other
    /// named bounds are variations of this constant.
    pub const SMALL: Bounds = Bounds {
        name: "small",
        about: "two terms, slow disks",
        voters: &[1, 2, 3],
        learners: &[],
        change_to: None,
        candidates: &[1, 2, 3],
        round_starters: &[1, 2, 3],
        term_max: 2,
        proposals: 0,
        crashes: 0,
        crashing: &[1, 2, 3],
        old_copy: false,
        snapshots: 0,
        compactions: 0,
        reads: 0,
        heartbeats: 0,
        pre_vote: false,
        check_quorum: false,
        slow_disks: true,
        refusals: false,
        message_entries_max: 16,
    };

    /// Like [`Bounds::SMALL`], with fast disks.
    const FAST: Bounds = Bounds { slow_disks: false, ..Bounds::SMALL };

    /// Bounds in which the leader can apply a command before its own disk has it.
    const EARLY_APPLY: Bounds = Bounds {
        name: "early-apply",
        about: "one term, slow disks, a command; the leader takes a snapshot and crashes",
        candidates: &[1],
        crashing: &[1],
        term_max: 1,
        proposals: 1,
        crashes: 1,
        compactions: 1,
        ..Bounds::SMALL
    };

    /// Bounds in which server 3 can win term 2 with the vote of server 2, and server 2 then forgets
    /// that vote.
    const OLD_COPY: Bounds = Bounds {
        name: "old-copy",
        about: "two terms, a follower restarts from an old copy and is readmitted",
        candidates: &[3],
        old_copy: true,
        heartbeats: 1,
        message_entries_max: 1,
        ..Bounds::FAST
    };

    /// Like `OLD_COPY`, but server 1 can also step down and campaign in term 2.
    const OLD_COPY_RIVALS: Bounds =
        Bounds { candidates: &[1, 3], old_copy: true, check_quorum: true, ..Bounds::FAST };

    /// All named bounds.
    pub const ALL: &'static [Bounds] = &[
        Bounds::SMALL,
        Bounds { name: "crash", about: "two terms, a crash", crashes: 1, ..Bounds::FAST },
        Bounds {
            name: "refusals",
            about: "two terms, refusals are messages",
            refusals: true,
            ..Bounds::FAST
        },
        Bounds { name: "proposal", about: "two terms, a command", proposals: 1, ..Bounds::FAST },
        Bounds {
            name: "heartbeat",
            about: "two terms, a round of heartbeats",
            heartbeats: 1,
            ..Bounds::FAST
        },
        Bounds {
            name: "slow-crash",
            about: "two terms, slow disks, a crash",
            crashes: 1,
            ..Bounds::SMALL
        },
        Bounds {
            name: "slow-proposal",
            about: "two terms, slow disks, a command",
            proposals: 1,
            ..Bounds::SMALL
        },
        Bounds::EARLY_APPLY,
        Bounds {
            name: "compaction",
            about: "one term, slow disks, a command, a snapshot, a crash",
            crashing: &[1, 2, 3],
            ..Bounds::EARLY_APPLY
        },
        Bounds { name: "terms", about: "three terms", term_max: 3, ..Bounds::FAST },
        Bounds {
            name: "terms-crash",
            about: "three terms, a crash",
            term_max: 3,
            crashes: 1,
            ..Bounds::FAST
        },
        Bounds {
            name: "pre-vote",
            about: "two terms, two candidates, PreVote",
            candidates: &[1, 2],
            pre_vote: true,
            ..Bounds::FAST
        },
        Bounds {
            name: "quorum",
            about: "two terms, CheckQuorum",
            check_quorum: true,
            ..Bounds::FAST
        },
        Bounds {
            name: "leave",
            about: "two terms, one of three voters leaves",
            change_to: Some((&[1, 2], &[])),
            ..Bounds::FAST
        },
        Bounds {
            name: "join",
            about: "two terms, a learner becomes the third voter",
            voters: &[1, 2],
            learners: &[3],
            change_to: Some((&[1, 2, 3], &[])),
            ..Bounds::FAST
        },
        Bounds {
            name: "join-crash",
            about: "two terms, a learner becomes the third voter, a crash",
            voters: &[1, 2],
            learners: &[3],
            change_to: Some((&[1, 2, 3], &[])),
            crashes: 1,
            ..Bounds::FAST
        },
        Bounds {
            name: "alone",
            about: "two terms, two of three voters leave at once: old and new majorities may be disjoint",
            change_to: Some((&[1], &[])),
            ..Bounds::FAST
        },
        Bounds {
            name: "figure-8",
            about: "four terms, two candidates, one entry per message: the scenario of Figure 8",
            candidates: &[1, 3],
            term_max: 4,
            message_entries_max: 1,
            ..Bounds::FAST
        },
        Bounds {
            name: "reads",
            about: "two terms, two reads at the first leader, whose rounds can overlap",
            candidates: &[3],
            round_starters: &[1],
            reads: 2,
            heartbeats: 1,
            ..Bounds::FAST
        },
        Bounds {
            name: "readmission",
            about: "one term, a follower restarts from an old copy and is readmitted",
            term_max: 1,
            ..Bounds::OLD_COPY
        },
        Bounds::OLD_COPY,
        Bounds {
            name: "old-copy-read",
            about: "two terms, an old copy, a linearizable read",
            candidates: &[3],
            old_copy: true,
            reads: 1,
            ..Bounds::FAST
        },
        Bounds {
            name: "old-copy-snapshot",
            about: "two terms, two candidates, an old copy gets a snapshot",
            snapshots: 1,
            ..Bounds::OLD_COPY_RIVALS
        },
        Bounds {
            name: "old-copy-join",
            about: "two terms, two candidates, an old copy from the time of two voters",
            voters: &[1, 2],
            learners: &[3],
            change_to: Some((&[1, 2, 3], &[])),
            ..Bounds::OLD_COPY_RIVALS
        },
    ];

    /// Returns the bounds with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Bounds> {
        Bounds::ALL.iter().find(|bounds| bounds.name == name)
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        let mut ids: Vec<NodeId> =
            self.voters.iter().chain(self.learners).copied().map(NodeId).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns whether `id` can be the first server to time out.
    ///
    /// If all servers are alike, one choice of the first server is enough: any other choice leads
    /// to the same states, with other ids. Servers are not alike if some of them are learners, or
    /// if the protocol compares ids. The protocol compares ids when two nodes ask for pre-votes at
    /// the same time, and when a removed leader chooses its successor.
    pub(crate) fn goes_first(&self, id: NodeId) -> bool {
        let alike = !self.pre_vote && self.change_to.is_none() && self.learners.is_empty();
        !alike || self.candidates.first() == Some(&id.0)
    }

    /// Returns the initial configuration of the cluster.
    pub(crate) fn first(&self) -> Configuration {
        configuration(self.voters, self.learners)
    }

    pub(crate) fn target(&self) -> Option<Configuration> {
        self.change_to.map(|(voters, learners)| configuration(voters, learners))
    }
}

fn configuration(voters: &[u64], learners: &[u64]) -> Configuration {
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    Configuration::new(ids(voters), ids(learners))
}
