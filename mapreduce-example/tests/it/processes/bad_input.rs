//! Tests of invalid commands, invalid inputs, and jobs with errors. Each error message is one line
//! that says what is wrong and where. After an invalid command, no job starts.

use super::cluster::{Cluster, job_of};
use super::{Folder, OWN_JOBS, PROGRAM, run};

#[test]
fn run_rejects_missing_inputs() {
    let folder = Folder::of_the_book(1, 1);
    let nothing = folder.dir.path().join("nothing/*.txt").display().to_string();
    let output = folder.output();
    run(&["run", "--job", "word-count", "--input", &nothing, "--output", &output])
        .fails_last(2, &["nothing/*.txt", "no file matches"]);
    let missing = folder.dir.path().join("missing.txt").display().to_string();
    run(&["run", "--job", "word-count", "--input", &missing, "--output", &output])
        .fails_last(2, &["missing.txt"]);
    run(&["run", "--job", "word-count", "--input", &folder.pattern(), "--output", "memory:///x"])
        .fails_last(2, &["memory:///x", "each process"]);
    assert!(!std::fs::exists(&output).unwrap());
}

#[test]
fn run_rejects_invalid_jobs_and_arguments() {
    let folder = Folder::of_the_book(1, 1);
    folder.run("word-cuont", &[]).fails_last(2, &["word-cuont", "word-count"]);
    folder.run("grep", &[]).fails_last(2, &["grep", "pattern"]);
    folder.run("grep", &["--arg", "pattern=("]).fails_last(2, &["grep"]);
    folder.run("grep", &["--arg", "pattern=a", "--arg", "colour=red"]).fails_last(2, &["colour"]);
    folder.run("top-n", &["--arg", "n=many"]).fails_last(2, &["top-n", "many"]);
    folder.run("top-n", &["--arg", "n=3", "--reducers", "2"]).fails_last(2, &["top-n", "2"]);
    assert!(!std::fs::exists(folder.output()).unwrap());
}

