//! Clients that use HTTP. They send a request to any node, and try another node if it fails.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_sim::history::Ended;
use raft_sim::model::register::{Reply, Request};
use test_support::TIME_LIMIT;
use test_support::http::{Response, try_ask};

use super::{Chaos, KEYS, Told};

/// The time limit of a request. It is longer than any pause of a node.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The node to which a client sends its next request.
struct Nodes {
    next: usize,
}

impl Nodes {
    fn ask(
        &mut self,
        chaos: &Chaos,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<Response> {
        let address = chaos.http(self.next % 3 + 1).ok_or(io::ErrorKind::NotConnected)?;
        try_ask(&address, method, path, headers, body, TIMEOUT)
    }

    /// Switches to the leader that the response names, or else to the next node.
    fn go_on(&mut self, answer: Option<&Response>) {
        let leader = answer.and_then(|answer| {
            let answer: serde_json::Value = serde_json::from_slice(&answer.body).ok()?;
            usize::try_from(answer["error"]["leader"]["id"].as_u64()?).ok()
        });
        match leader {
            Some(leader) if leader != self.next % 3 + 1 => self.next = leader - 1,
            Some(_) | None => {
                self.next += 1;
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

impl Chaos {
    fn http(&self, id: usize) -> Option<String> {
        self.cluster().http_if_it_runs(id).map(str::to_owned)
    }
}

/// The highest version of each key that any client has seen.
static VERSIONS: [AtomicU64; KEYS as usize] = [const { AtomicU64::new(0) }; KEYS as usize];

/// Reads keys, and writes them on condition that they still have the highest version that any
/// client has seen. A failed request is not repeated.
pub(super) fn read_and_write(chaos: &Chaos, number: u64, told: &Mutex<Told>) {
    let mut nodes = Nodes { next: usize::try_from(number).unwrap() };
    let mut is_answered = false;
    for operation in number * 7.. {
        // On a busy machine, the time may be over before the first answer.
        if !chaos.goes_on() && (is_answered || chaos.begin.elapsed() > TIME_LIMIT) {
            return;
        }
        let place = usize::try_from(operation * 5 % u64::from(KEYS)).unwrap();
        let key = format!("key-{place}");
        let path = format!("/v1/kv/{key}");
        let now = || chaos.begin.elapsed();
        let (id, answer, is_read) = if operation % 2 == 0 {
            let id = told.lock().unwrap().begin(number, Request::Get { key }, now());
            (id, nodes.ask(chaos, "GET", &path, &[], b""), true)
        } else {
            let version = VERSIONS[place].load(Ordering::SeqCst);
            let value = format!("{number}-{operation}");
            let request = Request::Put { key, value: value.clone(), version };
            let id = told.lock().unwrap().begin(number, request, now());
            let tag = format!("\"{version}\"");
            let condition = match version {
                0 => ("if-none-match", "*"),
                _ => ("if-match", &*tag),
            };
            (id, nodes.ask(chaos, "PUT", &path, &[condition], value.as_bytes()), false)
        };
        let ended = match &answer {
            Ok(answer) => ended(answer, is_read),
            Err(_) if is_read => Ended::Failed,
            // There was no response, but the write may have taken effect.
            Err(_) => Ended::Maybe,
        };
        let version = match &ended {
            Ended::Answered(Reply::Written { version } | Reply::Value(Some((version, _)))) => {
                *version
            }
            Ended::Answered(Reply::VersionMismatch { current }) => *current,
            Ended::Answered(_) | Ended::Maybe | Ended::Failed => 0,
        };
        VERSIONS[place].fetch_max(version, Ordering::SeqCst);
        match ended {
            Ended::Answered(_) => is_answered = true,
            Ended::Maybe | Ended::Failed => nodes.go_on(answer.as_ref().ok()),
        }
        told.lock().unwrap().end(id, ended, now());
    }
}

fn ended(answer: &Response, is_read: bool) -> Ended<Reply<String>> {
    let tag = || answer.header("etag").trim_matches('"').parse().expect("a version");
    match (answer.status, is_read) {
        (200, true) => Ended::Answered(Reply::Value(Some((tag(), answer.text().to_owned())))),
        (404, true) => Ended::Answered(Reply::Value(None)),
        (200 | 201, false) => Ended::Answered(Reply::Written { version: tag() }),
        (412, false) => match answer.json()["error"]["current_version"].as_u64() {
            Some(current) if current > 0 => Ended::Answered(Reply::VersionMismatch { current }),
            Some(_) | None => Ended::Answered(Reply::NoKey),
        },
        (503 | 504, _) => match answer.json()["error"]["may_take_effect"].as_bool() {
            Some(true) => Ended::Maybe,
            Some(false) | None => Ended::Failed,
        },
        _ => panic!("{answer:?}"),
    }
}

/// Writes new keys without a condition, and repeats each write with the same idempotency key until
/// it is acknowledged. Returns the keys.
pub(super) fn write_once(chaos: &Chaos, number: u32) -> Vec<String> {
    let mut nodes = Nodes { next: usize::try_from(number).unwrap() };
    let mut written = Vec::new();
    while chaos.wants_more_than(written.len()) {
        let name = format!("{number}-{}", written.len());
        let path = format!("/v1/kv/once%2F{name}");
        let begun = Instant::now();
        loop {
            let headers = [("idempotency-key", &*name)];
            let answer = nodes.ask(chaos, "PUT", &path, &headers, b"v");
            match &answer {
                Ok(answer) if answer.status == 201 => break,
                Ok(answer) if ![503, 504].contains(&answer.status) => panic!("{answer:?}"),
                Ok(_) | Err(_) => nodes.go_on(answer.as_ref().ok()),
            }
            assert!(begun.elapsed() < TIME_LIMIT, "{name}: {answer:?}");
        }
        written.push(format!("once/{name}"));
    }
    written
}
