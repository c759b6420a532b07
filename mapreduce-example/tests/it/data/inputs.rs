//! Tests which files a pattern selects, and how they are split.

#[cfg(target_os = "linux")]
use std::ffi::OsStr;
use std::fs;
#[cfg(target_os = "linux")]
use std::os::unix::ffi::OsStrExt;
#[cfg(unix)]
use std::os::unix::fs::symlink;
use std::path::Path;
#[cfg(target_os = "linux")]
use std::process::Command;

use mapreduce_example::data::{InputError, Stores, splits};
use mapreduce_example::execute::Limits;
use mapreduce_example::task::Split;
use tempfile::tempdir;

use super::harness::{Harness, JobRequest};

fn files(dir: &Path) {
    for (name, bytes) in [
        ("b.txt", 10),
        ("a.txt", 25),
        ("c.dat", 3),
        (".d.txt", 3),
        ("e[1].txt", 4),
        ("empty.log", 0),
    ] {
        fs::write(dir.join(name), vec![b'x'; bytes]).unwrap();
    }
    for folder in ["one", "two"] {
        fs::create_dir(dir.join(folder)).unwrap();
        fs::write(dir.join(folder).join("same.txt"), b"x").unwrap();
    }
    fs::write(dir.join("with space ü.csv"), b"x").unwrap();
}

/// Returns the splits of all files in `dir` that match the patterns, with at most 10 bytes each. A
/// split is a path relative to `dir`, an offset and a length.
fn of(dir: &Path, patterns: &[&str]) -> Result<Vec<(String, u64, u64)>, InputError> {
    let patterns: Vec<String> =
        patterns.iter().map(|pattern| format!("{}/{pattern}", dir.display())).collect();
    let stores = Stores::new();
    let relative = |Split { input, offset, len }: Split| {
        let path = stores.locate(&input).unwrap().local_path().unwrap();
        (path.strip_prefix(dir).unwrap().to_str().unwrap().to_owned(), offset, len)
    };
    Ok(splits(&stores, &patterns, 10, &[].into())?.into_iter().map(relative).collect())
}

fn split(name: &str, offset: u64, len: u64) -> (String, u64, u64) {
    (name.to_owned(), offset, len)
}

#[test]
fn patterns_select_files_and_splits_are_equal() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    files(dir);
    let a = [split("a.txt", 0, 9), split("a.txt", 9, 9), split("a.txt", 18, 7)];
    let b = split("b.txt", 0, 10);
    assert_eq!(of(dir, &["[ab].txt"]).unwrap(), [&a[..], std::slice::from_ref(&b)].concat());
    // Each input occurs once, even if several patterns match it. The inputs have the order of the
    // patterns.
    assert_eq!(of(dir, &["b.txt", "?.txt", "b*"]).unwrap(), [&[b][..], &a].concat());
    assert_eq!(
        of(dir, &["*/same.txt"]).unwrap(),
        [split("one/same.txt", 0, 1), split("two/same.txt", 0, 1)]
    );
    assert_eq!(of(dir, &["t*/s*"]).unwrap(), [split("two/same.txt", 0, 1)]);
    assert_eq!(of(dir, &["w* *.csv"]).unwrap(), [split("with space ü.csv", 0, 1)]);
}

#[test]
fn double_wildcard_selects_files_at_every_depth() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    files(dir);
    fs::create_dir_all(dir.join("one/more/.hidden")).unwrap();
    for name in ["one/more/same.txt", "one/more/.hidden/same.txt"] {
        fs::write(dir.join(name), "x").unwrap();
    }
    #[cfg(unix)]
    symlink(dir, dir.join("one/more/back")).unwrap();
    let of = |pattern| {
        let found = of(dir, &[pattern]).unwrap().into_iter();
        found.map(|(name, _, _)| name).collect::<Vec<_>>()
    };
    let all = ["one/more/same.txt", "one/same.txt", "two/same.txt"];
    assert_eq!(of("**/same.txt"), all);
    assert_eq!(of("**/**/s*.txt"), all);
    assert_eq!(of("one/**"), all[..2]);
    assert_eq!(of("one/**/more/*"), all[..1]);
}

