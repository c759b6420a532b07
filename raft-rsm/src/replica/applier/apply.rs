//! Applies one log entry. The entry advances the log time, the clock of the replicated state, which
//! lets idle sessions expire. The machine then gets the command of the entry, but only once even if
//! the command is in the log twice (diss. §6.3).

use raft_core::{Entry, LogIndex, Payload};
use smallvec::SmallVec;

use super::{Applier, QUICK};
use crate::codec::encode::Encode;
use crate::codec::payload::{self, Content, PayloadError};
use crate::deduplication::SessionId;
use crate::error::{ProposeError, StopReason, Uncertain};
use crate::replica::machine::{Serialized, Value};
use crate::replica::responder::{Proposer, Responder};
use crate::replica::sessions::{Answer, AnswerKey, SessionRefusal, Turn};
use crate::sync::lock;
use crate::{Context, versions};

/// After a long response, the buffer for responses keeps this capacity.
const RESPONSE_KEPT_BYTES: usize = 4096;

/// The applier loads the sessions of this many entries together.
pub(super) const WARM_ENTRIES: usize = 32;

/// The result of an entry.
enum Outcome {
    /// The response of the machine, if a caller may wait for it.
    Response(Option<Value>),
    /// The stored response to a repeated command.
    Again(Answer),
    Session(SessionId),
    Refused(SessionRefusal),
    /// The entry has no result for a caller: it is a time mark, puts a version of the machine in
    /// force, or begins a recovered cluster.
    Nothing,
}

/// The applier's next step for an entry.
enum Step<'a> {
    /// The machine gets this command. With a key, the response is stored for repetitions.
    Apply(&'a [u8], Option<AnswerKey<'a>>),
    Done(Outcome),
}

impl Applier {
    pub(super) fn warm_sessions(&self, next: &[Entry]) {
        let session = |entry: &Entry| {
            let Payload::Command(bytes) = &entry.payload else { return None };
            let content = payload::Payload::decode(bytes).ok()?.content;
            let Content::InSession { request, .. } = content else { return None };
            Some(request.session)
        };
        let ids: SmallVec<[_; WARM_ENTRIES]> =
            next.iter().take(WARM_ENTRIES).filter_map(session).collect();
        self.sessions.warm(&ids);
    }

    pub(super) fn apply_one(&mut self, entry: &Entry, has_callers: bool) -> Result<(), StopReason> {
        let bytes = match &entry.payload {
            Payload::Command(bytes) => bytes,
            Payload::Empty | Payload::Configuration(_) => return Ok(()),
        };
        let unreadable = |error| StopReason::Unreadable {
            problem: format!("entry {} is committed but cannot be read: {error}", entry.id),
        };
        let payload = payload::Payload::decode(bytes).map_err(unreadable)?;
        let put_in_force =
            if let Content::Version(version) = payload.content { version } else { 0 };
        let needs = payload.version.max(put_in_force);
        if needs > self.own_version.max(versions::FIRST) {
            return Err(unreadable(PayloadError::TooNew { needs, own: self.own_version }));
        }
        self.time = self.time.max(payload.time);
        let index = LogIndex(entry.id.index.0.saturating_add(self.skipped));
        let context = Context { index, term: entry.id.term, time: self.time };
        self.sessions.expire(self.time);
        if put_in_force > self.version {
            self.version = put_in_force;
            self.sessions.put_in_force(self.version);
        }
        let serialized = |command| Serialized {
            entry: bytes,
            version: payload.version,
            command,
            may_have_caller: has_callers,
        };
        let outcome = versions::while_in_force(self.version, || {
            self.machine.advance(&context);
            match self.decide(&context, &payload.content) {
                Step::Apply(command, key) => self
                    .apply_command(&context, payload.body, serialized(command), key)
                    .map(Outcome::Response),
                Step::Done(outcome) => {
                    self.add_to_checksum(&context, payload.body, &outcome);
                    Ok(outcome)
                }
            }
        });
        let outcome = outcome.map_err(unreadable)?;
        if has_callers {
            self.tell(entry.id.index, outcome);
        }
        Ok(())
    }

