//! The format of a *bookmark*: the part of the replicated state that is outside the state machine, such as
//! the last applied entry and the client sessions. A machine with a database stores its bookmark in that
//! database. [`crate::StateMachine::save_with_bookmark`] gets the plain form:
//!
//! ```text
//! plain = [checksum of base: u32 LE] base
//! base  = [SnapshotMeta: postcard][header of an image][table of sessions][cluster id: u64 LE][1: u8, optional]
//! ```
//!
//! The cluster id is absent if the storage has none, and in bookmarks written by release 0.1.1.
//! The optional byte is [`INSTALLED`].
//!
//! A [`crate::Database`] gets the bookmark as a series of frames. Each save starts a new series, with a frame
//! that holds the base. Each database commit appends a frame that holds a change. The checksum of each frame
//! continues from the checksum of the previous frame, so a missing frame is noticed.
//!
//! ```text
//! frame  = [checksum: u32 LE][length: varint] (base | change)
//! change = [EntryId, Option<Configuration>: postcard][header of an image][changes of the sessions]
//! ```

use std::io::{self, Read};

use raft_core::{Configuration, EntryId, LogIndex, Member, Restored, SnapshotMeta};

use crate::codec::image::ImageHeader;
use crate::codec::payload::PayloadError;
use crate::replica::sessions::Sessions;
use crate::{ClusterId, versions};

/// Ends the base of a state that comes straight from the leader, and so may be ahead of the log: see
/// `applier/install.rs`.
pub(crate) const INSTALLED: u8 = 1;

/// A decoded bookmark.
pub(crate) struct Bookmark {
    pub(crate) meta: SnapshotMeta,
    pub(crate) header: ImageHeader,
    pub(crate) sessions: Sessions,
    cluster: Option<ClusterId>,
    /// The encoded base, if it ends with [`INSTALLED`] and no commit has followed.
    pub(crate) installed: Option<Vec<u8>>,
    /// `None` for the plain form, to which no commit can be appended.
    pub(crate) frames: Option<Frames>,
}

/// The running checksum and the sizes of the frames that a bookmark has so far.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Frames {
    checksum: u32,
    pub(crate) base_bytes: u64,
    pub(crate) change_bytes: u64,
}

/// Why a bookmark cannot be decoded.
#[derive(Debug)]
pub(crate) enum Unreadable {
    Damaged,
    /// The checksums are right, but this program cannot read the content. Usually a later version of the
    /// program has written the bookmark.
    Refused(io::Error),
}

impl Frames {
    /// Returns the first frame of a bookmark.
    pub(crate) fn begin(base: &[u8]) -> io::Result<(Frames, Vec<u8>)> {
        let frames = Frames::of_base(base);
        Ok((frames, frames.frame(base)?))
    }

    /// Returns the next frame.
    pub(crate) fn append(self, change: &[u8]) -> io::Result<(Frames, Vec<u8>)> {
        let frames = self.with(change);
        Ok((frames, frames.frame(change)?))
    }

    fn of_base(base: &[u8]) -> Frames {
        Frames { checksum: crc32fast::hash(base), base_bytes: base.len() as u64, change_bytes: 0 }
    }

    fn with(self, change: &[u8]) -> Frames {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.checksum);
        hasher.update(change);
        let change_bytes = self.change_bytes + change.len() as u64;
        Frames { checksum: hasher.finalize(), change_bytes, ..self }
    }

    fn frame(self, body: &[u8]) -> io::Result<Vec<u8>> {
        let head = postcard::to_allocvec(&(self.checksum.to_le_bytes(), body.len()));
        Ok([&head.map_err(io::Error::other)?, body].concat())
    }

    /// Verifies all frames, and returns their bodies.
    fn split(mut bytes: &[u8]) -> Option<(Frames, Vec<&[u8]>)> {
        let mut frames = None::<Frames>;
        let mut bodies = Vec::new();
        while !bytes.is_empty() {
            let (checksum, body): ([u8; 4], &[u8]);
            ((checksum, body), bytes) = postcard::take_from_bytes(bytes).ok()?;
            let next = frames.map_or_else(|| Frames::of_base(body), |frames| frames.with(body));
            frames = Some((next.checksum.to_le_bytes() == checksum).then_some(next)?);
            bodies.push(body);
        }
        Some((frames?, bodies))
    }
}

