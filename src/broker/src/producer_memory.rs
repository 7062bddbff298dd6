//! The task that expires a shard's idempotent producers, and keeps them within their
//! [budget](ProducerBudget).

use std::rc::{Rc, Weak};

use tailwater_partition::{ProducerBudget, ProducerUsage};
use tailwater_shards::spawn;

use crate::Broker;
use crate::broker::BrokerShard;

impl Broker {
    /// Sets the memory limit of this shard's producer states.
    pub fn set_producer_memory_limit(&self, bytes_max: u64) {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        self.inner.producer_budget().set_limit(bytes_max);
    }

    /// Returns the number and the memory of the producers of this shard's partitions.
    pub fn producer_usage(&self) -> ProducerUsage {
        self.inner.producer_budget().usage()
    }
}

impl BrokerShard {
    pub(crate) fn producer_budget(&self) -> Rc<ProducerBudget> {
        Rc::clone(self.partitions.borrow().producer_budget())
    }
}

pub(crate) fn start(broker: &Rc<BrokerShard>) {
    let task = run(Rc::downgrade(broker), broker.producer_budget());
    spawn("producer budget", task).detach();
}

async fn run(broker: Weak<BrokerShard>, budget: Rc<ProducerBudget>) {
    // Returns `None` once the broker stops.
    let read_expiration_ms = || {
        let broker = broker.upgrade().filter(|broker| !broker.is_stopping())?;
        Some(broker.settings().producer_id_expiration_ms)
    };

    while let Some(expiration_ms) = read_expiration_ms() {
        budget.wait_until_due(expiration_ms).await;

        // The setting may have changed during the wait.
        if let Some(expiration_ms) = read_expiration_ms() {
            budget.enforce(expiration_ms).await;
        }
    }
}
