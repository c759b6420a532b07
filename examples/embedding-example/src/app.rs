//! The application: its command line, its routes, its start and its clean shutdown.

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::middleware::from_fn;
use axum::routing::{get, post};
use axum::serve::IncomingStream;
use raft_rsm::storage::RedbStorage;
use raft_rsm::transport::{Streams, Tls};
use raft_rsm::{Cluster, NodeId, Raft, ServeOptions, StateMachine, StopReason, with_causes};
use raft_service::{Failure, OperatorCommand};
use tokio::net::TcpListener;
use tokio::runtime::Handle;

use crate::counter::Counter;
use crate::login::{Caller, require_own_user};

/// A replicated counter with one port for its routes and for Raft
#[derive(clap::Parser)]
enum Command {
    /// Run a node until a signal stops it
    Serve(ServeArgs),
    #[command(flatten)]
    Operator(OperatorCommand),
}

#[derive(clap::Args)]
struct ServeArgs {
    /// The id of this node
    #[arg(long)]
    id: u64,
    /// The nodes and their addresses: ID=URL,ID=URL,...
    #[arg(long, value_parser = cluster)]
    cluster: Cluster,
    /// The data directory, which must exist
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The port of the application
    #[arg(long, value_name = "HOST:PORT")]
    listen: String,
    /// The cluster key, which the command `key` creates
    #[arg(long, value_name = "FILE")]
    tls: PathBuf,
    /// Keep the log in a redb database
    #[arg(long)]
    redb: bool,
}

fn cluster(text: &str) -> Result<Cluster, Box<dyn Error + Send + Sync>> {
    let mut members = Vec::new();
    for member in text.split(',') {
        let (id, url) = member.split_once('=').ok_or("expected ID=URL,ID=URL,...")?;
        members.push((NodeId(id.parse()?), url));
    }
    Ok(Cluster::new(members)?)
}

/// Runs the command line. `raft_route` must pass its connections to `streams`.
pub async fn main(streams: Streams, raft_route: Router) -> ExitCode {
    raft_service::use_streams(streams.clone());
    let outcome = match raft_service::parse(std::env::args_os()) {
        Ok(Command::Serve(args)) => {
            let served = serve(args, streams, raft_route).await;
            served.map_err(|error| Failure::environment(with_causes(&*error)))
        }
        Ok(Command::Operator(command)) => command.trial_machine(Counter::default).run().await,
        Err(code) => return code,
    };
    outcome.map_or_else(Failure::report, |()| ExitCode::SUCCESS)
}

async fn serve(
    args: ServeArgs,
    streams: Streams,
    raft_route: Router,
) -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let signal = stop_signal()?;
    // TLS runs inside each stream, so Raft's route serves only the holders of the key.
    let key = Tls::open(args.tls)?;
    let mut options = ServeOptions::auto(&args.cluster, NodeId(args.id), args.data).tls(key);
    if args.redb {
        options = options.own_storage(RedbStorage::factory());
    }
    let raft = options.tokio(Handle::current()).streams(streams).serve(Counter::default()).await?;
    let listener = TcpListener::bind(&args.listen).await;
    let listener =
        listener.map_err(|error| format!("cannot listen on {}: {error}", args.listen))?;
    println!("ready: node {} listens on {}", args.id, args.listen);

    let routes = Router::new().route("/add/{key}", post(add)).route("/count", get(count));
    let routes =
        routes.route_layer(from_fn(require_own_user)).with_state(raft.clone()).merge(raft_route);
    let reason = run(raft, listener, routes, signal).await;
    if reason == StopReason::Shutdown { Ok(()) } else { Err(reason.into()) }
}

/// Serves `routes` until `signal` completes or the node stops. Returns why the node has stopped.
async fn run(
    raft: Raft<impl StateMachine>,
    listener: TcpListener,
    routes: Router,
    signal: impl Future<Output = ()>,
) -> StopReason {
    let routes = routes.into_make_service_with_connect_info::<Caller>();
    let (stop, stopping) = tokio::sync::oneshot::channel::<()>();
    let server =
        axum::serve(listener, routes).with_graceful_shutdown(async { drop(stopping.await) });
    let server = tokio::spawn(server.into_future());
    tokio::select! {
        () = signal => {}
        _ = raft.stopped() => {}
    }
    // This fails if the node does not lead. Without a majority, it would wait for ten seconds.
    let _ = tokio::time::timeout(Duration::from_secs(2), raft.transfer_leadership(None)).await;
    drop(stop);
    // A request takes at most ten seconds.
    let _ = tokio::time::timeout(Duration::from_secs(11), server).await;
    raft.shutdown().await;
    raft.stopped().await
}

/// axum calls this for each accepted connection.
impl Connected<IncomingStream<'_, TcpListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Caller {
        drop(stream.io().set_nodelay(true));
        Caller::of(stream.io())
    }
}

/// Increments the counter once per `key`. A client without an answer can resend the same key to any node.
async fn add(State(raft): State<Raft<Counter>>, Path(key): Path<String>) -> (StatusCode, String) {
    respond(raft.forwarding().propose_once(key.as_bytes(), 1).await)
}

async fn count(State(raft): State<Raft<Counter>>) -> (StatusCode, String) {
    respond(raft.query(()).await)
}

fn respond(result: Result<u64, impl Error>) -> (StatusCode, String) {
    match result {
        Ok(count) => (StatusCode::OK, format!("{count}\n")),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

/// Returns a future that completes at SIGTERM or Ctrl-C.
fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_shutdown()?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    })
}
