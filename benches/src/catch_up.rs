//! The program `catch_up`: its command line, and the order of its cells. A cell is one combination of a link,
//! a way to catch up (snapshot or log) and a value size.
//!
//! | module | contents |
//! |---|---|
//! | `cell` | the measurements for one link and one way to catch up |
//! | `report` | the table and the JSON objects |
//! | `nodes` | the three processes of `kv-example` |
//! | `link` | carries packets between two hosts, late and at a limited rate |
//! | `host` | a network namespace |
//! | `wait` | waits that end at a time limit or a signal |

mod cell;
mod host;
mod link;
mod nodes;
mod report;
mod wait;

use std::io::{self, Write};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, value_parser};

use self::cell::{Cell, Figures, Way};
use self::link::{Link, Rate, Shape};

const AFTER_HELP: &str = "\
Columns:
  payload    the size of the leader's snapshot or log
  catch-up   from the first data that a node sends on a connection to the follower,
             until the follower has applied and synced the payload
  TCP        one new connection carries as many bytes over the same link
  receiver   writing and syncing as many bytes, plus a node's start from this snapshot or log
  ratio      catch-up to the longer of TCP and receiver
  carried    the bytes of the IP packets that arrived at the follower, relative to the payload
  elections  the growth of the term
  closed     connections between the nodes that had to be opened again
  silences   how often the follower gave up on its leader; this alone causes no election

Examples:
  cargo build --release -p kv-example
  cargo build --release -p benches --features links --bin catch_up
  sudo target/release/catch_up --jobs 4
  sudo target/release/catch_up --rates 8M --round-trips 30 --ways log --value-bytes 100,500000
  sudo target/release/catch_up --kv-example old/kv-example --json -- --election-timeout-ms 1000

Exit codes:
  0  each cell has a ratio of at most 1.3, no election and no closed connection
  1  a cell misses this goal
  2  a cell could not be measured";

/// Measures how fast a follower catches up over slow and long links, compared with plain TCP.
///
/// Each combination of a rate, a round trip, a way and a value size is a cell. In each cell, two
/// voters of kv-example store the data. Then the third voter starts behind a link that delays and
/// drops IP packets. The link joins two new network namespaces, so the machine's network stays
/// unchanged.
///
/// Needs Linux, root, /dev/net/tun and the program `ip`. The nodes keep their data in TMPDIR.
#[derive(Parser)]
#[command(name = "catch_up", after_help = AFTER_HELP)]
struct Arguments {
    /// The rates of the link in bit/s, such as 250k, 8M or unlimited. The MTU is 1,500 bytes, or
    /// 65,000 on an unlimited link
    #[arg(long, default_value = "250k,8M,unlimited", value_delimiter = ',', value_parser = rate)]
    rates: Vec<Rate>,
    /// The round trips of the empty link
    #[arg(long, value_name = "MS", default_value = "1,30,100", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u64).range(..=2000))]
    round_trips: Vec<u64>,
    /// Whether the leader sends a snapshot or its log
    #[arg(long, default_value = "snapshot,log", value_delimiter = ',')]
    ways: Vec<Way>,
    /// The sizes of the values. Each value is one entry of the log
    #[arg(long, value_name = "BYTES", default_value = "4000", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u32).range(1..=1 << 20))]
    value_bytes: Vec<u32>,
    /// Store as much data as the link carries in this time
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Store at most this much data; this is the size for an unlimited link. A cell needs about six
    /// times as much disk space and memory
    #[arg(long, value_name = "MB", default_value_t = 400)]
    #[arg(value_parser = value_parser!(u64).range(1..=100_000))]
    megabytes_max: u64,
    /// Give up on a catch-up after this time
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    #[arg(value_parser = value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// The length of the drop-tail queue in each direction of a limited link [default: the packets
    /// of 100 ms, but at least 40]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    queue_packets: Option<u16>,
    /// The congestion control of TCP, such as cubic or bbr [default: that of this machine]
    #[arg(long, value_name = "NAME")]
    congestion: Option<String>,
    /// Run this many cells with limited links at once. A cell with an unlimited link runs alone
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u8).range(1..))]
    jobs: u8,
    /// The program kv-example [default: the one beside this program]
    #[arg(long, value_name = "PATH")]
    kv_example: Option<PathBuf>,
    /// Copy the nodes' logs into this directory
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// Print one JSON object for each cell instead of the table
    #[arg(long)]
    json: bool,
    /// Further options for each `kv-example node`
    #[arg(last = true)]
    node_options: Vec<String>,
}

