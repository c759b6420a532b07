//! Tests of the live page. Without Chromium on the `PATH`, the tests with a browser are skipped.

use std::io::{BufReader, Read, Write};
use std::time::Instant;

use raft_rsm::raft_core::Member;
use raft_rsm::{Incarnation, MembershipChange, NodeId, block_on};
use test_support::http::{ask, connect, get, put, read_head};
use test_support::{Browser, TIME_LIMIT, eventually, wait_until};

use super::{HTTP, cluster, leader};
use crate::process::{patient_client, start_cluster};

/// The number of samples that the page gets in two seconds, if the machine is not overloaded.
const SAMPLES_MAX: u128 = 2000 / raft_dashboard::Page::SAMPLE_EACH.as_millis();

/// Asserts that the page matches `pattern` within [`SAMPLES_MAX`] samples, and prints the time
/// since the event. The browser counts the samples, so a slow test does not add to their number.
#[track_caller]
fn follows(browser: &Browser, event: &str, since: Instant, selector: &str, pattern: &str) {
    browser.evaluate(&format!(
        "{{ const result = window.result = {{ samples: 0, shown: false }};
           const check = () => result.shown ||=
             !!document.querySelector({selector:?})?.innerText.match({pattern:?});
           check();
           new MutationObserver(() => {{ if (!result.shown) result.samples++; check(); }})
             .observe(document.body, {{ attributeFilter: ['data-sampled'] }}); }}"
    ));
    browser.wait_for("result.shown");
    let samples = browser.evaluate("result.samples").as_u64().unwrap();
    println!("the page shows {event} after {:.2?} and {samples} samples", since.elapsed());
    assert!(u128::from(samples) <= SAMPLES_MAX, "{event} took {samples} samples");
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn page_follows_join_death_failover_and_lost_majority() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = start_cluster(3, &HTTP);
    let own = cluster.leader() % 3 + 1;
    let node = cluster.http(own).to_owned();
    let status = || get(&node, "/v1/status").json();
    browser.open(&format!("http://{node}/"));
    browser.shows("#voters", "3 of 3");

    let address = cluster.join(4, "--join");
    let since = Instant::now();
    cluster.add(4, &address);
    let added = cluster.status().iter().filter_map(|status| status["commit"].as_u64()).max();
    wait_until("the node knows the change", || status()["commit"].as_u64() >= added);
    follows(&browser, "a new member", since, "#node-4", &address);
    browser.shows("#voters", "4 of 4");

    // On a busy machine, the node that serves the page may have become the leader meanwhile.
    let dead = eventually("another node leads", || {
        let leader = cluster.leader();
        if leader == own {
            cluster.run(&["transfer"]);
        }
        (leader != own).then_some(leader)
    });
    let since = Instant::now();
    cluster.kill(dead);
    follows(&browser, "a dead node", since, &format!("#node-{dead}"), "unreachable");
    eventually("the node knows a new leader", || {
        status()["leader"].as_u64().filter(|id| *id != dead as u64)
    });
    follows(&browser, "a failover", since, "#leader", &format!("Node [^{dead}]"));
    browser.shows("#warnings", "If one more voter fails");
    browser.shows("#health", "needs attention");
    browser.wait_for("!document.querySelector('#warnings .red')");
    // The last figures of the dead node are outdated.
    let figures = format!("[...document.querySelectorAll('#node-{dead} td')].slice(3)");
    browser.wait_for(&format!("{figures}.every((cell) => cell.innerText === '–')"));

    let silent = (1..=4).find(|id| ![own, dead].contains(id)).unwrap();
    let since = Instant::now();
    cluster.node(silent).signal("STOP");
    follows(&browser, "a node that hangs", since, &format!("#node-{silent}"), "unreachable");
    browser.shows("#leader", "None");
    browser.shows("#warnings .red", "no majority");
    browser.wait_for("document.title.includes('unavailable')");
    // The counter of overload stays at 0, so the page must not present it as all refusals.
    put(&node, "/v1/kv/k", b"v").is(503);
    browser.shows("#busy h2", "Overload");
    cluster.kill(own);
    browser.shows("#connection", "No connection");
}

#[test]
fn page_shows_address_as_text() {
    const ADDRESS: &str = "</script><img><i>&amp;:1";
    let Some(browser) = Browser::start() else { return };
    let cluster = cluster(1, &[]);
    let http = leader(&cluster);
    // The command line refuses such an address, but a program can add it.
    let client = patient_client(&cluster.members);
    let member = Member::of_incarnation(NodeId(2), Incarnation(1), ADDRESS);
    block_on(client.change_membership(&MembershipChange::AddLearner(member), TIME_LIMIT)).unwrap();
    browser.open(&format!("http://{http}/"));
    browser.shows("#node-2", ADDRESS);
    assert_eq!(browser.evaluate("document.querySelectorAll('img, i').length"), 0);
}

#[test]
fn page_has_policy_and_stream_checks_origin() {
    let cluster = cluster(1, &[]);
    let node = cluster.http(1);
    let policy = || get(node, "/").is(200).header("content-security-policy").to_owned();
    assert!(policy().starts_with("default-src 'none'; script-src 'nonce-"));
    assert_ne!(policy(), policy(), "each response has its own nonce");
    let headers = [("accept", "text/event-stream"), ("origin", "http://other.example")];
    ask(node, "GET", "/v1/status", &headers, b"").fails(403, "unknown-origin");
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn status_streams_are_limited_and_end_with_the_node() {
    let mut cluster = cluster(1, &[]);
    let node = leader(&cluster);
    let open = || {
        let mut stream = connect(node);
        let head = format!("GET /v1/status HTTP/1.1\r\nhost: {node}\r\naccept: text/event-stream");
        write!(stream, "{head}\r\n\r\n").unwrap();
        let mut stream = BufReader::new(stream);
        (read_head(&mut stream).status == 200).then_some(stream)
    };
    let streams: Vec<_> = (0..64).map(|_| open().unwrap()).collect();
    ask(node, "GET", "/v1/status", &[("accept", "text/event-stream")], b"").fails(503, "busy");
    assert_eq!(get(node, "/v1/status").is(200).json()["role"], "leader");
    drop(streams);
    let mut stream = eventually("a stream is accepted again", open);
    cluster.node(1).signal("TERM");
    let mut events = String::new();
    stream.read_to_string(&mut events).unwrap();
    assert!(events.contains("This node has stopped"), "{events}");
    assert_eq!(cluster.node(1).wait(), 0);
}
