//! Shows how costs grow with the size of the work. See `growth --help`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Err(error) = benches::service::growth() else { return ExitCode::SUCCESS };
    eprintln!("growth: {error:#}");
    ExitCode::from(2)
}
