//! A lock built only on versioned put and get. It shows how to handle requests of unknown outcome.
//!
//! The lock is a key. Its value is empty while the lock is free. While the lock is held, the value is a
//! random id that no other acquisition uses. To acquire the lock, a client reads the key. If the value is
//! empty, the client puts its id, on the condition that the key still has the same version. To release
//! the lock, the client puts an empty value, on the condition that the key still has the version that the
//! acquiring put created. The key is never deleted, and its versions never repeat. Each put therefore
//! takes effect at most once, however often it is sent and however late it arrives.
//!
//! If the holder dies, the lock is never free again. [`FencedLock`](crate::fenced::FencedLock) does
//! not have this problem.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_example::clerk::{Clerk, PutError};
use kv_example::store::Version;
use raft_rsm::{ClientError, Runtime};

use crate::time::within;

/// The shortest pause before a client checks again whether a taken lock is free. The longest pause
/// is twice as long.
const PAUSE: Duration = Duration::from_millis(10);

/// How long a read that found the lock taken counts as recent, plus twice the time that the read took. If
/// `acquire` times out while such a read is recent, the error is [`AcquireError::Taken`]. Otherwise the store
/// may have become unreachable, and the error is [`AcquireError::NoAnswer`].
const FRESH: Duration = Duration::from_secs(1);

/// One client's handle to a lock. It needs no session, because each put expects a version, so the
/// store rejects duplicates.
pub struct Lock {
    clerk: Clerk,
    runtime: Arc<dyn Runtime>,
    key: String,
    state: State,
}

/// Whether this client holds the lock, as far as the client knows.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Free,
    /// The client has sent a put that writes `id` if the key has `version`, and got no answer. The put may
    /// have taken effect, or may still do so.
    Unsettled {
        id: Bytes,
        version: Version,
    },
    /// This client holds the lock. `version` is the version that the key got when this client put
    /// its id.
    Held {
        version: Version,
    },
    /// The client has sent a put of an empty value to release the lock, and got no answer. The put
    /// expects `version`, at which this client held the lock. Once the put takes effect, other
    /// clients can take the lock.
    Releasing {
        version: Version,
    },
}

/// Why the lock was not acquired. Each variant says whether this client may hold the lock in spite
/// of the error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AcquireError {
    /// Another client held the lock each time this client read its key, and the last read was
    /// recent. This client definitely does not hold the lock.
    #[error("another client holds the lock")]
    Taken,
    /// The store did not answer in time. This client definitely does not hold the lock. It is
    /// unknown whether another client does.
    #[error("the store did not answer in time: is a majority of its nodes running?")]
    NoAnswer,
    /// An answer of the store is missing. This client may hold the lock, or may still get it later.
    /// Only a successful call of [`Lock::release`] or [`Lock::acquire`] ends this uncertainty.
    #[error("the lock may be held: an answer of the store is missing")]
    Maybe,
    /// A request failed. This client definitely does not hold the lock.
    #[error(transparent)]
    Client(ClientError),
}

impl Lock {
    /// Creates a handle to the lock that is stored at `key`. This function sends no request.
    #[must_use]
    pub fn new(clerk: Clerk, runtime: Arc<dyn Runtime>, key: &str) -> Lock {
        Lock { clerk, runtime, key: key.to_owned(), state: State::Free }
    }

