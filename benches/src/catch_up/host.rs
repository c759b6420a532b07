//! An unnamed network namespace. The kernel removes it once no process, socket or device uses it any more, so
//! it cannot be left behind.

use std::fs::{self, File};
use std::process::Command;
use std::{panic, thread};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns, unshare};

pub(super) struct Host {
    namespace: File,
}

impl Host {
    pub(super) fn new() -> Result<Host> {
        let namespace = on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)
                .context("cannot create a network namespace; run this program as root")?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        })?;
        let host = Host { namespace };
        host.ip("link set lo up")?;
        Ok(host)
    }

    /// Runs `work` in the namespace. The sockets, devices and processes that it creates stay there.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        on_new_thread(|| {
            setns(&self.namespace, CloneFlags::CLONE_NEWNET)
                .context("cannot enter a network namespace")?;
            work()
        })
    }

    pub(super) fn ip(&self, arguments: &str) -> Result<()> {
        let output = self.run(|| {
            let output = Command::new("ip").args(arguments.split(' ')).output();
            output.context("cannot run `ip`; install iproute2, or add its directory to PATH")
        })?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`ip {arguments}` failed: {}", error.trim());
        Ok(())
    }
}

/// Returns the congestion control that a new namespace inherits.
pub(super) fn default_congestion() -> Result<String> {
    const PATH: &str = "/proc/sys/net/ipv4/tcp_congestion_control";
    Ok(fs::read_to_string(PATH).context(format!("cannot read {PATH}"))?.trim().to_owned())
}

/// Runs `work` on a new thread. A network namespace is set per thread, so `work` can enter another namespace
/// without affecting the caller.
fn on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|cause| panic::resume_unwind(cause))
}
