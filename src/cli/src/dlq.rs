//! `dlq replay`: sends the records of a dead-letter topic again, each record once. The command
//! reads the topic piece by piece, and sends the selected records of each piece in one transaction.
//!
//! - A *job* is a share group, or an analytics task such as one that writes topics to a table.
//! - A *dead letter* is a record that a job has rejected and copied to the dead-letter topic.
//! - Its *origin* is the topic that the record came from.
//! - Its *source* is the job together with the origin. The dead letter's headers name both.
//! - A *chunk* is one piece of the replay: consecutive records of one partition.
//!
//! Each source has a consumer group that stores its progress, so that runs with different filters
//! neither repeat nor skip each other's records. The progress is committed in the transaction that
//! sends the records.
//!
//! Anyone who may write to the dead-letter topic can forge the headers. Headers therefore only
//! select records, and the destination always follows from the arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_analytics_api::dead_letter;
use tailwater_client::{
    Client, Codec, Committed, Compression, Config, GroupMetadata, Record, Tokio, Topic,
    TopicPartition, TransactionConfig, TransactionalProducer, now_ms,
};
use tailwater_metadata::config::DEAD_LETTER_COPY_CONFIG;
use tailwater_settings::client::Target;
use tailwater_source::{RecordChunk, TopicReader, TopicSnapshot};
use tailwater_terminal::table::Column;
use tailwater_terminal::{Progress, Usage, counted, notice};

use crate::completions;
use crate::dry_run::report_change;
use crate::output::Output;

/// The prefix of the transactional ID and the consumer groups. It is not a reserved name, because
/// the command runs with its caller's ACLs, which are often wildcards.
const ID_PREFIX: &str = "dlq-replay";
/// Maximum combinations of job and origin in one run.
const SOURCES_MAX: usize = 256;
/// The Java producer's default `batch.size`, so that batches fit a topic with a low
/// `max.message.bytes`.
const BATCH_BYTES_MAX: usize = 16 << 10;
/// The prefix of the headers of a share group's dead letters (KIP-1191).
const SHARE_PREFIX: &str = "__dlq.errors.";
/// The minimum request timeout. The first transaction in a cluster waits until the coordinator's
/// topic is created.
const TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// The longest topic name that Kafka allows.
const TOPIC_NAME_BYTES_MAX: usize = 249;
/// The longest job or group name that is accepted from a header.
const JOB_NAME_BYTES_MAX: usize = 1024;

/// The `dlq` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Dlq {
    /// Send the dead letters that have not been replayed yet to their original topic, or to another
    /// one
    Replay(Replay),
}

/// Arguments of `dlq replay`.
#[derive(Debug, Args)]
pub(crate) struct Replay {
    /// Dead-letter topic
    #[arg(add = completions::topics())]
    topic: String,
    /// Replay only the records that came from this topic [default: all records if --to is given;
    /// otherwise, TOPIC for a dead-letter topic named TOPIC-dlq or dlq.TOPIC]
    #[arg(long, value_name = "TOPIC", add = completions::topics())]
    origin: Option<String>,
    /// Existing topic to send the records to [default: the origin, whose consumers then get them
    /// again]
    #[arg(long, value_name = "TOPIC", add = completions::topics())]
    to: Option<String>,
    /// Replay only the records that this job or share group rejected
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// Only count the records
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

const COLUMNS: [Column; 3] = [
    Column("job", "job or share group that rejected the records"),
    Column("origin", "topic that the records came from"),
    Column(
        "records",
        "number of records that had not been replayed yet",
    ),
];

/// The job and the topic that a dead letter claims to come from.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    job: String,
    origin: String,
}

impl Source {
    /// Reads the source from a record's headers. Returns `None` if a header is missing or invalid.
    fn of(record: &Record) -> Option<Self> {
        let job = header(record, dead_letter::JOB)?;
        let origin = header(record, dead_letter::TOPIC)?;

        let is_valid_job =
            (1..=JOB_NAME_BYTES_MAX).contains(&job.len()) && !job.contains(char::is_control);
        let is_valid_origin = (1..=TOPIC_NAME_BYTES_MAX).contains(&origin.len())
            && origin
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
        if !is_valid_job || !is_valid_origin {
            return None;
        }

        Some(Self {
            job: job.to_owned(),
            origin: origin.to_owned(),
        })
    }
}

