//! Saves and commits the state of a machine that has a database.
//!
//! Invariant: the database never contains an entry that the log on disk lacks. A leader applies an entry as
//! soon as a majority has it, perhaps before its own disk has. Suppose that it committed this entry in its
//! database, and then lost power. At its next start, the database would name an entry that the log does not
//! have, and the node would refuse to run.
//!
//! The driver queues a save only when the log on disk has all queued entries. But the applier also commits by
//! itself, and saves after it has restored a snapshot. In these cases the applier checks
//! [`super::Queue::durable`] first. The one exception is a marked state from the leader: see `install.rs`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::channel::oneshot;
use raft_core::{Configuration, LogIndex, SnapshotMeta};

use super::query::PanicRule;
use super::{Answer, Applier, Frozen, Installed, Query, Report};
use crate::ClusterId;
use crate::codec::image::{ImageHeader, Provenance};
use crate::error::{StopReason, is_full, with_causes};
use crate::replica::bookmark::{self, Bookmark, Frames};
use crate::replica::machine::Reader;
use crate::replica::sessions::Sessions;
use crate::runtime::Job;
use crate::storage::{Evidence, StateFolder};
use crate::sync::lock;
use crate::user_types::shape::StateTypes;
use crate::versions::Rules;

/// A database that has asked for a commit is expected to ask again within this many entries.
const EAGER_ENTRIES: u64 = 1000;

/// The longest time that a query waits for a database commit. The applier then answers the query from the
/// machine, instead of passing it to the database's reader.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(250);

/// The pause after a call of [`crate::Database::scrub`] that has failed for a cause outside of the database.
const SCRUB_AGAIN: Duration = Duration::from_mins(1);

/// The machine's database, as the node found it at startup.
#[derive(Default)]
pub(crate) struct Opened {
    /// `None` if the database is new.
    pub(crate) bookmark: Option<Bookmark>,
    pub(crate) cluster: Option<ClusterId>,
    /// Is set for a [`crate::Database`] in a data directory.
    pub(crate) folder: Option<StateFolder>,
    /// See [`Commits::rebuilt_at`].
    pub(crate) rebuilt_at: Option<LogIndex>,
}

/// The applier's record of the commits of a [`crate::Database`].
pub(super) struct Commits {
    /// The last entry that the database has committed.
    committed: LogIndex,
    /// The configuration in the bookmark.
    configuration: Configuration,
    /// The frames of the stored bookmark. `None` until the bookmark is in the framed format, which allows
    /// appending.
    frames: Option<Frames>,
    /// Limits the bookmark's growth, in bytes. Each commit appends a change to the bookmark. Once the changes
    /// together exceed both this limit and the size of the bookmark's base, the applier rewrites the bookmark
    /// with a save.
    change_bytes_max: u64,
    /// The result of [`crate::Database::marks_failures`].
    marks_failures: bool,
    /// The result of [`crate::Database::uses_read_scopes`].
    uses_read_scopes: bool,
    /// Whether the latest database commit or save failed because the disk was full.
    is_full: bool,
    /// After the database has asked for a commit, early apply stays off until the applier reaches this index.
    /// If the database asks again meanwhile, that commit need not wait for the log on disk.
    eager_until: LogIndex,
    /// A bookmark at this index gets the mark that `install.rs` describes.
    pub(super) installed: Option<LogIndex>,
    /// Is set while the files of a replaced database are kept. A save that includes this entry ends the rebuild.
    rebuilt_at: Option<LogIndex>,
    /// The receiver of a snapshot, while it waits for the next save.
    awaits_save: Option<oneshot::Sender<Installed>>,
    reader: Option<Reader>,
    /// The work that waits for the next database commit, each with the time at which its wait ends.
    waiting: VecDeque<(Read, Duration)>,
}

/// Work that needs a read view with all applied entries.
pub(super) enum Read {
    Query(Query),
    /// The poll of a subscription, or another query that could wait for the machine.
    Waited(Query),
    Freeze(oneshot::Sender<Frozen>),
}

