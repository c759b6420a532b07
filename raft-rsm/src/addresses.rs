//! The list of addresses with which a client finds its cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use crate::identity::{Cluster, check_address, check_any_address};
use crate::quoted::Quoted;

/// Returns the host in `HOST:PORT` or in a URL, without the brackets of an IPv6 address.
#[must_use]
pub fn host_in(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_scheme, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    let authority = authority.rsplit_once('@').map_or(authority, |(_user, rest)| rest);
    let with_port = authority.rsplit_once(':').filter(|_| !authority.ends_with(']'));
    with_port.map_or(authority, |(host, _)| host).trim_matches(['[', ']'])
}

/// The addresses at which a client looks for its cluster: see [`crate::ConnectOptions`].
///
/// The text has one of two forms. Empty items are ignored, and so is whitespace around an item.
///
/// | form | example |
/// |---|---|
/// | plain addresses of some or all nodes, or of a load balancer | `node1:7101,node2:7101` |
/// | a [`Cluster`], which names the node at each address | `1=node1:7101,2=node2:7101` |
///
/// ```
/// use raft_rsm::Addresses;
///
/// let plain: Addresses = "node1:7101, node2:7101,".parse()?;
/// assert_eq!(plain.to_string(), "node1:7101,node2:7101");
/// assert!("http://node1:7101".parse::<Addresses>().is_err());
/// # Ok::<(), raft_rsm::ParseAddressesError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The addresses with the ids of their nodes. It is empty if the list has no ids.
    pub(crate) with_ids: Cluster,
    /// The addresses without ids. It is empty if the list has ids.
    pub(crate) plain: Vec<String>,
}

/// A text that does not describe [`Addresses`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}; expected HOST:PORT,HOST:PORT,... or ID=HOST:PORT,ID=HOST:PORT,...", self.problem())]
pub struct ParseAddressesError {
    part: String,
    problem: &'static str,
}

impl ParseAddressesError {
    /// Says which part of the text is wrong, and why. Unlike the whole message, it does not describe the syntax.
    #[must_use]
    pub fn problem(&self) -> String {
        format!("{}: {}", Quoted(&self.part), self.problem)
    }
}

impl Addresses {
    /// Returns a list of plain addresses, which are addresses without node ids. Like [`Cluster::new`], it
    /// accepts any text as an address, because the addresses of [`Streams`](crate::transport::Streams) need
    /// not be `HOST:PORT`.
    ///
    /// # Errors
    /// The list is empty, or an address is invalid.
    pub fn new(
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Addresses, ParseAddressesError> {
        let mut plain = Vec::new();
        let mut seen = BTreeSet::new();
        for address in addresses.into_iter().map(Into::into) {
            if let Err(problem) = check_any_address(&address) {
                return Err(ParseAddressesError { part: address, problem });
            }
            if seen.insert(address.clone()) {
                plain.push(address);
            }
        }
        if plain.is_empty() {
            return Err(ParseAddressesError { part: String::new(), problem: "the list is empty" });
        }
        Ok(Addresses { with_ids: Cluster::of([]), plain })
    }

    /// Returns the nodes with their ids, or `None` for a list of plain addresses.
    #[must_use]
    pub fn cluster(&self) -> Option<&Cluster> {
        self.plain.is_empty().then_some(&self.with_ids)
    }

    /// Returns the addresses.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let with_ids = self.with_ids.addresses().map(|(_, address)| address);
        with_ids.chain(self.plain.iter().map(String::as_str))
    }
}

impl From<Cluster> for Addresses {
    fn from(with_ids: Cluster) -> Addresses {
        Addresses { with_ids, plain: Vec::new() }
    }
}

impl From<&Cluster> for Addresses {
    fn from(cluster: &Cluster) -> Addresses {
        cluster.clone().into()
    }
}

impl From<&Addresses> for Addresses {
    fn from(addresses: &Addresses) -> Addresses {
        addresses.clone()
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.with_ids, self.plain.join(","))
    }
}

impl FromStr for Addresses {
    type Err = ParseAddressesError;

