//! The command `watch`: prints changes to keys as they happen.

use std::io::{self, Write};

use clap::Args;
use raft_rsm::ClientError;
use raft_service::stdio::tell;
use raft_service::{ClientArgs, Failure};
use serde_json::json;

use super::clients::clerk;
use crate::clerk::WatchError;
use crate::output::{self, stdout_outcome};
use crate::store::{Change, Event, Revision};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kv-example watch --cluster $CLUSTER --prefix jobs/              # new changes only
  kv-example watch --cluster $CLUSTER --prefix jobs/ --from 1     # from the first change on

Each line has the revision, `put` or `delete`, the key, its version (the last one for a deleted key) and the value, \
separated by tabs. Unprintable characters are escaped, as in \\n or \\xff. Every change is printed exactly once, even if \
nodes fail. To continue later, set --from to the last revision plus one. The command runs until it is stopped, or until it \
has printed --count changes. If no node answers within --timeout, it prints a note on stderr and keeps trying. The exit code \
is 1 if the nodes no longer remember the changes since --from, or if the cluster was restored or recovered since. In this case, read the keys, and watch without --from.")]
pub(super) struct WatchArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// Print only changes to keys that start with this prefix [default: all keys]
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Start at this revision [default: after the current one]
    #[arg(long, value_name = "REVISION")]
    from: Option<u64>,
    /// Stop after this many events
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

pub(super) async fn watch(args: WatchArgs) -> Result<(), Failure> {
    let WatchArgs { cluster, prefix, from, count, json } = args;
    let clerk = clerk(&cluster)?;
    let cannot = |error| Failure::environment(format!("cannot watch: {error}"));
    let mut watch = clerk.watch(&prefix, from.map(Revision)).await.map_err(cannot)?;
    let mut left = count.unwrap_or(u64::MAX);
    let mut says_that_it_waits = true;
    while left > 0 {
        let event = match watch.next().await {
            Ok(event) => event,
            Err(WatchError::Client(error)) if error.is_other_cluster() => {
                return Err(Failure::refused(format!(
                    "{error}; read the keys again, and watch without --from"
                )));
            }
            // Keep trying while the cluster is unavailable. The watch loses no event, and the next event may
            // come long after the outage.
            Err(WatchError::Client(error @ ClientError::Unavailable { .. })) => {
                if says_that_it_waits {
                    tell(&format!("note: {error}; still trying"));
                }
                says_that_it_waits = false;
                continue;
            }
            Err(WatchError::Client(error)) => return Err(cannot(error)),
            Err(error @ WatchError::Compacted { .. }) => {
                return Err(Failure::refused(format!(
                    "{error}, or a restore has undone it; read the keys again, and watch without --from"
                )));
            }
        };
        says_that_it_waits = true;
        left -= 1;
        let line = if json { object(&event).to_string() } else { line(&event) };
        let mut stdout = io::stdout().lock();
        if let Err(error) = writeln!(stdout, "{line}").and_then(|()| stdout.flush()) {
            // When stdout is closed, there is no reason to wait for the next event.
            return stdout_outcome(error);
        }
    }
    Ok(())
}

fn line(event: &Event) -> String {
    let Event { revision, key, change } = event;
    let key = output::escaped(key.as_bytes());
    match change {
        Change::Put(versioned) => {
            let value = output::escaped(&versioned.value);
            format!("{revision}\tput\t{key}\t{}\t{value}", versioned.version)
        }
        Change::Deleted { version } => format!("{revision}\tdelete\t{key}\t{version}"),
    }
}

fn object(event: &Event) -> serde_json::Value {
    let Event { revision, key, change } = event;
    let mut object = match change {
        Change::Put(versioned) => output::entry_json(key, versioned),
        Change::Deleted { version } => json!({ "key": &**key, "version": version.0 }),
    };
    object["revision"] = json!(revision.0);
    object["deleted"] = json!(matches!(change, Change::Deleted { .. }));
    object
}
