//! A lease that is kept alive in the background. `Keeper::keep` renews the lease and finally
//! revokes it. `KeptLease` tells whether the lease still counts as held.
//!
//! Any client of the store can delete or overwrite the queue entry while its lease lives on. So a
//! renewal counts only if the entry is unchanged too.

use std::convert::Infallible;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, Shared, join, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use kv_example::clerk::{Clerk, LeaseError};
use kv_example::store::{LeaseId, Revision};
use raft_rsm::{ClientError, Runtime};

use crate::time::within;

/// How many times a lease is renewed within its lease time. If one renewal fails, there is time for
/// another one before the lease expires.
const KEPT_ALIVE_TIMES: u32 = 3;

/// The holder must treat its lease as lost before the store does, even if the holder's clock is up to 1 %
/// slower than the store's. So the holder subtracts a safety margin from the lease time. The margin is the
/// lease time divided by this number.
const CLOCK_DRIFT_PART: u32 = 100;

/// After a failed renewal or revocation, the keeper waits before it tries again. The wait is the
/// lease time divided by this number.
const PAUSE_PART: u32 = 20;

/// While a renewal has no answer, the keeper sends another one after the lease time divided by this number, or
/// later if the store is slow. So a renewal has at most three repetitions, which an overloaded store must apply too.
const REPEAT_PART: u32 = 5;

/// The interval at which the keeper reads the clock. The keeper cannot rely on one long timer:
/// while the machine is suspended, timers may stand still, but the clock keeps running.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

/// The maximum wait after a failed revocation.
const REVOKE_PAUSE: Duration = Duration::from_secs(1);

/// A lease that is kept alive. Dropping it ends the lease in the background.
pub(super) struct KeptLease {
    id: LeaseId,
    runtime: Arc<dyn Runtime>,
    life: Arc<Life>,
    lost: Shared<BoxFuture<'static, ()>>,
    ended: Shared<BoxFuture<'static, Result<(), ClientError>>>,
}

/// The state that a [`KeptLease`] shares with its [`Keeper`], the background task that renews the
/// lease.
struct Life {
    state: Mutex<State>,
}

struct State {
    /// When the lease expires, by the clock of this process. `None` if the lease has ended.
    until: Option<Duration>,
    /// Dropping this sender tells the keeper to end the lease.
    stop: Option<oneshot::Sender<Infallible>>,
    /// The key of the queue entry, and the revision at which it was created. `None` until the client
    /// has found its entry in the queue.
    entry: Option<(String, Revision)>,
    /// Why the keeper has stopped, if it has.
    over: Option<Over>,
    /// How long the latest grant or renewal took.
    answer_time: Duration,
}

/// Why a holder has lost its lock.
pub(crate) enum Loss {
    /// The queue entry with this key was deleted or overwritten.
    Entry(String),
    /// The store no longer has the lease.
    Ended,
    NotRenewed,
}

impl Life {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the remaining time, or `None` if the lease is over. Once this function has returned
    /// `None`, it always does.
    fn left(&self, now: Duration) -> Option<Duration> {
        let mut state = self.lock();
        let left =
            state.until.and_then(|until| until.checked_sub(now)).filter(|left| !left.is_zero());
        if left.is_none() {
            state.until = None;
        }
        left
    }

    /// Records the answer to a renewal for `ttl` that was sent at `begun`. Returns false if the answer
    /// came too late: a lost lease is never held again.
    fn prolong(&self, begun: Duration, now: Duration, ttl: Duration) -> bool {
        let until = begun.saturating_add(reliable_time(ttl));
        let lives = self.left(now).is_some();
        if lives {
            let mut state = self.lock();
            state.until = Some(until);
            state.answer_time = now.saturating_sub(begun);
        }
        lives
    }

    fn end(&self) {
        let mut state = self.lock();
        state.until = None;
        state.stop = None;
    }
}

