//! Fuzzes a Raft member with requests and responses from other members. It must keep running within
//! the memory limit, and start again from the files that it wrote. The harness is in the `raft`
//! module.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::{raft, seeds};

fuzz_target!(init: seeds::offer(|| raft::record().messages), |input: &[u8]| {
    raft::run_messages(input);
});
