//! Asks a Tailwater broker how it runs its *shards*, which are its per-CPU threads.
//!
//! The broker returns JSON in a read-only configuration key. Other brokers, such as Apache Kafka,
//! do not know the key.

use serde::{Deserialize, Serialize};

use crate::admin::BROKER;
use crate::{Client, Error, Runtime};

/// The I/O engine, shards and poll mode that a broker uses at present.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerRuntime {
    /// The I/O engine: `glommio`, `uring` or `epoll`.
    pub engine: String,
    /// The number of shards.
    pub shards: usize,
    /// The CPU of each shard, or `None` if the shards are not pinned.
    pub cpus: Option<Vec<usize>>,
    /// What an idle shard does: `park`, `adaptive` or `spin`.
    pub poll: String,
    /// How long an idle shard busy-polls before it sleeps, in µs. Only `adaptive` has this value.
    pub spin_us: Option<u64>,
}

impl BrokerRuntime {
    /// The read-only broker config with this value as JSON. It is returned only if it is the only
    /// key requested.
    pub const CONFIG: &str = "broker.runtime";

    /// Returns the shards' CPUs in shard order, such as `4-7,0`, or else `unpinned`.
    #[must_use]
    pub fn cpu_list(&self) -> String {
        let Some(cpus) = &self.cpus else {
            return "unpinned".to_owned();
        };

        let mut ranges = Vec::new();
        for range in cpus.chunk_by(|cpu, next| cpu.checked_add(1) == Some(*next)) {
            match range {
                [first, .., last] => ranges.push(format!("{first}-{last}")),
                single => ranges.extend(single.iter().map(usize::to_string)),
            }
        }
        ranges.join(",")
    }
}

impl<R: Runtime> Client<R> {
    /// Returns how a running broker runs its shards, or `None` if it does not report that. Does not
    /// retry.
    ///
    /// # Errors
    /// Fails if the broker does not respond, or the user lacks DescribeConfigs on the cluster.
    pub async fn broker_runtime(&mut self, broker: i32) -> Result<Option<BrokerRuntime>, Error> {
        self.json_config(broker, BROKER, &broker.to_string(), BrokerRuntime::CONFIG)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_list_joins_ranges_and_keeps_the_shard_order() {
        let runtime = BrokerRuntime {
            engine: String::new(),
            shards: 7,
            cpus: Some(vec![4, 5, 6, 2, 0, 1, 1]),
            poll: String::new(),
            spin_us: None,
        };
        assert_eq!(runtime.cpu_list(), "4-6,2,0-1,1");
    }
}