impl KeptLease {
    /// Requests a lease from the store, and keeps it alive from then on.
    pub(super) async fn grant(
        clerk: &Clerk,
        runtime: &Arc<dyn Runtime>,
        ttl: Duration,
    ) -> Result<KeptLease, LeaseError> {
        let mut begun = runtime.now();
        let id = clerk.grant(ttl).await?;
        // The first request also connects and finds the leader, so it can use up most of the lease time as
        // this client counts it. Nothing relies on the lease yet, so a renewal may start that count again.
        let granted_at = runtime.now();
        if granted_at.saturating_sub(begun) > ttl / 2 && clerk.keep_alive(id).await.is_ok() {
            begun = granted_at;
        }
        let answer_time = runtime.now().saturating_sub(begun);
        let (stop, stopped) = oneshot::channel();
        let (losing, lost) = oneshot::channel();
        let (ending, ended) = oneshot::channel();
        let until = Some(begun.saturating_add(reliable_time(ttl)));
        let state = State { until, stop: Some(stop), entry: None, over: None, answer_time };
        let life = Arc::new(Life { state: Mutex::new(state) });
        let keeper = Keeper {
            id,
            ttl,
            clerk: clerk.clone(),
            runtime: Arc::clone(runtime),
            life: Arc::clone(&life),
        };
        runtime.spawn("lease", keeper.keep(stopped, losing, ending).boxed());
        Ok(KeptLease {
            id,
            runtime: Arc::clone(runtime),
            life,
            // If the keeper task is gone, the lease is not renewed any more, so it counts as lost.
            lost: lost.map(|_: Result<Infallible, _>| ()).boxed().shared(),
            ended: ended.map(|ended| ended.unwrap_or_else(|_| Err(abandoned()))).boxed().shared(),
        })
    }

    pub(super) fn id(&self) -> LeaseId {
        self.id
    }

    /// Makes each later renewal check the queue entry `key`, which was created at revision `created`.
    /// Returns false if an earlier call passed a different revision, which means that the key has been
    /// deleted and re-created since.
    pub(super) fn check_entry(&self, key: String, created: Revision) -> bool {
        self.life.lock().entry.get_or_insert((key, created)).1 == created
    }

    pub(super) fn loss(&self) -> Loss {
        let state = self.life.lock();
        match (state.over, &state.entry) {
            (Some(Over::EntryLost), Some((key, _))) => Loss::Entry(key.clone()),
            (Some(Over::Ended), _) => Loss::Ended,
            (Some(Over::EntryLost | Over::Told | Over::TimeIsUp) | None, _) => Loss::NotRenewed,
        }
    }

    /// Returns `usual`, plus time for a request that first waits for an earlier one in the store.
    pub(super) fn time_limit(&self, usual: Duration) -> Duration {
        usual.saturating_add(self.life.lock().answer_time.saturating_mul(2))
    }

    pub(super) fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// Returns the time until the lease counts as lost if it is not renewed.
    pub(super) fn left(&self) -> Duration {
        self.life.left(self.runtime.now()).unwrap_or_default()
    }

    /// Completes when the lease counts as lost or has ended.
    pub(super) fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.lost.clone()
    }

    /// Ends the lease, and returns the result of the first attempt to revoke it in the store. A
    /// failed attempt is repeated in the background.
    pub(super) fn end(&self) -> impl Future<Output = Result<(), ClientError>> + Send + 'static {
        self.life.end();
        self.ended.clone()
    }
}

impl Drop for KeptLease {
    fn drop(&mut self) {
        self.life.end();
    }
}

impl std::fmt::Debug for KeptLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeptLease").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The background task that keeps a lease alive until the holder ends it or the lease is lost. The
/// task then revokes the lease.
struct Keeper {
    id: LeaseId,
    ttl: Duration,
    clerk: Clerk,
    runtime: Arc<dyn Runtime>,
    life: Arc<Life>,
}

/// The lease's new time to live, and whether its queue entry is intact.
type Renewal = (Result<Duration, LeaseError>, Result<bool, ClientError>);

/// Why a keeper stops.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Over {
    Told,
    /// The lease has expired by the clock of this process. The store may still consider it valid.
    TimeIsUp,
    /// The store has ended the lease.
    Ended,
    /// The queue entry was deleted or overwritten. The store still has the lease.
    EntryLost,
}

impl Keeper {
    async fn keep(
        self,
        mut stopped: oneshot::Receiver<Infallible>,
        losing: oneshot::Sender<Infallible>,
        ending: oneshot::Sender<Result<(), ClientError>>,
    ) {
        let renewals = async {
            loop {
                if let Some(over) = self.keep_once(&mut stopped).await {
                    break over;
                }
            }
        };
        let over = select(pin!(renewals), pin!(self.expiry())).await.factor_first().0;
        self.life.lock().over = Some(over);
        self.life.end();
        drop(losing);
        match over {
            // The receiver may be gone, so an error is ignored.
            Over::Ended => drop(ending.send(Ok(()))),
            Over::Told | Over::TimeIsUp | Over::EntryLost => {
                // Stop trying to revoke the lease after `ttl`. By then it has expired in the store
                // anyway.
                let _ = within(&*self.runtime, self.ttl, self.revoke(ending)).await;
            }
        }
    }

