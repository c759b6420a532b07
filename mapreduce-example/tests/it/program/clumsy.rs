//! A job with a fault. Its argument `how` selects the fault.

use std::cmp::Ordering;
use std::io::{self, Write};
use std::process::{self, Command, Stdio};

use mapreduce_example::job::{Argument, Emitter, Job, Kind, Piece};

/// Most faults of `map` happen only for the input `1.txt`, so that the tests can check which task
/// the error names.
struct Clumsy {
    how: String,
}

pub(super) fn kind() -> Kind {
    let how = Argument { name: "how", about: "what goes wrong", required: true };
    Kind::new("clumsy", "fails", |arguments| {
        Ok(Clumsy { how: arguments.get("how").cloned().unwrap_or_default() })
    })
    .with_argument(how)
}

/// Enough keys for several result files. With a single file, the merge would not compare any lines.
const COLOURS: [&str; 8] = ["red", "green", "blue", "black", "white", "grey", "brown", "pink"];

/// The length of a key or a value that is too long, in bytes. The limit is 4 MiB.
const LONG: usize = 5 << 20;

/// The number of bytes that the job prints. It exceeds the capacity of a pipe, so the worker blocks
/// if nothing reads its output.
const PRINTED_BYTES: usize = 200_000;

impl Job for Clumsy {
    type Key = String;
    type Value = String;
    type Output = String;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        match self.how.as_str() {
            "exit in each map" => process::exit(1),
            "panic in merge" => {
                COLOURS.into_iter().for_each(|key| emit.emit(key, String::new()));
            }
            _ => emit.emit("red", "rose".to_owned()),
        }
        if !piece.name.ends_with("/1.txt") {
            return Ok(());
        }
        match self.how.as_str() {
            "panic in map" => panic!("on purpose"),
            "panic of two lines" => panic!("on\npurpose"),
            "error in map" => return Err("it would not".to_owned()),
            "long key" => emit.emit_owned("k".repeat(LONG), String::new()),
            "long value" => emit.emit("blue", "v".repeat(LONG)),
            // The printed text is not valid UTF-8, and does not end with a line feed. So the
            // worker's own next output continues on the same line.
            "prints" => {
                let printed = [&b"\xff".repeat(PRINTED_BYTES)[..], b"\nprinted", b" on stdout"];
                for bytes in printed {
                    io::stdout().write_all(bytes).map_err(|error| error.to_string())?;
                }
            }
            // The child process keeps the worker's stdout open until the input is deleted.
            "process stays" => {
                let wait = "while [ -e \"$0\" ]; do sleep 0.1; done";
                let mut shell = Command::new("sh");
                shell.args(["-c", wait, piece.name]).stdin(Stdio::null()).stderr(Stdio::null());
                shell.spawn().map_err(|error| error.to_string())?;
            }
            _ => {}
        }
        Ok(())
    }

    fn reduce(
        &self,
        _key: &String,
        values: &mut dyn Iterator<Item = String>,
    ) -> Result<String, String> {
        match self.how.as_str() {
            "panic in reduce" => panic!("on purpose"),
            "error in reduce" => Err("it would not".to_owned()),
            _ => Ok(values.collect()),
        }
    }

    fn line(&self, key: &String, value: &String, out: &mut dyn Write) -> io::Result<()> {
        match self.how.as_str() {
            "panic in line" => panic!("on purpose"),
            "error in line" => Err(io::Error::other("it would not")),
            _ => writeln!(out, "{key} {value}"),
        }
    }

    fn compare_lines(&self, one: &[u8], other: &[u8]) -> Ordering {
        match self.how.as_str() {
            "panic in merge" => panic!("on purpose"),
            _ => one.cmp(other),
        }
    }
}
