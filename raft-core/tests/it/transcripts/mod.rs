//! Golden transcripts: long scenarios as text files. A line that begins with `$` is a command. The
//! indented lines below it are the reaction of the nodes: messages, writes, applied entries, and
//! each node's state. All other lines are comments.
//!
//! `BLESS=1 cargo test -p raft-core transcripts` writes the current reactions of the nodes into the
//! files. Review the differences before you commit them.
//!
//! | command | what it does |
//! |---|---|
//! | `nodes 3 pre_vote=off kept=0 ...` | starts three new nodes with these options |
//! | `nodes 3 spares=1` | also starts one node without a configuration |
//! | `change 1 1 2 4 +5` | asks node 1 to make nodes 1, 2 and 4 voters and node 5 a learner |
//! | `disk 2 log=1*10,4*3 term=5 commit=3` | starts node 2 with this log: ten entries of term 1, three of term 4 |
//! | `timeout 1` | lets the election timeout of node 1 pass |
//! | `tick 100 1 2` | lets 100 ms pass at nodes 1 and 2, or at all live nodes if the line names none |
//! | `deliver`, `deliver 1->2` | delivers all messages in transit, or those from node 1 to node 2 |
//! | `drop 1->2` | loses the messages in transit from node 1 to node 2 |
//! | `cut 1 2 from 3`, `heal` | cuts the links from nodes 1 and 2 to node 3, in both directions; restores all links |
//! | `persist 1 2` | completes the writes of nodes 1 and 2, or of all live nodes if the line names none |
//! | `read 1` | gives node 1 the older entries that it has requested from its disk |
//! | `propose 1 some text` | proposes a command at node 1 |
//! | `snapshot 1 5` | reports to node 1 that its snapshot up to index 5 is durable |
//! | `transfer 1` | completes the snapshot transfers that node 1 has requested |
//! | `crash 1`, `restart 1` | stops the process; starts it again from its disk |
//! | `settle`, `run 500` | delivers messages and completes writes until nothing is left to do; the same while 500 ms pass |

mod print;
mod script;

use std::fs;
use std::path::PathBuf;

fn check(name: &str) {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/it/transcripts");
    let path = folder.join(format!("{name}.txt"));
    let expected = fs::read_to_string(&path).expect("the transcript is there");
    let told = script::run_script(&expected);
    if std::env::var_os("BLESS").is_some() {
        fs::write(&path, told).expect("the transcript can be written");
        return;
    }
    for (line, (expected, told)) in (1..).zip(expected.lines().zip(told.lines())) {
        assert_eq!(told, expected, "{name}.txt:{line} (told, expected)");
    }
    assert_eq!(told.lines().count(), expected.lines().count(), "{name}.txt is shorter or longer");
}

macro_rules! transcripts {
    ($($name:ident),+ $(,)?) => {
        $(
            #[test]
            fn $name() {
                check(stringify!($name));
            }
        )+

        #[test]
        fn every_transcript_file_has_a_test() {
            let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/it/transcripts");
            let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
            let mut found: Vec<String> = files
                .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
                .map(|path| path.file_stem().unwrap().to_string_lossy().into_owned())
                .collect();
            found.sort();
            let mut told = vec![$(stringify!($name)),+];
            told.sort_unstable();
            assert_eq!(found, told);
        }
    };
}

transcripts! {
    an_election_of_three,
    two_candidates,
    replication_with_one_write_out,
    figure_7_repair,
    figure_8,
    fifty_diverging_entries_in_a_few_messages,
    a_lagging_follower_gets_a_snapshot,
    a_restart_from_disk,
    a_partitioned_leader_steps_down,
    a_pre_vote_disturbs_nobody,
    a_fourth_voter_joins,
    a_leader_removes_itself,
    a_leader_dies_in_a_joint_configuration,
}
