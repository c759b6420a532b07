//! Runs either a hiqlite node or its clients, for `compare sql-inserts --hiqlite PATH`. The workload is the
//! same as in `benches/src/service/sql.rs`.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use hiqlite::{Client, LogSync, Node, NodeConfig, Param};
use tokio::task::JoinSet;

const SECRET: &str = "only-for-a-benchmark";
const TABLE: &str = "CREATE TABLE IF NOT EXISTS texts (id INTEGER PRIMARY KEY, text TEXT NOT NULL)";

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["node", addresses, id, data] => node(nodes(addresses), id.parse()?, data).await,
        ["load", addresses, connections, clients, bytes, seconds] => {
            let connections = connect(nodes(addresses), connections.parse()?).await?;
            let window = Duration::try_from_secs_f64(seconds.parse()?)?;
            println!("{}", load(&connections, clients.parse()?, bytes.parse()?, window).await?);
            Ok(())
        }
        _ => bail!(
            "usage: node ADDRESSES ID DIR, or load ADDRESSES CONNECTIONS CLIENTS BYTES SECONDS"
        ),
    }
}

/// Parses the comma-separated addresses. Each node has two consecutive addresses: one for Raft, and one for
/// its API.
fn nodes(addresses: &str) -> Vec<Node> {
    let addresses: Vec<&str> = addresses.split(',').collect();
    let node =
        |(id, own): (u64, &[&str])| Node { id, addr_raft: own[0].into(), addr_api: own[1].into() };
    (1..).zip(addresses.chunks_exact(2)).map(node).collect()
}

async fn node(nodes: Vec<Node>, node_id: u64, data: &str) -> Result<()> {
    let config = NodeConfig {
        node_id,
        nodes,
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: data.to_owned().into(),
        wal_sync: LogSync::Immediate,
        secret_raft: SECRET.into(),
        secret_api: SECRET.into(),
        ..NodeConfig::default()
    };
    let _running = hiqlite::start_node(config).await?;
    std::future::pending().await
}

/// Connects `count` clients once all three nodes are voters, and creates the table.
async fn connect(nodes: Vec<Node>, count: usize) -> Result<Vec<Client>> {
    let addresses: Vec<String> = nodes.into_iter().map(|node| node.addr_api).collect();
    let connect = async || {
        let client =
            Client::remote(addresses.clone(), false, false, SECRET.into(), false, None).await?;
        let voters = client.metrics_db().await?.membership_config.voter_ids().count();
        ensure!(voters == addresses.len(), "the cluster has {voters} voters");
        client.execute(TABLE, Vec::new()).await?;
        Ok(client)
    };
    let began = Instant::now();
    let mut clients = Vec::new();
    while clients.len() < count {
        match connect().await {
            Ok(client) => clients.push(client),
            Err(error) if began.elapsed() > Duration::from_mins(1) => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
    Ok(clients)
}

/// Warms up for a quarter of `window`, and returns the inserts per second within `window`.
async fn load(
    connections: &[Client],
    clients: usize,
    bytes: usize,
    window: Duration,
) -> Result<f64> {
    let begin = Instant::now() + window / 4;
    let mut tasks = JoinSet::new();
    for client in connections.iter().cycle().take(clients).cloned() {
        tasks.spawn(async move {
            let mut all = 0_i64;
            let mut measured = 0_u32;
            while Instant::now() < begin + window {
                let text = vec![Param::from("x".repeat(bytes))];
                client.execute("INSERT INTO texts (text) VALUES ($1)", text).await?;
                all += 1;
                measured += u32::from((begin..begin + window).contains(&Instant::now()));
            }
            anyhow::Ok((all, measured))
        });
    }
    let (all, measured): (Vec<_>, Vec<_>) =
        tasks.join_all().await.into_iter().collect::<Result<_>>()?;
    let mut rows =
        connections[0].query_consistent("SELECT count(*) AS count FROM texts", Vec::new()).await?;
    ensure!(
        rows[0].try_get::<i64>("count")? == all.iter().sum::<i64>(),
        "the table has other rows"
    );
    Ok(f64::from(measured.iter().sum::<u32>()) / window.as_secs_f64())
}
