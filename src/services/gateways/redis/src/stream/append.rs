//! The Redis command `XADD`: writes entries, and finds out their IDs by the rule in `checkpoint`.
//!
//! The gateway caches the checkpoint at each stream's end. If a batch lands there, its IDs follow
//! at once. Otherwise someone else has written meanwhile, and the broker's time index shows whether
//! one of those records is newer.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tailwater_client::{OffsetQuery, Record, Topic};
use tailwater_feed::FeedError;
use tailwater_security::Operation;
use tailwater_service::{ServiceError, now_ms};
use tokio::sync::oneshot;

use super::checkpoint::IdClaim;
use super::seek::TimeIndex;
use super::{Checkpoint, EntryId, NewId, Snapshot, StreamName};
use crate::batch::{Job, submit, write_batch};
use crate::cache::LogId;
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::write::Destination;

/// The number of times that entries with explicit IDs are written before others' writes win.
const ATTEMPTS_MAX: usize = 8;

/// An entry to write.
pub(crate) struct NewEntry {
    pub(crate) id: NewId,
    pub(crate) record: Record,
}

/// An entry that all in-sync replicas have.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Added {
    pub(crate) id: EntryId,
    pub(crate) offset: i64,
}

/// The outcome of each entry, or the reason why all have failed.
type Outcomes = Result<Vec<Result<Added>>>;

/// Queues entries that are written in one record batch. They are queued by the call itself, and so
/// keep their order among calls.
pub(crate) fn append(
    user: &Arc<User>,
    stream: &StreamName,
    topic: Arc<Topic>,
    entries: Vec<NewEntry>,
) -> impl Future<Output = Outcomes> + use<> {
    let (sender, receiver) = oneshot::channel();
    let job = AppendJob {
        user: Arc::clone(user),
        topic,
        has_explicit_ids: entries.iter().any(|entry| entry.id != NewId::Automatic),
        entries,
        outcomes: sender,
    };
    submit(user, stream, job);
    async { receiver.await.map_err(|_| ServiceError::Internal)? }
}

struct AppendJob {
    user: Arc<User>,
    topic: Arc<Topic>,
    entries: Vec<NewEntry>,
    has_explicit_ids: bool,
    outcomes: oneshot::Sender<Outcomes>,
}

impl Job for AppendJob {
    fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.record.bytes()).sum()
    }

    fn can_join(&self, first: &Self) -> bool {
        self.has_explicit_ids == first.has_explicit_ids
    }

    fn run(stream: &StreamName, jobs: Vec<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A rejected batch is halved, so that one invalid record fails no other.
            let mut parts = vec![jobs];
            while let Some(mut jobs) = parts.pop() {
                match write_jobs(stream, &jobs).await {
                    Err(error) if error.is_rejection() && jobs.len() > 1 => {
                        parts.push(jobs.split_off(jobs.len() / 2));
                        parts.push(jobs);
                    }
                    outcomes => report(jobs, outcomes),
                }
            }
        })
    }
}

/// Gives each job its part of the outcomes. A job's client may have left.
fn report(jobs: Vec<AppendJob>, outcomes: Outcomes) {
    let mut outcomes = outcomes.map(Vec::into_iter);
    for job in jobs {
        let own = match &mut outcomes {
            Ok(remaining) => Ok(remaining.take(job.entries.len()).collect()),
            Err(error) => Err(error.clone()),
        };
        _ = job.outcomes.send(own);
    }
}

async fn write_jobs(name: &StreamName, jobs: &[AppendJob]) -> Outcomes {
    let newest = jobs.last().expect("a batch has a job");
    let entries = Vec::from_iter(jobs.iter().flat_map(|job| &job.entries));
    let mut writer = Writer {
        user: &newest.user,
        name,
        topic: Arc::clone(&newest.topic),
    };

    match writer.write_entries(&entries).await {
        // The topic has been deleted since it was cached, and nothing was written.
        Err(RedisError::Kafka(error)) if error.is_unknown_topic() => {
            let destination = Destination::Stream(name.clone());
            let created = destination.resolve(writer.user, true, Duration::ZERO);
            writer.topic = Box::pin(created).await?.ok_or(error)?;
            writer.write_entries(&entries).await
        }
        outcomes => outcomes,
    }
}

struct Writer<'a> {
    user: &'a User,
    name: &'a StreamName,
    topic: Arc<Topic>,
}

/// The place and the time at which a batch has been appended.
struct Appended {
    offset: i64,
    /// The timestamp of all records, if the topic replaces them with the broker's time.
    broker_time_ms: Option<u64>,
}

