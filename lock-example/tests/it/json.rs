//! Tests of the option `--json`.

use serde_json::{Value, json};

use crate::process::{Nodes, PROGRAM};

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_and_append_print_their_results_as_json() {
    let nodes = Nodes::start();
    let ran = nodes.run(&["--json"], &format!("'{PROGRAM}' append --json log text; exit 7"));
    assert_eq!(ran.code, Some(7), "{ran:?}");
    let text = str::from_utf8(ran.stdout.as_ref()).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
    let token = lines[0]["token"].as_u64().unwrap();
    let result = json!({ "name": "l", "token": token, "lost": false, "exit_code": 7 });
    assert_eq!(lines, [json!({ "file": "log", "token": token }), result]);
}
