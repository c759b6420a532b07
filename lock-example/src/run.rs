//! `lock-example run`: runs a command while it holds a lock.

mod child;
mod messages;

use std::ffi::OsString;
use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use raft_service::Failure;
use raft_service::stdio::tell;
use tokio::time::Instant;

#[cfg(unix)]
pub(crate) use self::child::act_as_watchdog;
use self::child::{Child, Signal, Signals};
use crate::fence::Token;
use crate::fenced::{AcquireError, FencedLock, Guard};
use crate::time::ANSWER_WITHIN;

/// The environment variable that gives the command the lock's name.
pub(crate) const NAME_VARIABLE: &str = "LOCK_NAME";

/// The environment variable that gives the command the fencing token.
pub(crate) const TOKEN_VARIABLE: &str = "LOCK_TOKEN";

/// The exit code if the lock was lost before this process noticed the end of the command. If the
/// command was still running, this process has stopped it.
pub(crate) const LOST: u8 = 123;

/// The exit code if other clients held the lock for the whole waiting time.
pub(crate) const TIMED_OUT: u8 = 124;

/// The exit code if the lock cannot be acquired for another reason.
pub(crate) const TROUBLE: u8 = 125;

/// The options of `lock-example run`.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// The lock's name.
    pub(crate) name: String,
    /// The lease time of the lock.
    pub(crate) ttl: Duration,
    /// How long to wait for other holders. If this is zero, the client gets the lock only if no other
    /// client holds it or waits for it.
    pub(crate) wait: Duration,
    /// How long the command is allowed to keep running after it was told to end. After this time, it is
    /// killed.
    pub(crate) grace: Duration,
    /// The command and its arguments. This must not be empty.
    pub(crate) command: Vec<OsString>,
}

/// How [`run`] has ended.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The exit code that `lock-example run --help` describes.
    pub(crate) code: u8,
    /// `None` if the lock was not acquired.
    pub(crate) token: Option<Token>,
    /// Whether the lock was lost. The exit code does not show this, because the command itself may exit
    /// with [`LOST`].
    pub(crate) is_lost: bool,
}

/// Waits for the lock, and runs the command. `timeout` is the time limit of one request to the store.
///
/// Call this function only in a process that does nothing else. The function takes over the signal
/// handling of the process, and collects the exit status of all its child processes.
pub(crate) async fn run(locks: &FencedLock, options: &Options, timeout: Duration) -> Outcome {
    // Install the signal handlers before acquiring the lock, so that a failed installation leaves no lock
    // to release.
    let mut signals = match Signals::new() {
        Ok(signals) => signals,
        Err(error) => return failed(TROUBLE, format!("cannot listen for signals: {error}")),
    };
    let guard = tokio::select! {
        biased;
        acquired = acquire(locks, options, timeout) => match acquired {
            Ok(guard) => guard,
            Err(error) => {
                let code = if matches!(error, AcquireError::TimedOut) { TIMED_OUT } else { TROUBLE };
                return failed(code, messages::not_acquired(locks, options, &error));
            }
        },
        never = messages::report_wait(locks, &options.name) => match never {},
        // `select!` drops the future that waits for the lock. The client then leaves the queue by a
        // request in the background. Sleep briefly, so that the request can reach the store before this
        // process exits.
        signal = signals.end() => {
            tokio::time::sleep(LEAVE).await;
            return Outcome { code: signal.exit_code(), ..Outcome::default() };
        }
    };
    let mut ending = Ending {
        locks,
        options,
        is_lost: false,
        was_told_to_end: false,
        kill_at: None,
        is_killed: false,
    };
    let code = run_under_lock(&guard, &options.command, &mut ending, &mut signals).await;
    let token = Some(guard.token());
    let limit = guard.time_limit(RELEASE_MAX);
    if let Err(problem) = released(guard.release(), limit, signals.end()).await {
        let ttl = options.ttl;
        tell(&format!("warning: the next holder may have to wait for {ttl:?}: {problem}"));
    }
    Outcome { code, token, is_lost: ending.is_lost }
}

