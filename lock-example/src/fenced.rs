//! A lock that passes to the next client when its holder dies. It combines a lease, a queue and a
//! fencing token.
//!
//! To queue for the lock `n`, a client puts the key `lock/n/<lease>`, which is tied to a lease of
//! its own. The client whose key was created first holds the lock. Each other client watches only
//! the key that was created just before its own, and reads the queue again when that key is
//! deleted. If the holder dies, its lease expires, the store deletes the key, and the next client
//! holds the lock.
//!
//! A client also loses its place if its key is deleted or overwritten, so the client checks the key at each
//! lease renewal. If the holder's check fails, the holder reports the lock as lost. If a waiting client's
//! check fails, that client queues again.
//!
//! The *fencing token* is the revision at which the holder's key was created. It is greater than
//! the tokens of all earlier holders, because the oldest key always holds the lock. Pass the token
//! to the resource that the lock protects, and let the resource refuse smaller tokens
//! ([`crate::fence`]).
//!
//! | file | content |
//! |---|---|
//! | `fenced.rs` | acquires and releases the lock |
//! | `fenced/lease.rs` | keeps a lease alive in the background, and tells when it counts as lost |
//! | `fenced/queue.rs` | the queue: which client holds the lock, and which key each other client watches |

mod lease;
mod queue;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use kv_example::clerk::{Clerk, LeaseError, TransactError};
use raft_rsm::{ClientError, Runtime};

use self::lease::KeptLease;
pub(crate) use self::lease::Loss;
use self::queue::{Entered, Queue, View};
use crate::fence::Token;
use crate::time::{end_of_wait, until, within};

/// The shortest lease time. With a shorter one, the lease could expire before a renewal arrives.
pub const TTL_MIN: Duration = Duration::from_millis(100);

/// The longest lease time, which is the store's limit.
pub const TTL_MAX: Duration = kv_example::limits::LEASE_TTL_MAX;

/// The maximum length of a lock's name, in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// How long a client that gives up waits for a fast store to confirm that the client has left the
/// queue.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// The pause before a failed request to the store is repeated.
const PAUSE: Duration = Duration::from_millis(50);

/// A client for the fenced locks of a store, which are identified by name. Cheap to clone.
#[derive(Clone)]
pub struct FencedLock {
    clerk: Clerk,
    runtime: Arc<dyn Runtime>,
}

