//! The command `init`: lets the nodes of a new cluster found it.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::command_line::named;
use crate::failure::Failure;
use crate::output::print_line;
use crate::stdio::one_line;

#[derive(Debug, Args)]
#[command(after_help = named("\
Run this command once, on one machine, before or after its node has started with --auto. The nodes found the cluster as soon \
as all of them run. Until then they wait, because empty directories may also mean that the volumes are not mounted. So \
never make this command a part of each start. Nodes with only loopback addresses do not need it.

Exit code 0 means that the directory has no data, and durably holds the permission. `{program} status` shows when the cluster exists.

Example:
  {program} init --data /var/lib/db"))]
pub(super) struct InitArgs {
    /// The empty data directory of one node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Print a JSON object with the directory
    #[arg(long)]
    json: bool,
}

pub(super) fn init(InitArgs { data, json }: &InitArgs) -> Result<(), Failure> {
    raft_rsm::init(data).map_err(Failure::caused)?;
    let data = data.display().to_string();
    print_line(&match json {
        true => json!({ "data": data }).to_string(),
        false => {
            one_line(&format!("the node in {data} founds a cluster once all listed nodes run"))
        }
    })
}
