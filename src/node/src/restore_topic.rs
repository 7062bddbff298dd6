//! `tailwater restore URL --topic NAME -b HOST`: reads one topic's committed records from an old
//! cluster's object storage bucket, and produces them to a running cluster, the *target*.
//!
//! [`copy_topic`] creates the topic, sends each record to its former partition, and then applies
//! the topic's final configuration. The target sees an ordinary idempotent producer. It therefore
//! authorizes, replicates and encrypts the records as usual, and never sees the old cluster's
//! producer IDs or leader epochs.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use tailwater_broker::restore::{BackupRecord, TopicBackup};
use tailwater_client::{
    Codec, Compression, ConfigChange, Delivered, ErrorCode, Header, NewTopic, Producer,
    ProducerConfig, Record, Thread, block_on,
};
use tailwater_metadata::config::{
    LEADER_RACK_CONFIG, Overrides, PARTITION_LIMIT_CONFIG, PROTECTION_CONFIG,
};
use tailwater_settings::client::BlockingClient;
use tailwater_shards::wall_clock_ms;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice, shell_word};

pub(crate) const COLUMNS: [Column; 6] = [
    Column("topic", "name of the new topic"),
    Column("partition", "partition index"),
    Column("records", "committed records, which now start at offset 0"),
    Column("first_offset", "former offset of the first record"),
    Column("last_offset", "former offset of the last record"),
    Column("same_offsets", "whether every record has its former offset"),
];

const TIMESTAMP_TYPE: (&str, &str) = ("message.timestamp.type", "CreateTime");
const UNLIMITED_MS: &str = "9223372036854775807";
/// The topic settings that make a topic accept old timestamps and keep them unchanged. They replace
/// the topic's own values during the copy.
const COPY_CONFIGS: [(&str, &str); 2] = [
    TIMESTAMP_TYPE,
    ("message.timestamp.before.max.ms", UNLIMITED_MS),
];

/// The records that were read from one partition.
#[derive(Clone, Copy, Default)]
struct PartitionProgress {
    records: i64,
    first_offset: Option<i64>,
    last_offset: Option<i64>,
    /// The number of records that the target has acknowledged.
    delivered: i64,
}

/// The copy of one topic.
struct TopicCopy {
    name: Arc<str>,
    /// `None` in a dry run.
    producer: Option<Producer<Thread>>,
    partitions: Vec<PartitionProgress>,
    /// The target's retention deletes the records whose timestamps are below this time.
    expired_before_ms: i64,
    /// The number of copied records that are older than `expired_before_ms`.
    expired_records: u64,
}

/// A topic that is ready for the copy.
struct TargetTopic {
    configs: Overrides,
    /// The configuration changes to apply after the copy.
    changes: Vec<ConfigChange>,
}

impl TargetTopic {
    /// Returns the age from which records are deleted, if there is one.
    fn retention_ms(&self) -> Option<i64> {
        let policy = self.configs.get("cleanup.policy");
        let deletes = policy.is_none_or(|policy| policy.contains("delete"));
        let retention_ms: i64 = self.configs.get("retention.ms")?.parse().ok()?;
        (deletes && retention_ms >= 0).then_some(retention_ms)
    }
}

/// Copies `backup` to the topic `name`, which must be missing or empty, and returns a row of
/// [`COLUMNS`] for each partition.
///
/// The client's calls block the async executor. That is harmless, because this command runs no
/// other task.
pub(crate) async fn copy_topic(
    backup: &TopicBackup,
    mut client: BlockingClient,
    name: &str,
    is_dry_run: bool,
) -> anyhow::Result<Vec<Row>> {
    let target = prepare_topic(&mut client, backup, name, is_dry_run)?;
    let mut copy = TopicCopy {
        name: name.into(),
        producer: (!is_dry_run).then(|| new_producer(client, backup)),
        partitions: vec![PartitionProgress::default(); usize::try_from(backup.partitions)?],
        expired_before_ms: target.retention_ms().map_or(0, |ms| wall_clock_ms() - ms),
        expired_records: 0,
    };

    // Send every committed record. The reader skips the transactions that were still open, and
    // returns their number.
    let mut sink =
        |record: BackupRecord<'_>| copy.send(&record).map_err(|error| format!("{error:#}"));
    let copied = match backup.read_committed(&mut sink).await {
        Ok(open_transactions) => copy.finish(&target.changes).map(|()| open_transactions),
        Err(error) => Err(error.into()),
    };
    let open_transactions = match copied {
        Err(error) if !is_dry_run => bail!(
            "{error:#}; topic {name} is incomplete, so run `tailwater topics delete {}` before \
             you try again",
            shell_word(name)
        ),
        other => other?,
    };

    if copy.partitions.iter().all(|progress| progress.records == 0) {
        notice!("warning: the bucket has no records of this topic");
    }
    if open_transactions > 0 {
        notice!(
            "left out {} without a commit marker in the bucket",
            counted(open_transactions, "transaction")
        );
    }
    if copy.expired_records > 0 {
        notice!(
            "warning: the retention.ms of topic {name} will delete {} at once; to avoid that, \
             restore into an empty topic with a longer retention",
            counted(copy.expired_records, "restored record")
        );
    }
    Ok(copy.rows())
}

