//! Reads ranges of offsets from one topic, for SQL queries and for *jobs*, which follow a topic
//! continuously.
//!
//! A [`TopicReader`] wraps a consumer. The caller assigns ranges and calls [`TopicReader::next`] or
//! [`TopicReader::poll`]. The reader checks each fetch before it returns any record: the topic must
//! still have its ID. If the caller has asked for it, the log must also still match the
//! *fingerprints*, which summarize what was read before and reveal a log that was truncated and has
//! grown again. The records then wait in a queue, divided into [`RecordChunk`]s.

use std::collections::{BTreeMap, VecDeque};
use std::iter::once;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    Client, Consumer, Error, ErrorCode, Fetched, Record, Tokio, TopicPartition,
};
use tokio::time::Instant;

use crate::continuity::{DivergenceWatch, Fingerprint, MissingRecord, Presence};
use crate::snapshot::describe;
use crate::{InputCursor, Loss, Offsets, SourceError, TopicSnapshot};

/// The memory for the records of one fetch.
const POLL_BYTES_MAX: usize = 32 << 20;
/// The most records in a chunk. A job can commit only between chunks, and a sink may need a file
/// for each record.
const CHUNK_RECORDS_MAX: usize = 8192;
const FETCH_WAIT: Duration = Duration::from_millis(200);

/// A sample has up to this many records from each end of this many partitions.
const SAMPLE_RECORDS: i64 = 100;
const SAMPLE_PARTITIONS: usize = 8;
const SAMPLE_BYTES_MAX: usize = 8 << 20;
/// Time after which a sample is no longer extended, which matters if nearly all records are
/// aborted.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Consecutive committed records of one partition.
#[derive(Debug, Clone)]
pub struct RecordChunk {
    /// The partition.
    pub partition: i32,
    /// The records in offset order. There may be none, and their offsets may have gaps.
    pub records: Vec<Record>,
    /// The offset after the chunk, past any aborted records and transaction markers.
    pub next_offset: i64,
}

/// Copies a record's bytes, so that keeping it does not keep its whole fetch response.
#[must_use]
pub fn detach(mut record: Record) -> Record {
    let headers = record.headers.iter_mut();
    let header_fields = headers.flat_map(|header| once(&mut header.key).chain(&mut header.value));
    for bytes in header_fields
        .chain(&mut record.key)
        .chain(&mut record.value)
    {
        *bytes = bytes.to_vec().into();
    }
    record
}

/// A reader of offset ranges in one topic, with isolation level `read_committed`.
///
/// After an error or a cancelled call, the partitions must be assigned again.
pub struct TopicReader {
    consumer: Consumer<Tokio>,
    topic: TopicSnapshot,
    /// The end of the assigned range in each partition.
    ends: Offsets,
    /// The last stable offset of each partition, as of the last fetch that advanced in it.
    fetched_ends: Offsets,
    /// The chunks that have been fetched and not returned yet.
    ready: VecDeque<RecordChunk>,
    /// The comparison of the fingerprints with the log. Present after
    /// [`TopicReader::continue_after`].
    watch: Option<DivergenceWatch>,
}

impl TopicReader {
    /// Creates a reader without assigned partitions. `client` must not be configured to read
    /// uncommitted records.
    #[must_use]
    pub fn new(client: Client<Tokio>, topic: &TopicSnapshot) -> Self {
        let mut consumer = Consumer::new(client);
        consumer.poll_bytes_max = POLL_BYTES_MAX;
        Self {
            consumer,
            topic: topic.clone(),
            ends: Offsets::new(),
            fetched_ends: Offsets::new(),
            ready: VecDeque::new(),
            watch: None,
        }
    }

