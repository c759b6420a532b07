//! Measures the encoding of commands, and the encoding and decoding of packets with entries.

#![allow(missing_docs, reason = "the macros of criterion create undocumented items")]
#![allow(clippy::expect_used, reason = "a benchmark that cannot run panics")]

use std::hint::black_box;

use benches::commands;
use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raft_core::{Entry, EntryId, Envelope, Incarnation, LogIndex, Message, NodeId, Term};
use raft_rsm::transport::Packet;
use raft_rsm::wire::{decode_packet, encode_command, encode_packet};

fn append_entries(count: usize, bytes: usize) -> Packet {
    let entry = |(command, index)| Entry::command(EntryId::new(Term(1), LogIndex(index)), command);
    let entries = Vec::from_iter(commands(count, bytes).zip(1..).map(entry)).into();
    Packet::Raft(Envelope {
        from: NodeId(1),
        incarnation: Incarnation(1),
        is_meant: true,
        to: NodeId(2),
        term: Term(1),
        message: Message::AppendEntries { previous: EntryId::ZERO, entries, commit: LogIndex(0) },
    })
}

fn packet(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec/packet");
    for (count, bytes) in [(1, 256), (64, 256), (1024, 256), (64, 4096)] {
        let packet = append_entries(count, bytes);
        let encoded = encode_packet(&packet);
        let shape = format!("{count}x{bytes}");
        group.throughput(Throughput::Elements(count as u64));
        group.bench_function(BenchmarkId::new("encode", &shape), |bencher| {
            bencher.iter(|| encode_packet(black_box(&packet)));
        });
        group.bench_function(BenchmarkId::new("decode", &shape), |bencher| {
            bencher.iter(|| decode_packet(black_box(encoded.clone())).expect("a valid packet"));
        });
    }
    group.finish();
}

fn command(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec/command");
    for bytes in [256, 4096] {
        let command = ("key", Bytes::from(vec![7; bytes]));
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(BenchmarkId::new("encode", bytes), |bencher| {
            bencher.iter(|| encode_command(black_box(&command)).expect("a serializable command"));
        });
    }
    group.finish();
}

criterion_group!(benches, packet, command);
criterion_main!(benches);
