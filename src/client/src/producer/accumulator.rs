//! The state of a producer, without I/O: records go in, and Produce requests and completed batches
//! come out.
//!
//! - The *owner* is the producer or background task that does the I/O.
//! - A batch is *open* while it accepts records.
//! - A batch is *sealed* when it is first sent, which fixes its bytes and its sequence number.
//! - A partition's *sequence* is its run of sequence numbers under one producer ID.
//! - To *rewind* a partition is to send its batches again from the oldest.
//!
//! The owner buffers records with [`Accumulator::append`], and supplies what the batches wait for:
//! a leader, a producer ID, and in a transaction, the partition's addition to the transaction. It
//! then gets each leader's request from [`Accumulator::take_request`], reports the outcomes to
//! [`Accumulator::handle_response`], and collects [`Accumulator::completions`].
//!
//! Batches are numbered in the order of their creation. A flush remembers the next number, its
//! *mark*, and is complete when no batch with a lower number remains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_record::Workspace;

use super::queue::{Batch, Encoder, NextBatch, PartitionQueue};
use super::request::{Accepted, Batches};
use super::{ProducerConfig, ProducerId};
use crate::{Error, Record, TopicPartition, partition_of_key};

/// The outcome of a batch.
pub(super) struct Completion<W> {
    pub(super) partition: TopicPartition,
    pub(super) waiters: Vec<W>,
    pub(super) result: Result<Accepted, Error>,
}

/// The partitioning state of one topic.
#[derive(Default)]
struct TopicState {
    partitions: i32,
    /// The partition for records without a key. Advances when its batch is full or sent.
    sticky: i32,
}

impl TopicState {
    /// Moves the sticky partition to the next partition.
    fn advance(&mut self) {
        self.sticky = (self.sticky + 1) % self.partitions;
    }
}

/// A batch that may be sent now.
struct Sendable<'a> {
    partition: &'a TopicPartition,
    /// The batch's position in the order of creation, across all partitions. See [`Batch::number`].
    number: u64,
    /// When the batch's linger time ends, or zero if it does not linger.
    due: Duration,
}

/// The buffered and in-flight batches of a producer. Each record has a waiter `W`, which is
/// returned with its outcome.
pub(super) struct Accumulator<W> {
    batch_bytes_max: usize,
    is_idempotent: bool,
    encoder: Encoder,
    topics: BTreeMap<Arc<str>, TopicState>,
    queues: BTreeMap<TopicPartition, PartitionQueue<W>>,
    batches_created: u64,
    /// Batches with a lower number do not linger.
    flushed_below: u64,
    /// The outcomes that the owner has not collected yet.
    pub(super) completions: Vec<Completion<W>>,
    /// Whether an error suggests that a leader has changed.
    pub(super) is_metadata_stale: bool,
}

impl<W> Accumulator<W> {
    pub(super) fn new(config: &ProducerConfig, is_transactional: bool) -> Self {
        Self {
            batch_bytes_max: config.batch_bytes_max,
            is_idempotent: config.is_idempotent,
            encoder: Encoder {
                compression: config.compression,
                is_transactional,
                producer_id: None,
                workspace: Workspace::new(),
            },
            topics: BTreeMap::new(),
            queues: BTreeMap::new(),
            batches_created: 0,
            flushed_below: 0,
            completions: Vec::new(),
            is_metadata_stale: false,
        }
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topics.keys()
    }

    pub(super) fn has_topic(&self, topic: &str) -> bool {
        self.topics.contains_key(topic)
    }

    /// Sets a topic's partition count, which must be positive.
    pub(super) fn set_partition_count(&mut self, topic: &Arc<str>, partitions: usize) {
        assert!(partitions > 0, "a topic has partitions");
        let state = self.topics.entry(Arc::clone(topic)).or_default();
        state.partitions = i32::try_from(partitions).unwrap_or(i32::MAX);
        state.sticky %= state.partitions;
    }