    /// Compares the cursor's fingerprints with the log, and makes later fetches fail with
    /// [`SourceError::Diverged`] if the log replaces any record that has been read.
    ///
    /// If a partition has already diverged and a user has accepted that, the cursor forgets the
    /// partition's fingerprint, and the divergence is returned as a warning.
    ///
    /// # Errors
    /// Fails if a partition has diverged without a user's acceptance, or cannot be compared.
    pub async fn continue_after(
        &mut self,
        cursor: &mut InputCursor,
    ) -> Result<Option<SourceError>, SourceError> {
        cursor
            .fingerprints
            .retain(|partition, _| self.topic.partitions.contains_key(partition));
        let watch = self
            .watch
            .insert(DivergenceWatch::new(cursor.fingerprints.clone()));

        // Compare each partition. The reader has not been following the log until now.
        let mut accepted_divergence = None;
        for (partition, fingerprint) in cursor.fingerprints.clone() {
            let loss = Loss::Diverged {
                position: fingerprint.end_offset(),
            };
            let client = self.consumer.client();
            match watch
                .compare(client, &self.topic.name, partition, Presence::Absent)
                .await
            {
                Err(error @ SourceError::Diverged { .. })
                    if cursor.is_accepted(partition, loss) =>
                {
                    cursor.fingerprints.remove(&partition);
                    watch.forget(partition);
                    accepted_divergence = Some(error);
                }
                outcome => outcome?,
            }
        }
        Ok(accepted_divergence)
    }

    /// Takes a new fingerprint if the cursor has reached its position in a partition without
    /// reading the records before it, so that a truncation of those records is noticed too.
    pub async fn start_fingerprint(
        &mut self,
        cursor: &mut InputCursor,
        partition: i32,
        log_start: i64,
    ) {
        let Some(watch) = &mut self.watch else {
            return;
        };
        let position = cursor.position(partition);
        let read_end = cursor
            .fingerprints
            .get(&partition)
            .map_or(0, |fingerprint| fingerprint.end_offset());
        if position < log_start || position <= read_end {
            return;
        }

        let client = self.consumer.client();
        let fingerprint =
            Fingerprint::after(client, &self.topic.name, partition, log_start..position).await;
        watch.replace(partition, fingerprint);
        cursor.fingerprints.insert(partition, fingerprint);
    }

    /// Treats the records that have been found missing so far as removed while the log was being
    /// followed. That is right if someone else has watched the log in this reader's absence.
    pub fn mark_missing_records_observed(&mut self) {
        let Some(watch) = &mut self.watch else {
            return;
        };
        for record in watch.missing.values_mut() {
            record.was_observed = true;
        }
    }

    /// Returns, by partition, the last records that have been found missing since the previous
    /// call. The same record can be found repeatedly.
    ///
    /// This needs [`TopicReader::continue_after`], and a [`TopicReader::refresh`] about every two
    /// seconds.
    pub fn take_missing_records(&mut self) -> BTreeMap<i32, MissingRecord> {
        match &mut self.watch {
            Some(watch) => std::mem::take(&mut watch.missing),
            None => BTreeMap::new(),
        }
    }

    /// Moves the cursor to `next_offset` in a partition. `records` must be all the records that
    /// this reader has returned in between. After [`TopicReader::continue_after`], they are added
    /// to the cursor's fingerprint.
    pub fn advance(
        &self,
        cursor: &mut InputCursor,
        partition: i32,
        records: &[Record],
        next_offset: i64,
    ) {
        let fetched = self
            .watch
            .as_ref()
            .and_then(|watch| watch.summary(partition));
        cursor.advance(partition, records, next_offset, fetched);
    }

    /// Returns the underlying client.
    pub fn client(&mut self) -> &mut Client<Tokio> {
        self.consumer.client()
    }

    /// Sets the offsets to read in a partition. An empty range unassigns it, and one up to
    /// `i64::MAX` follows the log.
    pub fn assign(&mut self, partition: i32, offsets: Range<i64>) {
        self.ready.retain(|chunk| chunk.partition != partition);
        self.ends.insert(partition, offsets.end);
        if offsets.is_empty() {
            self.consumer.drop_partition(&self.topic.name, partition)
        } else {
            self.consumer
                .assign(&self.topic.name, partition, offsets.start)
        }
    }

