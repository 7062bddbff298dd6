//! Writes produce requests that have an `Idempotency-Key` at most once.
//!
//! A request's records are committed in one transaction with a *marker*, a record that says that
//! the key has been used. A [`Writer`] serves one partition of a user's marker topic, and keeps an
//! *index* of its markers. Every process of the service uses the same transactional ID for that
//! partition. To *take the ID over* is to fence the previous owner and read all its markers. A
//! *login* is one set of the user's credentials.
//!
//! [`Writer::write`] retries [`Writer::attempt`] until the deadline. An attempt takes the ID over
//! if the writer has no producer, looks the key up in the index, and commits the records if the key
//! is new. A failed attempt drops the producer, so the next one takes over again and learns whether
//! the failed commit has taken effect after all.
//!
//! If the index has no room for the stored markers, each request takes the ID over and scans
//! them for its key. A repeated request is then still answered, and only a new key is rejected.

use std::sync::Arc;
use std::time::Duration;

use ring::rand::{SystemRandom, generate};
use tailwater_backoff::Backoff;
use tailwater_client::now_ms;
use tailwater_client::{
    Client, Consumer, Error, ErrorCode, NewTopic, OffsetLookup, OffsetQuery, Record, Tokio, Topic,
    TransactionConfig, TransactionalProducer,
};
use tailwater_feed::Outgoing;
use tailwater_feed::api::error::{ApiError, KEY_REUSED, REJECTED, UNAVAILABLE, UNKNOWN_TOPIC};
use tailwater_feed::api::metadata::{describe, describe_new};
use tailwater_service::Caller;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::index::{Decision, Digest, Marker, MarkerIndex, RETENTION_MS};
use super::{KeyedRequest, Outcome, PARTITIONS, marker_topic, timed_out};
use crate::metrics::Metrics;
use crate::produce::Written;

#[cfg(test)]
mod tests;

/// The time for which the transaction of a killed instance can hold back `read_committed`
/// consumers, unless a retry ends it sooner.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(20);
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(40);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A pass over the stored markers for one request.
struct Scan {
    /// The request's key.
    key: Digest,
    /// The next offset to read.
    offset: i64,
    /// The error for the first marker that did not fit in the index. Later ones are not indexed.
    no_room: Option<ApiError>,
    /// The latest marker of `key` that has been read.
    found: Option<Marker>,
}

/// The writer of all requests whose keys belong to one marker partition.
pub(super) struct Writer {
    caller: Caller,
    /// Whether the broker has let this login take the ID over. Until then, the login must not see
    /// the markers that another login has put into the index.
    is_authorized: bool,
    topic: Arc<str>,
    partition: i32,
    /// The producer that owns the transactional ID. Between attempts, it is present only if `index`
    /// has all markers that precede its epoch.
    producer: Option<TransactionalProducer>,
    index: MarkerIndex,
    /// The ID of the marker topic to which `indexed_offset` refers.
    indexed_topic_id: u128,
    /// The offset below which `index` is complete.
    indexed_offset: i64,
    metrics: Metrics,
}

impl Writer {
    pub(super) fn new(caller: Caller, partition: u8, index: MarkerIndex, metrics: Metrics) -> Self {
        Self {
            topic: marker_topic(caller.owner()).into(),
            caller,
            is_authorized: false,
            partition: partition.into(),
            producer: None,
            index,
            indexed_topic_id: 0,
            indexed_offset: 0,
            metrics,
        }
    }

    /// Sets the caller of the next request. A caller never uses the producer of another login,
    /// whose principal may differ.
    pub(super) fn set_caller(&mut self, caller: Caller) {
        if caller.login_id() != self.caller.login_id() {
            self.producer = None;
            self.is_authorized = false;
        }

        self.index.priority = caller.priority();

        // Replace the caller even if its credentials are the same, because the earlier login may
        // have been revoked.
        self.caller = caller;
    }

