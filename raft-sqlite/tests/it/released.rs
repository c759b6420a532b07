//! Nodes open the data of a cluster that `version_max` has held at library version 0.
//!
//! Release 0.1.6 has written `stored/0.1.6-held.tar.gz`, with the machine `Texts`. The archive has copies of three
//! running nodes, and a backup. Each has a snapshot in format 1, and a log after it. `commands.jsonl` lists all
//! commands with their responses, and `answers.jsonl` has queries with their answers.

use std::fs;
use std::sync::Arc;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::Recovery;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::{Begin, block_on};
use raft_sqlite::SqlError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use test_cluster::{Kind, Site};
use test_support::released;

use crate::Machine;
use crate::cluster::Notes;

#[derive(Deserialize)]
struct Command {
    name: String,
    sql: String,
    response: Result<String, SqlError>,
    /// Whether version 4 of the library accepts the command although version 0 has refused it, or the reverse.
    differs_later: bool,
}

/// Returns stopped nodes, which have these folders of the archive as their directories.
fn stored_site(folders: &[&str]) -> Site<Machine> {
    let site = Site::stopped(Kind::Files, folders.len(), |_| Machine::default());
    released::unpack(include_bytes!("stored/0.1.6-held.tar.gz"), &site.path(""));
    for (id, folder) in (1..).zip(folders) {
        fs::rename(site.path(folder), site.path(id)).unwrap();
    }
    site
}

fn read_lines<T: DeserializeOwned>(site: &Site<Machine>, file: &str) -> Vec<T> {
    let text = fs::read_to_string(site.path(file)).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Starts the nodes, which still have the option that has held them back.
fn assert_replays_and_reaches_version_4(site: &mut Site<Machine>) {
    let ids = site.ids();
    site.set_options(|options| options.version_max = 1);
    ids.iter().for_each(|id| site.begin(*id, Begin::Again));
    site.wait_for(&ids, |status| status.library_version == 4);
    for (sql, answer) in read_lines::<(String, String)>(site, "answers.jsonl") {
        assert_eq!(block_on(site.client.query(&sql)).unwrap().as_ref(), Ok(&answer));
        for id in &ids {
            site.wait_for_file(*id, &sql, &answer);
        }
    }
    for Command { name, sql, response, differs_later } in read_lines(site, "commands.jsonl") {
        // A repetition gets the response that the replay has computed.
        let repeated = block_on(site.client.propose_once(name.as_bytes(), &sql)).unwrap();
        assert_eq!(repeated, response, "{sql}");
        if differs_later {
            assert_ne!(site.propose_at(1, &sql).is_ok(), response.is_ok(), "{sql}");
        }
    }
}

#[test]
fn held_nodes_continue_from_their_databases() {
    assert_replays_and_reaches_version_4(&mut stored_site(&["n1", "n2", "n3"]));
}

#[test]
fn held_nodes_rebuild_their_databases_under_the_old_rules() {
    let mut site = stored_site(&["n1", "n2", "n3"]);
    (1..=3).for_each(|id| fs::remove_dir_all(site.path(id).join("state")).unwrap());
    assert_replays_and_reaches_version_4(&mut site);
}

#[test]
fn held_backup_is_replayed_under_the_old_rules() {
    let mut site = stored_site(&["backup"]);
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery =
        block_on(Recovery::open(site.path(1), Arc::new(StdFileSystem), runtime)).unwrap();
    block_on(recovery.begin_cluster(site.list())).unwrap();
    assert_replays_and_reaches_version_4(&mut site);
}
