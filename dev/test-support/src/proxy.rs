//! Runs a real reverse proxy in front of a server, with a configuration from the manual.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::{Process, eventually, free_address, http, skip};

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");

/// The address on which a configuration listens. [`Configuration::start`] replaces it with a free one.
const LISTEN: &str = "127.0.0.1:8080";

/// The addresses of the nodes in the manual.
const NODES: [&str; 3] = ["127.0.0.1:8101", "127.0.0.1:8102", "127.0.0.1:8103"];

/// The proxies that the manual describes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The program `nginx`.
    Nginx,
    /// The program `haproxy`.
    Haproxy,
    /// The program `traefik`.
    Traefik,
}

impl Kind {
    /// All proxies.
    pub const ALL: [Kind; 3] = [Kind::Nginx, Kind::Haproxy, Kind::Traefik];

    /// Reports a skip and returns `None` if the program is not installed.
    fn program(self) -> Option<String> {
        let (name, version) = match self {
            Kind::Nginx => ("nginx", "-v"),
            Kind::Haproxy => ("haproxy", "-v"),
            Kind::Traefik => ("traefik", "version"),
        };
        let is_there = |program: &String| Command::new(program).arg(version).output().is_ok();
        let found = [name.to_owned(), format!("/usr/sbin/{name}")].into_iter().find(is_there);
        if found.is_none() {
            skip(format!("{name} is not installed"));
        }
        found
    }
}

/// The configuration of a proxy.
pub struct Configuration {
    kind: Kind,
    /// The content of nginx's `http` block, of HAProxy's file, or of Traefik's `routes.yml`.
    text: String,
    /// The flags of Traefik. Empty for the other proxies.
    flags: Vec<String>,
}

impl Configuration {
    /// Returns a configuration of nginx that only forwards `prefix` to `url`.
    pub fn with_defaults(prefix: &str, url: &str) -> Configuration {
        let text =
            format!("server {{ listen {LISTEN}; location {prefix} {{ proxy_pass {url}; }} }}");
        Configuration { kind: Kind::Nginx, text, flags: Vec::new() }
    }

    /// Returns the manual's configuration of nginx that serves two servers under prefixes, with `server`
    /// in place of the address `documented`.
    pub fn with_prefixes(documented: &str, server: &str) -> Configuration {
        // The other address is replaced by an unused Unix socket, so that no request reaches an unrelated
        // program.
        let unused = [NODES[0], "127.0.0.1:8301"].into_iter().find(|at| *at != documented);
        Configuration::of_manual(Kind::Nginx, "proxy.md", "Serve a node under a prefix")
            .replace(unused.unwrap(), "unix:unused:")
            .replace(documented, server)
    }

    /// Returns the manual's configuration that spreads requests over three nodes with TLS. The folder `keys` has
    /// the proxy's `write.key`.
    pub fn round_robin(kind: Kind, nodes: [&str; 3], keys: &Path) -> Configuration {
        Configuration::of_manual(kind, "proxy.md", "Spread requests over all nodes")
            .replace(NODES[0], nodes[0])
            .replace(NODES[1], nodes[1])
            .replace(NODES[2], nodes[2])
            .replace("keys/", &format!("{}/", keys.display()))
    }

    /// Returns the manual's configuration for gRPC streams to `server`.
    pub fn for_grpc(kind: Kind, server: &str) -> Configuration {
        Configuration::of_manual(kind, "proxy.md", "Carry Raft's streams").replace(NODES[0], server)
    }

    /// Returns the manual's configuration for upgraded connections to `server`.
    pub fn for_upgrades(kind: Kind, server: &str) -> Configuration {
        match kind {
            Kind::Nginx => {
                Configuration::of_manual(kind, "embedding.md", "An HTTP upgrade with axum")
                    .replace(NODES[0], server)
            }
            Kind::Haproxy => Configuration::for_grpc(kind, server).replace(" proto h2", ""),
            Kind::Traefik => {
                let mut configuration = Configuration::for_grpc(kind, server);
                configuration.flags.retain(|flag| !flag.contains("readTimeout"));
                configuration.replace("h2c://", "http://")
            }
        }
    }

