//! The request by which a node passes a proposal to its leader. Its body is:
//!
//! ```text
//! [Forwarded: postcard][payload of the entry, without its log time]
//! ```
//!
//! The place of the log time holds [`CALLER_REPEATS`], or else the whole milliseconds for which the caller has already
//! waited.

use std::time::Duration;

use bytes::Bytes;
use raft_core::Incarnation;
use serde::{Deserialize, Serialize};

use super::{Kind, ProtocolError, RequestVersions, head};
use crate::versions::FIRST;
use crate::{Access, Principal};

/// Says that the caller waits only briefly for an answer, and repeats a refused proposal, as a client does.
pub(crate) const CALLER_REPEATS: Duration = Duration::from_nanos(1);

/// The caller that has made a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// Code in the forwarding node's own process. It needs no role and no authorization.
    Node,
    /// A client that has not proved its identity.
    Anonymous,
    Client(#[serde(with = "principal")] Principal),
}

impl Origin {
    pub(crate) fn principal(&self) -> Option<&Principal> {
        match self {
            Origin::Client(client) => Some(client),
            Origin::Node | Origin::Anonymous => None,
        }
    }

    /// Checks that the proposing client, if it is authenticated, has the write role.
    pub(crate) fn check_role(&self) -> Result<(), String> {
        self.principal().map_or(Ok(()), |client| client.require(Access::Write))
    }
}

/// The fields before the payload.
#[derive(Debug, Deserialize)]
pub(crate) struct Forwarded {
    /// The leader's incarnation, as the sender knows it. A process with another incarnation must refuse the
    /// proposal: although that process listens at the leader's address, it may belong to a second cluster
    /// with the same cluster id.
    pub(crate) leader: Option<Incarnation>,
    pub(crate) origin: Origin,
}

impl Forwarded {
    /// Encodes the whole request. `version` is the sender's version of the state machine.
    pub(crate) fn encode(
        leader: Option<Incarnation>,
        origin: &Origin,
        version: u32,
        payload: &[u8],
    ) -> Result<Bytes, ProtocolError> {
        let head = head(Kind::Forward, RequestVersions { client: version, body: FIRST });
        let request = postcard::to_extend(&(leader, origin), head);
        let mut request = request.map_err(|error| ProtocolError::Body(error.to_string()))?;
        request.extend_from_slice(payload);
        Ok(Bytes::from(request))
    }
}

/// Serializes a principal as two strings: its name and its role.
mod principal {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    use crate::Principal;

    pub(super) fn serialize<S: Serializer>(client: &Principal, to: S) -> Result<S::Ok, S::Error> {
        (&client.name, client.access.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<Principal, D::Error> {
        let (name, role) = <(String, String)>::deserialize(from)?;
        Ok(Principal::new(name, role.parse().map_err(de::Error::custom)?))
    }
}
