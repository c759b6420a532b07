//! The typed client of the store. It reports whether a failed write may have taken effect.
//!
//! A [`Clerk`] resends a request until it gets an answer, so the store must reject duplicates.
//! There are two ways to do that.
//!
//! *Without a session* ([`Clerk::new`]), each write names the version that the key must have. A
//! duplicate fails, because the first copy has changed the version. So if a *resent* write fails
//! with a version error, an earlier copy may have succeeded, and the result is "maybe". A version
//! error for the first copy means that the write definitely failed.
//!
//! Version 0 is the only one that a key can have again, so a resent creation takes effect twice if another client
//! deletes the key in between. If a deletion or a transaction names no version that it changes, the store cannot
//! recognize its duplicate. The clerk therefore sends it only once, and the result is "maybe" if the answer is lost.
//!
//! *In a session* ([`Clerk::in_session`]), the nodes recognize duplicates. Every write takes effect
//! exactly once and always gets the same answer, however often it is sent. The result is "maybe"
//! only if the deadline passes or the session expires.

mod error;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use raft_rsm::{Answered, Client, ClientError, Consistency, Session};

pub use self::error::{DeleteError, LeaseError, PutError, TransactError};
pub(crate) use self::error::{granted, kept_alive};
pub use self::watch::{Watch, WatchError};
use crate::store::{
    Answer, Command, Cursor, LeaseId, LeaseInfo, Page, Query, Response, Revision, Store,
    Transaction, Version, Versioned, Write,
};

/// A client of the store. It is cheap to clone, and can have any number of requests in flight.
#[derive(Clone)]
#[doc(alias = "Client")]
pub struct Clerk {
    client: Client<Store>,
    session: Option<Session<Store>>,
}

impl Clerk {
    /// Creates a clerk that sends its requests through `client` and relies on versions to reject
    /// duplicates.
    #[must_use]
    pub fn new(client: Client<Store>) -> Clerk {
        Clerk { client, session: None }
    }

    /// Creates a clerk with its own session, in which every write takes effect exactly once. The
    /// first write opens the session, and [`Clerk::close`] ends it.
    #[must_use]
    pub fn in_session(client: Client<Store>) -> Clerk {
        let session = Some(client.session());
        Clerk { client, session }
    }

    /// Like [`Clerk::in_session`], but the writes take effect in the order in which their futures are first polled.
    pub(crate) fn in_ordered_session(client: Client<Store>) -> Clerk {
        let session = Some(client.session().ordered());
        Clerk { client, session }
    }

    /// Returns the client that sends the requests.
    #[must_use]
    pub fn client(&self) -> &Client<Store> {
        &self.client
    }

    /// Closes the session, if the clerk has one. A later write opens a new session.
    ///
    /// # Errors
    /// Returns an error if no answer came in time. The nodes may then keep the session until it
    /// expires.
    pub async fn close(&self) -> Result<(), ClientError> {
        match &self.session {
            Some(session) => session.close().await,
            None => Ok(()),
        }
    }

    /// Returns the value and version of a key, or `None` if the key does not exist.
    ///
    /// # Errors
    /// Returns an error if no answer came in time.
    pub async fn get(&self, key: &str) -> Result<Option<Versioned>, ClientError> {
        self.get_with(key, Consistency::Linearizable).await
    }

    /// Does the same as [`Clerk::get`], with the given consistency.
    ///
    /// # Errors
    /// Returns an error if no answer came in time.
    pub async fn get_with(
        &self,
        key: &str,
        consistency: Consistency,
    ) -> Result<Option<Versioned>, ClientError> {
        let answer =
            self.client.query_with(&Query::Get { key: key.to_owned() }, consistency).await?;
        let Answer::Value(value) = answer else { return Err(wrong_kind()) };
        Ok(value)
    }