fn rate(text: &str) -> Result<Rate> {
    if text == "unlimited" {
        return Ok(Rate(None));
    }
    let bits = text.replace('k', "000").replace('M', "000000").replace('G', "000000000");
    match bits.parse() {
        Ok(bits @ 10_000..=10_000_000_000) => Ok(Rate(NonZeroU64::new(bits))),
        _ => bail!("expected `unlimited`, or a whole number from 10k to 10G, such as 250k or 8M"),
    }
}

impl Arguments {
    fn program(&self) -> Result<PathBuf> {
        let path = match &self.kv_example {
            Some(path) => std::path::absolute(path)?,
            None => std::env::current_exe()?.with_file_name("kv-example"),
        };
        ensure!(
            path.is_file(),
            "there is no program {}; build it with `cargo build --release -p kv-example`",
            path.display()
        );
        Ok(path)
    }

    fn shape(&self, rate: Rate, round_trip_ms: u64) -> Shape {
        Shape {
            rate,
            round_trip: Duration::from_millis(round_trip_ms),
            queue_packets_max: self.queue_packets.map_or(rate.queue_packets(), usize::from),
        }
    }

    fn cells(&self) -> Vec<Cell> {
        let mut cells = Vec::new();
        for &rate in &self.rates {
            let carried = rate.0.map_or(u64::MAX, |bits| bits.get() / 8 * self.seconds);
            let bytes = carried.min(self.megabytes_max * 1_000_000);
            for &round_trip in &self.round_trips {
                let shape = self.shape(rate, round_trip);
                for &way in &self.ways {
                    let cell = |&value_bytes| Cell { shape, way, value_bytes, bytes };
                    cells.extend(self.value_bytes.iter().map(cell));
                }
            }
        }
        cells
    }
}

/// Runs the program `catch_up` with the arguments of this process.
///
/// # Errors
/// `kv-example`, `ip` or root privileges are missing, or a signal has stopped the program.
pub fn run() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let program = arguments.program()?;
    wait::catch_signals()?;
    // Create a trial link first, so that a missing privilege or tool is reported once, and not for each cell.
    Link::new(arguments.shape(Rate(None), 0), arguments.congestion.as_deref())?;
    if let Some(logs) = &arguments.logs {
        std::fs::create_dir_all(logs).context(format!("cannot create {}", logs.display()))?;
    }
    let congestion = arguments.congestion.clone().map_or_else(host::default_congestion, Ok)?;
    let cells = arguments.cells();
    eprintln!("measuring {}; TCP uses {congestion}; cells: {}", program.display(), cells.len());

    let done = AtomicUsize::new(0);
    let measure = |cell: &Cell| {
        let figures = cell.measure(&program, &arguments);
        wait::check_signals().ok()?;
        let outcome = figures.as_ref().map_or_else(|error| format!("{error:#}"), report::summary);
        let done = done.fetch_add(1, Ordering::Relaxed) + 1;
        eprintln!("[{done}/{}] {cell}: {outcome}", cells.len());
        figures.ok()
    };
    let (limited, unlimited): (Vec<_>, Vec<_>) =
        cells.iter().partition(|cell| cell.shape.rate.0.is_some());
    let mut rows = in_parallel(&limited, arguments.jobs, measure);
    rows.extend(in_parallel(&unlimited, 1, measure));

    let text = if arguments.json { report::json(&rows, &congestion) } else { report::table(&rows) };
    io::stdout().write_all(text.as_bytes())?;
    wait::check_signals()?;
    let failed = cells.len() - rows.len();
    ensure!(failed == 0, "{failed} of {} cells could not be measured: see above", cells.len());
    Ok(ExitCode::from(u8::from(!rows.iter().all(|(_, figures)| figures.meets_goal()))))
}

/// Measures the cells on `jobs` threads. Returns the measured cells in their original order.
fn in_parallel(
    cells: &[Cell],
    jobs: u8,
    measure: impl Fn(&Cell) -> Option<Figures> + Sync,
) -> Vec<(Cell, Figures)> {
    let results: Vec<_> = cells.iter().map(|_| OnceLock::new()).collect();
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while wait::check_signals().is_ok() {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(cell) = cells.get(index) else { break };
                    results[index].get_or_init(|| measure(cell));
                }
            });
        }
    });
    cells
        .iter()
        .zip(results)
        .filter_map(|(cell, slot)| Some((*cell, slot.into_inner()??)))
        .collect()
}
