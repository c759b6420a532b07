//! Finds the id of a node that was started without `--id`.

use std::net::{ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use raft_rsm::{Cluster, NodeId, host_in};

/// Stands for the id of the node in paths and addresses.
pub(super) const PLACEHOLDER: &str = "{id}";

/// Returns this machine's host names: the value of `HOSTNAME`, and the name that the operating system
/// reports.
pub(crate) fn host_names() -> Vec<String> {
    let of_system = gethostname::gethostname().into_string();
    let names = std::env::var("HOSTNAME").into_iter().chain(of_system);
    names.map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

/// Derives the node id from this machine's host names. Tries each name in `hosts`, and returns the first id
/// found. If `cluster` lists a node under the name, the result is that node's id. Otherwise, if the name
/// ends with an ordinal, the result is that ordinal plus one, such as 1 for `kv-0`.
pub(super) fn of_hosts(hosts: &[String], cluster: &Cluster) -> Option<NodeId> {
    hosts.iter().find_map(|host| listed(host, cluster).or_else(|| by_ordinal(host, cluster)))
}

/// Returns the member that runs on this machine. The member's address must meet two conditions:
///
/// First, the address must contain one of the names in `hosts`. Unlike [`of_hosts`], this function does not
/// derive an id from an ordinal as in `db-1`, because that is only a guess. Second, the address must resolve
/// to an IP address of this machine. A matching name is not enough, because several Kubernetes namespaces may
/// each have a pod `kv-0`.
pub(crate) fn local_member(hosts: &[String], cluster: &Cluster) -> Option<NodeId> {
    let is_local = |id: &NodeId| {
        let found =
            cluster.address(*id).and_then(|address| (host_in(address), 0).to_socket_addrs().ok());
        found.into_iter().flatten().any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
    };
    hosts.iter().filter_map(|host| listed(host, cluster)).find(is_local)
}

/// Returns the node whose address has the host name `host`, if exactly one node matches. Either name may omit
/// trailing domain labels, so `kv-0` matches `kv-0.kv.example`.
fn listed(host: &str, cluster: &Cluster) -> Option<NodeId> {
    let is_same = |address: &str| {
        let mut labels = host_in(address).split('.').zip(host.split('.'));
        labels.all(|(listed, own)| listed.eq_ignore_ascii_case(own))
    };
    let mut found = cluster.addresses().filter(|(_, address)| is_same(address));
    found.next().filter(|_| found.next().is_none()).map(|(id, _)| id)
}

/// Returns the host name's ordinal plus one, such as 1 for `kv-0`. Returns `None` if `cluster` shows that
/// these hosts are numbered differently. For example, `kv-0` cannot be node 1 if `cluster` has `1=kv-1:7101`.
fn by_ordinal(host: &str, cluster: &Cluster) -> Option<NodeId> {
    let (stem, ordinal) = split_ordinal(host)?;
    let id = NodeId(ordinal.checked_add(1)?);
    let listed = cluster.address(id).and_then(|address| split_ordinal(host_in(address)));
    listed.is_none_or(|listed| listed.0 != stem || listed.1 == ordinal).then_some(id)
}

fn split_ordinal(host: &str) -> Option<(&str, u64)> {
    let (stem, ordinal) = host.split('.').next()?.rsplit_once('-')?;
    // A name such as `ip-10-0-0-1` encodes an IP address, so its last number is not an ordinal.
    let is_address = stem.rsplit('-').take(3).all(|part| part.parse::<u8>().is_ok());
    Some((stem, ordinal.parse().ok().filter(|_| !is_address)?))
}

/// Replaces `{id}` in a path with the node's id, unless the path exists with a literal `{id}` in it.
pub(super) fn with_id(path: &Path, id: NodeId) -> PathBuf {
    match path.to_str() {
        Some(text) if !path.exists() => text.replace(PLACEHOLDER, &id.to_string()).into(),
        Some(_) | None => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_follows_from_list_or_else_from_ordinal() {
        let numbers = "1=10.0.0.1:1,2=10.0.0.2:1";
        for (host, list, id) in [
            ("kv-0", numbers, Some(1)),
            ("my-kv-4.kv.example", numbers, Some(5)),
            ("kv-1", "1=kv-1.kv:1,2=kv-2.kv:1", Some(1)),
            ("Beta.example.org", "7=alpha:1,9=beta:1", Some(9)),
            ("db.west", "1=db.east:1,2=db.west:1", Some(2)),
            ("db", "1=db.east:1,2=db.west:1", None),
            ("kv-0", "1=kv-1:1,2=kv-2:1", None),
            ("ip-10-0-0-1", numbers, None),
            ("kv-18446744073709551615", numbers, None),
            ("laptop", numbers, None),
        ] {
            assert_eq!(
                of_hosts(&[host.to_owned()], &list.parse().unwrap()),
                id.map(NodeId),
                "{host}"
            );
        }
    }

    #[test]
    fn local_member_needs_its_name_and_a_local_address() {
        let cluster = "1=127.0.0.1:1,2=203.0.113.9:1".parse().unwrap();
        let member = |host: &str| local_member(&[host.to_owned()], &cluster);
        assert_eq!(["127.0.0.1", "kv-0", "laptop-1"].map(member), [Some(NodeId(1)), None, None]);
        assert_eq!(member("203.0.113.9"), None);
    }
}
