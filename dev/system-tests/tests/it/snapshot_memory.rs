//! glibc gives the memory for the check of a snapshot back to the system.

use std::{fs, io};

use crate::own_process::in_own_process;

fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
    kib.unwrap().parse().unwrap()
}

#[test]
fn checked_snapshot_leaves_no_copy_in_memory() {
    in_own_process("checked_snapshot_leaves_no_copy_in_memory", || {
        let empty = resident_kib();
        let items = (0..200_000).map(|key| (key.to_string(), "x".repeat(100)));
        let state: imbl::OrdMap<String, String> = items.collect();
        let filled = resident_kib();
        raft_rsm::checked_snapshot_of(&state).write_to(&mut io::sink()).unwrap();
        let kept = resident_kib().saturating_sub(filled);
        assert!(kept < (filled - empty) / 2, "{kept} KiB stay of {}", filled - empty);
    });
}
