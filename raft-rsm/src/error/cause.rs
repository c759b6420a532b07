//! The cause of an error, which travels beside its text.

/// Why a request has failed, for a program that reacts to the error. The text of an error is for people, and any
/// release may reword it.
///
/// If several nodes have failed in different ways, an error has the cause that comes last in this list, because that
/// one is most likely to need an operator.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Cause {
    /// None of the other causes. A later release may name it.
    #[default]
    Other,
    /// The node is down, or the network does not lead to it.
    Unreachable,
    /// The node knows no leader, has lost the leadership, or has stopped.
    NoLeader,
    /// The disks are full, or the cluster has no room for another session, name or response.
    NoRoom,
    /// The node or the directory has no data yet.
    NoData,
    /// The directory of a new node has data already.
    HasData,
    /// The data of a node is incomplete or unreadable, so the node must join its cluster again.
    LostData,
    /// The state is only in the state machine's own database, so a backup needs a snapshot first.
    InDatabase,
    /// A new node takes no part, because a peer has another service or other migrations.
    OtherProgram,
    /// The node cannot decode the command or the query.
    OtherTypes,
    /// The process at the address is not the wanted node, or refuses this side's id or version. For example, it has
    /// another id, or speaks HTTP.
    WrongAddress,
    /// The node is overloaded, or has reached its limit of connections or of requests.
    Busy,
    /// The process is a host of many groups, and the request names none of them.
    ManyGroups,
    /// One side refuses the other's certificate, or only one side uses TLS.
    TlsRefusal,
    /// The node belongs to another cluster.
    OtherCluster,
}

/// A clause of an error message, with its cause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reason {
    pub(crate) cause: Cause,
    pub(crate) text: String,
}

impl Cause {
    pub(crate) fn because(self, text: impl ToString) -> Reason {
        Reason { cause: self, text: text.to_string() }
    }
}

impl Reason {
    /// Puts `words` before the text.
    pub(crate) fn after(self, words: &str) -> Reason {
        Reason { text: format!("{words}{}", self.text), ..self }
    }

    pub(crate) fn join(reasons: impl IntoIterator<Item = Reason>) -> Reason {
        let both = |one: Reason, other: Reason| Reason {
            cause: one.cause.max(other.cause),
            text: format!("{}; {}", one.text, other.text),
        };
        reasons.into_iter().reduce(both).unwrap_or_default()
    }
}
