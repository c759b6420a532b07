//! Measures the snapshots of a large state, and the restart of a slow machine. See `large --help`.

use std::process::ExitCode;

fn main() -> ExitCode {
    benches::service::large().unwrap_or_else(|error| {
        eprintln!("large: {error:#}");
        ExitCode::from(2)
    })
}
