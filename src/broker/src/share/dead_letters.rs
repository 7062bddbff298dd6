//! Copies a share group's failed records to its dead-letter topic (KIP-1191).
//!
//! A *dead letter* is a record that a consumer has rejected, or that has reached the limit on
//! delivery attempts. The partition's leader tracks them in the group's *window*, its delivery
//! state for that partition. While there are any, it runs [`write_all`], which reads the records
//! from the log, adds headers with their origin, and appends them to the topic in batches.
//!
//! Invariant: a record is *archived* (marked as finished) only after its copy is committed, so each
//! record is copied at least once.
//!
//! As in Kafka, the topic must have the broker's name prefix for dead-letter topics, and must opt
//! in with a configuration of its own. While it does not, the records wait, where Kafka drops them.
//!
//! Every copy also needs the permissions of the principal that configured the topic (its *owner*).
//! A check at configuration time would not suffice, because the group can subscribe to further
//! topics afterwards.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_codec::kafka::flexible::RecordSlices;
use tailwater_fair_share::Priority;
use tailwater_group::DeadLetter;
use tailwater_metadata::config::{
    DEAD_LETTER_COPY_CONFIG, DEAD_LETTER_CREATE_CONFIG, DEAD_LETTER_ENABLE_CONFIG,
    DEAD_LETTER_OWNER_CONFIG, DEAD_LETTER_PREFIX_CONFIG, DEAD_LETTER_TOPIC_CONFIG,
};
use tailwater_metadata::error_code::{
    CORRUPT_MESSAGE, INVALID_RECORD, MESSAGE_TOO_LARGE, TOPIC_ALREADY_EXISTS,
};
use tailwater_metadata::{CreateTopic, MetadataError, MetadataImage, Requester};
use tailwater_partition::Isolation;
use tailwater_record::{
    BatchBuilder, Compression, Header, Limits, NewRecord, Record, RecordError, RecordStream,
    Workspace, batches,
};
use tailwater_security::{CLUSTER_NAME, CachingAuthorizer, Operation, Principal, ResourceType};
use tailwater_shards::{offload, sleep, wall_clock_ms};
use tailwater_storage::TopicPartition;

use super::partition::SharePartition;
use super::peer::{self, PeerCall};
use super::{ShareError, ShareKey, group_value};
use crate::broker::BrokerShard;
use crate::fetch::read_as_leader;
use crate::{Broker, BrokerError, Owner};

/// The most records in one append. After the topic has refused a batch, the next append has only
/// one record.
const BATCH_RECORDS_MAX: usize = 500;
/// The size of one append, which only its last record may exceed.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The errors with which the topic refuses particular records, as opposed to any append.
const RECORD_ERRORS: [i16; 3] = [CORRUPT_MESSAGE, INVALID_RECORD, MESSAGE_TOO_LARGE];
/// The pause after any other error, or when only refused records remain.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause while the records are being downloaded from tiered storage, or their partition is
/// moving to another shard.
const UNAVAILABLE_PAUSE: Duration = Duration::from_millis(50);
/// The longest wait for the creation of the topic.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(5);

/// Returns the value of [`DEAD_LETTER_OWNER_CONFIG`] for a requester.
pub fn encode_owner(principal: &Principal, host: IpAddr) -> String {
    serde_json::json!([principal.full(), principal.groups, host]).to_string()
}

/// Returns an authorizer for the requester that [`encode_owner`] has stored for `group`, if any.
fn decode_owner(image: &MetadataImage, group: &str) -> Option<CachingAuthorizer> {
    let stored: String = group_value(image, group, DEAD_LETTER_OWNER_CONFIG);
    let (name, groups, host): (String, _, IpAddr) = serde_json::from_str(&stored).ok()?;
    let mut principal = Principal::parse(&name)?;
    principal.groups = groups;
    Some(CachingAuthorizer::new(principal, host))
}

/// Returns who pays for a share partition that is opened only to write its dead letters: the owner
/// of the group's dead-letter topic. Returns `None` if ACLs are not enforced, or if the group no
/// longer has such a topic, in which case the records are archived at once.
pub(super) fn payer(image: &MetadataImage, group: &str) -> Option<Owner> {
    let rules = image.settings().access.as_deref()?;
    let mut authorizer = decode_owner(image, group)?;
    let is_administrator = authorizer.is_allowed(
        image.access_version(),
        (rules, &image.security().acls),
        Operation::Alter,
        ResourceType::Cluster,
        CLUSTER_NAME,
    );
    let priority = if is_administrator {
        Priority::Reserved
    } else {
        Priority::Normal
    };
    Some(Owner {
        principal: Arc::clone(authorizer.principal().full()),
        priority,
    })
}

