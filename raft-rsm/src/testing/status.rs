//! A status for this crate's own tests.

use raft_core::{Configuration, Node, NodeId, Restored};

use crate::replica::raft::first_status;
use crate::{Options, Status};

/// Returns the status of a node that starts for the first time, with the default options.
pub(crate) fn new_status(id: NodeId, configuration: Configuration) -> Status {
    let options = Options::new(id);
    let node = Node::new(options.core.clone(), Restored::first_start(configuration)).unwrap();
    first_status(&node, None, 0, &options)
}
