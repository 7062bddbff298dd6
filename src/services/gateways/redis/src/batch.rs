//! Writes record batches, and combines the concurrent writes to one stream.
//!
//! Streams and groups both need to know where a batch has landed before they write the next one.
//! So that this does not limit a stream to one command for each round trip, commands are queued as
//! *jobs*. One task for each stream and login takes all jobs that have arrived during its previous
//! write, and writes them as one batch. The task ends when its queue is empty.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use tailwater_client::{Client, Delivered, Producer, ProducerConfig, Record, Tokio};
use tailwater_service::lock;

use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::stream::StreamName;

/// The size up to which jobs are combined. It leaves room below the default `max.message.bytes`.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// Creates a producer that sends nothing before it is flushed, as long as it is given no more than
/// fits in a request.
pub(crate) fn single_batch_producer(client: Client<Tokio>) -> Producer<Tokio> {
    let config = ProducerConfig {
        batch_bytes_max: usize::MAX,
        ..ProducerConfig::default()
    };
    Producer::new(client, config)
}

/// Writes at least one record, all in one record batch, which the broker appends atomically.
/// Without a `partition`, the records must have the same key. A missing topic is not created.
pub(crate) async fn write_batch(
    user: &User,
    topic: &Arc<str>,
    partition: Option<i32>,
    records: Vec<Record>,
) -> Result<Delivered> {
    let mut lease = user.gateway.producers.acquire(&user.caller).await?;
    let producer = &mut lease.client;

    // Look the topic up first, because `send` would create it with the broker's defaults. The
    // partition count may have changed while the producer was idle.
    let client = producer.client();
    let known = user.audited("Write", topic, Box::pin(client.topic(topic)).await)?;
    if partition.is_none_or(|partition| known.partition(partition).is_none()) {
        Box::pin(client.describe(Some(&[&**topic]))).await?;
    }

    // Buffer the records. `send` returns the batches that it had to flush, which must be none.
    for record in &records {
        let sent = Box::pin(producer.send(topic, partition, record)).await?;
        assert!(sent.is_empty(), "the records fit in one batch");
    }

    let flushed = Box::pin(producer.flush()).await;
    let flushed = flushed.map_err(RedisError::of_write);
    if flushed.as_ref().err().is_none_or(RedisError::is_rejection) {
        user.gateway.producers.release(*lease);
    }

    let delivered = user.audited("Write", topic, flushed)?.pop();
    let delivered = delivered.filter(|batch| batch.base_offset >= 0);
    delivered.ok_or(RedisError::Invalid(
        "the write has succeeded, but the broker has not reported its offset",
    ))
}

/// A write that can share a record batch with others.
pub(crate) trait Job: Sized + Send + 'static {
    /// Returns the size of the job's records.
    fn bytes(&self) -> usize;

    fn can_join(&self, _first: &Self) -> bool {
        true
    }

    /// Writes at least one job, and reports each outcome to its submitter.
    fn run(stream: &StreamName, jobs: Vec<Self>) -> BoxFuture<'_, ()>;
}

/// The waiting jobs of one login. A stream has a queue exactly while its task runs. The queues are
/// limited because each connection waits for its jobs before it reads more commands.
struct Queues<J> {
    by_stream: Mutex<HashMap<StreamName, VecDeque<J>>>,
}

/// Queues a job. Jobs run in the order of the calls, even if their submitter has left.
pub(crate) fn submit<J: Job>(user: &User, stream: &StreamName, job: J) {
    let queues = user.caller.state(|| Queues::<J> {
        by_stream: Mutex::default(),
    });

    let mut by_stream = lock(&queues.by_stream);
    if let Some(queue) = by_stream.get_mut(stream) {
        queue.push_back(job);
        return;
    }
    by_stream.insert(stream.clone(), VecDeque::from([job]));
    drop(by_stream);

    let mut worker = Worker {
        queues,
        stream: stream.clone(),
        has_finished: false,
    };
    tokio::spawn(async move {
        while let Some(jobs) = worker.next_jobs() {
            J::run(&worker.stream, jobs).await;
        }
    });
}

/// The owner of one queue.
struct Worker<J> {
    queues: Arc<Queues<J>>,
    stream: StreamName,
    has_finished: bool,
}

impl<J: Job> Worker<J> {
    /// Takes the jobs of the next batch, or removes the queue if it is empty.
    fn next_jobs(&mut self) -> Option<Vec<J>> {
        let mut by_stream = lock(&self.queues.by_stream);
        let queue = by_stream.get_mut(&self.stream)?;
        let Some(first) = queue.pop_front() else {
            by_stream.remove(&self.stream);
            self.has_finished = true;
            return None;
        };

        let mut bytes = first.bytes();
        let mut jobs = vec![first];
        while let Some(next) = queue.front() {
            bytes += next.bytes();
            if bytes > BATCH_BYTES_MAX || !next.can_join(&jobs[0]) {
                break;
            }
            jobs.extend(queue.pop_front());
        }
        Some(jobs)
    }
}

impl<J> Drop for Worker<J> {
    /// Fails the waiting jobs after a panic, so that the next job starts a new task.
    fn drop(&mut self) {
        if !self.has_finished {
            lock(&self.queues.by_stream).remove(&self.stream);
        }
    }
}
