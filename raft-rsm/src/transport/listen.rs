//! Opens the ports of a node.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use raft_core::NodeId;

use crate::Cluster;
use crate::addresses::host_in;

/// Opens a port of a node at `address`, `HOST:PORT`. The transports do this for
/// [`TcpOptions::listen`](super::TcpOptions::listen). A program can open the ports of other protocols
/// in the same way.
///
/// Debian maps a machine's own name to 127.0.1.1 in `/etc/hosts`, where other machines cannot reach it. So if
/// the host name resolves only to loopback addresses, and `cluster` has nodes on other machines, the port is
/// opened on all interfaces. Only in that case does the function also return a string: the `HOST:PORT` that
/// other machines can dial. An IP address, or a name that contains `localhost`, is never replaced in this
/// way.
///
/// # Errors
/// The address cannot be resolved, or the port is in use.
pub fn listen(
    address: &str,
    node: NodeId,
    cluster: &Cluster,
) -> io::Result<(TcpListener, Option<String>)> {
    let mut addresses = look_up(address)?;
    if addresses.iter().any(is_public) {
        addresses.retain(is_public);
        return Ok((bind(&addresses)?, None));
    }
    let is_localhost = address.contains("localhost") || address.parse::<SocketAddr>().is_ok();
    if is_localhost || !has_peer_elsewhere(node, cluster) {
        return Ok((bind(&addresses)?, None));
    }
    for address in &mut addresses {
        let every_address = match address {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        address.set_ip(every_address);
    }
    let listener = bind(&addresses)?;
    let bound = listener.local_addr()?;
    tracing::warn!(name = address, address = %bound, "the name has only loopback addresses here; listening on all");
    let host = address.rsplit_once(':').map(|(host, _)| host);
    Ok((listener, host.map(|host| format!("{host}:{}", bound.port()))))
}

fn bind(addresses: &[SocketAddr]) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(addresses)?;
    // Raise the listen backlog, because thousands of clients connect at once after a leader change. The
    // standard library's backlog holds only 128 connections, and each further one is delayed by a second.
    #[cfg(unix)]
    rustix::net::listen(&listener, 4096)?;
    Ok(listener)
}

fn look_up(name: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(name.to_socket_addrs()?.collect())
}

pub(super) fn is_public(address: &SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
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
        super::listen(listen, NodeId(1), &cluster).unwrap().0.local_addr().unwrap()
    }

    #[test]
    fn loopback_stays_closed_to_other_machines() {
        for peer in ["127.0.0.1:1", "10.0.0.2:1"] {
            for listen in ["127.0.0.1:0", "localhost:0"] {
                assert!(listens_on(listen, peer).ip().is_loopback(), "{listen}, {peer}");
            }
        }
    }
}
