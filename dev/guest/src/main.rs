//! An application with the default features of popular crates, which starts and stops a node, a host and a test
//! cluster. `.ci/guest` checks its log.

use raft_rsm::host::{GroupId, HostOptions};
use raft_rsm::testing::{Counter, TestCluster};
use raft_rsm::{Begin, Cluster, ClusterId, ConnectOptions, Context, NodeId, ServeOptions};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use tokio::net::TcpListener;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const ID: NodeId = NodeId(1);

struct Numbers;

impl SqlMachine for Numbers {
    type Command = i64;
    type Response = ();
    type Query = ();
    type Answer = i64;

    const MIGRATIONS: &[&str] = &["CREATE TABLE numbers (number INTEGER)"];

    fn service_name() -> Option<&'static str> {
        Some("numbers")
    }

    fn apply(db: &Connection, _: &Context, number: i64) -> Result<(), SqlError> {
        db.execute("INSERT INTO numbers VALUES (?)", [number])?;
        Ok(())
    }

    fn query(db: &Connection, (): ()) -> Result<i64, SqlError> {
        Ok(db.query_one("SELECT sum(number) FROM numbers", [], |row| row.get(0))?)
    }
}

#[tokio::main]
async fn main() -> Outcome {
    env_logger::init();
    // Without this line of `docs/tls.md`, the next one panics.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    #[allow(deprecated, reason = "existing applications call it")]
    let _ = rustls::ClientConfig::builder();
    // This links sqlx, but needs no server.
    "postgres://localhost/guest".parse::<sqlx::postgres::PgConnectOptions>()?;

    run_node().await?;
    run_host().await?;
    drop(TestCluster::start(3, Counter::default));
    Ok(())
}

fn one_member() -> Outcome<Cluster> {
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    Ok(Cluster::new([(ID, address.to_string())])?)
}

async fn run_node() -> Outcome {
    let dir = tempfile::tempdir()?;
    let cluster = one_member()?;
    let machine = Sqlite::<Numbers>::default();
    let raft = ServeOptions::new(&cluster, ID, dir.path(), Begin::Anew).serve(machine).await?;
    let client = ConnectOptions::new(&cluster).connect::<Sqlite<Numbers>>();
    client.propose_once(b"first", &5).await??;
    assert_eq!(client.query(&()).await??, 5);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/raft", listener.local_addr()?);
    let app = axum::Router::new().nest("/raft", raft_dashboard::router(&raft, client));
    tokio::spawn(axum::serve(listener, app).into_future());
    let http = reqwest::Client::builder().no_proxy().build()?;
    let metrics = http.get(format!("{url}/metrics")).send().await?.text().await?;
    assert!(metrics.contains("\nraft_leader_id 1\n"), "{metrics}");
    raft.shutdown().await;
    Ok(())
}

async fn run_host() -> Outcome {
    let dir = tempfile::tempdir()?;
    let options = HostOptions::new(ClusterId(1), &one_member()?, ID, dir.path());
    let host = options.machine(|_| Sqlite::<Numbers>::default()).serve().await?;
    let client = host.client();
    client.create::<Sqlite<Numbers>>(GroupId(7), &[ID]).await?;
    client.group::<Sqlite<Numbers>>(GroupId(7)).propose_once(b"first", &5).await??;
    host.shutdown().await;
    Ok(())
}
