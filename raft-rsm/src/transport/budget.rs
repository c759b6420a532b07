//! Divides the process's file descriptors between client connections and everything else.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The number of descriptors that are reserved for the program itself: its standard streams, its runtime, DNS
/// lookups, and connections that are about to be refused.
const PROGRAM_FILES: usize = 32;
/// The number of descriptors that are reserved for each node, for its storage and its peers.
const NODE_FILES: usize = 48;
/// The number of connections that each port is allowed even when the budget is used up.
pub(super) const CONNECTIONS_MIN: usize = 8;
/// The lowest limit on open files with which a node starts.
pub(crate) const OPEN_FILES_MIN: usize = 64;

static PORTS: AtomicUsize = AtomicUsize::new(0);
static NODES: AtomicUsize = AtomicUsize::new(0);
static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Keeps one port's clients from using up the process's file descriptors (`ulimit -n`), so that nodes can still
/// open files and reach their peers.
///
/// All values of this type share one budget: the limit, minus 32 descriptors for the program and 48 for each
/// node. With several nodes, their reservations together are capped at half of the limit. A part of the budget
/// is set aside for each port, so that one port's clients cannot lock out another's. The TCP transports use the
/// budget automatically. A program that accepts other connections should create one value for each of its own
/// ports:
///
/// ```no_run
/// # fn serve(_: std::net::TcpStream) {}
/// let listener = std::net::TcpListener::bind("127.0.0.1:8080")?;
/// let budget = raft_rsm::transport::ConnectionBudget::new();
/// for stream in listener.incoming().flatten() {
///     let counted = budget.count();
///     if !budget.is_exceeded() {
///         std::thread::spawn(move || {
///             serve(stream);
///             drop(counted);
///         });
///     }
/// }
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// Only Unix systems have such a limit. On other systems, the budget is never exceeded.
#[derive(Debug)]
pub struct ConnectionBudget {
    /// The number of open connections on this port.
    open: Arc<AtomicUsize>,
    is_node: bool,
}

/// Counts one connection towards a [`ConnectionBudget`], until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Counted(Arc<AtomicUsize>);

impl ConnectionBudget {
    /// Adds a port to the process-wide budget, until the returned value is dropped.
    #[must_use]
    pub fn new() -> ConnectionBudget {
        PORTS.fetch_add(1, Relaxed);
        ConnectionBudget { open: Arc::default(), is_node: false }
    }

    /// Like [`ConnectionBudget::new`], and also reserves [`NODE_FILES`] descriptors for a node.
    pub(super) fn of_node() -> ConnectionBudget {
        let mut budget = ConnectionBudget::new();
        NODES.fetch_add(1, Relaxed);
        budget.is_node = true;
        budget
    }

    /// Counts a connection that the port has accepted.
    pub fn count(&self) -> Counted {
        self.open.fetch_add(1, Relaxed);
        CONNECTIONS.fetch_add(1, Relaxed);
        Counted(Arc::clone(&self.open))
    }

    /// Returns whether the port has too many connections. The port must then refuse its newest connection,
    /// or close another one.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        let open = self.open.load(Relaxed);
        open > CONNECTIONS_MIN
            && (!Shares::now().allow(open, CONNECTIONS.load(Relaxed))
                || ConnectionBudget::are_files_scarce())
    }

    /// Returns how many connections the port can have while the other ports have none.
    #[must_use]
    pub fn connections_max(&self) -> usize {
        let Shares { common, own } = Shares::now();
        common.max(own)
    }

    /// Returns whether the process is about to run out of descriptors. This counts all of its descriptors,
    /// not only those of connections.
    ///
    /// A server that accepts connections in one task and closes them in others may accept faster than it
    /// closes. While this function returns true, such a server should pause briefly before each accept.
    #[must_use]
    pub fn are_files_scarce() -> bool {
        let limit = open_files_max();
        lowest_free_descriptor() > limit - PROGRAM_FILES.min(limit / 4)
    }
}

