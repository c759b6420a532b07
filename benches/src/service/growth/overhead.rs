//! Measures three processes of `kv-example` with and without extra work: TLS, stalled handshakes, or open
//! live pages (a node's status page in a browser).

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use raft_service::stdio::{size, table};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::store::failures;
use crate::service::kv::{Kv, Setup, clerk};
use crate::service::load::{self, Load};
use crate::service::network::node_of;
use crate::service::process::allow_open_files;
use crate::statistics::{Ratio, median, percentile};

/// The length of one measurement. It is short, and measurements with and without the extra work alternate, so
/// that changes in the machine's speed affect both kinds of measurement equally.
const WINDOW: Duration = Duration::from_millis(500);
const CLIENTS: usize = 64;

/// Measures alternately without and with the extra work. Returns both medians and their ratio.
async fn in_turn(
    name: &str,
    rounds: u16,
    mut rate: impl AsyncFnMut(bool) -> Result<f64>,
) -> Result<[String; 4]> {
    let mut without = Vec::new();
    let mut with = Vec::new();
    for round in 1..=rounds {
        eprintln!("{name}: round {round} of {rounds}");
        for is_burdened in [round % 2 == 0, round % 2 == 1] {
            let rates = if is_burdened { &mut with } else { &mut without };
            rates.push(rate(is_burdened).await?);
        }
    }
    let ratio = Ratio::paired(&with, &without);
    Ok([
        name.to_owned(),
        format!("{:.0}", median(&without)),
        format!("{:.0}", median(&with)),
        ratio.to_string(),
    ])
}

pub(super) async fn tls(program: &Path, rounds: u16) -> Result<String> {
    let certs = tempfile::tempdir()?;
    let plain = Kv::start(program).await?;
    let secure =
        Kv::start_with(program, Setup { certs: Some(certs.path()), ..Setup::default() }).await?;
    let clerks = [plain.connect_and_fill().await?, secure.connect_and_fill().await?];
    let puts = in_turn("durable puts", rounds, async |has_tls| {
        let tally =
            Load::timed(CLIENTS, WINDOW).over(&clerks[usize::from(has_tls)], load::put).await;
        Ok(tally.without_failures()?.per_second)
    });
    let gets = in_turn("linearizable gets", rounds, async |has_tls| {
        let tally =
            Load::timed(CLIENTS, WINDOW).over(&clerks[usize::from(has_tls)], load::get).await;
        Ok(tally.without_failures()?.per_second)
    });
    Ok(table(["per second", "plain", "TLS", "ratio"], &[puts.await?, gets.await?]))
}

/// Returns the first message of a client's TLS handshake. A node must compute a signature to answer
/// it.
async fn client_hello(kv: &Kv) -> Result<Vec<u8>> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let clerk = clerk(&format!("1={}", listener.local_addr()?).parse()?, kv.tls.clone())?;
    let mut hello = Vec::with_capacity(1 << 16);
    tokio::select! {
        read = async { listener.accept().await?.0.read_buf(&mut hello).await } => read?,
        _ = load::get(clerk, 0) => bail!("the client has not connected"),
    };
    Ok(hello)
}

pub(super) async fn handshakes(program: &Path, window: Duration) -> Result<String> {
    allow_open_files()?;
    let certs = tempfile::tempdir()?;
    let kv =
        Kv::start_with(program, Setup { certs: Some(certs.path()), ..Setup::default() }).await?;
    let hello = client_hello(&kv).await?;
    let clerks = kv.connect_and_fill().await?;
    let leader = kv.leader().await?.id;
    let address = kv.members.address(leader).context("the leader is not a member")?;
    let mut rows = Vec::new();
    for (count, sent) in [(0, &[][..]), (10_000, &hello[..5]), (0, &[]), (10_000, &hello)] {
        eprintln!("handshakes: {count}");
        let began = Instant::now();
        let stall = async {
            let mut stalled = Vec::new();
            for number in 0..count {
                let due = began + window * number / count;
                if due > Instant::now() {
                    sleep_until(due.into()).await;
                }
                let mut stream = TcpStream::connect(address).await?;
                stream.write_all(sent).await?;
                stalled.push(stream);
            }
            anyhow::Ok(stalled)
        };
        let newcomers = async {
            let mut millis = Vec::new();
            while began.elapsed() < window {
                let clerk = kv.clerks_of_leader(1).await?.remove(0);
                let asked = Instant::now();
                load::get(clerk, 0).await?;
                millis.push(asked.elapsed().as_secs_f64() * 1e3);
                sleep(Duration::from_millis(20)).await;
            }
            anyhow::Ok(millis)
        };
        let connected = Load::timed(1, window * 4 / 5).with_latencies(&clerks, load::put);
        let (stalled, new, (tally, puts)) = tokio::join!(stall, newcomers, connected);
        let spread =
            |millis: &[f64]| format!("{:.2} / {:.2}", median(millis), percentile(millis, 99.0));
        let memory = size(kv.servers.resident_bytes(node_of(leader.0))?);
        rows.push([
            stalled?.len().to_string(),
            sent.len().to_string(),
            spread(&puts),
            spread(&new?),
            memory,
            failures(&tally),
        ]);
    }
    Ok(table(
        [
            "stalled",
            "after bytes",
            "put, p50 / p99 ms",
            "connect and get",
            "leader's RSS",
            "failed",
        ],
        &rows,
    ))
}

/// Measures the cost of live pages. Tasks send the requests, because real browsers would take
/// processor time from the nodes.
pub(super) async fn pages(program: &Path, rounds: u16) -> Result<String> {
    const REQUEST: &[u8] =
        b"GET /v1/status HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n";
    let kv = Kv::start_with(program, Setup { serves_http: true, ..Setup::default() }).await?;
    let clerks = kv.connect_and_fill().await?;
    let address = &kv.http_addresses[node_of(kv.leader().await?.id.0)];
    let puts = in_turn("durable puts", rounds, async |has_pages| {
        let mut pages = JoinSet::new();
        for _ in 0..if has_pages { 20 } else { 0 } {
            let mut stream = TcpStream::connect(address).await?;
            let mut status = [0; 12];
            stream.write_all(REQUEST).await?;
            stream.read_exact(&mut status).await?;
            ensure!(status.ends_with(b"200"), "the node refuses a stream");
            pages.spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
        }
        let tally = Load::timed(CLIENTS, WINDOW).over(&clerks, load::put).await;
        Ok(tally.without_failures()?.per_second)
    });
    Ok(table(["per second", "no page", "20 pages", "ratio"], &[puts.await?]))
}
