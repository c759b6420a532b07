//! The counter, with Raft over gRPC.

use std::process::ExitCode;

use embedding_example::{app, grpc};

#[tokio::main]
async fn main() -> ExitCode {
    let (streams, route) = grpc::streams();
    app::main(streams, route).await
}
