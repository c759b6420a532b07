//! The clients' operations on key leases and watches. Their results are checked against the log.

use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use raft_sim::history::Ended;
use raft_sim::workload::{Session, command_failed};

use super::judge::{Observations, Promise, Watched};
use super::model::{Reply, Request};
use super::{Clients, Member, StoreWorkload};
use crate::clerk::{LeaseError, TransactError, Watch, WatchError};
use crate::store::{Answer, Cursor, Event, LeaseId, Query, Revision, Transaction, Write};

const MS: Duration = Duration::from_millis(1);

/// The possible times to live of a lease.
const TTLS: [Duration; 4] = [
    MS.saturating_mul(200),
    MS.saturating_mul(1000),
    MS.saturating_mul(3000),
    MS.saturating_mul(10_000),
];

/// The fraction by which log time, which the leaders measure, may run faster than real time. This fraction is
/// a little more than the drift of any simulated clock.
const DRIFT: f64 = 0.1;

/// The prefixes that clients watch.
const PREFIXES: [&str; 6] = ["", "kept/", "deleted/", "together/", "lease/", "kept/1"];

/// The maximum number of times that an operation repeats a request for events after an error.
const RETRIES_MAX: usize = 4;

/// The number of requests in a row without progress after which a watch counts as stuck. This limit
/// applies only after all faults have ended.
const STUCK_REQUESTS: usize = 10;

/// The maximum number of keys on a page. All keys of a run fit on such a page.
const PAGE_KEYS: u32 = 10_000;

impl<M> Clients<M> {
    fn count(&self, what: &'static str) {
        self.kept().count(what);
    }

    /// Performs one step with a lease: grants it, keeps it alive, ties a key to it, revokes it, lets it
    /// expire, or reads all keys under `lease/`.
    pub(super) async fn lease<W: StoreWorkload>(
        &self,
        session: &mut Session<W>,
        member: &mut Member,
    ) {
        let draw = session.random().index(10);
        let ttl = *session.random().choose(&TTLS);
        let key = format!("lease/{}/{}", session.number(), session.random().index(3));
        let call = async {
            match (member.lease, draw) {
                (None, _) => self.grant(member, ttl, key, draw < 3).await,
                (Some(lease), 0..6) => self.keep_alive(member, lease).await,
                (Some(lease), 6) => tie(member, key, lease).await,
                (Some(_), 7) => {
                    self.look(member, "lease/").await.map_or_else(|ended| ended, |_| DONE)
                }
                (Some(lease), 8) => {
                    member.lease = None;
                    done(member.brief.revoke(lease).await.map_err(LeaseError::Client))
                }
                (Some(_), _) => {
                    member.lease = None;
                    DONE
                }
            }
        };
        session.record(Request::Beside("lease"), call).await;
    }

    async fn grant(
        &self,
        member: &mut Member,
        ttl: Duration,
        key: String,
        in_session: bool,
    ) -> Ended<Reply> {
        let from = member.runtime.now();
        let clerk = if in_session { &member.in_session } else { &member.brief };
        let lease = match clerk.grant(ttl).await {
            Ok(lease) => lease,
            // The session table may be full, so this failure is allowed.
            Err(_) if in_session => return DONE,
            Err(error) => return done(Err(error)),
        };
        self.count("leases granted");
        self.promised(lease, from, ttl);
        member.lease = Some(lease);
        tie(member, key, lease).await
    }

    async fn keep_alive(&self, member: &mut Member, lease: LeaseId) -> Ended<Reply> {
        let from = member.runtime.now();
        let kept = member.brief.keep_alive(lease).await;
        match &kept {
            Ok(ttl) => {
                self.count("leases kept alive");
                self.promised(lease, from, *ttl);
            }
            Err(LeaseError::NoLease) => {
                self.count("leases found ended");
                member.lease = None;
            }
            Err(LeaseError::TooMany | LeaseError::Client(_)) => {}
        }
        done(kept.map(|_| ()))
    }

    fn promised(&self, lease: LeaseId, from: Duration, ttl: Duration) {
        let until = from + ttl.mul_f64(1.0 - DRIFT);
        self.kept().promises.push(Promise { lease, until });
    }

    /// Reads all keys with a prefix at one revision, and records the page, so that it can be
    /// checked against the log.
    async fn look(&self, member: &Member, prefix: &str) -> Result<Revision, Ended<Reply>> {
        match member.brief.scan(prefix, None, PAGE_KEYS).await {
            Ok(page) => {
                let revision = page.revision;
                self.count("pages");
                self.kept().pages.push((prefix.to_owned(), page));
                Ok(revision)
            }
            Err(_) => Err(Ended::Failed),
        }
    }

