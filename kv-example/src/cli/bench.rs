//! The command `bench`: puts a load on the cluster and prints the results.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::{Addresses, Runtime};
use raft_service::Failure;
use serde_json::{Value, json};

use super::{memory_size, seconds};
use crate::bench::history::History;
use crate::bench::{self, Latencies, Report};
use crate::connect::with_ids;
use crate::output::{self, print, print_line};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kv-example bench --cluster $CLUSTER
  kv-example bench --cluster $CLUSTER --clients 64 --values 1024 --reads 90 --seconds 60
  kv-example bench --cluster $CLUSTER --sessions --history run.jsonl --json
  kv-example bench --cluster $CLUSTER --ordered --clients 2048 --reads 0 --keys 200000

By default, each client has its own connection to each node. It has one request in flight. Reads are linearizable. A write expects the \
highest version that any client has seen, so it sometimes collides with another write and changes nothing (`conflict`). \
`maybe` counts the writes whose outcome is unknown, and `no` the requests that definitely had no effect. The keys start \
with bench/ and a number that is new for each run. They are deleted at the end.

The latencies are those of successful requests, accurate to 1 %. The exit code is 2 if no request succeeded.")]
pub(super) struct BenchArgs {
    /// Some or all of the nodes: HOST:PORT,HOST:PORT,... or ID=HOST:PORT,ID=HOST:PORT,...
    #[arg(long, value_name = "CLUSTER")]
    cluster: Addresses,
    /// Give up a request after this time without an answer
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = seconds)]
    timeout: Duration,
    /// The number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// The length of each value
    #[arg(long, value_name = "BYTES", default_value_t = 128, value_parser = value_bytes)]
    values: usize,
    /// The percentage of requests that are reads
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,
    /// How long the clients start new requests
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    seconds: Duration,
    /// The number of keys
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    keys: u32,
    /// Give each client a session, so that every write takes effect exactly once
    #[arg(long)]
    sessions: bool,
    /// Let all clients share one connection to each node
    #[arg(long)]
    shared: bool,
    /// Let all clients share one ordered session, like one caller that keeps so many writes in flight
    #[arg(long, conflicts_with = "sessions")]
    ordered: bool,
    /// Record every call and answer in this file as JSON lines: see kv-example/docs/history.md
    #[arg(long, value_name = "FILE", value_parser = file_path())]
    history: Option<PathBuf>,
    /// Keep the keys in the store
    #[arg(long)]
    keep: bool,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
}

/// Returns a parser for a file path. The parser rejects `-`, which usually stands for stdin or stdout.
fn file_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match path == Path::new("-") {
        true => Err("this option needs a file, and no standard stream; for a file with this name, write ./-"),
        false => Ok(path),
    })
}

/// Parses the length of the values. The maximum that this function accepts is larger than any node's limit on
/// the size of a value.
fn value_bytes(text: &str) -> Result<usize, String> {
    const VALUE_BYTES_MAX: usize = 64 << 20;
    match memory_size(text) {
        Ok(bytes) if bytes <= VALUE_BYTES_MAX => Ok(bytes),
        Ok(_) | Err(_) => Err(format!("expected a number of bytes from 0 to {VALUE_BYTES_MAX}")),
    }
}

pub(super) async fn bench(args: BenchArgs) -> Result<(), Failure> {
    let BenchArgs {
        cluster,
        timeout,
        clients,
        values,
        reads,
        seconds,
        keys,
        sessions,
        shared,
        ordered,
        history,
        keep,
        json,
    } = args;
    let history = history.map(|path| History::create(&path)).transpose()?;
    let options = bench::Options {
        cluster: with_ids(&cluster, timeout).await?,
        clients,
        value_bytes: values,
        reads_percent: reads,
        keys,
        duration: seconds,
        deadline: timeout,
        sessions,
        shared,
        ordered,
        keep,
        seed: TokioRuntime::current().map_err(Failure::environment)?.random(),
    };
    let bar = output::clock(seconds);
    let report = bench::run(&options, history, &|| bar.tick()).await;
    bar.finish_and_clear();
    let report = report?;
    match json {
        true => print_line(&as_json(&options, &report).to_string())?,
        false => print(as_text(&options, &report).as_bytes())?,
    }
    match (report.operations(), &report.example) {
        (0, Some(example)) => Err(Failure::environment(format!("no request succeeded: {example}"))),
        _ => Ok(()),
    }
}

fn as_text(options: &bench::Options, report: &Report) -> String {
    let mut text = format!(
        "{} clients{}, values of {} bytes, {} % reads, {} keys, {:.1} s: {} operations, {:.0} a second\n",
        options.clients,
        if options.sessions { " in sessions" } else { "" },
        options.value_bytes,
        options.reads_percent,
        options.keys,
        report.elapsed.as_secs_f64(),
        report.operations(),
        report.per_second(report.operations()),
    );
    let row = |name: &str, latencies: &Latencies| {
        let shown = |percent| match latencies.count() {
            0 => "-".to_owned(),
            _ => format!("{:.2} ms", latencies.percentile(percent).as_secs_f64() * 1e3),
        };
        [
            name.to_owned(),
            latencies.count().to_string(),
            format!("{:.0}", report.per_second(latencies.count())),
            shown(50.0),
            shown(99.0),
            shown(99.9),
            shown(100.0),
        ]
    };
    let heading = ["", "count", "a second", "p50", "p99", "p99.9", "longest"];
    text.push_str(&output::table(
        heading,
        &[row("reads", &report.reads), row("writes", &report.writes)],
    ));
    let errors: Vec<String> =
        report.errors.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    if !errors.is_empty() {
        text.push_str(&format!("not done: {}\n", errors.join(", ")));
    }
    if let Some(example) = &report.example {
        text.push_str(&format!("one of the errors: {example}\n"));
    }
    text
}

fn as_json(options: &bench::Options, report: &Report) -> Value {
    let latencies = |latencies: &Latencies| {
        let micros = |percent| latencies.percentile(percent).as_secs_f64() * 1e6;
        json!({
            "count": latencies.count(),
            "per_second": report.per_second(latencies.count()),
            "p50_us": micros(50.0),
            "p99_us": micros(99.0),
            "p99.9_us": micros(99.9),
            "max_us": micros(100.0),
        })
    };
    json!({
        "clients": options.clients,
        "sessions": options.sessions,
        "shared": options.shared,
        "ordered": options.ordered,
        "value_bytes": options.value_bytes,
        "reads_percent": options.reads_percent,
        "keys": options.keys,
        "prefix": report.prefix,
        "seconds": report.elapsed.as_secs_f64(),
        "operations": report.operations(),
        "per_second": report.per_second(report.operations()),
        "reads": latencies(&report.reads),
        "writes": latencies(&report.writes),
        "errors": report.errors,
        "error_example": report.example,
    })
}
