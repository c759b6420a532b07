//! The program `lock-example`. All logic is in the library [`lock_example`].

use std::process::ExitCode;

use kv_example::stdio;

fn main() -> ExitCode {
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            stdio::tell(&format!("error: cannot start threads: {error}"));
            stdio::finish();
            return ExitCode::from(2);
        }
    };
    let code = runtime.block_on(lock_example::cli::run(std::env::args_os()));
    // Do not wait for threads that are still busy, for example with a DNS lookup.
    runtime.shutdown_background();
    code
}
