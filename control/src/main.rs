//! The `heddle` binary: installs the counting allocator and calls the command line.
#![forbid(unsafe_code)]

use std::process::ExitCode;

/// Counts each thread's allocations, so that `heddle perf` can show that the pipeline makes none.
#[global_allocator]
static ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;

fn main() -> ExitCode {
    control::cli::main_with_commit(git_commit::short_id!())
}
