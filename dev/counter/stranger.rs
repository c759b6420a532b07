//! A program without the feature `hosts` that meets a host, or the backup of a group. `.ci/counter` runs it.

use std::error::Error;

use raft_rsm::storage::Inspection;
use raft_rsm::{Cluster, ConnectOptions, block_on};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [command, cluster] if command == "call" => {
            let cluster: Cluster = cluster.parse()?;
            block_on(ConnectOptions::new(&cluster).connect::<()>().propose(&()))?;
        }
        [command, backup] if command == "inspect" => {
            let label = Inspection::of(backup.as_ref())?.group.ok_or("the backup has no label")?;
            println!("a backup of group {}", label.id);
        }
        _ => return Err("usage: stranger call CLUSTER | stranger inspect BACKUP".into()),
    }
    Ok(())
}
