//! Tests of what may precede and follow the data in a compressed file.

use std::fs;
use std::process::Command;

use mapreduce_example::data::{Stores, splits};
use mapreduce_example::execute::Limits;
use tempfile::NamedTempFile;

use super::harness::{Harness, JobRequest};
use super::texts::{bzip2, gzip, zstd};

type Pack = fn(&[u8]) -> Vec<u8>;

const FORMATS: [(&str, Pack); 3] = [("gzip", gzip), ("bzip2", bzip2), ("zstd", zstd)];

fn file_of(parts: &[&[u8]]) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, parts.concat()).unwrap();
    file
}

/// Returns the sorted lines of a short file, or the reason for its refusal.
fn read(file: &NamedTempFile) -> Result<Vec<u8>, String> {
    let stores = Stores::new();
    let path = file.path().to_str().unwrap();
    splits(&stores, &[path.to_owned()], 1 << 20, &[].into()).map_err(|error| error.to_string())?;
    let asked = JobRequest::new("sort", path);
    let harness = Harness::new(&stores, &asked, Limits::default());
    harness.run();
    Ok(harness.parts())
}

#[test]
fn files_are_read_as_the_standard_tools_read_them() {
    for (tool, pack) in FORMATS {
        if Command::new(tool).arg("--help").output().is_err() {
            return test_support::skip(format!("{tool} is not on the PATH"));
        }
        let (a, b, empty) = (&pack(b"a\n")[..], &pack(b"b\n")[..], &pack(b"")[..]);
        let skippable = b"\x5F\x2A\x4D\x18\x02\0\0\0no";
        let files: [&[&[u8]]; 8] = [
            &[empty],
            &[empty, a, empty, b, empty],
            &[a, &[0]],
            &[a, b, &[0; 70_000]],
            &[a, skippable],
            &[a, &b[..1]],
            &[a, &b[..6]],
            &[a, &b[..b.len() - 1]],
        ];
        for (number, parts) in files.into_iter().enumerate() {
            let file = file_of(parts);
            let ran = Command::new(tool).arg("-dc").stdin(file.reopen().unwrap()).output().unwrap();
            // The exit code 2 of gzip stands for a warning.
            let is_read = ran.status.success() || (tool, ran.status.code()) == ("gzip", Some(2));
            assert_eq!(read(&file).ok(), is_read.then_some(ran.stdout), "{tool}, file {number}");
        }
    }
}

#[test]
fn members_in_different_formats_are_read() {
    let file = file_of(&[&gzip(b"a\n"), &bzip2(b"b\n"), &zstd(b"c\n")]);
    assert_eq!(read(&file).unwrap(), b"a\nb\nc\n");
}

#[test]
fn unknown_bytes_after_a_member_fail_by_name() {
    for (name, pack) in FORMATS {
        let a = pack(b"a\n");
        let b = pack(b"b\n");
        let rests: [[&[u8]; 2]; 4] =
            [[b"", b"text\n"], [&[0; 12], &b[12..]], [&[0; 500], &b], [&[0; 70_000], b"x"]];
        for [gap, rest] in rests {
            let file = file_of(&[&a, gap, rest]);
            let error = read(&file).unwrap_err();
            assert!(error.contains(file.path().to_str().unwrap()), "{name}: {error}");
            assert!(error.contains("unknown data follows"), "{name}: {error}");
        }
    }
}

#[test]
fn damaged_second_member_is_not_taken_for_a_trailer() {
    for (name, pack) in FORMATS {
        let a = pack(b"a\n");
        let b = pack(b"b\n");
        for at in [0, 1, 2, b.len() - 3] {
            for byte in [0, !b[at]].into_iter().filter(|byte| *byte != b[at]) {
                let error = read(&file_of(&[&a, &b[..at], &[byte], &b[at + 1..]])).unwrap_err();
                assert!(error.contains("cannot be unpacked"), "{name}, byte {at}: {error}");
            }
        }
    }
}

#[test]
fn zstd_window_and_stated_size_are_checked() {
    // The header is followed by one uncompressed block.
    let frame = |header: &[u8]| read(&file_of(&[b"\x28\xB5\x2F\xFD", header, b"\x11\0\0a\n"]));
    let window = |log: u8| frame(&[0, (log - 10) << 3]);
    assert_eq!(window(27).unwrap(), b"a\n");
    assert!(window(28).unwrap_err().contains("zstd -d --long=31"));
    assert_eq!(frame(&[0x20, 2]).unwrap(), b"a\n");
    assert!(frame(&[0x20, 3]).unwrap_err().contains("the size is wrong"));
}
