//! Reports the state of the node to systemd, as `sd_notify` does.

use std::ffi::OsStr;
use std::io;

/// Sends `state` to the socket in `NOTIFY_SOCKET`, if there is one. Never waits.
pub(crate) fn notify(state: &'static str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else {
        return;
    };
    let warn =
        move |error: io::Error| tracing::warn!(%error, "cannot send {state} to NOTIFY_SOCKET");
    let sent = match send(&socket, state, false) {
        // The queue of systemd's socket is full, which can happen because all units share it. A lost
        // `READY=1` would keep this unit from ever becoming active. So send the message from a separate
        // thread, which can block until there is room.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            let wait = move || send(&socket, state, true).unwrap_or_else(warn);
            std::thread::Builder::new().name("notify".to_owned()).spawn(wait).map(drop)
        }
        sent => sent,
    };
    sent.unwrap_or_else(warn);
}

#[cfg(target_os = "linux")]
fn send(socket: &OsStr, state: &str, may_wait: bool) -> io::Result<()> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(!may_wait)?;
    sender.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(not(target_os = "linux"))]
fn send(_: &OsStr, _: &str, _: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
