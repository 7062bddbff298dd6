//! The worker of a link on which the client sends. Messages that arrive during a write form the next batch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use tailwater_client::Record;
use tailwater_feed::{Outgoing, send_records};
use tailwater_security::Operation;
use tailwater_service::{MemoryReservation, lock};
use tokio::sync::{Semaphore, mpsc};

use super::{Worker, WorkerEvent};
use crate::error::Result;
use crate::terminus::Address;

/// The most topics that a link remembers as existing. At the limit it forgets them all.
const KNOWN_TOPICS_MAX: usize = 256;
/// The most topics to which a link without an address writes at once.
const CONCURRENT_TOPICS_MAX: usize = 16;

/// A received message.
pub(crate) struct Publication {
    /// `None` if the client has settled it.
    pub(crate) delivery_id: Option<u32>,
    pub(crate) address: Address,
    pub(crate) record: Record,
    pub(crate) _memory: MemoryReservation,
}

struct Publisher {
    worker: Worker,
    known_topics: Mutex<BTreeSet<Arc<str>>>,
    writes: Semaphore,
}

/// Writes `publications`, whose number the link's credit bounds.
pub(crate) async fn run(
    worker: Worker,
    address: Option<Address>,
    mut publications: mpsc::UnboundedReceiver<Publication>,
) -> Result<()> {
    let publisher = Publisher {
        worker,
        known_topics: Mutex::default(),
        writes: Semaphore::new(CONCURRENT_TOPICS_MAX),
    };
    if let Some(address) = &address {
        publisher.open(address).await?;
    }
    publisher.worker.emit(WorkerEvent::Ready);
    loop {
        let mut batch = Vec::new();
        if publications.recv_many(&mut batch, usize::MAX).await == 0 {
            return Ok(());
        }
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for publication in batch {
            by_topic
                .entry(Arc::clone(&publication.address.topic))
                .or_default()
                .push(publication);
        }
        let writes = Vec::from_iter(by_topic.into_values().map(|it| publisher.publish(it)));
        join_all(writes).await;
    }
}

impl Publisher {
    async fn open(&self, address: &Address) -> Result<()> {
        if !lock(&self.known_topics).contains(&address.topic) {
            Box::pin(self.worker.open(address, Operation::Write, true)).await?;
            let mut known = lock(&self.known_topics);
            if known.len() == KNOWN_TOPICS_MAX {
                known.clear();
            }
            known.insert(Arc::clone(&address.topic));
        }
        Ok(())
    }

    /// Writes one or more messages of one topic, and reports their results.
    async fn publish(&self, mut batch: Vec<Publication>) {
        let _permit = self.writes.acquire().await;
        let results = Box::pin(self.write(&mut batch)).await;
        let results = results.unwrap_or_else(|failure| vec![Err(failure); batch.len()]);
        self.worker
            .peer
            .client
            .count_in(results.iter().flatten().count() as u64);
        let results = batch.into_iter().map(|it| it.delivery_id).zip(results);
        self.worker.emit(WorkerEvent::Written(results.collect()));
    }

    async fn write(&self, batch: &mut [Publication]) -> Result<Vec<Result<()>>> {
        // A missing partition must fail only its own messages.
        let address = Address {
            partition: None,
            ..batch[0].address.clone()
        };
        self.open(&address).await?;
        let records = Vec::from_iter(batch.iter_mut().map(|it| Outgoing {
            partition: it.address.partition,
            record: std::mem::take(&mut it.record),
        }));
        let peer = &self.worker.peer;
        let topic = &address.topic;
        let outcomes = send_records(&peer.gateway.resends, &peer.caller, topic, &records).await?;
        let failure = |error| self.worker.audited(error, "Write", "Topic", topic);
        Ok(outcomes
            .into_iter()
            .map(|it| it.map(drop).map_err(failure))
            .collect())
    }
}