impl Applier {
    /// Continues from the state in the machine's database. `log_bytes` is the value of
    /// [`crate::Options::snapshot_log_bytes`].
    pub(crate) fn continue_from(&mut self, opened: Opened, log_bytes: u64) {
        let Opened { bookmark, cluster, folder, rebuilt_at } = opened;
        self.has_database = true;
        self.cluster = cluster.map(Box::new);
        let frames = bookmark.as_ref().and_then(|bookmark| bookmark.frames);
        let installed = bookmark.as_ref().filter(|it| it.installed.is_some()).map(Bookmark::index);
        if let Some(Bookmark { meta, header, sessions, .. }) = bookmark {
            self.set_state(meta, header, sessions);
        }
        if self.machine.commits() {
            self.sessions.begin_changes();
            self.shared.queue.set_state_folder(folder);
            self.shared.queue.set_committed(self.version, self.time);
            *lock(self.shared.queue.latest_commit()) = self.machine_index(self.applied.index);
            self.commits = Some(Box::new(Commits {
                committed: self.applied.index,
                configuration: self.configuration.clone(),
                frames,
                change_bytes_max: log_bytes,
                marks_failures: self.machine.marks_failures(),
                uses_read_scopes: self.machine.uses_read_scopes(),
                is_full: false,
                eager_until: LogIndex::ZERO,
                installed,
                rebuilt_at,
                awaits_save: None,
                reader: self.machine.reader(),
                waiting: VecDeque::new(),
            }));
        }
    }

    pub(super) fn set_state(
        &mut self,
        meta: SnapshotMeta,
        header: ImageHeader,
        sessions: Sessions,
    ) {
        self.version = header.version;
        self.skipped = header.skipped;
        self.time = header.time;
        self.rules = Rules { library: header.library, date_offset: header.date_offset };
        self.sessions = sessions;
        self.has_new_time = true;
        self.checksum.restored(header.checksum);
        self.applied = meta.last;
        self.changed_at = meta.last.index;
        self.configuration = meta.configuration;
        self.checks.last_command = header.provenance.last_command;
        self.replace_comparison(header.provenance.comparison);
    }

    pub(super) fn position(&self) -> (SnapshotMeta, ImageHeader) {
        let version = self.version;
        let skipped = self.skipped;
        let time = self.time;
        let header = ImageHeader {
            version,
            library: self.rules.library,
            date_offset: self.rules.date_offset,
            skipped,
            time,
            checksum: self.checksum.value(),
            provenance: Provenance {
                last_command: self.checks.last_command,
                comparison: self.checks.comparison.clone(),
                types: StateTypes::default(),
            },
        };
        (SnapshotMeta::new(self.applied, self.configuration.clone()), header)
    }

    /// Makes the state durable, if the machine has a database. Any error, even a full disk, stops the node.
    pub(super) fn save(&mut self) -> Result<(), StopReason> {
        self.write_bookmark(None).map_err(|error| self.failure(&error))
    }

    /// Like [`Applier::save`], but returns `false` if a [`crate::Database`] has found the disk full.
    pub(super) fn save_if_room(&mut self) -> Result<bool, StopReason> {
        self.write_bookmark_if_room(None)
    }

    /// Saves a state from the leader, and then tells `done`. On a full disk, each later commit tries the save again.
    pub(super) fn save_installed(
        &mut self,
        done: oneshot::Sender<Installed>,
    ) -> Result<(), StopReason> {
        if let Some(commits) = &mut self.commits {
            commits.installed = Some(self.applied.index);
            commits.awaits_save = Some(done);
            commits.frames = None;
        }
        self.save_if_room().map(drop)
    }

    /// Commits the database if the log on disk has all applied entries. Returns whether the database has now
    /// committed all of them.
    fn commit_if_durable(&mut self) -> Result<bool, StopReason> {
        let Some(commits) = &self.commits else { return Ok(false) };
        if commits.committed == self.applied.index && !commits.is_full {
            return Ok(true);
        }
        let is_short = |it: &Frames| it.change_bytes <= it.base_bytes.max(commits.change_bytes_max);
        let ends_rebuild = commits.rebuilt_at.is_some_and(|at| at <= self.applied.index);
        let frames = commits.frames.filter(|it| is_short(it) && !ends_rebuild);
        let gets_mark =
            commits.awaits_save.is_some() && commits.installed == Some(self.applied.index);
        if self.applied.index > self.shared.queue.durable() && !gets_mark {
            return Ok(false);
        }
        self.write_bookmark_if_room(frames)
    }

