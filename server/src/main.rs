//! `millrace`: the command line.
#![forbid(unsafe_code)]

use std::process::ExitCode;

/// A batch frees hundreds of small allocations at once, which is slow in glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    millrace::cli::run()
}
