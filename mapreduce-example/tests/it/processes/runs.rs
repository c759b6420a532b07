//! Tests of the command `run` without faults.

use std::io::Write;
use std::process::{Command, Stdio};

use flate2::Compression;
use flate2::write::GzEncoder;

use super::{Folder, OWN_JOBS, PROGRAM, book, run, start_command, whole_book};

#[track_caller]
fn runs(text: &str, job: &str, arguments: &[(&str, &str)], more: &[&str]) {
    let folder = Folder::of_text(text, 8, 1);
    let mut command = folder.command(PROGRAM, job, more);
    for (name, value) in arguments {
        command.args(["--arg", &format!("{name}={value}")]);
    }
    let ran = start_command(&mut command).end().ok();
    assert!(ran.text().contains("8 splits"), "{ran:?}");
    let mut expected = folder.in_order(job, arguments);
    // The file `merged` must have the order that the job defines.
    let merged = std::fs::read_to_string(format!("{}/merged", folder.output())).unwrap();
    assert!(merged.lines().eq(&expected), "{job} is not in order");
    expected.sort();
    folder.assert_has_results(&expected);
}

#[test]
fn run_counts_words() {
    runs(whole_book(), "word-count", &[], &["--workers", "3", "--reducers", "10"]);
}

#[test]
fn name_of_working_directory_is_no_pattern() {
    let folder = tempfile::Builder::new().prefix("texts[1]").tempdir().unwrap();
    std::fs::write(folder.path().join("a.txt"), "word\n").unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(["run", "--job", "word-count", "--input", "*.txt", "--output", "out"]);
    start_command(command.current_dir(folder.path())).end().ok();
    assert_eq!(std::fs::read_to_string(folder.path().join("out/merged")).unwrap(), "word 1\n");
}

#[test]
fn run_builds_inverted_index() {
    runs(book(), "inverted-index", &[], &["--workers", "2"]);
}

#[test]
fn run_supports_grep_top_n_and_sort() {
    runs(book(), "grep", &[("pattern", "(?i)king")], &["--workers", "1", "--slots", "2"]);
    runs(book(), "top-n", &[("n", "20")], &[]);
    runs(book(), "sort", &[], &["--reducers", "4", "--coordinators", "3"]);
}

/// The input is a folder with a compressed file and a file in UTF-16.
#[test]
fn run_reads_folder_of_mixed_files() {
    let folder = Folder::of_the_book(1, 1);
    let input = folder.dir.path().join("mixed");
    let output = folder.output();
    std::fs::create_dir(&input).unwrap();
    let mut packed = GzEncoder::new(Vec::new(), Compression::default());
    packed.write_all(b"one two\n").unwrap();
    std::fs::write(input.join("a"), packed.finish().unwrap()).unwrap();
    std::fs::write(input.join("b"), b"\xFF\xFEt\0w\0o\0\n\0").unwrap();
    let input = input.to_str().unwrap();
    let args = ["run", "--job", "word-count", "--input", input, "--output", &output, "--force"];
    for _ in 0..2 {
        run(&args).ok();
        assert_eq!(folder.results(), ["one 1", "two 2"]);
    }
    run(&[&args[..6], &[input, "--force"]].concat())
        .fails_last(2, &["mixed/a is in the output folder"]);
}

#[test]
fn sorted_result_files_are_in_order() {
    let folder = Folder::of_the_book(3, 1);
    folder.run("sort", &["--reducers", "5"]).ok();
    let output = folder.output();
    let parts = (0..5).map(|n| std::fs::read_to_string(format!("{output}/part-{n:05}")).unwrap());
    let text: String = parts.collect();
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines.is_sorted() && lines.len() > 1_000, "{} lines", lines.len());
    assert_eq!(std::fs::read_to_string(format!("{output}/merged")).unwrap(), text);
}

#[test]
fn run_prints_json_report() {
    let folder = Folder::of_the_book(2, 1);
    let report = folder.run("word-count", &["--json"]).ok().json();
    assert_eq!((&report["maps"], &report["reduces"]), (&2.into(), &10.into()), "{report}");
    assert_eq!(report["processes_started_again"], 0);
    assert_eq!(report["bytes_in"], book().len());
}

#[test]
fn run_clears_only_files_of_a_job_and_only_with_force() {
    let folder = Folder::of_the_book(1, 1);
    let output = folder.output();
    std::fs::create_dir(&output).unwrap();
    std::fs::write(format!("{output}/old"), "old").unwrap();
    let refused = folder.run("word-count", &[]);
    assert!(!refused.stderr.contains("--force"), "{refused:?}");
    refused.fails_last(2, &[&output, "not empty", "\"old\"", "new folder"]);
    folder.run("word-count", &["--force"]).fails_last(2, &["\"old\"", "new folder"]);
    std::fs::create_dir(format!("{output}/_mapreduce")).unwrap();
    std::fs::rename(format!("{output}/old"), format!("{output}/part-99999")).unwrap();
    folder.run("word-count", &["--force"]).ok();
    folder.assert_is_done("word-count", &[]);
    assert!(!std::fs::exists(format!("{output}/part-99999")).unwrap());
    folder.run("word-count", &[]).fails_last(2, &[&output, "results of a job", "--force"]);
}

#[test]
fn run_takes_several_inputs_and_options_for_their_text() {
    let folder = Folder::of_the_book(2, 1);
    let inputs = [0, 1].map(|number| folder.input(number).display().to_string());
    std::fs::write(&inputs[0], b"\xA3\xF3d\x9F\rb\n").unwrap();
    std::fs::write(&inputs[1], "\u{FEFF}Å\n").unwrap();
    let output = folder.output();
    let args =
        ["run", "--job", "sort", "--force", "--input", &inputs[0], &inputs[1], "--output", &output];
    run(&args).fails_last(2, &["0.txt: byte 0 is not valid UTF-8", "--encoding"]);
    let args = [&args[..], &["--encoding", "cp1250"]].concat();
    run(&args).ok();
    assert_eq!(folder.results(), ["Å", "Łódź\rb"]);
    run(&[&args[..], &["--line-ends", "cr"]].concat()).ok();
    assert_eq!(folder.results(), ["b", "Å", "Łódź"]);
}