    fn write_bookmark_if_room(&mut self, after: Option<Frames>) -> Result<bool, StopReason> {
        match self.write_bookmark(after) {
            Err(error) if is_full(&error) && self.commits.is_some() => {
                if self.commits.as_ref().is_some_and(|commits| !commits.is_full) {
                    tracing::warn!(
                        error = %with_causes(&error),
                        "the disk has no room for the database; free some space"
                    );
                }
                self.set_full(true);
                Ok(false)
            }
            written => written.map(|()| true).map_err(|error| self.failure(&error)),
        }
    }

    /// Ends the database's transaction. If `after` holds the frames of the stored bookmark, this is a commit,
    /// which appends a change to the bookmark. Otherwise this is a save, which writes a whole bookmark.
    fn write_bookmark(&mut self, after: Option<Frames>) -> io::Result<()> {
        if !self.has_database {
            return Ok(());
        }
        let position = self.position();
        let index = self.machine_index(self.applied.index);
        let cluster = self.cluster.as_deref().copied();
        let base = || bookmark::encode_base(&position, &self.sessions, cluster);
        let Some(commits) = &mut self.commits else {
            return self.machine.save_with_bookmark(&bookmark::plain(&base()?));
        };
        // The reader threads must know the version and the log time before they can see the new state.
        self.shared.queue.set_committed(self.version, self.time);
        let mut latest = lock(self.shared.queue.latest_commit());
        let frames = if let Some(frames) = after {
            let change =
                bookmark::encode_change(&position, &mut self.sessions, &commits.configuration)?;
            let (frames, addition) = frames.append(&change)?;
            self.machine.commit(&addition)?;
            frames
        } else {
            let mut base = base()?;
            if commits.installed == Some(self.applied.index) {
                base.push(bookmark::INSTALLED);
            }
            let (frames, first) = Frames::begin(&base)?;
            self.machine.save_with_bookmark(&first)?;
            frames
        };
        *latest = index;
        drop(latest);
        commits.committed = self.applied.index;
        commits.frames = Some(frames);
        if let Some(done) = commits.awaits_save.take() {
            let _ = done.send(Installed::Saved);
        }
        let (meta, _) = position;
        commits.configuration = meta.configuration;
        if commits.rebuilt_at.take_if(|at| after.is_none() && *at <= self.applied.index).is_some() {
            self.end_rebuild();
        }
        self.sessions.begin_changes();
        self.set_full(false);
        Ok(())
    }

    #[cold]
    fn end_rebuild(&self) {
        let Some(folder) = self.shared.queue.state_folder().cloned() else { return };
        // The storage keeps the data directory locked.
        let storage = Arc::clone(&self.shared.storage);
        self.shared.tasks.spawn_job(Job::FreeFile, move || {
            folder.end_replacement();
            drop(storage);
        });
    }

    pub(super) fn scrub(&mut self) -> Result<(), StopReason> {
        let pause = self.machine.scrub().or_else(|error| {
            let problem = format!("the check of its database has failed: {}", with_causes(&error));
            let Some(evidence) = Evidence::of(&error) else {
                tracing::warn!(%problem, "the node will check its database again");
                return Ok(Some(SCRUB_AGAIN));
            };
            Err(StopReason::Machine { problem: self.shared.queue.record(Some(evidence), problem) })
        })?;
        if let Some(flag) = self.shared.queue.finds_own_damage() {
            flag.store(pause.is_some() && self.machine.marks_failures(), Ordering::Relaxed);
        }
        self.shared.queue.report(Report::Scrubbed(pause));
        Ok(())
    }

    fn set_full(&mut self, is_full: bool) {
        if let Some(commits) = self.commits.as_mut().filter(|commits| commits.is_full != is_full) {
            commits.is_full = is_full;
            self.shared.queue.report(Report::DatabaseFull(is_full));
        }
    }

    fn failure(&self, error: &io::Error) -> StopReason {
        let last = self.applied;
        let cause = with_causes(error);
        let problem = format!("it cannot save its state up to {last}: {cause}");
        StopReason::Machine { problem: self.shared.queue.record(Evidence::of(error), problem) }
    }

