//! The identity of a node, and the addresses of a cluster's members.

mod deserialize;
mod group;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

pub use raft_core::Incarnation;
use raft_core::{Configuration, Member, NodeId};
use serde::{Deserialize, Serialize};
use tracing::Span;
use tracing::subscriber::NoSubscriber;

pub(crate) use self::group::GroupMap;
pub use self::group::{GroupId, GroupLabel};
use crate::maps::map_of;
use crate::quoted::Quoted;

/// The length limit of an address in bytes: a DNS name, a colon and a port.
const ADDRESS_BYTES_MAX: usize = 253 + 1 + 5;

/// The id of a cluster. Nodes with different cluster ids refuse to connect to each other.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

// The high half of an id is random. The low half tells where the cluster comes from, so that a handshake shows it:
// `Begin::Anew` takes it from the list of nodes, and each recovery adds 1 to its last byte. This is no proof, because
// two clusters can come from one list or one backup. So a client only refuses because of it, and never chooses.
impl ClusterId {
    const ORIGIN: u64 = u32::MAX as u64;
    const GENERATION: u64 = u8::MAX as u64;

    /// Returns an id with the same origin.
    pub(crate) fn redrawn(self, random: u64) -> ClusterId {
        ClusterId((random & !ClusterId::ORIGIN) | (self.0 & ClusterId::ORIGIN))
    }

    /// Returns the id for the cluster that a recovery makes of this one.
    pub(crate) fn successor(self, random: u64) -> ClusterId {
        let generation = self.0.wrapping_add(1) & ClusterId::GENERATION;
        ClusterId((self.0 & !ClusterId::GENERATION) | generation).redrawn(random)
    }

    /// Returns whether [`crate::Begin::Anew`] has founded this cluster with this list.
    pub(crate) fn is_of(self, list: &Cluster) -> bool {
        list.default_id().redrawn(self.0) == self
    }

    /// Returns whether up to 127 recoveries or restores may have made this cluster of the cluster `old`.
    pub(crate) fn replaces(self, old: ClusterId) -> bool {
        let changed = self.0 ^ old.0;
        let recoveries = self.0.wrapping_sub(old.0) & ClusterId::GENERATION;
        // Ids that a user has chosen may differ only at the end.
        let is_redrawn = changed > ClusterId::ORIGIN;
        is_redrawn
            && changed & ClusterId::ORIGIN <= ClusterId::GENERATION
            && (1..128).contains(&recoveries)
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

impl Identity {
    /// Returns whether the node is a [witness](crate::Options::witness).
    #[must_use]
    pub fn is_witness(&self) -> bool {
        crate::witness::is_witness_incarnation(self.incarnation)
    }
}

/// Returns the `tracing` span that adds the node's id to its log lines. The span has the level `ERROR`, so
/// that it is enabled whichever level the user has chosen.
pub(crate) fn node_span(id: NodeId) -> Span {
    span_if_subscribed(|| tracing::error_span!(parent: None, "node", id = id.0))
}

/// Creates a span only if `tracing` has a subscriber. Without one, its feature `log` turns each new span into
/// a log line at the span's level, so a healthy node would log errors.
pub(crate) fn span_if_subscribed(create: impl FnOnce() -> Span) -> Span {
    let has_subscriber = tracing::dispatcher::get_default(|it| !it.is::<NoSubscriber>());
    if has_subscriber { create() } else { Span::none() }
}

impl ClusterId {
    /// The cluster id of a node that has no data yet, during an automatic start. It is only a
    /// placeholder: clients and joining nodes must not treat it as the id of a real cluster.
    pub(crate) const NO_DATA: ClusterId = ClusterId(u64::from_be_bytes(*b"no data!"));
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

/// The members of a cluster with their addresses.
///
/// The text form, `ID=HOST:PORT,ID=HOST:PORT,...`, allows only TCP addresses. [`Cluster::new`] also takes the
/// addresses of [`Streams`](crate::transport::Streams) or of your own transport, which may be any text. In a
/// configuration file, write a cluster either in its text form, or as a map from ids to addresses of any
/// form.
///
/// ```
/// use raft_rsm::{Cluster, NodeId};
///
/// let cluster: Cluster = "1=node1:7101,2=node2:7101".parse()?;
/// assert_eq!(cluster, Cluster::new([(NodeId(1), "node1:7101"), (NodeId(2), "node2:7101")])?);
/// assert_eq!(cluster, serde_json::from_str(r#"{"1": "node1:7101", "2": "node2:7101"}"#)?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Cluster {
    addresses: BTreeMap<NodeId, String>,
}

/// A text or a list that does not describe a [`Cluster`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ParseClusterError {
    /// The whole text that was parsed. `None` if the error comes from [`Cluster::new`].
    text: Option<String>,
    pub(crate) part: String,
    pub(crate) problem: &'static str,
}

impl fmt::Display for ParseClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = Quoted(&self.part);
        let problem = self.problem;
        match self.text.as_deref().map(Quoted) {
            Some(text) => write!(
                f,
                "{part} in the cluster {text}: {problem}; expected ID=HOST:PORT,ID=HOST:PORT,..."
            ),
            None => write!(f, "{part} in the cluster: {problem}"),
        }
    }
}

