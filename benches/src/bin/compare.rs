//! Compares this library with other implementations. See `compare --help`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Err(error) = benches::service::compare() else { return ExitCode::SUCCESS };
    eprintln!("compare: {error:#}");
    ExitCode::from(2)
}
