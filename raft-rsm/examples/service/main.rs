//! A replicated counter as a service of its own. This program is the node, with a health probe, and
//! the client.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use raft_rsm::transport::{PortAccess, Tls};
use raft_rsm::{
    Begin, Cluster, ConnectOptions, Context, NodeId, Raft, ServeOptions, SnapshotView,
    StateMachine, with_causes,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::runtime::Handle;

const USAGE: &str = "wrong arguments; usage:
  node --id ID --cluster LIST --data DIR --health IP:PORT [--auto | --init]
  add NUMBER --cluster LIST
  get --cluster LIST
LIST is ID=HOST:PORT,ID=HOST:PORT,... Use --auto at every start, or --init at the first one.
On several machines, set RAFT_TLS to the file from `raftctl key cluster.key`";

/// The state machine. Each replica applies the same commands in the same order.
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.0 = self.0.wrapping_add(add);
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0.to_le_bytes())
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut value = [0; 8];
        raft_rsm::restore_into(&mut value, image)?;
        self.0 = u64::from_le_bytes(value);
        Ok(())
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run(std::env::args().skip(1).collect()).await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("error: {}", with_causes(&*error));
    ExitCode::FAILURE
}

async fn run(mut args: Vec<String>) -> Result<(), Box<dyn Error>> {
    let cluster: Cluster = flag(&mut args, "--cluster")?;
    let command = if args.is_empty() { String::new() } else { args.remove(0) };
    let key = std::env::var_os("RAFT_TLS").map(Tls::open).transpose()?;
    let options = ConnectOptions::new(&cluster).tls(key.clone()).tokio(Handle::current());
    let client = || options.connect::<Counter>();
    match (command.as_str(), args.as_slice()) {
        ("node", _) => node(&cluster, key, args).await?,
        ("add", [number]) => {
            let number = number.parse().map_err(|error| format!("add {number}: {error}"))?;
            println!("{}", client().propose(&number).await?);
        }
        ("get", []) => println!("{}", client().query(&()).await?),
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

/// Runs a node until Ctrl-C, SIGTERM on Unix, or Ctrl-Break on Windows.
async fn node(
    cluster: &Cluster,
    key: Option<Tls>,
    mut args: Vec<String>,
) -> Result<(), Box<dyn Error>> {
    let id = NodeId(flag(&mut args, "--id")?);
    let data: PathBuf = flag(&mut args, "--data")?;
    let health: SocketAddr = flag(&mut args, "--health")?;
    let options = match args.as_slice() {
        [auto] if auto == "--auto" => ServeOptions::auto(cluster, id, data),
        [init] if init == "--init" => ServeOptions::new(cluster, id, data, Begin::Anew),
        [] => ServeOptions::new(cluster, id, data, Begin::Again),
        _ => return Err(USAGE.into()),
    };
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_break()?;
    // Without a key, this port follows the same rule as the node's. With a key, any caller may ask, because a load
    // balancer has no key.
    let access = PortAccess::of(key.is_some(), false);
    access.check_listen(health)?;
    let probes = TcpListener::bind(health).await;
    let probes = probes.map_err(|error| format!("cannot listen on --health {health}: {error}"))?;
    let raft = options.tls(key).tokio(Handle::current()).serve(Counter(0)).await?;
    println!("ready: node {id}, health probe at http://{}", probes.local_addr()?);
    tokio::select! {
        reason = raft.stopped() => return Err(reason.into()),
        () = answer_probes(&probes, access, &raft) => {}
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    // A leader transfers leadership before it stops, so clients hardly have to wait.
    raft.shutdown().await;
    Ok(())
}

/// Answers each HTTP request with 200 if the node knows a leader, and with 503 otherwise. The answer tells
/// nothing else.
async fn answer_probes(probes: &TcpListener, access: PortAccess, raft: &Raft<Counter>) {
    loop {
        let Ok((mut stream, peer)) = probes.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let admitted = stream.local_addr().and_then(|local| access.check_accepted(local, peer));
        let (status, text) = match (admitted, raft.status().leader) {
            (Err(_), _) => ("403 Forbidden", "without a key, this port serves only its own user\n"),
            (Ok(()), Some(_)) => ("200 OK", "a leader is known\n"),
            (Ok(()), None) => ("503 Service Unavailable", "no leader is known\n"),
        };
        let length = text.len();
        let answer = format!(
            "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{text}"
        );
        let exchange = async {
            // A connection that ends without a request gets no answer.
            match stream.read(&mut [0; 4096]).await? {
                0 => Ok(()),
                _ => stream.write_all(answer.as_bytes()).await,
            }
        };
        // Without this time limit, a slow probe would delay the next one.
        let _ = tokio::time::timeout(Duration::from_secs(1), exchange).await;
    }
}

/// Removes a flag and its value from the arguments, and returns the value.
fn flag<T: FromStr<Err: Display>>(args: &mut Vec<String>, name: &str) -> Result<T, Box<dyn Error>> {
    let at = args.iter().position(|arg| arg == name).filter(|at| at + 1 < args.len());
    let at = at.ok_or(USAGE)?;
    args.remove(at);
    let value = args.remove(at);
    value.parse().map_err(|error| format!("{name} {value}: {error}").into())
}

#[cfg(test)]
mod tests;