#[test]
fn folder_stands_for_all_files_in_it() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir_all(dir.join("in[1]/deep/er")).unwrap();
    fs::create_dir_all(dir.join("in[1]/_mapreduce/7")).unwrap();
    let names = ["_SUCCESS", "merged", "part-00000", ".hidden", "deep/er/merged", "_mapreduce/7/x"];
    for name in names {
        fs::write(dir.join("in[1]").join(name), "x").unwrap();
    }
    // The file `merged` is left out if it is among the results of a job, because it repeats the
    // other results.
    let expected = [split("in[1]/deep/er/merged", 0, 1), split("in[1]/part-00000", 0, 1)];
    assert_eq!(of(dir, &["in[1]"]).unwrap(), expected);
    assert_eq!(of(dir, &["in[1]/"]).unwrap(), expected);
    fs::create_dir(dir.join("empty")).unwrap();
    let text = of(dir, &["empty"]).unwrap_err().to_string();
    assert!(text.contains("empty: no file matches"), "{text}");
}

#[test]
fn results_of_a_job_count_once_however_they_are_named() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir(dir.join("out")).unwrap();
    let all = ["out/_SUCCESS", "out/merged", "out/part-00000", "out/part-00001"];
    for name in all {
        fs::write(dir.join(name), "job 7").unwrap();
    }
    let reads = |inputs: &[&str], names: &[&str]| {
        let expected: Vec<_> = names.iter().map(|name| split(name, 0, 5)).collect();
        assert_eq!(of(dir, inputs).unwrap(), expected, "{inputs:?}");
    };
    for inputs in [&["out/*"][..], &["**"], &["*/[mp]*"], &["out/merged", "out"], &all] {
        reads(inputs, &all[2..]);
    }
    reads(&["*/_SUCCESS"], &all[..1]);
    reads(&["out/[_m]*"], &all[1..2]);
    reads(&all[1..3], &all[1..3]);
    // Hadoop leaves `_SUCCESS` empty, and writes no `merged`. So this one is the user's own file.
    fs::write(dir.join("out/_SUCCESS"), "").unwrap();
    reads(&["out/*"], &all[1..]);
}

#[test]
fn many_small_files_share_splits() {
    let dir = tempdir().unwrap();
    let text = |number: usize| format!("line {number}\n");
    for number in 0..1000 {
        fs::write(dir.path().join(format!("{number:04}")), text(number)).unwrap();
    }
    // The large file has 6 MB in both forms of the test.
    let lines = test_support::short_or_long(100_000, 1_000_000);
    let line = format!("{:1$}\n", "large", 6_000_000 / lines - 1);
    fs::write(dir.path().join("0500"), line.repeat(lines)).unwrap();
    let output = dir.path().join("out").display().to_string();
    let asked = JobRequest {
        output: &output,
        reducers: 3,
        ..JobRequest::new("sort", dir.path().to_str().unwrap())
    };
    let harness = Harness::new(&Stores::new(), &asked, Limits::default());
    assert!((64..130).contains(&harness.maps()), "{} splits", harness.maps());
    assert_eq!(harness.run().records, lines as u64 + 999);
    assert!(harness.parts() == harness.expected());
}

#[test]
fn existing_file_name_with_wildcards_is_literal() {
    let dir = tempdir().unwrap();
    files(dir.path());
    assert_eq!(of(dir.path(), &["e[1].txt"]).unwrap(), [split("e[1].txt", 0, 4)]);
}

#[test]
fn empty_inputs_get_no_split_unless_all_are_empty() {
    let dir = tempdir().unwrap();
    files(dir.path());
    assert_eq!(of(dir.path(), &["*.log", "c.dat"]).unwrap(), [split("c.dat", 0, 3)]);
    assert_eq!(of(dir.path(), &["*.log"]).unwrap(), [split("empty.log", 0, 0)]);
}

#[test]
fn input_errors_name_the_pattern() {
    let dir = tempdir().unwrap();
    files(dir.path());
    for (pattern, words) in [
        ("*.nothing", "*.nothing: no file matches"),
        ("nowhere/*.txt", "nowhere/*.txt: no file matches"),
        ("nothing.txt", "nothing.txt: there is no such file"),
        ("one/**x", "one/**x: recursive wildcards"),
        ("[.txt", "[.txt: invalid range pattern"),
    ] {
        let text = of(dir.path(), &["a.txt", pattern]).unwrap_err().to_string();
        assert!(text.contains(words), "{pattern}: {text}");
    }
    assert_eq!(splits(&Stores::new(), &[], 10, &[].into()), Err(InputError::None));
}

