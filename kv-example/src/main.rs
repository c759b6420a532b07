//! The program `kv-example`. All of its logic is in the library [`kv_example`].

use std::process::ExitCode;

/// mimalloc returns the memory of deleted keys to the system, whereas the allocator of glibc keeps
/// it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            kv_example::stdio::tell(&format!("error: cannot start threads: {error}"));
            kv_example::stdio::finish();
            return ExitCode::from(2);
        }
    };
    let code = runtime.block_on(kv_example::cli::run(std::env::args_os()));
    // Do not wait for threads that are still busy, for example with a DNS lookup.
    runtime.shutdown_background();
    code
}
