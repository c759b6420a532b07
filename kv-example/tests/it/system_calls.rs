//! Checks that a node confirms data only after it has synced the data, by tracing the system calls
//! of real processes.
//!
//! One `strace` traces all nodes, so all their system calls appear in one sequence. It records the
//! start of a call before the call is carried out, and the end of the call before the calling
//! thread continues. So if a node waits for a sync and then sends a message, the message comes
//! after the end of the sync in the trace. This holds on slow machines too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;

use test_support::{Ran, wait_until};

use crate::process::start_cluster;

const NODES: usize = 3;
const QUORUM: usize = NODES / 2 + 1;

/// The number of puts. Each one replaces the value of the put before it, so put number n creates
/// version n, and its response contains n. This must be below 128, so that a version is one byte in
/// a response.
const PUTS: u8 = 20;

/// The options of `strace`. Each sync is delayed by 5,000 microseconds before it is carried out. A
/// message that does not wait for the sync then comes clearly before the sync's end in the trace.
const TRACE: [&str; 9] = [
    "-f",
    "-y",
    "-xx",
    "-s",
    "16384",
    "-e",
    "trace=write,writev,pwrite64,sendto,sendmsg,fdatasync,fsync",
    "-e",
    "inject=fdatasync,fsync:delay_enter=5000",
];

#[test]
fn nodes_send_promises_only_after_their_sync() {
    let dir = tempfile::tempdir().unwrap();
    if let Err(why) = tracing_is_possible(&dir.path().join("probe")) {
        return test_support::skip(format!("system calls cannot be traced: {why}"));
    }
    let trace = dir.path().join("trace");
    let this = std::env::current_exe().unwrap();
    let this = this.to_str().unwrap();
    let series = [this, "--exact", "system_calls::series_of_puts_succeeds"];
    Ran::of(Command::new("strace").args(TRACE).arg("-o").arg(&trace).args(series)).ok();

    let mut observer = Observer::default();
    let lines = BufReader::new(File::open(&trace).unwrap()).lines();
    lines.for_each(|line| observer.line(&line.unwrap()));
    // Each put starts only when the previous put is committed, so each one needs its own
    // acknowledgement.
    assert!(observer.acknowledgements >= usize::from(PUTS), "{observer:?}");
    assert!(observer.granted >= 1, "{observer:?}");
    assert!(!observer.answered.is_empty(), "{observer:?}");
}

/// The test above runs this test under `strace`. This test also runs on its own.
#[test]
fn series_of_puts_succeeds() {
    let cluster = start_cluster(NODES, &[]);
    for put in 1..=PUTS {
        let value = value(put);
        let before = (put - 1).to_string();
        // A put may fail during an election, so it is repeated. The expected version ensures that
        // the value is written only once.
        wait_until("a value is written", || {
            let put = cluster.run(&["put", "key", &value, "--version", &before]);
            let is_written = || cluster.run(&["get", "key"]).text() == format!("{value}\n");
            put.code == Some(0) || is_written()
        });
    }
}

fn value(put: u8) -> String {
    format!("the value of put {put:03}")
}

/// Checks whether `strace` works, with a program that does nothing.
fn tracing_is_possible(output: &Path) -> Result<(), String> {
    let mut probe = Command::new("strace");
    probe.args(TRACE).arg("-o").arg(output).args(["sh", "-c", ":"]);
    let tried = probe.output().map_err(|error| format!("strace: {error}"))?;
    if tried.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&tried.stderr);
    Err(said.lines().next().unwrap_or("strace fails and does not say why").to_owned())
}

/// The content of a log, as far as the test needs it.
#[derive(Clone, Debug, Default)]
struct Log {
    /// The highest index of any entry so far.
    last: u64,
    /// The puts whose values are in the log.
    puts: BTreeSet<u8>,
    /// The votes: the term, the candidate, and the incarnation of the candidate.
    votes: BTreeSet<(u64, u64, u64)>,
}

