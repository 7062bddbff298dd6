//! The `tailwater` binary: the allocator and `main`. Everything else is in `tailwater-cli`.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: tailwater_shards::CachingAllocator = tailwater_shards::CachingAllocator;

fn main() -> ExitCode {
    tailwater_cli::run()
}
