//! Tests of single keys, and of pages of keys.

use serde_json::json;
use test_support::http::{ask, get, put};

use super::lone_node;

#[test]
fn key_has_its_version_as_etag() {
    let (_cluster, node) = &lone_node(&[]);
    get(node, "/v1/kv/k").fails(404, "no-key");
    let created = put(node, "/v1/kv/k", b"one").is(201);
    assert_eq!((created.header("etag"), created.text()), ("\"1\"", "{\"version\":1}\n"));
    let replaced = put(node, "/v1/kv/k", b"\xff\x00").is(200);
    assert_eq!(replaced.header("etag"), "\"2\"");

    let found = get(node, "/v1/kv/k").is(200);
    assert_eq!((found.header("etag"), &*found.body), ("\"2\"", &b"\xff\x00"[..]));
    let revision = |name| found.header(name).parse::<u64>().unwrap();
    assert!(revision("kv-created-revision") < revision("kv-modified-revision"));
    assert_eq!(ask(node, "HEAD", "/v1/kv/k", &[], b"").is(200).header("etag"), "\"2\"");

    ask(node, "DELETE", "/v1/kv/k", &[], b"").is(204);
    ask(node, "DELETE", "/v1/kv/k", &[], b"").fails(404, "no-key");
    get(node, "/v1/kv/k").fails(404, "no-key");
    // The versions of a deleted key start again at 1.
    put(node, "/v1/kv/k", b"").is(201);
}

#[test]
fn write_with_wrong_version_reports_current_version() {
    let (_cluster, node) = &lone_node(&[]);
    let write = |method, name, value| ask(node, method, "/v1/kv/k", &[(name, value)], b"v");
    let error = write("PUT", "if-match", "\"1\"").fails(412, "version-mismatch");
    assert_eq!(error["current_version"], 0);
    write("PUT", "if-none-match", "*").is(201);
    write("PUT", "if-match", "\"1\"").is(200);
    for (method, name, value) in [
        ("PUT", "if-none-match", "*"),
        ("PUT", "if-match", "\"1\""),
        ("DELETE", "if-match", "\"3\""),
    ] {
        let refused = write(method, name, value);
        assert_eq!(refused.header("etag"), "\"2\"", "{refused:?}");
        let error = refused.fails(412, "version-mismatch");
        assert_eq!(
            (&error["current_version"], &error["may_take_effect"]),
            (&json!(2), &json!(false))
        );
    }
    write("DELETE", "if-match", "\"2\"").is(204);
}

#[test]
fn recreated_key_has_new_etags() {
    let (_cluster, node) = &lone_node(&[]);
    let ask = |method, name, tag: &str| ask(node, method, "/v1/kv/k", &[(name, tag)], b"v");
    let mine = put(node, "/v1/kv/k", b"v").is(201).header("etag").to_owned();
    ask("DELETE", "if-match", &mine).is(204);
    let others = put(node, "/v1/kv/k", b"v").is(201).header("etag").to_owned();
    assert_ne!(mine, others);
    for method in ["PUT", "DELETE", "GET"] {
        let refused = ask(method, "if-match", &mine);
        assert_eq!(refused.header("etag"), others);
        refused.fails(412, "version-mismatch");
    }
    ask("GET", "if-none-match", &mine).is(200);
    ask("GET", "if-none-match", &others).is(304);
    let modified = get(node, "/v1/kv/k").header("kv-modified-revision").parse::<u64>().unwrap();
    let transact = |modified: u64| {
        let condition = json!({ "key": "k", "modified": modified });
        let transaction = json!({ "conditions": [condition], "writes": [] }).to_string();
        test_support::http::ask(node, "POST", "/v1/transactions", &[], transaction.as_bytes())
    };
    transact(modified).is(200);
    transact(modified - 2).fails(412, "condition-failed");
    let next = ask("PUT", "if-match", &others).is(200).header("etag").to_owned();
    assert_eq!(get(node, "/v1/kv/k").header("etag"), next);
}

#[test]
fn http_and_command_line_agree_on_special_keys() {
    let (cluster, node) = &lone_node(&[]);
    for (path, key) in [("a%2Fb", "a/b"), ("a+b%20c", "a+b c"), ("%C3%A4%25", "ä%"), ("%0A", "\n")]
    {
        put(node, &format!("/v1/kv/{path}"), key.as_bytes()).is(201);
        let found = cluster.run(&["get", "--", key]).ok();
        assert_eq!(found.stdout.strip_suffix(b"\n").unwrap(), key.as_bytes());
    }
    put(node, "/v1/kv/", b"empty").is(201);
    assert_eq!(get(node, "/v1/kv/").is(200).text(), "empty");
}

#[test]
fn page_lists_keys_with_prefix_in_order() {
    let (_cluster, node) = &lone_node(&[]);
    for key in ["b", "a2", "a1", "a3"] {
        put(node, &format!("/v1/kv/{key}"), key.as_bytes()).is(201);
    }
    put(node, "/v1/kv/a2", b"\xff").is(200);
    let page = get(node, "/v1/kv?prefix=a&limit=2").is(200).json();
    let keys = |page: &serde_json::Value| {
        let entries = page["entries"].as_array().unwrap().iter();
        entries.map(|entry| entry["key"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!((keys(&page), &page["more"]), (vec!["a1".into(), "a2".into()], &json!(true)));
    let [text, bytes] = [&page["entries"][0], &page["entries"][1]];
    assert_eq!((&text["value"], &text["value_base64"]), (&json!("a1"), &json!("YTE=")));
    assert_eq!((bytes.get("value"), &bytes["value_base64"]), (None, &json!("/w==")));
    assert_eq!((&bytes["version"], &bytes["modified"]), (&json!(2), &page["revision"]));

    let rest = get(node, "/v1/kv?prefix=a&limit=2&after=a2").is(200).json();
    assert_eq!((keys(&rest), &rest["more"]), (vec!["a3".into()], &json!(false)));
    assert_eq!(keys(&get(node, "/v1/kv").is(200).json()), ["a1", "a2", "a3", "b"]);
    assert!(keys(&get(node, "/v1/kv?prefix=c&consistency=stale").is(200).json()).is_empty());
}
