//! Passes the requests of clients to the replicas of a host, and answers those for the host itself.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::FutureExt;

use super::groups::Groups;
use super::protocol::{self, Answer, LISTED_MAX, Outcome, Request};
use super::{GroupError, GroupId, HostStatus, NO_NAME, upload};
use crate::codec::protocol::{Failure, encode_response, is_for_machine, split_service};
use crate::sync::lock;
use crate::transport::{Reply, Service};
use crate::{Access, Principal};

/// The most changes of groups that wait for their turn.
const CHANGES_MAX: usize = 1024;

/// The most requests that wait for the totals of the host.
const STATUS_REQUESTS_MAX: usize = 1024;

const NO_GROUP: &str = "this is a host of many groups, and the request names none of them or is too \
                        new; use `ConnectOptions::connect_hosts`";

pub(super) struct Server {
    groups: Arc<Groups>,
    changes: Arc<AtomicUsize>,
    status_requests: Arc<Mutex<Vec<Reply>>>,
}

impl Server {
    pub(super) fn new(groups: Arc<Groups>) -> Server {
        Server { groups, changes: Arc::default(), status_requests: Arc::default() }
    }

    /// `pass` gives a request to a replica. The result is that of [`Service::call_as`].
    fn serve(
        &self,
        client: Option<&Principal>,
        request: &Bytes,
        reply: Reply,
        pass: impl FnOnce(&dyn Service, Bytes, Reply) -> Result<(), String>,
    ) -> Result<(), String> {
        let Some((request, rest)) = protocol::decode(request) else {
            reply.send(encode_response::<()>(Err(Failure::NotAdmitted {
                problem: NO_GROUP.to_owned(),
            })));
            return Ok(());
        };
        let access = match request {
            Request::Replica(_) | Request::Describe(_) | Request::List(_) | Request::Status => {
                Access::Read
            }
            Request::Change(..) | Request::Upload(..) | Request::Wake(_) => Access::Operator,
        };
        if let Some(Err(problem)) = client.map(|client| client.require(access)) {
            answer(reply, &Err(GroupError::Refused(problem.clone())));
            return Err(problem);
        }
        let groups = &self.groups;
        match request {
            // The replica would take the bytes of an unnamed machine for its own commands.
            Request::Replica(_)
                if is_for_machine(&rest) && matches!(split_service(&rest), Ok((None, _))) =>
            {
                // A client also omits the name when it repeats an unreadable request. After any other
                // failure, it would take this host for an old node, and always omit the name.
                let problem = format!("its types differ from those of the group, or {NO_NAME}");
                reply.send(encode_response::<()>(Err(Failure::Unreadable { problem })));
            }
            Request::Replica(group) => match groups.parts.routes.service(group) {
                Some(service) => return pass(&*service, rest, reply),
                None => answer(reply, &groups.replica(group).and_then(|it| Err(it.not_running()))),
            },
            Request::Describe(group) => answer(reply, &groups.describe(group)),
            Request::List(from) => {
                answer(reply, &Ok(Answer::Statuses(groups.list(from, LISTED_MAX))))
            }
            Request::Wake(group) => {
                let replica = groups.replica(group).inspect(|it| it.mark_awaited());
                answer(reply, &replica.map(|_| Answer::Done));
            }
            Request::Status => self.status(reply),
            Request::Change(group, change) => self
                .change(group, reply, |groups| async move { groups.change(group, change).await }),
            Request::Upload(group, machine, step) => {
                self.change(group, reply, |groups| async move {
                    upload::take(&groups, group, &machine, step).await
                })
            }
        }
        Ok(())
    }

    /// Counts on another thread, because the thread of the connections also sends the beats.
    fn status(&self, reply: Reply) {
        let mut waiting = lock(&self.status_requests);
        if waiting.len() >= STATUS_REQUESTS_MAX {
            drop(waiting);
            return answer(
                reply,
                &Err(self.groups.unavailable("too many clients ask for its status")),
            );
        }
        waiting.push(reply);
        if waiting.len() > 1 {
            return;
        }
        drop(waiting);
        let (groups, waiting) = (Arc::clone(&self.groups), Arc::clone(&self.status_requests));
        let count = move || {
            let status = Ok(Answer::Host(HostStatus::of(&groups).into()));
            let replies = std::mem::take(&mut *lock(&waiting));
            replies.into_iter().for_each(|reply| answer(reply, &status));
        };
        self.groups.parts.lane(GroupId(0)).spawn_blocking("status", Box::new(count));
    }

    fn change<F: Future<Output = Outcome> + Send + 'static>(
        &self,
        group: GroupId,
        reply: Reply,
        change: impl FnOnce(Arc<Groups>) -> F,
    ) {
        let (groups, changes) = (Arc::clone(&self.groups), Arc::clone(&self.changes));
        if changes.fetch_add(1, Ordering::Relaxed) >= CHANGES_MAX {
            changes.fetch_sub(1, Ordering::Relaxed);
            return answer(
                reply,
                &Err(groups.unavailable("too many changes of groups are pending")),
            );
        }
        let changed = change(groups);
        let task = async move {
            answer(reply, &changed.await);
            changes.fetch_sub(1, Ordering::Relaxed);
        };
        self.groups.parts.lane(group).spawn("change", task.boxed());
    }
}

fn answer(reply: Reply, outcome: &Outcome) {
    reply.send(protocol::encode(outcome, &[]));
}

impl Service for Server {
    fn call(&self, request: Bytes, reply: Reply) {
        let _ = self.serve(None, &request, reply, |replica, request, reply| {
            replica.call(request, reply);
            Ok(())
        });
    }

    fn call_from_node(&self, request: Bytes, reply: Reply) {
        let _ = self.serve(None, &request, reply, |replica, request, reply| {
            replica.call_from_node(request, reply);
            Ok(())
        });
    }

    fn call_as(&self, client: &Principal, request: Bytes, reply: Reply) -> Result<(), String> {
        self.serve(Some(client), &request, reply, |replica, request, reply| {
            replica.call_as(client, request, reply)
        })
    }

    fn instead_of_long_answer(&self, problem: String) -> Option<Bytes> {
        Some(crate::codec::protocol::encode_no_response(problem))
    }
}
