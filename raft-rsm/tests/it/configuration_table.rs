//! `docs/configuration.md` lists each option with its default. These tests compare its tables with the code.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::Path;
use std::time::Duration;

use raft_rsm::raft_core::{self, Incarnation, Lease, Limits, NodeId};
use raft_rsm::storage::FileStorageOptions;
use raft_rsm::transport::{TcpLimits, TcpOptions};
use raft_rsm::{ClientOptions, Cluster, ClusterId, Identity, Options};

/// The default of an option, as the code or the page states it.
#[derive(Debug, PartialEq)]
enum Value {
    None,
    Bool(bool),
    Number(u64),
    Time(Duration),
}

impl Value {
    /// Reads a value from the output of `Debug`. Returns `None` for strings and structs.
    fn of_code(text: &str) -> Option<Value> {
        let float_end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = text.split_at(float_end);
        match (text, unit) {
            ("0ns", _) => Some(Value::Time(Duration::ZERO)),
            ("None", _) => Some(Value::None),
            ("true" | "false", _) => Some(Value::Bool(text == "true")),
            (_, "") => number.parse().ok().map(Value::Number),
            (_, "ms" | "s") => {
                let seconds = if unit == "ms" { 0.001 } else { 1.0 };
                Some(Value::Time(Duration::from_secs_f64(number.parse::<f64>().ok()? * seconds)))
            }
            _ => None,
        }
    }

    /// Reads a value from a cell of the page. Returns `None` for a text such as "required".
    fn of_page(cell: &str) -> Option<Value> {
        let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
        let number = number.replace(',', "").parse::<u64>();
        match (cell, unit) {
            ("none", _) => Some(Value::None),
            ("on" | "off", _) => Some(Value::Bool(cell == "on")),
            (_, "") => number.ok().map(Value::Number),
            (_, "KiB") => Some(Value::Number(number.ok()? << 10)),
            (_, "MiB") => Some(Value::Number(number.ok()? << 20)),
            (_, "GiB") => Some(Value::Number(number.ok()? << 30)),
            (_, "ms") => Some(Value::Time(Duration::from_millis(number.ok()?))),
            (_, "s") => Some(Value::Time(Duration::from_secs(number.ok()?))),
            (_, "min") => Some(Value::Time(Duration::from_secs(number.ok()? * 60))),
            (_, "h") => Some(Value::Time(Duration::from_secs(number.ok()? * 3600))),
            _ => None,
        }
    }
}

/// Returns the fields of a struct, each with its value as `Debug` prints it.
pub(crate) fn fields(options: &impl Debug) -> BTreeMap<String, String> {
    let text = format!("{options:#?}");
    let own_lines = text.lines().filter_map(|line| line.strip_prefix("    "));
    let heads = own_lines.filter(|line| line.starts_with(|c: char| c.is_ascii_lowercase()));
    let pairs = heads.map(|line| line.split_once(": ").expect("name: value"));
    pairs.map(|(name, value)| (name.to_owned(), value.trim_end_matches(',').to_owned())).collect()
}

/// Returns the options in the table below the heading `name`, each with its default. A row may have several
/// options, whose defaults are separated by semicolons.
fn rows(page: &str, name: &str) -> BTreeMap<String, String> {
    let heading = format!("\n## `{name}`\n");
    let (_, section) = page.split_once(&heading).unwrap_or_else(|| panic!("no heading for {name}"));
    let section = section.split("\n## ").next().unwrap_or_default();
    let cells = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let mut rows = BTreeMap::new();
    for (options, rest) in cells {
        let options = Vec::from_iter(options.split("`, `"));
        let defaults = Vec::from_iter(rest.split(" |").next().unwrap_or_default().split("; "));
        assert_eq!(options.len(), defaults.len(), "the defaults of {options:?}");
        for (option, default) in options.into_iter().zip(defaults) {
            let earlier = rows.insert(option.to_owned(), default.to_owned());
            assert_eq!(earlier, None, "the table of {name} lists {option} twice");
        }
    }
    rows
}

/// Compares the table of the struct `name` on the page with the defaults in the code. `one` and
/// `other` are values of this struct, created from different arguments. A field that is equal in
/// both does not depend on the arguments, so it has a default.
fn check(page: &str, name: &str, one: &impl Debug, other: &impl Debug) -> Result<(), String> {
    let one = fields(one);
    let other = fields(other);
    let rows = rows(page, name);
    if !one.keys().eq(rows.keys()) {
        return Err(format!("{name} has the fields {:?}, not {:?}", one.keys(), rows.keys()));
    }
    for (option, value) in &one {
        let default = Value::of_code(value).filter(|_| other.get(option) == Some(value));
        let cell = &rows[option];
        let stated = Value::of_page(&rows[option]);
        if default != stated {
            return Err(format!("{name}::{option} is {value} by default, not {cell:?}"));
        }
    }
    Ok(())
}

fn page() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/configuration.md");
    fs::read_to_string(path).expect("docs/configuration.md")
}

#[test]
fn configuration_page_states_all_options_and_defaults() {
    let page = page();
    let ids = [NodeId(1), NodeId(2)];
    let [one, other] = ids.map(raft_core::Options::new);
    check(&page, "raft_core::Options", &one, &other).unwrap();
    check(&page, "raft_core::Limits", &Limits::default(), &Limits::default()).unwrap();
    let [one, other] = [1, 2].map(|clock_drift_ppm| Lease { clock_drift_ppm });
    check(&page, "raft_core::Lease", &one, &other).unwrap();
    let [one, other] = ids.map(Options::new);
    check(&page, "raft_rsm::Options", &one, &other).unwrap();
    let client = ClientOptions::default();
    check(&page, "raft_rsm::ClientOptions", &client, &client).unwrap();
    let [one, other] = ids.map(|id| FileStorageOptions::new(id.to_string(), ClusterId(id.0), id));
    check(&page, "FileStorageOptions", &one, &other).unwrap();
    let [one, other] = ids.map(|node| {
        let identity = Identity { cluster: ClusterId(7), node, incarnation: Incarnation(node.0) };
        let peers: Cluster = format!("{node}=127.0.0.1:710{node}").parse().unwrap();
        TcpOptions::of_cluster(identity, peers).unwrap()
    });
    check(&page, "TcpOptions", &one, &other).unwrap();
    check(&page, "TcpLimits", &TcpLimits::default(), &TcpLimits::default()).unwrap();
}

#[test]
fn configuration_check_finds_wrong_rows() {
    let page = page();
    let check = |page: &str| {
        let client = ClientOptions::default();
        check(page, "raft_rsm::ClientOptions", &client, &client)
    };
    let row = "| `call_timeout` | 1 s |";
    assert!(page.contains(row));
    assert_eq!(check(&page), Ok(()));
    for wrong in
        ["| `call_timeout` | 2 s |", "| `other` | 1 s |", "| `call_timeout` | required |", ""]
    {
        assert!(check(&page.replace(row, wrong)).is_err(), "{wrong:?}");
    }
    assert!(check(&page.replace("| 10 ms; 160 ms |", "| 160 ms; 10 ms |")).is_err());
}