#[test]
fn errors_show_names_as_typed() {
    let folder = Folder::of_the_book(1, 1);
    folder.run("शब्द", &[]).fails_last(2, &["there is no job \"शब्द\""]);
    folder.run("grep", &["--arg", r"pattern=\d("]).fails_last(2, &[r#"pattern "\d(""#]);
    run(&["run", "--job", "word-count", "--input", "./no file", "--output", &folder.output()])
        .fails_last(2, &["error: ./no file: there is no such file"]);
}

#[test]
fn job_error_names_task_and_input_or_key() {
    let in_map = ["map task 1, attempt 1 (clumsy): ", "/in/1.txt, bytes 0 to ", ": "];
    let in_reduce = ["reduce task 0, attempt 1 (clumsy): ", "key \"red\": "];
    for (how, place, why) in [
        ("panic in map", &in_map[..], "from byte 0 on: it panicked: on purpose"),
        ("error in map", &in_map, "from byte 0 on: it would not"),
        ("long key", &in_map, "a key of 5242884 bytes, \"kkkk"),
        (
            "long value",
            &in_map,
            "a value of 5242884 bytes for the key \"blue\": the limit is 4194304",
        ),
        ("panic in reduce", &in_reduce, "it panicked: on purpose"),
        ("error in reduce", &in_reduce, "it would not"),
        ("panic in line", &in_reduce, "it panicked: on purpose"),
        ("error in line", &in_reduce, "it would not"),
    ] {
        let folder = Folder::of_the_book(2, 1);
        let ran = folder.start_clumsy(how, &["--failures", "1", "--reducers", "1"]).end();
        ran.fails_last(1, &[&["job ", why], place].concat());
        assert_eq!(folder.left(), [""; 0], "{how}");
    }
}

/// The job's `compare_lines` panics when `run` merges the result files into one. The result files
/// stay, and the error names their folder.
#[test]
fn panic_in_line_comparison_fails_merge() {
    let folder = Folder::of_the_book(2, 1);
    let ran = folder.start_clumsy("panic in merge", &[]).end();
    ran.fails_last(2, &[&folder.output(), "cannot be merged (clumsy): it panicked: on purpose"]);
    folder.assert_nothing_is_left();
    assert!(!folder.left().contains(&"merged".to_owned()));
}

/// The job ends the worker's process in each map task. The workers cannot report this, so the error
/// comes from the coordinator.
#[test]
fn job_error_names_task_that_kills_workers() {
    let folder = Folder::of_the_book(30, 1);
    let ran = folder.start_clumsy("exit in each map", &["--failures", "1", "--workers", "2"]).end();
    ran.fails_last(1, &["map task ", "clumsy: ", ".txt, bytes 0 to ", "was lost"]);
    assert_eq!(folder.left(), [""; 0]);
}

#[test]
fn status_prints_each_error_on_one_line() {
    let cluster = Cluster::of(OWN_JOBS, 1);
    let folder = Folder::of_the_book(2, 1);
    let pattern = folder.pattern();
    let output = folder.output();
    let args =
        ["submit", "--job", "clumsy", "--arg", "how=panic of two lines", "--input", &pattern];
    let args = [&args[..], &["--output", &output, "--failures", "1", "--json"]].concat();
    let job = job_of(&cluster.run(&args).ok());
    let _worker = cluster.worker("1");
    let status = cluster.end_of(&job);
    assert!(status["error"].as_str().is_some_and(|error| error.ends_with("on\npurpose")));
    let ran = cluster.run(&["status", &job]).ok();
    assert_eq!(ran.text().matches("it panicked: on purpose").count(), 2, "{ran:?}");
}

#[test]
fn cli_rejects_invalid_options() {
    let folder = Folder::of_the_book(1, 1);
    for more in [
        &["--reducers", "0"][..],
        &["--workers", "0"],
        &["--slots", "x"],
        &["--split-bytes", "0"],
        &["--failures", "0"],
        &["--coordinators", "8"],
        &["--arg", "nonsense"],
        &["--wait"],
    ] {
        let ran = folder.run("word-count", more);
        assert_eq!(ran.code, Some(2), "{more:?}: {ran:?}");
        assert!(ran.stderr.starts_with("error: "), "{more:?}: {ran:?}");
    }
    for args in [&["status", "--cluster", "nonsense", "1"][..], &["jobs"], &["worker"], &[]] {
        assert_eq!(run(args).code, Some(2), "{args:?}");
    }
    let help = run(&["run", "--help"]).ok();
    assert!(help.text().contains("inverted-index") && help.text().contains("--arg pattern="));
}

#[test]
fn cli_reports_unreachable_coordinator() {
    let folder = Folder::of_the_book(1, 1);
    let pattern = folder.pattern();
    let output = folder.output();
    let cluster = ["--cluster", "1=127.0.0.1:1", "--timeout", "3"];
    let submit = ["--job", "word-count", "--input", &pattern, "--output", &output];
    run(&[&["submit"], &cluster[..], &submit].concat()).fails_last(2, &["127.0.0.1:1"]);
    run(&[&["jobs"], &cluster[..]].concat()).fails_last(2, &["127.0.0.1:1"]);
}

#[test]
fn coordinator_rejects_missing_data_directory() {
    let cluster = Cluster::new(PROGRAM, 1);
    cluster.refused_start(1, &[]).fails_last(2, &[&cluster.path("node1")]);
}

/// If both jobs wrote to the same folder, their results would be mixed.
#[test]
fn job_fails_when_output_belongs_to_another_job() {
    let folder = Folder::of_the_book(1, 1);
    let owner = std::path::Path::new(&folder.output()).join("_mapreduce/owner");
    std::fs::create_dir_all(owner.parent().unwrap()).unwrap();
    folder.run("word-count", &[]).fails_last(2, &["not empty"]);
    // The folder is empty when `submit` checks it. Then another job claims it by creating the file
    // `owner`, before a worker of this job can do so.
    std::fs::remove_dir_all(folder.output()).unwrap();
    let cluster = Cluster::start();
    let job = job_of(&cluster.submit(&folder, &["--json", "--failures", "1"]).ok());
    std::fs::create_dir_all(owner.parent().unwrap()).unwrap();
    std::fs::File::create_new(&owner).unwrap();
    let _worker = cluster.worker("1");
    let status = cluster.end_of(&job);
    let error = status["error"].as_str().unwrap_or_default();
    assert!(error.contains("another job writes into"), "{status}");
    assert!(error.contains(&folder.output()), "{status}");
    assert!(owner.exists(), "the other job's claim was deleted");
}
