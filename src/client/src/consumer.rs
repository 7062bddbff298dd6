//! A consumer for manually assigned partitions.
//!
//! [`Consumer::poll`] groups the partitions by leader, and sends a fetch to every leader before it
//! reads any response, so that the brokers' waits overlap. It then decodes the responses, and
//! advances the positions last.
//!
//! A partition is *unserved* if it cannot be fetched for now, for example because it has no leader.
//! It does not hold up the other partitions, and causes an error only after the client's timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{BrokerId, FetchRequest};
use tailwater_security::Operation;

use crate::client::topic_name;
use crate::decode::{DecodeQueue, Decoder, PartitionReader, Undecodable};
use crate::records::Record;
use crate::retry::retry;
use crate::{Client, Error, OffsetLookup, OffsetQuery, Runtime, TopicPartition};

const OFFSET_OUT_OF_RANGE: i16 = 1;
const KAFKA_STORAGE_ERROR: i16 = 56;

/// The fetch size limits per response and per partition.
const FETCH_BYTES_MAX: i32 = 16 << 20;
const PARTITION_BYTES: i32 = 1 << 20;
/// The size limits for [`Consumer::timestamps_at`], which needs only one record of each partition.
/// A broker exceeds them only for the first batch of a response (KIP-74).
const TIMESTAMP_FETCH_SIZE: FetchSize = FetchSize {
    total_bytes: 32 << 10,
    partition_bytes: 2 << 10,
};

/// The size limits of a fetch response.
#[derive(Clone, Copy)]
struct FetchSize {
    total_bytes: i32,
    partition_bytes: i32,
}

/// The default of [`Consumer::poll_bytes_max`]. Compression lets a small response hold gigabytes.
const POLL_BYTES_MAX: usize = 64 << 20;

/// The position to reset to when the fetch offset is out of range.
pub type Start = OffsetQuery;

/// The records fetched from one partition.
#[derive(Debug, Clone)]
pub struct Fetched {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// The records in offset order, continuing from the previous poll.
    pub records: Vec<Record>,
    /// The records that are missing from `records`, in offset order. Empty without
    /// [`Consumer::limit_decoding`].
    pub undecodable: Vec<Undecodable>,
    /// The next offset to fetch, past any aborted batches and transaction markers.
    pub next_offset: i64,
    /// The last stable offset, or the high watermark with `read_uncommitted`.
    pub end_offset: i64,
    /// The leader epoch of the last batch that was read, which may be aborted or a transaction
    /// marker, or -1.
    pub leader_epoch: i32,
    /// Compaction has removed no record from this offset up to `next_offset`, on the replica that
    /// was read. For example, if offsets 10, 11, 15 and 16 arrive in batches of their own, this is
    /// 15.
    pub uncompacted_from: i64,
}

impl Fetched {
    /// Returns the decoded and the undecodable records together, in offset order.
    pub fn into_entries(self) -> impl Iterator<Item = Result<Record, Undecodable>> {
        let mut records = self.records.into_iter().peekable();
        let mut undecodable = self.undecodable.into_iter().peekable();
        std::iter::from_fn(move || {
            let next_record_offset = records.peek().map(|record| record.offset);
            let comes_first =
                |failed: &Undecodable| next_record_offset.is_none_or(|next| failed.offset < next);
            match undecodable.next_if(comes_first) {
                Some(failed) => Some(Err(failed)),
                None => records.next().map(Ok),
            }
        })
    }
}

/// A position that was out of range and has been reset. If `to` is greater than `from`, the records
/// in between were skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetReset {
    /// The topic and partition.
    pub partition: TopicPartition,
    /// The offset that was out of range.
    pub from: i64,
    /// The new position.
    pub to: i64,
}

