//! The handshake: each side's first frame says which node or client it is.
//!
//! Both frames start with the protocol version. A receiver that does not know a hello's version ignores the
//! rest of that frame. So nodes of any two versions can report the mismatch.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft_core::NodeId;

use super::security::one_line;
use crate::identity::check_any_address;
use crate::{ClusterId, Identity, Incarnation};

/// The version of the protocol, which covers all frames and messages.
pub(crate) const PROTOCOL_VERSION: u16 = 4;

/// The protocol version between two hosts. In this version, every packet carries a group id. A host's clients
/// use [`PROTOCOL_VERSION`].
pub(crate) const HOST_PROTOCOL_VERSION: u16 = 1001;

/// The maximum length of a frame's body before the handshake is complete, in bytes.
pub(crate) const HANDSHAKE_BODY_BYTES_MAX: usize = 1 << 10;

/// The length of a hello without its protocol version and address, in bytes.
const HELLO_BYTES: usize = 35;

/// The length of an answer without its text, in bytes.
pub(crate) const ANSWER_BYTES: usize = 27;

/// The maximum length of the reason for a refusal, in bytes.
const REASON_BYTES_MAX: usize = 512;

/// The first frame of the dialling side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) version: u16,
    /// The cluster that the dialling side wants to reach. `None` if a client accepts any cluster.
    pub(crate) cluster: Option<ClusterId>,
    /// The node that the dialling side wants to reach. `None` if a client accepts any node.
    pub(crate) to: Option<NodeId>,
    pub(crate) dialler: Dialler,
}

/// The dialling side of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Dialler {
    Peer {
        node: NodeId,
        incarnation: Incarnation,
        /// The address at which the node asks to be dialled back. `None` if it does not
        /// ask for this.
        address: Option<String>,
    },
    Client,
}

/// The first frame of the accepting side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HelloAnswer {
    pub(crate) version: u16,
    pub(crate) identity: Identity,
    pub(crate) verdict: Result<(), Refused>,
}

/// Why a connection was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Refused {
    pub(crate) refusal: Refusal,
    /// The reason as text, for the log of the dialling side.
    pub(crate) reason: String,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Refusal {
    /// The dialling side uses another protocol version.
    WrongVersion = 1,
    /// The dialling side belongs to another cluster.
    WrongCluster = 2,
    /// The dialling side wants another node, because its addresses are outdated.
    WrongNode = 3,
    /// The dialling node has the id of the node that it dials.
    SameNode = 4,
    /// Another process with the same node id is connected.
    DuplicateNode = 5,
    /// There are too many connections.
    Busy = 6,
    /// The configuration has a different incarnation for the dialling node.
    OtherIncarnation = 7,
    /// The dialling side uses no TLS, or its certificate does not allow the connection.
    Denied = 8,
    /// The node is shutting down, or a newer release has sent a refusal code that this one does not know.
    Other = 255,
}

/// The frame is not a valid handshake.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the frame is not a valid handshake")]
pub(crate) struct NoHandshake;

const ROLE_PEER: u8 = 1;
const ROLE_CLIENT: u8 = 2;

impl Dialler {
    /// Returns the address at which a peer asks to be dialled back.
    pub(crate) fn address(&self) -> Option<&str> {
        match self {
            Dialler::Peer { address, .. } => address.as_deref(),
            Dialler::Client => None,
        }
    }
}

impl Hello {
    pub(crate) fn of_peer(me: Identity, to: NodeId, address: Option<String>) -> Hello {
        let dialler = Dialler::Peer { node: me.node, incarnation: me.incarnation, address };
        Hello { version: PROTOCOL_VERSION, cluster: Some(me.cluster), to: Some(to), dialler }
    }

