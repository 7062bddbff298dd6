//! The `Idempotency-Key` header of produce requests: a repeated request writes nothing, and gets
//! the original response. The service needs no state or Kafka identity of its own for this, and
//! several *instances* (processes) of it may serve the same user.
//!
//! A *marker* is a record that says that the request with some key has been written. Each user has
//! a marker topic. A key's hash selects one of its partitions, and each partition has one
//! transactional ID. [`Idempotency::write`] queues a request for the [`Writer`] of that partition,
//! which commits the request's records and its marker in one transaction.
//!
//! Before a writer uses the transactional ID, it *takes it over*: it fences the previous owner, and
//! reads the partition to the end. If its commit then succeeds, no other instance can have
//! committed in between, so the writer has seen every earlier marker and the key was new. If the
//! writer is fenced, or the outcome of its commit is unknown, it takes the ID over again and looks
//! for the marker once more.

mod index;
mod writer;

use bytes::Bytes;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ring::digest::{Context, SHA256};
use tailwater_feed::Outgoing;
use tailwater_feed::api::error::{ApiError, UNAVAILABLE};
use tailwater_security::owned_name;
use tailwater_service::{
    Caller, MemoryReservation, Quota, StateKind, lock, reserve_memory, token_subject,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use self::index::{Digest, MarkerIndex};
use self::writer::Writer;
use crate::metrics::Metrics;
use crate::produce::Written;

/// The number of marker partitions. Changing it would assign existing keys to other partitions.
const PARTITIONS: u8 = 8;
const WRITERS_MAX: usize = 1024;
const QUEUED_REQUESTS_MAX: usize = 128;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after which an unused writer closes its connections and drops its index.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A produce request with an idempotency key.
pub(crate) struct KeyedRequest {
    /// The digest of the topic and the key.
    pub(crate) key: Digest,
    /// The digest of everything else in the request.
    pub(crate) fingerprint: Digest,
    pub(crate) topic: Arc<str>,
    pub(crate) records: Vec<Outgoing>,
}

impl KeyedRequest {
    /// Returns the approximate memory of the request's records.
    fn bytes(&self) -> usize {
        let field_bytes = |field: Option<&Bytes>| size_of::<Bytes>() + field.map_or(0, Bytes::len);
        let mut bytes = 0;
        for Outgoing { record, .. } in &self.records {
            bytes += field_bytes(record.key.as_ref()) + field_bytes(record.value.as_ref());
            for header in &record.headers {
                bytes += field_bytes(Some(&header.key)) + field_bytes(header.value.as_ref());
            }
        }
        bytes
    }
}

/// The result of a [`KeyedRequest`].
pub(crate) struct Outcome {
    pub(crate) written: Vec<Written>,
    /// Whether the records were found to be written already.
    pub(crate) is_replay: bool,
}

/// A request in a writer's queue.
struct Job {
    caller: Caller,
    request: KeyedRequest,
    deadline: Instant,
    reply: oneshot::Sender<Result<Outcome, ApiError>>,
    _memory: MemoryReservation,
}

/// The identity of a writer. A user may have several sets of credentials, which all share the
/// transactional ID, and so the writer.
#[derive(Clone, PartialEq, Eq, Hash)]
struct WriterKey {
    user: String,
    /// The partition of the user's marker topic.
    partition: u8,
}

type Queues = Arc<Mutex<HashMap<WriterKey, mpsc::Sender<Job>>>>;

/// The writers of an instance. Each writer is a task, so that a client that disconnects leaves no
/// transaction open.
pub(crate) struct Idempotency {
    queues: Queues,
    writers: Quota,
    index_memory: Quota,
    metrics: Metrics,
}

impl Idempotency {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self {
            queues: Queues::default(),
            writers: Quota::new(WRITERS_MAX),
            index_memory: Quota::new(StateKind::IdempotencyKeys.bytes_max()),
            metrics,
        }
    }

    /// Writes the request's records unless its key has been used.
    pub(crate) async fn write(
        &self,
        caller: &Caller,
        request: KeyedRequest,
    ) -> Result<Outcome, ApiError> {
        if caller
            .authorization()
            .is_some_and(|header| is_token_without_subject(&header.0))
        {
            let message =
                "Idempotency-Key requires a user name, and the bearer token has no subject";
            return Err(ApiError::bad_request(message));
        }

        let memory = reserve_memory(&caller.principal(), request.bytes())?;
        let (reply, outcome) = oneshot::channel();
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let job = Job {
            caller: caller.clone(),
            request,
            deadline,
            reply,
            _memory: memory,
        };
        self.enqueue(caller, job)?;

        match timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            _ => Err(timed_out()),
        }
    }

    /// Queues a job for the writer of its key, and starts that writer if necessary.
    fn enqueue(&self, caller: &Caller, job: Job) -> Result<(), ApiError> {
        let partition = job.request.key[0] % PARTITIONS;
        let key = WriterKey {
            user: caller.owner().to_owned(),
            partition,
        };
        let mut queues = lock(&self.queues);
        if queues.get(&key).is_none_or(mpsc::Sender::is_closed) {
            queues.retain(|_, queue| !queue.is_closed());
            let permit = self.writers.try_acquire(caller.principal());
            let permit = permit.ok_or_else(|| ApiError::limit("users with idempotency keys"))?;

            let (queue, jobs) = mpsc::channel(QUEUED_REQUESTS_MAX);
            let index = MarkerIndex::new(self.index_memory.clone(), &caller.principal());
            let writer = Writer::new(caller.clone(), partition, index, self.metrics.clone());
            let running = run(writer, jobs, Arc::clone(&self.queues), key.clone());
            tokio::spawn(async move {
                let _permit = permit;
                Box::pin(running).await;
            });
            queues.insert(key.clone(), queue);
        }

        queues[&key].try_send(job).map_err(|_| queue_full())
    }
}

