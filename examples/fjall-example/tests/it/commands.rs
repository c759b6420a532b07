//! The steps of the README.

use test_support::ServiceCluster;

use crate::start;

/// The rows exceed `snapshot_log_bytes`, so the nodes save their databases and store stubs.
const ROWS: usize = 4000;

fn value_of(number: usize) -> String {
    format!("{number:05}").repeat(2000)
}

fn start_with_imported_rows() -> ServiceCluster {
    let cluster = start();
    let database = fjall::Database::builder(cluster.path("old")).open().unwrap();
    let items = database.keyspace("items", Default::default).unwrap();
    (0..ROWS).for_each(|number| items.insert(number.to_string(), value_of(number)).unwrap());
    drop((items, database));
    let imported = cluster.run(&["import", "--from", "old", "--keyspace", "items"]).ok();
    assert_eq!(imported.text().trim(), format!("imported {ROWS} rows"));
    cluster
}

fn assert_has_rows(cluster: &ServiceCluster) {
    let client = crate::connect(cluster);
    for number in 0..ROWS {
        let value = raft_rsm::block_on(client.query(&number.to_string().into())).unwrap();
        assert!(value == Some(value_of(number).into()), "row {number}");
    }
}

#[test]
fn imported_rows_survive_a_restart_of_all_nodes() {
    let mut cluster = start_with_imported_rows();
    cluster.run(&["put", "colour", "blue"]).ok();
    cluster.kill_all();
    (2..=3).for_each(|id| cluster.spawn_auto(id, &[]));
    assert_eq!(cluster.run(&["get", "colour"]).ok().text().trim(), "blue");
    assert_has_rows(&cluster);
}

#[test]
fn backups_of_a_running_and_a_stopped_node_are_restored() {
    let mut cluster = start_with_imported_rows();
    cluster.wait_until_applied();
    let stopped = cluster.leader() % 3 + 1;
    cluster.kill(stopped);
    let data = cluster.data(stopped).display().to_string();
    cluster.run(&["backup", "--data", &data, "--to", "stopped"]).ok();
    assert!(cluster.dir().join("stopped/state/keyspaces").is_dir());
    cluster.run(&["backup", "--to", "running"]).ok();

    cluster.members = cluster.first_members(1);
    let data = cluster.data(1).display().to_string();
    for backup in ["stopped", "running"] {
        cluster.kill_all();
        cluster.lose(1);
        let members = &cluster.members;
        cluster.run(&["restore", "--from", backup, "--data", &data, "--members", members]).ok();
        cluster.spawn_auto(1, &[]);
        assert_has_rows(&cluster);
    }
}

#[test]
fn bad_keys_and_sources_are_refused() {
    let cluster = start();
    for key in [String::new(), "k".repeat(65_536)] {
        cluster.run(&["put", &key, "blue"]).fails_last(1, &["1 to 65,535 bytes"]);
        cluster.run(&["get", &key]).fails_last(1, &["no such key"]);
    }
    let import = || cluster.run(&["import", "--from", "old", "--keyspace", "items"]);
    import().fails_last(2, &["no fjall database"]);
    let database = fjall::Database::builder(cluster.path("old")).open().unwrap();
    import().fails_last(2, &["another program has it open"]);
    drop(database);
    import().fails_last(2, &["no keyspace"]);
}