    /// Returns the first configuration for `kind` that follows a heading of the page.
    fn of_manual(kind: Kind, page: &str, heading: &str) -> Configuration {
        // Reads the page at run time. With `include_str!`, each edit of the page would rebuild all tests.
        let page = fs::read_to_string(Path::new(DOCS).join(page)).unwrap();
        let (_, section) = page.split_once(&format!("# {heading}\n")).expect("the heading");
        let block = |language: &str| {
            let (_, rest) = section.split_once(&format!("```{language}\n")).expect("a block");
            rest.split_once("```").unwrap().0.to_owned()
        };
        let (text, command) = match kind {
            Kind::Nginx => (block("nginx"), String::new()),
            Kind::Haproxy => (block("haproxy"), String::new()),
            Kind::Traefik => (block("yaml"), block("sh")),
        };
        let flags = command.split_whitespace().filter(|word| word.starts_with("--"));
        Configuration { kind, text, flags: flags.map(str::to_owned).collect() }
    }

    fn replace(self, documented: &str, actual: &str) -> Configuration {
        assert!(self.text.contains(documented), "no {documented} in {}", self.text);
        Configuration { text: self.text.replace(documented, actual), ..self }
    }

    /// Starts the proxy. Reports a skip and returns `None` if it is not installed.
    pub fn start(&self) -> Option<Proxy> {
        let program = self.kind.program()?;
        // Tries several times, because another process can take the port before the proxy binds it.
        let mut output = String::new();
        for _ in 0..5 {
            let mut proxy = self.spawn(&program);
            if proxy.comes_up() {
                return Some(proxy);
            }
            output = fs::read_to_string(proxy.dir.path().join("output")).unwrap();
        }
        panic!("{program} does not start: {output}");
    }

    fn spawn(&self, program: &str) -> Proxy {
        let dir = tempfile::tempdir().unwrap();
        let free = free_address();
        let text = self.text.replace(LISTEN, &free);
        let mut command = Command::new(program);
        let (file, text) = match self.kind {
            Kind::Nginx => {
                command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir.path());
                let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
                    .map(|kind| format!("{kind}_temp_path {kind};"))
                    .concat();
                let whole = format!(
                    "daemon off; master_process off; pid pid; error_log stderr; events {{}}
                     http {{ access_log off; {folders}\n{text} }}"
                );
                ("nginx.conf", whole)
            }
            Kind::Haproxy => {
                // By default, HAProxy reserves memory for as many connections as it may open files.
                command.args(["-db", "-n", "256", "-f", "haproxy.cfg"]);
                ("haproxy.cfg", text)
            }
            Kind::Traefik => {
                command.arg("--global.checkNewVersion=false");
                command.arg("--global.sendAnonymousUsage=false");
                command.args(self.flags.iter().map(|flag| flag.replace(LISTEN, &free)));
                ("routes.yml", text)
            }
        };
        fs::write(dir.path().join(file), text).unwrap();
        let output = File::create(dir.path().join("output")).unwrap();
        command.current_dir(dir.path()).stdin(Stdio::null());
        command.stdout(output.try_clone().unwrap()).stderr(output);
        let address = free.replace("127.0.0.1", "localhost");
        Proxy { address, kind: self.kind, process: Process::spawn(&mut command), dir }
    }
}

/// A running proxy. Dropping this kills the process.
pub struct Proxy {
    /// The address for clients, as `localhost:PORT`.
    pub address: String,
    kind: Kind,
    process: Process,
    dir: tempfile::TempDir,
}

impl Proxy {
    /// Waits until the proxy forwards requests or has ended.
    fn comes_up(&mut self) -> bool {
        eventually("the start of the proxy", || match self.process.runs() {
            true => self.is_up().then_some(true),
            false => Some(false),
        })
    }

    fn is_up(&self) -> bool {
        let listens = || TcpStream::connect(&self.address).is_ok();
        match self.kind {
            // nginx writes this file after it has bound its port.
            Kind::Nginx => self.dir.path().join("pid").exists(),
            Kind::Haproxy => listens(),
            // Traefik listens before it has read its routes.
            Kind::Traefik => {
                listens() && !http::get(&self.address, "/").body.starts_with(b"404 page not found")
            }
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let output = fs::read_to_string(self.dir.path().join("output")).unwrap_or_default();
            eprintln!("the output of {:?}:\n{output}", self.kind);
        }
    }
}
