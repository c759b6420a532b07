//! Asks Linux which user owns the other end of a TCP connection on this machine: see `sock_diag(7)`.
//!
//! The request names one socket, so the kernel answers from its hash table. Reading `/proc/net/tcp` would take
//! longer with each open connection.
//!
//! **Invariant: only an open socket with both ports of the connection names a user.** The kernel reports user 0 for
//! a socket that its process has closed, so a stranger who sends a request and closes at once would pass for root.
//! And if the socket is gone, the kernel answers with any listener on the same port.

use std::net::{IpAddr, SocketAddr};
use std::{fs, io};

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
/// With the index of the loopback interface, the kernel also finds a socket that is bound to that interface.
const LOOPBACK_INTERFACE: u32 = 1;

/// The length of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The length of `nlmsghdr` and `inet_diag_msg`. The kernel drops the attributes that follow.
const ANSWER_BYTES: usize = 88;

// The offsets of fields in an answer.
const TYPE_AT: usize = 4;
const ERROR_AT: usize = 16;
const PORTS_AT: usize = 20;
const USER_AT: usize = 80;
const INODE_AT: usize = 84;

/// Within a user namespace, the kernel reports this id for every user who has no id there.
const OVERFLOW_USER: u32 = 65534;

#[derive(Debug)]
pub(super) enum Owner {
    User(u32),
    /// The kernel does not name the user, for this reason.
    Unknown(io::Error),
}

/// Returns the owner of the socket at `peer` that is connected to `local`.
///
/// # Errors
/// The peer has closed its socket, or this process cannot open another one.
pub(super) fn of_peer(local: SocketAddr, peer: SocketAddr) -> io::Result<Owner> {
    let answer = match ask(local, peer) {
        Ok(answer) => answer,
        Err(error @ (Errno::MFILE | Errno::NFILE)) => return Err(error.into()),
        Err(error) => return Ok(Owner::Unknown(error.into())),
    };
    if field(&answer, PORTS_AT) != ports(local, peer) {
        return Ok(Owner::Unknown(Errno::NOENT.into()));
    }
    if field(&answer, INODE_AT) == [0; 4] {
        return Err(io::Error::new(io::ErrorKind::NotConnected, "the other side has left"));
    }
    let user = u32::from_ne_bytes(field(&answer, USER_AT));
    if user == OVERFLOW_USER && !has_ids_for_all_users() {
        return Ok(Owner::Unknown(io::Error::other("it may be outside of this user namespace")));
    }
    Ok(Owner::User(user))
}

fn ask(local: SocketAddr, peer: SocketAddr) -> Result<[u8; ANSWER_BYTES], Errno> {
    let protocol = Some(netlink::SOCK_DIAG);
    let kernel =
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    // The kernel queues its answer before `send` returns.
    send(&kernel, &request(local, peer), SendFlags::DONTWAIT)?;
    let mut answer = [0; ANSWER_BYTES];
    let (length, _) = recv(&kernel, &mut answer, RecvFlags::DONTWAIT)?;
    match u16::from_ne_bytes(field(&answer, TYPE_AT)) {
        SOCK_DIAG_BY_FAMILY if length == ANSWER_BYTES => Ok(answer),
        NLMSG_ERROR => match i32::from_ne_bytes(field(&answer, ERROR_AT)) {
            code @ -4095..0 => Err(Errno::from_raw_os_error(-code)),
            _ => Err(Errno::PROTO),
        },
        _ => Err(Errno::PROTO),
    }
}

fn request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let is_v4 = peer.ip().to_canonical().is_ipv4();
    let family = if is_v4 { AddressFamily::INET } else { AddressFamily::INET6 };
    let sequence_and_sender = [0; 8];
    let all_states = [0xff; 4];
    let no_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_sender,
        &[family.as_raw().to_le_bytes()[0], IPPROTO_TCP, 0, 0],
        &all_states,
        &ports(local, peer),
        &padded(peer.ip()),
        &padded(local.ip()),
        &LOOPBACK_INTERFACE.to_ne_bytes(),
        &no_cookie,
    ]
    .concat()
}

/// Returns the source port and the destination port, as the peer's socket has them.
fn ports(local: SocketAddr, peer: SocketAddr) -> [u8; 4] {
    ((u32::from(peer.port()) << 16) | u32::from(local.port())).to_be_bytes()
}

fn padded(address: IpAddr) -> [u8; 16] {
    match address.to_canonical() {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

fn field<const N: usize>(answer: &[u8; ANSWER_BYTES], at: usize) -> [u8; N] {
    std::array::from_fn(|index| answer[at + index])
}

/// Returns whether the user namespace of this process maps all ids, as the initial one does.
pub(super) fn has_ids_for_all_users() -> bool {
    let map = fs::read_to_string("/proc/self/uid_map");
    map.is_ok_and(|map| map.split_whitespace().eq(["0", "0", "4294967295"]))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn open_socket_names_its_user_and_closed_one_does_not() {
        let own = rustix::process::geteuid().as_raw();
        for address in ["127.0.0.1:0", "127.0.0.2:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            let Ok(port) = TcpListener::bind(address) else {
                return test_support::skip("the loopback interface has no IPv6");
            };
            let local = port.local_addr().unwrap();
            let client = TcpStream::connect(local).unwrap();
            let (_accepted, peer) = port.accept().unwrap();
            client.shutdown(Shutdown::Write).unwrap();
            let owner = of_peer(local, peer).unwrap();
            assert_matches!(owner, Owner::User(user) if user == own, "{address}: {owner:?}");
            drop(client);
            // A child process of another test may hold a copy of the socket for a moment.
            let error = test_support::eventually("the close", || of_peer(local, peer).err());
            assert_eq!(error.kind(), io::ErrorKind::NotConnected);
        }
    }

    #[test]
    fn listener_or_free_port_names_no_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = "127.0.0.1:1".parse().unwrap();
        for peer in [listener.local_addr().unwrap(), "127.0.0.1:2".parse().unwrap()] {
            assert_matches!(of_peer(local, peer), Ok(Owner::Unknown(_)), "{peer}");
        }
    }
}
