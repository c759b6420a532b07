//! Nodes open the databases of earlier releases, and work together with their nodes.
//!
//! Each archive in `stored` has the directories of three killed nodes, a backup, and the answer to the
//! query `Bestsellers`. The command with the name `released-1` has received 7 pieces of `once`.

use std::fs;
use std::path::Path;
use std::process::Command;

use futures::future::join_all;
use raft_rsm::{NodeId, block_on};
use test_support::{Process, Ran, eventually, released};

use super::{STOCK, Site, propose, receive, ship};
use crate::Query;

const IDS: [u64; 3] = [1, 2, 3];

/// The name of each release, and its data.
const RELEASES: [(&str, &[u8]); 3] = [
    ("0.1.2", include_bytes!("stored/0.1.2.tar.gz")),
    ("0.1.3", include_bytes!("stored/0.1.3.tar.gz")),
    ("0.1.4", include_bytes!("stored/0.1.4.tar.gz")),
];

/// Returns stopped nodes with the stored data, at new addresses.
fn stored_site(archive: &[u8], count: u64) -> Site {
    let site = Site::empty(count);
    released::unpack(archive, site.dir.path());
    for id in 1..=count {
        fs::rename(site.path(&format!("n{id}")), site.path(&format!("node{id}"))).unwrap();
    }
    site
}

#[track_caller]
fn assert_is_complete(site: &Site) {
    let query = |query| eventually("an answer", || block_on(site.client.query(&query)).ok());
    let expected = fs::read_to_string(site.path("bestsellers.json")).unwrap();
    assert_eq!(serde_json::to_string(&query(Query::Bestsellers)).unwrap(), expected.trim_end());
    // The bookmark has the name of the command, so the repetition changes nothing.
    assert_eq!(block_on(propose(&site.client, "released-1", receive("once", 7))), [7]);
    assert_eq!(query(Query::Stock("once".to_owned())).unwrap(), [("once".to_owned(), 7)]);
}

#[test]
fn nodes_open_complete_databases_of_each_release() {
    for (_, archive) in RELEASES {
        let mut site = stored_site(archive, 3);
        // At the second start, the current program has written to the databases.
        for _ in 0..2 {
            IDS.into_iter().for_each(|id| site.start(id));
            assert_is_complete(&site);
            site.common_dump();
            site.nodes.clear();
        }
    }
}

/// The node gets its state from the snapshot in the backup. That of release 0.1.2 is an image in format 1.
#[test]
fn backup_of_each_release_is_restored_completely() {
    for (_, archive) in RELEASES {
        let mut site = stored_site(archive, 1);
        fs::remove_dir_all(site.path("node1")).unwrap();
        let restore = format!("restore --from backup --data node1 --members {}", site.members);
        Ran::of(&mut site.command(&restore)).ok();
        site.start(1);
        assert_is_complete(&site);
    }
}

fn start_with(site: &mut Site, id: u64, program: &Path) {
    let mut command = Command::new(program);
    command.args(site.node_line(id).split(' ')).current_dir(site.dir.path());
    site.nodes.insert(id, Process::start(&mut command));
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_and_return_keep_the_databases_equal() {
    exchange_programs(&RELEASES);
}

#[test]
#[ignore = "it needs a program that .ci/guest builds"]
fn mixed_versions_of_rusqlite_keep_the_databases_equal() {
    let [.., (_, archive)] = RELEASES;
    exchange_programs(&[("lowest-rusqlite", archive)]);
}

/// Moves a cluster from each of these programs to the current one, back, and forth again, one node at a time.
fn exchange_programs(programs: &[(&str, &[u8])]) {
    for &(release, archive) in programs {
        // A node that is down for this many commands needs a snapshot.
        const ORDERS: u64 = 2_000;
        let old = released::program("inventory", release);
        let mut site = stored_site(archive, 3);
        IDS.into_iter().for_each(|id| start_with(&mut site, id, &old));
        assert_is_complete(&site);
        block_on(propose(&site.client, "stock", receive("bolt", STOCK)));
        let mut shipped = 0;
        // The first upgrade holds the version of the library back, which keeps the way back open.
        for options in [Some(" --version-max 2"), None, Some("")] {
            for id in IDS {
                site.nodes.remove(&id);
                for _ in 0..ORDERS / 100 {
                    block_on(join_all(
                        (shipped..shipped + 100).map(|order| ship(&site.client, order)),
                    ));
                    shipped += 100;
                }
                match options {
                    Some(options) => site.start_with_options(id, options),
                    None => start_with(&mut site, id, &old),
                }
                site.common_dump();
                // This node leads while the next one is down, and sends it the snapshot.
                let mut transfer = Command::new(&old);
                transfer.args(["transfer", "--to", &id.to_string(), "--cluster", &site.members]);
                eventually("the node leads", || {
                    (Ran::of(&mut transfer).code == Some(0)).then_some(())
                });
            }
        }
        assert_eq!(site.stock(), i64::from(STOCK) - i64::try_from(shipped).unwrap());
        for id in IDS {
            let status = || {
                block_on(site.client.status(NodeId(id))).ok().filter(|it| it.library_version == 3)
            };
            assert_eq!(eventually("the version of the library", status).diverged, None);
        }
    }
}