/// A consumer for manually assigned partitions. It skips aborted transactions unless
/// [`Config::reads_uncommitted`](crate::Config::reads_uncommitted) is set.
pub struct Consumer<R: Runtime> {
    client: Client<R>,
    positions: BTreeMap<TopicPartition, i64>,
    /// The position to reset to when an offset is out of range. With `None`, that is an error.
    pub reset: Option<Start>,
    /// A poll stops decoding once its records take this much memory; the next poll fetches the rest
    /// again. The last record may exceed the limit, so every poll makes progress. The default is 64
    /// MiB.
    pub poll_bytes_max: usize,
    /// The offset at which decoding stops in every partition. The default is `i64::MAX`.
    pub stop_offset: i64,
    fetch_size: FetchSize,
    resets: Vec<OffsetReset>,
    /// A counter that rotates the partition order between fetches, for fairness.
    rotation: usize,
    /// When an assigned partition first became unavailable. The other partitions are still read,
    /// and polls fail only once this has lasted for the client's timeout.
    unserved_since: Option<Duration>,
    storage_errors: StorageErrors,
    decoder: Decoder,
}

impl<R: Runtime> Consumer<R> {
    /// Creates a consumer with no assigned partitions.
    pub fn new(client: Client<R>) -> Self {
        Self {
            client,
            positions: BTreeMap::new(),
            reset: None,
            poll_bytes_max: POLL_BYTES_MAX,
            stop_offset: i64::MAX,
            fetch_size: FetchSize {
                total_bytes: FETCH_BYTES_MAX,
                partition_bytes: PARTITION_BYTES,
            },
            resets: Vec::new(),
            rotation: 0,
            unserved_since: None,
            storage_errors: StorageErrors::default(),
            decoder: Decoder::default(),
        }
    }

    /// Returns the underlying client.
    pub fn client(&mut self) -> &mut Client<R> {
        &mut self.client
    }

    /// Assigns a partition, starting at `offset`.
    pub fn assign(&mut self, topic: &Arc<str>, partition: i32, offset: i64) {
        self.positions
            .insert(TopicPartition::new(Arc::clone(topic), partition), offset);
    }

    /// Unassigns a partition.
    pub fn drop_partition(&mut self, topic: &Arc<str>, partition: i32) {
        self.positions
            .remove(&TopicPartition::new(Arc::clone(topic), partition));
    }

    /// Unassigns all partitions.
    pub fn clear(&mut self) {
        self.positions.clear();
        self.storage_errors = StorageErrors::default();
    }

    /// Protects a process that serves several users from hostile batches, as [`DecodeQueue`]
    /// describes. The caller must then handle [`Fetched::undecodable`].
    pub fn limit_decoding(&mut self, queue: Arc<dyn DecodeQueue>) {
        self.decoder.queue = Some(queue);
    }

    /// Limits each leader's response to `bytes`, for a reader that needs only a few records. A
    /// broker exceeds the limit to return a larger first batch (KIP-74).
    pub fn limit_fetch_size(&mut self, bytes: i32) {
        self.fetch_size = FetchSize {
            total_bytes: bytes,
            partition_bytes: bytes,
        };
    }

    /// Frees the decompression buffers and the permit for the last poll's records, which are
    /// otherwise kept until the next poll.
    pub fn release_buffers(&mut self) {
        self.decoder.release();
    }

    /// Returns the assigned partitions with the next offset of each.
    pub fn positions(&self) -> &BTreeMap<TopicPartition, i64> {
        &self.positions
    }

    /// Returns the positions that the last poll moved to [`Consumer::reset`].
    pub fn resets(&self) -> &[OffsetReset] {
        &self.resets
    }