    /// Returns the `requested` partition, or else the key's partition, or else the sticky
    /// partition. The topic must be known.
    pub(super) fn choose_partition(
        &mut self,
        topic: &Arc<str>,
        requested: Option<i32>,
        record: &Record,
    ) -> Result<TopicPartition, Error> {
        let TopicState { partitions, sticky } = self.topics[topic];
        let index = match (requested, &record.key) {
            (Some(index), _) if (0..partitions).contains(&index) => index,
            (Some(index), _) => {
                return Err(Error::Usage(format!(
                    "partition {index} does not exist: the partition count of {topic} is \
                     {partitions}"
                )));
            }
            (None, Some(key)) => partition_of_key(key, partitions),
            // The sticky partition's batch is full, so move on to the next partition.
            (None, None)
                if self.is_full(&TopicPartition::new(Arc::clone(topic), sticky), record) =>
            {
                let state = self.topics.get_mut(topic).expect("the topic is known");
                state.advance();
                state.sticky
            }
            (None, None) => sticky,
        };
        Ok(TopicPartition::new(Arc::clone(topic), index))
    }

    /// Returns whether the partition has an open batch without room for `record`.
    pub(super) fn is_full(&self, partition: &TopicPartition, record: &Record) -> bool {
        let open = self
            .queues
            .get(partition)
            .and_then(|queue| queue.open_bytes());
        open.is_some_and(|open| open + record.bytes() > self.batch_bytes_max)
    }

    /// Buffers a record. Returns whether a batch was created or filled, which changes what is due
    /// to be sent.
    pub(super) fn append(
        &mut self,
        partition: TopicPartition,
        record: &Record,
        waiter: W,
        now: Duration,
    ) -> bool {
        let queue = self.queues.entry(partition).or_default();
        let open = queue.open_bytes();
        let is_new = open.is_none_or(|open| open + record.bytes() > self.batch_bytes_max);
        if is_new {
            queue.open_batch(self.batches_created, now);
            self.batches_created += 1;
        }
        queue.push(record, waiter);
        is_new || queue.open_bytes() >= Some(self.batch_bytes_max)
    }

    /// Ends the linger time of all existing batches. Returns a mark for
    /// [`Accumulator::is_flushed`].
    pub(super) fn flush(&mut self) -> u64 {
        self.flushed_below = self.batches_created;
        self.flushed_below
    }

    /// Returns whether all batches that existed at `mark` have completed.
    pub(super) fn is_flushed(&self, mark: u64) -> bool {
        let mut oldest = self
            .queues
            .values()
            .filter_map(|queue| queue.batches.front());
        oldest.all(|batch| batch.number >= mark)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_flushed(u64::MAX)
    }

    /// Returns whether any response is outstanding, even one that will be ignored.
    pub(super) fn awaits_response(&self) -> bool {
        self.queues.values().any(PartitionQueue::awaits_response)
    }

    /// Returns whether an idempotent producer has no usable producer ID. Either it has not received
    /// one yet, or a failed batch has left a gap in a sequence.
    pub(super) fn lacks_producer_id(&self) -> bool {
        self.is_idempotent && self.encoder.producer_id.is_none()
    }

    /// Returns whether a batch cannot be sent until there is a producer ID.
    pub(super) fn awaits_producer_id(&self) -> bool {
        self.lacks_producer_id() && !self.waiting(|queue| queue.sequence.is_none()).is_empty()
    }

    /// Forgets the producer ID, so that the owner gets a new one.
    pub(super) fn discard_producer_id(&mut self) {
        self.encoder.producer_id = None;
    }

    /// Sets the producer ID for the partitions that have no sequence. The other partitions continue
    /// their sequences under the old ID. A transactional producer instead restarts all sequences,
    /// because its old epoch is no longer valid.
    pub(super) fn set_producer_id(&mut self, id: ProducerId) {
        self.encoder.producer_id = Some(id);
        if self.encoder.is_transactional {
            for queue in self.queues.values_mut() {
                queue.sequence = None;
                queue.rewind();
            }
        }
    }

    /// Returns the partitions that have batches and satisfy `filter`, in order.
    fn waiting(&self, filter: impl Fn(&PartitionQueue<W>) -> bool) -> Vec<TopicPartition> {
        let queues = self.queues.iter();
        let waiting = queues.filter(|(_, queue)| !queue.batches.is_empty() && filter(queue));
        waiting.map(|(partition, _)| partition.clone()).collect()
    }

