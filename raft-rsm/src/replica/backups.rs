//! Serves the backups of remote clients ([`crate::Client::back_up`]).
//!
//! Each backup has a task that keeps the backup's files open, so these files stay readable even if the node
//! removes them. The task ends when the client ends the backup or falls silent, or when the node stops.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::future::{BoxFuture, select};
use futures::{FutureExt, StreamExt};
use raft_core::{NodeId, Role};
use tracing::Instrument;

use crate::codec::protocol::{self, BackupRequest, Begun, Chunk, Failure};
use crate::maps::SmallMap;
use crate::replica::handle::Handle;
use crate::runtime::{Job, Unfinished, within};
use crate::storage::ReplicaFiles;
use crate::storage::backup::{OpenSource, Source};
use crate::sync::{Watch, Watcher, lock};
use crate::transport::Reply;
use crate::{Options, Runtime, Status, with_causes};

/// The maximum number of concurrent backups. Each one holds files open, so deleted files may still use disk
/// space.
const BACKUPS_MAX: usize = 4;
/// The maximum number of queued read requests per backup.
const READS_MAX: usize = 16;
const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// A backup ends after this time without a request.
const IDLE_MAX: Duration = Duration::from_mins(1);
/// How often a backup task checks whether all answered commands are durable. The task must poll, because the
/// status does not notify its watchers of each write.
const CHECK_DISK_EACH: Duration = Duration::from_millis(5);

const DISK_IS_BEHIND: &str = "its disk is stuck or full, so the backup would lack commands that the cluster has \
                              answered; back up another node";

type Read = (Chunk, Reply);

/// The parts of a node that a backup task needs.
pub(crate) struct BackupContext {
    pub(crate) node: NodeId,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// Completes when the disk has all commands that the node has answered.
    pub(crate) durable: BoxFuture<'static, ()>,
    /// Completes when the backup must end.
    pub(crate) stopped: BoxFuture<'static, ()>,
}

impl BackupContext {
    /// Returns `None` if the node has stopped.
    pub(crate) fn of(handle: &Handle) -> Option<BackupContext> {
        let runtime = handle.runtime()?;
        let published = Arc::clone(&handle.published);
        let clock = Arc::clone(&runtime);
        Some(BackupContext {
            node: published.read(|status| status.id),
            runtime,
            stopped: Watcher::new(&published).until(|status| !status.running).map(drop).boxed(),
            durable: async move { answered_are_durable(&published, &*clock).await }.boxed(),
        })
    }
}

pub(crate) struct Backups {
    source: Option<OpenSource>,
    /// The name of the service. `None` on a host, because a group's backup has the name in its label.
    service: Option<Box<str>>,
    chunk_bytes_max: usize,
    /// How long a backup waits for the node's own disk.
    write_stall_max: Duration,
    /// The request queue of each backup's task, by backup id.
    open: Mutex<SmallMap<u64, mpsc::Sender<Read>>>,
}

impl Backups {
    pub(crate) fn new(files: &ReplicaFiles, service: Option<String>, options: &Options) -> Backups {
        let service = service.map(Into::into);
        Backups { service, ..Backups::of_source(files.backup_source(), options) }
    }

    pub(crate) fn of_source(source: Option<OpenSource>, options: &Options) -> Backups {
        // The options guarantee that a snapshot chunk fits into one of the transport's packets.
        let chunk_bytes_max = options.snapshot_chunk_bytes.min(CHUNK_BYTES_MAX);
        let write_stall_max = options.core.write_stall_max;
        Backups { source, service: None, chunk_bytes_max, write_stall_max, open: Mutex::default() }
    }

    pub(crate) fn serve(
        &self,
        request: BackupRequest,
        reply: Reply,
        context: impl FnOnce() -> Option<BackupContext>,
    ) {
        match request {
            BackupRequest::Begin => self.begin(reply, context()),
            BackupRequest::Read { chunk, .. } if chunk.bytes > self.chunk_bytes_max => {
                refuse(reply, "the requested chunk is too long");
            }
            BackupRequest::Read { backup, chunk } => self.read(backup, chunk, reply),
            BackupRequest::End { backup } => {
                let queue = lock(&self.open).remove(&backup);
                drop(queue);
                reply.send(protocol::encode_response(Ok(&())));
            }
            BackupRequest::Service => reply.send(protocol::encode_response(Ok(&self.service))),
        }
    }