    /// Returns the next chunk, or `None` when all ranges have been read.
    ///
    /// # Errors
    /// Fails if records of a range are gone, the topic is deleted or replaced, or a fetch fails.
    pub async fn next(&mut self) -> Result<Option<RecordChunk>, SourceError> {
        while self.ready.is_empty() && !self.consumer.positions().is_empty() {
            Box::pin(self.fetch(FETCH_WAIT)).await?;
        }
        Ok(self.ready.pop_front())
    }

    /// Returns the next chunk, or `None` if there is none within `wait`.
    ///
    /// # Errors
    /// Fails like [`TopicReader::next`].
    pub async fn poll(&mut self, wait: Duration) -> Result<Option<RecordChunk>, SourceError> {
        if self.ready.is_empty() {
            Box::pin(self.fetch(wait)).await?;
        }
        Ok(self.ready.pop_front())
    }

    /// Like [`TopicReader::poll`], but returns all chunks of one fetch.
    pub async fn poll_all(&mut self, wait: Duration) -> Result<Vec<RecordChunk>, SourceError> {
        let first = self.poll(wait).await?;
        Ok(first.into_iter().chain(self.ready.drain(..)).collect())
    }

    /// Returns the last stable offset that a partition had when its last chunk was fetched.
    #[must_use]
    pub fn fetched_end(&self, partition: i32) -> Option<i64> {
        self.fetched_ends.get(&partition).copied()
    }

    /// Requests the topic's current offsets.
    ///
    /// # Errors
    /// Fails if the topic has been deleted or replaced, has
    /// [diverged](TopicReader::continue_after), or is unavailable.
    pub async fn refresh(&mut self) -> Result<TopicSnapshot, SourceError> {
        let current = TopicSnapshot::load(self.consumer.client(), &self.topic.name).await?;
        if current.id != self.topic.id {
            return Err(SourceError::Recreated(current.name));
        }
        if let Some(watch) = &mut self.watch {
            watch.refresh(self.consumer.client(), &current).await?;
        }
        Ok(current)
    }

    /// Returns some of the oldest and then some of the newest records, to infer columns from. No
    /// partition may be assigned.
    ///
    /// # Errors
    /// Fails like [`TopicReader::next`], but not because of retention.
    pub async fn sample(&mut self) -> Result<Vec<Record>, SourceError> {
        let partitions = self.topic.partitions.clone().into_iter();
        let filled = partitions.filter(|(_, range)| !range.is_empty());
        let deadline = Instant::now() + SAMPLE_TIMEOUT;

        let mut oldest = Vec::new();
        let mut newest = Vec::new();
        for (partition, range) in filled.take(SAMPLE_PARTITIONS) {
            let split = range.start.max(range.end - SAMPLE_RECORDS);
            let tail = self
                .first_records(partition, split..range.end, deadline)
                .await?;
            newest.extend(tail);
            let head = self
                .first_records(partition, range.start..split, deadline)
                .await?;
            oldest.extend(head);
        }

        oldest.append(&mut newest);
        Ok(oldest)
    }

    /// Returns the first records of `offsets`. The sample's bytes are divided equally among the two
    /// ends of each sampled partition, and this call takes one such part.
    async fn first_records(
        &mut self,
        partition: i32,
        offsets: Range<i64>,
        deadline: Instant,
    ) -> Result<Vec<Record>, SourceError> {
        let mut bytes_left = SAMPLE_BYTES_MAX / SAMPLE_PARTITIONS / 2;
        let mut records = Vec::new();
        self.assign(partition, offsets);
        // Limit the fetch, or all of it would be decoded for a few records.
        self.consumer.poll_bytes_max = bytes_left;

        let outcome = loop {
            match self.next().await {
                Ok(Some(chunk)) => {
                    let payloads = chunk
                        .records
                        .iter()
                        .flat_map(|record| record.key.iter().chain(&record.value));
                    bytes_left = bytes_left.saturating_sub(payloads.map(|bytes| bytes.len()).sum());
                    records.extend(chunk.records);
                }
                Ok(None) | Err(SourceError::Deleted { .. }) => break Ok(()),
                Err(error) => break Err(error),
            }
            if records.len() >= SAMPLE_RECORDS as usize
                || bytes_left == 0
                || Instant::now() >= deadline
            {
                break Ok(());
            }
        };

        // Restore the fetch size, and unassign the partition.
        self.consumer.poll_bytes_max = POLL_BYTES_MAX;
        self.assign(partition, 0..0);
        records.truncate(SAMPLE_RECORDS as usize);
        outcome.map(|()| records)
    }

