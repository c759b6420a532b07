//! Finds free ports on the loopback interface.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
#[cfg(unix)]
use std::net::{Shutdown, TcpStream};
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// The ports that tests use. They are below the system's range of ephemeral ports.
const PORTS: Range<u32> = 10_000..30_000;

/// A test process reserves this many ports at once.
const BLOCK_PORTS: u32 = 100;

/// The maximum number of blocks that a process keeps. A long test gives up its oldest block.
const BLOCKS_MAX: usize = 30;

/// Returns an address with a free port. The port stays reserved even while the node that uses it is down:
/// neither the operating system nor a test in any process takes it.
pub fn free_address() -> String {
    static RESERVED: Mutex<Reserved> =
        Mutex::new(Reserved { blocks: VecDeque::new(), unused: 0..0 });
    let mut reserved = RESERVED.lock().unwrap();
    let mut addresses = PORTS.map(|_| format!("127.0.0.1:{}", reserved.next_port()));
    addresses.find(|address| TcpListener::bind(address).map(close).is_ok()).expect("a free port")
}

/// The TCP ports of this process. A UDP socket on the first port of a block reserves the block.
struct Reserved {
    /// The oldest block is first. On a system without UDP, the blocks are used without reservation.
    blocks: VecDeque<io::Result<UdpSocket>>,
    /// The remaining ports of the newest block.
    unused: Range<u32>,
}

impl Reserved {
    fn next_port(&mut self) -> u32 {
        if self.unused.is_empty() {
            self.reserve_block();
        }
        self.unused.next().unwrap()
    }

    fn reserve_block(&mut self) {
        let count = (PORTS.end - PORTS.start) / BLOCK_PORTS;
        // Nodes left over from an earlier test process may still be using that process's ports. So the first
        // block depends on the process id, and test processes rarely start with the same block.
        let first = match self.blocks.is_empty() {
            true => std::process::id() % count,
            false => (self.unused.end - PORTS.start) / BLOCK_PORTS,
        };
        let is_taken = |error: &io::Error| error.kind() == ErrorKind::AddrInUse;
        let (port, socket) = (first..first + count)
            .map(|block| PORTS.start + block % count * BLOCK_PORTS)
            .map(|port| (port, UdpSocket::bind(format!("127.0.0.1:{port}"))))
            .find(|(_, socket)| !socket.as_ref().is_err_and(is_taken))
            .expect("a free block of ports");
        self.unused = port..port + BLOCK_PORTS;
        self.blocks.push_back(socket);
        if self.blocks.len() > BLOCKS_MAX {
            self.blocks.pop_front();
        }
    }
}

/// Shuts the listener down instead of only dropping it. If another thread is spawning a child process, the
/// child briefly holds a copy of each socket. The shutdown frees the port despite that copy.
fn close(listener: TcpListener) {
    #[cfg(unix)]
    let _ = TcpStream::from(std::os::fd::OwnedFd::from(listener)).shutdown(Shutdown::Both);
    #[cfg(not(unix))]
    drop(listener);
}

/// Returns the members 1 to `count` with free addresses, in the form of `--cluster`.
pub fn free_members(count: usize) -> String {
    let addresses: Vec<_> = (0..count).map(|_| free_address()).collect();
    member_list(&addresses)
}

/// Returns the members 1, 2 and so on with these addresses, in the form of `--cluster`.
pub fn member_list(addresses: &[String]) -> String {
    let member = |(index, address): (usize, &String)| format!("{}={address}", index + 1);
    let members: Vec<_> = addresses.iter().enumerate().map(member).collect();
    members.join(",")
}