/// Returns the last value of the dead-letter header `key`, or of the equivalent header that a share
/// group writes.
fn header<'a>(record: &'a Record, key: &str) -> Option<&'a str> {
    let of_share_group = key
        .replace(dead_letter::PREFIX, SHARE_PREFIX)
        .replace("job", "group");
    let header = record
        .headers
        .iter()
        .rfind(|header| header.key == key || header.key == of_share_group)?;
    str::from_utf8(header.value.as_ref()?).ok()
}

/// The records of one run.
#[derive(Default)]
struct Selection {
    sources: BTreeMap<Source, SourceProgress>,
    /// Records without valid headers, or from an origin that is not selected.
    ignored: u64,
    /// Selected records that cannot be replayed because their key and value were not stored.
    omitted: u64,
}

/// How far the records of one source have been replayed.
#[derive(Default)]
struct SourceProgress {
    /// The offsets in the dead-letter topic that earlier runs committed.
    replayed: Committed,
    /// The number of records that this run found after those offsets.
    count: u64,
}

impl Replay {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.output.is_help() {
            return self.output.print(&COLUMNS, Vec::new());
        }
        if self.destination() == Some(&self.topic) {
            return Err(Usage(format!("cannot replay {} to itself", self.topic)).into());
        }

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let Selection {
            sources,
            ignored,
            omitted,
        } = runtime.block_on(Box::pin(self.replay()))?;

        let rows = sources.iter().map(|(source, progress)| {
            vec![
                json!(source.job),
                json!(source.origin),
                json!(progress.count),
            ]
        });
        self.output.print(&COLUMNS, rows.collect())?;
        if ignored > 0 {
            notice!(
                "ignored {} from another topic or without dead-letter headers",
                counted(ignored, "record")
            );
        }
        if omitted > 0 {
            notice!(
                "cannot replay {} whose content did not fit the dead-letter topic, or was not \
                 copied; a share group needs {DEAD_LETTER_COPY_CONFIG}=true",
                counted(omitted, "record")
            );
        }