    /// Returns whether this client knows that it holds the lock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        matches!(self.state, State::Held { .. })
    }

    /// Returns whether this client sent a request to acquire or release the lock, and got no answer. The
    /// client may then hold the lock without knowing it.
    #[must_use]
    pub fn is_unsettled(&self) -> bool {
        matches!(self.state, State::Unsettled { .. } | State::Releasing { .. })
    }

    /// Acquires the lock within `timeout`. That time includes the round trips to the store, so a very short
    /// one misses even a free lock.
    ///
    /// A client that already holds the lock keeps it. If an
    /// earlier release was not answered, the client first completes that release, and another
    /// client may take the lock in between.
    ///
    /// # Errors
    /// [`AcquireError`]. After [`AcquireError::Maybe`], or when the future was dropped, the next
    /// [`Lock::acquire`] or [`Lock::release`] first finds out whether this client holds the lock.
    pub async fn acquire(&mut self, timeout: Duration) -> Result<(), AcquireError> {
        let runtime = Arc::clone(&self.runtime);
        let mut taken_until = None;
        let acquired = within(&*runtime, timeout, self.retry_until_held(&mut taken_until)).await;
        let is_fresh = |until| runtime.now() <= until;
        match acquired {
            Some(acquired) => acquired,
            None if self.is_unsettled() => Err(AcquireError::Maybe),
            None if taken_until.is_some_and(is_fresh) => Err(AcquireError::Taken),
            None => {
                let refusal = self.clerk.client().tls_refusal();
                Err(refusal.map_or(AcquireError::NoAnswer, AcquireError::Client))
            }
        }
    }

    /// Releases the lock if this client holds it or may hold it. A release takes effect only if the key
    /// still has the version at which this client held the lock. So a repeated release changes nothing,
    /// even if another client has taken the lock in the meantime.
    ///
    /// # Errors
    /// The release was not confirmed, so the key may still contain this client's id. This client
    /// must no longer act as the holder. Call `release` again. Also call it again if the future was
    /// dropped before it completed.
    pub async fn release(&mut self) -> Result<(), ClientError> {
        self.settle().await?;
        let State::Held { version } = self.state else { return Ok(()) };
        // The state is set before the put is sent, because this future may be dropped at any
        // `await`. As soon as the put is sent, another client may get the lock.
        self.state = State::Releasing { version };
        self.settle().await
    }

    /// Tries to acquire the lock until it succeeds. Stores in `taken_until` until when the last
    /// read that found the lock taken counts as recent.
    async fn retry_until_held(
        &mut self,
        taken_until: &mut Option<Duration>,
    ) -> Result<(), AcquireError> {
        self.settle().await.map_err(|_| AcquireError::Maybe)?;
        while !self.is_held() && !self.attempt(taken_until).await? {
            let spread = u64::try_from(PAUSE.as_micros()).unwrap_or(u64::MAX).max(1);
            let more = Duration::from_micros(self.runtime.random() % spread);
            self.runtime.sleep(PAUSE + more).await;
        }
        Ok(())
    }

    /// Tries once to acquire the lock. Returns whether the lock is held.
    async fn attempt(&mut self, taken_until: &mut Option<Duration>) -> Result<bool, AcquireError> {
        let begun = self.runtime.now();
        let found = self.clerk.get(&self.key).await.map_err(AcquireError::Client)?;
        let version = match found {
            Some(found) if !found.value.is_empty() => {
                let now = self.runtime.now();
                *taken_until = Some(now + FRESH + 2 * now.saturating_sub(begun));
                return Ok(false);
            }
            Some(found) => found.version,
            None => Version::ABSENT,
        };
        let id = self.draw_id();
        // The state is set before the put is sent, because this future may be dropped at any
        // `await`.
        self.state = State::Unsettled { id: id.clone(), version };
        match self.clerk.put(&self.key, id, version).await {
            Ok(version) => self.state = State::Held { version },
            Err(PutError::VersionMismatch { .. } | PutError::NoKey) => self.state = State::Free,
            // The key has a newer version than `version`. So the put has either taken effect
            // already, or it never will. `read_outcome` reads the key's value to find out which.
            Err(PutError::Maybe) => self.read_outcome().await.map_err(|_| AcquireError::Maybe)?,
            Err(error) => {
                let error = failed(error);
                if error.may_take_effect() {
                    return Err(AcquireError::Maybe);
                }
                self.state = State::Free;
                return Err(AcquireError::Client(error));
            }
        }
        Ok(self.is_held())
    }

    /// Finds out whether an unanswered put took effect, and completes an unanswered release.
    ///
    /// Reading the key is not enough, because the put may still be on its way. So this method sends
    /// a second put, with an empty value and the same expected version. If the second put succeeds,
    /// the first one can no longer take effect. If the version has changed, `read_outcome` finds
    /// out what happened.
    async fn settle(&mut self) -> Result<(), ClientError> {
        let version = match self.state {
            State::Free | State::Held { .. } => return Ok(()),
            State::Unsettled { version, .. } | State::Releasing { version } => version,
        };
        match self.clerk.put(&self.key, Bytes::new(), version).await {
            Ok(_) => self.state = State::Free,
            Err(PutError::VersionMismatch { .. } | PutError::NoKey | PutError::Maybe) => {
                self.read_outcome().await?;
            }
            Err(error) => return Err(failed(error)),
        }
        Ok(())
    }

    /// Reads the key and updates the state. Call this only when the outcome of the last put is
    /// final: the put has taken effect already, or it never will.
    async fn read_outcome(&mut self) -> Result<(), ClientError> {
        self.state = match &self.state {
            State::Free | State::Held { .. } => return Ok(()),
            State::Unsettled { id, .. } => match self.clerk.get(&self.key).await? {
                Some(found) if found.value == *id => State::Held { version: found.version },
                Some(_) | None => State::Free,
            },
            // Only the holder changes the key of a held lock. If the key has changed, an earlier
            // attempt to release the lock has succeeded.
            State::Releasing { .. } => State::Free,
        };
        Ok(())
    }

    /// Returns 128 random bits as hexadecimal digits.
    fn draw_id(&self) -> Bytes {
        format!("{:016x}{:016x}", self.runtime.random(), self.runtime.random()).into()
    }
}

/// Converts the error of a put. The callers have already handled version conflicts.
fn failed(error: PutError) -> ClientError {
    match error {
        PutError::Client(error) => error,
        other @ (PutError::VersionMismatch { .. } | PutError::NoKey | PutError::Maybe | _) => {
            ClientError::Maybe { reason: other.to_string() }
        }
    }
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lock")
            .field("key", &self.key)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}
