//! The command `certs`: creates, renews and revokes the certificates of a cluster.

mod authority;
mod read_back;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use raft_rsm::{Access, Cluster, host_in};
use serde_json::{Value, json};

use self::authority::{Authority, Folder, State};
use crate::addresses::{host, is_wildcard_address, members, name};
use crate::command_line::named;
use crate::failure::Failure;
use crate::output::{print_line, table};
use crate::stdio::{one_line, tell};
use crate::units::days;

#[derive(Debug, Args)]
#[command(after_help = named("\
Examples:
  {program} certs --cluster $CLUSTER --out certs
  {program} node --id 1 --cluster $CLUSTER --data node1 --auto --tls certs/node1
  {program} status --cluster $CLUSTER --tls certs/read

  {program} certs --out certs --cluster 4=10.0.0.4:7101    # another node
  {program} certs --out certs --client alice=write         # a client with its own name
  {program} certs --out certs --renew                      # new keys and certificates for all
  {program} certs --out certs --revoke alice

The first run creates an authority, and one folder for each node and for each of the roles read, write and operator. \
Later runs keep the authority and add what is missing. Give each node or client only its own folder, and keep \
authority.json away from all of them. After --renew or --revoke, copy the folders again: running programs read them \
within a second. docs/tls.md shows the same with an authority of your own.

Exit code 0 means that each written file was read back, and that each new certificate works with the other files of its \
folder. So does the certificate of each --client, unless its key is missing, which causes a warning. \
A run with only --cluster that has nothing \
to add checks the listed nodes in the same way. Any other folder that does not work causes a warning, unless it is revoked \
or was moved away."))]
pub(super) struct CertsArgs {
    /// The nodes and their addresses: ID=HOST:PORT,ID=HOST:PORT,... The first run needs this option
    #[arg(long, value_name = "CLUSTER", value_parser = members)]
    cluster: Option<Cluster>,
    /// The folder for the authority and the certificates
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The name of the cluster in the certificates [default: a hash of --cluster at the first run]
    #[arg(long, value_name = "NAME", value_parser = name)]
    name: Option<String>,
    /// Another host name or IP address of the nodes in --cluster, such as that of a load balancer;
    /// may be repeated
    #[arg(long, value_name = "HOST", value_parser = host, requires = "cluster")]
    host: Vec<String>,
    /// Create a certificate for this client too; may be repeated
    #[arg(long, value_name = "NAME=ROLE", value_parser = client)]
    client: Vec<(String, Access)>,
    /// New certificates expire after this many days
    #[arg(long, value_name = "DAYS", default_value = "365", value_parser = days)]
    days: Duration,
    /// Replace all keys and certificates, except those of the authority and of revoked folders
    #[arg(long)]
    renew: bool,
    /// Revoke all certificates that this folder has ever had, such as node3; may be repeated. To
    /// give its owner a new certificate later, delete the folder and name the owner again
    #[arg(long, value_name = "FOLDER")]
    revoke: Vec<String>,
    /// Print a JSON array with one object per folder
    #[arg(long)]
    json: bool,
}

pub(super) fn certs(args: &CertsArgs) -> Result<(), Failure> {
    let folders = update(args).map_err(Failure::environment)?;
    let mut failures = Vec::new();
    let has_new = folders.iter().any(|folder| folder.state == State::New);
    for folder in &folders {
        let is_wanted = folder.state == State::New || is_asked_for(args, folder, has_new);
        match read_back::problem(folder, is_wanted) {
            Some(problem) if is_wanted => failures.push(problem),
            Some(problem) => tell(&format!("warning: {}", one_line(&problem))),
            None => {}
        }
    }
    if !failures.is_empty() {
        return Err(Failure::environment(failures.join("; ")).after("the files are written"));
    }
    let rows = Vec::from_iter(folders.iter().map(row));
    if args.json {
        let rows = rows
            .iter()
            .map(|[folder, uri, state]| json!({ "folder": folder, "uri": uri, "state": state }));
        return print_line(&Value::from_iter(rows).to_string());
    }
    print_line(table(["folder", "uri", "state"], &rows).trim_end())
}

/// Returns whether a working certificate in this folder is the purpose of the run. `--cluster` often comes from
/// the environment, so it counts only if neither another option nor a new folder gives the run a purpose.
fn is_asked_for(args: &CertsArgs, folder: &Folder, has_new: bool) -> bool {
    let is_kept = folder.state == State::Kept;
    // A careful operator keeps a key only on the machine of its owner.
    if is_kept && !folder.dir.join("tls.key").exists() {
        return false;
    }
    if args.client.is_empty() && args.revoke.is_empty() && !args.renew {
        let mut nodes = args.cluster.iter().flat_map(Cluster::addresses);
        return is_kept && !has_new && nodes.any(|(id, _)| folder.name == format!("node{id}"));
    }
    args.client.iter().any(|(name, _)| *name == folder.name) && !args.revoke.contains(&folder.name)
}

fn row(folder: &Folder) -> [String; 3] {
    let state = match folder.state {
        State::New => "new",
        State::Kept => "kept",
        State::Revoked => "revoked",
    };
    [folder.dir.display().to_string(), folder.uri.clone(), state.to_owned()]
}

fn update(args: &CertsArgs) -> Result<Vec<Folder>, String> {
    let CertsArgs { cluster, out, name, .. } = args;
    let mut authority = match (Authority::open(out)?, cluster) {
        (Some(authority), _) => authority,
        (None, Some(cluster)) => {
            Authority::new(name.clone().unwrap_or_else(|| cluster.default_id().to_string()))?
        }
        (None, None) => {
            return Err(format!("{} has no authority; use --cluster to create one", out.display()));
        }
    };
    if name.as_ref().is_some_and(|name| *name != authority.cluster) {
        return Err(format!(
            "{} belongs to the cluster {:?}; use another --out",
            out.display(),
            authority.cluster
        ));
    }
    if let Some(cluster) = cluster {
        for (id, address) in cluster.addresses() {
            let own = host(host_in(address)).ok().filter(|_| !is_wildcard_address(address));
            let own = own.ok_or_else(|| format!("no certificate can name {address}; use the address at which others reach node {id}"))?;
            let hosts = args.host.iter().cloned().chain([own]).collect();
            authority.enrol(out, &format!("node{id}"), &format!("node/{id}"), hosts)?;
        }
        for role in [Access::Read, Access::Write, Access::Operator].map(|role| role.to_string()) {
            authority.enrol(out, &role, &role, BTreeSet::new())?;
        }
    }
    for (name, role) in &args.client {
        authority.enrol(out, name, &format!("{role}/{name}"), BTreeSet::new())?;
    }
    args.revoke.iter().try_for_each(|folder| authority.revoke(folder))?;
    authority.write(out, args.days, args.renew)
}

fn client(text: &str) -> Result<(String, Access), String> {
    let (client, role) = text.split_once('=').ok_or("expected NAME=ROLE, such as alice=write")?;
    Ok((name(client)?, role.parse()?))
}
