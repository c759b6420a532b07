//! Tests of the timeline in Chromium. They skip the browser if it is not on the `PATH`.

use raft_sim::{Operation, Requests, Simulation, Timeline};
use serde_json::{Value, json};
use test_support::Browser;

use super::{OLD_LEASE, SECOND_VOTE, data, last_event};

/// Opens `page`, runs the body of a JavaScript function in it, and returns the result. Returns
/// `None` if there is no browser.
fn evaluate(page: &str, body: &str) -> Option<Value> {
    let browser = Browser::with(&["--window-size=1500,950"])?;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("page.html");
    let catch =
        "<script>onerror = (error) => window.result ??= JSON.stringify(error)</script><title>";
    let script = format!("window.result ??= JSON.stringify((() => {{ {body} }})())");
    std::fs::write(
        &file,
        format!("{}<script>{script}</script>", page.replacen("<title>", catch, 1)),
    )
    .unwrap();
    browser.open(&format!("file://{}", file.display()));
    browser.wait_for("'result' in window");
    Some(serde_json::from_str(browser.evaluate("result").as_str().unwrap()).unwrap())
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn browser_draws_second_vote_in_lane_of_voter() {
    let Some(shown) = evaluate(&SECOND_VOTE, include_str!("second_vote.js")) else { return };
    let vote = last_event(&SECOND_VOTE);
    let (voter, candidate) = vote.split_once(" #").unwrap().0.split_once(" -> ").unwrap();
    let expected = json!({
        "label": voter,
        "arrow": [voter, candidate],
        "row": voter,
        "zooms": true,
        "filtersKind": true,
        "filtersLane": true,
        "searches": true,
    });
    assert_eq!(shown, expected);
}

#[test]
fn browser_shows_steps_beside_long_violation() {
    let script =
        "return document.querySelector('#steps li').getBoundingClientRect().bottom < innerHeight";
    let Some(shown) = evaluate(&OLD_LEASE, script) else { return };
    assert_eq!(shown, true);
}

#[test]
fn browser_shows_long_logs_in_low_rows() {
    let Some(browser) = Browser::start() else { return };
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("page.html");
    std::fs::write(&file, &*SECOND_VOTE).unwrap();
    browser.open(&format!("file://{}", file.display()));
    browser.wait_for("document.getElementById('nodes').rows.length > 0");
    let script = r#"{
        const { cells } = document.getElementById("nodes").rows[0];
        ["1", "t12 follower of 3", "node 3 in t12", "1300", "…, 1–950 snapshot, 951–1200 t3, 1201–1300 t12"]
            .forEach((text, at) => cells[at].textContent = text);
        cells[4].getBoundingClientRect().right <= innerWidth ? cells[4].parentNode.offsetHeight : null }"#;
    for width in [375, 1280, 1920] {
        browser.resize(width, 800);
        let height = browser.evaluate(script);
        assert!(height.as_u64().is_some_and(|height| height <= 60), "{height} px at {width} px");
    }
}

const MARKUP: &str = r#"</script><!--<script><img src="data:," onerror="throw 1">&amp; \ "DATA""#;

/// A state machine with HTML markup in its commands, its responses and its panic message.
#[derive(Default)]
struct Echo(u8);

impl raft_rsm::StateMachine for Echo {
    type Command = String;
    type Response = String;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &raft_rsm::Context, command: String) -> String {
        self.0 += 1;
        assert!(self.0 < 3, "{command}");
        command
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn raft_rsm::SnapshotView> {
        Box::new(|_: &mut dyn std::io::Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn std::io::Read) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn browser_shows_markup_of_users_as_text() {
    let timeline = Timeline::default();
    let simulation = Simulation::new(1).bounds(super::bounds(5, "none")).timeline(&timeline);
    let workload = Requests::new(|_| Operation::Command(MARKUP.to_owned()));
    simulation.machine(Echo::default).workload(workload).run().unwrap_err();
    let page = timeline.html(MARKUP);
    assert_eq!(data(&page)["replay"], MARKUP);
    let script = r#"
        const lacksText = (id) => !document.getElementById(id).textContent.includes("<img src=");
        return [document.images.length, ["problem", "replay", "steps", "rows"].filter(lacksText)];"#;
    let Some(shown) = evaluate(&page, script) else { return };
    assert_eq!(shown, json!([0, []]));
}
