//! The command `lease`: grants, renews, revokes and shows leases.

use std::time::Duration;

use clap::{Args, Subcommand};
use raft_service::{ClientArgs, Failure};
use serde_json::json;

use super::clients::{clerk, clerk_in_session, close, print_result};
use super::seconds;
use crate::clerk::LeaseError;
use crate::output::print_line;
use crate::store::{LeaseId, LeaseInfo};

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  LEASE=$(kv-example lease grant --cluster $CLUSTER --ttl 30)
  kv-example put --cluster $CLUSTER --lease $LEASE workers/7 alive
  kv-example lease keep-alive --cluster $CLUSTER $LEASE     # repeat this within 30 seconds

A lease ends if it is not kept alive within its time. The keys that are tied to it are then deleted. The cluster measures \
this time, and stops counting while it has no leader, so a lease may last longer but never ends early. The exit code is 1 \
if the lease does not exist or has ended. Revoking a lease that has ended succeeds.")]
pub(super) struct LeaseArgs {
    #[command(subcommand)]
    action: LeaseAction,
}

#[derive(Debug, Subcommand)]
enum LeaseAction {
    /// Grant a lease, and print its number
    Grant(GrantArgs),
    /// Renew a lease, and print its time to live in seconds
    KeepAlive(OneArgs),
    /// End a lease, and delete the keys that are tied to it
    Revoke(OneArgs),
    /// Print the time to live of a lease, the time that is left, and its keys
    Show(OneArgs),
}

#[derive(Debug, Args)]
struct GrantArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// The lease ends if it is not kept alive within this time
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    ttl: Duration,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct OneArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// The number of the lease
    lease: u64,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
}

pub(super) async fn lease(args: LeaseArgs) -> Result<(), Failure> {
    match args.action {
        LeaseAction::Grant(GrantArgs { cluster, ttl, json }) => {
            let clerk = clerk_in_session(&cluster)?;
            let printed = match clerk.grant(ttl).await {
                Ok(lease) => print_result(
                    json,
                    &json!({ "lease": lease.0, "ttl_seconds": ttl.as_secs_f64() }),
                    lease,
                ),
                Err(error) => Err(failure("the lease was not granted", error)),
            };
            close(&clerk).await;
            printed
        }
        LeaseAction::KeepAlive(OneArgs { cluster, lease, json }) => {
            match clerk(&cluster)?.keep_alive(LeaseId(lease)).await {
                Ok(ttl) => {
                    let ttl = ttl.as_secs_f64();
                    print_result(json, &json!({ "lease": lease, "ttl_seconds": ttl }), ttl)
                }
                Err(error) => Err(failure(&name(lease), error)),
            }
        }
        LeaseAction::Revoke(OneArgs { cluster, lease, json }) => {
            let revoked = clerk(&cluster)?.revoke(LeaseId(lease)).await;
            revoked.map_err(|error| failure(&name(lease), LeaseError::Client(error)))?;
            if json { print_line(&json!({ "lease": lease }).to_string()) } else { Ok(()) }
        }
        LeaseAction::Show(OneArgs { cluster, lease, json }) => {
            match clerk(&cluster)?.lease(LeaseId(lease)).await {
                Ok(Some(info)) => show(lease, &info, json),
                Ok(None) => Err(failure(&name(lease), LeaseError::NoLease)),
                Err(error) => Err(failure(&name(lease), LeaseError::Client(error))),
            }
        }
    }
}

fn show(lease: u64, info: &LeaseInfo, json: bool) -> Result<(), Failure> {
    let LeaseInfo { ttl, left, keys } = info;
    let ttl = ttl.as_secs_f64();
    let left = left.as_secs_f64();
    if json {
        let object =
            json!({ "lease": lease, "ttl_seconds": ttl, "left_seconds": left, "keys": keys });
        return print_line(&object.to_string());
    }
    print_line(&format!("ttl   {ttl} s"))?;
    print_line(&format!("left  {left:.1} s"))?;
    keys.iter().try_for_each(|key| {
        print_line(&format!("key   {}", crate::output::escaped(key.as_bytes())))
    })
}

fn name(lease: u64) -> String {
    format!("lease {lease}")
}

fn failure(place: &str, error: LeaseError) -> Failure {
    let message = format!("{place}: {error}");
    match error {
        LeaseError::NoLease | LeaseError::TooMany => Failure::refused(message),
        LeaseError::Client(raft_rsm::ClientError::NotAdmitted { .. }) => Failure::refused(message),
        LeaseError::Client(_) => Failure::environment(message),
    }
}
