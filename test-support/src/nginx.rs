//! Runs a real nginx in front of a server.

use std::process::Command;

use crate::{Process, eventually, free_address, skip};

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/proxy.md");

/// The address on which a configuration listens. [`Nginx::start`] replaces it with a free one.
const LISTEN: &str = "127.0.0.1:8080";

/// Returns the configuration of the manual, with `server` in place of the address `documented`.
pub fn of_manual(documented: &str, server: &str) -> String {
    // Reads the page at run time. With `include_str!`, each edit of the page would rebuild all tests.
    let manual = std::fs::read_to_string(MANUAL).unwrap();
    let (_, rest) = manual.split_once("```nginx\n").expect("the manual has a configuration");
    let (configuration, _) = rest.split_once("```").unwrap();
    assert!(configuration.contains(documented), "{configuration}");
    // The manual's configuration has two upstream servers, and the test starts only one. The other address is
    // replaced by an unused Unix socket, so that no request reaches an unrelated program.
    let unused = ["127.0.0.1:8101", "127.0.0.1:8301"].into_iter().find(|at| *at != documented);
    configuration.replace(unused.unwrap(), "unix:unused:").replace(documented, server)
}

/// Returns a configuration that only forwards `prefix` to `url`.
pub fn with_defaults(prefix: &str, url: &str) -> String {
    format!("server {{ listen {LISTEN}; location {prefix} {{ proxy_pass {url}; }} }}")
}

/// Dropping this kills the process.
pub struct Nginx {
    /// The address for clients, as `localhost:PORT`.
    pub address: String,
    process: Process,
    dir: tempfile::TempDir,
}

impl Nginx {
    /// Starts nginx with this content of the `http` block. Reports a skip and returns `None` if
    /// nginx is not installed.
    pub fn start(http: &str) -> Option<Nginx> {
        let is_there = |name: &&str| Command::new(name).arg("-v").output().is_ok();
        let Some(program) = ["nginx", "/usr/sbin/nginx"].into_iter().find(is_there) else {
            skip("nginx is not installed");
            return None;
        };
        // Tries several times, because another process can take the port before nginx binds it.
        let mut errors = String::new();
        for _ in 0..5 {
            let mut nginx = Nginx::spawn(program, http);
            if nginx.listens() {
                return Some(nginx);
            }
            errors = std::fs::read_to_string(nginx.dir.path().join("errors")).unwrap_or_default();
        }
        panic!("nginx does not start: {errors}");
    }

    fn spawn(program: &str, http: &str) -> Nginx {
        let dir = tempfile::tempdir().unwrap();
        let free = free_address();
        let http = http.replace(LISTEN, &free);
        let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"))
            .concat();
        let text = format!(
            "daemon off; master_process off; pid pid; error_log errors; events {{}}
             http {{ access_log off; {folders}\n{http} }}"
        );
        std::fs::write(dir.path().join("nginx.conf"), text).unwrap();
        let mut command = Command::new(program);
        command.args(["-e", "errors", "-c", "nginx.conf", "-p"]).arg(dir.path());
        let address = free.replace("127.0.0.1", "localhost");
        Nginx { address, process: Process::spawn(&mut command), dir }
    }

    /// Waits until nginx listens or has ended. It writes the file `pid` after it has bound its port.
    fn listens(&mut self) -> bool {
        eventually("the start of nginx", || match self.process.runs() {
            true => self.dir.path().join("pid").exists().then_some(true),
            false => Some(false),
        })
    }
}
