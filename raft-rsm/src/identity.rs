//! The identity of a node, and the addresses of a cluster's members.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::str::FromStr;

pub use raft_core::Incarnation;
use raft_core::{Configuration, Member, NodeId};
use serde::{Deserialize, Serialize};

use crate::quoted::Quoted;

/// The length limit of an address in bytes: a DNS name, a colon and a port.
const ADDRESS_BYTES_MAX: usize = 253 + 1 + 5;

/// The id of a cluster. Nodes with different cluster ids refuse to connect to each other.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

/// Identifies one Raft group among those on a set of hosts. The user chooses it. `u64::MAX` is reserved.
// Users must be able to write `GroupId(7)`, so the type is exhaustive like the other ids.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId(pub u64);

/// Its hash has no random key, so that a simulated run can be repeated.
pub(crate) type GroupMap<V> = HashMap<GroupId, V, BuildHasherDefault<DefaultHasher>>;

impl GroupId {
    /// Reserved for the messages between the hosts themselves.
    pub(crate) const HOST: GroupId = GroupId(u64::MAX);

    /// Returns the default priority of this group's replica on `host`. It is a rendezvous hash, so each
    /// voter has the highest priority in an equal share of the groups.
    pub(crate) fn priority_on(self, host: NodeId) -> u32 {
        u32::try_from(crate::runtime::random::hash([self.0, host.0]) >> 32).unwrap_or_default()
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The identity of a node. The data directory stores it, and the node sends it in each handshake.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster of the node.
    pub cluster: ClusterId,
    /// The id of the node in its cluster.
    pub node: NodeId,
    /// Identifies the data directory of the node. If the node gets a new data directory, it also
    /// gets a new incarnation.
    pub incarnation: Incarnation,
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A text that is not a [`ClusterId`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} is not a cluster id; expected 16 hexadecimal digits, such as 3f9c0a17d24be685", Quoted(.text))]
pub struct ParseClusterIdError {
    text: String,
}

/// Reads the form that `Display` writes. It requires all 16 digits, so an id that was copied
/// incompletely is an error.
impl FromStr for ClusterId {
    type Err = ParseClusterIdError;

    fn from_str(text: &str) -> Result<ClusterId, ParseClusterIdError> {
        let complete = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u64::from_str_radix(text, 16).ok().filter(|_| complete);
        id.map(ClusterId).ok_or_else(|| ParseClusterIdError { text: text.to_owned() })
    }
}

/// The members of a cluster with their addresses, such as `1=127.0.0.1:7101,2=127.0.0.1:7102`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    addresses: BTreeMap<NodeId, String>,
}

/// A text that does not describe a [`Cluster`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} in the cluster {}: {problem}; expected ID=HOST:PORT,ID=HOST:PORT,...", Quoted(.part), Quoted(.text))]
pub struct ParseClusterError {
    text: String,
    pub(crate) part: String,
    pub(crate) problem: &'static str,
}

impl Cluster {
    /// Returns a list of nodes whose addresses are already checked. The list may be empty.
    pub(crate) fn of(nodes: impl IntoIterator<Item = (NodeId, String)>) -> Cluster {
        Cluster { addresses: nodes.into_iter().collect() }
    }

    /// Returns the members with their addresses, `HOST:PORT`, sorted by id.
    pub fn addresses(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.addresses.iter().map(|(id, address)| (*id, address.as_str()))
    }

    /// Returns the address of one member, `HOST:PORT`.
    #[must_use]
    pub fn address(&self, id: NodeId) -> Option<&str> {
        self.addresses.get(&id).map(String::as_str)
    }

    /// Returns the members as a list for [`crate::Transport::set_peers`]. The list names no
    /// incarnations.
    #[must_use]
    pub fn to_members(&self) -> Vec<Member> {
        self.addresses().map(|(id, address)| Member::new(id, address)).collect()
    }

    /// Returns a configuration in which all members are voters. The configuration names no
    /// incarnations. The first leader adds the incarnation of each member that it hears from.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration::of_members(self.to_members(), [], [])
    }