/// A file that a pattern matches must not be skipped silently, since the results would be
/// incomplete.
#[cfg(target_os = "linux")]
#[test]
fn unsupported_files_are_rejected_by_name() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    fs::write(dir.join("notes#1"), "x").unwrap();
    fs::write(dir.join("notes#one"), "x").unwrap();
    assert!(Command::new("mkfifo").arg(dir.join("pipe")).status().unwrap().success());
    symlink("/proc/self/cmdline", dir.join("link")).unwrap();
    symlink(dir.join("nothing"), dir.join("broken")).unwrap();
    fs::write(dir.join(OsStr::from_bytes(b"latin-\xfc")), "x").unwrap();
    fs::write(dir.join("two\nlines"), "x").unwrap();
    for (pattern, words) in [
        ("notes#1", "notes#1: a name that ends with # and digits"),
        ("notes*", "notes#1: a name that ends with # and digits"),
        ("pipe", "pipe: it is no regular file"),
        ("p?pe", "pipe: it is no regular file"),
        ("link", "link: another process finds something else there"),
        ("b*", "broken: there is no such file"),
        ("latin*", ": its name is not UTF-8"),
        ("two*", "two\\nlines\": its name contains a control character"),
        ("two\nlines", "illegal character"),
    ] {
        let text = of(dir, &[pattern]).unwrap_err().to_string();
        assert!(text.contains(words), "{pattern}: {text}");
    }
    assert_eq!(of(dir, &["notes#[!0-9]*"]).unwrap(), [split("notes#one", 0, 1)]);
    let null =
        splits(&Stores::new(), &["/dev/null".to_owned()], 10, &[].into()).unwrap_err().to_string();
    assert!(null.contains("/dev/null: it is no regular file"), "{null}");
}

#[test]
#[cfg_attr(windows, ignore = "Windows forbids these names")]
fn odd_file_names_are_read_and_shown() {
    let dir = tempdir().unwrap();
    let mut names = [
        " space ",
        "%41",
        "a#b",
        "a%20b",
        "back\\slash",
        "c:d",
        "e,f",
        "q'\"",
        "t\u{308}~",
        "{}^`|",
    ];
    for name in names {
        fs::write(dir.path().join(name), "x").unwrap();
        assert_eq!(of(dir.path(), &[name]).unwrap(), [split(name, 0, 1)]);
    }
    let mut found = of(dir.path(), &[""]).unwrap();
    found.sort();
    names.sort_unstable();
    assert_eq!(found, names.map(|name| split(name, 0, 1)));
}

#[test]
fn input_errors_name_the_url() {
    let stores = Stores::new();
    let of =
        |url: &str| splits(&stores, &[url.to_owned()], 10, &[].into()).unwrap_err().to_string();
    assert!(of("memory:///nothing").contains("memory:///nothing: there is no such file"));
    assert!(of("memory:///*").contains("memory:///*: no file matches"));
    assert!(of("gopher://hole/x").contains("gopher://hole/x"), "{}", of("gopher://hole/x"));
    assert!(of("s3://bucket/x?y=1").contains("s3://bucket/x?y=1"), "{}", of("s3://bucket/x?y=1"));
    for url in ["memory:///a#1", "memory:///a ", "memory:///a\nb"] {
        assert!(of(url).contains("must not have"), "{}", of(url));
    }
    assert!(of("://").contains("://"));
}

#[test]
fn parts_of_a_file_have_its_plain_url() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "line\n".repeat(6)).unwrap();
    let stores = Stores::new();
    let path = file.path().display().to_string();
    let url = stores.locate(&path).unwrap().url().to_owned();
    let parts = splits(&stores, &[path], 10, &[].into()).unwrap();
    assert_eq!(parts.iter().map(|part| &part.input).collect::<Vec<_>>(), [&url; 3]);
}

#[test]
fn too_many_splits_are_rejected() {
    let dir = tempdir().unwrap();
    let path = dir.path().join("large");
    fs::write(&path, "\n".repeat(1_000_000)).unwrap();
    let outcome = splits(&Stores::new(), &[path.display().to_string()], 1, &[].into());
    assert_eq!(outcome, Err(InputError::TooMany));
}
