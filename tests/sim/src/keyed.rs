//! The compacted topic workload. It uses its own random generator and is interleaved with the other
//! steps, so it does not change histories without a compacted topic.

use crate::choices::Rng;
use crate::history::{ADMIN, Action, Command, KEYED, PRODUCERS, Step};

/// One in this many histories has a compacted topic.
const ONE_IN: u64 = 3;
/// The number of frequently written keys. The total, `KEYS`, exceeds the key capacity of one
/// compaction pass.
const HOT_KEYS: u64 = 10;
const KEYS: u64 = 400;

/// One batch of keyed records.
#[derive(Clone, Debug)]
pub struct ProduceKeyed {
    /// The partition, modulo the partition count.
    pub partition: u8,
    /// The key number of each record.
    pub keys: Vec<u16>,
    /// One in this many records is a tombstone; 0 for none.
    pub tombstones: u8,
    /// The size of each value.
    pub bytes: u16,
    /// The request's `acks`.
    pub acks: i16,
}

/// A read of one partition from a given position to its end.
#[derive(Clone, Debug)]
pub struct ReadKeyed {
    /// The partition, modulo the partition count.
    pub partition: u8,
    /// The start offset, as a fraction (`from` / 256) of the known end offset.
    pub from: u8,
    /// The `max_bytes` of each fetch.
    pub bytes_max: i32,
}

/// Configurations that the topic is created with, in addition to `cleanup.policy`.
const KINDS: [&[(&str, &str)]; 4] = [
    &[("segment.ms", "5"), ("min.cleanable.dirty.ratio", "0.0")],
    &[
        ("segment.ms", "10"),
        ("min.cleanable.dirty.ratio", "0.0"),
        ("delete.retention.ms", "150"),
    ],
    &[
        ("segment.ms", "20"),
        ("min.cleanable.dirty.ratio", "0.3"),
        ("delete.retention.ms", "60"),
    ],
    &[("max.compaction.lag.ms", "15"), ("compression.type", "lz4")],
];

/// Configuration changes applied to the topic.
const CHANGES: [(&str, &str); 5] = [
    ("min.compaction.lag.ms", "0"),
    ("min.compaction.lag.ms", "4"),
    ("min.cleanable.dirty.ratio", "0.0"),
    ("segment.ms", "3"),
    ("compression.type", "zstd"),
];

/// In some histories, interleaves steps for a compacted topic with `steps`.
pub(crate) fn interleave(seed: u64, steps: &mut Vec<Step>) {
    let mut choices = Rng::new(seed ^ 0xc0c0_a5a5_1f2e_3d4c);
    if !choices.one_in(ONE_IN) {
        return;
    }
    let mut configs = vec![("cleanup.policy", "compact")];
    configs.extend(choices.pick(&KINDS));
    let create = Command::Create {
        topic: KEYED,
        partitions: 1 + choices.u8(2),
        configs,
    };
    let mut interleaved = vec![client(ADMIN, create)];
    for step in steps.drain(..) {
        interleaved.push(step);
        if choices.one_in(2) {
            interleaved.push(draw(&mut choices));
        }
    }
    *steps = interleaved;
}

fn client(client: u8, command: Command) -> Step {
    Step {
        what: Action::Client(client, command),
        then_us: 0,
    }
}

fn draw(choices: &mut Rng) -> Step {
    let partition = choices.u8(2);
    let mut step = match choices.below(20) {
        0 => {
            let (name, value) = choices.pick(&CHANGES);
            let topic = KEYED;
            client(ADMIN, Command::Configure { topic, name, value })
        }
        1..4 => {
            let read = ReadKeyed {
                partition,
                from: choices.u8(255),
                bytes_max: choices.pick(&[1, 1_000, 1 << 20]),
            };
            client(PRODUCERS, Command::ReadKeyed(read))
        }
        _ => {
            let keys = 1 + choices.below(6);
            let keys = (0..keys).map(|_| key(choices)).collect();
            let produce = ProduceKeyed {
                partition,
                keys,
                tombstones: choices.pick(&[0, 2, 5]),
                bytes: choices.u16(1, 300),
                acks: choices.pick(&[-1, -1, 1]),
            };
            // Use a non-idempotent producer.
            client(PRODUCERS - 1, Command::ProduceKeyed(produce))
        }
    };
    if choices.one_in(4) {
        step.then_us = u32::from(choices.u16(500, 12_000));
    }
    step
}

fn key(choices: &mut Rng) -> u16 {
    let keys = choices.pick(&[HOT_KEYS, HOT_KEYS, KEYS]);
    u16::try_from(choices.below(keys)).expect("value fits")
}
