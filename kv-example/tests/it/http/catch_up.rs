//! Tests of what the commands, the HTTP interface and the page show while a node catches up.

use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use test_support::http::{get, put};
use test_support::{Browser, Process, eventually, wait_until};

use super::lone_node;
use crate::process::Cluster;

/// A cluster of one node with a snapshot of 4 MB, and a node 2 behind a slow link.
struct Joining {
    cluster: Cluster,
    /// The address of the link to node 2.
    address: String,
    is_slow: Arc<AtomicBool>,
}

impl Joining {
    fn start() -> Joining {
        let (mut cluster, node) = lone_node(&[]);
        // The log keeps its last 4 MiB, so the values must be larger than that.
        for key in [0, 1, 2, 3, 4, 5, 6, 7, 0, 1] {
            assert!(put(&node, &format!("/v1/kv/{key}"), &vec![7; 500_000]).status < 300);
        }
        cluster.run(&["snapshot"]).ok();
        let target = cluster.moves(2);
        let link = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = link.local_addr().unwrap().to_string();
        cluster.restart_with(2, &["--join", "--advertise", &address]);
        let is_slow = Arc::new(AtomicBool::new(true));
        let slow = Arc::clone(&is_slow);
        thread::spawn(move || {
            for caller in link.incoming().flatten() {
                let Ok(node) = TcpStream::connect(&target) else { continue };
                forward(caller.try_clone().unwrap(), node.try_clone().unwrap(), Arc::clone(&slow));
                forward(node, caller, Arc::clone(&slow));
            }
        });
        Joining { cluster, address, is_slow }
    }

    fn listed_by(&self, id: usize) -> Value {
        get(self.cluster.http(id), "/v1/status").is(200).json()["catching_up"].take()
    }
}

/// Passes 1 MB at once, and then 50 kB a second while `is_slow` holds.
fn forward(from: TcpStream, mut to: TcpStream, is_slow: Arc<AtomicBool>) {
    thread::spawn(move || {
        let mut bytes = 1_000_000;
        while io::copy(&mut (&from).take(bytes), &mut to).is_ok_and(|copied| copied > 0) {
            bytes = 5000;
            if is_slow.load(Ordering::Relaxed) {
                thread::sleep(Duration::from_millis(100));
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[test]
fn commands_and_metrics_show_progress_of_a_snapshot() {
    let joining = Joining::start();
    let Joining { cluster, address, is_slow } = &joining;
    let add = Process::start(&mut cluster.command(&["add", "--id", "2", "--address", address]));
    let size = get(cluster.http(1), "/v1/status").json()["snapshot"]["bytes"].take();
    let is_partial = |listed: &Value| {
        let received = listed[0]["snapshot_received_bytes"].as_u64();
        let is_of_node = listed[0]["id"] == 2 && listed[0]["snapshot_bytes"] == size;
        (is_of_node && received > Some(0) && received < size.as_u64()).then_some(())
    };
    for id in [1, 2] {
        eventually("HTTP shows the progress", || is_partial(&joining.listed_by(id)));
    }
    eventually("JSON shows the progress", || is_partial(&cluster.status()[0]["catching_up"]));
    let words = "of a snapshot of 3.8 MiB";
    for command in ["status", "members"] {
        wait_until(command, || cluster.run(&[command]).ok().text().contains(words));
    }
    let metric = format!("raft_catch_up_snapshot_bytes{{member=\"2\"}} {size}\n");
    wait_until(&metric, || get(cluster.http(1), "/metrics").text().contains(&metric));
    add.hears(|line| (line.starts_with("node 2 is ") && line.ends_with(words)).then_some(()));

    is_slow.store(false, Ordering::Relaxed);
    add.end().ok();
    for id in [1, 2] {
        wait_until("the node has caught up", || joining.listed_by(id) == json!([]));
    }
}

#[test]
fn page_shows_progress_of_a_snapshot() {
    let Some(browser) = Browser::start() else { return };
    let Joining { cluster, address, .. } = Joining::start();
    browser.open(&format!("http://{}/", cluster.http(1)));
    cluster.run(&["add", "--id", "2", "--address", &address, "--learner"]).ok();
    browser.shows("#catch-up-2", "% of ");
}
