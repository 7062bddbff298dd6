//! Fuzzes the metadata that a Raft leader sends: a snapshot and a batch of records. If a node
//! accepts them, it must be able to become the active controller and handle requests. The input's
//! parts are the snapshot, or nothing for that of a small cluster, and the records.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::controller::{Cluster, Leader, Step, restore};
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::{controller_samples, parts, seeds};
use tailwater_metadata::{MetadataRecord, MetadataState};

/// The peak memory allowed for decoding and applying an input.
const BYTES_MAX: usize = 8 << 20;

thread_local! {
    static FORMED: Cluster = Cluster::formed();
}
static HISTORIES: LazyLock<Vec<Vec<Step>>> = LazyLock::new(controller_samples::histories);

fn samples() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for history in &*HISTORIES {
        let mut cluster = FORMED.with(Cluster::clone);
        let mut records = cluster.run(history.clone());
        records.insert(0, Default::default());
        seeds.push(parts::join(records));
        seeds.push(parts::join([cluster.follower.snapshot()]));
    }
    seeds
}

fn apply(snapshot: &[u8], records: &[&[u8]]) -> Option<MetadataState> {
    let mut state = match snapshot {
        [] => FORMED.with(|formed| formed.follower.clone()),
        _ => restore(snapshot).ok()?,
    };
    state.image().cluster()?;
    let records = records
        .iter()
        .map(|bytes| MetadataRecord::decode(bytes).ok());
    let records: Vec<_> = records.collect::<Option<_>>()?;
    state.apply_batch(&records).ok()?;
    Some(state)
}

fuzz_target!(init: {
    FORMED.with(|_initialized| ());
    seeds::offer(samples);
}, |input: &[u8]| {
    if let [snapshot, records @ ..] = &parts::split(input)[..]
        && let Some(state) = bounded("applying", BYTES_MAX, || apply(snapshot, records))
    {
        state.image().check_invariants();
        restore(&state.snapshot()).expect("a node can restart from its own snapshot");
        let mut leader = Leader::new(state);
        leader.step(Step::Failover(3));
        let choice: usize = input.iter().copied().map(usize::from).sum();
        for step in &HISTORIES[choice % HISTORIES.len()] {
            leader.step(step.clone());
        }
    }
});
