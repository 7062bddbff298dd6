//! Fuzzes a cluster's controller with a history of requests from other nodes, timeouts and
//! failovers. Each step must stay within its memory limit and keep the invariants of every
//! partition, and another node must reach the same state from the records. The input is a
//! ClusterRpc payload whose header is a list of steps.
#![no_main]

use std::sync::LazyLock;

use ciborium::Value;
use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use tailwater_cluster::fuzzing::{decode, encode};
use tailwater_fuzz::cbor::Mutator;
use tailwater_fuzz::controller::{Cluster, Step};
use tailwater_fuzz::{controller_samples, seeds};

const STEPS_MAX: usize = 24;

thread_local! {
    static FORMED: Cluster = Cluster::formed();
}

static SAMPLES: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let steps = controller_samples::histories().concat();
    decode(&encode(&steps)).expect("the samples are small")
});

/// The names in the tables of configuration keys.
static CONFIG_KEYS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let tables = [
        include_str!("../../src/metadata/src/config/topic_keys.rs"),
        include_str!("../../src/metadata/src/config/server_keys.rs"),
        include_str!("../../src/metadata/src/config/group_keys.rs"),
    ];
    let is_name = |text: &&str| text.contains('.') && !text.contains(char::is_whitespace);
    let literals = tables.iter().flat_map(|table| table.split('"'));
    literals.filter(is_name).map(str::to_owned).collect()
});

fuzz_target!(init: {
    FORMED.with(|_initialized| ());
    seeds::offer(|| {
        let histories = controller_samples::histories();
        histories.iter().map(|steps| encode(steps).to_vec()).collect()
    });
}, |input: &[u8]| {
    if let Some(steps) = decode::<Vec<Step>>(input) {
        FORMED.with(Cluster::clone).run(steps.into_iter().take(STEPS_MAX));
    }
});

/// Adds, removes or changes one step.
fn mutate(steps: &mut Vec<Value>, mutator: &mut Mutator) {
    let index = mutator.below(steps.len() + 1);
    match mutator.below(6) {
        _ if index == steps.len() => steps.push(SAMPLES[mutator.below(SAMPLES.len())].clone()),
        0 => steps.insert(index, SAMPLES[mutator.below(SAMPLES.len())].clone()),
        1 => drop(steps.remove(index)),
        _ => mutator.mutate(&mut steps[index], &CONFIG_KEYS),
    }
    steps.truncate(STEPS_MAX);
}

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let mut mutator = Mutator(seed.into());
    if mutator.below(4) > 0
        && let Some(mut steps) = decode(&data[..size])
    {
        mutate(&mut steps, &mut mutator);
        let encoded = encode(&steps);
        if encoded.len() <= max_size {
            data[..encoded.len()].copy_from_slice(&encoded);
            return encoded.len();
        }
    }
    fuzzer_mutate(data, size, max_size)
});