/// Returns whether the dead-letter topic `name` is missing, and the broker creates such topics.
fn will_create(image: &MetadataImage, name: &str) -> bool {
    image.topic(name).is_none() && image.settings().value(DEAD_LETTER_CREATE_CONFIG) == Some("true")
}

/// Checks that the owner of the group's dead-letter topic may read `source` and write `target`, and
/// may create `target` if the broker would do so. Returns the owner as the requester to charge.
fn check_owner(
    image: &MetadataImage,
    group: &str,
    source: &str,
    target: &str,
) -> Result<Requester, ShareError> {
    // Without an authorizer, everything is allowed.
    let Some(rules) = image.settings().access.as_deref() else {
        return Ok(Requester::Administrator);
    };

    let mut authorizer = decode_owner(image, group).ok_or(BrokerError::TopicDenied)?;
    let name = Arc::clone(authorizer.principal().full());
    let mut may = |operation, resource_type, resource| {
        authorizer.is_allowed(
            image.access_version(),
            (rules, &image.security().acls),
            operation,
            resource_type,
            resource,
        )
    };

    if !may(Operation::Read, ResourceType::Topic, source)
        || !may(Operation::Write, ResourceType::Topic, target)
    {
        return Err(owner_denied(
            &name,
            &format!("read {source} and to write {target}"),
        ));
    }
    if will_create(image, target)
        && !may(Operation::Create, ResourceType::Topic, target)
        && !may(Operation::Create, ResourceType::Cluster, CLUSTER_NAME)
    {
        return Err(owner_denied(&name, &format!("create {target}")));
    }

    if may(Operation::Alter, ResourceType::Cluster, CLUSTER_NAME) {
        return Ok(Requester::Administrator);
    }
    Ok(Requester::User(name))
}

/// Returns the error for the owner of a dead-letter topic that may not perform `action`.
fn owner_denied(owner: &str, action: &str) -> ShareError {
    let message =
        format!("{owner}, who set {DEAD_LETTER_TOPIC_CONFIG}, must be allowed to {action}.");
    ShareError {
        message: message.into(),
        ..BrokerError::TopicDenied.into()
    }
}

/// Checks that the topic `name` is suitable for the dead letters of the topic `source`, or that it
/// is missing and will be created.
fn check_target(image: &MetadataImage, name: &str, source: &str) -> Result<(), BrokerError> {
    let prefix = image
        .settings()
        .value(DEAD_LETTER_PREFIX_CONFIG)
        .unwrap_or_default();
    let rule = match image.topic(name) {
        _ if name == source => {
            "must not be read by the group, where a copy would fail again".into()
        }
        _ if !name.starts_with(prefix) => format!(
            "must have a name that starts with `{prefix}`, the broker's {DEAD_LETTER_PREFIX_CONFIG}"
        ),
        None if !will_create(image, name) => {
            format!("does not exist. Create it with {DEAD_LETTER_ENABLE_CONFIG}=true")
        }
        Some(topic) if !topic.config.accepts_dead_letters => {
            format!("must have the configuration {DEAD_LETTER_ENABLE_CONFIG}=true")
        }
        Some(topic) if topic.config.compact => {
            "must not be compacted, which would delete records with the same key".into()
        }
        _ => return Ok(()),
    };
    Err(MetadataError::InvalidConfig(format!("The dead-letter topic {name} {rule}.")).into())
}

