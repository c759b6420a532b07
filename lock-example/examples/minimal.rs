//! A fair lock. It teaches deadlines in the log's time, fencing tokens, queries that wait, and a
//! subcommand of your own.
//!
//! A client takes a *lease*, which ends unless the client renews it. The oldest lease holds the lock,
//! and the others wait. A paused holder may not know that its lease has ended. So it sends its token
//! with each write to the guarded resource, which refuses a token below the greatest it has seen.
//!
//! `lock-example/README.md` lists its dependencies, and shows how to run it.

use std::io::{self, Read, Write};
use std::{process::ExitCode, sync::Arc, time::Duration};

use imbl::{OrdMap, OrdSet};
use raft_rsm::{Admission, Context, LogIndex, Session, SnapshotView, StateMachine};
use raft_service::{ClientArgs, Failure, Node, Service};
use serde::{Deserialize, Serialize};

const LEASES_MAX: usize = 10_000;

/// A lock and a token. A token is the log index of its `Acquire`, so tokens only rise.
type LeaseId = (String, u64);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Locks {
    leases: OrdMap<LeaseId, Lease>,
    /// The leases by deadline, so that no command scans them. `restore` rebuilds this index.
    #[serde(skip)]
    deadlines: OrdSet<(Duration, LeaseId)>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Lease {
    /// The time to live after each renewal.
    ttl: Duration,
    /// The log time at which the lease ends. Unlike a clock, the log time is equal on all nodes.
    deadline: Duration,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Acquire { lock: String, ttl_ms: u64 },
    Renew { lock: String, token: u64 },
    Release { lock: String, token: u64 },
}

/// The state of a lease after a command.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Response {
    Holds(u64),
    Waits(u64),
    Ended,
    TooManyLeases,
}

/// Both queries return the token of the holder. `Turn` is ready once its lease no longer waits.
#[derive(Debug, Serialize, Deserialize)]
enum Query {
    Holder(String),
    Turn { lock: String, token: u64 },
}

impl Locks {
    fn insert(&mut self, id: LeaseId, ttl: Duration, now: Duration) {
        self.deadlines.insert((now + ttl, id.clone()));
        self.leases.insert(id, Lease { ttl, deadline: now + ttl });
    }

    fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        self.deadlines.remove(&(lease.deadline, id));
        Some(lease)
    }

    fn holder(&self, lock: &str) -> Option<u64> {
        let mut leases = self.leases.range((lock.to_owned(), 0)..=(lock.to_owned(), u64::MAX));
        leases.next().map(|((_, token), _)| *token)
    }

    fn state(&self, lock: &str, token: u64) -> Response {
        match self.leases.contains_key(&(lock.to_owned(), token)) {
            true if self.holder(lock) == Some(token) => Response::Holds(token),
            true => Response::Waits(token),
            false => Response::Ended,
        }
    }
}

impl StateMachine for Locks {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = Option<u64>;

    fn service_name() -> Option<&'static str> {
        Some("example-lock")
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, context: &Context, command: Command) -> Response {
        match command {
            Command::Acquire { .. } if self.leases.len() >= LEASES_MAX => Response::TooManyLeases,
            Command::Acquire { lock, ttl_ms } => {
                let token = context.index.0;
                self.insert((lock.clone(), token), Duration::from_millis(ttl_ms), context.time);
                self.state(&lock, token)
            }
            Command::Renew { lock, token } => {
                if let Some(lease) = self.remove((lock.clone(), token)) {
                    self.insert((lock.clone(), token), lease.ttl, context.time);
                }
                self.state(&lock, token)
            }
            Command::Release { lock, token } => {
                self.remove((lock, token));
                Response::Ended
            }
        }
    }

    /// Runs before each command, so all nodes end a lease at the same entry.
    fn advance(&mut self, context: &Context) {
        while let Some((_, id)) = self.deadlines.get_min().filter(|(at, _)| *at <= context.time) {
            self.remove(id.clone());
        }
    }

    /// The leader writes an entry at this time, so queries see an expiry without a further command.
    fn due(&self) -> Option<Duration> {
        self.deadlines.get_min().map(|(at, _)| *at)
    }

    fn admission(&self) -> Admission<Command> {
        Arc::new(|command| match command {
            Command::Acquire { ttl_ms: ..100 | 3_600_001.., .. } => {
                Err("ttl_ms must be from 100 to 3600000".to_owned())
            }
            Command::Acquire { lock, .. }
            | Command::Renew { lock, .. }
            | Command::Release { lock, .. } => match lock.len() {
                1..=256 => Ok(()),
                _ => Err("the name of a lock must have 1 to 256 bytes".to_owned()),
            },
        })
    }

    fn query(&self, query: Query) -> Option<u64> {
        let (Query::Holder(lock) | Query::Turn { lock, .. }) = query;
        self.holder(&lock)
    }

    fn is_ready(&self, query: &Query, _: LogIndex) -> bool {
        match query {
            Query::Holder(_) => true,
            Query::Turn { lock, token } => self.state(lock, *token) != Response::Waits(*token),
        }
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)?;
        self.deadlines = self.leases.iter().map(|(id, it)| (it.deadline, id.clone())).collect();
        Ok(())
    }
}

/// Waits for the lock, and returns the token. The session applies each command exactly once, so a
/// failover cannot leave a second lease in the queue.
async fn acquire(session: &Session<Locks>, lock: &str, ttl_ms: u64) -> Result<u64, Failure> {
    let mut command = Command::Acquire { lock: lock.to_owned(), ttl_ms };
    loop {
        let token = match session.propose(&command).await? {
            Response::Holds(token) => return Ok(token),
            Response::Waits(token) => token,
            Response::Ended => return Err(Failure::refused("the lease ended while it waited")),
            Response::TooManyLeases => return Err(Failure::refused("too many leases; try later")),
        };
        let turn = Query::Turn { lock: lock.to_owned(), token };
        session.client().query_when_ready(&turn, Duration::from_millis(ttl_ms / 3)).await?;
        command = Command::Renew { lock: lock.to_owned(), token };
    }
}

#[derive(clap::Subcommand)]
enum Own {
    /// Wait for a lock, and print its fencing token
    Acquire {
        /// The name of the lock
        lock: String,
        /// The lease ends after this time, unless it is renewed
        #[arg(long, default_value_t = 10_000)]
        ttl_ms: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
}

fn main() -> ExitCode {
    let run = async |Own::Acquire { lock, ttl_ms, client }| {
        let session = client.connect()?.session();
        let token = acquire(&session, &lock, ttl_ms).await;
        let _ = session.close().await; // After an error, the session expires by itself.
        writeln!(io::stdout(), "{}", token?).map_err(Failure::environment)
    };
    Service::new(Node::new(Locks::default())).about("A lock with leases").commands(run).run()
}

#[cfg(test)]
mod tests;