    /// Waits up to `wait` for records and returns those that were fetched. No record is lost if the
    /// call is cancelled.
    ///
    /// # Errors
    /// Fails if an offset is out of range, records cannot be decoded, or a partition stays
    /// unavailable.
    pub async fn poll(&mut self, wait: Duration) -> Result<Vec<Fetched>, Error> {
        self.resets.clear();
        self.decoder.begin_poll(self.poll_bytes_max);
        if self.positions.is_empty() {
            self.client.runtime.sleep(wait).await;
            return Ok(Vec::new());
        }

        let positions = &self.positions;
        let rotation = self.rotation;
        let size = self.fetch_size;
        let storage_errors = &mut self.storage_errors;
        storage_errors.retain_unmoved(positions);
        let requested = retry!(&mut self.client, |client| fetch(
            client,
            positions,
            storage_errors,
            rotation,
            size,
            wait
        )
        .await);
        let FetchOutcome {
            partition_responses,
            unserved,
        } = requested.await?;
        self.rotation = self.rotation.wrapping_add(1);
        self.track_unserved(unserved)?;

        // Decode each partition's records, or find its new position if the offset is out of range.
        let mut fetched_partitions = Vec::<Fetched>::new();
        let mut resets = Vec::new();
        for (topic, response) in partition_responses {
            let topic_partition = TopicPartition::new(topic, response.partition_index);
            if response.error_code == OFFSET_OUT_OF_RANGE
                && let Some(reset) = self.reset
                && let Some(&from) = self.positions.get(&topic_partition)
            {
                let TopicPartition { topic, partition } = &topic_partition;
                let query = [OffsetLookup::new(Arc::clone(topic), *partition, reset)];
                let found = self.client.offsets_or_end(&query).await?;
                resets.push(OffsetReset {
                    partition: topic_partition,
                    from,
                    to: found[0],
                });
                continue;
            }

            let fetched = self.decode(topic_partition, response).await?;
            fetched_partitions.extend(fetched);
        }

        // Advance the positions last. After an error in one partition, the records of the others
        // would otherwise be skipped.
        for fetched in &fetched_partitions {
            let topic_partition =
                TopicPartition::new(Arc::clone(&fetched.topic), fetched.partition);
            self.positions.insert(topic_partition, fetched.next_offset);
        }
        for reset in &resets {
            self.positions.insert(reset.partition.clone(), reset.to);
        }
        self.resets = resets;
        Ok(fetched_partitions)
    }

    /// Records whether the last fetch left a partition unserved. Fails with that partition's error
    /// once this has lasted for the client's timeout.
    fn track_unserved(&mut self, unserved: Option<Error>) -> Result<(), Error> {
        let Some(error) = unserved else {
            self.unserved_since = None;
            return Ok(());
        };

        let now = self.client.runtime.now();
        let since = self.unserved_since.unwrap_or(now);
        if now >= since + self.client.config.timeout {
            return Err(error);
        }
        self.unserved_since = Some(since);
        Ok(())
    }

    /// Returns the timestamp in Unix milliseconds of the first record at or after each offset.
    /// Gives up once no partition has returned a record for `timeout`, and omits the remaining
    /// partitions. Records of open and aborted transactions count too. Downloads about one batch
    /// per partition.
    ///
    /// # Errors
    /// Fails like [`Consumer::poll`].
    pub async fn timestamps_at(
        mut self,
        offsets: &BTreeMap<TopicPartition, i64>,
        timeout: Duration,
    ) -> Result<BTreeMap<TopicPartition, i64>, Error> {
        const WAIT: Duration = Duration::from_millis(100);
        self.client.config.reads_uncommitted = true;
        self.positions.clone_from(offsets);
        self.fetch_size = TIMESTAMP_FETCH_SIZE;

        // Unassign each partition when it returns its first record, and restart the deadline.
        let mut due = self.client.runtime.now() + timeout;
        let mut times = BTreeMap::new();
        while !self.positions.is_empty() && self.client.runtime.now() < due {
            for fetched in self.poll(WAIT).await? {
                if let Some(record) = fetched.records.first() {
                    let topic_partition = TopicPartition::new(fetched.topic, fetched.partition);
                    self.positions.remove(&topic_partition);
                    times.insert(topic_partition, record.timestamp);
                    due = self.client.runtime.now() + timeout;
                }
            }
        }
        Ok(times)
    }