    /// Returns the partitions that have batches and no known leader, in order.
    pub(super) fn without_leader(&self) -> Vec<TopicPartition> {
        self.waiting(|queue| queue.leader.is_none())
    }

    /// Returns the partitions that have batches and have yet to be added to the transaction, in
    /// order.
    pub(super) fn outside_transaction(&self) -> Vec<TopicPartition> {
        self.waiting(|queue| self.encoder.is_transactional && !queue.is_in_transaction)
    }

    pub(super) fn add_to_transaction(&mut self, partitions: &[TopicPartition]) {
        for partition in partitions {
            self.queue(partition).is_in_transaction = true;
        }
    }

    pub(super) fn end_transaction(&mut self) {
        for queue in self.queues.values_mut() {
            queue.is_in_transaction = false;
        }
    }

    fn queue(&mut self, partition: &TopicPartition) -> &mut PartitionQueue<W> {
        let queue = self.queues.get_mut(partition);
        queue.expect("queues are never removed")
    }

    /// Sets the leader of a partition from [`Accumulator::without_leader`].
    pub(super) fn set_leader(&mut self, partition: &TopicPartition, leader: i32) {
        self.queue(partition).leader = Some(leader);
    }

    /// Returns the known leaders of the partitions that have batches.
    pub(super) fn leaders(&self) -> BTreeSet<i32> {
        let waiting = self
            .queues
            .values()
            .filter(|queue| !queue.batches.is_empty());
        waiting.filter_map(|queue| queue.leader).collect()
    }

