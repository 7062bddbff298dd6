//! The producers of a shard stay within their budget, expire, and are stored incrementally.

use std::ops::Range;
use std::panic::catch_unwind;
use std::path::Path;

use tailwater_metadata::{
    METADATA_FORMAT_FEATURE, MetadataRecord, Placement, PlacementReason, SECOND_LEVEL,
};
use tailwater_partition::{ProducerError, ProducerUsage};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, counters, dir};

use super::cluster_node::ClusterNode;
use super::harness::{SECOND, SimMachine, idempotent_batch};
use crate::BrokerError;

const SHARDS: u16 = 2;

/// Starts a broker whose topic `t` is on one shard.
fn machine_with_topic(seed: u64, partitions: i32, settings: &[(&str, &str)]) -> SimMachine {
    let settings = [&[("log.shard.width", "0")], settings].concat();
    let mut machine = SimMachine::with(seed, SHARDS, &settings);
    machine.create("t", partitions, &[("retention.ms", "-1")]);
    machine
}

/// Appends one batch with this sequence for each producer.
fn write(machine: &mut SimMachine, partition: i32, ids: Range<i64>, sequence: i32) {
    for chunk in ids.collect::<Vec<_>>().chunks(500) {
        let batch = |id: &i64| (partition, idempotent_batch(*id, 0, sequence, &["a"]));
        let call = machine.begin_produce(0, "t", -1, chunk.iter().map(batch).collect());
        assert!(machine.finish(call).iter().all(Result::is_ok));
    }
}

/// Sends one batch to partition 0, and returns its offset.
fn send(machine: &mut SimMachine, id: i64, sequence: i32) -> Result<i64, BrokerError> {
    let produced = machine.produce(0, "t", 0, -1, idempotent_batch(id, 0, sequence, &["a"]));
    match produced {
        Ok(produced) => Ok(produced.base_offset),
        Err(rejection) => Err(rejection.error),
    }
}

/// Returns the usage of the shard that has the topic.
fn usage(machine: &mut SimMachine) -> ProducerUsage {
    let usage_of = |shard| machine.on(shard, async |broker| broker.producer_usage());
    let usages = (0..SHARDS).map(usage_of);
    usages.max_by_key(|usage| usage.bytes).unwrap()
}

fn set_limit(machine: &mut SimMachine, bytes_max: u64) {
    for shard in 0..SHARDS {
        machine.on(shard, async move |broker| {
            broker.set_producer_memory_limit(bytes_max);
        });
    }
}

fn checkpoint(machine: &mut SimMachine) {
    for shard in 0..SHARDS {
        let taken = machine.on(shard, async |broker| {
            broker.inner.storage.checkpoint_now().await
        });
        assert!(taken.unwrap());
    }
}

/// Returns the contents of all checkpoint files.
fn read_checkpoints(machine: &mut SimMachine) -> Vec<u8> {
    let directory = Path::new("/data/checkpoint");
    let entries = machine.on(0, async move |_| dir::list(directory).await.unwrap());
    let mut bytes = Vec::new();
    for entry in entries {
        bytes.extend(machine.sim.read_file(&directory.join(entry.name)).unwrap());
    }
    bytes
}

fn move_topic(machine: &mut SimMachine) {
    let moves = |machine: &mut SimMachine| {
        machine.on(0, async |_| counters().total(Counter::PartitionMoves))
    };
    let moves_before = moves(machine);
    machine.on(0, async |broker| {
        let topic = broker.image().topic("t").unwrap().clone();
        let placement = Placement {
            first: (broker.owner(&topic, 0).0 + 1) % SHARDS,
            width: 1,
        };
        let reason = PlacementReason::Requested;
        let placed = broker.place_topic(topic.id, topic.placement, placement, reason);
        placed.await.unwrap();
    });
    machine.sim.run_for(SECOND);
    assert!(moves(machine) > moves_before);
}

#[test]
fn retry_after_9000_other_producers_is_written_once() {
    let mut machine = machine_with_topic(1, 1, &[]);
    write(&mut machine, 0, 0..9_001, 0);
    assert_eq!(send(&mut machine, 0, 0), Ok(0));

    machine.restart_after_power_cut(SHARDS);
    assert_eq!(send(&mut machine, 0, 0), Ok(0));
    assert_eq!(usage(&mut machine).producers, 9_001);
}

#[test]
fn partitions_share_the_budget() {
    const BYTES_MAX: usize = 64 << 10;
    let mut machine = machine_with_topic(2, 20, &[]);
    set_limit(&mut machine, BYTES_MAX as u64);
    for partition in 0..20 {
        write(&mut machine, partition, 0..500, 0);
        machine.sim.run_for(SECOND / 100);
        let usage = usage(&mut machine);
        assert!(usage.evictable_bytes <= BYTES_MAX, "{usage:?}");
        assert!(usage.bytes <= BYTES_MAX * 9 / 8, "{usage:?}");
    }

    let kept = usage(&mut machine).producers;
    let evicted = machine.on(0, async |_| counters().total(Counter::ProducersEvicted));
    assert_eq!(kept + evicted as usize, 20 * 500);
    assert!(kept >= BYTES_MAX / 40, "{kept} producers");

    machine.delete("t").unwrap();
    machine.sim.run_for(SECOND);
    assert_eq!(usage(&mut machine), ProducerUsage::default());
}

#[test]
fn producers_of_idle_partitions_expire() {
    let mut machine = machine_with_topic(3, 3, &[("producer.id.expiration.ms", "5000")]);
    for partition in 0..3 {
        write(&mut machine, partition, 0..100, 0);
    }
    machine.sim.run_for(4 * SECOND);
    assert_eq!(usage(&mut machine).producers, 300);
    machine.sim.run_for(7 * SECOND);
    assert_eq!(usage(&mut machine), ProducerUsage::default());
}

