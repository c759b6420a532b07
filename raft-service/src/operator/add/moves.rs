//! Decides whether a member has moved, if the operator lists it with another address than the cluster has.
//!
//! **Invariant: a listed address replaces a recorded one only on evidence of a move.** The operator may reach the
//! nodes through forwarded ports. If the cluster recorded those, clients could not find the leader, and a node that
//! has lost its disk could not rejoin. From the operator's machine, this looks exactly like a move of all nodes: only
//! the listed addresses answer, and the cluster is healthy. So the members dial both addresses themselves.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use futures::future::{join, join_all};
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::IDENTIFY_TIMEOUT;
use crate::addresses::host_of;
use crate::operator::Client;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Stays,
    Moved,
    Unknown,
}

/// Whether the members reach a node at an address. A field is `None` if no such member can tell.
#[derive(Copy, Clone, Debug)]
pub(super) struct Reached {
    by_peer: Option<bool>,
    by_itself: Option<bool>,
}

impl Reached {
    pub(super) async fn ask(client: &Client, members: &Configuration, wanted: &Member) -> Reached {
        let ask = async |id: NodeId| {
            Some((id, timeout(IDENTIFY_TIMEOUT, client.reaches(id, wanted)).await.ok()?.ok()?))
        };
        let ids = Vec::from_iter(members.members().into_iter().map(|it| it.id));
        let mut reached = Reached { by_peer: None, by_itself: None };
        for (id, answer) in join_all(ids.into_iter().map(ask)).await.into_iter().flatten() {
            match id == wanted.id {
                true => reached.by_itself = Some(answer),
                false => reached.by_peer = reached.by_peer.max(Some(answer)),
            }
        }
        reached
    }

    pub(super) fn by_cluster(self) -> Option<bool> {
        self.by_peer.or(self.by_itself)
    }
}

#[derive(Copy, Clone, Debug)]
struct Evidence {
    recorded: Reached,
    listed: Reached,
    operator_reaches_recorded: bool,
    /// Whether the operator shares the nodes' network: it reaches another member at its recorded address, or sees
    /// that this member [`has_left_its_port`].
    operator_is_inside: bool,
    /// Whether the listed address is a loopback address, and the recorded one is not.
    becomes_local: bool,
}

impl Evidence {
    fn verdict(self) -> Verdict {
        let recorded = self.recorded.by_cluster();
        let has_moved = match recorded {
            Some(true) => return Verdict::Stays,
            // A node also reaches itself at a loopback address, which is useless to other machines.
            Some(false) if self.becomes_local => self.listed.by_peer == Some(true),
            Some(false) => self.listed.by_cluster() == Some(true),
            // Releases up to 0.1.4 do not dial on request, so only the operator's view remains.
            None => {
                self.operator_is_inside && !self.operator_reaches_recorded && !self.becomes_local
            }
        };
        if has_moved {
            Verdict::Moved
        } else if self.operator_reaches_recorded {
            Verdict::Stays
        } else {
            Verdict::Unknown
        }
    }
}

/// `listed` has the listed address of `member`, and the incarnation that the operator has found there.
pub(super) async fn judge(
    client: &Client,
    members: &Configuration,
    member: &Member,
    listed: &Member,
) -> Verdict {
    // A node that has lost its disk has not moved, although its incarnation has changed.
    let recorded = match listed.incarnation == member.incarnation {
        true => member.clone(),
        false => Member::new(member.id, &member.address),
    };
    let mut peers = members.members();
    peers.retain(|it| it.id != member.id);
    let peers = Vec::from_iter(peers.into_iter().map(|it| operator_reaches(client, it)));
    let by_operator = join(operator_reaches(client, &recorded), join_all(peers));
    let by_members =
        join(Reached::ask(client, members, &recorded), Reached::ask(client, members, listed));
    let becomes_local = is_loopback(&listed.address) && !is_loopback(&member.address);
    let port_check = has_left_its_port(&member.address, &listed.address);
    let ((operator_reaches_recorded, peers), (recorded, listed)) =
        join(by_operator, by_members).await;
    let lacks_evidence = recorded.by_cluster().is_none() && !operator_reaches_recorded;
    let operator_is_inside = peers.contains(&true)
        || (lacks_evidence && timeout(IDENTIFY_TIMEOUT, port_check).await == Ok(true));
    Evidence { recorded, listed, operator_reaches_recorded, operator_is_inside, becomes_local }
        .verdict()
}

