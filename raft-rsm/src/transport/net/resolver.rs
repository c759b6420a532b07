//! Resolves host names to IP addresses.
//!
//! A lookup takes many seconds if a name server does not answer, and the operating system offers no way to
//! cancel it. So each lookup runs on its own thread. A connection attempt waits only briefly for the result. If
//! the result arrives too late, the next attempt uses it.

use std::collections::BTreeMap;
use std::io;
use std::mem::DropGuard;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Shared, select};

use crate::Runtime;
use crate::sync::lock;

/// The maximum number of concurrent lookups. Each one blocks a thread.
const LOOK_UPS_MAX: usize = 16;

/// The maximum number of names that a resolver remembers.
const NAMES_MAX: usize = 1024;

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Looks up host names, and remembers their last known addresses.
pub(crate) struct Resolver {
    look_up: Arc<LookUp>,
    /// The keys have the form `HOST:PORT`.
    names: Arc<Mutex<BTreeMap<String, Name>>>,
}

#[derive(Clone, Default)]
struct Name {
    /// The result of the latest successful look-up. Empty if there was none.
    known: Vec<SocketAddr>,
    /// Why the latest look-up failed. `None` if it succeeded.
    problem: Option<String>,
    /// Completes when the current look-up ends. `None` if there is none.
    look_up: Option<Shared<oneshot::Receiver<()>>>,
}

impl Resolver {
    pub(crate) fn new() -> Resolver {
        Resolver::with(|address| Ok(address.to_socket_addrs()?.collect()))
    }

    /// Returns a resolver that calls `look_up` instead of the operating system.
    pub(crate) fn with(
        look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Resolver {
        Resolver { look_up: Arc::new(look_up), names: Arc::default() }
    }

    /// Returns the IP addresses for `address`, which has the form `HOST:PORT`. If the lookup fails or takes
    /// too long, returns the last known ones. If no addresses are known yet, waits for up to `timeout`. If
    /// some are known, waits for only a quarter of `timeout`.
    pub(crate) async fn resolve(
        &self,
        address: &str,
        timeout: Duration,
        runtime: &dyn Runtime,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = address.parse() {
            return Ok(vec![address]);
        }
        let Name { known, look_up, .. } = self.start(address, runtime);
        let timeout = if known.is_empty() { timeout } else { timeout / 4 };
        if let Some(look_up) = look_up {
            select(look_up, runtime.sleep(timeout)).await;
        }
        let Name { known, problem, .. } =
            lock(&self.names).get(address).cloned().unwrap_or_default();
        match problem {
            _ if !known.is_empty() => Ok(known),
            Some(problem) => Err(io::Error::other(problem)),
            None => Err(io::Error::new(io::ErrorKind::TimedOut, "no name server has answered yet")),
        }
    }

    /// Starts a look-up of `address`, unless one is already in progress for it or there are too many
    /// look-ups. Returns what the resolver knows about the name.
    fn start(&self, address: &str, runtime: &dyn Runtime) -> Name {
        let mut names = lock(&self.names);
        let look_ups = names.values().filter(|name| name.look_up.is_some()).count();
        if names.len() >= NAMES_MAX && !names.contains_key(address) {
            names.retain(|_, name| name.look_up.is_some());
        }
        let name = names.entry(address.to_owned()).or_default();
        if name.look_up.is_some() || look_ups >= LOOK_UPS_MAX {
            return name.clone();
        }
        let (ending, ended) = oneshot::channel();
        name.look_up = Some(ended.shared());
        let started = name.clone();
        drop(names);
        let look_up = Arc::clone(&self.look_up);
        let names = Arc::clone(&self.names);
        let address = address.to_owned();
        // `Name::look_up` must be cleared even if the thread cannot start and `work` never runs. So the guard
        // `end` clears it when it is dropped. The tuple `running` drops `end` first and `ending` second, and
        // dropping `ending` wakes the callers that wait for the look-up.
        let all = Arc::clone(&names);
        let key = address.clone();
        let end =
            DropGuard::new((), move |()| lock(&all).entry(key.clone()).or_default().look_up = None);
        let running = (end, ending);
        let work = move || {
            let found = look_up(&address);
            lock(&names).entry(address).or_default().store(found);
            drop(running);
        };
        runtime.spawn_blocking("net-name", Box::new(work));
        started
    }
}

impl Name {
    fn store(&mut self, found: io::Result<Vec<SocketAddr>>) {
        match found {
            Ok(found) if found.is_empty() => self.problem = Some("the name has no address".into()),
            Ok(found) => {
                self.known = found;
                self.problem = None;
            }
            Err(error) => self.problem = Some(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use futures::executor::block_on;

    use super::*;
    use crate::runtime::ThreadRuntime;

    const SHORT: Duration = Duration::from_millis(1);

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    /// Repeats the look-up until it returns the address with this port.
    fn resolve_until(port: u16, resolve: impl Fn() -> io::Result<Vec<SocketAddr>>) {
        while resolve().ok() != Some(vec![address(port)]) {}
    }

    #[test]
    fn slow_look_up_serves_later_attempts() {
        let (answer, answers) = channel();
        let answers = Mutex::new(answers);
        let next = move |_: &str| answers.lock().unwrap().recv().unwrap_or(Ok(Vec::new()));
        let resolver = Resolver::with(next);
        let runtime = ThreadRuntime::new();
        let resolve = || block_on(resolver.resolve("node:1", SHORT, &runtime));

        assert_eq!(resolve().unwrap_err().kind(), io::ErrorKind::TimedOut);
        answer.send(Ok(vec![address(1)])).unwrap();
        resolve_until(1, resolve);
        answer.send(Err(io::ErrorKind::NotFound.into())).unwrap();
        while lock(&resolver.names)["node:1"].problem.is_none() {
            assert_eq!(resolve().unwrap(), [address(1)], "the latest look-up hangs or has failed");
        }
        answer.send(Ok(vec![address(2)])).unwrap();
        resolve_until(2, resolve);
    }

    #[test]
    fn look_ups_and_names_are_limited() {
        let (started, starts) = channel();
        let (release, released) = channel::<()>();
        let released = Mutex::new(released);
        let wait = move |_: &str| {
            let _ = started.send(());
            let _ = released.lock().unwrap().recv();
            Ok(vec![address(1)])
        };
        let resolver = Resolver::with(wait);
        let runtime = ThreadRuntime::new();
        let resolve =
            |id: usize| block_on(resolver.resolve(&format!("node{id}:1"), SHORT, &runtime));
        for id in 0..2 * NAMES_MAX {
            assert!(resolve(id).is_err());
        }
        assert!(lock(&resolver.names).len() <= NAMES_MAX);
        assert!(starts.try_iter().count() <= LOOK_UPS_MAX);
        drop(release);
        resolve_until(1, || resolve(2 * NAMES_MAX));
    }
}