/// `run --force` must find these errors before it deletes anything: an input is in the output
/// folder, directly or through a symbolic link; the job has too many tasks; the folder for
/// temporary files is missing.
#[cfg(unix)]
#[test]
fn rejected_run_deletes_no_inputs_or_results() {
    let folder = Folder::of_the_book(2, 1);
    let link = folder.dir.path().join("link");
    let inputs = folder.dir.path().join("in");
    std::os::unix::fs::symlink(&inputs, &link).unwrap();
    let pattern = folder.pattern();
    let link = link.display().to_string();
    let linked = format!("{link}/*.txt");
    for (input, output) in [(&pattern, link), (&linked, inputs.display().to_string())] {
        let args = ["run", "--job", "word-count", "--input", input, "--output", &output, "--force"];
        run(&args).fails_last(2, &["0.txt is in the output folder", &output]);
        assert!(folder.input(0).exists() && folder.input(1).exists());
    }
    let old = format!("{}/_mapreduce/old", folder.output());
    std::fs::create_dir_all(format!("{}/_mapreduce", folder.output())).unwrap();
    std::fs::write(&old, "old").unwrap();
    // Each option is valid by itself, but 95,000 map tasks and 10,000 reduce tasks together exceed
    // the limit.
    std::fs::write(folder.input(0), "x".repeat(95_000)).unwrap();
    std::fs::write(folder.input(1), "").unwrap();
    folder
        .run("word-count", &["--force", "--split-bytes", "1", "--reducers", "10000"])
        .fails_last(1, &["at most 100000 tasks"]);
    let nowhere = folder.dir.path().join("nowhere");
    let mut command = folder.command(PROGRAM, "word-count", &["--force"]);
    let ran = start_command(command.env("TMPDIR", &nowhere)).end();
    ran.fails_last(2, &["temporary folder", nowhere.to_str().unwrap()]);
    assert!(std::fs::exists(old).unwrap());
}

/// The job starts a process that keeps the worker's stdout open. `run` must not wait until this
/// process ends.
#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_ends_while_child_process_of_job_lives() {
    let folder = Folder::of_the_book(2, 1);
    let mut running = folder.start_clumsy("process stays", &[]);
    running.wait();
    running.end().ok();
}

/// The job prints on the worker's stdout, and `run` forwards this text to stderr. The worker then
/// reports its CPU time on the same stdout, and `run` must still recognize this report.
#[test]
fn run_forwards_large_output_of_job() {
    let folder = Folder::of_the_book(2, 1);
    let mut running = folder.start_clumsy("prints", &["--json"]);
    running.wait();
    let ran = running.end().ok();
    let report = ran.json();
    assert_eq!(report["processes_started_again"], 0, "{report}");
    #[cfg(unix)]
    assert!(report["workers_cpu_seconds"].as_f64() > Some(0.0), "{report}");
    assert!(ran.stderr.contains("printed on stdout"), "{} bytes", ran.stderr.len());
}

/// The program prints the text in `GREETING` before it calls the library. In each child process,
/// this text therefore precedes the line that reports that the process is ready.
#[test]
fn run_accepts_output_before_ready_line() {
    let folder = Folder::of_the_book(2, 1);
    let mut command = folder.command(OWN_JOBS, "word-count", &[]);
    let ran = start_command(command.env("GREETING", "good\nmorning, ")).end();
    // `run` prints the lines of its processes as they arrive, so other lines may appear between the
    // expected ones.
    let stderr = ran.ok().stderr;
    assert!(stderr.contains("good\n") && stderr.contains("morning, "), "{stderr}");
    folder.assert_is_done("word-count", &[]);
}

#[test]
fn run_accepts_paths_with_parent_folders() {
    let folder = Folder::of_the_book(2, 1);
    let dir = folder.dir.path().display().to_string();
    let input = format!("{dir}/in/../in/*.txt");
    let output = format!("{dir}/in/../out");
    run(&["run", "--job", "word-count", "--input", &input, "--output", &output]).ok();
    folder.assert_is_done("word-count", &[]);
}

/// `/dev/full` behaves like a file on a full disk.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /dev/full")]
fn command_fails_if_stdout_is_full() {
    let folder = Folder::of_the_book(1, 1);
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut command = folder.command(PROGRAM, "word-count", &[]);
    let ran = command.stdin(Stdio::null()).stdout(full).output().unwrap();
    let stderr = String::from_utf8(ran.stderr).unwrap();
    assert_eq!(ran.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("error: the job is done: cannot write to stdout"), "{stderr}");
    folder.assert_is_done("word-count", &[]);
}

/// The reader of stderr has ended, as with `2>&1 | head`. The messages of `run` are lost, but the
/// job must succeed.
#[test]
fn run_continues_with_closed_stderr() {
    let folder = Folder::of_the_book(2, 1);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = folder.command(PROGRAM, "word-count", &[]);
    let status =
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(writer).status().unwrap();
    assert_eq!(status.code(), Some(0));
    folder.assert_is_done("word-count", &[]);
}

#[test]
fn job_says_that_all_inputs_are_empty() {
    let folder = Folder::of_text("a line\n", 1, 0);
    let ran = folder.run("word-count", &["--workers", "1"]).ok();
    assert!(ran.stderr.contains("all inputs are empty"), "{ran:?}");
}