#[derive(Debug, Default)]
struct Node {
    written: Log,
    /// The value of `written` at the start of the sync that is in progress.
    syncing: Log,
    /// The value of `written` when the last successful sync started.
    durable: Log,
}

/// Reads a trace. Votes, acknowledgements and responses to puts confirm that some data is durable.
/// Panics if a node sends such a message before its data is durable.
#[derive(Debug, Default)]
struct Observer {
    nodes: BTreeMap<u64, Node>,
    /// The syncs of log files that are in progress: for each syncing thread, the node that owns the
    /// log.
    syncs: BTreeMap<String, u64>,
    acknowledgements: usize,
    granted: usize,
    answered: BTreeSet<u8>,
}

impl Observer {
    /// Reads one line of the trace.
    ///
    /// A call has the form `THREAD NAME(FD<PATH>, "DATA", …) = RESULT`. If another call starts or
    /// ends during the call, it has two lines: `THREAD NAME(FD<PATH>, "DATA", … <unfinished ...>`
    /// and `THREAD <... NAME resumed>…) = RESULT`.
    fn line(&mut self, line: &str) {
        let (thread, call) = line.split_once(' ').unwrap_or_default();
        let call = call.trim_start();
        if call.starts_with("<... ") {
            return self.ends(thread, call);
        }
        // Lines about signals and about the ends of threads have no parenthesis.
        let Some((name, arguments)) = call.split_once('(') else { return };
        let path = arguments.split_once('<').and_then(|(_, rest)| rest.split_once('>'));
        let node = path.and_then(|(path, _)| node_of_log(&text(path)));
        match (name, node) {
            ("write" | "writev" | "pwrite64", Some(node)) => {
                self.node(node).written.record(&data(arguments));
            }
            ("write" | "writev" | "sendto" | "sendmsg", None) => {
                self.sends(line, &data(arguments));
            }
            ("fdatasync" | "fsync", Some(id)) => {
                let node = self.node(id);
                node.syncing = node.written.clone();
                self.syncs.insert(thread.to_owned(), id);
                if !call.contains("<unfinished ...>") {
                    self.ends(thread, call);
                }
            }
            _ => {}
        }
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.entry(id).or_default()
    }

    /// Handles the end of a call. Only syncs matter.
    fn ends(&mut self, thread: &str, call: &str) {
        if let Some(id) = self.syncs.remove(thread)
            && call.rsplit_once(" = ").is_some_and(|(_, result)| result.starts_with('0'))
        {
            let node = self.node(id);
            node.durable = node.syncing.clone();
        }
    }

    fn sends(&mut self, line: &str, mut data: &[u8]) {
        const HEADER_BYTES: usize = 20;
        const PACKET: u8 = 3;
        const RESPONSE: u8 = 5;
        while data.starts_with(b"Rf") && data.len() >= HEADER_BYTES {
            let end = HEADER_BYTES + u32_at(data, 4);
            let Some(body) = data.get(HEADER_BYTES..end) else { panic!("half a frame: {line}") };
            match data[2] {
                PACKET => self.packet(line, body),
                RESPONSE => self.response(line, body),
                _ => {}
            }
            data = &data[end..];
        }
    }

    fn packet(&mut self, line: &str, body: &[u8]) {
        const REQUEST_VOTE: u8 = 18;
        const VOTE_RESPONSE: u8 = 19;
        const APPEND_ACCEPTED: u8 = 21;
        const FROM_INCARNATION: usize = 17;
        const TERM: usize = 26;
        const FIELDS: usize = 34;
        let kind = body[0];
        let from = u64_at(body, 1);
        let to = u64_at(body, 9);
        let durable = self.node(from).durable.clone();
        match kind {
            APPEND_ACCEPTED => {
                let matched = u64_at(body, FIELDS);
                assert!(
                    matched <= durable.last,
                    "node {from} acknowledges {matched} with {durable:?}: {line}"
                );
                self.acknowledgements += 1;
            }
            REQUEST_VOTE | VOTE_RESPONSE => {
                let term = u64_at(body, TERM);
                let (is_vote, candidate, incarnation) = match kind {
                    REQUEST_VOTE => (true, from, u64_at(body, FROM_INCARNATION)),
                    _ => (body[FIELDS + 8] == 1, to, u64_at(body, FIELDS)),
                };
                assert!(
                    !is_vote || durable.votes.contains(&(term, candidate, incarnation)),
                    "node {from} votes for {candidate} in term {term} with {durable:?}: {line}"
                );
                self.granted += usize::from(is_vote && kind == VOTE_RESPONSE);
            }
            _ => {}
        }
    }

