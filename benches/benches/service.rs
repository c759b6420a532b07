//! Measures writes of 256 bytes through the driver of one node, through three nodes in one process,
//! and through three processes. Each of these processes is this program, as a node of `kv-example`.

#![allow(missing_docs, reason = "the macros of criterion create undocumented items")]
#![allow(clippy::expect_used, reason = "a benchmark that cannot run panics")]

use std::cell::LazyCell;
use std::env::args_os;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use benches::service::{in_one_process, in_three_processes};
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group};

/// One iteration is one write of each client.
fn layer<W>(criterion: &mut Criterion, name: &str, start: impl FnOnce() -> Result<W>)
where
    W: Fn(usize, u64) -> Result<()>,
{
    // The cluster starts only if the filter selects one of its benchmarks.
    let write = LazyCell::new(|| start().expect("a running cluster"));
    let mut group = criterion.benchmark_group(name);
    for clients in [1, 64, 1024] {
        group.throughput(Throughput::Elements(clients as u64));
        group.bench_function(BenchmarkId::from_parameter(clients), |bencher| {
            let write = &*write;
            bencher.iter_custom(|iterations| {
                let began = Instant::now();
                write(clients, iterations * clients as u64).expect("successful writes");
                began.elapsed()
            });
        });
    }
    group.finish();
}

fn layers(criterion: &mut Criterion) {
    layer(criterion, "driver/write", || in_one_process(1));
    layer(criterion, "service/one_process", || in_one_process(3));
    layer(criterion, "service/three_processes", in_three_processes);
}

/// Longer runs would write gigabytes to a fast disk.
fn settings() -> Criterion {
    Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1))
}

criterion_group!(name = benches; config = settings(); targets = layers);

fn main() -> ExitCode {
    if args_os().skip(1).take(2).eq(["node", "--init"]) {
        return kv_example::cli::block_on(kv_example::cli::run(args_os()));
    }
    benches();
    Criterion::default().configure_from_args().final_summary();
    ExitCode::SUCCESS
}
