//! Divides `--memory` into the budgets that each *shard* (one thread of the server) gets at
//! startup.
//!
//! Every shard gets an equal part of the total, and divides its part by the fixed fractions below.
//! *Request frames* are requests as they arrive, and *working memory* holds large requests in
//! decoded form.
//!
//! | budget | standalone | cluster node |
//! |---|---|---|
//! | caches and freed buffers | 12/32 | 11/32 |
//! | request frames | 8/32 | 6/32 |
//! | working memory | 1/32 | 1/32 |
//! | responses | 8/32 | 6/32 |
//! | building responses | 3/32 | 3/32 |
//! | traffic between nodes | | 5/32 |
//!
//! Only the *log shards* own partitions. [`MemoryPlan::for_shard`] moves the other shards' budgets
//! for partitions to them: the caches, and the memory for remote storage and replica fetchers.
//!
//! Several budgets have a minimum, so a very small total can be exceeded. docs/tuning.md lists
//! what is not counted, and docs/guarantees.md the behaviour at each limit.

use std::fmt;

use tailwater_shards::{BUFFER_CACHE_BYTES_DEFAULT, ShardId};

const MIB: u64 = 1 << 20;

/// The most that a shard adds to the allocator's default limit on freed buffers.
const FREED_BUFFERS_BYTES_MAX: u64 = 64 * MIB;
/// The largest budget for a shard's producer states, which every full checkpoint writes.
const PRODUCERS_BYTES_MAX: u64 = 256 * MIB;

/// The memory budgets of each shard, in bytes. `Display` shows the totals over all shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryPlan {
    shards: u64,
    /// Memory for the tail cache (recently appended batches), the read cache, and the staging
    /// buffer (acks=1 batches that have not reached the WAL yet).
    pub(crate) caches_bytes: u64,
    /// The part of `caches_bytes` that the group and transaction coordinators may borrow for their
    /// state.
    pub(crate) coordinators_bytes: u64,
    /// The part of `caches_bytes` that the partitions may borrow for their producer states.
    pub(crate) producers_bytes: u64,
    /// Memory for freed buffers that the allocator keeps for reuse, in addition to its default
    /// limit.
    pub(crate) freed_buffers_bytes: u64,
    /// Memory for request frames, held until their responses are ready. It is always large enough
    /// for one ordinary request.
    pub(crate) requests_bytes: u64,
    /// Working memory for large requests: their decoded form, and the lists that their handlers
    /// build.
    pub(crate) working_bytes: u64,
    /// Memory for the broker state that is copied to build one response. A shard builds at most two
    /// such responses at a time: one for a client that reads promptly, and one for a slow reader,
    /// which gets half this amount.
    pub(crate) response_build_bytes: u64,
    /// Memory for fetch sessions, and for large responses until they are sent. It is always large
    /// enough for two ordinary fetch responses.
    pub(crate) replies_bytes: u64,
    /// The limit on the data that links, which mirror topics from other clusters, fetch at a time.
    /// Most brokers have no links, so this is not taken from the other budgets.
    pub(crate) links_bytes: u64,
    /// Memory for uploads to remote storage, and for the cache of downloads. Zero without a bucket.
    pub(crate) remote_bytes: u64,
    /// Memory for traffic between the nodes of a cluster. All zero on a standalone broker.
    pub(crate) cluster: ClusterMemory,
}

/// One shard's budgets for traffic between nodes, in bytes. They are separate from the clients'
/// budgets, because produce requests hold the clients' memory while they wait for followers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ClusterMemory {
    /// Memory for the large and the waiting requests of other nodes.
    pub(crate) requests_bytes: u64,
    /// Working memory for the large requests of other nodes.
    pub(crate) working_bytes: u64,
    /// Memory for responses to other nodes.
    pub(crate) replies_bytes: u64,
    /// Memory for the records that this shard has fetched from leaders and not yet appended.
    pub(crate) fetchers_bytes: u64,
}

impl MemoryPlan {
    /// Divides `total_bytes` evenly among the shards, and then into each shard's budgets.
    pub(crate) fn new(total_bytes: u64, shards: usize) -> Self {
        let shards = shards.max(1) as u64;
        let shard_bytes = total_bytes / shards;

        // Freed buffers may take 1/16 of the shard's memory, including the allocator's default
        // allowance. The excess over that allowance comes out of the caches.
        let freed_buffers_bytes = (shard_bytes / 16)
            .saturating_sub(BUFFER_CACHE_BYTES_DEFAULT as u64)
            .min(FREED_BUFFERS_BYTES_MAX);

        Self {
            shards,
            caches_bytes: shard_bytes * 3 / 8 - freed_buffers_bytes,
            freed_buffers_bytes,
            working_bytes: shard_bytes / 32,
            response_build_bytes: shard_bytes / 16,
            coordinators_bytes: (shard_bytes / 8).max(MIB),
            producers_bytes: (shard_bytes / 8).clamp(MIB, PRODUCERS_BYTES_MAX),
            requests_bytes: (shard_bytes / 4).max(4 * MIB),
            replies_bytes: (shard_bytes / 4).max(4 * MIB),
            links_bytes: shard_bytes / 16,
            remote_bytes: 0,
            cluster: ClusterMemory::default(),
        }
    }

