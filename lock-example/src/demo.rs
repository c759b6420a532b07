//! `lock-example demo`: a queue of workers, a killed holder, and a paused holder that writes too
//! late.

mod holder;

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_example::demo::DemoCluster;
use raft_service::Failure;
use raft_service::stdio::say;
use serde_json::{Value, json};

use self::holder::Holder;
use crate::cli::locks;
use crate::fence::{FencedFile, Token};
use crate::fenced::FencedLock;

/// The time limit of each step. It is reached only if the demonstration fails.
const TIME_LIMIT: Duration = Duration::from_mins(1);

/// The lease time. If the holder of a lock is killed or paused, the next worker gets the lock after
/// this time.
const TTL: Duration = Duration::from_secs(2);

const WORKERS: usize = 5;

/// The time between two reads of the length of the queue.
const POLL: Duration = Duration::from_millis(5);

/// Runs the demonstration, and prints its events on stdout. `json` prints one JSON object per
/// event.
///
/// # Errors
/// A lock did not behave as documented, or the demonstration could not run to its end.
pub(crate) async fn run(json: bool) -> Result<(), Failure> {
    let dir = tempfile::Builder::new().prefix("lock-example-").tempdir().map_err(|error| {
        Failure::environment(format!("cannot create a temporary directory: {error}"))
    })?;
    let demo = async {
        let nodes = DemoCluster::start(dir.path()).await?;
        let stage = Stage::new(json, &nodes, dir.path())?;
        stage.tell("started", &format!("three nodes: {}", nodes.cluster()), json!({}));
        let shown = stage.show().await;
        nodes.shutdown().await;
        shown
    };
    tokio::select! {
        biased;
        outcome = demo => outcome,
        _ = tokio::signal::ctrl_c() => Err(Failure::environment("interrupted")),
    }
}

struct Stage<'a> {
    json: bool,
    locks: FencedLock,
    nodes: &'a DemoCluster,
    file: FencedFile,
    path: std::path::PathBuf,
}

