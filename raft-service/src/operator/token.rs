//! The command `token`: creates a bearer token for HTTPS.

use std::path::{Path, PathBuf};

use clap::Args;
use raft_rsm::{Access, Principal};
use serde_json::json;

use crate::command_line::named;
use crate::failure::Failure;
use crate::http::tokens;
use crate::output::print_line;

#[derive(Debug, Args)]
#[command(after_help = named("\
Example:
  TOKEN=$({program} token --file tokens --role write --name deploy)
  {program} node ... --tls cluster.key --http 127.0.0.1:8101 --http-tokens tokens
  sed '/PRIVATE KEY/,/PRIVATE KEY/d' cluster.key > ca.crt    # the public part, for clients
  curl --cacert ca.crt -H \"Authorization: Bearer $TOKEN\" https://127.0.0.1:8101/v1/members

The command prints the token once. The file gets only its SHA-256 hash. Copy the file to every node: a running node reads \
it within a second. To revoke a token, delete its line.

Exit code 0 means that the line of the token was read back from the file."))]
pub(super) struct TokenArgs {
    /// Add the token to this file, which is created if necessary
    #[arg(long, value_name = "FILE", value_parser = crate::command_line::file_path())]
    file: PathBuf,
    /// The role of the token: read, write or operator
    #[arg(long, value_name = "ROLE")]
    role: Access,
    /// The name of the token's owner, for the file and for messages [default: the role]
    #[arg(long, value_name = "NAME", value_parser = crate::addresses::name)]
    name: Option<String>,
    /// Print a JSON object with the token, its name and its role
    #[arg(long)]
    json: bool,
}

pub(super) fn token(args: &TokenArgs, prefix: &str) -> Result<(), Failure> {
    let TokenArgs { file, role, name, json } = args;
    let name = name.clone().unwrap_or_else(|| role.to_string());
    let owner = Principal::new(name.clone(), *role);
    let token = tokens::add(file, &owner, prefix).map_err(Failure::environment)?;
    read_back(file, &token).map_err(Failure::environment)?;
    match json {
        true => print_line(
            &json!({ "token": token, "name": name, "role": role.to_string() }).to_string(),
        ),
        false => print_line(&token),
    }
}

/// Another program may have replaced the file while the token was written to the old one.
fn read_back(file: &Path, token: &str) -> Result<(), String> {
    let path = file.display();
    let text =
        tokens::read(file).map_err(|error| format!("cannot read the token back: {error}"))?;
    match text.contains(&format!(" sha256:{}", tokens::hash(token))) {
        true => Ok(()),
        false => {
            Err(format!("{path} lacks the new token; check that no other program writes this file"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_that_the_file_lacks_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let token = tokens::add(file.path(), &Principal::new("bob", Access::Read), "t").unwrap();
        assert_eq!(read_back(file.path(), &token), Ok(()));
        std::fs::write(&file, "").unwrap();
        assert!(read_back(file.path(), &token).unwrap_err().contains("lacks the new token"));
    }
}