/// Acquires the lock. If `wait` is zero, this function does not wait for another holder, but still waits for
/// the store's answers. Each of them may take `timeout`.
async fn acquire(
    locks: &FencedLock,
    options: &Options,
    timeout: Duration,
) -> Result<Guard, AcquireError> {
    const REQUESTS: u32 = 4;
    let Options { name, ttl, wait, .. } = options;
    match wait.is_zero() {
        true => {
            let guard = locks.try_acquire(name, *ttl, timeout.saturating_mul(REQUESTS)).await?;
            guard.ok_or(AcquireError::TimedOut)
        }
        false => locks.acquire_with_floor(name, *ttl, *wait, ANSWER_WITHIN).await,
    }
}

/// After a signal, how long this process still tries to leave the queue or to release the lock. If
/// that fails, the next client has to wait until the lease expires.
const LEAVE: Duration = Duration::from_millis(200);

/// How long this process waits for a fast store to release the lock after the command has ended. If the
/// release fails, the lease expires by itself.
const RELEASE_MAX: Duration = Duration::from_secs(2);

/// The time limit for killed processes to disappear. The wait needs a limit, because a killed process remains
/// as a zombie until its parent reaps it, which may never happen.
const KILLED_MAX: Duration = Duration::from_secs(1);

/// Waits for `release` for at most `limit`, and for at most [`LEAVE`] after a `signal`.
async fn released(
    release: impl Future<Output = Result<(), impl fmt::Display>>,
    limit: Duration,
    signal: impl Future<Output = Signal>,
) -> Result<(), String> {
    let told = async {
        let _ = signal.await;
        // A keystroke such as Ctrl-C signals the command and this process at almost the same time, so the
        // signal can arrive here just after the command has ended. Give the release a little more time.
        // Otherwise the next client would have to wait until the lease expires.
        tokio::time::sleep(LEAVE).await;
    };
    let mut release = pin!(release);
    let mut told = pin!(told);
    tokio::select! {
        biased;
        released = &mut release => released.map_err(|error| error.to_string()),
        () = &mut told => Err("this process was told to end before the store had answered".to_owned()),
        () = tokio::time::sleep(limit) => Err(format!("no answer within {limit:.0?}")),
    }
}

/// Runs the command, and returns the exit code.
async fn run_under_lock(
    guard: &Guard,
    command: &[OsString],
    ending: &mut Ending<'_>,
    signals: &mut Signals,
) -> u8 {
    let token = guard.token().to_string();
    let variables = [(NAME_VARIABLE, guard.name()), (TOKEN_VARIABLE, token.as_str())];
    let mut child = match child::start(command, &variables) {
        Ok(child) => child,
        Err(failure) => return told(failure.code, failure.problem),
    };
    let ended = loop {
        tokio::select! {
            biased;
            ended = child.ended() => break ended,
            event = event(guard, signals, ending) => {
                ending.meet(event, guard, signals, &mut child).await;
            }
        }
    };
    if !ending.is_lost && !guard.is_held() {
        ending.lose("was lost before the command was seen to end", guard, &mut child);
    }
    if ending.was_told_to_end || child.was_signalled() {
        ending.set_kill_at();
    }
    // The command may be a shell that exits while its child processes still run. Keep the lock until
    // these processes have ended, too.
    while !ending.is_killed {
        tokio::select! {
            biased;
            () = child.gone() => break,
            event = event(guard, signals, ending) => {
                // Background processes ignore Ctrl-C, so it must lead to their end in this way.
                if matches!(event, Event::Told(signal) if signal.asks_to_end()) {
                    ending.set_kill_at();
                }
                ending.meet(event, guard, signals, &mut child).await;
            }
        }
    }
    if ending.is_killed {
        let _ = tokio::time::timeout(KILLED_MAX, child.killed()).await;
    }
    match (ended, ending.is_lost) {
        (Ok(_), true) => LOST,
        (Ok(code), false) => code,
        (Err(error), _) => told(TROUBLE, format!("cannot wait for the command: {error}")),
    }
}

