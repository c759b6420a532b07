//! Kills the nodes while a client writes. In the long form, each node holds 1 GB.

use std::mem::DropGuard;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use bytes::Bytes;
use raft_rsm::{Client, NodeId, Session, block_on};
use test_support::{ServiceCluster, eventually, is_long, seed, short_or_long, wait_until};

use crate::Store;
use crate::table::Change;

const VALUE_BYTES: u64 = 16_000;
const ROWS_PER_COMMAND: u64 = 4;
const COMMAND_BYTES: u64 = ROWS_PER_COMMAND * VALUE_BYTES;
/// So many bytes of commands make the leader delete the entries that a stopped follower lacks.
const OUTDATING_BYTES: u64 = 48_000_000;
/// The pause between two commands during the rounds.
const PAUSE: Duration = Duration::from_millis(25);

/// The commands go round the rows. Each also adds a receipt, so that overwriting cannot hide a loss.
struct Writer {
    session: Session<Store>,
    /// The number of commands that write each row once.
    cycle: u64,
    acknowledged: Mutex<u64>,
}

impl Writer {
    fn changes(&self, command: u64) -> Vec<Change> {
        let row = |part| {
            // The keys are hashed, so that the engine must compact.
            let key = mix(command % self.cycle * ROWS_PER_COMMAND + part).to_be_bytes();
            let first = mix(command * ROWS_PER_COMMAND + part);
            let words =
                (0..VALUE_BYTES / 8).map(|word| mix(first.wrapping_add(word)).to_le_bytes());
            (Bytes::copy_from_slice(&key), Some(Vec::from_iter(words).into_flattened().into()))
        };
        [receipt(command)].into_iter().chain((0..ROWS_PER_COMMAND).map(row)).collect()
    }

    fn write(&self, count: u64) {
        let mut next = self.acknowledged.lock().unwrap();
        for _ in 0..count {
            block_on(self.session.propose(&self.changes(*next))).unwrap();
            *next += 1;
        }
    }

    /// Reads each receipt and each row from the database of this node.
    fn verify(&self, id: usize) {
        let end = *self.acknowledged.lock().unwrap();
        let receipts = (0..end - self.cycle).map(receipt);
        for (key, value) in receipts.chain((end - self.cycle..end).flat_map(|it| self.changes(it)))
        {
            let query = || block_on(self.session.client().query_at(NodeId(id as u64), &key)).ok();
            assert!(eventually("an answer", query) == value, "node {id} has lost {key:?}");
        }
    }
}

struct Nodes {
    cluster: ServiceCluster,
    client: Client<Store>,
    /// For each node, the greatest `VmHWM` of its processes.
    peak_bytes: [u64; 3],
    interrupted_restores: usize,
}

impl Nodes {
    fn kill(&mut self, id: usize) {
        let node = self.cluster.node(id);
        assert!(node.runs(), "node {id} has ended by itself");
        let status = fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let kibibytes: u64 = peak.trim_end_matches("kB").trim().parse().unwrap();
        self.peak_bytes[id - 1] = self.peak_bytes[id - 1].max(kibibytes * 1024);
        let count = |text| node.logged().matches(text).count();
        self.interrupted_restores += count("replacing all rows") - count("replaced all rows");
        self.cluster.kill(id);
    }

    fn restart(&mut self, ids: &[usize]) {
        ids.iter().for_each(|id| self.kill(*id));
        ids.iter().for_each(|id| self.cluster.spawn_auto(*id, &[]));
    }

    /// Waits until each node has applied all commands that were acknowledged before this call.
    fn catch_up(&self) {
        let status = |id| block_on(self.client.status(NodeId(id))).ok();
        let commit = eventually("a commit", || {
            block_on(self.client.query(&"any".into())).ok()?;
            (1..=3)
                .map(|id| Some(status(id)?.commit))
                .collect::<Option<Vec<_>>>()?
                .into_iter()
                .max()
        });
        for id in 1..=3 {
            wait_until("a node catches up", || status(id).is_some_and(|it| it.applied >= commit));
        }
    }

    /// Makes the follower `id` restore a snapshot, and kills it meanwhile.
    fn kill_in_restore(&mut self, id: usize, writer: &Writer, delay: Duration) {
        self.kill(id);
        writer.write(OUTDATING_BYTES / COMMAND_BYTES);
        self.cluster.spawn_auto(id, &[]);
        self.cluster.node(id).logs(&["replacing all rows"]);
        thread::sleep(delay);
        self.restart(&[id]);
    }
}

#[test]
fn nodes_lose_no_write_and_need_little_memory() {
    let began = Instant::now();
    let seed = seed();
    let state_bytes: u64 = short_or_long(64_000_000, 1_000_000_000);
    let rounds = short_or_long(5, 30);
    let cluster = crate::start();
    let client = crate::connect(&cluster);
    let cycle = state_bytes / COMMAND_BYTES;
    let writer = Writer { session: client.session(), cycle, acknowledged: Mutex::new(0) };
    let mut nodes = Nodes { cluster, client, peak_bytes: [0; 3], interrupted_restores: 0 };
    writer.write(cycle);

    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _end = DropGuard::new(&is_over, |flag| flag.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                writer.write(1);
                thread::sleep(PAUSE);
            }
        });
        for round in 0..rounds {
            nodes.catch_up();
            let leader = nodes.cluster.leader();
            let random = mix(seed.wrapping_add(round));
            let follower = (leader + usize::from(random.is_multiple_of(2))) % 3 + 1;
            // Up to ten seconds for 1 GB, so that a kill hits any part of the restore.
            let delay = Duration::from_micros(random % (state_bytes / 100));
            thread::sleep(delay / 5);
            match round % 5 {
                0 | 2 => nodes.restart(&[leader]),
                1 => nodes.restart(&[follower]),
                3 => nodes.restart(&[1, 2, 3]),
                _ => nodes.kill_in_restore(follower, &writer, delay),
            }
            let peak = nodes.peak_bytes.map(|bytes| bytes / 1_000_000);
            println!("round {round} after {:.0?}: peak memory {peak:?} MB", began.elapsed());
        }
    });
    nodes.catch_up();
    (1..=3).for_each(|id| writer.verify(id));

    let wiped = nodes.cluster.leader();
    nodes.kill(wiped);
    nodes.cluster.wipe(wiped);
    nodes.cluster.spawn_auto(wiped, &[]);
    nodes.cluster.node(wiped).logs(&["replacing all rows"]);
    nodes.catch_up();
    writer.verify(wiped);
    wait_until("the wiped node votes", || {
        let status = block_on(nodes.client.status(NodeId(wiped as u64)));
        status.is_ok_and(|it| it.configuration.is_voter_as(it.id, it.incarnation))
    });
    (1..=3).for_each(|id| nodes.kill(id));

    println!(
        "{} MB on each node, {rounds} rounds, {} kills in a restore, {} commands verified, peak memory {:?} MB",
        state_bytes / 1_000_000,
        nodes.interrupted_restores,
        writer.acknowledged.lock().unwrap(),
        nodes.peak_bytes.map(|bytes| bytes / 1_000_000),
    );
    if is_long() {
        assert!(nodes.interrupted_restores > 0);
        assert!(nodes.peak_bytes.iter().all(|bytes| *bytes <= state_bytes / 3));
    }
}

fn receipt(command: u64) -> Change {
    (format!("receipt {command}").into(), Some(Bytes::new()))
}

/// Maps different numbers to different ones that look random, so that the values cannot be compressed.
fn mix(number: u64) -> u64 {
    (0..3).fold(number, |mixed, _| (mixed ^ (mixed >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
