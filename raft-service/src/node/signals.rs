//! The signals that stop a node, or make it read its certificate again.

use std::io;

use raft_rsm::transport::Tls;
#[cfg(windows)]
use tokio::signal::windows;

/// Lets a node outlive the reader of its output, even if the program has restored the default action of SIGPIPE.
/// Unlike a write to a socket, a write to a pipe has no flag that suppresses the signal.
pub(super) fn survive_closed_pipes() -> io::Result<()> {
    #[cfg(unix)]
    drop(tokio::signal::unix::signal(tokio::signal::unix::SignalKind::pipe())?);
    Ok(())
}

/// Reads the certificate again at each SIGHUP. Without TLS, the signal keeps its default action.
pub(super) fn reload_at_hangup(tls: Option<Tls>) -> io::Result<()> {
    #[cfg(unix)]
    if let Some(tls) = tls {
        let mut hangups = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup())?;
        tokio::spawn(async move {
            while hangups.recv().await.is_some() {
                let tls = tls.clone();
                if let Ok(Ok(())) = tokio::task::spawn_blocking(move || tls.reload()).await {
                    tracing::info!(signal = "SIGHUP", "the current TLS files are in use");
                }
            }
        });
    }
    #[cfg(not(unix))]
    drop(tls);
    Ok(())
}

/// The signals that stop the process.
pub(crate) struct Signals {
    #[cfg(unix)]
    terminate: tokio::signal::unix::Signal,
    #[cfg(unix)]
    interrupt: tokio::signal::unix::Signal,
    #[cfg(windows)]
    ctrl_c: windows::CtrlC,
    #[cfg(windows)]
    ctrl_break: windows::CtrlBreak,
    #[cfg(windows)]
    close: windows::CtrlClose,
    #[cfg(windows)]
    shutdown: windows::CtrlShutdown,
}

#[cfg(unix)]
impl Signals {
    pub(crate) fn new() -> io::Result<Signals> {
        use tokio::signal::unix::{SignalKind, signal};
        // Install a handler for SIGXFSZ, which would otherwise kill the process at a write beyond
        // `ulimit -f`. With a handler, the write fails with an error that names the limit.
        drop(signal(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw()))?);
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// When the console closes or the system shuts down, Windows ends the process after a few seconds.
#[cfg(windows)]
impl Signals {
    pub(crate) fn new() -> io::Result<Signals> {
        Ok(Signals {
            ctrl_c: windows::ctrl_c()?,
            ctrl_break: windows::ctrl_break()?,
            close: windows::ctrl_close()?,
            shutdown: windows::ctrl_shutdown()?,
        })
    }

    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            biased;
            _ = self.ctrl_c.recv() => "Ctrl-C",
            _ = self.ctrl_break.recv() => "Ctrl-Break",
            _ = self.close.recv() => "CTRL_CLOSE_EVENT",
            _ = self.shutdown.recv() => "CTRL_SHUTDOWN_EVENT",
        }
    }
}
