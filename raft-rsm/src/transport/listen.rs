//! Opens the ports of a node. A port has one socket for each address of its host name that this machine has,
//! because a peer or a client may be able to reach only one of them.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use raft_core::NodeId;

use super::plain::{PortAccess, is_public};
use crate::Cluster;
use crate::addresses::host_in;

/// How often the system is asked for a free port. It chooses the port for the first address, so the port may be
/// in use at another address.
const FREE_PORT_ATTEMPTS_MAX: usize = 16;

/// The sockets of one port, each with the address that it is bound to.
type Bound = Vec<(SocketAddr, TcpListener)>;

/// Opens a port of a node at `address`, `HOST:PORT`.
///
/// Debian maps a machine's own name to 127.0.1.1 in `/etc/hosts`, where other machines cannot reach it. So if
/// the host name resolves only to loopback addresses, and `cluster` has nodes on other machines, the port is
/// opened on all interfaces. Only in that case does the function also return a string: the `HOST:PORT` that
/// other machines can dial. An IP address, or a name that contains `localhost`, is never replaced in this
/// way.
///
/// # Errors
/// The address cannot be resolved or does not belong to this machine, `access` refuses it, or the port is in use.
pub fn bind_name(
    address: &str,
    node: NodeId,
    cluster: &Cluster,
    access: PortAccess,
) -> io::Result<(Bound, Option<String>)> {
    let mut addresses = Vec::from_iter(address.to_socket_addrs()?);
    if addresses.iter().any(is_public) {
        let sockets = bind_addresses(addresses, access)?;
        if !sockets.iter().any(|(open, _)| is_public(open)) {
            let problem =
                "of the addresses of this name, this machine has only the loopback address";
            return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, problem));
        }
        return Ok((sockets, None));
    }
    let is_localhost = address.contains("localhost") || address.parse::<SocketAddr>().is_ok();
    if is_localhost || !has_peer_elsewhere(node, cluster) {
        return Ok((bind_addresses(addresses, access)?, None));
    }
    for address in &mut addresses {
        let every_address = match address {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        address.set_ip(every_address);
    }
    let sockets = bind_addresses(addresses, access)?;
    let bound = sockets.first().ok_or(io::ErrorKind::AddrNotAvailable)?.0;
    tracing::warn!(name = address, address = %bound, "the name has only loopback addresses here; listening on all");
    let host = address.rsplit_once(':').map(|(host, _)| host);
    Ok((sockets, host.map(|host| format!("{host}:{}", bound.port()))))
}

/// Opens one port on each of these addresses that this machine has. Returns at least one socket, and those on
/// loopback addresses last. If the addresses have port 0, all sockets get the same free port.
///
/// # Errors
/// `access` refuses one of the addresses. Or the port cannot be opened at any address, or is in use at one of them,
/// where a caller would reach another program.
pub fn bind_addresses(mut addresses: Vec<SocketAddr>, access: PortAccess) -> io::Result<Bound> {
    addresses.iter().try_for_each(|address| access.check_listen(*address))?;
    addresses.sort_by_key(|address| !is_public(address));
    let wants_free_port = addresses.iter().any(|address| address.port() == 0);
    let mut attempts = 1;
    loop {
        let bound = bind_each(&addresses);
        let is_in_use = bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        if !is_in_use || !wants_free_port || attempts == FREE_PORT_ATTEMPTS_MAX {
            return bound;
        }
        attempts += 1;
    }
}

