//! Stale reads: a replica is allowed to answer them from an old state. But while the replica runs,
//! a later answer must not show an older state than an earlier answer.
//!
//! The linearizability checker ([`super::linearizability`]) checks that each answer was right at
//! some time before it was given ([`crate::history::History::with_stale_calls_first`]).

use std::collections::BTreeMap;

use raft_rsm::raft_core::NodeId;

use crate::model::Model;

/// An answered stale read: the node that served it, and the times of the call and of the answer.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct StaleRead {
    /// The node that answered.
    pub(crate) node: NodeId,
    /// The life of the node: the number of its current process, which changes with each restart.
    pub(crate) life: u64,
    /// The position of the call in the history: the number of earlier events. An event is the call
    /// or the end of an operation.
    pub(crate) called: u64,
    /// The position of the answer in the history, counted like `called`.
    pub(crate) ended: u64,
}

/// The answers to stale reads, by node, life and key. A node begins a new life with each restart.
#[derive(Clone, Debug, Default)]
pub(crate) struct StaleReads {
    /// Each read, with the version of the state that its answer shows.
    reads: BTreeMap<(NodeId, u64, String), Vec<(StaleRead, u64)>>,
}

impl StaleReads {
    /// Records the answer to a stale read, if the model can tell which version of the state the
    /// answer shows.
    pub(crate) fn add<M: Model>(
        &mut self,
        model: &M,
        input: &M::Input,
        output: &M::Output,
        read: StaleRead,
    ) {
        if let Some(version) = model.version(input, output) {
            let key = model.key(input).map_or(String::new(), |key| format!(" of key {key:?}"));
            self.add_version(key, read, version);
        }
    }

    fn add_version(&mut self, key: String, read: StaleRead, version: u64) {
        self.reads.entry((read.node, read.life, key)).or_default().push((read, version));
    }

    /// Checks that the state versions (`Model::version`) in a node's answers about a key never decrease
    /// within one life. Answers to overlapping reads are not compared.
    ///
    /// # Errors
    /// A later answer showed an older version. The text names the node, the key and both versions.
    pub(crate) fn check(&self) -> Result<(), String> {
        for ((node, _, key), reads) in &self.reads {
            for (later, version) in reads {
                let before = reads.iter().filter(|(earlier, _)| earlier.ended <= later.called);
                let newest = before.map(|(_, version)| *version).max();
                if let Some(newest) = newest.filter(|newest| newest > version) {
                    return Err(format!(
                        "node {node} answered with version {version}{key} after it had answered \
                         with version {newest}, without a restart between"
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::register::{Reply, Request, VersionedStore};

    /// Checks stale reads. Each tuple has the fields of a read in this order: node, life, called,
    /// ended, version.
    fn check(reads: &[(u64, u64, u64, u64, u64)]) -> Result<(), String> {
        let model = VersionedStore::<u8, u8>::new();
        let mut stale = StaleReads::default();
        for (node, life, called, ended, version) in reads {
            let read =
                StaleRead { node: NodeId(*node), life: *life, called: *called, ended: *ended };
            let output = Reply::Value((*version > 0).then_some((*version, 0)));
            stale.add(&model, &Request::Get { key: 1 }, &output, read);
        }
        stale.check()
    }

    #[test]
    fn stale_reads_report_older_version_in_one_life() {
        assert!(check(&[(1, 1, 0, 1, 5), (1, 1, 2, 3, 4)]).unwrap_err().contains("version 4"));
        assert!(check(&[(1, 1, 0, 1, 5), (1, 1, 2, 3, 0)]).is_err());
    }

    #[test]
    fn stale_reads_accept_older_version_elsewhere_or_concurrent() {
        assert_eq!(check(&[(1, 1, 0, 1, 5), (2, 1, 2, 3, 4)]), Ok(()));
        assert_eq!(check(&[(1, 1, 0, 1, 5), (1, 2, 2, 3, 4)]), Ok(()));
        assert_eq!(check(&[(1, 1, 0, 2, 5), (1, 1, 1, 3, 4)]), Ok(()));
        assert_eq!(check(&[(1, 1, 0, 1, 4), (1, 1, 1, 3, 5)]), Ok(()));
    }
}
