//! Holds the `Streams` (the application's own connections) that the process uses in place of TCP ports. The
//! value is global because it determines which addresses are valid, and clap cannot pass any context to the
//! functions that parse an address.

use std::sync::{PoisonError, RwLock};

use raft_rsm::transport::Streams;

static CURRENT: RwLock<Option<Streams>> = RwLock::new(None);

/// Lets all nodes, hosts, clients and commands of this crate use the connections of your application, instead of
/// TCP ports of their own. Call this function before the command line is parsed.
///
/// An address in `--cluster` may then be any text that your dial function understands, as long as it has no
/// comma. That function runs on the tokio runtime of the command. The command `node` refuses `--listen`,
/// because your application accepts the connections.
///
/// ```no_run
/// # use raft_service::raft_rsm::{StateMachine, transport::Streams};
/// # use raft_service::{Node, Service, clap};
/// #[derive(clap::Args)]
/// struct Own {
///     /// The port of the application
///     #[arg(long)]
///     port: u16,
/// }
///
/// # async fn serve_application(_: u16, _: Streams) {}
/// # fn run<Counter: StateMachine + Default>(streams: Streams) -> std::process::ExitCode {
/// raft_service::use_streams(streams.clone());
/// Service::with_args(move |own: Own, _| {
///     tokio::spawn(serve_application(own.port, streams));
///     Ok(Node::new(Counter::default()))
/// })
/// .run()
/// # }
/// ```
pub fn use_streams(streams: Streams) {
    *CURRENT.write().unwrap_or_else(PoisonError::into_inner) = Some(streams);
}

pub(crate) fn current() -> Option<Streams> {
    CURRENT.read().unwrap_or_else(PoisonError::into_inner).clone()
}
