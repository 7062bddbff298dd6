//! Fuzzes the Redis gateway's request decoder, command parser, patterns and entry mapping.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::seeds;
use tailwater_redis::fuzzing::{SEEDS, check_input};

fuzz_target!(init: seeds::offer(|| SEEDS.iter().map(|seed| seed.as_bytes().to_vec()).collect()), |input: &[u8]| {
    check_input(input);
});
