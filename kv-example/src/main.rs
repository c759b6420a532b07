//! The program `kv-example`. All of its logic is in the library [`kv_example`].

use std::process::ExitCode;

/// The allocator of glibc keeps the memory of deleted keys. This one returns it to the system.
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
    // Threads can still be busy, for example with a host name. The program does not wait for them.
    runtime.shutdown_background();
    code
}
