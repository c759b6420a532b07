//! `counts CASE`: makes a fixed number of durable writes, so that a tool can count their cost.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Err(error) = benches::counts::run() else { return ExitCode::SUCCESS };
    eprintln!("counts: {error:#}");
    ExitCode::from(2)
}
