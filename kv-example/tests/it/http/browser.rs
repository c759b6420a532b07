//! Tests of the page `docs/watch.html` in Chromium. Without Chromium on the `PATH`, they are skipped.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};

use test_support::http::put;
use test_support::{Browser, free_address};

use super::{cluster, leader};
use crate::process::{Cluster, start_cluster};

const PAGE: &str = include_str!("../../../docs/watch.html");

/// Opens the page from `server`. Returns `None` if there is no browser.
fn open(server: TcpListener, query: &str) -> Option<Browser> {
    let browser = Browser::start()?;
    let address = server.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in server.incoming() {
            std::thread::spawn(move || serve_page(&stream.unwrap()));
        }
    });
    browser.open(&format!("http://{address}/watch.html?{query}"));
    Some(browser)
}

/// Waits until the page shows exactly these keys.
#[track_caller]
fn shows(browser: &Browser, keys: &str) {
    browser.wait_for(&format!("document.getElementById('keys').innerText === {keys:?}"));
}

fn serve_page(mut stream: &TcpStream) {
    BufReader::new(stream).lines().map_while(Result::ok).find(String::is_empty);
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\nconnection: close\r\n";
    let _ = write!(stream, "{head}content-length: {}\r\n\r\n{PAGE}", PAGE.len());
}

/// Binds the port of the server for the page. The nodes need the origin of the page when they
/// start, so this comes first.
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
    let mut cluster = start_cluster(1, &["--http", &free_address(), "--http-origin", &origin]);
    put(leader(&cluster), "/v1/kv/a1", b"before").is(201);
    let query = format!("prefix=a{}", urls(&cluster, 1..=1));
    let Some(browser) = open(server, &query) else { return };
    shows(&browser, "a1 = before");
    put(leader(&cluster), "/v1/kv/a2", b"watched").is(201);
    shows(&browser, "a1 = before\na2 = watched");
    browser.shows("#status", "Live");
    cluster.kill(1);
    browser.shows("#status", "may be outdated");
    cluster.restart(1);
    put(leader(&cluster), "/v1/kv/a1", b"after").is(200);
    shows(&browser, "a1 = after\na2 = watched");
    browser.shows("#status", "Live");
}

#[test]
fn browser_follows_watch_across_failover() {
    let (server, origin) = page_server();
    let mut cluster = cluster(3, &["--http-origin", &origin]);
    put(leader(&cluster), "/v1/kv/a1", b"before").is(201);
    // The page first connects to the leader, and the test then kills the leader.
    let first = cluster.leader();
    let query =
        format!("prefix=a{}", urls(&cluster, (first..first + 3).map(|id| (id - 1) % 3 + 1)));
    let Some(browser) = open(server, &query) else { return };
    shows(&browser, "a1 = before");
    cluster.kill(first);
    put(leader(&cluster), "/v1/kv/a2", b"after").is(201);
    shows(&browser, "a1 = before\na2 = after");
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn browser_leaves_silent_node() {
    let (server, origin) = page_server();
    let mut cluster = cluster(3, &["--http-origin", &origin]);
    put(leader(&cluster), "/v1/kv/a1", b"before").is(201);
    let other = cluster.leader();
    let silent = other % 3 + 1;
    let query = format!("prefix=a{}", urls(&cluster, [silent, other].into_iter()));
    let Some(browser) = open(server, &query) else { return };
    shows(&browser, "a1 = before");
    cluster.node(silent).signal("STOP");
    cluster.run(&["put", "a2", "after"]).ok();
    shows(&browser, "a1 = before\na2 = after");
}