    /// Fetches once, checks that the records are from the expected log, and queues them.
    async fn fetch(&mut self, wait: Duration) -> Result<(), SourceError> {
        let positions = self.consumer.positions().iter();
        let starts = Offsets::from_iter(positions.map(|(name, offset)| (name.partition, *offset)));
        let polled = self.consumer.poll(wait).await;
        // One compressed record can grow the buffers to 128 MiB, which a job would otherwise keep.
        self.consumer.release_buffers();
        let all = match polled {
            Ok(all) if all.is_empty() => return Ok(()),
            Ok(all) => all,
            Err(error) => return Err(self.explain(error).await),
        };

        // The fetch was by name. If the ID is the same after it, the records are from the expected
        // topic.
        let topic = describe(self.consumer.client(), &self.topic.name).await?;
        if topic.id != self.topic.id {
            return Err(SourceError::Recreated(Arc::clone(&self.topic.name)));
        }
        if let Some(watch) = &mut self.watch {
            watch
                .check(self.consumer.client(), &topic, &starts, &all)
                .await?;
        }

        for fetched in all {
            self.enqueue(fetched);
        }
        Ok(())
    }

    /// Divides the fetched records of a partition's assigned range into chunks.
    fn enqueue(&mut self, mut fetched: Fetched) {
        let partition = fetched.partition;
        self.fetched_ends.insert(partition, fetched.end_offset);

        let end = self.ends[&partition];
        if fetched.next_offset >= end {
            fetched.records.retain(|record| record.offset < end);
            self.consumer.drop_partition(&self.topic.name, partition);
        }

        // Each full chunk ends at the next record, and the last chunk ends where the fetch did.
        let mut rest = fetched.records.into_iter();
        while let Some(next) = rest.as_slice().get(CHUNK_RECORDS_MAX) {
            self.ready.push_back(RecordChunk {
                partition,
                next_offset: next.offset,
                records: rest.by_ref().take(CHUNK_RECORDS_MAX).collect(),
            });
        }
        self.ready.push_back(RecordChunk {
            partition,
            records: rest.collect(),
            next_offset: fetched.next_offset.min(end),
        });
    }

    /// Finds out whether a fetch failed because the topic or its records are gone.
    async fn explain(&mut self, error: Error) -> SourceError {
        let is_out_of_range = error.error_code() == Some(ErrorCode::OffsetOutOfRange);
        if !is_out_of_range && error.error_code() != Some(ErrorCode::UnknownTopicOrPartition) {
            return error.into();
        }

        // The refresh fails if the topic was deleted or replaced.
        let current = match self.refresh().await {
            Ok(current) => current,
            Err(error) => return error,
        };
        if !is_out_of_range {
            return error.into();
        }

        // Find the partition whose position is outside its log.
        for (TopicPartition { topic, partition }, &offset) in self.consumer.positions() {
            let Some(available) = current.partitions.get(partition) else {
                continue;
            };
            let topic = Arc::clone(topic);
            let partition = *partition;
            match Loss::out_of_range(offset, available) {
                Some(Loss::Deleted { log_start, .. }) => {
                    return SourceError::Deleted {
                        topic,
                        partition,
                        offset,
                        log_start,
                    };
                }
                Some(Loss::Truncated { end, .. }) => {
                    return SourceError::Truncated {
                        topic,
                        partition,
                        offset,
                        end,
                    };
                }
                _ => {}
            }
        }
        error.into()
    }
}