/// Creates the topic, or checks an existing one.
fn prepare_topic(
    client: &mut BlockingClient,
    backup: &TopicBackup,
    name: &str,
    is_dry_run: bool,
) -> anyhow::Result<TargetTopic> {
    match block_on(client.topic(name)) {
        Err(error) if error.code() == Some(ErrorCode::UnknownTopicOrPartition.code()) => {}
        _ => return check_existing(client, backup, name),
    }

    let mut configs = backup.configs.clone();
    // Drop the settings that name the old cluster's brokers and racks.
    configs.retain(|key, _| !key.ends_with(".throttled.replicas") && key != LEADER_RACK_CONFIG);
    // Drop the `link.*` settings. They are the internal state of mirroring from another cluster,
    // and clients cannot set them.
    configs.retain(|key, _| !key.starts_with("link."));

    // Create the topic with `COPY_CONFIGS`, and note the changes that will bring back the former
    // values after the copy.
    let changes =
        COPY_CONFIGS.map(
            |(key, value)| match configs.insert(key.to_owned(), value.to_owned()) {
                Some(old) => ConfigChange::Set(key.to_owned(), old),
                None => ConfigChange::Reset(key.to_owned()),
            },
        );
    // Set the partition's size limit only after the copy, because the backup can be larger than the
    // local log was.
    let limit = configs.remove_entry(PARTITION_LIMIT_CONFIG);
    let limit = limit.map(|(key, value)| ConfigChange::Set(key, value));
    // Protect the topic only after the copy, so that an incomplete one can be deleted. A state topic
    // whose protection was lifted for its deletion gets its default again.
    let protection = configs.remove_entry(PROTECTION_CONFIG);
    let protection = protection.filter(|(_, value)| value == "true");
    let protection = protection.map(|(key, value)| ConfigChange::Set(key, value));
    let changes = Vec::from_iter(changes.into_iter().chain(limit).chain(protection));
    // Validate the changes without applying them (`true`), so that a missing permission is found
    // before the copy. Brokers authorize a change before they look for its topic, so "unknown
    // topic" means that the change is permitted.
    match block_on(client.alter_configs(name, &changes, true)) {
        Err(error) if error.code() == Some(ErrorCode::UnknownTopicOrPartition.code()) => {}
        result => result.with_context(|| {
            format!(
                "nothing was restored, because the cluster would reject setting the configuration \
                 of {name} after the copy"
            )
        })?,
    }

    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(backup.partitions),
        replicas: None,
        configs: configs.clone().into_iter().collect(),
    };
    block_on(client.create_topic(&topic, is_dry_run)).with_context(|| {
        let partitions = counted(backup.partitions, "partition");
        format!(
            "cannot create {name} with its former configuration; to use another, first create it \
             with {partitions}"
        )
    })?;
    Ok(TargetTopic { configs, changes })
}