impl<'a> Stage<'a> {
    fn new(json: bool, nodes: &'a DemoCluster, dir: &Path) -> Result<Stage<'a>, Failure> {
        let path = dir.join("fenced.txt");
        Ok(Stage {
            json,
            locks: locks(nodes.client(TIME_LIMIT))?,
            nodes,
            file: FencedFile::new(&path),
            path,
        })
    }

    async fn show(&self) -> Result<(), Failure> {
        self.contention().await?;
        self.killed_holder().await?;
        self.paused_holder().await?;
        let file = std::fs::read_to_string(&self.path).map_err(Failure::environment)?;
        self.tell(
            "file",
            "the file, with the token before each line:",
            json!({ "lines": file.lines().collect::<Vec<_>>() }),
        );
        if !self.json {
            file.lines().for_each(|line| say(&format!("  {}", line.replace('\t', "  "))));
        }
        Ok(())
    }

    /// Starts workers one after the other while the first one holds the lock. They must get the
    /// lock in the order in which they started.
    async fn contention(&self) -> Result<(), Failure> {
        let (start, begins) = tokio::sync::watch::channel(false);
        let mut workers = Vec::new();
        for number in 1..=WORKERS {
            let locks = self.locks.clone();
            let file = self.file.clone();
            let worker = tokio::spawn(work(locks, file, number, begins.clone()));
            self.until_queued("busy", number).await?;
            workers.push(worker);
        }
        let names: Vec<_> = (1..=WORKERS).map(|number| number.to_string()).collect();
        let text = format!("workers {} queued in this order", names.join(", "));
        self.tell("contention", &text, json!({ "workers": WORKERS }));
        // All other workers wait now, so the first worker can write and release the lock.
        let _ = start.send(true);
        let mut tokens = Vec::new();
        for ended in join_all(workers).await {
            tokens.push(ended.map_err(Failure::environment)??);
        }
        for (number, token) in (1..).zip(&tokens) {
            let text = format!("  worker {number} got the lock with token {token}");
            self.tell("turn", &text, json!({ "worker": number, "token": token.0.0 }));
        }
        match tokens.is_sorted() {
            true => Ok(()),
            false => Err(Failure::refused(
                "the workers did not get the lock in the order in which they queued",
            )),
        }
    }

    async fn killed_holder(&self) -> Result<(), Failure> {
        let mut holder = Holder::start(self.nodes, "fragile", TTL, &self.path).await?;
        holder.write("written by a process that is killed").await?;
        let token = holder.token();
        self.tell(
            "held",
            &format!("a process holds another lock with token {token}"),
            json!({ "token": token.0.0 }),
        );
        holder.kill().await?;
        let begin = Instant::now();
        let text = "killed it with `kill -9` while it held the lock";
        self.tell("killed", text, json!({ "ttl_ms": millis(TTL) }));
        let next =
            self.locks.acquire("fragile", TTL, TIME_LIMIT).await.map_err(Failure::environment)?;
        let waited = begin.elapsed();
        let text = format!(
            "  the lock passed on after {:.2} s, with token {}; the lease time is {} s",
            waited.as_secs_f64(),
            next.token(),
            TTL.as_secs()
        );
        self.tell(
            "passed",
            &text,
            json!({ "token": next.token().0.0, "waited_ms": millis(waited) }),
        );
        next.release().await.map_err(Failure::environment)
    }

    async fn paused_holder(&self) -> Result<(), Failure> {
        let mut holder = Holder::start(self.nodes, "paused", TTL, &self.path).await?;
        let old = holder.token();
        self.tell(
            "held",
            &format!("a process holds a third lock with token {old}"),
            json!({ "token": old.0.0 }),
        );
        holder.pause()?;
        self.tell("paused", "paused it while it held the lock", json!({}));
        let next =
            self.locks.acquire("paused", TTL, TIME_LIMIT).await.map_err(Failure::environment)?;
        let written = self.file.append(next.token(), "written by the next holder");
        written.map_err(Failure::environment)?;
        let text = format!(
            "  the lock passed on, with token {}, and its new holder wrote to the file",
            next.token()
        );
        self.tell("passed", &text, json!({ "token": next.token().0.0 }));
        holder.resume()?;
        let answer = holder.write("written by a holder that overslept").await?;
        let text = format!("resumed it, and it wrote at once: {answer}");
        self.tell("resumed", &text, json!({ "answer": answer }));
        next.release().await.map_err(Failure::environment)?;
        holder.kill().await?;
        match answer.starts_with("refused: ") {
            true => Ok(()),
            false => Err(Failure::refused(
                "the fence admitted a write of a holder that had lost the lock",
            )),
        }
    }

    async fn until_queued(&self, name: &str, count: usize) -> Result<(), Failure> {
        let deadline = Instant::now() + TIME_LIMIT;
        while self.locks.queue_len(name).await.map_err(Failure::environment)? < count {
            if Instant::now() >= deadline {
                return Err(Failure::environment(format!(
                    "fewer than {count} workers are in the queue"
                )));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    fn tell(&self, event: &str, text: &str, facts: Value) {
        if !self.json {
            return say(text);
        }
        let mut object = json!({ "event": event });
        if let (Some(object), Value::Object(facts)) = (object.as_object_mut(), facts) {
            object.extend(facts);
        }
        say(&object.to_string());
    }
}

/// One worker: acquires the lock, writes a line, and releases the lock. Returns its token.
async fn work(
    locks: FencedLock,
    file: FencedFile,
    number: usize,
    mut begins: tokio::sync::watch::Receiver<bool>,
) -> Result<Token, Failure> {
    let guard = locks.acquire("busy", TTL, TIME_LIMIT).await.map_err(Failure::environment)?;
    // An error means that the demonstration has already failed in another place.
    let _ = begins.wait_for(|begins| *begins).await;
    let written = file.append(guard.token(), &format!("written by worker {number}"));
    written.map_err(Failure::environment)?;
    guard.release().await.map_err(Failure::environment)?;
    Ok(guard.token())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