pub(crate) fn encode_base(
    (meta, header): &(SnapshotMeta, ImageHeader),
    sessions: &Sessions,
    cluster: Option<ClusterId>,
) -> io::Result<Vec<u8>> {
    let mut bytes = postcard::to_allocvec(meta).map_err(io::Error::other)?;
    header.write_to(&mut bytes)?;
    sessions.freeze().write_to(&mut bytes)?;
    bytes.extend(cluster.iter().flat_map(|cluster| cluster.0.to_le_bytes()));
    Ok(bytes)
}

/// `before` is the configuration that the bookmark contained before this change.
pub(crate) fn encode_change(
    (meta, header): &(SnapshotMeta, ImageHeader),
    sessions: &mut Sessions,
    before: &Configuration,
) -> io::Result<Vec<u8>> {
    let configuration = Some(&meta.configuration).filter(|now| *now != before);
    let mut bytes = postcard::to_allocvec(&(meta.last, configuration)).map_err(io::Error::other)?;
    header.write_to(&mut bytes)?;
    sessions.write_changes(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn plain(base: &[u8]) -> Vec<u8> {
    [&crc32fast::hash(base).to_le_bytes(), base].concat()
}

impl Bookmark {
    /// Returns `None` for a new database.
    pub(crate) fn decode(saved: &[u8], own_version: u32) -> Result<Option<Bookmark>, Unreadable> {
        // An empty base is refused. The CRC of no bytes is 0, so a damaged bookmark of four zero bytes would
        // otherwise count as a valid plain bookmark.
        let plain = saved.split_first_chunk().filter(|(checksum, base)| {
            !base.is_empty() && crc32fast::hash(base).to_le_bytes() == **checksum
        });
        let (frames, bodies) = match plain {
            _ if saved.is_empty() => return Ok(None),
            Some((_, base)) => (None, vec![base]),
            None => Frames::split(saved)
                .filter(|(frames, _)| frames.base_bytes > 0)
                .map(|(frames, bodies)| (Some(frames), bodies))
                .ok_or(Unreadable::Damaged)?,
        };
        Bookmark::read(&bodies, frames, own_version).map(Some).map_err(Unreadable::Refused)
    }

    fn read(bodies: &[&[u8]], frames: Option<Frames>, own_version: u32) -> io::Result<Bookmark> {
        let (base, changes) = bodies.split_first().ok_or(io::ErrorKind::UnexpectedEof)?;
        let (mut meta, mut rest): (SnapshotMeta, _) =
            postcard::take_from_bytes(base).map_err(io::Error::other)?;
        let (mut header, mut sessions) = read_state(&mut rest, own_version)?;
        let (ids, mark) = rest.as_chunks::<8>();
        let cluster = ids.first().map(|id| ClusterId(u64::from_le_bytes(*id)));
        let installed = (mark == [INSTALLED] && changes.is_empty()).then(|| base.to_vec());
        for change in changes {
            let configuration: Option<Configuration>;
            ((meta.last, configuration), rest) =
                postcard::take_from_bytes(change).map_err(io::Error::other)?;
            meta.configuration = configuration.unwrap_or(meta.configuration);
            header = read_header(&mut rest, own_version)?;
            sessions.read_changes(&mut rest, header.version)?;
        }
        Ok(Bookmark { meta, header, sessions, cluster, installed, frames })
    }

    /// Returns the bookmark's cluster id if it is not in `own`. `own` holds the data directory's present and
    /// former cluster ids, as far as they are known.
    pub(crate) fn other_cluster(&self, own: &[ClusterId]) -> Option<ClusterId> {
        self.cluster.filter(|cluster| !own.is_empty() && !own.contains(cluster))
    }

    /// Returns whether the log may still lack this bookmark's entry, because the state comes from the leader.
    /// After a recovery, the entry would never arrive: the new cluster uses its index for another entry.
    pub(crate) fn awaits_log(&self, clusters: &[ClusterId]) -> bool {
        self.installed.is_some() && self.cluster == clusters.first().copied()
    }

    /// Returns whether the state comes from the leader, and a crash has kept the node from storing its stub.
    pub(crate) fn lacks_stub(&self, log: &Restored, clusters: &[ClusterId]) -> bool {
        self.awaits_log(clusters)
            && log.snapshot.as_ref().is_none_or(|it| it.last.index < self.index())
    }

    /// If a recovery has removed this bookmark's entry from the log, but the database is still safe to use,
    /// returns the last entry before that recovery. The caller moves the bookmark to the returned entry.
    ///
    /// This applies only to a `log` that ends with a recovery. It must be compacted, unless the state comes from the
    /// leader: see [`Bookmark::stub_after_recovery`]. `clusters` holds the data
    /// directory's present cluster id, followed by its former ones.
    pub(crate) fn cut_off_at(
        &self,
        log: &Restored,
        clusters: &[ClusterId],
    ) -> Option<SnapshotMeta> {
        // If `index` is one of the two entries that a recovery appends, returns the entry before them. A
        // recovery begins a new term with a configuration, followed by one more entry. This pattern identifies
        // a recovery, because no leader begins its term with a configuration.
        let before_recovery = |index: LogIndex| {
            let (first, _) = log.configurations.iter().rfind(|(first, _)| *first <= index)?;
            let before = EntryId::new(log.terms.term(first.previous())?, first.previous());
            (index <= first.next() && log.terms.term(*first)? > before.term).then_some(before)
        };
        let last = before_recovery(log.terms.last().index)?;
        // The entries that a recovery appends can have the same ids as the entries that the recovery has
        // removed. So at such an index, an equal id is not enough: the bookmark must also have the same
        // configuration as the log.
        let is_in_log = log.terms.contains(self.meta.last)
            && (before_recovery(self.index()).is_none()
                || self.meta.configuration == *configuration_at(log, self.index()));
        // Whether the bookmark was written before the recovery. A former cluster id alone does not prove
        // this: a save writes the new id, but a database commit does not. So the bookmark keeps the former id
        // until the first save after the recovery. Therefore the bookmark's configuration must also differ
        // from the log's latest configuration.
        let is_former = clusters.iter().skip(1).any(|it| Some(*it) == self.cluster)
            && self.meta.configuration != *configuration_at(log, log.terms.last().index);
        // Several recoveries can follow each other, and `cut` is the last entry before the first of them.
        // Moving the bookmark forward means that the entries in between are never applied. It is harmless to
        // skip the entries that the recoveries appended, or entries that the bookmark's own cluster had
        // replaced. But if the database is an old copy, the move could skip commands of a later cluster.
        // `skips_no_command` excludes that case.
        let cut = std::iter::successors(Some(last), |it| before_recovery(it.index)).last()?.index;
        let was_voter = |it: &Member| {
            it.incarnation.is_some() && configuration_at(log, cut).voters().contains(it)
        };
        let skips_no_command = log.snapshot.as_ref().is_none_or(|it| self.index() >= it.last.index)
            && (self.index() > cut || self.meta.configuration.voters().iter().any(was_voter));
        let is_compacted = log.start.last.index > LogIndex::ZERO;
        (is_former && skips_no_command && !is_in_log && (is_compacted || self.installed.is_some()))
            .then(|| SnapshotMeta::new(last, configuration_at(log, last.index).clone()))
    }

    /// A node may have saved the leader's state, and failed before it stored the stub. A recovery does not open the
    /// database, so it has not compacted the log. Returns the stub up to which the start must do that, because a new
    /// node would otherwise build an older state from the entries.
    pub(crate) fn stub_after_recovery(
        &self,
        log: &Restored,
        clusters: &[ClusterId],
    ) -> Option<SnapshotMeta> {
        self.installed.as_ref()?;
        let index = self.index().min(self.cut_off_at(log, clusters)?.last.index);
        let last = EntryId::new(log.terms.term(index)?, index);
        (index > log.start.last.index)
            .then(|| SnapshotMeta::new(last, configuration_at(log, index).clone()))
    }

    /// Replaces the bookmark's last entry, configuration and cluster id. Returns the encoded bookmark, for
    /// the caller to save in the database.
    pub(crate) fn move_to(
        &mut self,
        meta: SnapshotMeta,
        cluster: Option<ClusterId>,
    ) -> io::Result<Vec<u8>> {
        let base = encode_base(&(meta.clone(), self.header.clone()), &self.sessions, cluster)?;
        let (frames, bytes) = Frames::begin(&base)?;
        self.meta = meta;
        self.cluster = cluster;
        self.installed = None;
        self.frames = Some(frames);
        Ok(bytes)
    }

    /// Checks that the bookmark belongs to the history of `log`. `lost` is the entry at which the log ended
    /// before it was damaged.
    pub(crate) fn check(
        &self,
        log: &Restored,
        lost: Option<EntryId>,
        clusters: &[ClusterId],
    ) -> Result<(), String> {
        let last = self.meta.last;
        let other = self.other_cluster(clusters);
        // If the incarnations cannot be compared, the cluster ids decide.
        let is_original = clusters.len() == 1;
        let is_same_cluster = self.has_voters_of(log, is_original).unwrap_or(other.is_none());
        if !is_same_cluster {
            return Err(match (other, clusters.first()) {
                (Some(other), Some(own)) => format!("it belongs to cluster {other}, not to {own}"),
                _ => "it belongs to another cluster than the log".to_owned(),
            });
        }
        // The log may lack the bookmark's entry, because a snapshot covers that entry or damage has removed
        // it. In that case, the snapshot's last entry or `lost` must be at or after the bookmark's entry. An
        // entry can come after the bookmark's entry only if it has a greater index and at least the same
        // term, because terms never decrease along a log.
        let follows =
            |end: EntryId| end == last || (end.index > last.index && end.term >= last.term);
        let mut ends = log.snapshot.iter().map(|snapshot| snapshot.last).chain(lost);
        if !log.terms.contains(last) && !ends.any(follows) {
            let EntryId { term, index } = last;
            return Err(format!(
                "it contains entry {index} of term {term}, which the log does not have"
            ));
        }
        Ok(())
    }

    /// Returns whether the bookmark and `log` belong to the same cluster. They do if their configurations at
    /// the bookmark's entry share a voter with the same incarnation. This test is reliable because
    /// incarnations are random, whereas two clusters can have the same cluster id and the same entry ids.
    /// Returns `None` if `log` lacks the entry, or if there are no incarnations to compare. `is_original` is
    /// true if the data directory was never recovered.
    fn has_voters_of(&self, log: &Restored, is_original: bool) -> Option<bool> {
        let SnapshotMeta { last, configuration } = &self.meta;
        let ours = configuration_at(log, last.index);
        // If a node has founded its cluster alone, its first configuration names no incarnation, and no later
        // entry adds one. In that case, the comparison uses the incarnation of the data directory.
        let is_first = log.configurations.iter().all(|(index, _)| *index > last.index)
            && log.start.last.index == LogIndex::ZERO;
        let implied =
            (is_original && is_first && ours.voters().len() == 1).then_some(log.incarnation);
        let is_same = |own: &Member| {
            Some(
                configuration.voters().iter().find(|it| it.id == own.id)?.incarnation?
                    == own.incarnation.or(implied)?,
            )
        };
        ours.voters().iter().filter_map(is_same).max().filter(|_| log.terms.contains(*last))
    }

    /// Raises the commit index of `log` to the entry of the bookmark. This entry was applied, so it is
    /// committed, but the stored commit index can lag behind it.
    ///
    /// Without this call, the state would be ahead of the commit index, and the node could take no snapshot
    /// until the commit index rises. But the commit index may be able to rise only with the help of a
    /// follower that waits for a snapshot. The cluster would then be stuck.
    pub(crate) fn raise_commit(&self, log: &mut Restored) {
        if log.terms.contains(self.meta.last) {
            log.hard_state.commit = log.hard_state.commit.max(self.index());
        }
    }

    pub(crate) fn index(&self) -> LogIndex {
        self.meta.last.index
    }
}

fn configuration_at(log: &Restored, index: LogIndex) -> &Configuration {
    let earlier = log.configurations.iter().rfind(|(at, _)| *at <= index);
    earlier.map_or(&log.start.configuration, |(_, configuration)| configuration)
}

/// Reads the part that bookmarks and snapshot images have in common.
pub(crate) fn read_state(from: &mut dyn Read, own: u32) -> io::Result<(ImageHeader, Sessions)> {
    let header = read_header(from, own)?;
    let sessions = Sessions::read_from(from, header.version)?;
    Ok((header, sessions))
}

fn read_header(from: &mut dyn Read, own: u32) -> io::Result<ImageHeader> {
    let header = ImageHeader::read_from(from)?;
    if header.version > own.max(versions::FIRST) {
        return Err(io::Error::other(PayloadError::TooNew { needs: header.version, own }));
    }
    if header.library > versions::LIBRARY {
        return Err(io::Error::other(PayloadError::LibraryTooNew(header.library)));
    }
    Ok(header)
}

#[cfg(test)]
mod tests;
