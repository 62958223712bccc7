//! The `tidemark` binary. The implementation is in the library, where it can be unit-tested.
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    tidemark_cli::main()
}
