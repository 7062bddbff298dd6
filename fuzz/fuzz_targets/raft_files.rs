//! Fuzzes the startup of a Raft member from arbitrary `log` and `snapshot` files with valid
//! checksums. It must fail or run within the memory limit. The harness is in the `raft` module.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::{raft, seeds};

fuzz_target!(init: seeds::offer(|| raft::record().files), |input: &[u8]| {
    raft::run_files(input);
});
