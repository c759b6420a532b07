//! Tests of the program `mapreduce-example` with real processes, signals and exit codes.

mod bad_input;
#[cfg(feature = "cloud")]
mod buckets;
mod cluster;
mod crashes;
mod dashboard;
mod full_disk;
mod hangs;
mod operator;
mod runs;
mod staged;
mod stored;
mod tls;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use mapreduce_example::data::{Stores, splits};
use mapreduce_example::job::Registry;
use mapreduce_example::sequential;
use mapreduce_example::task::JobSpec;
use test_support::{Process, Ran, short_or_long};

const PROGRAM: &str = env!("CARGO_BIN_EXE_mapreduce-example");

/// A program that offers the jobs of the library and two jobs of its own. Its source is in
/// `tests/it/program`.
const OWN_JOBS: &str = env!("CARGO_BIN_EXE_mapreduce-own-jobs");

/// Returns Shakespeare's histories, which have 1.1 MB.
fn whole_book() -> &'static str {
    std::str::from_utf8(kv_example::demo::TEXT).unwrap()
}

/// Returns the input of the tests in which its size does not matter.
fn book() -> &'static str {
    let whole = whole_book();
    short_or_long(&whole[..50_000], whole)
}

/// A temporary folder. The inputs of a job are in its subfolder `in`. The job writes its results to
/// the subfolder `out`.
struct Folder {
    dir: tempfile::TempDir,
}

impl Folder {
    fn of_the_book(files: usize, times: usize) -> Folder {
        Folder::of_text(book(), files, times)
    }

    /// Distributes the lines of `text` over `files` input files. Each file contains its lines `times` times.
    fn of_text(text: &str, files: usize, times: usize) -> Folder {
        let folder = Folder { dir: tempfile::tempdir().unwrap() };
        std::fs::create_dir(folder.dir.path().join("in")).unwrap();
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        let each = lines.len().div_ceil(files);
        for (number, lines) in lines.chunks(each).enumerate() {
            std::fs::write(folder.input(number), lines.concat().repeat(times)).unwrap();
        }
        folder
    }

    fn input(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("in/{number}.txt"))
    }

    fn pattern(&self) -> String {
        self.dir.path().join("in/*.txt").display().to_string()
    }

    fn output(&self) -> String {
        self.dir.path().join("out").display().to_string()
    }

    /// Returns the command `run` of `program`, for a job with the inputs and the output of this folder.
    fn command(&self, program: &str, job: &str, more: &[&str]) -> Command {
        let args = ["run", "--job", job, "--input", &self.pattern(), "--output", &self.output()];
        test_support::client_command(program, &[&args[..], more].concat())
    }

    fn run(&self, job: &str, more: &[&str]) -> Ran {
        Process::start(&mut self.command(PROGRAM, job, more)).end()
    }

    /// Starts the job `clumsy`, which misbehaves as `how` says.
    fn start_clumsy(&self, how: &str, more: &[&str]) -> Process {
        Process::start(
            self.command(OWN_JOBS, "clumsy", more).args(["--arg", &format!("how={how}")]),
        )
    }

    /// Returns the lines that the job must produce, sorted by their bytes.
    fn expected(&self, job: &str, arguments: &[(&str, &str)]) -> Vec<String> {
        let mut lines = self.in_order(job, arguments);
        lines.sort();
        lines
    }

    /// Returns the lines that the job must produce, in the order that the job defines. They are
    /// computed in this process, without a coordinator or workers.
    fn in_order(&self, job: &str, arguments: &[(&str, &str)]) -> Vec<String> {
        let stores = Stores::new();
        let arguments: BTreeMap<_, _> =
            arguments.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let folder = self.dir.path().join("in").display().to_string();
        let spec = JobSpec {
            job: job.to_owned(),
            inputs: splits(&stores, &[folder], u64::MAX, &arguments).unwrap(),
            arguments,
            output: self.output(),
            reducers: 1,
            failures_max: 1,
            token: 0,
        };
        let found = sequential::run(&Registry::shipped(), &spec, &stores).unwrap();
        String::from_utf8(found).unwrap().lines().map(str::to_owned).collect()
    }

    /// The lines of all result files, sorted.
    fn results(&self) -> Vec<String> {
        let mut text = Vec::new();
        for entry in std::fs::read_dir(self.output()).unwrap() {
            let path = entry.unwrap().path();
            if path.file_name().unwrap().to_str().unwrap().starts_with("part-") {
                text.extend(std::fs::read(path).unwrap());
            }
        }
        sorted(&text)
    }

    /// The names of all entries in the output folder. Empty if the folder is missing.
    fn left(&self) -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(self.output()) else { return Vec::new() };
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    /// Checks that the results are correct, that the success file exists, and that no intermediate
    /// files remain.
    #[track_caller]
    fn assert_is_done(&self, job: &str, arguments: &[(&str, &str)]) {
        self.assert_has_results(&self.expected(job, arguments));
    }

    /// Like [`Folder::assert_is_done`], with the sorted lines that the job must produce.
    #[track_caller]
    fn assert_has_results(&self, expected: &[String]) {
        assert!(self.results() == expected, "the results differ");
        self.assert_nothing_is_left();
    }

    /// Checks that the output folder contains the success file, which marks the results as
    /// complete, but no intermediate files.
    #[track_caller]
    fn assert_nothing_is_left(&self) {
        let path = |name: &str| Path::new(&self.output()).join(name);
        assert!(path("_SUCCESS").exists());
        let left = path("_mapreduce");
        assert!(!left.exists(), "{:?}", left.read_dir().map(Vec::from_iter));
    }
}

fn sorted(text: &[u8]) -> Vec<String> {
    let text = String::from_utf8(text.to_vec()).unwrap();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

fn run(args: &[&str]) -> Ran {
    start(PROGRAM, args).end()
}

fn start(program: &str, args: &[&str]) -> Process {
    Process::start(&mut test_support::client_command(program, args))
}

fn start_command(command: &mut Command) -> Process {
    Process::start(command.env_remove("RUST_LOG"))
}

/// Returns the ID of a child process, which the command `run` prints on stderr. `who` is the name of
/// the child, such as `worker 1`. If `before` is the ID of an earlier process with this name, waits
/// for the process that replaces it.
#[track_caller]
fn child_of(run: &Process, who: &str, before: Option<u32>) -> u32 {
    let mut is_later = before.is_none();
    run.hears(|line| {
        let process = line.strip_prefix(who)?.strip_prefix(" is process ")?.parse().ok()?;
        let found = is_later.then_some(process);
        is_later |= before == Some(process);
        found
    })
}
