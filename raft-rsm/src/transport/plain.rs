//! Decides who may use a connection without TLS.
//!
//! **Invariant: without TLS, and unless the user has opted out, data reaches only the own user and root on this
//! machine.** All ports and all dials ask [`PortAccess`], with the IP address that they are about to use. A check of
//! a host name would not do, because the name may later resolve to another address.

#[cfg(target_os = "linux")]
mod socket_owner;

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

/// The rule for the callers of a TCP port. The library's own ports follow it, and a program can apply it to its ports
/// too.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum PortAccess {
    /// The port must have a loopback address. On Linux, only the user of this process and root may connect.
    OwnUser,
    /// The port may have any address, and any program may connect.
    Anyone,
}

impl PortAccess {
    /// Returns the rule for a port. `is_insecure` says whether the user has allowed plain text on a network.
    #[must_use]
    pub fn of(has_tls: bool, is_insecure: bool) -> PortAccess {
        if has_tls || is_insecure { PortAccess::Anyone } else { PortAccess::OwnUser }
    }

    /// Checks the address of a port before it is opened.
    ///
    /// # Errors
    /// `PermissionDenied`, with the steps that secure the port. That is also the result if the kernel cannot name
    /// the users of a loopback address, because the port would refuse every caller.
    pub fn check_listen(self, address: SocketAddr) -> io::Result<()> {
        let problem = match self {
            PortAccess::Anyone => return Ok(()),
            PortAccess::OwnUser if is_public(&address) => {
                format!("every machine that reaches {address} could read and change all data")
            }
            PortAccess::OwnUser => match own_call(address) {
                Ok(Some(stranger)) => format!(
                    "the port would refuse every caller, because even its own user is {stranger}"
                ),
                // Opening the port reports an address that this machine lacks.
                Ok(None) | Err(_) => return Ok(()),
            },
        };
        Err(denied(format!(
            "without a key, {problem}. Run \
             `raftctl key cluster.key` once (services have this subcommand too), copy the file to all nodes and \
             clients, and run `export RAFT_TLS=cluster.key` there. In Rust, use `Tls::create_key` and \
             `ServeOptions::tls`. To serve plain text anyway, give --insecure (RAFT_INSECURE, \
             `ServeOptions::insecure`)"
        )))
    }

    /// Checks an accepted connection, before any of its data is used. The time of the check does not depend on the
    /// number of open connections.
    ///
    /// # Errors
    /// `PermissionDenied` if `local` is no loopback address, the peer belongs to another user, or the kernel cannot
    /// name its user. The text is meant for the peer and for the log. Any other kind means that the peer has left, or
    /// that the process has no free file descriptor.
    pub fn check_accepted(self, local: SocketAddr, peer: SocketAddr) -> io::Result<()> {
        if self == PortAccess::Anyone {
            return Ok(());
        }
        let stranger = match is_public(&local) {
            true => Some("on a network".to_owned()),
            false => stranger_at(local, peer, false)?,
        };
        let Some(stranger) = stranger else { return Ok(()) };
        Err(denied(format!(
            "this port has no TLS, so it serves only its own user and root, but the caller is {stranger}; call it \
             as that user, or secure the port with a key from `raftctl key` and --tls, or start the node with \
             --insecure"
        )))
    }

    /// Checks an address before it is dialled.
    pub(crate) fn check_dial(self, address: SocketAddr) -> io::Result<()> {
        if self == PortAccess::Anyone || !is_public(&address) {
            return Ok(());
        }
        Err(denied(format!("{} is no loopback address; {GIVE_KEY}", address.ip())))
    }

    /// Checks a dialled connection, because another user can take the port of a node that is down. Root is the
    /// operator of every user's nodes, so its clients may call any user. Any user can become root of a user
    /// namespace, so such a client may call only the users of that namespace.
    pub(crate) fn check_dialled(
        self,
        local: SocketAddr,
        peer: SocketAddr,
        is_client: bool,
    ) -> io::Result<()> {
        let is_operator = is_client && is_root();
        if self == PortAccess::Anyone || (is_operator && has_ids_for_all_users()) {
            return Ok(());
        }
        let Some(stranger) = stranger_at(local, peer, is_operator)? else { return Ok(()) };
        Err(denied(format!("the port belongs to {stranger}; {GIVE_KEY}")))
    }
}

const GIVE_KEY: &str = "without a key, no data is sent there; give the cluster's key with --tls (RAFT_TLS, or \
                        the method `tls` of the options), or allow plain text with --insecure (RAFT_INSECURE, \
                        `insecure`)";

pub(super) fn is_public(address: &SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

fn denied(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// Calls a free port at the IP address of `address`, and returns the result of [`stranger_at`] for that call.
fn own_call(address: SocketAddr) -> io::Result<Option<String>> {
    let port = TcpListener::bind((address.ip(), 0))?;
    let local = port.local_addr()?;
    let caller = TcpStream::connect_timeout(&local, Duration::from_secs(1))?;
    stranger_at(local, caller.local_addr()?, false)
}

/// Describes the user at the other end of a connection. Returns `None` for the own user and for root, and if this
/// process `is_operator`, for each user whom the kernel names.
#[cfg(target_os = "linux")]
fn stranger_at(
    local: SocketAddr,
    peer: SocketAddr,
    is_operator: bool,
) -> io::Result<Option<String>> {
    use self::socket_owner::Owner;
    let own = rustix::process::geteuid().as_raw();
    Ok(match socket_owner::of_peer(local, peer)? {
        Owner::User(user) if user == own || user == 0 || is_operator => None,
        Owner::User(user) => Some(format!("user {user}, and not user {own}")),
        Owner::Unknown(why) => Some(format!("a user whom the kernel cannot name ({why})")),
    })
}

/// Other systems do not tell a process who has connected over TCP.
#[cfg(not(target_os = "linux"))]
fn stranger_at(_: SocketAddr, _: SocketAddr, _: bool) -> io::Result<Option<String>> {
    Ok(None)
}

fn has_ids_for_all_users() -> bool {
    cfg_select! {
        target_os = "linux" => socket_owner::has_ids_for_all_users(),
        _ => true,
    }
}

fn is_root() -> bool {
    cfg_select! {
        unix => rustix::process::geteuid().is_root(),
        _ => false,
    }
}

#[test]
fn caller_on_a_network_is_not_the_own_user() {
    let [local, peer] = ["192.0.2.1:1", "192.0.2.2:2"].map(|it| it.parse().unwrap());
    let error = PortAccess::OwnUser.check_accepted(local, peer).unwrap_err();
    assert!(error.to_string().contains("the caller is on a network"), "{error}");
}
