//! Compares this library with other implementations. See `compare --help`.

use std::process::ExitCode;

fn main() -> ExitCode {
    benches::service::compare().unwrap_or_else(|error| {
        eprintln!("compare: {error:#}");
        ExitCode::from(2)
    })
}
