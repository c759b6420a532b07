//! The signals that this process receives.

use std::fs;
use std::future::poll_fn;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use rustix::process::{Pid, Signal as Number, getpid, kill_process, kill_process_group};
use tokio::signal::unix::{Signal as Listener, SignalKind, signal};

use super::processes::Process;
use super::{SIGNALLED, Signal};

impl Signal {
    /// Returns the exit code of a process that this signal has ended.
    pub(in crate::run) fn exit_code(self) -> u8 {
        let number = match self {
            Signal::Hangup => Number::HUP,
            Signal::Interrupt => Number::INT,
            Signal::Quit => Number::QUIT,
            Signal::Terminate => Number::TERM,
            Signal::User1 => Number::USR1,
            Signal::User2 => Number::USR2,
            Signal::Suspend => Number::TSTP,
        };
        SIGNALLED + u8::try_from(number.as_raw()).unwrap_or_default()
    }
}

/// Catches the signals that would otherwise end or stop this process while the command keeps
/// running.
///
/// A signal that was ignored when this process started stays ignored, and the command ignores it
/// too. Examples are SIGHUP under `nohup`, and SIGINT for a background process of a script.
pub(in crate::run) struct Signals(Vec<(Signal, Listener)>);

impl Signals {
    pub(in crate::run) fn new() -> io::Result<Signals> {
        let ignored = ignored(&fs::read_to_string("/proc/self/status").unwrap_or_default());
        let suspends = [(Signal::Suspend, Number::TSTP), (Signal::Suspend, Number::TTIN)];
        let received = [
            (Signal::Terminate, Number::TERM),
            (Signal::Interrupt, Number::INT),
            (Signal::Quit, Number::QUIT),
            (Signal::Hangup, Number::HUP),
            (Signal::User1, Number::USR1),
            (Signal::User2, Number::USR2),
        ];
        received
            .into_iter()
            .chain(suspends.into_iter().filter(|_| can_be_continued()))
            .map(|(signal, number)| (signal, number.as_raw()))
            .filter(|(_, number)| ignored >> (number - 1) & 1 == 0)
            .map(|(name, number)| Ok((name, signal(SignalKind::from_raw(number))?)))
            .collect::<io::Result<_>>()
            .map(Signals)
    }

    pub(in crate::run) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let received = self.0.iter_mut().find_map(|(signal, listener)| {
                listener.poll_recv(context).is_ready().then_some(*signal)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a signal that is meant to end this process. A request to suspend (Ctrl-Z) suspends
    /// the process, and the wait continues afterwards.
    pub(in crate::run) async fn end(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if signal != Signal::Suspend {
                return signal;
            }
            self.stop(None).await;
        }
    }

    /// Suspends this process, and returns when it resumes. If `time` is given, the process resumes
    /// by itself after that time.
    pub(in crate::run) async fn stop(&mut self, time: Option<Duration>) {
        // This thread might keep running for a moment after it has sent SIGSTOP. So wait for SIGCONT,
        // which proves that the process has stopped and resumed.
        let Ok(mut continued) = signal(SignalKind::from_raw(Number::CONT.as_raw())) else { return };
        let alarm = time.and_then(|time| alarm(time).ok());
        if kill_process(getpid(), Number::STOP).is_ok() {
            continued.recv().await;
        }
        if let Some(mut alarm) = alarm {
            let _ = kill_process_group(Pid::from_child(&alarm), Number::KILL);
            let _ = alarm.wait();
        }
        // SIGCONT cancels earlier requests to suspend, so discard any that the listeners still hold.
        for (signal, listener) in &mut self.0 {
            if *signal == Signal::Suspend {
                let _ = listener.recv().now_or_never();
            }
        }
    }
}

/// Starts a helper process that sends SIGCONT to this process after `time`.
fn alarm(time: Duration) -> io::Result<Child> {
    let script = format!("sleep {} && kill -CONT $PPID", time.as_secs_f64());
    let mut alarm = Command::new("sh");
    alarm.args(["-c", &script]).process_group(0);
    alarm.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Returns whether a shell could resume this process after a stop. That is impossible if the process
/// belongs to the process group that started its Unix session. Examples are processes under `script`,
/// `ssh` or `cron`, and the first process of a container. The system then ignores Ctrl-Z.
fn can_be_continued() -> bool {
    Process::current().is_some_and(|process| process.group != process.session)
}

/// Parses the text of `/proc/ID/status`, and returns the ignored signals as a bit mask. The lowest
/// bit stands for signal 1. On a system without `/proc`, the result is zero.
fn ignored(status: &str) -> u64 {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_status_shows_ignored_signals() {
        let status = |mask: &str| format!("Name:\tx\nSigBlk:\t0001\nSigIgn:\t{mask}\nSigCgt:\t1\n");
        assert_eq!(ignored(&status("0000000000001007")), 0x1007);
        assert_eq!(ignored(&status("not a mask")), 0);
        assert_eq!(ignored(""), 0);
    }

    #[test]
    fn signal_exit_codes_match_shells() {
        let codes = [Signal::Hangup, Signal::Interrupt, Signal::Quit, Signal::Terminate]
            .map(Signal::exit_code);
        assert_eq!(codes, [129, 130, 131, 143]);
    }
}