    /// Writes a request unless its key has been used. Retries until `deadline` while the brokers
    /// are unavailable or another instance fences this one.
    pub(super) async fn write(
        &mut self,
        request: &KeyedRequest,
        deadline: Instant,
    ) -> Result<Outcome, ApiError> {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let error = match timeout_at(deadline, Box::pin(self.attempt(request))).await {
                Ok(Ok(outcome)) => return outcome,
                Ok(Err(error)) => error,
                Err(_) => timed_out(),
            };

            if let Some(mut producer) = self.producer.take() {
                // If this fails, the next owner of the ID or the timeout ends the transaction.
                _ = timeout(ABORT_TIMEOUT, producer.abort()).await;
            }
            if error.error_code != UNAVAILABLE || Instant::now() + backoff.peek() >= deadline {
                return Err(error);
            }

            // Wait a random part of the backoff, so that two instances do not keep fencing each
            // other. Without a random byte, wait half.
            let random =
                generate::<[u8; 4]>(&SystemRandom::new()).map_or(128, |bytes| bytes.expose()[0]);
            sleep(backoff.next_delay_with_jitter(0.0..1.0, random)).await;
        }
    }

    /// Makes one attempt. After an outer error, the producer must be dropped. An inner error is the
    /// request's final result, and leaves the producer usable.
    async fn attempt(
        &mut self,
        request: &KeyedRequest,
    ) -> Result<Result<Outcome, ApiError>, ApiError> {
        self.index.expire(now_ms());

        // A known marker is final, so it needs no takeover. A missing marker proves nothing until
        // this writer owns the ID and has read all earlier markers.
        let can_replay = self.is_authorized && self.index.get(&request.key).is_some();
        let mut found = None;
        if self.producer.is_none() && !can_replay {
            let scan = Box::pin(self.take_over(request.key)).await?;
            self.is_authorized = true;
            found = scan.found;

            if let Some(error) = scan.no_room {
                // The index is incomplete, so it cannot show that a later request's key is new.
                self.producer = None;
                if found.is_none() && self.index.get(&request.key).is_none() {
                    return Ok(Err(error));
                }
            }
        }

        let decision = match &found {
            Some(marker) => Decision::new(Some(marker), &request.fingerprint),
            None => self.index.decide(&request.key, &request.fingerprint),
        };
        match decision {
            Decision::Write => {}
            Decision::Replay(written) => {
                self.metrics.idempotent_replays.inc();
                return Ok(Ok(Outcome {
                    written: written.to_vec(),
                    is_replay: true,
                }));
            }
            Decision::KeyReused => {
                let message = "this Idempotency-Key was used for a different request";
                return Ok(Err(ApiError::new(KEY_REUSED, message)));
            }
        }

        // Reserve the marker's memory before the commit, so that a committed marker always fits.
        let memory = match self.index.reserve(request.records.len()) {
            Ok(memory) => memory,
            Err(error) => return Ok(Err(error)),
        };
        let marker = Box::pin(self.commit(request)).await;
        let marker = marker.map_err(transaction_error)?;

        let written = marker.written.to_vec();
        self.index.insert(request.key, marker, memory);
        self.metrics.produced_records.inc_by(written.len() as u64);
        Ok(Ok(Outcome {
            written,
            is_replay: false,
        }))
    }

    /// Commits the request's records and their marker in one transaction.
    async fn commit(&mut self, request: &KeyedRequest) -> Result<Marker, Error> {
        let producer = self.producer.as_mut().expect("the ID has been taken over");
        producer.begin()?;

        // Send all records before waiting for any, so that they share batches. The marker needs
        // their offsets.
        let mut deliveries = Vec::new();
        for Outgoing { partition, record } in &request.records {
            let sent = producer.send(&request.topic, *partition, record.clone());
            deliveries.push(sent.await?);
        }
        let mut written = Vec::new();
        for delivery in deliveries {
            written.push(Written::wait_for(delivery).await?);
        }

        let marker = Marker {
            fingerprint: request.fingerprint,
            written: written.into(),
            time_ms: now_ms(),
        };
        let record = marker.to_record(&request.key);
        let sent = producer.send(&self.topic, Some(self.partition), record);
        sent.await?;
        producer.commit().await?;
        Ok(marker)
    }

    /// Fences the previous owner of the transactional ID, and reads the markers that it has
    /// committed, looking for that of `key`.
    async fn take_over(&mut self, key: Digest) -> Result<Scan, ApiError> {
        let mut client = self.caller.connect().await?;
        let topic = Box::pin(self.ensure_topic(&mut client)).await?;
        if self.indexed_topic_id != topic.id.as_u128() {
            // The topic is new or has been recreated.
            self.indexed_topic_id = topic.id.as_u128();
            self.indexed_offset = 0;
        }

        // Read the markers that have not expired. Doing most of the reading before the fencing
        // shortens the time in which another instance can interrupt.
        let mut consumer = Consumer::new(client);
        consumer.poll_bytes_max = 1 << 20;
        let query = |at| {
            [OffsetLookup::new(
                Arc::clone(&topic.name),
                self.partition,
                at,
            )]
        };
        let latest = query(OffsetQuery::Latest);
        let oldest = query(OffsetQuery::At(now_ms() - RETENTION_MS));
        let end = consumer.client().offsets_or_end(&latest).await?[0];
        let start = consumer.client().offsets(&oldest).await?[0].unwrap_or(end);
        self.indexed_offset = self.indexed_offset.max(start.min(end));
        let mut scan = Scan {
            key,
            offset: self.indexed_offset,
            no_room: None,
            found: None,
        };
        Box::pin(self.read_until(&mut consumer, &mut scan, end)).await?;

        // Fence the previous owner, and read what it has committed in the meantime, up to the
        // barrier record that `fence` writes. If the broker has not reported the barrier's offset,
        // the offset is -1 and the attempt must be repeated.
        let client = self.caller.connect().await?;
        let barrier = Box::pin(self.fence(client)).await;
        let barrier = barrier.map_err(transaction_error)?;
        if barrier < 0 {
            return Err(timed_out());
        }
        self.metrics.idempotency_takeovers.inc();
        Box::pin(self.read_until(&mut consumer, &mut scan, barrier)).await?;
        Ok(scan)
    }

    /// Starts a producer epoch and commits a *barrier* record, which follows all markers of earlier
    /// epochs. Returns the barrier's offset.
    ///
    /// The partition's end offset could not serve as the barrier: it can lag behind a commit, and
    /// another open transaction holds it back.
    async fn fence(&mut self, client: Client<Tokio>) -> Result<i64, Error> {
        let mut config = TransactionConfig::new(format!("{}.{}", self.topic, self.partition));
        config.timeout = TRANSACTION_TIMEOUT;
        config.pipeline.linger = Duration::ZERO;
        let producer = TransactionalProducer::init(client, config).await?;
        let producer = self.producer.insert(producer);

        producer.begin()?;
        let barrier = Record::new("").with_key("barrier");
        let delivery = producer.send(&self.topic, Some(self.partition), barrier);
        let written = Written::wait_for(delivery.await?).await?;
        producer.commit().await?;
        Ok(written.offset)
    }

    /// Continues `scan` up to the offset `end`, and adds the markers to the index while they fit.
    async fn read_until(
        &mut self,
        consumer: &mut Consumer<Tokio>,
        scan: &mut Scan,
        end: i64,
    ) -> Result<(), ApiError> {
        consumer.assign(&self.topic, self.partition, scan.offset);
        while scan.offset < end {
            for fetched in consumer.poll(Duration::from_millis(100)).await? {
                for record in &fetched.records {
                    Marker::check_format(record)?;
                    let Some((key, marker)) = Marker::from_record(record) else {
                        continue;
                    };

                    if key == scan.key {
                        scan.found = Some(marker.clone());
                    }
                    if scan.no_room.is_none() {
                        scan.no_room = self.index.insert_fetched(key, marker, now_ms()).err();
                    }
                }

                scan.offset = fetched.next_offset;
                if scan.no_room.is_none() {
                    self.indexed_offset = scan.offset;
                }
            }
        }
        Ok(())
    }

    /// Returns the marker topic, and creates it if it is missing.
    async fn ensure_topic(&self, client: &mut Client<Tokio>) -> Result<Arc<Topic>, ApiError> {
        let topic = match describe(client, &self.topic).await {
            Err(error) if error.error_code == UNKNOWN_TOPIC => {
                let configs = [
                    ("cleanup.policy", "delete"),
                    ("retention.ms", "3600000"),
                    ("retention.bytes", "-1"),
                    ("segment.ms", "3600000"),
                ];
                let new = NewTopic {
                    name: self.topic.to_string(),
                    partitions: Some(PARTITIONS.into()),
                    replicas: None,
                    configs: configs
                        .map(|(name, value)| (name.to_owned(), value.to_owned()))
                        .into(),
                };

                // Another writer may be creating the topic at the same time.
                match client.create_topic(&new, false).await {
                    Err(error) if error.error_code() == Some(ErrorCode::TopicAlreadyExists) => {}
                    created => created?,
                }
                let found = describe_new(client, &self.topic).await;
                found.map_err(|error| ApiError::new(UNAVAILABLE, error.message))?
            }
            found => found?,
        };

        if topic.partitions.len() < PARTITIONS.into() {
            let message = format!("topic {} must have {PARTITIONS} partitions", self.topic);
            return Err(ApiError::new(REJECTED, message));
        }
        Ok(topic)
    }
}

/// Classifies a transaction's failure. Unless the request itself is at fault, the result is
/// `UNAVAILABLE`, so that the request is retried with a new producer. The old producer may have
/// been fenced, have expired, or not know of an added partition.
fn transaction_error(error: Error) -> ApiError {
    let error = ApiError::from(error);
    match error.status().as_u16() {
        401 | 403 | 404 | 413 | 422 | 429 | 501 => error,
        _ => ApiError::new(UNAVAILABLE, error.message),
    }
}
