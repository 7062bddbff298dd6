//! The AMQP gateway's frames and messages, and the messages for arbitrary records.

#![no_main]

use tailwater_amqp::{FUZZ_SEEDS, check_decoders};

libfuzzer_sys::fuzz_target!(
    init: tailwater_fuzz::seeds::offer(|| FUZZ_SEEDS.iter().map(|seed| seed.to_vec()).collect()),
    |input: &[u8]| check_decoders(input)
);
