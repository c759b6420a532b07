//! A model checker for `raft-core`. It runs real nodes through every order of events within bounds.
//!
//! The checker is the crate `stateright`. A state consists of three servers, the messages in
//! flight, and the part of the history that the checks need. Each server is a real
//! [`raft_core::Node`] with the content of its disk and its pending write. From each state, the
//! checker tries every [`Action`] that the [`Bounds`] allow, until it finds no new state.
//!
//! | topic | file |
//! |---|---|
//! | the events that can happen | `model.rs` |
//! | the bounds | `bounds.rs` |
//! | the properties that must hold | `properties.rs` |
//! | a follower on an old copy of its disk | `old_copy.rs` |
//! | faults that test the checker | `fault.rs` |
//! | the network, and messages that can have no effect any more | `network.rs` |
//! | a second model, with a clock, for sleeping groups on hosts | [`sleep`] |
//! | the canonical form of a node | `model.rs` of `raft-core`, behind its feature `model` |
//!
//! # What the canonical form leaves out
//!
//! Many states differ only in details that cannot affect anything later. The checker removes these
//! details from each state, which gives its canonical form, and compares states by 64-bit hashes of
//! this form. If two states with different behaviour had the same form, the check could miss a bug.
//! The canonical form leaves out the following, and none of it changes the behaviour:
//!
//! - **Time.** At every moment, each node can time out. A follower can at any moment stop hearing from its
//!   leader, and so become willing to vote. A leader can at any moment find that it hears from no other node.
//!   So deadlines do not order events, and it only matters whether a deadline has passed. After each step,
//!   the node's clock is set to a fixed time, and its deadlines are set as after a fresh start.
//! - **Random numbers.** A node draws its election timeouts at random, but here the checker decides when a
//!   node times out. After an unfinished membership change, a learner may have to lead for a short time. Such
//!   a learner decides at random whether it campaigns when it times out, but here it always does. A leader
//!   gives its first heartbeat round a random number, but here it always starts with the same number. This
//!   changes nothing, because rounds are compared only within a term. At worst, a leader could confuse an
//!   answer of an earlier term with one of its own term. The check would then cover more behaviour than a
//!   real cluster has, which is safe.
//! - **Ids of writes and fetches**, because at most one write and one fetch are pending at a time.
//! - **Counters**, because no node reads them.
//! - **Limits.** The logs are shorter than any window or buffer, so values that are only compared
//!   with limits are left out.
//! - **Loss, repetition and reordering of messages.** A sent message stays in the network, and can
//!   arrive whenever it can have an effect. A lost message is one that never arrives. So these
//!   faults need no actions and no bounds.
//! - **Messages without effect** (`network.rs`). The term on a disk never decreases, so a server
//!   accepts no message with a lower term than the one on its disk. A server does not start to
//!   campaign in a term that is already durable on its disk, and only a candidate becomes a leader.
//!   So if a server neither campaigns nor leads in such a term, it has no use for votes and
//!   acknowledgements of this term. Requests that are certain to get the same refusal are replaced
//!   by one common form.
//! - **Old leaders.** The checker remembers the leader of each term, to detect a second leader. It
//!   forgets the leader of an old term when all disks have reached a later term and no node leads
//!   the old term any more.
//! - **Node ids**, at the first step only: it does not matter which node times out first, so only
//!   one node can. This holds only if no rule of the protocol compares ids (`Bounds::goes_first`).
//!
//! There is no state for a server that is down, because the other servers cannot distinguish it
//! from a running server whose messages do not arrive. A server can also crash after a write is
//! durable, but before the node learns this. For the other servers, that is the same as a crash
//! after the node has learned it, if the messages that the node then sent are lost.
//!
//! # What some bounds leave out
//!
//! A node that receives a message of an old term answers with a refusal, which tells the sender the
//! current term. If [`Bounds::refusals`] is off, nodes send neither refusals nor denied votes.
//! Instead, a node can learn of a later term at any time from any node in that term, even if it has
//! sent no message that could be refused. This adds behaviour that real clusters do not have. Three
//! kinds of real behaviour are missing, and the bounds named `refusals` cover them:
//!
//! - A candidate gives up early because a vote is denied. For the other nodes, this is the same as
//!   a candidate that waits for votes which never arrive.
//! - A leader sends its log from the start, because a follower has refused an append that the same
//!   leader had sent in an earlier term.
//! - A node learns of a term from an old refusal, although crashes have removed this term from all
//!   nodes.
//!
//! # What no bounds cover
//!
//! - the transfer of a snapshot, except to a node on an old copy of its disk
//! - leases, and reads at followers
//! - a node on an old copy of its disk, if its leader does not notice the rollback
//! - leadership transfer on request (only a removed leader names its successor)
//! - lost disks, and the new ids (incarnations) with which their nodes return
//! - a learner that does not catch up in time
//! - removed peers to which a leader stops sending
//! - a node that gets several inputs before its effects are carried out
//! - late answers of the storage to fetches, and late answers of the state machine
//!
//! The random clusters in the tests of `raft-core` and the simulator cover these cases. The
//! simulator also checks liveness.

mod bounds;
mod disk;
mod fault;
mod fingerprint;
mod model;
mod network;
mod old_copy;
mod properties;
mod server;
pub mod sleep;
mod state;

pub use bounds::Bounds;
pub use fault::Fault;
pub use model::{Action, Cluster};
pub use properties::Claim;
pub use state::State;
