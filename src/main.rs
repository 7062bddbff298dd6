//! The `tailwater` binary: the allocator and `main`. Everything else is in `tailwater-cli`.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: tailwater_shards::Recycling = tailwater_shards::Recycling;

fn main() -> ExitCode {
    tailwater_cli::run()
}