    pub(crate) fn of_client(cluster: Option<ClusterId>, to: Option<NodeId>) -> Hello {
        Hello { version: PROTOCOL_VERSION, cluster, to, dialler: Dialler::Client }
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.version);
        let (role, node, incarnation) = match self.dialler {
            Dialler::Peer { node, incarnation, .. } => (ROLE_PEER, node.0, incarnation.0),
            Dialler::Client => (ROLE_CLIENT, 0, 0),
        };
        out.put_u8(role);
        out.put_u8(u8::from(self.cluster.is_some()));
        out.put_u64_le(self.cluster.map_or(0, |cluster| cluster.0));
        out.put_u8(u8::from(self.to.is_some()));
        out.put_u64_le(self.to.map_or(0, |to| to.0));
        out.put_u64_le(node);
        out.put_u64_le(incarnation);
        out.put_slice(self.dialler.address().unwrap_or_default().as_bytes());
    }

    /// Decodes a hello. If its protocol version is unknown, all fields except `version` are placeholders.
    pub(crate) fn decode(mut body: Bytes) -> Result<Hello, NoHandshake> {
        let version = body.try_get_u16_le().map_err(|_| NoHandshake)?;
        if ![PROTOCOL_VERSION, HOST_PROTOCOL_VERSION].contains(&version) {
            return Ok(Hello { version, cluster: None, to: None, dialler: Dialler::Client });
        }
        if body.len() < HELLO_BYTES {
            return Err(NoHandshake);
        }
        let role = body.get_u8();
        let cluster = (body.get_u8() == 1).then_some(ClusterId(body.get_u64_le()));
        let to = (body.get_u8() == 1).then_some(NodeId(body.get_u64_le()));
        let node = NodeId(body.get_u64_le());
        let incarnation = Incarnation(body.get_u64_le());
        let dialler = match role {
            ROLE_PEER => Dialler::Peer { node, incarnation, address: decode_address(&body)? },
            ROLE_CLIENT if body.is_empty() => Dialler::Client,
            _ => return Err(NoHandshake),
        };
        Ok(Hello { version, cluster, to, dialler })
    }

    /// Checks the hello against `me`, the accepting node's identity. A peer must use `peer_version`, and must
    /// specify both the cluster and the node that it wants. A client may omit both. Connection limits and
    /// conflicts with other connections are checked later.
    pub(crate) fn judge(&self, me: &Identity, peer_version: u16) -> Result<(), Refused> {
        let is_peer = self.dialler != Dialler::Client;
        let expected_version = if is_peer { peer_version } else { PROTOCOL_VERSION };
        if self.version != expected_version {
            let reason = match self.version {
                PROTOCOL_VERSION | HOST_PROTOCOL_VERSION => {
                    "a host of many groups and a single node cannot be peers; check the addresses"
                        .to_owned()
                }
                other => format!(
                    "protocol version {other} is not supported, this node uses {peer_version}"
                ),
            };
            return Err(Refusal::WrongVersion.because(reason));
        }
        if self.cluster.map_or(is_peer, |cluster| cluster != me.cluster) {
            let theirs = self.cluster.map_or("none".to_owned(), |cluster| cluster.to_string());
            let reason = format!("this is cluster {}, not {theirs}", me.cluster);
            return Err(Refusal::WrongCluster.because(reason));
        }
        if let Dialler::Peer { node, incarnation, .. } = &self.dialler
            && *node == me.node
        {
            let reason = if *incarnation == me.incarnation {
                format!("the dialled address belongs to node {node} itself")
            } else {
                format!("two nodes have the id {node}")
            };
            return Err(Refusal::SameNode.because(reason));
        }
        if self.to.map_or(is_peer, |to| to != me.node) {
            let wanted = self.to.map_or("an unnamed node".to_owned(), |to| to.to_string());
            let reason = format!("this is node {}, not {wanted}", me.node);
            return Err(Refusal::WrongNode.because(reason));
        }
        Ok(())
    }
}

/// Decodes the address of a peer, which may be empty.
fn decode_address(bytes: &[u8]) -> Result<Option<String>, NoHandshake> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let address = std::str::from_utf8(bytes).map_err(|_| NoHandshake)?;
    check_any_address(address).map_err(|_| NoHandshake)?;
    Ok(Some(address.to_owned()))
}

impl HelloAnswer {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.version);
        let (code, reason) = match &self.verdict {
            Ok(()) => (0, ""),
            Err(refused) => (refused.refusal as u8, &*refused.reason),
        };
        out.put_u8(code);
        out.put_u64_le(self.identity.cluster.0);
        out.put_u64_le(self.identity.node.0);
        out.put_u64_le(self.identity.incarnation.0);
        out.put_slice(&reason.as_bytes()[..reason.len().min(REASON_BYTES_MAX)]);
    }

    /// Decodes an answer. Its format is the same in all protocol versions.
    pub(crate) fn decode(mut body: Bytes) -> Result<HelloAnswer, NoHandshake> {
        if body.len() < ANSWER_BYTES || body.len() > ANSWER_BYTES + REASON_BYTES_MAX {
            return Err(NoHandshake);
        }
        let version = body.get_u16_le();
        let code = body.get_u8();
        let identity = Identity {
            cluster: ClusterId(body.get_u64_le()),
            node: NodeId(body.get_u64_le()),
            incarnation: Incarnation(body.get_u64_le()),
        };
        let reason = one_line(&String::from_utf8_lossy(&body));
        let verdict = if code == 0 { Ok(()) } else { Err(Refusal::decode(code).because(reason)) };
        Ok(HelloAnswer { version, identity, verdict })
    }
}

impl Refusal {
    pub(crate) fn because(self, reason: String) -> Refused {
        Refused { refusal: self, reason }
    }