/// Checks that an existing topic can receive the copy: it has the same number of partitions, is
/// empty, and keeps the producer's timestamps.
fn check_existing(
    client: &mut BlockingClient,
    backup: &TopicBackup,
    name: &str,
) -> anyhow::Result<TargetTopic> {
    let topic = block_on(client.topic(name))?;
    let count = topic.partitions.len();
    ensure!(
        usize::try_from(backup.partitions) == Ok(count),
        "topic {name} exists with {} instead of {}; choose another name with --as",
        counted(count, "partition"),
        backup.partitions
    );

    let bounds = block_on(client.bounds(&topic))?;
    ensure!(
        bounds.len() == count,
        "topic {name} has partitions without a leader"
    );
    ensure!(
        bounds.values().all(|offsets| offsets.end == 0),
        "topic {name} exists and is not empty; choose another name with --as"
    );

    let (key, value) = TIMESTAMP_TYPE;
    let configs = block_on(client.configs(name))?;
    ensure!(
        configs
            .iter()
            .all(|config| config.name != key || config.value.as_deref() == Some(value)),
        "topic {name} would replace the timestamps; set {key}={value} until it is restored"
    );

    notice!("topic {name} exists and is empty, so it keeps its own configuration");
    let values = configs
        .into_iter()
        .filter_map(|config| Some((config.name, config.value?)));
    Ok(TargetTopic {
        configs: values.collect(),
        changes: Vec::new(),
    })
}

fn new_producer(client: BlockingClient, backup: &TopicBackup) -> Producer<Thread> {
    let mut config = ProducerConfig {
        compression: Compression::of(Codec::Lz4),
        ..ProducerConfig::default()
    };

    let message_bytes_max = backup.configs.get("max.message.bytes");
    if let Some(Ok(limit)) = message_bytes_max.map(|text| text.parse::<usize>()) {
        // Fill batches to half of the topic's limit, which leaves room for the framing.
        config.batch_bytes_max = config.batch_bytes_max.min(limit / 2);
    }
    Producer::new(client, config)
}

impl TopicCopy {
    /// Counts a record and, except in a dry run, produces it to the partition that it came from.
    fn send(&mut self, found: &BackupRecord<'_>) -> anyhow::Result<()> {
        let progress = &mut self.partitions[usize::try_from(found.partition)?];
        if (0..self.expired_before_ms).contains(&found.timestamp_ms) {
            self.expired_records += 1;
        }
        progress.records += 1;
        progress.first_offset.get_or_insert(found.offset);
        progress.last_offset = Some(found.offset);

        let Some(producer) = &mut self.producer else {
            return Ok(());
        };

        let owned = |bytes: &[u8]| bytes.to_vec().into();
        let headers = found.record.headers.map(|header| Header {
            key: owned(header.key),
            value: header.value.map(owned),
        });
        let record = Record {
            offset: found.offset,
            timestamp: found.timestamp_ms,
            key: found.record.key.map(owned),
            value: found.record.value.map(owned),
            headers: headers.collect(),
        };

        let delivered = block_on(producer.send(&self.name, Some(found.partition), &record))?;
        check_delivered(&mut self.partitions, &delivered)
    }

    /// Waits for the remaining acknowledgements, and then applies the topic's final configuration.
    fn finish(&mut self, changes: &[ConfigChange]) -> anyhow::Result<()> {
        let Some(producer) = &mut self.producer else {
            return Ok(());
        };
        check_delivered(&mut self.partitions, &block_on(producer.flush())?)?;
        if !changes.is_empty() {
            block_on(producer.client().alter_configs(&self.name, changes, false))?;
        }
        Ok(())
    }

    fn rows(&self) -> Vec<Row> {
        let row = |(index, progress): (usize, &PartitionProgress)| -> Row {
            // The copy starts at offset 0, so the offsets are unchanged if the old ones had no
            // gaps.
            let has_same_offsets = progress
                .last_offset
                .is_none_or(|last| last + 1 == progress.records);
            vec![
                (&*self.name).into(),
                index.into(),
                progress.records.into(),
                progress.first_offset.into(),
                progress.last_offset.into(),
                has_same_offsets.into(),
            ]
        };
        self.partitions.iter().enumerate().map(row).collect()
    }
}

/// Counts acknowledged batches, and fails if another producer has written between them. The topic
/// started empty, so each batch must start at the number of records delivered so far.
///
/// The other producer's records would be at risk: the restore appends older values after them, and
/// compaction would keep those older values.
fn check_delivered(
    partitions: &mut [PartitionProgress],
    batches: &[Delivered],
) -> anyhow::Result<()> {
    for batch in batches {
        let progress = &mut partitions[usize::try_from(batch.partition)?];
        ensure!(
            batch.base_offset == progress.delivered,
            "another producer has written to partition {}; stop it, and save its records",
            batch.partition
        );
        progress.delivered += i64::from(batch.records);
    }
    Ok(())
}