        let records = counted(
            sources.values().map(|progress| progress.count).sum::<u64>(),
            "record",
        );
        let advice = "nothing was sent: confirm the original topic with --origin TOPIC, or name \
                      another with --to TOPIC";
        match self.destination() {
            Some(topic) => _ = report_change(self.dry_run, &format!("sent {records} to {topic}")),
            None if self.dry_run => notice!("{advice}"),
            None => return Err(Usage(advice.to_owned()).into()),
        }
        Ok(())
    }

    /// Returns the origin to select: `--origin`, or the topic that the dead-letter topic's name
    /// implies (`orders` for `orders-dlq`). With `--to`, no origin is implied.
    fn origin(&self) -> Option<&str> {
        let stem = self
            .topic
            .strip_suffix("dlq")
            .and_then(|rest| rest.strip_suffix(['-', '.', '_']))
            .or_else(|| self.topic.strip_prefix("dlq."));
        // By convention, internal topics start with an underscore.
        let implied = stem.filter(|name| self.to.is_none() && !name.starts_with('_'));
        self.origin.as_deref().or(implied)
    }

    fn destination(&self) -> Option<&str> {
        self.to.as_deref().or(self.origin())
    }

    /// Explains why the destination `name` was looked up, which the user may not have chosen.
    fn explain_unusable_destination(&self, name: &str) -> String {
        if self.origin.is_some() || self.to.is_some() {
            return "cannot use the destination (see --origin and --to)".to_owned();
        }
        format!(
            "the name {} suggests that its records came from the topic {name}; if they did not, \
             name their topic with --origin TOPIC",
            self.topic
        )
    }

    /// Returns the consumer group that stores the progress of `source`.
    fn group(&self, source: &Source) -> String {
        format!(
            "{ID_PREFIX}:{}:{}:{}",
            self.topic, source.job, source.origin
        )
    }

    /// Reads the whole dead-letter topic and sends the selected records. In a dry run, or without a
    /// destination, the records are only counted.
    async fn replay(&self) -> anyhow::Result<Selection> {
        let mut config = Config {
            reads_uncommitted: false,
            ..self.target.config()?
        };
        let mut client = Client::connect(Tokio, config.clone()).await?;
        let topic = TopicSnapshot::load(&mut client, &self.topic).await?;

        // Check the destination, and create the producer unless this is a dry run.
        let mut sender = None;
        if let Some(name) = self.destination() {
            let destination = client
                .topic(name)
                .await
                .with_context(|| self.explain_unusable_destination(name))?;
            if !self.dry_run {
                // Initializing the producer fences an earlier run and completes that run's
                // transaction, so the progress must be read only afterwards.
                config.timeout = config.timeout.max(TIMEOUT_MIN);
                let mut transactions =
                    TransactionConfig::new(format!("{ID_PREFIX}:{}", self.topic));
                // A record may have fit its topic only because it was compressed.
                transactions.producer.compression = Compression::of(Codec::Zstd);
                transactions.producer.batch_bytes_max = BATCH_BYTES_MAX;
                let producer = TransactionalProducer::init(
                    Client::connect(Tokio, config).await?,
                    transactions,
                );
                sender = Some((producer.await?, destination));
            }
        }

        // Read the topic up to its current end, and send each chunk in its own transaction.
        let mut reader = TopicReader::new(client, &topic);
        for (partition, offsets) in topic.partitions {
            reader.assign(partition, offsets);
        }
        let mut selection = Selection::default();

        let progress = Progress::count("reading", "records", None);
        while let Some(mut chunk) = reader.next().await? {
            progress.advance(chunk.records.len() as u64);
            let sources = self
                .select(reader.client(), &mut chunk, &mut selection)
                .await?;
            if !sources.is_empty()
                && let Some((producer, destination)) = &mut sender
                && let Err(error) = self.send(producer, destination, chunk, &sources).await
            {
                // If this fails too, the next run or the timeout ends the transaction.
                let _ = producer.abort().await;
                return Err(error.context("the replay stopped; repeat the command to continue"));
            }
        }
        Ok(selection)
    }

    /// Keeps the records of a chunk that are selected and not replayed yet, and returns their
    /// sources.
    async fn select(
        &self,
        client: &mut Client<Tokio>,
        chunk: &mut RecordChunk,
        selection: &mut Selection,
    ) -> anyhow::Result<BTreeSet<Source>> {
        let partition = TopicPartition::new(&*self.topic, chunk.partition);
        let mut sources = BTreeSet::new();
        for record in std::mem::take(&mut chunk.records) {
            // Apply `--job` and the origin. Records of other jobs are not reported as ignored.
            let source = match Source::of(&record) {
                Some(source) if self.job.as_ref().is_some_and(|job| *job != source.job) => continue,
                Some(source) if self.origin().is_none_or(|origin| origin == source.origin) => {
                    source
                }
                _ => {
                    selection.ignored += 1;
                    continue;
                }
            };

            // Skip a record whose content was omitted. Its null value would be a tombstone.
            if header(&record, dead_letter::OMITTED).is_some() {
                selection.omitted += 1;
                continue;
            }

            // Load the progress of earlier runs when a source is first seen.
            let is_new = !selection.sources.contains_key(&source);
            let known = selection.sources.len();
            let progress = selection.sources.entry(source.clone()).or_default();
            if is_new {
                ensure!(
                    known < SOURCES_MAX,
                    "the records name more than {SOURCES_MAX} jobs and origins: select one with \
                     --job and --origin"
                );
                progress.replayed = client.committed(&self.group(&source)).await?;
            }

            // Keep the record unless an earlier run has committed an offset past it.
            let next_offset = progress.replayed.get(&partition);
            if next_offset.is_none_or(|next| record.offset >= *next) {
                progress.count += 1;
                chunk.records.push(record);

                sources.insert(source);
            }
        }
        Ok(sources)
    }

    /// Sends a chunk and the progress of its sources in one transaction.
    async fn send(
        &self,
        producer: &mut TransactionalProducer,
        destination: &Topic,
        chunk: RecordChunk,
        sources: &BTreeSet<Source>,
    ) -> anyhow::Result<()> {
        producer.begin()?;
        for mut record in chunk.records {
            // A record that returns to its origin keeps its partition, if that partition exists.
            let original =
                header(&record, dead_letter::PARTITION).and_then(|text| text.parse().ok());
            let partition = original
                .filter(|index| self.to.is_none() && destination.partition(*index).is_some());

            // Remove the dead-letter headers.
            record.headers.retain(|header| {
                ![dead_letter::PREFIX, SHARE_PREFIX]
                    .iter()
                    .any(|prefix| header.key.starts_with(prefix.as_bytes()))
            });
            // Use the current time. With the original timestamp, retention could delete the record
            // at once.
            record.timestamp = now_ms();
            // The commit reports failed deliveries.
            let _delivery = producer.send(&destination.name, partition, record).await?;
        }

        // Commit the end of the chunk as the progress of every source that had records in it.
        let offsets = Committed::from([(
            TopicPartition::new(&*self.topic, chunk.partition),
            chunk.next_offset,
        )]);
        for source in sources {
            producer
                .send_offsets(&GroupMetadata::non_member(self.group(source)), &offsets)
                .await?;
        }
        Ok(producer.commit().await?)
    }
}
