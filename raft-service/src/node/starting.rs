//! The options for a node's start, the wording of start errors, and the wait until a node with
//! `--auto` has joined its cluster.

use std::path::Path;

use clap::Args;
use futures::StreamExt;
use raft_rsm::storage::StorageError;
use raft_rsm::{Begin, Cause, Cluster, ClusterId, NodeId, Raft, ServeOptions, with_causes};

/// The options that decide how a node finds its cluster.
#[derive(Args, Copy, Clone, Debug, Default)]
#[command(about = None)]
pub(crate) struct StartArgs {
    /// Use the same command for every start: restart with the data in --data, create a new cluster
    /// once all nodes of --cluster have no data and you have run `init` for one, or rejoin the cluster after the
    /// loss of the disk. The directory must exist
    #[arg(long, conflicts_with = "init")]
    pub(crate) auto: bool,
    /// Take part only in this cluster, and never create a new one. The log of a node shows the id
    #[arg(long, value_name = "HEX", conflicts_with = "init")]
    pub(crate) cluster_id: Option<ClusterId>,
    /// Wait for answers from all other members before this node votes. Use this if the directory may
    /// be an old copy
    #[arg(long)]
    pub(crate) verify_start: bool,
}

impl StartArgs {
    /// Returns the start options for the library. With `--auto`, `begin` is ignored.
    pub(super) fn options(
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

    /// Describes an error of a data directory. The advice names options of the program instead of variants of `Begin`.
    pub(crate) fn describe(self, error: &StorageError) -> String {
        let StorageError::Unsuitable { path, problem, cause } = error else {
            return with_causes(error);
        };
        let init = if self.auto { "--auto" } else { "--init" };
        let rejoin = self.rejoin_option();
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other causes need no option")]
        let advice = match cause {
            Cause::NoData => format!("; create a node with {init}, or join with {rejoin}"),
            Cause::HasData => format!("; to restart a node, {RESTART}"),
            Cause::LostData => format!("; to join again, use {rejoin}"),
            _ => String::new(),
        };
        format!("{}: {problem}{advice}", path.display())
    }

    /// Returns the options for the remedies of a node whose storage has failed.
    pub(super) fn advice_after_failure(self) -> String {
        match self.auto {
            true => String::new(),
            false => format!("; to restart the node, {RESTART}; to join again, use --rejoin"),
        }
    }

    /// Returns the option that lets a node join again with an empty directory.
    pub(super) fn rejoin_option(self) -> &'static str {
        if self.auto { "--auto" } else { "--rejoin" }
    }
}

const RESTART: &str = "leave out --init, --join and --rejoin";

/// Completes when the node has become a working member of its cluster. Never completes if the node
/// stops before that.
pub(super) async fn takes_part(raft: &Raft<()>) {
    let mut changes = raft.status_changes();
    while let Some(status) = changes.next().await {
        if status.waits_for.is_none() {
            return;
        }
    }
    std::future::pending().await
}