    fn decode(code: u8) -> Refusal {
        match code {
            1 => Refusal::WrongVersion,
            2 => Refusal::WrongCluster,
            3 => Refusal::WrongNode,
            4 => Refusal::SameNode,
            5 => Refusal::DuplicateNode,
            6 => Refusal::Busy,
            7 => Refusal::OtherIncarnation,
            8 => Refusal::Denied,
            _ => Refusal::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Identity =
        Identity { cluster: ClusterId(7), node: NodeId(1), incarnation: Incarnation(11) };
    const PEER: Hello = Hello {
        version: PROTOCOL_VERSION,
        cluster: Some(ClusterId(7)),
        to: Some(NodeId(1)),
        dialler: Dialler::Peer { node: NodeId(2), incarnation: Incarnation(22), address: None },
    };
    const CLIENT: Hello = Hello { cluster: None, dialler: Dialler::Client, ..PEER };

    fn peer_at(address: &str) -> Hello {
        let address = Some(address.to_owned());
        let dialler = Dialler::Peer { node: NodeId(2), incarnation: Incarnation(22), address };
        Hello { dialler, ..PEER }
    }

    fn refusal(hello: Hello) -> Refusal {
        hello.judge(&ME, PROTOCOL_VERSION).unwrap_err().refusal
    }

    #[test]
    fn hello_for_this_node_is_accepted() {
        assert_eq!(PEER.judge(&ME, PROTOCOL_VERSION), Ok(()));
        assert_eq!(CLIENT.judge(&ME, PROTOCOL_VERSION), Ok(()));
        assert_eq!(
            Hello { to: None, ..CLIENT }.judge(&ME, PROTOCOL_VERSION),
            Ok(()),
            "a client may accept any node"
        );
    }

    #[test]
    fn hello_for_another_node_is_refused() {
        let host = Hello { version: HOST_PROTOCOL_VERSION, ..PEER };
        assert_eq!(host.judge(&ME, HOST_PROTOCOL_VERSION), Ok(()));
        assert_eq!(refusal(host), Refusal::WrongVersion);
        assert!(
            PEER.judge(&ME, HOST_PROTOCOL_VERSION).unwrap_err().reason.contains("cannot be peers")
        );
        assert_eq!(refusal(Hello { version: 99, ..PEER }), Refusal::WrongVersion);
        assert_eq!(refusal(Hello { cluster: Some(ClusterId(8)), ..PEER }), Refusal::WrongCluster);
        assert_eq!(refusal(Hello { cluster: None, ..PEER }), Refusal::WrongCluster);
        assert_eq!(refusal(Hello { cluster: Some(ClusterId(8)), ..CLIENT }), Refusal::WrongCluster);
        assert_eq!(refusal(Hello { to: Some(NodeId(3)), ..PEER }), Refusal::WrongNode);
        assert_eq!(refusal(Hello { to: Some(NodeId(3)), ..CLIENT }), Refusal::WrongNode);
        assert_eq!(refusal(Hello { to: None, ..PEER }), Refusal::WrongNode);
        for incarnation in [ME.incarnation, Incarnation(12)] {
            let dialler = Dialler::Peer { node: ME.node, incarnation, address: None };
            assert_eq!(refusal(Hello { dialler, ..PEER }), Refusal::SameNode);
        }
    }

    #[test]
    fn handshake_frames_survive_encoding() {
        let whoever = Hello { cluster: None, to: None, ..CLIENT };
        for hello in [PEER, peer_at("[fe80::1]:7101"), CLIENT, whoever] {
            let mut out = BytesMut::new();
            hello.encode(&mut out);
            assert!(out.len() <= HANDSHAKE_BODY_BYTES_MAX);
            assert_eq!(Hello::decode(out.freeze()), Ok(hello));
        }
        let refused = Refused { refusal: Refusal::SameNode, reason: "same id".to_owned() };
        for verdict in [Ok(()), Err(refused)] {
            let answer = HelloAnswer { version: PROTOCOL_VERSION, identity: ME, verdict };
            let mut out = BytesMut::new();
            answer.encode(&mut out);
            assert!(out.len() <= HANDSHAKE_BODY_BYTES_MAX);
            assert_eq!(HelloAnswer::decode(out.freeze()), Ok(answer));
        }
    }

    #[test]
    fn hello_of_other_version_yields_its_version() {
        let mut out = BytesMut::new();
        out.put_u16_le(PROTOCOL_VERSION + 1);
        out.put_slice(b"whatever that version says");
        assert_eq!(refusal(Hello::decode(out.freeze()).unwrap()), Refusal::WrongVersion);
    }

    #[test]
    fn hello_with_invalid_address_is_refused() {
        let longest = "h".repeat(512);
        for (address, is_one) in [
            ("h:1", true),
            ("http://h/raft", true),
            (&*longest, true),
            (&*format!("h{longest}"), false),
            ("h\n:1", false),
        ] {
            let mut out = BytesMut::new();
            peer_at(address).encode(&mut out);
            assert_eq!(Hello::decode(out.freeze()).is_ok(), is_one, "{address}");
        }
        let mut out = BytesMut::new();
        CLIENT.encode(&mut out);
        out.put_slice(b"h:1");
        assert_eq!(Hello::decode(out.freeze()), Err(NoHandshake), "a client has no address");
    }

    test_support::properties! {
        fn handshake_decoders_do_not_panic(bytes: Vec<u8>) -> bool {
            // The test fails only if a decoder panics.
            let _ = (Hello::decode(bytes.clone().into()), HelloAnswer::decode(bytes.into()));
            true
        }
    }
}