    /// Returns a page of the keys that start with `prefix` and come after `after`, in byte order.
    /// The page has at most `limit` keys, and fewer if they are large. Each page shows the store at
    /// one revision, but two pages may show different revisions.
    ///
    /// # Errors
    /// Returns an error if no answer came in time.
    pub async fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
    ) -> Result<Page, ClientError> {
        self.scan_with(prefix, after, limit, Consistency::Linearizable).await
    }

    /// Does the same as [`Clerk::scan`], with the given consistency.
    ///
    /// # Errors
    /// Returns an error if no answer came in time.
    pub async fn scan_with(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
        consistency: Consistency,
    ) -> Result<Page, ClientError> {
        let prefix = prefix.to_owned();
        let after = after.map(str::to_owned);
        let answer =
            self.client.query_with(&Query::Scan { prefix, after, limit }, consistency).await?;
        let Answer::Page(page) = answer else { return Err(wrong_kind()) };
        Ok(page)
    }

    /// Returns the revision of the last change to the store. To see every later change, start a
    /// watch at the [next](Revision::next) revision.
    ///
    /// # Errors
    /// Returns an error if no answer came in time.
    pub async fn revision(&self) -> Result<Revision, ClientError> {
        Ok(self.scan("", None, 0).await?.revision)
    }

    /// Watches the keys that start with `prefix`, from revision `from` on. If `from` is `None`, the
    /// watch starts after the current revision. The watch returns every event exactly once, even if
    /// nodes fail.
    ///
    /// # Errors
    /// Returns an error if the current revision is needed and no answer came in time.
    pub async fn watch(&self, prefix: &str, from: Option<Revision>) -> Result<Watch, ClientError> {
        let from = match from {
            Some(from) => from,
            None => self.revision().await?.next(),
        };
        Ok(self.watch_from(prefix, Cursor::from(from)))
    }

    /// Does the same as [`Clerk::watch`], but starts at the position at which another watch stopped
    /// ([`Watch::cursor`]).
    #[must_use]
    pub fn watch_from(&self, prefix: &str, from: Cursor) -> Watch {
        Watch::new(self.client.clone(), prefix, from)
    }

    /// Writes `value` if `key` has the given version, and returns the new version.
    /// [`Version::ABSENT`] means that the key must not exist. The key is no longer tied to a lease
    /// afterwards.
    ///
    /// # Errors
    /// Returns a [`PutError`]. Each variant says whether the value may have been written.
    pub async fn put(
        &self,
        key: &str,
        value: Bytes,
        version: Version,
    ) -> Result<Version, PutError> {
        let command = Command::Put { key: key.to_owned(), value, version };
        error::put(self.carry_out(&command).await?)
    }

    /// Like [`Clerk::put`], but ties the key to a lease. Returns `None` if the lease has ended or has too many keys.
    pub(crate) async fn put_tied(
        &self,
        key: &str,
        value: Bytes,
        version: Version,
        lease: LeaseId,
    ) -> Result<Option<Version>, PutError> {
        let command =
            Command::Set { key: key.to_owned(), value, version: Some(version), lease: Some(lease) };
        let answered = self.carry_out(&command).await?;
        match (matches!(answered.response, Response::NoLease | Response::TooMany), answered.resent)
        {
            (true, true) => Err(PutError::Maybe),
            (true, false) => Ok(None),
            (false, _) => error::put(answered).map(Some),
        }
    }

    /// Deletes `key`, and returns the version that it had. If `version` is given, the key is
    /// deleted only if it has this version.
    ///
    /// Without a session, a deletion without a version is resent only if the earlier attempt
    /// definitely had no effect. Otherwise it could delete a key that another client has created
    /// since.
    ///
    /// # Errors
    /// Returns a [`DeleteError`]. Each variant says whether the key may have been deleted.
    pub async fn delete(
        &self,
        key: &str,
        version: Option<Version>,
    ) -> Result<Version, DeleteError> {
        let command = Command::Delete { key: key.to_owned(), version };
        error::delete(self.carry_out_once(&command, version.is_some()).await?)
    }

    /// Applies all writes of the transaction atomically if all its conditions hold, and returns the
    /// revision of the writes. Without a session, the clerk resends a transaction after a lost answer only if
    /// its writes break one of its conditions.
    ///
    /// # Errors
    /// Returns a [`TransactError`]. Each variant says whether the writes may have been made.
    pub async fn transact(&self, transaction: Transaction) -> Result<Revision, TransactError> {
        let rejects_duplicate = breaks_own_condition(&transaction);
        error::transact(
            self.carry_out_once(&Command::Transact(transaction), rejects_duplicate).await?,
        )
    }

    /// Grants a lease. The lease ends once `ttl` passes without a [renewal](Clerk::keep_alive). This time is
    /// measured in log time: the clock that leaders write into the log. That clock stands still while there
    /// is no leader. A lease may therefore last longer than `ttl`, but it never ends early.
    ///
    /// Without a session, a request that is sent again can grant a second lease, which expires unused.
    ///
    /// # Errors
    /// Returns a [`LeaseError`]. If the lease was granted despite the error, it ends by itself.
    pub async fn grant(&self, ttl: Duration) -> Result<LeaseId, LeaseError> {
        granted(&self.carry_out(&Command::Grant { ttl }).await?.response)
    }

    /// Renews a lease, so that its time to live starts again, and returns the time to live. The
    /// renewal may take effect at any moment during the call, so the holder must count the time to
    /// live from *before* the call.
    ///
    /// # Errors
    /// Returns a [`LeaseError`]. [`LeaseError::NoLease`] means that the lease has ended and its
    /// keys are deleted.
    pub async fn keep_alive(&self, lease: LeaseId) -> Result<Duration, LeaseError> {
        // A duplicate only renews the lease once more, so this command needs no session.
        let command = Command::KeepAlive { lease };
        kept_alive(&self.client.propose_until_answered(&command).await?.response)
    }

    /// Ends a lease and deletes its keys. Revoking a lease that has already ended succeeds.
    ///
    /// # Errors
    /// Returns an error if no answer came in time.
    pub async fn revoke(&self, lease: LeaseId) -> Result<(), ClientError> {
        error::revoked(&self.client.propose_until_answered(&Command::Revoke { lease }).await?)
    }

    /// Returns the state of a lease, or `None` if the lease has ended.
    ///
    /// # Errors
    /// Returns an error if no answer came in time.
    pub async fn lease(&self, lease: LeaseId) -> Result<Option<LeaseInfo>, ClientError> {
        let answer = self.client.query(&Query::Lease { lease }).await?;
        let Answer::Lease(lease) = answer else { return Err(wrong_kind()) };
        Ok(lease)
    }

    /// Resends the command only if the session or the command's own condition rejects a duplicate.
    async fn carry_out_once(
        &self,
        command: &Command,
        rejects_duplicate: bool,
    ) -> Result<Answered<Response>, ClientError> {
        if rejects_duplicate || self.session.is_some() {
            return self.carry_out(command).await;
        }
        Ok(Answered { response: self.client.propose(command).await?, resent: false })
    }

    async fn carry_out(&self, command: &Command) -> Result<Answered<Response>, ClientError> {
        match &self.session {
            // A session carries out the command exactly once, so the response is never ambiguous.
            Some(session) => {
                let response = session.propose(command).await?;
                Ok(Answered { response, resent: false })
            }
            None => self.client.propose_until_answered(command).await,
        }
    }
}

/// Returns whether a condition of the transaction no longer holds after its writes.
fn breaks_own_condition(Transaction { conditions, writes }: &Transaction) -> bool {
    conditions.iter().any(|condition| {
        match writes.iter().rfind(|write| write.key() == condition.key) {
            Some(Write::Put { .. }) => true,
            Some(Write::Delete { .. }) => condition.version != Version::ABSENT,
            None => false,
        }
    })
}

/// Returns the error for an answer that does not fit the request. Such an answer means that the
/// client and the node run different programs. The command may have taken effect.
fn wrong_kind() -> ClientError {
    ClientError::Unreadable {
        reason: "it is of the wrong kind, so client and node may run different programs".to_owned(),
    }
}

impl std::fmt::Debug for Clerk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clerk").field("session", &self.session).finish_non_exhaustive()
    }
}