    /// Watches a prefix for a while. If the client has watched before, it continues that watch.
    /// Otherwise it reads a page, and watches from the revision of the page or from the start of
    /// the log.
    pub(super) async fn watch<W: StoreWorkload>(
        &self,
        session: &mut Session<W>,
        member: &mut Member,
    ) {
        let prefix = *session.random().choose(&PREFIXES);
        let time_limit = session.random().duration(&(Duration::ZERO..1500 * MS));
        let moves_on = session.random().chance(0.1);
        let from_the_start = session.random().chance(0.3);
        let call = async {
            let (at, mut watch) = match member.watching.take() {
                Some((at, watch)) if moves_on => {
                    let prefix = self.kept().watches[at].prefix.clone();
                    (at, member.brief.watch_from(&prefix, watch.cursor()))
                }
                Some(watching) => watching,
                None => {
                    let revision = match self.look(member, prefix).await {
                        Ok(_) if from_the_start => Revision(0),
                        Ok(revision) => revision.next(),
                        Err(ended) => return ended,
                    };
                    let from = Cursor::from(revision);
                    let mut kept = self.kept();
                    let prefix = prefix.to_owned();
                    kept.watches.push(Watched { prefix, from, to: from, events: Vec::new() });
                    (kept.watches.len() - 1, member.brief.watch_from(prefix_of(&kept), from))
                }
            };
            let told = {
                let batch = batch(&mut watch);
                futures::pin_mut!(batch);
                match select(batch, member.runtime.sleep(time_limit)).await {
                    Either::Left((told, _)) => Some(told),
                    Either::Right(_) => None,
                }
            };
            let ended = match told {
                Some(Ok(events)) => {
                    self.kept().watches[at].saw(events, watch.cursor());
                    DONE
                }
                None => DONE,
                Some(Err(WatchError::Compacted { oldest })) => {
                    self.check_compacted(member, &watch, oldest).await;
                    return DONE;
                }
                Some(Err(WatchError::Client(_))) => Ended::Failed,
            };
            member.watching = Some((at, watch));
            ended
        };
        session.record(Request::Beside("watch"), call).await;
    }

    /// Reads the events of a watch up to the end of the log. This must succeed, since all faults
    /// have ended.
    pub(super) async fn read_to_end<W: StoreWorkload>(
        &self,
        session: &mut Session<W>,
        member: &mut Member,
    ) {
        let Some((at, mut watch)) = member.watching.take() else { return };
        let call = async {
            let revision = match self.look(member, "lease/").await {
                Ok(revision) => revision,
                Err(ended) => return ended,
            };
            // Limit only the requests that make no progress, not the total. Suppose that just one node
            // still has the events, and that this node is catching up. The watch then needs many
            // requests, because each request advances the watch by only a few revisions.
            let mut stuck = 0;
            while stuck < STUCK_REQUESTS {
                let before = watch.cursor();
                match watch.next_batch().await {
                    Ok(events) => self.kept().watches[at].saw(events, watch.cursor()),
                    Err(WatchError::Client(_)) => {}
                    Err(WatchError::Compacted { oldest }) => {
                        self.check_compacted(member, &watch, oldest).await;
                        return DONE;
                    }
                }
                if watch.cursor().revision > revision {
                    self.count("watches that came to the end");
                    return DONE;
                }
                stuck = if watch.cursor() > before { 0 } else { stuck + 1 };
            }
            let prefix = self.kept().watches[at].prefix.clone();
            let at = watch.cursor();
            self.wrong(format!(
                "the store has revision {revision}, but the watch of {prefix:?} does not advance beyond {at:?}"
            ));
            DONE
        };
        session.record(Request::Beside("the end of a watch"), call).await;
    }

    /// Checks a watch that has failed with `Compacted`: each node that reported the next events as
    /// discarded must really have discarded them.
    async fn check_compacted(&self, member: &Member, watch: &Watch, oldest: Revision) {
        self.count("watches that came too late");
        let from = watch.cursor();
        if from.revision >= oldest {
            self.wrong(format!("a watch was told that the events since {from:?} are forgotten, but those since revision {oldest} are remembered"));
        }
        // Each node in `watch.forgot()` answered `Compacted` at revision `now` or earlier. If such a node
        // has restarted since, it is applying the log again, and may again have the events that it had
        // discarded. To avoid a false alarm, skip any node whose history does not reach `now` yet.
        let Ok(now) = member.brief.revision().await else { return };
        for node in watch.forgot() {
            let info = member.brief.client().query_at(*node, &Query::NodeInfo).await;
            let Ok(Answer::NodeInfo(info)) = info else { continue };
            let begin = info.usage.history_from;
            let end = info.usage.history_to;
            if end < now {
                continue;
            }
            self.count("nodes that have forgotten");
            if begin <= from.revision {
                self.wrong(format!(
                    "a watch was told that the events since {from:?} are forgotten, but node {node} remembers revisions {begin} to {end}"
                ));
            }
        }
    }

    /// Records an error that a client has detected.
    fn wrong(&self, problem: String) {
        self.kept().problem.get_or_insert(problem);
    }
}

/// Returns the next events of a watch, and retries after a [`WatchError::Client`]. One cause of that error
/// is that some nodes have discarded the events, but an unreachable node may still have them.
async fn batch(watch: &mut Watch) -> Result<Vec<Event>, WatchError> {
    for _ in 0..RETRIES_MAX {
        match watch.next_batch().await {
            Err(WatchError::Client(_)) => {}
            told @ (Ok(_) | Err(WatchError::Compacted { .. })) => return told,
        }
    }
    watch.next_batch().await
}

/// Returns the prefix of the watch that was started last.
fn prefix_of<'k>(kept: &'k MutexGuard<'_, Observations>) -> &'k str {
    kept.watches.last().map_or("", |watched| &watched.prefix)
}

const DONE: Ended<Reply> = Ended::Answered(Reply::Done);

fn done(result: Result<(), LeaseError>) -> Ended<Reply> {
    match result {
        Ok(()) | Err(LeaseError::NoLease | LeaseError::TooMany) => DONE,
        Err(LeaseError::Client(error)) => command_failed(&error),
    }
}

async fn tie(member: &Member, key: String, lease: LeaseId) -> Ended<Reply> {
    let value = Bytes::copy_from_slice(&lease.0.to_le_bytes());
    let writes = vec![Write::Put { key, value, lease: Some(lease) }];
    match member.brief.transact(Transaction { conditions: Vec::new(), writes }).await {
        Err(TransactError::Client(error)) => command_failed(&error),
        Ok(_)
        | Err(
            TransactError::ConditionFailed { .. }
            | TransactError::NoLease
            | TransactError::TooMany
            | TransactError::Maybe,
        ) => DONE,
    }
}
