//! The task that writes the messages of one AMQP link to Kafka, for a link on which the client
//! sends.
//!
//! [`run`] takes all waiting messages, writes them topic by topic, and reports the results to the
//! connection, which then accepts or rejects each delivery. The messages that arrive in the
//! meantime form the next batch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use tailwater_client::{Header, Record};
use tailwater_feed::{Outgoing, send_records};
use tailwater_security::Operation;
use tailwater_service::{MemoryReservation, lock};
use tokio::sync::{Semaphore, mpsc};

use super::{Worker, WorkerEvent, WriteResult};
use crate::error::Result;
use crate::temporary::NODE_HEADER;
use crate::terminus::Address;

/// The number of existing topics that a link remembers. At the limit, it forgets all of them.
const KNOWN_TOPICS_MAX: usize = 256;
/// The most topics to which a link without an address writes at once.
const CONCURRENT_TOPICS_MAX: usize = 16;

/// A received message.
pub(crate) struct Publication {
    /// `None` if the client has settled the delivery itself, and expects no outcome.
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

/// Writes `publications` until the link detaches. The link's credit bounds their number.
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

    // Check a fixed address now, so that a bad address fails the attach.
    if let Some(address) = &address {
        publisher.check_node(address)?;
        publisher.open(address).await?;
    }
    publisher.worker.emit(WorkerEvent::Ready);

    loop {
        let mut batch = Vec::new();
        if publications.recv_many(&mut batch, usize::MAX).await == 0 {
            return Ok(());
        }

        // Write the topics concurrently. The messages of each topic stay in order.
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for publication in batch {
            if let Err(failure) = publisher.check_node(&publication.address) {
                let result = WriteResult {
                    delivery_id: publication.delivery_id,
                    result: Err(failure),
                };
                publisher.worker.emit(WorkerEvent::Written(vec![result]));
                continue;
            }
            by_topic
                .entry(Arc::clone(&publication.address.topic))
                .or_default()
                .push(publication);
        }
        let writes = Vec::from_iter(by_topic.into_values().map(|batch| publisher.publish(batch)));
        join_all(writes).await;
    }
}

impl Publication {
    /// Takes the record, and adds the header of its temporary queue or topic, if it has one.
    fn take_outgoing(&mut self) -> Outgoing {
        let mut record = std::mem::take(&mut self.record);
        if let Some(id) = &self.address.node {
            record.headers.push(Header {
                key: NODE_HEADER.into(),
                value: Some(id.to_string().into()),
            });
        }
        Outgoing {
            partition: self.address.partition,
            record,
        }
    }
}

impl Publisher {
    /// Fails if the address is a temporary queue or topic that is known to be deleted.
    fn check_node(&self, address: &Address) -> Result<()> {
        match &address.node {
            Some(id) => self.worker.peer.gateway.nodes.check_not_deleted(id),
            None => Ok(()),
        }
    }

    /// Checks that the client may write to the address, and creates the topic if it is missing. A
    /// topic that has passed recently is not checked again.
    async fn open(&self, address: &Address) -> Result<()> {
        if !lock(&self.known_topics).contains(&address.topic) {
            // Only its owner creates the topic of temporary queues, with a short retention.
            let may_create = address.node.is_none();
            Box::pin(self.worker.open(address, Operation::Write, may_create)).await?;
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

        let written = results.iter().flatten().count();
        self.worker.peer.client.count_in(written as u64);
        let results = batch
            .into_iter()
            .zip(results)
            .map(|(publication, result)| WriteResult {
                delivery_id: publication.delivery_id,
                result,
            });
        self.worker.emit(WorkerEvent::Written(results.collect()));
    }

    /// Takes the records out of `batch` and writes them. Returns a result for each record, or one
    /// error for all of them.
    async fn write(&self, batch: &mut [Publication]) -> Result<Vec<Result<()>>> {
        // Check only the topic, because a missing partition must fail only its own messages.
        let address = Address {
            partition: None,
            ..batch[0].address.clone()
        };
        self.open(&address).await?;

        let records = Vec::from_iter(batch.iter_mut().map(Publication::take_outgoing));
        let peer = &self.worker.peer;
        let topic = &address.topic;
        let outcomes = send_records(&peer.gateway.resends, &peer.caller, topic, &records).await?;

        let failure = |error| self.worker.audited(error, "Write", "Topic", topic);
        Ok(outcomes
            .into_iter()
            .map(|outcome| outcome.map(drop).map_err(failure))
            .collect())
    }
}