/// An event that can happen while the command runs, other than the end of the command.
enum Event {
    Lost,
    Told(Signal),
    GraceIsOver,
}

async fn event(guard: &Guard, signals: &mut Signals, ending: &Ending<'_>) -> Event {
    tokio::select! {
        biased;
        () = guard.lost(), if !ending.is_lost => Event::Lost,
        signal = signals.next() => Event::Told(signal),
        () = at(ending.kill_at) => Event::GraceIsOver,
    }
}

/// The steps that this process has taken to end the command.
struct Ending<'a> {
    locks: &'a FencedLock,
    options: &'a Options,
    is_lost: bool,
    /// Whether the command was told to end. If so, the processes that it leaves behind get only the grace time.
    was_told_to_end: bool,
    kill_at: Option<Instant>,
    is_killed: bool,
}

impl Ending<'_> {
    async fn meet(
        &mut self,
        event: Event,
        guard: &Guard,
        signals: &mut Signals,
        child: &mut Child,
    ) {
        match event {
            Event::Lost => self.lose("is lost; the command is told to end", guard, child),
            Event::Told(Signal::Suspend) => self.suspend(guard, signals, child).await,
            Event::Told(signal) => self.was_told_to_end |= child.pass_on(signal),
            Event::GraceIsOver => {
                child.kill();
                self.kill_at = None;
                self.is_killed = true;
            }
        }
    }

    /// Suspends the command and this process until a shell resumes them.
    ///
    /// A suspended process cannot renew the lease. So if no shell resumes this process in time, the
    /// process resumes by itself before the lease expires, and ends the command while the lock is still
    /// held.
    async fn suspend(&mut self, guard: &Guard, signals: &mut Signals, child: &mut Child) {
        child.stop().await;
        let since = Instant::now();
        let time = guard.left() * 3 / 4;
        signals.stop(Some(time)).await;
        let is_continued = since.elapsed() < time && guard.is_held();
        match is_continued || self.is_lost {
            true => child.resume(),
            false => self.end_command(&messages::expires_while_stopped(guard), child),
        }
    }

    fn lose(&mut self, how: &str, guard: &Guard, child: &mut Child) {
        self.end_command(&messages::lost(self.locks, self.options, guard, how), child);
    }

    fn end_command(&mut self, problem: &str, child: &mut Child) {
        told(LOST, problem);
        child.terminate();
        self.is_lost = true;
        self.was_told_to_end = true;
        self.set_kill_at();
    }

    fn set_kill_at(&mut self) {
        if self.kill_at.is_none() && !self.is_killed {
            self.kill_at = Instant::now().checked_add(self.options.grace);
        }
    }
}

/// Waits until `time`, or forever if it is `None`.
async fn at(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

pub(crate) fn failed(code: u8, problem: impl fmt::Display) -> Outcome {
    Outcome { code: told(code, problem), ..Outcome::default() }
}

fn told(code: u8, problem: impl fmt::Display) -> u8 {
    // `Failure` formats any text as a single line.
    tell(&format!("error: {}", Failure::environment(problem)));
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_for_release_ends_on_signal_or_timeout() {
        let never = std::future::pending::<Result<(), String>>;
        let problem =
            released(never(), RELEASE_MAX, async { Signal::Interrupt }).await.unwrap_err();
        assert!(problem.contains("told to end"), "{problem}");
        let problem = released(never(), RELEASE_MAX, std::future::pending()).await.unwrap_err();
        assert!(problem.contains("no answer within 2s"), "{problem}");
    }

    #[tokio::test]
    async fn signal_at_command_end_still_releases_lock() {
        let release = async {
            tokio::task::yield_now().await;
            Ok::<(), String>(())
        };
        assert_eq!(released(release, RELEASE_MAX, async { Signal::Interrupt }).await, Ok(()));
    }
}