    fn from_str(text: &str) -> Result<Addresses, ParseAddressesError> {
        let error = |part: &str, problem| ParseAddressesError { part: part.to_owned(), problem };
        let parts: Vec<_> = text.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
        let has_ids = parts.first().ok_or_else(|| error(text, "the list is empty"))?.contains('=');
        let mut plain = Vec::new();
        let mut seen = BTreeSet::new();
        for part in &parts {
            let address = part.split_once('=').map_or(*part, |(_, address)| address.trim());
            check_typed(address).map_err(|problem| error(part, problem))?;
            if part.contains('=') != has_ids {
                return Err(error(part, "either all addresses have an id, or none"));
            }
            if !has_ids && seen.insert(address) {
                plain.push(address.to_owned());
            }
        }
        if !has_ids {
            return Ok(Addresses { with_ids: Cluster::of([]), plain });
        }
        let cluster = parts.join(",").parse::<Cluster>();
        cluster.map(Addresses::from).map_err(|wrong| error(&wrong.part, wrong.problem))
    }
}

/// Checks an address that a person has typed. [`check_address`] accepts any host. Without the stricter
/// checks here, the user would notice a typing error only at the client's deadline, as a failed DNS look-up.
fn check_typed(address: &str) -> Result<(), &'static str> {
    if address.contains("://") {
        return Err("an address is no URL, and has no scheme such as http://");
    }
    if address.contains([' ', '\t', '\n', ';']) && address.matches(':').count() > 1 {
        return Err("addresses are separated by commas");
    }
    if address.ends_with(']') {
        return Err("the address has no port");
    }
    check_address(address)?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let is_ipv6 = bare.split('%').next().is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
    let is_name = host.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_'));
    if is_ipv6 || is_name { Ok(()) } else { Err("the host is neither a name nor an IP address") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_parsed_and_printed() {
        for (text, printed, has_ids) in [
            ("a:1", "a:1", false),
            (" b:2 , a:1,b:2,\n", "b:2,a:1", false),
            ("[::1]:1,[fe80::1%2]:2,kv-0.kv_x:3", "[::1]:1,[fe80::1%2]:2,kv-0.kv_x:3", false),
            ("2 = b:2,, 1=10.0.0.1:1,", "1=10.0.0.1:1,2=b:2", true),
            ("1=::1:7101", "1=::1:7101", true),
        ] {
            let list: Addresses = text.parse().unwrap();
            assert_eq!((&*list.to_string(), list.cluster().is_some()), (printed, has_ids));
            assert_eq!(list.iter().count(), printed.split(',').count());
        }
    }

    #[test]
    fn wrong_list_is_refused_with_problem_and_form() {
        for (text, problem) in [
            ("", "empty"),
            (" , ", "empty"),
            ("a:1,2=b:2", "all addresses have an id"),
            ("1=a:1,b:2", "all addresses have an id"),
            ("a:1 b:2", "commas"),
            ("1=a:1 2=b:2", "commas"),
            ("1=a:1;2=b:2", "commas"),
            ("http://a:1", "URL"),
            ("1=https://a:1/", "URL"),
            ("a:1,b", "no port"),
            ("[::1]", "no port"),
            ("7101", "no port"),
            (":1", "no host"),
            ("a:1/", "port is not a number"),
            ("a:70000", "port is not a number"),
            ("1:a:7101", "neither a name"),
            ("[a:1", "neither a name"),
            ("me@a:1", "neither a name"),
            ("x=a:1", "id is not a number"),
            ("1=a:1,1=b:2", "id is given twice"),
        ] {
            let error = text.parse::<Addresses>().expect_err(text).to_string();
            assert!(error.contains(problem) && error.contains("expected HOST:PORT"), "{error}");
        }
    }
}

#[test]
fn host_is_found_in_addresses_and_urls() {
    for address in ["db:80", "http://db", "https://db?x=1:2", "http://user:word@db:80/raft#a"] {
        assert_eq!(host_in(address), "db");
    }
    assert_eq!(["[::1]:1", "http://[::1]/raft"].map(host_in), ["::1"; 2]);
}
