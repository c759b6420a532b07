//! Shows how the costs of hosts grow with their groups and their load. See `growth --help`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Err(error) = benches::service::growth() else { return ExitCode::SUCCESS };
    eprintln!("growth: {error:#}");
    ExitCode::from(2)
}
