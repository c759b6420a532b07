//! Tests of the live page. Without Chromium on the `PATH`, the tests with a browser are skipped.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use test_support::proxy::Configuration;
use test_support::{Browser, eventually};

use super::cluster::{Cluster, job_of};
use super::{Folder, OWN_JOBS, PROGRAM, start};

fn page_address(line: &str) -> Option<String> {
    Some(line.strip_prefix("the page is at http://")?.replace('/', ""))
}

/// Starts a coordinator with a live page. Also returns the address of the page.
fn cluster_with_page(program: &str) -> (Cluster, String) {
    let mut cluster = Cluster::new(program, 1);
    cluster.restart_with(1, &["--init", "--http", "127.0.0.1:0"]);
    let address =
        eventually("the page", || cluster.node(1).logged().lines().find_map(page_address));
    (cluster, address)
}

/// Returns the whole response. It is empty if the server closes the connection.
fn get(address: &str, path: &str, host: &str) -> String {
    let mut stream = test_support::http::connect(address);
    let mut response = String::new();
    let _ = write!(stream, "GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    let _ = stream.read_to_string(&mut response);
    response
}

#[test]
fn page_of_run_shows_straggler_and_end_of_job() {
    let Some(browser) = Browser::start() else { return };
    let folder = Folder::of_the_book(3, 1);
    let stage = folder.dir.path();
    for name in ["calls", "held"] {
        fs::create_dir(stage.join(name)).unwrap();
    }
    fs::write(stage.join("held/map-2"), "").unwrap();
    let argument = format!("stage={}", stage.display());
    let input = folder.pattern();
    let output = folder.output();
    let job =
        ["run", "--job", "staged", "--arg", &argument, "--input", &input, "--output", &output];
    let args = [&job[..], &["--workers", "1", "--http", "127.0.0.1:0"]].concat();
    let running = start(OWN_JOBS, &args);
    browser.open(&format!("http://{}/", running.hears(page_address)));
    for text in ["2 done, 1 running, 0 waiting", "in/2.txt", "straggler"] {
        browser.shows("#details", text);
    }
    fs::remove_file(stage.join("held/map-2")).unwrap();
    running.end().ok();
    browser.shows("#details", "succeeded");
}

#[test]
fn page_of_coordinator_shows_file_name_as_text() {
    const NAME: &str = "<img src=x onerror=alert(1)><i>&amp;";
    let Some(browser) = Browser::start() else { return };
    let (cluster, address) = cluster_with_page(OWN_JOBS);
    browser.open(&format!("http://{address}/"));
    let _worker = cluster.worker("1");
    let folder = Folder::of_the_book(1, 0);
    let inputs = folder.dir.path().join(NAME);
    fs::create_dir(&inputs).unwrap();
    fs::write(inputs.join("1.txt"), "word\n").unwrap();
    let job = ["submit", "--job", "clumsy", "--arg", "how=error in map", "--failures", "1"];
    let places = ["--input", inputs.to_str().unwrap(), "--output", &folder.output()];
    cluster.run(&[&job[..], &places].concat()).ok();
    browser.shows("#details", &format!("{NAME}/1.txt"));
    browser.shows("#details", "it would not");
    assert_eq!(browser.evaluate("document.querySelectorAll('img, i').length"), 0);
    browser.evaluate("document.querySelector('#cluster').click()");
    browser.shows("#leader", "Node 1");
}

#[test]
fn page_opens_the_reason_of_an_older_failed_job() {
    let Some(browser) = Browser::start() else { return };
    let (cluster, address) = cluster_with_page(OWN_JOBS);
    let worker = cluster.worker("1");
    let folder = Folder::of_the_book(2, 1);
    let job = ["submit", "--job", "clumsy", "--arg", "how=error in map", "--failures", "1"];
    let places = ["--input", &folder.pattern(), "--output", &folder.output(), "--json"];
    let failed = job_of(&cluster.run(&[&job[..], &places].concat()).ok());
    assert_eq!(cluster.end_of(&failed)["state"], "failed");
    drop(worker);
    for _ in 0..5 {
        cluster.submit(&Folder::of_the_book(1, 1), &[]).ok();
    }
    browser.open(&format!("http://{address}/"));
    browser.shows("#jobs", "reason");
    browser.evaluate("[...document.querySelectorAll('#jobs a')].at(-1).focus()");
    cluster.submit(&Folder::of_the_book(1, 1), &[]).ok();
    browser.wait_for("document.querySelectorAll('#jobs tbody tr').length === 7");
    assert_eq!(browser.evaluate("document.activeElement.textContent"), "reason");
    browser.evaluate("document.activeElement.click()");
    browser.shows("#found .warning", "it would not");
    browser.evaluate("location.hash = 99999");
    browser.shows("#found", "Job 99999 does not exist");
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn pages_of_a_witness_name_its_role_and_its_stop() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::new(PROGRAM, 3);
    (1..=2).for_each(|id| cluster.restart_with(id, &["--init"]));
    cluster.restart_with(3, &["--init", "--witness", "--http", "127.0.0.1:0"]);
    let address =
        eventually("the page", || cluster.node(3).logged().lines().find_map(page_address));
    browser.open(&format!("http://{address}/cluster"));
    browser.shows("h1", "witness");
    browser.shows("#health", "healthy");
    browser.open(&format!("http://{address}/"));
    browser.shows("#jobs", "at a full node: node 1 on 127.");
    browser.shows("h1", "witness");
    assert_eq!(browser.evaluate("document.querySelectorAll('.warning').length"), 0);

    let mut stream = test_support::http::connect(&address);
    write!(stream, "GET /v1/status HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    stream.read_exact(&mut [0]).unwrap();
    cluster.terminate(3);
    let mut events = String::new();
    let _ = stream.read_to_string(&mut events);
    assert!(events.contains("This node has stopped"), "{events}");
}

#[test]
fn page_behind_nginx_shows_errors_and_names_on_a_phone() {
    const NAME: &str = "Größe  100% [1]";
    let (cluster, address) = cluster_with_page(OWN_JOBS);
    let Some(nginx) = Configuration::with_prefixes("127.0.0.1:8301", &address).start() else {
        return;
    };
    let Some(browser) = Browser::start() else { return };
    browser.resize(375, 800);
    browser.open(&format!("http://{}/jobs", nginx.address));
    let _worker = cluster.worker("1");
    let folder = Folder::of_the_book(2, 1);
    let pattern = folder.pattern();
    let output = folder.dir.path().join(NAME).display().to_string();
    let job = ["submit", "--job", "clumsy", "--arg", "how=error in map", "--failures", "1"];
    cluster.run(&[&job[..], &["--input", &pattern, "--output", &output]].concat()).ok();
    browser.shows("#details", &format!("output {output}"));
    browser.shows("#details table", "it would not");
    let fits = "[...document.querySelectorAll('.scroll td')]
        .every((cell) => cell.getBoundingClientRect().right <= innerWidth)";
    assert_eq!(browser.evaluate(fits), true);
    browser.evaluate("document.querySelector('#cluster').click()");
    browser.shows("#leader", "Node 1");
    assert_eq!(browser.evaluate(fits), true);

    let only_nodes = Configuration::with_defaults("/nodes/", &format!("http://{address}/cluster/"));
    let Some(nginx) = only_nodes.start() else { return };
    browser.open(&format!("http://{}/nodes/", nginx.address));
    browser.wait_for("location.pathname === '/nodes/' && document.title.includes('leader')");
}

#[test]
fn page_server_checks_host_and_limits_connections() {
    let (_cluster, address) = cluster_with_page(PROGRAM);
    let idle: Vec<_> = (0..128).map(|_| TcpStream::connect(&address).unwrap()).collect();
    assert_eq!(get(&address, "/", &address), "");
    drop(idle);
    for host in [&address, "LocalHost", "localhost:80", "[::1]", "[::1]:80"] {
        eventually(host, || get(&address, "/cluster/metrics", host).find("\nraft_term "));
    }
    for host in ["other.example", "localhost.example:80", "127.0.0.1.example", ""] {
        for path in ["/", "/v1/status", "/cluster/metrics"] {
            assert!(get(&address, path, host).starts_with("HTTP/1.1 403"), "{host}{path}");
        }
    }
}

#[test]
fn coordinator_with_taken_page_port_creates_no_data() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let cluster = Cluster::new(PROGRAM, 1);
    cluster.refused_start(1, &["--init", "--http", &address]).fails_last(2, &[&address, "--http"]);
    assert!(!cluster.data(1).exists());
}
