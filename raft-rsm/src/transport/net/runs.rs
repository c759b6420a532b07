//! Detects a clone of a peer: a second process that runs on a copy of the peer's data directory.
//!
//! Both processes have the same identity, so their votes and acknowledgements would count as one node's. To
//! tell them apart, each process, or *run*, picks a random [`RunId`], and sends it in its handshakes. While a
//! node has a connection to or from one run of a peer, it refuses all other runs with that identity.
//!
//! A refused clone falls behind. When the original restarts, the clone could connect first, and would then
//! count as the peer although it lacks acknowledged entries. So a node remembers each refused run that has
//! provably been alive at the same time as the connected run. The node keeps refusing such a *known clone*
//! even after the connected run has ended.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use raft_core::NodeId;

use super::batch::WriteBatch;
use super::frame::{Frame, FrameKind};
use crate::maps::SmallMap;
use crate::sync::lock;
use crate::transport::TcpLimits;
use crate::{Identity, Incarnation, Runtime};

/// How long this node waits for a peer's previous process to disconnect, before it refuses the new process as a
/// clone. A killed process's connections close at once, but the peer may restart before this node has noticed.
const END_WAIT: Duration = Duration::from_millis(500);

/// How often the node checks during [`END_WAIT`] whether the earlier process has disconnected.
const LOOK_AGAIN: Duration = Duration::from_millis(2);

/// A process counts as a known clone only after this many refusals, and only if more than `overlap_max` has
/// passed since the first refusal. Time alone would not prove that both processes are alive, because this
/// node may have been paused. It might then not have noticed yet that the connected process is dead, and
/// would mistake the restarted peer for a clone.
const REFUSALS_MIN: u32 = 6;

/// The maximum number of run ids in `State::clones`, and in each `Holder::refused`.
const RUNS_MAX: usize = 64;

/// The first byte of a keep-alive frame that carries a run id.
const FRAME_TAG: u8 = 2;

/// The prefix of the run id in the text of a `HelloAnswer`.
const TEXT_TAG: &str = "run ";

pub(crate) const NO_RUN_ID: &str = "the handshake lacks the id of the process";

/// A random id that identifies one run of a node. Each new transport gets a new one.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RunId(pub(crate) u64);

impl RunId {
    /// Adds a keep-alive frame whose body is [`FRAME_TAG`] and this run id. A dialling node sends this frame
    /// right after its `Hello`. The id needs a separate frame because the format of `Hello` has no room for
    /// another field.
    pub(crate) fn add_frame(self, batch: &mut WriteBatch) {
        batch.keep_alive(&[&[FRAME_TAG][..], &self.0.to_le_bytes()].concat());
    }

    pub(crate) fn of_frame(frame: &Frame) -> Option<RunId> {
        let mut body = frame.body.strip_prefix(&[FRAME_TAG])?;
        body.try_get_u64_le().ok().filter(|_| frame.kind == FrameKind::KeepAlive).map(RunId)
    }

    /// Appends this run id as text to a `HelloAnswer` that accepts a peer. The text goes into the field that
    /// would otherwise hold the reason for a refusal.
    pub(crate) fn add_text(self, answer: &mut BytesMut) {
        answer.put_slice(format!("{TEXT_TAG}{:016x}", self.0).as_bytes());
    }

    pub(crate) fn of_text(text: &[u8]) -> Option<RunId> {
        let digits = std::str::from_utf8(text).ok()?.strip_prefix(TEXT_TAG)?.get(..16)?;
        u64::from_str_radix(digits, 16).ok().map(RunId)
    }
}

/// The process at the other end of a connection between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) run: RunId,
    /// The address of the process, for error messages.
    pub(crate) address: String,
}

type Key = (NodeId, Incarnation);

/// Tracks which process of each peer is connected, and which runs are known clones. This type is exported for
/// the simulator, and is not part of the public API.
#[derive(Clone, Debug)]
pub struct Runs {
    state: Arc<Mutex<State>>,
    /// The longest time for which the connection of a dead process can stay open. If one run stays connected
    /// for longer than this while another run keeps dialling, both are alive.
    overlap_max: Duration,
}

#[derive(Debug, Default)]
struct State {
    holders: SmallMap<Key, Holder>,
    /// The run ids of known clones, the latest first. Each was alive while its original was connected.
    clones: VecDeque<RunId>,
}

/// The connected process of a peer.
#[derive(Debug)]
struct Holder {
    process: Process,
    connections: usize,
    /// For each other process with this identity: when it was first refused, and how often.
    refused: SmallMap<RunId, (Duration, u32)>,
}

/// Keeps one connection registered in [`Runs`] until this value is dropped.
pub(crate) struct Connected {
    state: Arc<Mutex<State>>,
    key: Key,
}

impl Runs {
    /// Creates an empty table for a node with these limits.
    #[must_use]
    pub fn new(limits: &TcpLimits) -> Runs {
        let overlap_max = limits.silence_max.saturating_add(limits.write_timeout);
        Runs { state: Arc::default(), overlap_max }
    }

    /// Registers a connection to or from `process`. If another process with the same identity is connected,
    /// waits briefly for that one to disconnect. The error says why `process` is refused as a clone.
    pub(crate) async fn connect(
        &self,
        process: Process,
        runtime: &dyn Runtime,
    ) -> Result<Connected, String> {
        let ends_at = runtime.now().saturating_add(END_WAIT);
        while self.holder(process.node, process.incarnation).is_some_and(|run| run != process.run)
            && runtime.now() < ends_at
        {
            runtime.sleep(LOOK_AGAIN).await;
        }
        self.connect_at(process, runtime.now())
    }

