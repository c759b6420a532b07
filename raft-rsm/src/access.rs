//! Authenticated clients and their roles.

use std::fmt;
use std::str::FromStr;

use raft_core::NodeId;

use crate::quoted::Quoted;

/// The role of a client. Each role includes the roles before it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Access {
    /// The client may send queries, and read the status of a node.
    Read,
    /// The client may also send commands, and use sessions.
    Write,
    /// The client may also change the members, transfer leadership, and request snapshots and backups.
    Operator,
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Access::Read => "read",
            Access::Write => "write",
            Access::Operator => "operator",
        })
    }
}

impl FromStr for Access {
    type Err = String;

    fn from_str(text: &str) -> Result<Access, String> {
        match text {
            "read" => Ok(Access::Read),
            "write" => Ok(Access::Write),
            "operator" => Ok(Access::Operator),
            _ => Err(format!("{} is not a role; expected read, write or operator", Quoted(text))),
        }
    }
}

/// A client that has proved its identity, for example with a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Principal {
    /// The name of the client. It can contain any character, so escape it in logs and pages.
    pub name: String,
    /// The role of the client.
    pub access: Access,
    /// The ids under which the principal may take part in Raft. `None` if it is only a client.
    pub(crate) node: Option<NodeIds>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeIds {
    One(NodeId),
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only a cluster key has all ids"))]
    All,
}

impl Principal {
    /// Creates a principal with this name and role.
    #[must_use]
    pub fn new(name: impl Into<String>, access: Access) -> Principal {
        Principal { name: name.into(), access, node: None }
    }

    /// Creates the principal of the node or host `id`, for
    /// [`Streams::accept_as`](crate::transport::Streams::accept_as). The node or host may take part in Raft
    /// under this id, and forward the commands of any client. For other requests, it has the role
    /// [`Access::Read`].
    #[must_use]
    pub fn of_node(id: NodeId) -> Principal {
        // A starting node acts as a client when it asks the other nodes for their status, so it needs the
        // role `Read`.
        Principal { name: format!("node {id}"), access: Access::Read, node: Some(NodeIds::One(id)) }
    }

    #[cfg(feature = "tls")]
    pub(crate) fn of_cluster_key() -> Principal {
        Principal { node: Some(NodeIds::All), ..Principal::new("cluster key", Access::Operator) }
    }

    pub(crate) fn may_be_node(&self, id: NodeId) -> bool {
        self.node.is_some_and(|ids| match ids {
            NodeIds::One(own) => own == id,
            NodeIds::All => true,
        })
    }

    /// Returns this principal without the rights that `other` lacks.
    pub(crate) fn limited_by(self, other: &Principal) -> Principal {
        let node = self.node.and_then(|ids| match ids {
            NodeIds::One(id) => other.may_be_node(id).then_some(ids),
            NodeIds::All => other.node,
        });
        Principal { access: self.access.min(other.access), node, ..self }
    }

    /// Checks that the client has at least the role `needed`.
    ///
    /// # Errors
    /// Returns a message for the client, on one line.
    pub fn require(&self, needed: Access) -> Result<(), String> {
        let Principal { name, access, .. } = self;
        if *access >= needed {
            return Ok(());
        }
        let name = Quoted(name);
        Err(format!(
            "the client {name} has the role {access}, but the request needs the role {needed}"
        ))
    }
}
