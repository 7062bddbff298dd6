//! Writes the records that a job rejects to its dead-letter topic, each once.
//!
//! A *session* is one attempt to run a job on one topic. It sends dead letters before it commits
//! the job's output, so after a crash the next session rejects some records again.
//! [`DeadLetters::open`] therefore fences earlier sessions with the job's transactional ID. It then
//! reads the dead-letter topic to learn which of the records ahead of the job have already been
//! sent.
//!
//! Storing only the highest offset that has a dead letter would be cheaper. But a record that one
//! session accepts and the next one rejects could lie below that offset, and would be lost.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use tailwater_analytics_api::JobSpec;
use tailwater_analytics_api::dead_letter as header;
use tailwater_client::now_ms;
use tailwater_client::{
    Codec, Compression, Config, Error, ErrorCode, Header, Record, TransactionConfig,
    TransactionalProducer,
};
use tailwater_source::{Offsets, RecordChunk, TopicReader, TopicSnapshot};
use tokio::time::timeout;
use uuid::Uuid;

use crate::job_type::connect;
use crate::{JobContext, JobError, Rejection, shorten};

/// The most dead letters of earlier sessions that are remembered. Only an index that is being
/// rebuilt can have more of them ahead of its position.
const SENT_MAX: usize = 4_000_000;
/// Time allowed for a transaction's requests. The first one in a cluster waits until the
/// coordinator's topic is created.
pub(crate) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the next chunk of earlier dead letters.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The position of a rejected record in the job's topic.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SourcePosition {
    partition: i32,
    offset: i64,
}

/// The producer of the dead letters of one session.
pub(crate) struct DeadLetters {
    topic: Arc<str>,
    producer: TransactionalProducer,
    /// The source partitions and offsets that earlier sessions have sent.
    sent: BTreeSet<SourcePosition>,
}

impl DeadLetters {
    /// Prepares to send the rejected records at or after `positions`.
    pub(crate) async fn open(
        context: &JobContext,
        topic: &str,
        positions: &Offsets,
    ) -> Result<Self, JobError> {
        // A job with several source topics has a session for each. Give each session its own
        // transactional ID, so that they do not fence each other.
        let id = if context.is_one_of_several {
            Uuid::from_u128(context.id.as_u128() ^ context.topic.id.as_u128())
        } else {
            context.id
        };

        let producer = start_producer(&context.kafka, &context.spec, topic, id).await?;
        let sent = read_sent(context, topic, positions)
            .await
            .map_err(|error| unusable(topic, error))?;
        Ok(Self {
            topic: topic.into(),
            producer,
            sent,
        })
    }

    /// Sends and commits the rejected records of a chunk, except those that an earlier session has
    /// sent.
    pub(crate) async fn send(
        &mut self,
        context: &JobContext,
        chunk: &RecordChunk,
        rejections: &[Rejection],
    ) -> Result<(), JobError> {
        let source = DeadLetterOrigin {
            job: &context.spec.name,
            job_id: context.id,
            topic: &context.spec.topic,
            topic_id: context.topic.id,
            partition: chunk.partition,
        };

        let mut letters = Vec::new();
        for rejection in rejections {
            let record = &chunk.records[rejection.index];
            let was_sent = self.sent.remove(&SourcePosition {
                partition: chunk.partition,
                offset: record.offset,
            });
            if !was_sent {
                letters.push(source.dead_letter(record, &rejection.reason));
            }
        }

        let sent = self.send_splitting(&letters).await;
        sent.map_err(|error| unusable(&self.topic, error))
    }

    /// Sends records in order. A transaction whose batch is too large is aborted and retried in two
    /// halves. A single record that is too large is sent without its content.
    async fn send_splitting(&mut self, letters: &[Record]) -> Result<(), Error> {
        // This is a stack, so the first half is pushed last.
        let mut pending = vec![letters];
        while let Some(letters) = pending.pop().filter(|letters| !letters.is_empty()) {
            match self.commit(letters).await {
                Ok(()) => continue,
                Err(error) if is_too_large(&error) => self.producer.abort().await?,
                Err(error) => return Err(error),
            }

            if let [letter] = letters {
                self.commit(&[without_content(letter.clone())]).await?;
            } else {
                let (first, second) = letters.split_at(letters.len() / 2);
                pending.extend([second, first]);
            }
        }
        Ok(())
    }

    async fn commit(&mut self, letters: &[Record]) -> Result<(), Error> {
        self.producer.begin()?;
        for letter in letters {
            // The commit reports failed deliveries.
            let _delivery = self
                .producer
                .send(&self.topic, None, letter.clone())
                .await?;
        }
        self.producer.commit().await
    }
}

fn is_too_large(error: &Error) -> bool {
    // `Usage` is the error for a record that exceeds the producer's buffer.
    matches!(error, Error::Usage(_))
        || matches!(
            error.error_code(),
            Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge)
        )
}

/// Reduces a dead letter to its origin and error.
pub(crate) fn without_content(mut letter: Record) -> Record {
    letter.key = None;
    letter.value = None;
    letter
        .headers
        .retain(|field| field.key.starts_with(header::PREFIX.as_bytes()));
    letter.headers.push(Header {
        key: header::OMITTED.into(),
        value: Some("true".into()),
    });
    letter
}