/// Why the lock was not acquired. The client definitely does not hold the lock. If the client could
/// not leave the queue, its queue entry expires with its lease.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AcquireError {
    /// Other clients held the lock during the whole wait. The store was still reachable when the
    /// wait ended.
    #[error("other clients held the lock for the whole waiting time")]
    TimedOut,
    /// The store did not answer in time, or it answered only after the lease of this attempt had expired.
    /// It is unknown whether another client holds the lock.
    #[error("the store did not answer in time: is a majority of its nodes running?")]
    NoAnswer,
    /// The lock's name is empty or too long.
    #[error("a lock's name must have 1 to {NAME_BYTES_MAX} bytes, not {bytes}")]
    Name {
        /// The length of the name, in bytes.
        bytes: usize,
    },
    /// The lease time is not between [`TTL_MIN`] and [`TTL_MAX`].
    #[error("the lease time must be from {TTL_MIN:?} to {TTL_MAX:?}, not {ttl:?}")]
    Ttl {
        /// The requested lease time.
        ttl: Duration,
    },
    /// The store has reached its limit of leases.
    #[error("the store has reached its limit of leases")]
    TooMany,
    /// The store did not answer or refused the request.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl FencedLock {
    /// Creates a client for the locks of a store. `clerk` is the client of that store. This
    /// function sends no request.
    ///
    /// Prefer a clerk [in a session](Clerk::in_session). Without one, a request that is sent again can
    /// leave an unused lease in the store, until that lease expires.
    #[must_use]
    pub fn new(clerk: Clerk, runtime: Arc<dyn Runtime>) -> FencedLock {
        FencedLock { clerk, runtime }
    }

    /// Queues for the lock `name`, waits for at most `timeout`, and returns a guard that holds the
    /// lock. The time includes the round trips to the store, so a very short one misses even a free lock.
    /// To take a lock only if it is free, use [`FencedLock::try_acquire`].
    ///
    /// The lock passes to the next client when the guard is released or dropped. It also passes on
    /// when the lease was not renewed for `ttl`, because the holder died, is paused, or cannot
    /// reach the store.
    ///
    /// # Errors
    /// [`AcquireError`]: the lock is not held, and the client has left the queue.
    pub async fn acquire(
        &self,
        name: &str,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Guard, AcquireError> {
        self.acquire_with_floor(name, ttl, timeout, Duration::ZERO).await
    }

    /// Like [`FencedLock::acquire`], but waits for at least `floor` unless the store shows another holder.
    pub(crate) async fn acquire_with_floor(
        &self,
        name: &str,
        ttl: Duration,
        timeout: Duration,
        floor: Duration,
    ) -> Result<Guard, AcquireError> {
        check(name, ttl)?;
        let queue = Queue::new(self.clerk.clone(), name);
        let mut place = None;
        let end = end_of_wait(&*self.runtime, timeout, floor, || queue.has_seen_others());
        let waited = until(end, self.wait_for_turn(&queue, ttl, &mut place)).await;
        let in_vain = match queue.has_seen_others() {
            true => AcquireError::TimedOut,
            false => self.no_answer(),
        };
        self.outcome(name, waited.unwrap_or(Err(in_vain)), place).await
    }

    /// Returns a guard if no other client holds the lock or waits for it, else `None`. `timeout`
    /// limits how long this method waits for answers of the store.
    ///
    /// # Errors
    /// [`AcquireError`]: the lock is not held.
    pub async fn try_acquire(
        &self,
        name: &str,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Option<Guard>, AcquireError> {
        check(name, ttl)?;
        let queue = Queue::new(self.clerk.clone(), name);
        let mut place = None;
        let tried = within(&*self.runtime, timeout, self.attempt(&queue, ttl, &mut place)).await;
        let token = match tried.unwrap_or_else(|| Err(self.no_answer())) {
            Ok(Some(token)) => Ok(token),
            // Another client is in the queue. The result is `None`, even if the store does not
            // confirm in time that this client has left the queue.
            Ok(None) => {
                self.leave(place).await;
                return Ok(None);
            }
            Err(error) => Err(error),
        };
        self.outcome(name, token, place).await.map(Some)
    }

    /// Returns the length of the queue of the lock `name`: the holder and all waiting clients.
    ///
    /// # Errors
    /// The store did not answer in time.
    pub async fn queue_len(&self, name: &str) -> Result<usize, ClientError> {
        Queue::new(self.clerk.clone(), name).len().await
    }

    /// Returns why the latest call to the store has failed, if none has succeeded since.
    pub(crate) fn last_failure(&self) -> Option<String> {
        self.clerk.client().last_failure()
    }

    pub(crate) fn clerk(&self) -> &Clerk {
        &self.clerk
    }

    /// Returns the error for a request that was abandoned before the store answered. If a TLS connection
    /// was refused, the error is the latest such refusal. Otherwise it is `NoAnswer`.
    fn no_answer(&self) -> AcquireError {
        self.clerk.client().tls_refusal().map_or(AcquireError::NoAnswer, AcquireError::Client)
    }

    /// Waits in the queue until this client holds the lock. `place` receives the lease of the queue
    /// entry, so that the caller can end the lease if this future is dropped.
    async fn wait_for_turn(
        &self,
        queue: &Queue,
        ttl: Duration,
        place: &mut Option<KeptLease>,
    ) -> Result<Token, AcquireError> {
        loop {
            // If this is a repeated attempt, the previous queue entry is gone, and the client
            // joins the end of the queue again. The client does not know yet whether other clients
            // are ahead of its new entry.
            queue.forget_others();
            let lease = place.insert(self.grant(ttl).await?);
            if let Some(token) = self.wait_in_queue(queue, lease).await? {
                return Ok(token);
            }
        }
    }

    /// Joins the queue with a key that is tied to `lease`, and returns the token when the lock is
    /// held. Returns `None` if the lease or its key is lost first.
    async fn wait_in_queue(
        &self,
        queue: &Queue,
        lease: &KeptLease,
    ) -> Result<Option<Token>, AcquireError> {
        match queue.enter(lease.id()).await {
            Ok(Entered::InLine) => {}
            Ok(Entered::NoLease) => return Ok(None),
            Err(error) => return Err(entering(error)),
        }
        while lease.is_held() {
            // A failed step is repeated for as long as the lease is held.
            let step = until(lease.lost(), self.step(queue, lease)).await;
            match step {
                None | Some(Ok(Step::Gone)) => return Ok(None),
                Some(Ok(Step::First(token))) => return Ok(lease.is_held().then_some(token)),
                Some(Ok(Step::Later)) => {}
                Some(Err(_)) => self.runtime.sleep(PAUSE).await,
            }
        }
        Ok(None)
    }

    /// Reads the queue. If other clients are ahead of `lease`, waits until the client directly
    /// ahead has left the queue.
    async fn step(&self, queue: &Queue, lease: &KeptLease) -> Result<Step, ClientError> {
        match queue.position(lease).await? {
            View::Gone => Ok(Step::Gone),
            View::First { created } => Ok(Step::First(Token(created))),
            View::Behind { key, from } => {
                queue.wait_until_gone(&key, from).await?;
                Ok(Step::Later)
            }
        }
    }

    async fn attempt(
        &self,
        queue: &Queue,
        ttl: Duration,
        place: &mut Option<KeptLease>,
    ) -> Result<Option<Token>, AcquireError> {
        // Check with one request whether the queue is empty. If it is not, joining it would waste
        // several requests.
        if queue.len().await? > 0 {
            return Ok(None);
        }
        let lease = place.insert(self.grant(ttl).await?);
        match queue.enter(lease.id()).await {
            Ok(Entered::InLine) => {}
            Ok(Entered::NoLease) => return Err(AcquireError::NoAnswer),
            Err(error) => return Err(entering(error)),
        }
        match queue.position(lease).await? {
            View::First { created } if lease.is_held() => Ok(Some(Token(created))),
            View::Behind { .. } => Ok(None),
            // This client lost its lease or key before the store had answered. This does not show that
            // another client has the lock.
            View::First { .. } | View::Gone => Err(AcquireError::NoAnswer),
        }
    }

    async fn grant(&self, ttl: Duration) -> Result<KeptLease, AcquireError> {
        KeptLease::grant(&self.clerk, &self.runtime, ttl).await.map_err(|error| match error {
            LeaseError::TooMany => AcquireError::TooMany,
            LeaseError::Client(error) => AcquireError::Client(error),
            other @ (LeaseError::NoLease | _) => unexpected(&other),
        })
    }

    /// Ends an attempt to acquire the lock. If the client got the fencing `token`, returns the
    /// guard that holds the lock. Otherwise leaves the queue and returns the error.
    async fn outcome(
        &self,
        name: &str,
        token: Result<Token, AcquireError>,
        place: Option<KeptLease>,
    ) -> Result<Guard, AcquireError> {
        match (token, place) {
            (Ok(token), Some(lease)) => Ok(Guard { name: name.to_owned(), token, lease }),
            // `TimedOut` promises that the store was reachable when the wait ended. A valid lease
            // proves only that the store answered recently. So return `TimedOut` only if the store
            // confirms that this client has left the queue.
            (Err(AcquireError::TimedOut), place) => match self.leave(place).await {
                true => Err(AcquireError::TimedOut),
                false => Err(self.no_answer()),
            },
            (outcome, place) => {
                self.leave(place).await;
                Err(outcome.err().unwrap_or(AcquireError::NoAnswer))
            }
        }
    }

    /// Leaves the queue. `place` is the lease of the queue entry, if the client has one. Returns
    /// whether the store has confirmed the end of this lease in time. If not, the lease is revoked
    /// in the background, or expires.
    async fn leave(&self, place: Option<KeptLease>) -> bool {
        let Some(lease) = place else { return true };
        let limit = lease.time_limit(LEAVE_MAX);
        matches!(within(&*self.runtime, limit, lease.end()).await, Some(Ok(())))
    }
}

/// The result of one read of the queue.
enum Step {
    First(Token),
    /// The client directly ahead has left the queue. The queue has to be read again.
    Later,
    Gone,
}

fn check(name: &str, ttl: Duration) -> Result<(), AcquireError> {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Err(AcquireError::Name { bytes: name.len() });
    }
    match (TTL_MIN..=TTL_MAX).contains(&ttl) {
        true => Ok(()),
        false => Err(AcquireError::Ttl { ttl }),
    }
}