    fn begin(&self, reply: Reply, context: Option<BackupContext>) {
        let Some(source) = self.source.clone() else {
            return refuse(
                reply,
                "its storage has no data directory; start the node with `ServeOptions::own_storage`",
            );
        };
        let Some(BackupContext { node, runtime, durable, stopped }) = context else {
            return fail(reply, Failure::Stopped);
        };
        // The id is random, because a counter would start over when the node restarts. A client that still
        // uses an id from before the restart could then read from another client's backup.
        let backup = runtime.random();
        let (queue, reads) = mpsc::channel(READS_MAX);
        let mut open = lock(&self.open);
        open.retain(|_, queue| !queue.is_closed());
        if open.len() >= BACKUPS_MAX {
            drop(open);
            return refuse(reply, "it sends too many backups at once; try again in a minute");
        }
        open.insert(backup, queue);
        drop(open);
        tracing::info!(%node, "sends a backup to a client");
        let Backups { chunk_bytes_max, write_stall_max, .. } = *self;
        let for_task = Arc::clone(&runtime);
        let task = async move {
            if within(&*for_task, write_stall_max, durable).await.is_none() {
                return refuse(reply, DISK_IS_BEHIND);
            }
            let opened = Job::Backup.run(&*for_task, move || source()).await;
            match opened {
                Ok(Ok(source)) => {
                    let begun =
                        Begun { backup, chunk_bytes_max, manifest: source.manifest.clone() };
                    reply.send(protocol::encode_response(Ok(&begun)));
                    answer_reads(Arc::new(source), reads, &*for_task).await;
                }
                Ok(Err(error)) => refuse(reply, &with_causes(&error)),
                Err(Unfinished::Dropped) => fail(reply, Failure::Stopped),
                Err(why @ Unfinished::Panicked(_)) => refuse(reply, &why.to_string()),
            }
        };
        let until_stopped = async move {
            select(pin!(task), stopped).await;
        };
        runtime.spawn("backup", Box::pin(until_stopped.in_current_span()));
    }

    fn read(&self, backup: u64, chunk: Chunk, reply: Reply) {
        let mut open = lock(&self.open);
        let refused = match open.get_mut(&backup) {
            Some(queue) => queue.try_send((chunk, reply)).err().map(|error| {
                let is_full = error.is_full();
                (error.into_inner().1, is_full)
            }),
            None => Some((reply, false)),
        };
        drop(open);
        match refused {
            Some((reply, true)) => fail(reply, Failure::Busy),
            Some((reply, false)) => refuse(
                reply,
                "it has restarted, or has got no request for a minute; begin the backup again",
            ),
            None => {}
        }
    }
}

/// Waits until the node's disk has the commands that the node has answered so far. A leader answers a
/// command as soon as a majority has it, and that majority need not include the leader.
async fn answered_are_durable(published: &Watch<Status>, runtime: &dyn Runtime) {
    // A leader may already have answered commands beyond `Status::applied`, so its commit index is used
    // instead.
    let answered = published
        .read(|status| if status.role == Role::Leader { status.commit } else { status.applied });
    while published.read(|status| status.durable) < answered {
        runtime.sleep(CHECK_DISK_EACH).await;
    }
}

async fn answer_reads(source: Arc<Source>, mut reads: mpsc::Receiver<Read>, runtime: &dyn Runtime) {
    while let Some(Some((chunk, reply))) = within(runtime, IDLE_MAX, reads.next()).await {
        let source = Arc::clone(&source);
        let answer = move || match source.read(chunk) {
            Ok(data) => reply.send(protocol::encode_response(Ok(&Bytes::from(data)))),
            Err(error) => refuse(reply, &with_causes(&error)),
        };
        // The error can be ignored. If the runtime drops the job, `reply` is dropped with it, which tells the
        // client that no answer will come.
        let _ = Job::Backup.run(runtime, answer).await;
    }
}

fn refuse(reply: Reply, problem: &str) {
    fail(reply, Failure::NotAdmitted { problem: problem.to_owned() });
}

fn fail(reply: Reply, failure: Failure) {
    reply.send(protocol::encode_response::<()>(Err(failure)));
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;
    use futures::future::pending;

    use super::*;
    use crate::block_on;
    use crate::runtime::ThreadRuntime;
    use crate::storage::StorageError;

    #[test]
    fn backup_is_refused_while_answered_commands_are_not_durable() {
        let mut options = Options::new(NodeId(1));
        options.core.write_stall_max = Duration::from_millis(1);
        let source: OpenSource = Arc::new(|| Err(StorageError::Stopped));
        let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
        let context = BackupContext {
            node: NodeId(1),
            runtime: Arc::clone(&runtime),
            durable: pending().boxed(),
            stopped: pending().boxed(),
        };
        let (sender, answer) = oneshot::channel();
        let reply = Reply::new(move |answer| drop(sender.send(answer)));
        Backups::of_source(Some(source), &options).begin(reply, Some(context));
        let refusal = Failure::NotAdmitted { problem: DISK_IS_BEHIND.to_owned() };
        assert_eq!(block_on(answer), Ok(Some(protocol::encode_response::<()>(Err(refusal)))));
    }
}