    /// Decodes one partition's response. Returns `None` if the partition's position would not
    /// advance.
    async fn decode(
        &mut self,
        topic_partition: TopicPartition,
        response: PartitionData,
    ) -> Result<Option<Fetched>, Error> {
        let TopicPartition { topic, partition } = &topic_partition;
        Error::check(response.error_code, None, || {
            let offset = self.positions.get(&topic_partition).copied().unwrap_or(-1);
            format!("reading {topic}-{partition} at offset {offset}")
        })
        .map_err(|error| error.on_topic(Operation::Read, topic))?;
        let Some(offset) = self.positions.get(&topic_partition) else {
            return Ok(None);
        };

        let end_offset = if self.client.config.reads_uncommitted {
            response.high_watermark
        } else {
            response.last_stable_offset
        };
        let reader = PartitionReader::new(
            *partition,
            response.records.unwrap_or_default(),
            *offset..self.stop_offset,
            response.aborted_transactions.unwrap_or_default(),
        );
        let reader = self.decoder.decode::<R::Stream>(topic, reader).await?;
        if reader.next_offset == *offset {
            return Ok(None);
        }
        Ok(Some(reader.into_fetched(topic, end_offset)))
    }
}

/// The offset and time of each partition's first storage error since it last made progress. An
/// empty response does not end a failure, because a broker returns empty responses between its
/// attempts to read from tiered storage.
#[derive(Default)]
struct StorageErrors {
    first_errors: BTreeMap<TopicPartition, FirstStorageError>,
}

struct FirstStorageError {
    /// The fetch offset that failed.
    offset: i64,
    time: Duration,
}

impl StorageErrors {
    /// Records an error, and returns for how long the partition has been failing.
    fn record(
        &mut self,
        partition: TopicPartition,
        positions: &BTreeMap<TopicPartition, i64>,
        now: Duration,
    ) -> Duration {
        let Some(&offset) = positions.get(&partition) else {
            return Duration::ZERO;
        };
        let first = self
            .first_errors
            .entry(partition)
            .or_insert(FirstStorageError { offset, time: now });
        now.saturating_sub(first.time)
    }

    /// Forgets the errors of partitions that have moved to another offset or are no longer
    /// assigned.
    fn retain_unmoved(&mut self, positions: &BTreeMap<TopicPartition, i64>) {
        self.first_errors
            .retain(|partition, first| positions.get(partition) == Some(&first.offset));
    }

    /// Forgets a partition's error if `response` shows that there is nothing to read at the offset
    /// that failed.
    fn clear_if_caught_up(&mut self, topic: &Arc<str>, response: &PartitionData) {
        let partition = TopicPartition::new(Arc::clone(topic), response.partition_index);
        if let Some(first) = self.first_errors.get(&partition)
            && first.offset >= response.last_stable_offset
        {
            self.first_errors.remove(&partition);
        }
    }
}

/// The partitions to fetch, grouped by leader.
struct FetchPlan {
    /// The topics to fetch, by leader ID.
    by_leader: BTreeMap<i32, Vec<FetchTopic>>,
    /// The error of the first partition that has no leader. The other partitions are still fetched.
    unserved: Option<Error>,
}

/// The responses of all leaders to one round of fetches.
struct FetchOutcome {
    /// The data of each partition, with the name of its topic.
    partition_responses: Vec<(Arc<str>, PartitionData)>,
    /// The error of a partition that could not be fetched.
    unserved: Option<Error>,
}

