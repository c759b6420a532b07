//! Tests of clients whose `--cluster` list has an address at which an unexpected node listens.

use serde_json::Value;
use test_support::{eventually, wait_until};

use crate::process::{create_by_hand, id_of, run, start_cluster};

fn status(list: &str) -> Vec<Value> {
    serde_json::from_slice(&run(&["status", "--json", "--cluster", list]).ok().stdout).unwrap()
}

fn warns(row: &Value, text: &str) -> bool {
    row["warnings"].as_array().unwrap().iter().any(|warning| warning.to_string().contains(text))
}

#[test]
fn commands_keep_two_clusters_apart() {
    let ours = start_cluster(3, &[]);
    let other = start_cluster(1, &[]);
    ours.run(&["put", "k", "ours"]).ok();
    other.run(&["put", "k", "other"]).ok();
    let [id, other_id] = [&ours, &other].map(|of| of.status()[0]["cluster"].clone());
    let id = id.as_str().unwrap();
    let other_id = other_id.as_str().unwrap();
    let own = [1, 2, 3].map(|id| ours.address(id));
    let foreign = other.address(1);

    let list = format!("1={foreign},2={},3={}", own[1], own[2]);
    let get = |list: &str, more: &[&str]| run(&[&["get", "k", "--cluster", list], more].concat());
    assert_eq!(get(&list, &[]).ok().text(), "ours\n");
    assert_eq!(get(&list, &["--cluster-id", other_id]).ok().text(), "other\n");
    // The command gets the status of node 1 from its address in the configuration.
    let rows = status(&list);
    assert!(rows.iter().all(|row| row["cluster"] == id), "{rows:?}");
    assert!(rows[0]["address"] == *own[0] && warns(&rows[0], other_id), "{rows:?}");
    for command in ["status", "members"] {
        let ran = run(&[command, "--cluster", &list]).ok();
        assert!(
            ran.stderr.contains(&format!("warning: {foreign} is node 1 of another")),
            "{ran:?}"
        );
    }

    let tie = format!("1={foreign},2={}", own[1]);
    // On a busy machine, the time may be over before both nodes have answered.
    let refused = eventually("both answers", || {
        let ran = get(&tie, &["--timeout", "1"]);
        assert_eq!(ran.code, Some(2), "{ran:?}");
        ran.stderr.contains("different clusters").then_some(ran)
    });
    refused.fails(2, &[id, other_id]);
    run(&["members", "--cluster", &tie]).fails(2, &["different clusters", id, other_id]);
    assert_eq!(get(&tie, &["--cluster-id", id]).ok().text(), "ours\n");
    let rows = status(&tie);
    assert!(rows[0]["cluster"] == other_id && rows[1]["cluster"] == id, "{rows:?}");
    assert!(rows.iter().all(|row| row["reachable"] == true && warns(row, "different")), "{rows:?}");

    let swapped = format!("1={},2={},3={}", own[1], own[0], own[2]);
    assert!(warns(&status(&swapped)[0], "is node 2, but is listed as node 1"));
    get(&list, &["--cluster-id", "abc"]).fails(2, &["16 hexadecimal digits"]);
}

#[test]
fn status_warns_of_two_clusters_with_one_id() {
    let mut first = start_cluster(3, &[]);
    first.run(&["put", "k", "first"]).ok();
    first.remove(1);
    let address = first.join(4, "--join");
    first.add(4, &address);
    first.remove(2);
    // Nodes 1 and 2 bootstrap a second cluster with the same cluster id.
    // Node 3 must be down meanwhile, so that they cannot reach it.
    first.kill(3);
    first.lose(1);
    first.lose(2);
    for id in [1, 2] {
        create_by_hand(&first, id, id_of(&first, 3));
        first.restart(id);
    }
    let two = first.members.rsplit_once(',').unwrap().0.to_owned();
    run(&["put", "k", "second", "--cluster", &two]).ok();
    let list = format!("{two},4={address}");
    wait_until("the warning", || {
        let rows = status(&list);
        warns(&rows[0], "know no incarnation of each other")
    });
}
