//! Fuzzes the decoders of a bucket's objects. The first byte selects the object of a stored bucket
//! that the rest replaces. Unless its top bit is set, the rest gets a valid envelope, so that the
//! decoder behind the checksum runs.
#![no_main]

#[path = "../../src/tiered/tests/tiered/golden.rs"]
mod golden;

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::{memory, seeds};
use tailwater_shards::sim::Simulation;

fn valid_inputs() -> Vec<Vec<u8>> {
    let store = golden::load(golden::UNENCRYPTED);
    let mut inputs = Vec::new();
    for (name, selector) in store.names().iter().zip(0_u8..) {
        let contents = golden::contents(&store, name);
        inputs.push([vec![selector | 0x80], golden::frame(name, &contents)].concat());
        inputs.push([vec![selector], contents].concat());
    }
    inputs
}

fn run(input: &[u8]) {
    let Some((selector, rest)) = input.split_first() else {
        return;
    };
    let store = golden::load(golden::UNENCRYPTED);
    let names = store.names();
    let name = names[usize::from(selector & 0x7f) % names.len()].clone();
    let stored = match selector & 0x80 {
        0 => golden::frame(&name, rest),
        _ => rest.to_vec(),
    };
    memory::bounded("verification", (4 << 20) + 32 * input.len(), || {
        Simulation::new(1).run(async move { golden::exercise(&store, &name, stored).await })
    });
}

fuzz_target!(init: {
    seeds::offer(valid_inputs);
}, |input: &[u8]| {
    run(input);
});
