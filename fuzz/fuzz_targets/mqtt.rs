//! Fuzzes the MQTT gateway's packet decoder, in both versions.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::seeds;
use tailwater_mqtt::{FUZZ_SEEDS, fuzz_decoder};

fuzz_target!(init: seeds::offer(|| FUZZ_SEEDS.iter().map(|seed| seed.to_vec()).collect()), |input: &[u8]| {
    fuzz_decoder(input);
});