/// Sends one fetch to each leader and then reads the responses, so that the waits overlap. Fails if
/// some partition has an error and none could be fetched.
async fn fetch<R: Runtime>(
    client: &mut Client<R>,
    positions: &BTreeMap<TopicPartition, i64>,
    storage_errors: &mut StorageErrors,
    rotation: usize,
    size: FetchSize,
    wait: Duration,
) -> Result<FetchOutcome, Error> {
    let FetchPlan {
        by_leader,
        mut unserved,
    } = group_by_leader(client, positions, rotation, size).await?;

    // Send all requests. Replica ID -1 identifies a consumer, session epoch -1 disables fetch
    // sessions (KIP-227), and isolation level 1 is `read_committed`.
    let wait_ms = i32::try_from(wait.as_millis()).unwrap_or(i32::MAX);
    let isolation = i8::from(!client.config.reads_uncommitted);
    let leaders: Vec<i32> = by_leader.keys().copied().collect();
    for (leader, topics) in by_leader {
        let request = FetchRequest::default()
            .with_replica_id(BrokerId(-1))
            .with_max_wait_ms(wait_ms)
            .with_min_bytes(1)
            .with_max_bytes(size.total_bytes)
            .with_isolation_level(isolation)
            .with_session_epoch(-1)
            .with_topics(topics);
        let connection = client.connection_to(leader).await?;
        let version = connection.version::<FetchRequest>(12)?;
        connection.send(version, &request, wait).await?;
    }

    // Read all responses.
    let mut partition_responses = Vec::new();
    for leader in leaders {
        let response = client
            .awaited_connection(leader)?
            .receive::<FetchRequest>()
            .await?;
        let checked = Error::check(response.error_code, None, || {
            format!("reading from broker {leader}")
        });
        unserved = unserved.or(checked.err());

        for topic in response.responses {
            let name: Arc<str> = Arc::from(&*topic.topic.0);
            for partition in topic.partitions {
                let checked = Error::check(partition.error_code, None, || {
                    format!("reading {name}-{}", partition.partition_index)
                });

                // A storage error is retried only until it has lasted for the client's timeout.
                let is_persistent = partition.error_code == KAFKA_STORAGE_ERROR && {
                    let key = TopicPartition::new(Arc::clone(&name), partition.partition_index);
                    storage_errors.record(key, positions, client.runtime.now())
                        >= client.config.timeout
                };
                if checked.is_ok() {
                    storage_errors.clear_if_caught_up(&name, &partition);
                }

                match checked {
                    // The error is temporary, such as a change of leader. The position stays, so
                    // the next fetch retries the partition.
                    Err(error) if error.is_retriable() && !is_persistent => unserved = Some(error),
                    // `poll` decodes the records, or handles the error that cannot be retried.
                    _ => partition_responses.push((Arc::clone(&name), partition)),
                }
            }
        }
    }

    if let Some(error) = &unserved {
        // If nothing was fetched, let the caller's retry loop back off.
        if partition_responses.is_empty() {
            return Err(error.clone());
        }

        // Forget the cached leaders, so that the next poll looks them up again.
        client.invalidate(error);
    }
    Ok(FetchOutcome {
        partition_responses,
        unserved,
    })
}

/// Groups the partitions by leader.
async fn group_by_leader<R: Runtime>(
    client: &mut Client<R>,
    positions: &BTreeMap<TopicPartition, i64>,
    rotation: usize,
    size: FetchSize,
) -> Result<FetchPlan, Error> {
    // Start at another partition each time. A broker fills its response in request order, so the
    // last partitions could otherwise starve.
    let first = rotation % positions.len();
    let rotated = positions.iter().cycle().skip(first).take(positions.len());

    let mut by_leader = BTreeMap::<i32, Vec<FetchTopic>>::new();
    let mut unserved = None;
    for (TopicPartition { topic, partition }, offset) in rotated {
        let leader = match client.leader(topic, *partition).await {
            Ok(leader) => leader,
            Err(error) if matches!(error, Error::Broker(_)) => {
                unserved = unserved.or(Some(error));
                continue;
            }
            Err(error) => return Err(error),
        };

        let query = FetchPartition::default()
            .with_partition(*partition)
            .with_fetch_offset(*offset)
            .with_partition_max_bytes(size.partition_bytes);
        let topics = by_leader.entry(leader).or_default();

        // Add the partition to the leader's last topic entry, or start an entry for a new topic.
        match topics.last_mut() {
            Some(last) if *last.topic.0 == **topic => last.partitions.push(query),
            _ => topics.push(
                FetchTopic::default()
                    .with_topic(topic_name(topic))
                    .with_partitions(vec![query]),
            ),
        }
    }
    Ok(FetchPlan {
        by_leader,
        unserved,
    })
}
