//! Measures a cluster whose state machine cannot keep up. See `overload --help`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Err(error) = benches::service::overload() else { return ExitCode::SUCCESS };
    eprintln!("overload: {error:#}");
    ExitCode::from(2)
}