    /// Returns a cluster id that depends only on the members and their addresses. It is the FNV-1a
    /// hash of the text form, which is sorted by id. If all nodes get the same members for the
    /// first start of their cluster, they agree on this id. Later, members and addresses may
    /// change, but the id in the data directories stays the same.
    #[must_use]
    pub fn default_id(&self) -> ClusterId {
        hash(&self.to_string())
    }
}

/// Returns the FNV-1a hash of a text, as a cluster id.
pub(crate) fn hash(text: &str) -> ClusterId {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    ClusterId(text.bytes().fold(OFFSET, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME)))
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (id, address)) in self.addresses.iter().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(f, "{comma}{id}={address}")?;
        }
        Ok(())
    }
}

impl FromStr for Cluster {
    type Err = ParseClusterError;

    fn from_str(text: &str) -> Result<Cluster, ParseClusterError> {
        let mut addresses = BTreeMap::new();
        for part in text.split(',') {
            let part = part.trim();
            let error = |problem| ParseClusterError {
                text: text.to_owned(),
                part: part.to_owned(),
                problem,
            };
            let (id, address) = part.split_once('=').ok_or_else(|| error("'=' is missing"))?;
            let id = id.trim().parse().map_err(|_| error("the id is not a number"))?;
            if id == 0 {
                return Err(error("the id must be at least 1"));
            }
            let address = address.trim();
            check_address(address).map_err(error)?;
            if addresses.values().any(|other| other == address) {
                return Err(error("the address is given twice"));
            }
            if addresses.insert(NodeId(id), address.to_owned()).is_some() {
                return Err(error("the id is given twice"));
            }
        }
        Ok(Cluster { addresses })
    }
}

/// Checks the form of an address, `HOST:PORT`. The host is not resolved.
///
/// # Errors
/// Returns the problem with the address.
pub fn check_address(address: &str) -> Result<(), &'static str> {
    if address.len() > ADDRESS_BYTES_MAX {
        return Err("the address is too long");
    }
    if address.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err("the address has white space in it");
    }
    let (host, port) = address.rsplit_once(':').ok_or("the address has no port")?;
    if host.is_empty() {
        return Err("the address has no host");
    }
    if port.parse::<u16>().is_err() {
        return Err("the port is not a number from 0 to 65535");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_text_is_parsed_and_printed() {
        let cluster: Cluster = "2=b:7102, 1=127.0.0.1:7101,3=[::1]:7103".parse().unwrap();
        assert_eq!(cluster.to_string(), "1=127.0.0.1:7101,2=b:7102,3=[::1]:7103");
        assert_eq!(cluster.address(NodeId(3)), Some("[::1]:7103"));
        let configuration = cluster.configuration();
        let address = |id| configuration.member(NodeId(id)).map(|member| &*member.address);
        assert_eq!(
            [1, 2, 3].map(address),
            [Some("127.0.0.1:7101"), Some("b:7102"), Some("[::1]:7103")]
        );
    }

    #[test]
    fn default_cluster_id_ignores_member_order() {
        let id = |text: &str| text.parse::<Cluster>().unwrap().default_id();
        assert_eq!(id("1=a:1,2=b:2"), id("2=b:2,1=a:1"));
        assert_ne!(id("1=a:1,2=b:2"), id("1=a:1,2=b:3"));
    }

    #[test]
    fn cluster_id_is_parsed_as_printed() {
        for id in [0, 0xab, u64::MAX].map(ClusterId) {
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        for text in ["", "ab", "+00000000000000a", "0x000000000000ab", "00000000000000abc"] {
            let error = text.parse::<ClusterId>().expect_err(text).to_string();
            assert!(error.contains("16 hexadecimal digits"), "{error}");
        }
    }

    #[test]
    fn invalid_cluster_text_is_refused() {
        for text in [
            "",
            "1",
            "1=",
            "x=a:1",
            "1=a",
            "1=a:b",
            "1=:1",
            "1=a b:1",
            "0=a:1",
            "1=a:1,",
            "1=a:1,1=b:2",
            "1=a:1,2=a:1",
        ] {
            let error = text.parse::<Cluster>().expect_err(text).to_string();
            assert!(error.contains("expected ID=HOST:PORT"), "{error}");
        }
    }
}
