//! Tests of the page `docs/watch.html` in Chromium. Without Chromium on the `PATH`, they do nothing.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};

use super::client::put;
use super::{cluster, leader};
use crate::process::{Cluster, PATIENCE, free_address};

const PAGE: &str = include_str!("../../../docs/watch.html");

/// Reports each new content of the list of keys to the server of the page.
const REPORT: &str = r#"<script>
const list = document.getElementById("keys");
new MutationObserver(() => fetch("/shown", { method: "POST", body: list.innerText, keepalive: true }))
  .observe(list, { childList: true });
</script>"#;

/// A browser that shows the page, and what the page has shown so far.
struct Browser {
    process: Child,
    shown: Receiver<String>,
    _profile: tempfile::TempDir,
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Browser {
    /// Opens the page from `server`. Returns `None` if there is no browser.
    fn open(server: TcpListener, query: &str) -> Option<Browser> {
        let names = ["chromium", "chromium-browser", "google-chrome"];
        let is_there = |name: &&str| {
            let mut asked = Command::new(name);
            asked.arg("--version").stdout(Stdio::null()).stderr(Stdio::null());
            asked.status().is_ok_and(|status| status.success())
        };
        let Some(program) = names.into_iter().find(is_there) else {
            eprintln!("skipped: none of {names:?} is on the PATH");
            return None;
        };
        let profile = tempfile::tempdir().unwrap();
        let address = server.local_addr().unwrap();
        let (sender, shown) = channel();
        std::thread::spawn(move || {
            for stream in server.incoming() {
                let sender = sender.clone();
                std::thread::spawn(move || serve_page(&stream.unwrap(), &sender));
            }
        });
        let mut browser = Command::new(program);
        browser.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run"]);
        browser.args(["--disable-background-networking", "--disable-component-update"]);
        browser.args(["--disable-sync", "--remote-debugging-port=0"]);
        browser.arg(format!("--user-data-dir={}", profile.path().display()));
        if is_root() {
            // Chromium refuses to run as root with its sandbox.
            browser.arg("--no-sandbox");
        }
        browser.arg(format!("http://{address}/watch.html?{query}"));
        browser.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Some(Browser { process: browser.spawn().unwrap(), shown, _profile: profile })
    }

    /// Waits until the page shows these keys.
    #[track_caller]
    fn shows(&self, keys: &str) {
        let mut last = String::new();
        while last != keys {
            match self.shown.recv_timeout(PATIENCE) {
                Ok(shown) => last = shown,
                Err(error) => panic!("the page shows {last:?} instead of {keys:?}: {error}"),
            }
        }
    }
}

fn is_root() -> bool {
    let id = Command::new("id").arg("-u").output();
    id.is_ok_and(|id| id.stdout.trim_ascii() == b"0")
}

/// Answers one request for the page, or takes one of its reports.
fn serve_page(stream: &TcpStream, shown: &Sender<String>) {
    let mut reader = BufReader::new(stream);
    let (mut head, mut length) = (String::new(), 0);
    while reader.read_line(&mut head).is_ok_and(|bytes| bytes > 2) {
        let line = head.lines().last().unwrap_or_default().to_ascii_lowercase();
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse().unwrap();
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).unwrap();
    let page = match head.starts_with("POST") {
        true => {
            let _ = shown.send(String::from_utf8(body).unwrap());
            String::new()
        }
        false => format!("{PAGE}{REPORT}"),
    };
    let mut stream = stream;
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\nconnection: close\r\n";
    let _ = write!(stream, "{head}content-length: {}\r\n\r\n{page}", page.len());
}

/// Binds the server of the page. Its origin must be known before the nodes start.
fn page_server() -> (TcpListener, String) {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", server.local_addr().unwrap());
    (server, origin)
}

fn urls(cluster: &Cluster, ids: impl Iterator<Item = usize>) -> String {
    ids.map(|id| format!("&node=http://{}", cluster.http(id))).collect()
}

#[test]
fn browser_follows_watch_across_restart_of_its_node() {
    let (server, origin) = page_server();
    let mut cluster = Cluster::start(1, &["--http", &free_address(), "--http-origin", &origin]);
    put(leader(&cluster), "/v1/kv/a1", b"before").is(201);
    let query = format!("prefix=a{}", urls(&cluster, 1..=1));
    let Some(browser) = Browser::open(server, &query) else { return };
    browser.shows("a1 = before");
    put(leader(&cluster), "/v1/kv/a2", b"watched").is(201);
    browser.shows("a1 = before\na2 = watched");
    cluster.kill(1);
    cluster.restart(1);
    put(leader(&cluster), "/v1/kv/a1", b"after").is(200);
    browser.shows("a1 = after\na2 = watched");
}

#[test]
fn browser_follows_watch_across_failover() {
    let (server, origin) = page_server();
    let mut cluster = cluster(3, &["--http-origin", &origin]);
    put(leader(&cluster), "/v1/kv/a1", b"before").is(201);
    // The page begins at the leader, which is killed.
    let first = cluster.leader();
    let query =
        format!("prefix=a{}", urls(&cluster, (first..first + 3).map(|id| (id - 1) % 3 + 1)));
    let Some(browser) = Browser::open(server, &query) else { return };
    browser.shows("a1 = before");
    cluster.kill(first);
    put(leader(&cluster), "/v1/kv/a2", b"after").is(201);
    browser.shows("a1 = before\na2 = after");
}

#[test]
fn browser_leaves_silent_node() {
    let (server, origin) = page_server();
    let mut cluster = cluster(3, &["--http-origin", &origin]);
    put(leader(&cluster), "/v1/kv/a1", b"before").is(201);
    let other = cluster.leader();
    let silent = other % 3 + 1;
    let query = format!("prefix=a{}", urls(&cluster, [silent, other].into_iter()));
    let Some(browser) = Browser::open(server, &query) else { return };
    browser.shows("a1 = before");
    cluster.node(silent).signal("STOP");
    cluster.run(&["put", "a2", "after"]).ok();
    browser.shows("a1 = before\na2 = after");
}