    fn response(&mut self, line: &str, body: &[u8]) {
        // In a successful response, the request id is followed by three bytes: 1 for "has an
        // answer", the protocol version, and 1 for "no failure". Once version 2 of the store is
        // active, the third byte is 3, and four more bytes hold the version of the store.
        let ([1, 1, 1, outcome @ ..] | [1, 1, 3, _, _, _, _, outcome @ ..]) = &body[8..] else {
            return;
        };
        // The outcome of a put: "written", and the new version of the key.
        let &[0, put] = outcome else { return };
        // No write creates version 0. So this is the response to a read of a key that does not
        // exist.
        if put == 0 {
            return;
        }
        let holds = |node: &&Node| node.durable.puts.contains(&put);
        let nodes = self.nodes.values().filter(holds).count();
        assert!(nodes >= QUORUM, "put {put} is answered with its value on {nodes} disks: {line}");
        self.answered.insert(put);
    }
}

impl Log {
    /// Reads a record of the write-ahead log. Other data in its files is ignored.
    fn record(&mut self, record: &[u8]) {
        const HEADER_BYTES: usize = 32;
        const HARD_STATE: u8 = 4;
        const HARD_STATE_BYTES: usize = 33;
        const ENTRY_HEADER_BYTES: usize = 4 + 24;
        if !record.starts_with(b"rec\x01") {
            return;
        }
        let meta = &record[HEADER_BYTES..HEADER_BYTES + u32_at(record, 12)];
        // The hard state is the last part of the metadata.
        if meta[0] & HARD_STATE != 0 {
            let state = &meta[meta.len() - HARD_STATE_BYTES..];
            if state[16] == 1 {
                self.votes.insert((u64_at(state, 0), u64_at(state, 17), u64_at(state, 25)));
            }
        }
        let mut entries = &record[HEADER_BYTES + meta.len()..HEADER_BYTES + u32_at(record, 8)];
        while !entries.is_empty() {
            let length = u64_at(entries, 20) >> 8;
            let (entry, rest) =
                entries.split_at(ENTRY_HEADER_BYTES + usize::try_from(length).unwrap());
            self.last = self.last.max(u64_at(entry, 12));
            let is_in = |put: &u8| contains(entry, value(*put).as_bytes());
            self.puts.extend((1..=PUTS).filter(is_in));
            entries = rest;
        }
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn u32_at(bytes: &[u8], offset: usize) -> usize {
    let bytes = bytes[offset..offset + 4].try_into().unwrap();
    usize::try_from(u32::from_le_bytes(bytes)).unwrap()
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().unwrap())
}

/// Returns the node whose log contains the file at `path`.
fn node_of_log(path: &str) -> Option<u64> {
    let (dir, _file) = path.rsplit_once("/log/")?;
    dir.rsplit_once("/node")?.1.parse().ok()
}

/// Returns the data that a call writes, up to the size limit of the trace. The trace shows the data
/// in quotation marks.
fn data(arguments: &str) -> Vec<u8> {
    arguments.split('"').skip(1).step_by(2).flat_map(bytes).collect()
}

/// Parses bytes of the form `\x` and two digits.
fn bytes(hexadecimal: &str) -> Vec<u8> {
    let digits = hexadecimal.split("\\x").skip(1);
    digits.map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
}

fn text(hexadecimal: &str) -> String {
    String::from_utf8_lossy_owned(bytes(hexadecimal))
}