    /// Revokes the lease in the store, and retries until that succeeds. Without the retries, a failed
    /// attempt would make the next client wait until the lease expires. `ending` receives the result of
    /// the first attempt.
    async fn revoke(&self, ending: oneshot::Sender<Result<(), ClientError>>) {
        let mut ending = Some(ending);
        loop {
            let revoked = self.clerk.revoke(self.id).await;
            let is_done = revoked.is_ok();
            if let Some(ending) = ending.take() {
                // The receiver may be gone, so an error is ignored.
                let _ = ending.send(revoked);
            }
            if is_done {
                return;
            }
            self.runtime.sleep(REVOKE_PAUSE.min(self.ttl / PAUSE_PART)).await;
        }
    }

    /// Completes when the lease is over by the clock of this process.
    async fn expiry(&self) -> Over {
        while let Some(left) = self.life.left(self.runtime.now()) {
            self.runtime.sleep(left.min(CLOCK_CHECK)).await;
        }
        self.end_of_time()
    }

    /// Waits until the next renewal is due, and renews the lease. Returns why the keeper has to
    /// stop, or `None` if the lease is still valid.
    async fn keep_once(&self, stopped: &mut oneshot::Receiver<Infallible>) -> Option<Over> {
        let Some(left) = self.life.left(self.runtime.now()) else {
            return Some(self.end_of_time());
        };
        // The time of each renewal is calculated from the expiry of the lease, not from the
        // previous renewal. So a late renewal does not delay the next ones.
        let spare = reliable_time(self.ttl) / KEPT_ALIVE_TIMES * (KEPT_ALIVE_TIMES - 1);
        let wait = left.saturating_sub(spare);
        if let Either::Left(_) = select(&mut *stopped, self.runtime.sleep(wait)).await {
            return Some(Over::Told);
        }
        match select(stopped, pin!(self.prolong())).await {
            Either::Left(_) => Some(Over::Told),
            Either::Right((over, _)) => over,
        }
    }

    async fn prolong(&self) -> Option<Over> {
        let Some(left) = self.life.left(self.runtime.now()) else {
            return Some(self.end_of_time());
        };
        let Some((begun, renewal)) = within(&*self.runtime, left, self.first_answer()).await else {
            return Some(Over::TimeIsUp);
        };
        match renewal {
            (Ok(ttl), Ok(true)) => {
                (!self.life.prolong(begun, self.runtime.now(), ttl)).then(|| self.end_of_time())
            }
            (Err(LeaseError::NoLease), _) => Some(Over::Ended),
            (_, Ok(false)) => Some(Over::EntryLost),
            (Err(_), _) | (_, Err(_)) => {
                // Pause before the next attempt, but not beyond the lease's expiry, so that `lost`
                // completes on time.
                let left = self.life.left(self.runtime.now()).unwrap_or_default();
                self.runtime.sleep(left.min(self.ttl / PAUSE_PART)).await;
                None
            }
        }
    }

    /// Sends renewals until one has a result. Returns when that one was sent, and its result.
    ///
    /// A renewal without an answer may wait for a slow leader, or for one that hangs and is being replaced. The
    /// keeper cannot tell which. So it keeps waiting, and also sends another renewal, which finds a new leader.
    async fn first_answer(&self) -> (Duration, Renewal) {
        let interval = (self.ttl / REPEAT_PART).max(2 * self.life.lock().answer_time);
        let renew = || async {
            let begun = self.runtime.now();
            (begun, join(self.clerk.keep_alive(self.id), self.is_entry_intact()).await)
        };
        let mut renewals = FuturesUnordered::new();
        loop {
            renewals.push(renew());
            if let Some(Some(answer)) = within(&*self.runtime, interval, renewals.next()).await {
                return answer;
            }
        }
    }

    async fn is_entry_intact(&self) -> Result<bool, ClientError> {
        let Some((key, created)) = self.life.lock().entry.clone() else { return Ok(true) };
        Ok(self.clerk.get(&key).await?.is_some_and(|found| found.modified == created))
    }

    /// Returns why the lease has ended in this process: its holder has released it, or it has
    /// expired.
    fn end_of_time(&self) -> Over {
        match self.life.lock().stop {
            Some(_) => Over::TimeIsUp,
            None => Over::Told,
        }
    }
}

/// Returns how long the holder may rely on a lease of `ttl`. The caller must count this time from
/// *before* it sent the request to grant or renew the lease, because the store may start its own
/// count at any later moment.
fn reliable_time(ttl: Duration) -> Duration {
    ttl - ttl / CLOCK_DRIFT_PART
}

fn abandoned() -> ClientError {
    ClientError::Unavailable {
        reason: "the task that renews the lease ended without a result".to_owned(),
        cause: raft_rsm::Cause::Other,
    }
}
