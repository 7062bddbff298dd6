//! Gives the unused part of a fetch's byte limit to the shards that have more data.
//!
//! A fetch splits its limit evenly between the shards that own its partitions, so that they can
//! read in parallel. If few of them have data, or batches are larger than a shard's part, the
//! response would shrink as the shard count grows. For example, a fetch of 1 MiB from four shards
//! would return only 256 KiB if one shard has all the data. [`refill`] runs after the parallel
//! reads, and reads that shard again with the whole 1 MiB.
//!
//! A *slot* is the fetch's state for one partition. `ready` lists the slots that were read, in
//! *serving order*: the partition that has waited longest comes first.

use super::local::{ReadPart, ReadRequest};
use super::{ReadResults, group_by_shard, read_all};
use crate::Parts;
use crate::broker::BrokerShard;
use crate::fetch::FetchParams;
use crate::fetch::session::FetchPartitions;
use crate::response_memory::SLACK_BYTES;
use crate::routing::{ByShard, items_of};
use std::cell::RefCell;
use std::rc::Rc;
use tailwater_storage::TopicPartition;

/// Until the response is half full, reads again from each shard whose part of the limit was too
/// small, with all of `bytes_max` that the other shards have not used. Shards are read one at a
/// time, in serving order, and at most once each. `request` builds a shard's request from its reads
/// and its byte limit.
pub(super) async fn refill(
    broker: &Rc<BrokerShard>,
    partitions: &RefCell<FetchPartitions>,
    params: &FetchParams,
    ready: &[usize],
    bytes_max: usize,
    request: impl Fn(Parts<ReadPart>, usize) -> ReadRequest,
    results: &mut ReadResults,
) {
    let mut total = results.bytes();
    for slots in slots_of_limited_shards(broker, partitions, ready, results) {
        if total >= bytes_max / 2 {
            break;
        }

        // Release the records from the shard's first read, so that the fetch stays within its
        // reserved memory.
        for slot_index in &slots {
            if let Some(outcome) = results.get_mut(*slot_index) {
                total -= outcome.bytes;
                outcome.records.clear();
                outcome.retained_bytes = 0;
            }
        }

        // Read the shard again, within what is left of both the byte limit and the reserved memory.
        // The arguments `false` and 0 ask for no new subscriptions, and for no records from the
        // shared copies of the newest batches.
        let mut found = Parts::new();
        let reads = group_by_shard(broker, partitions, params, &slots, false, 0, &mut found);
        // Divide what is left, because the slots have several owners if a topic has been recreated
        // meanwhile.
        let bytes_left = (bytes_max - total) / reads.len().max(1);
        // Records are slices of larger buffers. The slack is the allowance for the rest of
        // those buffers.
        let memory_left = (bytes_max + SLACK_BYTES).saturating_sub(results.retained_bytes());
        let memory_left = memory_left / reads.len().max(1);
        let request = |parts| {
            let mut request = request(parts, bytes_left);
            request.bytes_max = bytes_left.min(memory_left.saturating_sub(request.slack_max));
            request
        };
        read_all(broker, params, reads, request, &mut found).await;

        let is_limit_reached = found
            .iter()
            .any(|(_, read)| read.hit_fetch_limit || read.starved);
        for (slot_index, outcome) in found {
            total += outcome.bytes;
            if let Some(before) = results.get_mut(slot_index) {
                *before = outcome;
            }
        }
        if is_limit_reached {
            break;
        }
    }
}

/// Returns the slots with data of each shard that reached its byte limit. Shards and slots are in
/// serving order.
fn slots_of_limited_shards(
    broker: &BrokerShard,
    partitions: &RefCell<FetchPartitions>,
    ready: &[usize],
    results: &ReadResults,
) -> Vec<Vec<usize>> {
    let partitions = partitions.borrow();

    // Group the slots with data by shard. A slot is identified by its rank, which is its position
    // in `ready`.
    let mut by_shard = ByShard::new();
    for (rank, &slot_index) in ready.iter().enumerate() {
        if let Some(slot) = partitions.slot(slot_index)
            && let Some(outcome) = results.get(slot_index)
            && (outcome.bytes > 0 || outcome.hit_fetch_limit)
        {
            let tp = TopicPartition::new(slot.topic_id, slot.request.partition);
            items_of(&mut by_shard, broker.owner(tp)).push(rank);
        }
    }

    // Keep the shards that have more data, ordered by their first slot.
    let is_limited = |rank: &usize| {
        results
            .get(ready[*rank])
            .is_some_and(|read| read.hit_fetch_limit)
    };
    by_shard.retain(|(_, ranks)| ranks.iter().any(is_limited));
    by_shard.sort_unstable_by_key(|(_, ranks)| ranks[0]);

    let slots = |ranks: &[usize]| ranks.iter().map(|rank| ready[*rank]).collect();
    by_shard.iter().map(|(_, ranks)| slots(ranks)).collect()
}