fn entering(error: TransactError) -> AcquireError {
    match error {
        TransactError::Client(error) => AcquireError::Client(error),
        TransactError::TooMany => AcquireError::TooMany,
        other @ (TransactError::NoLease
        | TransactError::ConditionFailed { .. }
        | TransactError::Maybe
        | _) => unexpected(&other),
    }
}

/// Wraps an error that the store does not return for this kind of request.
fn unexpected(error: &dyn std::error::Error) -> AcquireError {
    AcquireError::Client(ClientError::Unreadable { reason: error.to_string() })
}

/// A held lock. It passes to the next client when the guard is released or dropped, when its lease
/// ends, or when its key is deleted or overwritten. A dropped guard releases the lock in the
/// background.
#[derive(Debug)]
pub struct Guard {
    name: String,
    token: Token,
    lease: KeptLease,
}

impl Guard {
    /// Returns the lock's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the fencing token, which is greater than the tokens of all earlier holders. Pass it
    /// to the resource that the lock protects.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// Returns whether the lock is still held, as far as this process knows. The lock can be lost
    /// before the next write reaches the resource. Only the resource can detect that, by the token.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.lease.is_held()
    }

    /// Returns how long the lease stays valid if it is not renewed.
    pub(crate) fn left(&self) -> Duration {
        self.lease.left()
    }

    /// Returns why the lock is lost. Call this only if it is.
    pub(crate) fn loss(&self) -> Loss {
        self.lease.loss()
    }

    /// Returns how long to wait for an answer of the store: `usual`, or longer if the store is slow.
    pub(crate) fn time_limit(&self, usual: Duration) -> Duration {
        self.lease.time_limit(usual)
    }

    #[cfg(feature = "swarm")]
    pub(crate) fn lease(&self) -> kv_example::store::LeaseId {
        self.lease.id()
    }

    /// Completes when the lock counts as lost or is released. Work that relies on the lock must then
    /// stop.
    ///
    /// If the lease expires, this future completes before the lock passes on. If another client revokes the
    /// lease, or deletes or overwrites the key, the lock passes on at once. This future then completes at
    /// the next renewal, normally within a third of the lease time. Even if the store does not answer the
    /// renewal, the future completes within the whole lease time.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        self.lease.lost()
    }

    /// Releases the lock, and returns when the store has confirmed it. A repeated release changes
    /// nothing.
    ///
    /// # Errors
    /// The store has not confirmed the release. This process no longer holds the lock, and repeats
    /// the release in the background. The next client has to wait until a repeated release succeeds
    /// or the lease expires.
    pub async fn release(&self) -> Result<(), ClientError> {
        self.lease.end().await
    }
}

impl std::fmt::Debug for FencedLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FencedLock").finish_non_exhaustive()
    }
}