fn bind_each(addresses: &[SocketAddr]) -> io::Result<Bound> {
    let mut sockets = Bound::new();
    let mut first_error = None;
    for mut address in addresses.iter().copied() {
        if let Some((first, _)) = sockets.first() {
            address.set_port(first.port());
        }
        if sockets.iter().any(|(open, _)| covers(open, &address)) {
            continue;
        }
        match bind(address) {
            Ok(socket) => sockets.push(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            // No single kind of error means that the machine lacks the address. For example, a system without
            // IPv6 cannot even create the socket.
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    if sockets.is_empty() {
        let no_address = || io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
        return Err(first_error.unwrap_or_else(no_address));
    }
    Ok(sockets)
}

fn bind(address: SocketAddr) -> io::Result<(SocketAddr, TcpListener)> {
    let listener = TcpListener::bind(address)?;
    // Raise the listen backlog, because thousands of clients connect at once after a leader change. The
    // standard library's backlog holds only 128 connections, and each further one is delayed by a second.
    #[cfg(unix)]
    rustix::net::listen(&listener, 4096)?;
    Ok((listener.local_addr()?, listener))
}

/// Updates the sockets of a port after its host name has resolved to `found`. Opens a socket for each new
/// address that this machine has, and passes it through `wrap`. Closes the sockets of former addresses.
///
/// A port on loopback addresses never gets a public address, because that would expose it to other machines. A
/// public port keeps its former addresses until it has a public one of the current addresses.
pub fn follow_name<L>(
    name: &str,
    mut found: Vec<SocketAddr>,
    sockets: &mut Vec<(SocketAddr, L)>,
    wrap: impl Fn(TcpListener) -> io::Result<L>,
) {
    let Some(port) = sockets.first().map(|(open, _)| open.port()) else { return };
    let is_public_port = sockets.iter().any(|(open, _)| is_public(open));
    found.retain(|address| is_public_port || !is_public(address));
    let mut failures = Vec::new();
    for mut address in found.iter().copied() {
        address.set_port(port);
        if sockets.iter().any(|(open, _)| covers(open, &address)) {
            continue;
        }
        match bind(address).and_then(|(_, socket)| wrap(socket)) {
            Ok(socket) => {
                tracing::info!(name, %address, "the own name has a new address; listening there");
                sockets.push((address, socket));
            }
            Err(error) => failures.push((address, error)),
        }
    }
    let is_current = |open: &SocketAddr| found.iter().any(|address| covers(open, address));
    if sockets.iter().any(|(open, _)| is_current(open) && is_public(open) == is_public_port) {
        sockets.retain(|(open, _)| is_current(open));
        // The port is reachable, so the other addresses need no warning after each look-up.
        return;
    }
    for (address, error) in failures {
        tracing::warn!(name, %address, %error, "cannot listen on the new address of the own name");
    }
}

/// Returns whether a socket that is bound to `open` makes a socket for `address` needless.
fn covers(open: &SocketAddr, address: &SocketAddr) -> bool {
    open.ip().is_unspecified() || open.ip().to_canonical() == address.ip().to_canonical()
}

/// Returns whether any other node of the cluster is on a different machine. A name that cannot be resolved
/// counts as a different machine, because this machine's own names resolve even without a name server.
fn has_peer_elsewhere(node: NodeId, cluster: &Cluster) -> bool {
    let mut others = cluster.addresses().filter(|(id, _)| *id != node);
    others.any(|(_, address)| match (host_in(address), 0).to_socket_addrs() {
        Ok(mut found) => found.any(|found| is_public(&found)),
        Err(_) => true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_of_a_peer_counts_by_its_host() {
        let is_elsewhere =
            |url| has_peer_elsewhere(NodeId(1), &Cluster::new([(NodeId(2), url)]).unwrap());
        assert!(!is_elsewhere("http://127.0.0.1:8102/raft"));
        assert!(is_elsewhere("http://192.0.2.1/raft"));
    }

    fn listens_on(listen: &str, peer: &str) -> SocketAddr {
        let cluster = format!("1={listen},2={peer}").parse().unwrap();
        bind_name(listen, NodeId(1), &cluster, PortAccess::Anyone).unwrap().0[0].0
    }

    #[test]
    fn loopback_stays_closed_to_other_machines() {
        for peer in ["127.0.0.1:1", "10.0.0.2:1"] {
            for listen in ["127.0.0.1:0", "localhost:0"] {
                assert!(listens_on(listen, peer).ip().is_loopback(), "{listen}, {peer}");
            }
        }
    }

    /// No machine has this address, which is reserved for documentation.
    const ABSENT: &str = "192.0.2.1";

    fn addresses(ips: &[&str], port: u16) -> Vec<SocketAddr> {
        ips.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), port)).collect()
    }

    fn bind_addresses(addresses: Vec<SocketAddr>) -> io::Result<Bound> {
        super::bind_addresses(addresses, PortAccess::Anyone)
    }

    #[test]
    fn plain_port_is_refused_if_any_address_is_public() {
        for ips in [&["0.0.0.0"][..], &["::"], &["127.0.0.1", ABSENT]] {
            let error = super::bind_addresses(addresses(ips, 0), PortAccess::OwnUser).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{ips:?}");
        }
    }

    fn addresses_of(sockets: &Bound) -> Vec<SocketAddr> {
        sockets.iter().map(|(_, socket)| socket.local_addr().unwrap()).collect()
    }

    #[test]
    fn absent_address_is_skipped_unless_it_is_the_only_one() {
        let sockets = bind_addresses(addresses(&[ABSENT, "127.0.0.1"], 0)).unwrap();
        assert_eq!(addresses_of(&sockets), addresses(&["127.0.0.1"], sockets[0].0.port()));
        let error = bind_addresses(addresses(&[ABSENT], 0)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
    }

    /// Only Linux has all addresses of 127.0.0.0/8.
    #[cfg(target_os = "linux")]
    #[test]
    fn port_is_opened_on_all_addresses_and_never_shared() {
        let sockets =
            bind_addresses(addresses(&["127.0.0.2", "127.0.0.3", "127.0.0.2"], 0)).unwrap();
        let port = sockets[0].0.port();
        assert_eq!(addresses_of(&sockets), addresses(&["127.0.0.2", "127.0.0.3"], port));
        for ips in [["127.0.0.4", "127.0.0.3"], ["127.0.0.3", "127.0.0.7"]] {
            let error = bind_addresses(addresses(&ips, port)).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn port_follows_the_addresses_of_its_name() {
        let mut sockets = bind_addresses(addresses(&["127.0.0.5"], 0)).unwrap();
        let port = sockets[0].0.port();
        let mut after = |ips: &[&str]| {
            follow_name("name:0", addresses(ips, 0), &mut sockets, Ok);
            addresses_of(&sockets)
        };
        let both = ["127.0.0.5", "127.0.0.6"];
        assert_eq!(after(&both), addresses(&both, port));
        assert_eq!(after(&[ABSENT]), addresses(&both, port));
        assert_eq!(after(&["127.0.0.6", ABSENT]), addresses(&["127.0.0.6"], port));
    }
}
