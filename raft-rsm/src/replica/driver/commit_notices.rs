//! Delays commit notices by up to `Options::batch_delay_max`. A commit notice is a heartbeat that carries
//! only the commit index. Under load, the next message with entries carries this index too, so the notice is
//! never sent. A busy host delays the notices further: see `OnHost::pace` in `host/sleep/driver.rs`.

use std::time::Duration;

use raft_core::{Envelope, Message};

use super::state::State;

#[derive(Default)]
pub(super) struct CommitNotices {
    /// At most one notice for each peer.
    waiting: Vec<Envelope>,
    /// When the first waiting notice was added.
    added_at: Option<Duration>,
    /// The earliest time for the next notices, which is at least `batch_delay_max` after the previous ones.
    send_at: Duration,
}

impl CommitNotices {
    /// Takes the core's messages, and passes those that are due to `send`, in their order.
    pub(super) fn pass(
        &mut self,
        messages: &mut Vec<Envelope>,
        state: &State,
        mut send: impl FnMut(Envelope),
    ) {
        for envelope in messages.drain(..) {
            let at = self.waiting.iter().position(|notice| notice.to == envelope.to);
            let earlier = at.map(|at| self.waiting.remove(at));
            if let Message::Heartbeat { round: None, .. } = envelope.message {
                if self.waiting.is_empty() {
                    if earlier.is_none() {
                        self.wait_if_busy(state);
                    }
                    self.added_at = Some(state.now);
                }
                self.waiting.push(envelope);
                continue;
            }
            let has_commit = matches!(
                envelope.message,
                Message::AppendEntries { .. } | Message::Heartbeat { .. }
            );
            if !has_commit && let Some(notice) = earlier {
                send(notice);
            }
            send(envelope);
        }
        if self.next_deadline(state) <= state.now {
            self.take_all().for_each(send);
            self.send_at = state.after(state.options.batch_delay_max);
        }
    }

    /// If commits follow each other closely, the next message with entries will probably come soon. The notices
    /// then wait for it, however long ago the previous notices were sent.
    fn wait_if_busy(&mut self, state: &State) {
        let delay = state.options.batch_delay_max;
        let is_busy = self.added_at.is_some_and(|at| state.now < at.saturating_add(delay));
        if is_busy && !state.settings.is_on_host {
            self.send_at = state.after(delay);
        }
    }

    pub(super) fn shrink(&mut self) {
        self.waiting.shrink_to_fit();
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Envelope> {
        self.waiting.drain(..)
    }

    pub(super) fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn next_deadline(&self, state: &State) -> Duration {
        let Some(added_at) = self.added_at.filter(|_| self.are_waiting()) else {
            return Duration::MAX;
        };
        self.send_at.max(added_at.saturating_add(state.settings.commit_notice_delay))
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{LogIndex, NodeId};

    use super::*;
    use crate::replica::driver::fixtures::*;

    fn envelope(message: Message) -> Envelope {
        test_cluster::envelope(NodeId(1), NodeId(2), 1, message)
    }

    #[test]
    fn notice_of_a_slow_follower_does_not_delay_the_others() {
        let mut notices = CommitNotices::default();
        let mut state = follower();
        state.settings.commit_notice_delay = SECOND;
        let deadline = state.after(SECOND);
        for to in [NodeId(2), NodeId(3)] {
            let heartbeat = Message::Heartbeat { commit: LogIndex(1), round: None };
            let notice = Envelope { to, ..envelope(heartbeat) };
            notices.pass(&mut vec![notice], &state, |_| panic!("the notice must wait"));
            assert_eq!(notices.next_deadline(&state), deadline);
            state.now += SECOND / 2;
        }
    }

    #[test]
    fn steady_writer_causes_no_notices_until_it_stops() {
        let mut notices = CommitNotices::default();
        let mut state = follower();
        let mut sent_at = Vec::new();
        let mut pass = |message: Option<Message>, state: &State| {
            notices.pass(&mut message.map(envelope).into_iter().collect(), state, |it| {
                sent_at.extend(
                    matches!(it.message, Message::Heartbeat { round: None, .. })
                        .then_some(state.now),
                );
            });
        };
        state.now += SECOND;
        let first_at = state.now;
        for commit in (1..20).map(LogIndex) {
            pass(Some(Message::Heartbeat { commit, round: Some(1) }), &state);
            pass(Some(Message::Heartbeat { commit, round: None }), &state);
            state.now += MS;
        }
        state.now += MS;
        pass(None, &state);
        assert_eq!(sent_at, [first_at, state.now]);
    }

    #[test]
    fn newer_notice_does_not_prolong_the_wait() {
        let mut notices = CommitNotices::default();
        let mut state = follower();
        let mut sent = 0;
        for commit in (1..=10).map(LogIndex) {
            let notice = envelope(Message::Heartbeat { commit, round: None });
            notices.pass(&mut vec![notice], &state, |_| sent += 1);
            state.now += MS;
        }
        assert_eq!(sent, 4);
    }

    #[test]
    fn later_message_replaces_a_notice_or_follows_it() {
        let mut notices = CommitNotices::default();
        let mut state = follower();
        let heartbeat = |commit, round| Message::Heartbeat { commit: LogIndex(commit), round };
        let mut pass = |message: Option<Message>, state: &State| {
            let mut sent = Vec::new();
            notices.pass(&mut message.map(envelope).into_iter().collect(), state, |it| {
                sent.push(it.message)
            });
            sent
        };
        assert_eq!(pass(Some(heartbeat(1, None)), &state), [heartbeat(1, None)]);
        assert_eq!(pass(Some(heartbeat(2, None)), &state), []);
        assert_eq!(pass(Some(heartbeat(2, Some(7))), &state), [heartbeat(2, Some(7))]);
        assert_eq!(pass(Some(heartbeat(3, None)), &state), []);
        assert_eq!(
            pass(Some(Message::TimeoutNow), &state),
            [heartbeat(3, None), Message::TimeoutNow]
        );
        assert_eq!(pass(Some(heartbeat(4, None)), &state), []);
        state.now += 2 * MS;
        assert_eq!(pass(None, &state), [heartbeat(4, None)]);
    }
}
