//! The contact between two hosts: it shows that the other host runs, and that no notice was lost.
//!
//! Each host has an [`Epoch`] for the other one, and each message names both. A host begins a new epoch
//! whenever it may have missed something, which ends the *session* on both hosts. Each message also
//! counts the notices before it. So the network may lose, repeat and reorder messages.

use core::time::Duration;

/// One host's part of the identity of a session.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Epoch {
    /// A random number that the host draws at each start.
    pub run: u64,
    /// Grows within a run.
    pub number: u64,
}

/// The header of each beat, promise and notice.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub struct Stamp {
    /// The sender's epoch.
    pub from: Epoch,
    /// The receiver's epoch, as far as the sender knows it.
    pub to: Epoch,
    /// The number of earlier notices of the sender with these two epochs.
    pub notices: u64,
}

/// The latest session with another host.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Session {
    /// Counts the sessions with this host.
    pub number: u64,
    /// The [`Epoch::run`] of the other host.
    pub run: u64,
    /// Whether the session still lasts.
    pub is_open: bool,
    /// When its latest beat has arrived.
    pub heard_at: Duration,
    /// Whether the followers on the other host send reminders.
    pub reminds: bool,
}

/// One host's view of its contact with another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Contact {
    own: Epoch,
    peer: Epoch,
    notices_sent: u64,
    notices_received: u64,
    /// When the latest beat of any epoch has arrived. `None` after a silence.
    beat_at: Option<Duration>,
    session: Session,
}

impl Contact {
    /// `run` is the [`Epoch::run`] of this host.
    #[must_use]
    pub fn new(run: u64) -> Contact {
        Contact { own: Epoch { run, number: 0 }, ..Contact::default() }
    }

    /// Returns the latest session. One beat can end a session and open the next one, so a caller that
    /// looks for changes must compare [`Session::number`] as well as [`Session::is_open`].
    #[must_use]
    pub fn session(&self) -> Session {
        self.session
    }

    /// Returns whether beats of the other host arrive. Each beat tells this.
    #[must_use]
    pub fn hears(&self) -> bool {
        self.beat_at.is_some()
    }

    /// Returns the header for a beat or a promise.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        Stamp { from: self.own, to: self.peer, notices: self.notices_sent }
    }

    /// Counts a notice, and returns its header.
    pub fn stamp_notice(&mut self) -> Stamp {
        let stamp = self.stamp();
        self.notices_sent += 1;
        stamp
    }

    /// Notices that no beat has arrived for `timeout`.
    pub fn tick(&mut self, now: Duration, timeout: Duration) {
        let is_over = |at: Duration| now.saturating_sub(at) >= timeout;
        self.beat_at.take_if(|at| is_over(*at));
        if is_over(self.session.heard_at) {
            self.close();
        }
    }

    /// Ends the session, if it is open.
    pub fn close(&mut self) {
        if self.session.is_open {
            self.begin_epoch();
        }
    }

    /// Takes a beat. `is_heard` tells whether its sender hears this host.
    pub fn receive_beat(&mut self, stamp: Stamp, is_heard: bool, now: Duration) {
        self.beat_at = Some(now);
        if !self.check(stamp) {
            return;
        }
        if is_heard {
            let number = self.session.number + u64::from(!self.session.is_open);
            let reminds = self.session.reminds && self.session.run == self.peer.run;
            self.session =
                Session { number, run: self.peer.run, is_open: true, heard_at: now, reminds };
        } else {
            self.close();
        }
    }

    /// Follows [`Contact::receive_beat`] if the beat tells that its sender sends reminders.
    pub fn expect_reminders(&mut self, stamp: Stamp) {
        self.session.reminds |= stamp.from.run == self.session.run;
    }

    /// Returns whether a promise holds. It does not if it arrives after a later notice.
    pub fn receive_promise(&mut self, stamp: Stamp) -> bool {
        self.check(stamp) && stamp.notices == self.notices_received && self.session.is_open
    }

    /// Returns whether a notice is new.
    pub fn receive_notice(&mut self, stamp: Stamp) -> bool {
        let is_new = self.check(stamp) && stamp.notices == self.notices_received;
        self.notices_received += u64::from(is_new);
        is_new
    }

    /// Follows the sender's epoch. Returns whether the message has the current epochs, and all notices
    /// before it have arrived.
    fn check(&mut self, Stamp { from, to, notices }: Stamp) -> bool {
        if from.run != self.peer.run {
            // This may be a late message of an earlier run, whose session must not continue.
            self.peer = from;
            self.begin_epoch();
        } else if from.number > self.peer.number {
            self.peer = from;
            self.reset();
        }
        let is_current = (from, to) == (self.peer, self.own);
        if is_current && notices > self.notices_received {
            self.begin_epoch();
            return false;
        }
        is_current
    }

    fn begin_epoch(&mut self) {
        self.own.number += 1;
        self.reset();
    }

    fn reset(&mut self) {
        self.notices_sent = 0;
        self.notices_received = 0;
        self.session.is_open = false;
    }
}
