//! Tests with a full disk. They simulate it by a limit on the size of each file: the system refuses
//! writes beyond this limit.

use std::path::{Path, PathBuf};

use test_support::{Process, wait_until};

use super::cluster::{Cluster, job_of};
use super::{Folder, PROGRAM, start, whole_book};

/// Returns a shell script that runs its arguments as a command. The command cannot write files of
/// more than `blocks` times 512 bytes.
fn on_a_full_disk(blocks: u32) -> String {
    format!("trap '' XFSZ; ulimit -f {blocks}; exec \"$0\" \"$@\"")
}

fn full_worker(cluster: &Cluster, blocks: u32) -> Process {
    cluster.worker_by(&["sh", "-c", &on_a_full_disk(blocks)], &["--slots", "1"])
}

/// Returns all files in a folder and its subfolders.
fn files(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(folder) else { return Vec::new() };
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the names of the intermediate files, except the file `owner`.
fn between(folder: &Folder) -> Vec<String> {
    let files = files(&Path::new(&folder.output()).join("_mapreduce"));
    let names = files.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned());
    let mut names: Vec<String> = names.filter(|name| name != "owner").collect();
    names.sort();
    names
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn full_disk_fails_job_in_map_phase() {
    let cluster = Cluster::start();
    let worker = full_worker(&cluster, 4);
    let folder = Folder::of_the_book(2, 1);
    let job = job_of(&cluster.submit(&folder, &["--json", "--failures", "2"]).ok());
    let status = cluster.end_of(&job);
    let error = status["error"].as_str().unwrap_or_default();
    let place = format!("{}/_mapreduce/", folder.output());
    for part in ["map task ", "attempt 2 (word-count)", &place, "too large"] {
        assert!(error.contains(part), "no {part:?} in {status}");
    }
    assert_eq!(folder.left(), ["_mapreduce"]);
    assert_eq!(between(&folder), [""; 0], "partly written files remain");

    let small = Folder::of_the_book(1, 1);
    std::fs::write(small.input(0), "a few words\n").unwrap();
    cluster.submit(&small, &["--wait"]).ok();
    small.assert_is_done("word-count", &[]);
    drop(worker);
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn full_disk_fails_job_in_reduce_phase() {
    let cluster = Cluster::start();
    let _worker = full_worker(&cluster, 1000);
    let folder = Folder::of_text(whole_book(), 8, 1);
    let pattern = folder.pattern();
    let output = folder.output();
    let args =
        ["submit", "--job", "sort", "--input", &pattern, "--output", &output, "--reducers", "1"];
    let submit = cluster.run(&[&args[..], &["--json", "--failures", "2"]].concat());
    let status = cluster.end_of(&job_of(&submit.ok()));
    let error = status["error"].as_str().unwrap_or_default();
    let place = format!("{output}/_mapreduce/");
    for part in ["reduce task 0, attempt 2 (sort)", &place, "too large"] {
        assert!(error.contains(part), "no {part:?} in {status}");
    }
    assert_eq!(folder.left(), ["_mapreduce"]);
    let names = between(&folder);
    assert!(names.iter().all(|name| name.starts_with("map-")), "{names:?}");
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn healthy_worker_takes_over_after_full_disk() {
    let cluster = Cluster::start();
    let full = full_worker(&cluster, 4);
    let folder = Folder::of_the_book(4, 1);
    let job = job_of(&cluster.submit(&folder, &["--json", "--failures", "100"]).ok());
    wait_until("a failure", || {
        cluster.job(&job)["failures"].as_array().is_some_and(|all| !all.is_empty())
    });
    let _healthy = cluster.worker("1");
    assert_eq!(cluster.end_of(&job)["state"], "succeeded");
    folder.assert_is_done("word-count", &[]);
    drop(full);
}

/// Each result file is smaller than the limit, but the merged file would exceed it.
#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_keeps_results_when_merge_fills_disk() {
    let folder = Folder::of_text(whole_book(), 8, 1);
    let pattern = folder.pattern();
    let output = folder.output();
    let script = on_a_full_disk(1000);
    let command = ["-c", &script, PROGRAM, "run", "--job", "sort", "--reducers", "8"];
    let args = [&command[..], &["--input", &pattern, "--output", &output]].concat();
    let ran = start("sh", &args).end();
    let merged = format!("{output}/merged: ");
    ran.fails_last(
        2,
        &[&format!("the results are in {output}"), "cannot be merged", &merged, "too large"],
    );
    folder.assert_is_done("sort", &[]);
    assert_eq!(
        folder.left().len(),
        9,
        "expected eight results and `_SUCCESS`: {:?}",
        folder.left()
    );
}