    /// Divides `total_bytes` like [`Self::new`], for a cluster node.
    pub(crate) fn for_cluster_node(total_bytes: u64, shards: usize) -> Self {
        let standalone = Self::new(total_bytes, shards);
        let shard_bytes = total_bytes / standalone.shards;
        Self {
            caches_bytes: standalone.caches_bytes - shard_bytes / 32,
            requests_bytes: (shard_bytes * 3 / 16).max(4 * MIB),
            replies_bytes: (shard_bytes * 3 / 16).max(4 * MIB),
            cluster: ClusterMemory {
                requests_bytes: (shard_bytes / 64).max(4 * MIB),
                working_bytes: (shard_bytes / 64).max(2 * MIB),
                replies_bytes: (shard_bytes / 16).max(4 * MIB),
                fetchers_bytes: (shard_bytes / 16).max(4 * MIB),
            },
            ..standalone
        }
    }

    /// Sets aside an eighth of `total_bytes` for remote storage, half from the caches and half from
    /// the responses.
    pub(crate) fn with_remote_storage(self, total_bytes: u64) -> Self {
        let half = total_bytes / self.shards / 16;
        Self {
            caches_bytes: self.caches_bytes - half,
            replies_bytes: (self.replies_bytes - half).max(4 * MIB),
            remote_bytes: (2 * half).max(4 * MIB),
            ..self
        }
    }

    /// Returns the budgets of `shard` if only the first `log_shards` own partitions. The other
    /// shards keep a minimum of each budget for partitions, and the log shards divide the rest.
    pub(crate) fn for_shard(self, shard: ShardId, log_shards: u16) -> Self {
        // Converts an equal part of a budget to this shard's part.
        let part_of = |equal_bytes: u64, bytes_min: u64| {
            let kept_bytes = equal_bytes.min(bytes_min);
            if shard.0 >= log_shards {
                return kept_bytes;
            }
            kept_bytes + (equal_bytes - kept_bytes) * self.shards / u64::from(log_shards)
        };

        // Share sessions belong to connections, so they use the coordinators' budget on any shard.
        let share_sessions_bytes = (self.coordinators_bytes / 4).max(MIB);

        Self {
            caches_bytes: part_of(self.caches_bytes, 3 * MIB),
            coordinators_bytes: part_of(self.coordinators_bytes, share_sessions_bytes),
            producers_bytes: part_of(self.producers_bytes, MIB).min(PRODUCERS_BYTES_MAX),
            remote_bytes: part_of(self.remote_bytes, 4 * MIB),
            cluster: ClusterMemory {
                fetchers_bytes: part_of(self.cluster.fetchers_bytes, 4 * MIB),
                ..self.cluster
            },
            ..self
        }
    }
}

impl fmt::Display for MemoryPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = &self.cluster;

        // `response_build_bytes` counts one and a half times: once for a client that reads
        // promptly, and half for a slow reader.
        let parts = [
            self.caches_bytes + self.freed_buffers_bytes,
            self.requests_bytes + self.working_bytes,
            self.replies_bytes + self.response_build_bytes * 3 / 2,
            self.remote_bytes,
            cluster.requests_bytes
                + cluster.working_bytes
                + cluster.replies_bytes
                + cluster.fetchers_bytes,
        ];

        // Sum each part over the shards, rounded to the nearest MiB.
        let [caches, requests, replies, remote, replication] =
            parts.map(|shard_bytes| (shard_bytes * self.shards + MIB / 2) / MIB);
        let sum = caches + requests + replies + remote + replication;

        write!(
            f,
            "{sum} MiB = {caches} caches and groups + {requests} requests + {replies} responses"
        )?;
        for (mib, name) in [(remote, "remote storage"), (replication, "replication")] {
            if mib > 0 {
                write!(f, " + {mib} {name}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_shards_get_the_caches_within_the_same_total() {
        let equal = MemoryPlan::for_cluster_node(16_384 * MIB, 64);
        assert_eq!(equal.for_shard(ShardId(63), 64), equal);

        let plans: Vec<_> = (0..64)
            .map(|shard| equal.for_shard(ShardId(shard), 4))
            .collect();
        let caches_bytes: u64 = plans.iter().map(|plan| plan.caches_bytes).sum();
        assert_eq!(caches_bytes, 64 * equal.caches_bytes);
        assert!(plans[3].caches_bytes > 15 * equal.caches_bytes);
        assert!(plans[3].coordinators_bytes < plans[3].caches_bytes / 2);
        assert_eq!(plans[4].caches_bytes, 3 * MIB);
        assert_eq!(plans[4].coordinators_bytes, equal.coordinators_bytes / 4);
        assert_eq!(plans[4].requests_bytes, equal.requests_bytes);
    }

    #[test]
    fn remote_storage_takes_its_memory_from_the_same_total() {
        let plan = MemoryPlan::new(1024 * MIB, 2).with_remote_storage(1024 * MIB);
        let summary =
            "1024 MiB = 320 caches and groups + 288 requests + 288 responses + 128 remote storage";
        assert_eq!(plan.to_string(), summary);
    }

    #[test]
    fn total_is_configured_memory_or_per_shard_minimum() {
        let summary = "64 MiB = 24 caches and groups + 18 requests + 22 responses";
        assert_eq!(MemoryPlan::new(64 * MIB, 2).to_string(), summary);
        let summary = "96 MiB = 24 caches and groups + 34 requests + 38 responses";
        assert_eq!(MemoryPlan::new(64 * MIB, 8).to_string(), summary);
    }

    #[test]
    fn cluster_node_takes_replication_memory_from_the_same_total() {
        let summary =
            "1024 MiB = 352 caches and groups + 224 requests + 288 responses + 160 replication";
        assert_eq!(
            MemoryPlan::for_cluster_node(1024 * MIB, 2).to_string(),
            summary
        );
    }
}