    /// Returns each partition's next batch, if it may be sent to `leader` now.
    fn sendable(&self, leader: i32, linger: Duration) -> impl Iterator<Item = Sendable<'_>> {
        self.queues.iter().filter_map(move |(partition, queue)| {
            let is_blocked = queue.leader != Some(leader)
                || (queue.sequence.is_none() && self.lacks_producer_id())
                || (self.encoder.is_transactional && !queue.is_in_transaction);
            if is_blocked {
                return None;
            }
            let NextBatch { batch, is_closed } = queue.next()?;

            // A batch waits for more records only while it can grow and no flush covers it.
            let lingers = !is_closed
                && batch.number >= self.flushed_below
                && batch.bytes() < self.batch_bytes_max;
            let due = if lingers {
                batch.created.saturating_add(linger)
            } else {
                Duration::ZERO
            };
            Some(Sendable {
                partition,
                number: batch.number,
                due,
            })
        })
    }

    /// Returns the time at which the next request to `leader` is due.
    pub(super) fn next_due(&self, leader: i32, linger: Duration) -> Option<Duration> {
        self.sendable(leader, linger).map(|batch| batch.due).min()
    }

    /// Takes the batches of one request to `leader`, oldest first, until they exceed `bytes_max`.
    /// Each then needs a call of [`Accumulator::handle_response`].
    pub(super) fn take_request(&mut self, leader: i32, bytes_max: usize) -> Batches {
        let sendable = self.sendable(leader, Duration::ZERO);
        let mut sendable: Vec<_> = sendable
            .map(|batch| (batch.number, batch.partition.clone()))
            .collect();
        sendable.sort_unstable();

        let mut batches = Batches::new();
        let mut bytes = 0;
        for (_, partition) in sendable {
            if bytes >= bytes_max {
                break;
            }
            let queue = self.queues.get_mut(&partition).expect("it was listed");
            let batch = queue.send_next(&mut self.encoder);

            // If this was the sticky partition's last open batch, move on to the next partition.
            let TopicPartition {
                topic,
                partition: index,
            } = &partition;
            if let Some(topic) = self.topics.get_mut(topic)
                && topic.sticky == *index
                && queue.open_bytes().is_none()
            {
                topic.advance();
            }

            bytes += batch.len();
            batches.insert(partition, batch);
        }
        batches
    }

    /// Handles the outcome of a partition's oldest request in flight.
    pub(super) fn handle_response(
        &mut self,
        partition: &TopicPartition,
        result: Result<Accepted, Error>,
    ) {
        let queue = self.queue(partition);

        // Ignore the response to a batch that was in flight behind a failed batch.
        if !queue.accept_response() {
            return;
        }

        match result {
            Ok(accepted) => {
                let batch = queue.acknowledge();
                self.complete(partition, batch, Ok(accepted));
            }
            Err(error) => self.handle_error(partition, &error),
        }
    }

    /// Retries a partition's batches, or fails the oldest if `error` is permanent.
    pub(super) fn handle_error(&mut self, partition: &TopicPartition, error: &Error) {
        if error.is_permanent() {
            return self.fail_oldest(partition, error);
        }

        self.is_metadata_stale = true;
        let queue = self.queue(partition);
        queue.rewind();
        queue.last_error = Some(error.clone());
    }

    /// Handles the loss of the connection to `leader`, after its requests in flight have been given
    /// their outcome.
    pub(super) fn handle_disconnect(&mut self, leader: i32, error: &Error) {
        for partition in self.waiting(|queue| queue.leader == Some(leader)) {
            self.handle_error(&partition, error);
        }
    }

    /// Handles an error that blocks every partition without a sequence, such as a failure to get a
    /// producer ID.
    pub(super) fn handle_producer_id_error(&mut self, error: &Error) {
        for partition in self.waiting(|queue| queue.sequence.is_none()) {
            self.handle_error(&partition, error);
        }
    }

    /// Forgets the leaders and the requests in flight, whose responses will never be read.
    pub(super) fn reset(&mut self) {
        for queue in self.queues.values_mut() {
            queue.reset();
        }
    }

    /// Fails the batches that are older than `timeout`, unless they await a response.
    pub(super) fn expire(&mut self, now: Duration, timeout: Duration) {
        let is_expired = |queue: &PartitionQueue<W>| {
            let oldest = queue.batches.front();
            !queue.awaits_response()
                && oldest.is_some_and(|batch| now.saturating_sub(batch.created) >= timeout)
        };

        for partition in self.waiting(is_expired) {
            while is_expired(self.queue(&partition)) {
                let error = Error::DeliveryTimedOut {
                    topic: partition.topic.to_string(),
                    partition: partition.partition,
                    after: timeout,
                    cause: self.queue(&partition).last_error.clone().map(Box::new),
                };
                self.fail_oldest(&partition, &error);
            }
        }
    }

    /// Fails a partition's oldest batch, and the sealed batches whose sequence numbers follow it.
    /// In a transaction, fails all batches of all partitions.
    fn fail_oldest(&mut self, partition: &TopicPartition, error: &Error) {
        if self.encoder.is_transactional {
            return self.fail_all(error);
        }

        let batches = &self.queue(partition).batches;
        let sealed = batches.iter().take_while(|batch| batch.is_sealed()).count();
        let count = sealed.max(1).min(batches.len());
        self.fail(partition, count, error);
    }

    /// Fails all batches of all partitions.
    pub(super) fn fail_all(&mut self, error: &Error) {
        for partition in self.waiting(|_| true) {
            let count = self.queue(&partition).batches.len();
            self.fail(&partition, count, error);
        }
    }

    /// Fails the `count` oldest batches of a partition, which include all its sealed ones.
    fn fail(&mut self, partition: &TopicPartition, count: usize, error: &Error) {
        let queue = self.queue(partition);
        queue.rewind();
        let failed: Vec<_> = queue.batches.drain(..count).collect();

        // End the sequence if a failed batch was sent, because the broker may or may not have that
        // batch. A new sequence needs a new producer ID, so discard the current ID if this sequence
        // used it.
        let was_sent = failed.first().is_some_and(Batch::is_sealed);
        if was_sent
            && let Some(sequence) = queue.sequence.take()
            && self.encoder.producer_id == Some(sequence.producer)
        {
            self.encoder.producer_id = None;
        }

        for batch in failed {
            self.complete(partition, batch, Err(error.clone()));
        }
    }

    fn complete(
        &mut self,
        partition: &TopicPartition,
        batch: Batch<W>,
        result: Result<Accepted, Error>,
    ) {
        self.completions.push(Completion {
            partition: partition.clone(),
            waiters: batch.waiters,
            result,
        });
    }
}

#[cfg(test)]
mod tests;