    /// Updates the running checksum for an entry that skips the machine. A refusal depends on the
    /// table of sessions, so the checksum also shows whether these tables are the same on all replicas.
    fn add_to_checksum(&mut self, context: &Context, body: &[u8], outcome: &Outcome) {
        let response: &dyn Encode = match outcome {
            Outcome::Again(answer) => &&*answer.bytes,
            Outcome::Session(id) => &id.0,
            Outcome::Refused(why) => &(*why as u8),
            Outcome::Response(_) | Outcome::Nothing => &(),
        };
        versions::write_in(self.version, || self.checksum.applied(context, body, response));
    }

    fn decide<'a>(&mut self, context: &Context, content: &Content<'a>) -> Step<'a> {
        let (turn, key, command) = match *content {
            Content::Command(command) => return Step::Apply(command, None),
            Content::Tick | Content::Version(_) => return Step::Done(Outcome::Nothing),
            Content::Recovered(skip) => {
                let count = skip.count(context.index.0);
                self.skipped = self.skipped.saturating_add(count);
                let index = LogIndex(context.index.0.saturating_add(count));
                self.machine.recovered(&Context { index, ..*context });
                return Step::Done(Outcome::Nothing);
            }
            Content::Open(limits) => {
                let opened = self.sessions.open(context.index, context.time, limits);
                return Step::Done(opened.map_or_else(Outcome::Refused, Outcome::Session));
            }
            Content::Close(id) => {
                self.sessions.close(id);
                return Step::Done(Outcome::Session(id));
            }
            Content::InSession { request, command } => {
                let key = AnswerKey::Session(request.session, request.sequence);
                (self.sessions.request(request, context.time), key, command)
            }
            Content::Named { name, limits, command } => {
                let turn = self.sessions.named(name, command, context.time, limits);
                (turn, AnswerKey::Name(name), command)
            }
        };
        match turn {
            Turn::First => Step::Apply(command, Some(key)),
            Turn::Again(answer) => Step::Done(Outcome::Again(answer)),
            Turn::Refused(why) => Step::Done(Outcome::Refused(why)),
        }
    }

    /// Applies a command, and adds it to the running checksum. The response counts in the form of the
    /// version in force. So replicas with different versions of the program have equal checksums.
    fn apply_command(
        &mut self,
        context: &Context,
        body: &[u8],
        command: Serialized<'_>,
        key: Option<AnswerKey<'_>>,
    ) -> Result<Option<Value>, PayloadError> {
        self.machine.apply(context, command, &mut |response| {
            versions::write_in(self.version, || {
                self.checksum.applied(context, body, response);
                let Some(key) = key else { return };
                // A response that cannot be serialized is not stored, because no client could
                // receive it either.
                let written = response.append_to(&mut self.response);
                self.sessions.answered(key, written.is_ok().then_some(&self.response));
                self.response.clear();
                self.response.shrink_to(RESPONSE_KEPT_BYTES);
            });
        })
    }

    fn tell(&self, index: LogIndex, outcome: Outcome) {
        let mut waiters = lock(&self.shared.waiters);
        let Some(proposer) = waiters.take_up_to(index) else { return };
        let told = match (outcome, proposer) {
            (
                Outcome::Response(Some(response)),
                Proposer::Command(respond @ Responder::Local(_)),
            ) if self.pace < QUICK => {
                return waiters.answered.push((respond, response));
            }
            told => told,
        };
        drop(waiters);
        match told {
            (Outcome::Response(Some(response)), Proposer::Command(respond)) => {
                respond.limited_to(self.version).answer(Ok(response));
            }
            (Outcome::Again(answer), Proposer::Command(respond)) => {
                // The response may come from another version of the program, and this version may
                // be unable to read it.
                let response = self.machine.decode_response(answer.version, &answer.bytes);
                let respond = respond.limited_to(self.version);
                respond.answer(response.map_err(|_| SessionRefusal::Forgotten.into()));
            }
            (Outcome::Session(id), Proposer::Session(respond)) => respond.answer(Ok(id)),
            (Outcome::Refused(why), proposer) => proposer.fail(why.into()),
            // A caller waits only for the entry that it has proposed, so the result always has the
            // kind that the caller expects, and this case does not occur.
            (
                Outcome::Response(_) | Outcome::Again(_) | Outcome::Session(_) | Outcome::Nothing,
                proposer,
            ) => {
                proposer.fail(ProposeError::Maybe(Uncertain::LostLead));
            }
        }
    }
}
