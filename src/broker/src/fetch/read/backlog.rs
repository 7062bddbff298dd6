//! Divides a fetch's byte limit between the partitions that have a backlog.
//!
//! A probe has *deferred* these partitions, and estimated what each would return. Equal parts for
//! all their shards would make every read small, and a small read wastes most of the disk chunks
//! that it loads, and must be copied. So the first partitions in *serving order* get all that they
//! can return, as they would on a single shard, and the others wait for a later fetch. A fetch
//! session moves the served partitions to the end of that order. A client without one rotates its
//! requests.
//!
//! A *wave* is one parallel read of the shards that own the chosen partitions. One wave usually
//! fills the response. More follow only if the estimates were too high.

use super::local::{ReadOutcome, ReadRequest};
use super::{
    PassLimits, ReadResults, ReadRetryReason, ReadsByShard, read_all, read_part_for_slot,
    starved_first,
};
use crate::Parts;
use crate::broker::BrokerShard;
use crate::fetch::FetchParams;
use crate::fetch::session::FetchPartitions;
use crate::response_memory::{LARGE_READ_BYTES, SLACK_BYTES};
use crate::routing::items_of;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tailwater_shards::ShardId;

/// The most waves in one read pass.
const WAVES_MAX: usize = 4;

/// One shard's limits in a wave.
#[derive(Clone, Copy, Default)]
struct ShardLimits {
    bytes_max: usize,
    /// The memory that the records may keep alive beyond their own bytes.
    slack_max: usize,
    has_large_read: bool,
}

/// The division of a fetch's unused bytes and memory between the shards of one wave.
struct WaveBudget {
    bytes_left: usize,
    /// The reserved memory that is left for records and their slack.
    memory_left: usize,
    shards: BTreeMap<ShardId, ShardLimits>,
}

impl WaveBudget {
    /// Adds a read of about `wanted_bytes` to the limits of `owner`. Returns false if the wave is
    /// full. Only the wave's first read may get less than half of what it wants.
    fn grant(&mut self, owner: ShardId, wanted_bytes: usize) -> bool {
        let mut limits = self.shards.get(&owner).copied().unwrap_or_default();

        // A shard starts a large read only if it has room for the most slack that one can have. On
        // average, a read uses half of that.
        let is_large = wanted_bytes >= LARGE_READ_BYTES;
        let slack = if !is_large {
            wanted_bytes
        } else if limits.has_large_read {
            SLACK_BYTES / 2
        } else {
            SLACK_BYTES
        };

        let room = self.bytes_left.min(self.memory_left.saturating_sub(slack));
        if room == 0 || (room < wanted_bytes / 2 && !self.shards.is_empty()) {
            return false;
        }

        let bytes = wanted_bytes.min(room);
        self.bytes_left -= bytes;
        self.memory_left -= bytes + slack;
        limits.bytes_max += bytes;
        limits.slack_max += slack;
        limits.has_large_read |= is_large;
        self.shards.insert(owner, limits);
        true
    }

    /// Returns the limits of a shard that was granted a read. They include an equal part of the
    /// bytes that were not granted, in case the estimates are too low.
    fn limits_of(&self, owner: ShardId) -> ShardLimits {
        let spare_bytes = self.bytes_left.min(self.memory_left);
        let spare_slack = self.memory_left - spare_bytes;

        let mut limits = self.shards[&owner];
        limits.bytes_max += spare_bytes / self.shards.len();
        limits.slack_max += spare_slack / self.shards.len();
        limits
    }
}

/// Reads deferred partitions in the order of `ready`, in waves, until the response is at least half
/// full. Replaces their `results`.
///
/// # Errors
/// Fails if a wave needs a prefetch.
pub(super) async fn read_deferred(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    limits: PassLimits,
    ready: &[usize],
    results: &mut ReadResults,
) -> Result<(), ReadRetryReason> {
    let watch_set = partitions.borrow().id;
    for _ in 0..WAVES_MAX {
        // Choose the partitions that fit in what is left.
        let mut budget = WaveBudget {
            bytes_left: limits.bytes_max.saturating_sub(results.bytes()),
            memory_left: (limits.bytes_max + SLACK_BYTES).saturating_sub(results.retained_bytes()),
            shards: BTreeMap::new(),
        };
        let reads = plan_wave(broker, partitions, params, ready, results, &mut budget);
        if reads.is_empty() {
            break;
        }

        // Read them in parallel, and remember their slots in case they need a prefetch.
        let all_reads = reads.iter().flat_map(|(_, reads)| reads);
        let slots: Vec<usize> = all_reads.map(|(slot_index, _)| *slot_index).collect();
        let request_of = |owner, parts| {
            let shard_limits = budget.limits_of(owner);
            ReadRequest {
                isolation: params.isolation,
                bytes_max: shard_limits.bytes_max,
                first_batch_bytes_max: 0,
                mode: limits.mode,
                slack_max: shard_limits.slack_max,
                watch_set,
                in_session: params.in_session,
                parts,
            }
        };
        let mut found = Parts::new();
        read_all(broker, params, reads, request_of, &mut found).await;

        for (slot_index, outcome) in found {
            if outcome.needs_prefetch {
                return Err(ReadRetryReason::NeedsPrefetch(slots));
            }
            *results.get_mut(slot_index).expect("the slot was probed") = outcome;
        }

        // If the first partition's batch did not fit, the caller reads that partition alone, and
        // its batch may displace whatever another wave would read.
        if results.bytes() >= limits.bytes_max / 2 || starved_first(ready, results).is_some() {
            break;
        }
    }
    Ok(())
}

/// Chooses the partitions of the next wave, and charges them to `budget`. The result of a partition
/// that can no longer be read is replaced with its error.
fn plan_wave(
    broker: &BrokerShard,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    ready: &[usize],
    results: &mut ReadResults,
    budget: &mut WaveBudget,
) -> ReadsByShard {
    let image = broker.image();
    let lacked_room = |outcome: &&mut ReadOutcome| outcome.bytes == 0 && outcome.hit_fetch_limit;

    let mut reads = ReadsByShard::new();
    for &slot_index in ready {
        let Some(outcome) = results.get_mut(slot_index).filter(lacked_room) else {
            continue;
        };
        let part = match read_part_for_slot(broker, params, &image, partitions, slot_index, false) {
            Ok(part) => part,
            Err(rejected) => {
                *outcome = *rejected;
                continue;
            }
        };

        // A partition that had no room in an earlier wave may need all of its own limit.
        let wanted_bytes = match outcome.deferred_bytes {
            0 => part.bytes_max,
            estimate => estimate as usize,
        };
        let owner = broker.owner(part.tp);
        if !budget.grant(owner, wanted_bytes) {
            break;
        }
        items_of(&mut reads, owner).push((slot_index, part));
    }
    reads
}