impl Writer<'_> {
    async fn write_entries(&self, entries: &[&NewEntry]) -> Outcomes {
        if entries.iter().all(|entry| entry.id == NewId::Automatic) {
            Box::pin(self.write_automatic(entries)).await
        } else {
            Box::pin(self.write_explicit(entries)).await
        }
    }

    async fn write(&self, records: Vec<Record>) -> Result<Appended> {
        let partition = Some(self.name.partition());
        let written = write_batch(self.user, &self.name.topic, partition, records);
        let destination = Destination::Stream(self.name.clone());
        let delivered = destination.recreate_during(self.user, written).await?;
        Ok(Appended {
            offset: delivered.base_offset,
            broker_time_ms: delivered.append_time_ms.map(i64::cast_unsigned),
        })
    }

    async fn write_automatic(&self, entries: &[&NewEntry]) -> Outcomes {
        let checkpoints = &self.user.gateway.checkpoints;
        let log = LogId::new(&self.topic, self.name.partition());
        let known = checkpoints.with(log, |cached| cached.newest);

        // Stamp the records with the time of their IDs, so that the IDs outlive earlier records.
        let stamp_ms = now_ms().max(known.time_ms);
        let records = entries.iter().map(|entry| Record {
            timestamp: stamp_ms.cast_signed(),
            ..entry.record.clone()
        });
        let appended = self.write(records.collect()).await?;

        let mut time_ms = appended.broker_time_ms.unwrap_or(stamp_ms);
        if appended.offset == known.offset {
            time_ms = time_ms.max(known.time_ms);
        } else {
            let raised = Box::pin(self.raise_time(time_ms, appended.offset)).await;
            time_ms = raised.map_err(RedisError::after_write)?;
        }

        let mut checkpoint = Checkpoint::default();
        let mut outcomes = Vec::with_capacity(entries.len());
        for offset in (appended.offset..).take(entries.len()) {
            checkpoint = checkpoint.after(offset, time_ms, None);
            let id = checkpoint.last_id;
            outcomes.push(Ok(Added { id, offset }));
        }
        checkpoints.with(log, |cached| cached.insert_newest(checkpoint));
        Ok(outcomes)
    }

    /// Returns the maximum of `time_ms` and the timestamps of the entries below `end`.
    async fn raise_time(&self, time_ms: u64, end: i64) -> Result<u64> {
        // Use a producer's client, whose lookups also find the records of open transactions.
        let producers = &self.user.gateway.producers;
        let mut lease = producers.acquire(&self.user.caller).await?;
        let index = TimeIndex::new(&self.name.topic, self.name.partition());
        let newest = index.newest_before(lease.client.client(), time_ms, end);
        let newest = newest.await?;
        producers.release(*lease);
        let Some(newest) = newest else {
            return Ok(time_ms);
        };

        // That record may be no entry. Only a reader can tell, once its transaction has ended.
        if self.user.may(Operation::Read, &self.name.topic).await?
            && let Some(stream) = Snapshot::take(self.user, self.name).await?
            && stream.offsets.end > newest.offset
        {
            let checkpoint = stream.checkpoint_at(end.min(stream.offsets.end)).await?;
            return Ok(checkpoint.time_ms.max(time_ms));
        }
        Ok(newest.time_ms)
    }

    async fn write_explicit(&self, entries: &[&NewEntry]) -> Outcomes {
        for _ in 0..ATTEMPTS_MAX {
            let stream = Snapshot::take(self.user, self.name).await?;
            let missing = || FeedError::UnknownTopic(Arc::clone(&self.name.topic));
            let stream = stream.ok_or_else(missing)?;

            // The batch would be void if a record is not yet visible, as in an open transaction.
            if stream.look_up(OffsetQuery::HighWatermark).await? > stream.offsets.end {
                continue;
            }

            let last = stream.checkpoint_at(stream.offsets.end).await?;
            let mut plan = ExplicitBatch::plan(entries, last, stream.topic_id(), now_ms());
            if plan.records.is_empty() {
                return Ok(plan.outcomes);
            }

            let appended = self.write(std::mem::take(&mut plan.records)).await?;
            if appended.offset != last.offset {
                continue;
            }
            match appended.broker_time_ms {
                Some(time_ms) => plan.fail_from(time_ms),
                None => stream.remember(plan.end),
            }
            return Ok(plan.outcomes);
        }
        Err(RedisError::Contended)
    }
}

/// The records of entries with explicit IDs, and the outcomes if they land where they are expected.
pub(super) struct ExplicitBatch {
    pub(super) records: Vec<Record>,
    pub(super) outcomes: Vec<Result<Added>>,
    end: Checkpoint,
}

impl ExplicitBatch {
    /// Plans a batch at the checkpoint `last`. An entry with a rejected ID gets no record.
    pub(super) fn plan(
        entries: &[&NewEntry],
        last: Checkpoint,
        topic_id: u128,
        now_ms: u64,
    ) -> Self {
        let mut batch = Self {
            records: Vec::new(),
            outcomes: Vec::new(),
            end: last,
        };
        for entry in entries {
            let offset = batch.end.offset;
            let id = entry.id.after(batch.end.last_id, now_ms);
            if let Ok(id) = id {
                let time_ms = now_ms.max(id.ms + 1);
                batch.end = batch.end.after(offset, time_ms, Some(id));

                let claim = IdClaim {
                    id,
                    offset,
                    topic_id,
                    is_placeholder: false,
                };
                let mut record = entry.record.clone();
                record.timestamp = batch.end.time_ms.cast_signed();
                record.headers.push(claim.to_header());
                batch.records.push(record);
            }
            batch.outcomes.push(id.map(|id| Added { id, offset }));
        }
        batch
    }

    /// Fails the entries that are void because the broker has given them the timestamp `time_ms`.
    fn fail_from(&mut self, time_ms: u64) {
        for outcome in &mut self.outcomes {
            if outcome.as_ref().is_ok_and(|added| added.id.ms >= time_ms) {
                *outcome = Err(RedisError::Invalid(
                    "an explicit ID must be in the past, because the topic has \
                     message.timestamp.type=LogAppendTime",
                ));
            }
        }
    }
}