/// Creates a group's dead-letter topic with the broker's defaults. Another partition's leader may
/// be creating it too.
async fn create_target(
    broker: &Rc<BrokerShard>,
    owner: Requester,
    group: &str,
    name: &str,
) -> Result<(), BrokerError> {
    let topic = CreateTopic {
        name: name.to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: vec![(
            DEAD_LETTER_ENABLE_CONFIG.to_owned(),
            Some("true".to_owned()),
        )],
    };
    let validate_only = false;
    let (_, result) = Broker::of(broker)
        .create_topics(owner, vec![topic], validate_only, CREATE_WAIT_MAX)
        .await
        .remove(0);

    match result {
        Ok(_) => tracing::info!(group, topic = name, "created a dead-letter topic"),
        Err(error) if error.code() == TOPIC_ALREADY_EXISTS => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Writes a share partition's dead letters until none is left. A record that the topic refuses does
/// not hold up the others, and is tried again when the metadata changes.
pub(super) async fn write_all(broker: Rc<BrokerShard>, share: Rc<SharePartition>) {
    let mut refused_offsets = BTreeSet::new();
    let mut metadata_version = 0;
    let mut batch_records_max = BATCH_RECORDS_MAX;

    while !share.is_closed() && share.window.borrow().dead_letters().next().is_some() {
        let letters: Vec<_> = share
            .window
            .borrow()
            .dead_letters()
            .filter(|letter| !refused_offsets.contains(&letter.offset))
            .take(batch_records_max)
            .collect();

        if let Some(&DeadLetter { offset, .. }) = letters.first() {
            // A move to another shard before the records are archived would copy them twice.
            let Some(_blocker) = share.log.block_moves() else {
                sleep(UNAVAILABLE_PAUSE).await;
                continue;
            };

            match write(&broker, &share, letters.clone()).await {
                // Nothing was written, because the records or the topic are not there yet.
                Ok(0) => {
                    sleep(UNAVAILABLE_PAUSE).await;
                    continue;
                }
                // The copies are committed, so archive the records and let the batches grow again.
                Ok(written) => {
                    if refused_offsets.is_empty() {
                        share.dead_letter_error.take();
                    }
                    share.change(&broker, |window, _| {
                        for letter in &letters[..written] {
                            window.archive(letter.offset);
                        }
                    });
                    batch_records_max = BATCH_RECORDS_MAX.min(2 * batch_records_max);
                    continue;
                }
                // Find the refused record by writing one record at a time, and set it aside.
                Err(error) if RECORD_ERRORS.contains(&error.code) => {
                    if letters.len() == 1 {
                        refused_offsets.insert(offset);
                        let message =
                            format!("The dead-letter topic refuses offset {offset}: {error}")
                                .into();
                        report(&share, ShareError { message, ..error });
                    }
                    batch_records_max = 1;
                    continue;
                }
                Err(error) => report(&share, error),
            }
        }

        // Nothing can be written now. Before pausing, force a write of the group's state to its
        // coordinator. That write fails if the group has been deleted or reset, which ends this
        // task.
        share.change(&broker, |window, _| window.touch());
        sleep(RETRY_PAUSE).await;

        // New metadata may have changed the topic's limits, so try the refused records again. This
        // version ignores the frequent progress records of diskless partitions.
        let current_version = broker.image().version_without_marks();
        if current_version != metadata_version {
            metadata_version = current_version;
            refused_offsets.clear();
        }
    }

    // Clear the flag within a change, which wakes the share partition's task.
    share.change(&broker, |_, _| share.is_writing_dead_letters.set(false));
}

/// Records `error` for the group's status, and logs it unless an earlier error is still recorded.
fn report(share: &SharePartition, error: ShareError) {
    let previous = share.dead_letter_error.replace(Some(error.clone()));
    if previous.is_none() {
        tracing::warn!(
            group = &*share.key.group,
            partition = share.log.name(),
            %error,
            "cannot write to the dead-letter topic; retrying"
        );
    }
}

/// Writes one batch with the first few of `letters`, and returns how many it has. Returns 0 while
/// the records are being downloaded from tiered storage, and after creating the topic.
async fn write(
    broker: &Rc<BrokerShard>,
    share: &SharePartition,
    letters: Vec<DeadLetter>,
) -> Result<usize, ShareError> {
    let _permit = broker.shares.dead_letter_batches.acquire(1).await;

    // Find and check the dead-letter topic. If the group no longer has one, the records count as
    // written.
    let image = broker.image();
    let ShareKey { group, tp } = &share.key;
    let source = share.log.topic().name.clone();
    let name: String = group_value(&image, group, DEAD_LETTER_TOPIC_CONFIG);
    if name.is_empty() {
        return Ok(letters.len());
    }
    let owner = check_owner(&image, group, &source, &name)?;
    check_target(&image, &name, &source)?;
    let Some(target) = image.topic(&name) else {
        create_target(broker, owner, group, &name).await?;
        return Ok(0);
    };

    // Read the records, unless the group does not copy them or they have been deleted. The batch
    // covers the letters below `covered_end`.
    let mut slices = Vec::new();
    let mut covered_end = share.log.log_start();
    if !group_value::<bool>(&image, group, DEAD_LETTER_COPY_CONFIG) {
        covered_end = i64::MAX;
    } else if letters[0].offset >= covered_end {
        let from = letters[0].offset;
        let isolation = Isolation::ReadUncommitted;
        let read = read_as_leader(broker, *tp, from, isolation, BATCH_BYTES_MAX, usize::MAX).await;
        if let Some(error) = read.error {
            return Err(error.into());
        }
        if read.bytes == 0 && !read.starved {
            return Ok(0);
        }
        slices = read.records.into_vec();
        covered_end = read.next_offset;
    }

    // Build the batch off the shard's thread.
    let batch = LetterBatch {
        group: group.clone(),
        topic: source,
        partition: tp.partition,
        timestamp: wall_clock_ms(),
        builder: BatchBuilder::new(),
    };
    let build = move || {
        let covered = letters.partition_point(|letter| letter.offset < covered_end);
        batch.build(&slices.concat(), &letters[..covered])
    };
    let built = offload(build)
        .await
        .map_err(|error| BrokerError::CorruptMessage(error.to_string()))?;
    let Some(BuiltLetters { count, batch }) = built else {
        return Ok(0);
    };

    // Append the batch at the target partition's leader, and wait for its commit.
    let target_tp = TopicPartition::new(target.id, tp.partition % target.partitions);
    let append = PeerCall {
        batch: RecordSlices(vec![batch]),
        ..PeerCall::new(peer::APPEND, &ShareKey::new(group, target_tp))
    };
    peer::call(broker, append).await?;
    Ok(count)
}

/// A batch of dead letters that is being built. `topic` and `partition` are the origin of its
/// records.
struct LetterBatch {
    group: Arc<str>,
    topic: Arc<str>,
    partition: i32,
    timestamp: i64,
    builder: BatchBuilder,
}

/// A finished batch for the dead-letter topic.
struct BuiltLetters {
    /// The number of letters in the batch.
    count: usize,
    /// The encoded record batch.
    batch: Bytes,
}

impl LetterBatch {
    /// Builds a batch from as many of `letters` as fit, taking their records from the batches in
    /// `log`. Returns `None` if the batch is empty. A letter whose record is not in `log` gets only
    /// the headers with its origin.
    fn build(
        mut self,
        log: &[u8],
        letters: &[DeadLetter],
    ) -> Result<Option<BuiltLetters>, RecordError> {
        let mut letters = letters.iter().peekable();
        let mut workspace = Workspace::new();

        for batch in batches(log) {
            let batch = batch?;
            if self.builder.record_count() == 0 {
                // Use the codec of the source batch, because a record that fitted its topic only
                // when compressed needs the same here.
                self.builder =
                    BatchBuilder::new().compression(Compression::of(batch.header.codec()));
            }

            // Copy the letters in this batch. If a letter's offset is below the current record's,
            // compaction has removed the letter's record, so the letter gets only its headers.
            let mut records = RecordStream::new(
                &log[batch.range],
                &batch.header,
                &Limits::default(),
                &mut workspace,
            )?;
            while !self.is_full()
                && letters
                    .peek()
                    .is_some_and(|letter| letter.offset < batch.header.next_offset())
                && let Some(record) = records.next()?
            {
                let offset = batch.header.base_offset + i64::from(record.offset_delta);
                while let Some(letter) = letters.next_if(|letter| letter.offset <= offset) {
                    self.push(letter, (letter.offset == offset).then_some(&record));
                }
            }
        }

        // The remaining letters have no record.
        while !self.is_full()
            && let Some(letter) = letters.next()
        {
            self.push(letter, None);
        }

        let count = self.builder.record_count() as usize;
        Ok((count > 0).then(|| BuiltLetters {
            count,
            batch: self.builder.build_with(&mut workspace),
        }))
    }

    fn is_full(&self) -> bool {
        self.builder.uncompressed_bytes() >= BATCH_BYTES_MAX
    }

    /// Adds a letter with the key, value and headers of its `record`, followed by headers with its
    /// origin.
    fn push(&mut self, letter: &DeadLetter, record: Option<&Record<'_>>) {
        let partition = self.partition.to_string();
        let offset = letter.offset.to_string();
        let deliveries = letter.deliveries.to_string();
        let reason = if letter.is_rejected {
            "rejected by a consumer"
        } else {
            "delivery limit reached"
        };
        let origin = [
            ("__dlq.errors.topic", &*self.topic),
            ("__dlq.errors.partition", &partition),
            ("__dlq.errors.offset", &offset),
            ("__dlq.errors.group", &self.group),
            ("__dlq.errors.delivery.count", &deliveries),
            ("__dlq.errors.message", reason),
        ];

        // Keep the record's own headers, except for those from an earlier dead-letter topic.
        let mut headers = Vec::new();
        if let Some(record) = record {
            let own = record.headers.into_iter();
            headers.extend(own.filter(|header| !header.key.starts_with(b"__dlq.errors.")));
        }
        headers.extend(origin.map(|(key, value)| text_header(key, value)));
        if record.is_none() {
            headers.push(text_header("__dlq.errors.omitted", "true"));
        }

        self.builder.push(NewRecord {
            timestamp: self.timestamp,
            key: record.and_then(|record| record.key),
            value: record.and_then(|record| record.value),
            headers: &headers,
        });
    }
}

fn text_header<'a>(key: &'a str, value: &'a str) -> Header<'a> {
    Header {
        key: key.as_bytes(),
        value: Some(value.as_bytes()),
    }
}
