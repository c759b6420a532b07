//! The counter, with Raft over an HTTP upgrade.

use std::process::ExitCode;

use embedding_example::{app, upgrade};

#[tokio::main]
async fn main() -> ExitCode {
    let (streams, route) = upgrade::streams();
    app::main(streams, route).await
}
