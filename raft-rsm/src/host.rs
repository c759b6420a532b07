//! Runs many Raft groups in one process. The [guide](crate::guide::hosts) has an example and the limits.
//!
//! A [`Host`] runs replicas of many groups, with one port, shared connections, one log and a bounded number
//! of threads. A [`HostClient`] creates, moves and destroys groups. Each replica is an ordinary [`Raft`],
//! and each group has an ordinary [`Client`](crate::Client).

// | module | job |
// |---|---|
// | `options` | `HostOptions` starts a host, unless it is a copy of a running one |
// | `shapes` | refuses a program that would misread the stored commands |
// | `server` | passes the requests of clients and the packets of other hosts to the replicas |
// | `groups` | adds, starts, stops and removes the replicas of this host |
// | `log` | the log that all replicas share, and the storage of each replica in it |
// | `lanes` | the runtime of the replicas, on a few tasks and threads |
// | `sleep` | beats between hosts, and the host's part in each pass of a replica's driver |
// | `healing` | brings lost replicas back, and deletes those of moved and destroyed groups |
// | `status` | judges the health of each replica, and adds up the totals of the host |
// | `protocol` | the requests to a host |
// | `client` | combines these requests into the operations on a group |
// | `directory` | reads the directory of a stopped host, and tries to restore its groups |
// | `probe` | lets the simulator watch the replicas |

mod client;
mod directory;
mod groups;
mod healing;
mod lanes;
pub(crate) mod log;
mod options;
mod probe;
mod protocol;
mod server;
mod shapes;
mod sleep;
mod status;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use raft_core::{Configuration, EntryId, LogIndex, NodeId, Term};
use serde::{Deserialize, Serialize};

pub use self::client::HostClient;
#[doc(hidden)]
pub use self::directory::{HostDirectory, StoredReplica};
use self::groups::Groups;
pub use self::groups::events::ReplicaEvent;
pub use self::options::HostOptions;
#[doc(hidden)]
pub use self::probe::Probe;
pub use self::status::HostStatus;
#[doc(hidden)]
pub use self::status::details::{Concern, Details};
use crate::error::Cause;
pub use crate::identity::{GroupId, GroupLabel};
use crate::runtime::random::hash;
use crate::{ClientOptions, Quoted, Raft, StateMachine};

/// A running host, which [`HostOptions::serve`] returns. The host runs until [`Host::shutdown`], even
/// if all handles are dropped.
#[derive(Clone)]
pub struct Host(Arc<Groups>);

impl Host {
    /// Returns this host's replica of a group. The handle stops working when the replica is moved or
    /// destroyed.
    ///
    /// # Errors
    /// This host has no replica of the group, the replica has not started, or its state machine is not `M`.
    pub fn group<M: StateMachine>(&self, id: GroupId) -> Result<Raft<M>, GroupError> {
        self.0.replica(id)?.raft()
    }

    /// Returns the state of all replicas on this host, sorted by group id.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupStatus> {
        self.0.list(GroupId(0), usize::MAX)
    }

    /// Returns the element of [`Host::groups`] for this group, if the host has a replica of it.
    #[doc(hidden)]
    #[must_use]
    pub fn status_of(&self, id: GroupId) -> Option<GroupStatus> {
        self.0.replica(id).ok().map(|replica| replica.status())
    }

    /// Returns summary statistics for this host, without waking any replica. The call sometimes iterates over
    /// all replicas, so async code should run it on a thread where blocking is allowed.
    #[must_use]
    pub fn status(&self) -> HostStatus {
        HostStatus::of(&self.0)
    }

    /// Completes when the host has stopped. Returns the error message if the shared log has failed. In that
    /// case, the caller should call [`Host::shutdown`].
    pub async fn stopped(&self) -> Option<String> {
        self.0.parts.log.failure().await
    }

    /// Returns a client that uses this host's connections and certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn client(&self) -> HostClient {
        let parts = &self.0.parts;
        let runtime = Arc::clone(parts.lane(GroupId(0)));
        HostClient::on(Arc::clone(&parts.hosts), runtime, ClientOptions::default())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn transport_counters(&self) -> Option<crate::transport::TransportCounters> {
        self.0.parts.routes.transport.connection_counters()
    }

    /// Creates a group from the directory `backup`, which is a backup of a group or of a cluster of
    /// single nodes. This host becomes the only voter: add others with [`HostClient::place`].
    ///
    /// Use a new id, and call this method once, on one host.
    ///
    /// # Errors
    /// The id is already in use on a reachable host, this host lacks the state machine or the disk space, or
    /// the backup is incomplete, belongs to a different state machine, or has commands that `M` would misread.
    pub async fn restore<M: StateMachine>(
        &self,
        id: GroupId,
        backup: &Path,
    ) -> Result<(), GroupError> {
        let groups = Arc::clone(&self.0);
        let machine = name_of::<M>()?;
        let backup = backup.to_owned();
        let lane = self.0.parts.lane(id);
        self.client().refuse_used_id(id, &[]).await?;
        // The caller may drop this future, but the restore must not be cancelled halfway, so it runs in its
        // own task.
        let (sender, result) = futures::channel::oneshot::channel();
        lane.spawn(
            "change",
            Box::pin(async move { drop(sender.send(groups.restore(id, machine, backup).await)) }),
        );
        result.await.map_err(|_| self.0.unavailable("its runtime has stopped"))??;
        self.0.tried(id).await;
        Ok(())
    }

    /// Stops all replicas, closes the port, and unlocks the directory. Each leader first tries to transfer
    /// its leadership. The threads end when all handles of the host are dropped.
    pub async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("id", &self.0.parts.identity.node).finish_non_exhaustive()
    }
}