#[test]
fn checkpoints_store_only_the_changed_producers() {
    let mut machine = machine_with_topic(4, 1, &[]);
    write(&mut machine, 0, 0..4_000, 0);
    checkpoint(&mut machine);

    let bytes_before = read_checkpoints(&mut machine).len();
    for round in 0..8 {
        assert_eq!(send(&mut machine, round * 500, 1), Ok(4_000 + round));
        checkpoint(&mut machine);
    }
    let written_bytes = read_checkpoints(&mut machine).len() - bytes_before;
    assert_eq!(written_bytes, 8 * usize::from(SHARDS) * 4096);

    machine.restart_after_power_cut(SHARDS);
    for round in 0..8 {
        assert_eq!(send(&mut machine, round * 500, 1), Ok(4_000 + round));
        assert_eq!(send(&mut machine, round * 500 + 1, 0), Ok(round * 500 + 1));
    }
}

#[test]
fn producers_survive_any_order_of_checkpoints_moves_and_crashes() {
    for seed in 0..12_u64 {
        let mut machine = machine_with_topic(seed, 1, &[]);
        let mut first_offsets = Vec::new();
        let mut choices = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        for round in 0..14 {
            // New producers start, and those of the previous round write again.
            first_offsets.push(send(&mut machine, round * 100, 0).unwrap());
            write(&mut machine, 0, round * 100 + 1..round * 100 + 100, 0);
            write(&mut machine, 0, (round * 100 - 100).max(0)..round * 100, 1);

            match choices % 8 {
                0 => machine.restart_after_power_cut(SHARDS),
                1 => machine.restart_after_kill(SHARDS),
                2 => move_topic(&mut machine),
                3 => {
                    // The power fails during a checkpoint.
                    for shard in 0..SHARDS {
                        machine.begin(shard, async |broker| {
                            broker.inner.storage.checkpoint_now().await
                        });
                    }
                    machine.sim.run_for(SECOND / 10_000 * seed as u32);
                    machine.restart_after_power_cut(SHARDS);
                }
                _ => checkpoint(&mut machine),
            }
            choices /= 8;
        }

        machine.restart_after_power_cut(SHARDS);
        assert_eq!(usage(&mut machine).producers, 1_400, "seed {seed}");
        for round in 0..13 {
            for number in [0, 50, 99] {
                let id = round as i64 * 100 + number;
                let second_offset = first_offsets[round + 1] + 100 + number;
                assert_eq!(send(&mut machine, id, 0), Ok(first_offsets[round] + number));
                assert_eq!(send(&mut machine, id, 1), Ok(second_offset), "seed {seed}");
            }
        }
    }
}

#[test]
fn checkpoint_of_several_writes_is_recovered() {
    let mut machine = machine_with_topic(6, 1, &[]);
    write(&mut machine, 0, 0..60_000, 0);

    // The second startup has only the first one's full checkpoint.
    for _ in 0..2 {
        checkpoint(&mut machine);
        machine.restart_after_power_cut(SHARDS);
    }
    assert!(usage(&mut machine).bytes > 5 << 18);
    assert_eq!(usage(&mut machine).producers, 60_000);
    assert_eq!(send(&mut machine, 59_999, 0), Ok(59_999));
}

#[test]
fn cluster_node_stores_pages_only_from_the_second_level() {
    let mut node = ClusterNode::new(1, &[1]);
    let page_header = [i64::MIN.to_le_bytes(), i64::MAX.to_le_bytes()].concat();
    for (sequence, level) in [(0, 1), (1, SECOND_LEVEL)] {
        node.publish(MetadataRecord::SetFeatureLevel {
            name: METADATA_FORMAT_FEATURE.into(),
            level,
        });
        let offset = send(&mut node.machine, 7, sequence);
        assert_eq!(offset, Ok(sequence.into()));
        checkpoint(&mut node.machine);

        let stored = read_checkpoints(&mut node.machine);
        let has_page = stored.windows(16).any(|bytes| bytes == page_header);
        assert_eq!(has_page, level == SECOND_LEVEL);
    }
}

#[test]
fn retry_of_evicted_producer_fails_also_after_a_move_and_a_restart() {
    let mut machine = machine_with_topic(5, 1, &[]);
    set_limit(&mut machine, 16 << 10);
    write(&mut machine, 0, 100..3_000, 0);
    machine.sim.run_for(SECOND);

    let evicted = Err(BrokerError::Producer(ProducerError::Evicted {
        producer_id: 100,
    }));
    assert_eq!(send(&mut machine, 100, 0), evicted);
    move_topic(&mut machine);
    assert_eq!(send(&mut machine, 100, 0), evicted);
    machine.restart_after_power_cut(SHARDS);
    assert_eq!(send(&mut machine, 100, 0), evicted);

    // A new producer with a lower ID starts, and the evicted one continues.
    assert_eq!(send(&mut machine, 99, 0), Ok(2_900));
    assert_eq!(send(&mut machine, 100, 1), Ok(2_901));
    assert_eq!(send(&mut machine, 2_999, 0), Ok(2_899));
}

#[test]
fn detects_that_an_evicted_producer_appends_again() {
    mutant::set(Some(Mutant::EvictedProducerAppendsAgain));
    let outcome = catch_unwind(retry_of_evicted_producer_fails_also_after_a_move_and_a_restart);
    mutant::set(None);
    assert!(outcome.is_err());
}