/// Runs a writer's jobs one at a time, until it has been idle for [`IDLE_TIMEOUT`].
async fn run(mut writer: Writer, mut jobs: mpsc::Receiver<Job>, queues: Queues, key: WriterKey) {
    loop {
        match timeout(IDLE_TIMEOUT, jobs.recv()).await {
            // The client has stopped waiting before its job began.
            Ok(Some(job)) if job.reply.is_closed() => {}
            Ok(Some(job)) => {
                writer.set_caller(job.caller);
                let outcome = Box::pin(writer.write(&job.request, job.deadline)).await;
                // The client may have gone; its retry will find the marker.
                _ = job.reply.send(outcome);
            }
            Ok(None) | Err(_) => {
                // Check the queue under the lock that `enqueue` holds, so that no job is left
                // behind.
                let mut queues = lock(&queues);
                if jobs.is_empty() {
                    queues.remove(&key);
                    return;
                }
            }
        }
    }
}

/// Returns whether an `Authorization` value is a token that names no user. All callers with such
/// tokens would share one set of keys.
fn is_token_without_subject(authorization: &str) -> bool {
    let (scheme, token) = authorization.split_once(' ').unwrap_or_default();
    scheme.eq_ignore_ascii_case("bearer") && token_subject(token.trim()).is_none()
}

fn queue_full() -> ApiError {
    ApiError::limit("waiting requests with idempotency keys")
}

fn timed_out() -> ApiError {
    let message = "the write was not confirmed in time; retry with the same Idempotency-Key";
    ApiError::new(UNAVAILABLE, message)
}

/// Hashes a sequence of byte strings, including their boundaries.
pub(crate) fn digest<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> Digest {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    let hash = context.finish();
    *hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

/// Returns the name of a user's marker topic.
fn marker_topic(user: &str) -> String {
    owned_name("_tailwater_idempotency", user)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tailwater_feed::api::check::check_topic_name;

    #[test]
    fn every_user_has_a_distinct_legal_marker_topic() {
        assert_eq!(marker_topic("app_1"), "_tailwater_idempotency..by.app-5f1");
        let long = "é".repeat(99);
        let longer = "é".repeat(100);
        let mut topics = ["a.b", "a_b", "a-2eb", &long, &longer].map(marker_topic);
        topics.sort();
        assert!(topics.windows(2).all(|pair| pair[0] != pair[1]));
        assert!(topics.iter().all(|name| check_topic_name(name).is_ok()));
    }

    #[test]
    fn opaque_token_names_no_user() {
        assert!(is_token_without_subject("Bearer opaque"));
        assert!(!is_token_without_subject("Bearer e30.eyJzdWIiOiJhIn0."));
        assert!(!is_token_without_subject("Basic YTpi"));
    }

    #[test]
    fn digest_separates_topic_and_key() {
        assert_ne!(digest([&b"ab"[..], b"c"]), digest([&b"a"[..], b"bc"]));
    }
}