/// The state of one replica of a group. [`crate::Client::status`] returns more details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The group.
    pub id: GroupId,
    /// The [`StateMachine::service_name`] of the group's state machine.
    pub machine: String,
    /// The leader, if the replica is running and knows of one.
    pub leader: Option<NodeId>,
    /// The latest term that the replica knows. Each election raises it.
    pub term: Term,
    /// The replica's view of the group's membership. It is empty for a new replica.
    pub configuration: Configuration,
    /// Whether the replica is asleep, and so neither sends nor expects heartbeats. Reading the status does
    /// not wake it.
    pub asleep: bool,
    /// Why the replica is not running, or what it is waiting for.
    pub problem: Option<String>,
    /// Why a running replica needs attention, for example because it knows no leader.
    pub warning: Option<String>,
    /// Whether this replica is a voter in `configuration`. It is `false` if the voter listed for this host is
    /// an earlier incarnation, whose data the host has lost.
    pub is_voter: bool,
    /// The last entry in the replica's log.
    pub last: EntryId,
    /// The index of the last entry that the replica knows to be committed.
    pub commit: LogIndex,
    /// A number that is chosen when the group is created, and shared by all its replicas. It distinguishes
    /// two groups that were given the same id by mistake.
    origin: u64,
    /// The first configuration of the group, if this replica is one of its founders.
    first: Option<Configuration>,
    /// A random number that changes each time the host starts this replica.
    run: u64,
}

impl GroupStatus {
    /// Returns whether this replica was created by [`HostClient::create`], as opposed to a move or a restore.
    #[doc(hidden)]
    #[must_use]
    pub fn is_founder(&self) -> bool {
        self.first.is_some()
    }

    /// Returns the number that distinguishes two groups with the same id.
    #[doc(hidden)]
    #[must_use]
    pub fn origin(&self) -> u64 {
        self.origin
    }

    /// Returns the leader, or another voter if the leader is removing itself.
    fn known_voter(&self) -> Option<groups::record::KnownVoter> {
        let voter =
            self.configuration.voters().iter().max_by_key(|it| Some(it.id) == self.leader)?;
        Some((voter.id, voter.incarnation?))
    }
}

/// Why an operation on a group failed. After any error, a [`HostClient`] operation may be partly complete. To
/// resume the operation, repeat the call with the same arguments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The hosts that were asked have no replica of this group.
    #[error("there is no replica of group {0}; check its id and the list of hosts")]
    Unknown(GroupId),
    /// The group was destroyed.
    #[error("group {0} was destroyed, and its id cannot be used again")]
    Destroyed(GroupId),
    /// The operation will fail again unless its arguments or a host's options change.
    #[error("{0}")]
    Refused(String),
    /// A host or the leader is not available, or another operation has interfered. Try again.
    #[error("{0}")]
    Unavailable(String, #[serde(skip)] Cause),
}

impl GroupError {
    /// Returns why a host is not available. Any other error gives [`Cause::Other`].
    #[must_use]
    pub fn cause(&self) -> Cause {
        let GroupError::Unavailable(_, cause) = self else { return Cause::Other };
        *cause
    }

    fn unavailable(text: String) -> GroupError {
        GroupError::Unavailable(text, Cause::Other)
    }

    fn same_id(id: GroupId) -> GroupError {
        GroupError::Refused(format!(
            "two groups have the id {id}; back up both, restore them under new ids, and destroy this id"
        ))
    }

    fn id_in_use(id: GroupId, host: NodeId) -> GroupError {
        GroupError::Refused(format!(
            "the id {id} belongs to a destroyed group, but host {host} has a group with this id; back that group \
             up, restore it under a new id, and destroy this id"
        ))
    }

    fn other_machine(id: GroupId, own: &str, wanted: &str) -> GroupError {
        GroupError::Refused(format!(
            "group {id} runs the machine {}, not {}",
            Quoted(own),
            Quoted(wanted)
        ))
    }
}

/// Fails if a backup names a state machine other than `machine`.
fn check_machine(stored: Option<&str>, machine: &str) -> Result<(), GroupError> {
    let Some(stored) = stored.filter(|stored| *stored != machine) else { return Ok(()) };
    Err(GroupError::Refused(format!(
        "the backup has the state of the machine {}, not of {}; for a renamed service, see docs/storage.md",
        Quoted(stored),
        Quoted(machine)
    )))
}

/// Fails if `options` sets an option that only a single node has.
fn check_for_host(options: &crate::Options) -> Result<(), &'static str> {
    if options.witness {
        return Err(
            "a host does not take `witness`, because each of its replicas has a state; leave the option out",
        );
    }
    Ok(())
}

const NO_NAME: &str =
    "a state machine on a host needs a name; implement `StateMachine::service_name`";

fn name_of<M: StateMachine>() -> Result<&'static str, GroupError> {
    M::service_name().ok_or_else(|| GroupError::Refused(NO_NAME.to_owned()))
}
