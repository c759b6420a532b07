//! The command `key`: creates a cluster key, a key with a lower role, or a certificate for browsers.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use raft_rsm::transport::Tls;
use raft_rsm::{Access, Principal};
use serde_json::json;

use crate::command_line::{file_path, named};
use crate::failure::Failure;
use crate::output::print_line;
use crate::stdio::one_line;

#[derive(Debug, Args)]
#[command(after_help = named("\
Examples:
  {program} key cluster.key       # once; then copy the file to all nodes and clients
  export RAFT_TLS=cluster.key
  {program} status

  {program} key alice.key --role read --name alice --signed-by cluster.key
  {program} key browser.crt --browser node1.example,10.0.0.1 --signed-by cluster.key

A cluster key fits every address, also of later nodes, and never expires. Its holder has all rights, so keep the file \
private. A key with a role is valid for as long as the nodes trust the cluster key that has signed it. docs/tls.md shows \
how to replace a key without an outage. To revoke single nodes or clients, use `certs` instead.

Exit code 0 means that the file was written and synced. A key was also read back, and has passed a TLS handshake. The command never \
overwrites a file."))]
#[command(group = ArgGroup::new("signed").requires("signed_by"))]
pub(super) struct KeyArgs {
    /// The new file. Only its owner can read it
    #[arg(value_name = "FILE", value_parser = file_path())]
    file: PathBuf,
    /// Create the key of a client with this role: read, write or operator [default: a cluster key]
    #[arg(long, value_name = "ROLE", group = "signed")]
    role: Option<Access>,
    /// Create a public certificate with which a browser trusts the nodes, but only as these host names and IP addresses
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', group = "signed")]
    browser: Vec<String>,
    /// The cluster key that signs the new file
    #[arg(long, value_name = "FILE", value_parser = file_path(), requires = "signed")]
    signed_by: Option<PathBuf>,
    /// The name of the client, for messages and for the state machine [default: the role]
    #[arg(long, value_name = "NAME", value_parser = crate::addresses::name, requires = "role")]
    name: Option<String>,
    /// Print a JSON object with the file, the name and the role. A cluster key has neither
    #[arg(long)]
    json: bool,
}

pub(super) fn key(args: &KeyArgs) -> Result<(), Failure> {
    let KeyArgs { file, role, browser, signed_by, name, json } = args;
    let client =
        role.map(|role| Principal::new(name.clone().unwrap_or_else(|| role.to_string()), role));
    let signer = signed_by.as_ref().map(Tls::open).transpose().map_err(Failure::environment)?;
    let created = match (&signer, &client) {
        (Some(signer), Some(client)) => signer.create_client_key(file, client).map(drop),
        (Some(signer), None) => signer.create_browser_certificate(file, browser),
        (None, _) => Tls::create_key(file).map(drop),
    };
    created.map_err(Failure::environment)?;
    let file = file.display().to_string();
    if *json {
        let name = client.map(|client| client.name);
        let role = role.map(|role| role.to_string());
        return print_line(&json!({ "file": file, "name": name, "role": role }).to_string());
    }
    let give = |holders| format!("give it to {holders} with --tls or RAFT_TLS");
    let (kind, step) = match role {
        Some(role) => (format!("a key with the role {role}"), give("the client")),
        None if browser.is_empty() => ("a cluster key".to_owned(), give("all nodes and clients")),
        None => (
            "a public certificate".to_owned(),
            "import it into the browser as an authority".to_owned(),
        ),
    };
    print_line(&one_line(&format!("{file} has {kind}; {step}")))
}