    pub(super) fn panic_rule(&self) -> PanicRule {
        match self.commits.as_ref().is_some_and(|commits| commits.marks_failures) {
            true => PanicRule::Marked,
            false if self.has_database => PanicRule::Unmarked,
            false => PanicRule::NoDatabase,
        }
    }

    pub(super) fn has_reader(&self) -> bool {
        self.commits.as_ref().is_some_and(|commits| commits.reader.is_some())
    }

    pub(super) fn uses_read_scopes(&self) -> bool {
        self.commits.as_ref().is_some_and(|commits| commits.uses_read_scopes)
    }

    /// Passes a query to the reader after the next commit, without making that commit happen earlier. This is
    /// for queries that may wait, such as a subscription's poll, so that they do not slow commands down.
    pub(super) fn after_next_commit(&mut self, query: Query) {
        let until = self.shared.tasks.runtime.now().saturating_add(COMMIT_WAIT_MAX);
        let Some(commits) = &mut self.commits else { return };
        commits.waiting.push_back((Read::Waited(query), until));
        let is_committed = commits.committed == self.applied.index && !commits.is_full;
        if is_committed || commits.is_full {
            self.end_commit_waits(is_committed);
        }
    }

    /// Commits the database in the middle of a batch of entries, because the database has asked for a commit.
    #[cold]
    pub(super) fn commit_early(&mut self) -> Result<(), StopReason> {
        let Some(commits) = self.commits.as_mut().filter(|it| !it.is_full) else { return Ok(()) };
        commits.eager_until = LogIndex(self.applied.index.0.saturating_add(EAGER_ENTRIES));
        self.commit()
    }

    /// Does `read` as soon as the database has all applied entries.
    pub(super) fn after_commit(&mut self, read: Read) -> Result<(), StopReason> {
        let until = self.shared.tasks.runtime.now().saturating_add(COMMIT_WAIT_MAX);
        let Some(commits) = &mut self.commits else { return Ok(()) };
        commits.waiting.push_back((read, until));
        // After a commit has found the disk full, only the driver's `Work::Commit` tries again.
        let is_committed = !commits.is_full && self.commit_if_durable()?;
        self.end_commit_waits(is_committed);
        Ok(())
    }

    pub(super) fn commit(&mut self) -> Result<(), StopReason> {
        let is_committed = self.commit_if_durable()?;
        self.end_commit_waits(is_committed);
        Ok(())
    }

    /// Does the work that has waited for a commit, if the commit has happened, the disk is full, or the wait
    /// has lasted too long. Then tells the driver whether the applier needs another commit soon.
    fn end_commit_waits(&mut self, is_committed: bool) {
        let now = self.shared.tasks.runtime.now();
        while let Some(commits) = &mut self.commits
            && commits
                .waiting
                .front()
                .is_some_and(|(_, until)| is_committed || commits.is_full || *until <= now)
            && let Some((read, _)) = commits.waiting.pop_front()
        {
            match (read, commits.reader.clone().filter(|_| is_committed)) {
                (Read::Query(query) | Read::Waited(query), _) if self.checks.is_outvoted => {
                    self.answer(Answer::Outvoted(query.id));
                }
                (Read::Query(query) | Read::Waited(query), Some(reader)) => {
                    self.pass_to_reader(query, reader)
                }
                (Read::Query(query) | Read::Waited(query), None) => self.answer_here(query),
                (Read::Freeze(sender), _) if is_committed && !self.checks.is_outvoted => {
                    drop(sender.send(self.freeze()))
                }
                // Dropping the sender makes the snapshot transfer fail. The core then begins another
                // transfer.
                (Read::Freeze(_), _) => {}
            }
        }
        let is_urgent = |(read, _): &(Read, Duration)| !matches!(read, Read::Waited(_));
        let is_eager =
            |commits: &Commits| self.applied.index < commits.eager_until && !commits.is_full;
        let waits = self
            .commits
            .as_ref()
            .is_some_and(|it| is_eager(it) || it.waiting.iter().any(is_urgent));
        self.shared.queue.set_awaits_commit(waits);
    }
}