impl Default for ConnectionBudget {
    fn default() -> ConnectionBudget {
        ConnectionBudget::new()
    }
}

impl Drop for ConnectionBudget {
    fn drop(&mut self) {
        PORTS.fetch_sub(1, Relaxed);
        NODES.fetch_sub(usize::from(self.is_node), Relaxed);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
        CONNECTIONS.fetch_sub(1, Relaxed);
    }
}

/// The current connection limits. A port may accept a connection if either limit allows it.
#[derive(Debug, PartialEq)]
struct Shares {
    /// The number of connections that each port may have, however many the others have.
    own: usize,
    /// Beyond its own share, a port may accept connections until all ports together have this many.
    common: usize,
}

impl Shares {
    fn now() -> Shares {
        Shares::of(open_files_max(), NODES.load(Relaxed), PORTS.load(Relaxed).max(1))
    }

    fn of(limit: usize, nodes: usize, ports: usize) -> Shares {
        // Most nodes and ports use only a part of their reservation. If all reservations counted in full, a
        // process with many nodes would refuse clients while most descriptors are free. So `for_nodes` is
        // capped at half of `limit` (but covers at least one node), and `for_other_ports` at half of
        // `for_clients`. If the nodes do need more, `are_files_scarce` becomes true, and the ports refuse
        // further clients.
        let for_nodes = (nodes * NODE_FILES).min(NODE_FILES.max(limit / 2));
        let for_clients = limit.saturating_sub(PROGRAM_FILES + for_nodes);
        let own = (for_clients / 4 / ports).max(CONNECTIONS_MIN);
        let for_other_ports = (own * (ports - 1)).min(for_clients / 2);
        Shares { own, common: for_clients - for_other_ports }
    }

    fn allow(&self, of_port: usize, of_process: usize) -> bool {
        of_port <= self.own || of_process <= self.common
    }
}

/// Returns the current limit on open files. An operator can change it while the process runs.
pub(crate) fn open_files_max() -> usize {
    #[cfg(unix)]
    if let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        return limit.try_into().unwrap_or(usize::MAX);
    }
    usize::MAX
}

/// Returns a lower bound on the number of descriptors in use, including those that no budget counts. The
/// operating system always assigns the lowest free descriptor number. So this function duplicates stderr, and
/// returns the number of the copy.
fn lowest_free_descriptor() -> usize {
    #[cfg(unix)]
    match rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), 0) {
        Ok(copy) => return std::os::fd::AsRawFd::as_raw_fd(&copy).try_into().unwrap_or(0),
        Err(rustix::io::Errno::MFILE) => return usize::MAX,
        Err(_) => {}
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_that_fill_up_in_turn_leave_files_for_each_node() {
        for (limit, nodes, ports) in
            [(256, 1, 2), (256, 2, 4), (512, 3, 6), (1024, 1, 1), (1024, 10, 11)]
        {
            let shares = Shares::of(limit, nodes, ports);
            let mut total = 0;
            for _ in 0..ports {
                let open = (1..).take_while(|open| shares.allow(*open, total + open)).count();
                assert!(open >= CONNECTIONS_MIN);
                total += open;
            }
            assert_eq!(limit - total, PROGRAM_FILES + nodes * NODE_FILES, "{shares:?}");
        }
    }

    #[test]
    fn many_nodes_in_one_process_leave_files_for_clients() {
        for (limit, nodes, clients) in [(256, 5, 64), (1024, 21, 320), (1024, 64, 240)] {
            let shares = Shares::of(limit, nodes, nodes);
            assert!(shares.allow(clients, clients), "{shares:?}");
            assert!(!shares.allow(limit / 2, limit / 2), "{shares:?}");
        }
    }

    #[test]
    fn usual_limit_holds_the_default_connections_of_a_node() {
        let limits = crate::transport::TcpLimits::default();
        assert!(Shares::of(1024, 1, 2).common >= limits.connections_max + limits.handshakes_max);
    }
}