impl Cluster {
    /// Returns the cluster with these members. An address is any text of 1 to 512 bytes without control
    /// characters. A node that uses the library's built-in TCP transport needs addresses of the form
    /// `HOST:PORT`, and checks the form when it starts.
    ///
    /// # Errors
    /// The list is empty, an id is 0, an address is invalid, or an id or an address is given twice.
    pub fn new(
        members: impl IntoIterator<Item = (NodeId, impl Into<String>)>,
    ) -> Result<Cluster, ParseClusterError> {
        let error = |part, problem| ParseClusterError { text: None, part, problem };
        let mut cluster = Cluster::of([]);
        let mut seen = BTreeSet::new();
        for (id, address) in members {
            let address = address.into();
            let added = cluster.add(id, &address, check_any_address, &mut seen);
            added.map_err(|problem| error(format!("{id}={address}"), problem))?;
        }
        if cluster.addresses.is_empty() {
            return Err(error(String::new(), "the list is empty"));
        }
        Ok(cluster)
    }

    fn add(
        &mut self,
        id: NodeId,
        address: &str,
        check: fn(&str) -> Result<(), &'static str>,
        seen: &mut BTreeSet<String>,
    ) -> Result<(), &'static str> {
        if id.0 == 0 {
            return Err("the id must be at least 1");
        }
        check(address)?;
        if !seen.insert(address.to_owned()) {
            return Err("the address is given twice");
        }
        match self.addresses.insert(id, address.to_owned()) {
            Some(_) => Err("the id is given twice"),
            None => Ok(()),
        }
    }

    /// Returns a list of nodes whose addresses are already checked. The list may be empty.
    pub(crate) fn of(nodes: impl IntoIterator<Item = (NodeId, String)>) -> Cluster {
        Cluster { addresses: map_of(nodes) }
    }

    /// Returns the members with their addresses, sorted by id.
    pub fn addresses(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.addresses.iter().map(|(id, address)| (*id, address.as_str()))
    }

    /// Returns the address of one member.
    #[must_use]
    pub fn address(&self, id: NodeId) -> Option<&str> {
        self.addresses.get(&id).map(String::as_str)
    }

    /// Returns the members as a list for [`crate::Transport::set_peers`]. The members in the list have no
    /// incarnations.
    #[must_use]
    pub fn to_members(&self) -> Vec<Member> {
        self.addresses().map(|(id, address)| Member::new(id, address)).collect()
    }

    /// Returns a configuration in which all members are voters. The members have no incarnations yet. The
    /// first leader adds the incarnation of each member that it hears from.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration::of_members(self.to_members(), [], [])
    }

    /// Returns a cluster id that depends only on the members and their addresses. It is the FNV-1a hash of
    /// the text form, which is sorted by id. A new cluster gets this id only if its nodes cannot agree on a random
    /// one: see [`crate::Begin::storage`].
    #[must_use]
    pub fn default_id(&self) -> ClusterId {
        hash(&self.to_string())
    }

    /// Returns whether the texts of all addresses name this machine.
    pub(crate) fn is_loopback(&self) -> bool {
        self.addresses().map(|(_, address)| crate::host_in(address)).all(|host| {
            host.eq_ignore_ascii_case("localhost")
                || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
        })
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
        let mut cluster = Cluster::of([]);
        let mut seen = BTreeSet::new();
        for part in text.split(',') {
            let part = part.trim();
            let error = |problem| ParseClusterError {
                text: Some(text.to_owned()),
                part: part.to_owned(),
                problem,
            };
            let (id, address) = part.split_once('=').ok_or_else(|| error("'=' is missing"))?;
            let id = id.trim().parse().map_err(|_| error("the id is not a number"))?;
            cluster.add(NodeId(id), address.trim(), check_address, &mut seen).map_err(error)?;
        }
        Ok(cluster)
    }
}

/// Checks an address of any form, such as one that the application dials itself. The address appears in
/// handshakes and in log lines, so it must be short and have no control characters.
pub(crate) fn check_any_address(address: &str) -> Result<(), &'static str> {
    if address.is_empty() {
        return Err("the address is empty");
    }
    if address.len() > Member::ADDRESS_BYTES_MAX {
        return Err("the address is too long");
    }
    if address.chars().any(char::is_control) {
        return Err("the address has a control character in it");
    }
    Ok(())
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
    fn cluster_of_values_takes_any_address() {
        let of = |members: &[(u64, &str)]| {
            Cluster::new(members.iter().map(|(id, address)| (NodeId(*id), *address)))
        };
        let cluster = of(&[(2, "/run/a b,c.socket"), (1, "http://a/raft?x=1")]).unwrap();
        assert_eq!(cluster.address(NodeId(2)), Some("/run/a b,c.socket"));
        for (members, problem) in [
            (&[][..], "the list is empty"),
            (&[(0, "a")], "at least 1"),
            (&[(1, "")], "the address is empty"),
            (&[(1, "a\nb")], "control character"),
            (&[(1, &"a".repeat(513))], "too long"),
            (&[(1, "a"), (1, "b")], "id is given twice"),
            (&[(1, "a"), (2, "a")], "address is given twice"),
        ] {
            let error = of(members).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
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