    /// Registers a simulated process's connection until the returned guard is dropped. Returns `None` if the
    /// process is refused.
    #[must_use]
    pub fn simulate(&self, of: Identity, run: u64, now: Duration) -> Option<Box<dyn Send>> {
        let Identity { node, incarnation, .. } = of;
        let process = Process { node, incarnation, run: RunId(run), address: String::new() };
        Some(Box::new(self.connect_at(process, now).ok()?))
    }

    fn connect_at(&self, process: Process, now: Duration) -> Result<Connected, String> {
        let Process { node, incarnation, address, .. } = &process;
        let key = (*node, *incarnation);
        let State { holders, clones } = &mut *lock(&self.state);
        if clones.contains(&process.run) {
            return Err(format!(
                "the process at {address} is refused as a clone: it has run beside another process \
                 of node {node} with data directory {incarnation}; stop it, or restart it if it has \
                 the original directory"
            ));
        }
        let first =
            || Holder { process: process.clone(), connections: 0, refused: SmallMap::new() };
        let holder = holders.get_or_insert_with(key, first);
        if holder.process.run == process.run {
            holder.connections += 1;
            return Ok(Connected { state: Arc::clone(&self.state), key });
        }
        if holder.refused.len() >= RUNS_MAX {
            holder.refused.pop_first();
        }
        let (since, refusals) = holder.refused.get_or_insert_with(process.run, || (now, 0));
        *refusals = refusals.saturating_add(1);
        if *refusals >= REFUSALS_MIN && now.saturating_sub(*since) > self.overlap_max {
            clones.truncate(RUNS_MAX - 1);
            clones.push_front(process.run);
        }
        let connected = &holder.process.address;
        Err(format!(
            "two processes run as node {node} with data directory {incarnation}: the one at \
             {connected} is connected, and the one at {address} is refused as a clone; stop the one \
             that runs on a copy of the directory (after a power failure, this message ends within \
             seconds)"
        ))
    }

    /// Returns the run id of the connected process with this identity.
    fn holder(&self, node: NodeId, incarnation: Incarnation) -> Option<RunId> {
        lock(&self.state).holders.get(&(node, incarnation)).map(|holder| holder.process.run)
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        let holders = &mut lock(&self.state).holders;
        let Some(holder) = holders.get_mut(&self.key) else { return };
        holder.connections -= 1;
        if holder.connections == 0 {
            holders.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::testing::fakes::Manual;

    fn process(run: u64) -> Process {
        let node = NodeId(2);
        let incarnation = Incarnation(7);
        Process { node, incarnation, run: RunId(run), address: "host:1".to_owned() }
    }

    fn connect(runs: &Runs, run: u64, at_seconds: u64) -> Option<Connected> {
        runs.connect_at(process(run), Duration::from_secs(at_seconds)).ok()
    }

    #[test]
    fn other_run_is_refused_until_last_connection_ends() {
        let runs = Runs::new(&TcpLimits::default());
        for connection in [(); 2].map(|()| connect(&runs, 1, 0).unwrap()) {
            assert!(connect(&runs, 2, 0).is_none());
            drop(connection);
        }
        assert!(connect(&runs, 2, 0).is_some());
        assert!(lock(&runs.state).holders.is_empty());
    }

    #[test]
    fn known_clone_does_not_replace_restarting_original() {
        let runs = Runs::new(&TcpLimits::default());
        let original = connect(&runs, 1, 0);
        assert!((0..=11).all(|second| connect(&runs, 2, second).is_none()));
        drop(original);
        assert!(connect(&runs, 2, 12).is_none());
        assert!(connect(&runs, 3, 13).is_some());
    }

    #[test]
    fn run_after_power_failure_is_no_known_clone() {
        // In the second case, this node was paused.
        for refused_at in [&[0, 0, 0, 0, 1, 2, 3, 4, 5][..], &[0, 60]] {
            let runs = Runs::new(&TcpLimits::default());
            let dead = connect(&runs, 1, 0);
            assert!(refused_at.iter().all(|second| connect(&runs, 2, *second).is_none()));
            drop(dead);
            assert!(connect(&runs, 2, 61).is_some());
        }
    }

    #[test]
    fn new_run_waits_for_end_of_old_connection() {
        let runs = Runs::new(&TcpLimits::default());
        let runtime = Manual::default();
        let killed = connect(&runs, 1, 0);
        let mut restarted = Box::pin(runs.connect(process(2), &runtime));
        assert!((&mut restarted).now_or_never().is_none());
        drop(killed);
        runtime.advance(LOOK_AGAIN);
        assert!(restarted.now_or_never().is_some_and(|connected| connected.is_ok()));
    }

    #[test]
    fn other_incarnation_is_no_clone() {
        let runs = Runs::new(&TcpLimits::default());
        let _first = connect(&runs, 1, 0);
        let replaced = Process { incarnation: Incarnation(8), ..process(2) };
        assert!(runs.connect_at(replaced, Duration::ZERO).is_ok());
    }

    #[test]
    fn run_id_survives_encoding_as_text() {
        let mut text = BytesMut::new();
        RunId(0xab).add_text(&mut text);
        assert_eq!(&text[..], b"run 00000000000000ab");
        assert_eq!(RunId::of_text(&text), Some(RunId(0xab)));
        for other in ["", "run ab", "run 000000000000000é"] {
            assert_eq!(RunId::of_text(other.as_bytes()), None);
        }
    }
}