fn unusable(topic: &str, error: impl std::fmt::Display) -> JobError {
    JobError::Unavailable(format!("cannot use dead-letter topic {topic}: {error}"))
}

/// Starts the producer of a job's dead letters, which fences all earlier ones.
pub(crate) async fn start_producer(
    kafka: &Config,
    spec: &JobSpec,
    topic: &str,
    job: Uuid,
) -> Result<TransactionalProducer, JobError> {
    let client = connect(&Config {
        timeout: TRANSACTION_TIMEOUT,
        ..kafka.clone()
    })
    .await?;

    // The transactional ID starts with the topic's name and a slash. No topic's name has a slash,
    // so a prefix ACL for this dead-letter topic cannot cover the IDs for another.
    let prefix = format!("tailwater-dlq-{topic}-/");
    let mut config = TransactionConfig::new(spec.with_state_owner(format!("{prefix}{job}")));
    // A record may have fit its topic only because it was compressed.
    config.producer.compression = Compression::of(Codec::Zstd);

    let started = Box::pin(TransactionalProducer::init(client, config)).await;
    started.map_err(|error| {
        if error.is_unauthorized() {
            JobError::Forbidden(format!(
                "the job's user needs Write on the transactional IDs with the prefix {prefix}"
            ))
        } else {
            unusable(topic, error)
        }
    })
}

/// Returns the source partitions and offsets, from `positions` on, of the dead letters that this
/// job has sent to `topic`.
async fn read_sent(
    context: &JobContext,
    topic: &str,
    positions: &Offsets,
) -> Result<BTreeSet<SourcePosition>, JobError> {
    // Read up to the high watermark, because another producer's open transaction can precede this
    // job's committed ones.
    let mut client = connect(&Config {
        reads_uncommitted: true,
        ..context.kafka.clone()
    })
    .await?;
    let topic = TopicSnapshot::load(&mut client, topic).await?;
    let mut reader = TopicReader::new(context.connect().await?, &topic);
    for (partition, offsets) in topic.partitions {
        reader.assign(partition, offsets);
    }

    // Returns where a dead letter came from, if it is this job's and the job will read that record
    // again.
    let origin = |record: &Record| {
        let job_id: Uuid = parse_header(record, header::JOB_ID)?;
        let topic_id: Uuid = parse_header(record, header::TOPIC_ID)?;
        let partition: i32 = parse_header(record, header::PARTITION)?;
        let offset: i64 = parse_header(record, header::OFFSET)?;
        let is_own = job_id == context.id && topic_id == context.topic.id;
        let is_ahead = offset >= positions.get(&partition).copied().unwrap_or(0);
        (is_own && is_ahead).then_some(SourcePosition { partition, offset })
    };

    let mut sent = BTreeSet::new();
    loop {
        let Ok(next) = timeout(READ_TIMEOUT, reader.next()).await else {
            return Err(JobError::Unavailable(
                "reading it timed out; check it for an open transaction".to_owned(),
            ));
        };
        let Some(chunk) = next.map_err(|error| JobError::Unavailable(error.to_string()))? else {
            break;
        };
        sent.extend(chunk.records.iter().filter_map(origin));
        if sent.len() > SENT_MAX {
            return Err(JobError::Unavailable(format!(
                "it already has more than {SENT_MAX} of the records ahead of this job; name \
                 another topic"
            )));
        }
    }
    Ok(sent)
}

fn parse_header<T: FromStr>(record: &Record, name: &str) -> Option<T> {
    let header = record.headers.iter().rfind(|header| header.key == name)?;
    str::from_utf8(header.value.as_ref()?).ok()?.parse().ok()
}

/// The job that has rejected a record, and the record's partition.
pub struct DeadLetterOrigin<'a> {
    /// The job's name.
    pub job: &'a str,
    /// The job's ID.
    pub job_id: Uuid,
    /// The record's topic.
    pub topic: &'a str,
    /// The ID of the record's topic.
    pub topic_id: Uuid,
    /// The record's partition.
    pub partition: i32,
}

impl DeadLetterOrigin<'_> {
    /// Returns a copy of a record with headers for its origin and error. The copy has the current
    /// time, so that retention does not remove it early.
    #[must_use]
    pub fn dead_letter(&self, record: &Record, reason: &str) -> Record {
        let mut record = record.clone();
        let added = [
            (header::JOB, self.job.to_owned()),
            (header::JOB_ID, self.job_id.to_string()),
            (header::TOPIC, self.topic.to_owned()),
            (header::TOPIC_ID, self.topic_id.to_string()),
            (header::PARTITION, self.partition.to_string()),
            (header::OFFSET, record.offset.to_string()),
            (header::TIMESTAMP, record.timestamp.to_string()),
            (header::ERROR, shorten(reason)),
        ];

        // Remove the record's own dead-letter headers, so that a producer cannot forge the origin.
        record
            .headers
            .retain(|field| !field.key.starts_with(header::PREFIX.as_bytes()));
        record.headers.extend(added.map(|(key, value)| Header {
            key: key.into(),
            value: Some(value.into()),
        }));

        Record {
            timestamp: now_ms(),
            ..record
        }
    }
}
