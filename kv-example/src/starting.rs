//! The parts of a node's start that all example programs share: its options, the words of its
//! errors, and the wait of an automatic node.

use std::path::Path;

use clap::Args;
use futures::StreamExt;
use raft_rsm::{Begin, Cluster, ClusterId, NodeId, Raft, ServeOptions, StateMachine};

/// The options that decide how a node finds its cluster.
#[derive(Args, Copy, Clone, Debug, Default)]
pub(crate) struct StartArgs {
    /// Use the same command for every start: restart with the data in --data, found the cluster once
    /// all nodes of --cluster answer without data, or return to the cluster after the loss of the
    /// disk. The directory must exist
    #[arg(long, conflicts_with = "init")]
    pub(crate) auto: bool,
    /// Take part only in this cluster, and never found one. The log of a node shows the id. Set it once
    /// the cluster exists, so that the nodes do not begin anew after the loss of all disks
    #[arg(long, value_name = "HEX", conflicts_with = "init")]
    cluster_id: Option<ClusterId>,
    /// Wait for answers from all other voters before this node votes. Use this if the directory may
    /// be an old copy
    #[arg(long)]
    verify_start: bool,
}

impl StartArgs {
    /// Returns the options of the library. `begin` applies unless the start is automatic.
    pub(crate) fn options(
        self,
        cluster: &Cluster,
        id: NodeId,
        dir: &Path,
        begin: Begin,
    ) -> ServeOptions {
        let options = match self.auto {
            true => ServeOptions::auto(cluster, id, dir),
            false => ServeOptions::new(cluster, id, dir, begin),
        };
        options
            .storage(|storage| storage.cluster = self.cluster_id)
            .options(|options| options.verify_start = self.verify_start)
    }

    /// Replaces the calls in an error of the library by the options of the program. `rejoin` is its
    /// option for a lost disk, and `first` lists its options for a first start.
    pub(crate) fn reword(self, error: &str, rejoin: &str, first: &str) -> String {
        let (init, rejoin) = if self.auto { ("--auto", "--auto") } else { ("--init", rejoin) };
        error
            .replace("`Begin::Anew`", init)
            .replace("`Begin::Join`", rejoin)
            .replace("`Begin::Again`", &format!("leave out {first}"))
    }
}

/// Completes when the node takes part in its cluster. Never completes if the node stops before that.
pub(crate) async fn takes_part<M: StateMachine>(raft: &Raft<M>) {
    let mut changes = raft.status_changes();
    while let Some(status) = changes.next().await {
        if status.waits_for.is_none() {
            return;
        }
    }
    std::future::pending().await
}
