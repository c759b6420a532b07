//! Connects three nodes in one process by function calls.

use std::sync::OnceLock;

/// The network of three nodes. `T` is the handle through which a node receives messages.
pub(super) struct Network<T> {
    receivers: [OnceLock<T>; 3],
    isolated: OnceLock<usize>,
}

impl<T> Network<T> {
    pub(super) fn new() -> Network<T> {
        Network { receivers: Default::default(), isolated: OnceLock::new() }
    }

    pub(super) fn attach(&self, node: usize, receiver: T) {
        self.receivers[node].get_or_init(|| receiver);
    }

    /// Drops all further messages from and to `node`. Only one node can be isolated.
    pub(super) fn isolate(&self, node: usize) {
        self.isolated.get_or_init(|| node);
    }

    pub(super) fn route(&self, from: usize, to: usize) -> Option<&T> {
        let is_cut = self.isolated.get().is_some_and(|node| [from, to].contains(node));
        self.receivers[to].get().filter(|_| !is_cut)
    }
}

/// Returns the id of a node. The benchmarks number the nodes from 0, but the libraries' ids begin
/// at 1.
pub(super) fn id_of(node: usize) -> u64 {
    node as u64 + 1
}

#[expect(clippy::cast_possible_truncation, reason = "the greatest id is 3")]
pub(super) fn node_of(id: u64) -> usize {
    id as usize - 1
}
