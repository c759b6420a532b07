//! The changes of the session table between two commits of a database. A commit stores only these changes, so that
//! its size does not depend on the number of sessions.
//!
//! The changes have the format of a whole table (`image.rs`), except that one more byte follows each id and each
//! name. If this byte is 0, the session or the name has ended, and its other fields are absent.

use std::io::{self, Read, Write};
use std::sync::Arc;

use super::image::{
    read_name, read_named, read_open, write_name, write_named, write_number, write_open,
};
use super::{SessionId, Sessions, TableLimits};
use crate::codec::image::{read_array, read_number};

/// The sessions and names that have changed. The lists may contain duplicates.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Changes {
    sessions: Vec<SessionId>,
    names: Vec<Arc<[u8]>>,
}

impl Changes {
    #[inline]
    pub(super) fn add_session(changes: &mut Option<Box<Changes>>, id: SessionId) {
        if let Some(changes) = changes {
            changes.sessions.push(id);
        }
    }

    #[inline]
    pub(super) fn add_name(changes: &mut Option<Box<Changes>>, name: &Arc<[u8]>) {
        if let Some(changes) = changes {
            changes.names.push(Arc::clone(name));
        }
    }
}

impl Sessions {
    /// Forgets the changes so far, and records all later ones.
    pub(crate) fn begin_changes(&mut self) {
        self.changes = Some(Box::default());
    }

    /// Writes the changes since [`Sessions::begin_changes`].
    pub(crate) fn write_changes(&mut self, to: &mut dyn Write) -> io::Result<()> {
        let Changes { sessions, names } = &mut **self.changes.get_or_insert_default();
        sessions.sort_unstable();
        sessions.dedup();
        names.sort_unstable();
        names.dedup();
        for limits in [self.session_limits, self.name_limits] {
            to.write_all(limits.to_bytes().as_flattened())?;
        }
        write_number(to, sessions.len() as u64)?;
        for id in sessions {
            let open = self.open.get(id);
            write_number(to, id.0)?;
            to.write_all(&[open.is_some().into()])?;
            if let Some(open) = open {
                write_open(to, open, self.version)?;
            }
        }
        write_number(to, names.len() as u64)?;
        for name in names {
            let named = self.named.get(name);
            write_name(to, name)?;
            to.write_all(&[named.is_some().into()])?;
            if let Some(named) = named {
                write_named(to, named, self.version)?;
            }
        }
        Ok(())
    }

    /// Applies changes that [`Sessions::write_changes`] has written. `version` is the version of the state
    /// machine that was in force when they were written.
    pub(crate) fn read_changes(&mut self, from: &mut dyn Read, version: u32) -> io::Result<()> {
        self.version = version;
        self.session_limits = TableLimits::read(|| read_number(from))?;
        self.name_limits = TableLimits::read(|| read_number(from))?;
        for _ in 0..read_number(from)? {
            let id = SessionId(read_number(from)?);
            self.close(id);
            if read_array(from)? != [0] {
                self.take_in(id, read_open(from, version)?);
            }
        }
        for _ in 0..read_number(from)? {
            let name = read_name(from)?;
            self.forget_name(Arc::clone(&name));
            if read_array(from)? != [0] {
                self.take_in_name(name, read_named(from, version)?);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft_core::LogIndex;

    use super::super::{AnswerKey, Turn};
    use super::*;
    use crate::deduplication::SessionRequest;

    const LIMITS: TableLimits =
        TableLimits { age_max_nanos: 40, count_max: 100_000, bytes_max: u64::MAX };

    /// Does one of the things that an entry can do to the table.
    fn apply(table: &mut Sessions, index: u64, (kind, number): (u8, u8)) {
        let time = Duration::from_nanos(index);
        let session = SessionId((number % 8).into());
        let limits = TableLimits { age_max_nanos: 10 + u64::from(number % 64), ..LIMITS };
        table.expire(time);
        let name = [number % 8];
        let sequence = index / 2;
        let (turn, key) = match kind % 8 {
            0 if table.open.get(&session).is_none() => {
                return table.open(LogIndex(session.0), time, limits).map(drop).unwrap();
            }
            1 => return table.close(session),
            2 => return table.activate_version(1),
            3 | 4 => (
                table.named(&name, b"command", Default::default(), time, limits),
                AnswerKey::Name(&name),
            ),
            _ => {
                let answered_below = sequence.saturating_sub((kind / 64).into());
                let request = SessionRequest { session, sequence, answered_below };
                (table.request(request, false, time), AnswerKey::Session(session, sequence))
            }
        };
        if turn == Turn::First {
            table.answered(key, Some(&[kind; 30][..usize::from(number % 30)]));
        }
    }

    #[test]
    fn changes_lead_to_the_same_table() {
        fn check(batches: Vec<Vec<(u8, u8)>>) {
            let mut table = Sessions::default();
            let mut copy = Sessions::default();
            let mut indexes = 1..;
            for batch in batches {
                table.begin_changes();
                for (step, index) in batch.into_iter().take(6).zip(&mut indexes) {
                    apply(&mut table, index, step);
                }
                let mut changes = Vec::new();
                table.write_changes(&mut changes).unwrap();
                copy.read_changes(&mut &changes[..], table.version).unwrap();
                table.changes = None;
                assert_eq!(copy, table);
            }
        }
        test_support::quickcheck().quickcheck(check as fn(_));
    }

    #[test]
    fn changes_do_not_grow_with_the_number_of_sessions() {
        let bytes = [1, 10_000].map(|sessions| {
            let mut table = Sessions::default();
            let mut changes = Vec::new();
            for id in 1..=sessions {
                table.open(LogIndex(id), Duration::ZERO, LIMITS).unwrap();
            }
            table.begin_changes();
            apply(&mut table, 2, (5, 1));
            table.write_changes(&mut changes).unwrap();
            changes.len()
        });
        assert!(bytes[0] > 64 && bytes[0] == bytes[1], "{bytes:?}");
    }
}