async fn operator_reaches(client: &Client, member: &Member) -> bool {
    let connector = client.connector();
    connector.identify(&member.address, IDENTIFY_TIMEOUT).await.is_ok_and(|found| {
        member.is(found.node, found.incarnation)
            && connector.cluster_id().is_none_or(|it| it == found.cluster)
    })
}

/// Returns whether both addresses are on one machine, and that machine refuses connections to the recorded port.
/// Silence is no evidence, because a firewall may hide that port from the operator.
async fn has_left_its_port(recorded: &str, listed: &str) -> bool {
    if crate::streams::current().is_some() {
        return false;
    }
    let (Ok(old), Ok(new)) = join(lookup_host(recorded), lookup_host(listed)).await else {
        return false;
    };
    let old = Vec::from_iter(old);
    is_same_machine(&old, &Vec::from_iter(new)) && is_closed(&old).await
}

/// A loopback address does not count, because it means different machines to the operator and to the node.
fn is_same_machine(old: &[SocketAddr], new: &[SocketAddr]) -> bool {
    let is_shared = |ip: IpAddr| {
        !ip.to_canonical().is_loopback()
            && !ip.is_unspecified()
            && old.iter().any(|it| it.ip() == ip)
    };
    !new.is_empty() && new.iter().map(SocketAddr::ip).all(is_shared)
}

async fn is_closed(port: &[SocketAddr]) -> bool {
    TcpStream::connect(port).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const YES: Reached = Reached { by_peer: Some(true), by_itself: Some(true) };
    const NO: Reached = Reached { by_peer: Some(false), by_itself: Some(false) };
    const OLDER: Reached = Reached { by_peer: None, by_itself: None };

    fn outside(recorded: Reached, listed: Reached) -> Evidence {
        Evidence {
            recorded,
            listed,
            operator_reaches_recorded: false,
            operator_is_inside: false,
            becomes_local: false,
        }
    }

    #[test]
    fn member_stays_where_the_cluster_reaches_it() {
        assert_eq!(outside(YES, NO).verdict(), Verdict::Stays);
        assert_eq!(outside(YES, YES).verdict(), Verdict::Stays);
    }

    #[test]
    fn member_moves_only_to_an_address_that_peers_reach() {
        assert_eq!(outside(NO, YES).verdict(), Verdict::Moved);
        let only_itself = Reached { by_itself: Some(true), ..NO };
        assert_eq!(outside(only_itself, YES).verdict(), Verdict::Moved);
        assert_eq!(outside(NO, only_itself).verdict(), Verdict::Unknown);
    }

    #[test]
    fn single_member_cannot_confirm_a_loopback_address() {
        let alone = outside(Reached { by_peer: None, ..NO }, Reached { by_peer: None, ..YES });
        assert_eq!(alone.verdict(), Verdict::Moved);
        assert_eq!(Evidence { becomes_local: true, ..alone }.verdict(), Verdict::Unknown);
    }

    #[test]
    fn only_an_equal_network_address_is_the_same_machine() {
        let is_same = |old: &str, new: &str| {
            is_same_machine(&[old.parse().unwrap()], &[new.parse().unwrap()])
        };
        assert!(is_same("192.0.2.1:1", "192.0.2.1:2"));
        assert!(!is_same("192.0.2.1:1", "192.0.2.2:1"));
        assert!(!is_same("127.0.0.1:1", "127.0.0.1:2"));
    }

    #[tokio::test]
    async fn port_is_closed_only_without_a_listener() {
        let address: SocketAddr = test_support::free_address().parse().unwrap();
        assert!(is_closed(&[address]).await);
        let _listener = std::net::TcpListener::bind(address).unwrap();
        assert!(!is_closed(&[address]).await);
    }

    #[test]
    fn older_nodes_are_judged_only_from_inside_their_network() {
        assert_eq!(outside(OLDER, OLDER).verdict(), Verdict::Unknown);
        let inside = Evidence { operator_is_inside: true, ..outside(OLDER, OLDER) };
        assert_eq!(inside.verdict(), Verdict::Moved);
        assert_eq!(Evidence { becomes_local: true, ..inside }.verdict(), Verdict::Unknown);
        assert_eq!(
            Evidence { operator_reaches_recorded: true, ..inside }.verdict(),
            Verdict::Stays
        );
    }
}
