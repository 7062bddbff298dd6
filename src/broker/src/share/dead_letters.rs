//! Copying a share group's rejected and exhausted records to its dead-letter topic (KIP-1191).
//!
//! Invariant: a record is archived only after its copy is committed, so each is copied at least once. Every copy needs the
//! permissions of whoever set the topic, because a group can subscribe to further topics afterwards.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_codec::kafka::flexible::RecordSlices;
use tailwater_group::DeadLetter;
use tailwater_metadata::config::{
    DEAD_LETTER_COPY_CONFIG, DEAD_LETTER_OWNER_CONFIG, DEAD_LETTER_TOPIC_CONFIG,
};
use tailwater_metadata::error_code::{CORRUPT_MESSAGE, INVALID_RECORD, MESSAGE_TOO_LARGE};
use tailwater_metadata::{MetadataError, MetadataImage};
use tailwater_partition::Isolation;
use tailwater_record::{
    BatchBuilder, Compression, Header, Limits, NewRecord, Record, RecordError, RecordStream,
    Workspace, batches,
};
use tailwater_security::{CachingAuthorizer, Operation, Principal, ResourceType};
use tailwater_shards::{offload, sleep, wall_clock_ms};
use tailwater_storage::TopicPartition;

use super::partition::SharePartition;
use super::peer::{self, PeerCall};
use super::{ShareError, group_value};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::fetch::read_as_leader;

/// The limits of one append, which only its last record may exceed. After a refusal it has one record.
const BATCH_RECORDS_MAX: usize = 500;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The errors that depend on the records.
const REFUSALS: [i16; 3] = [CORRUPT_MESSAGE, INVALID_RECORD, MESSAGE_TOO_LARGE];
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const DOWNLOAD_PAUSE: Duration = Duration::from_millis(50);

/// Returns the value of [`DEAD_LETTER_OWNER_CONFIG`] for a requester.
pub fn encode_owner(principal: &Principal, host: IpAddr) -> String {
    serde_json::json!([principal.full(), principal.groups, host]).to_string()
}

fn check_owner(
    image: &MetadataImage,
    group: &str,
    source: &str,
    target: &str,
) -> Result<(), ShareError> {
    let Some(rules) = image.settings().access.as_deref() else {
        return Ok(());
    };
    let stored = serde_json::from_str(&group_value::<String>(
        image,
        group,
        DEAD_LETTER_OWNER_CONFIG,
    ));
    let (name, groups, host): (String, _, IpAddr) = stored.map_err(|_| BrokerError::TopicDenied)?;
    let mut principal = Principal::parse(&name).ok_or(BrokerError::TopicDenied)?;
    principal.groups = groups;
    let mut authorizer = CachingAuthorizer::new(principal, host);
    let mut may = |operation, topic| {
        authorizer.is_allowed(
            image.access_version(),
            (rules, &image.security().acls),
            operation,
            ResourceType::Topic,
            topic,
        )
    };
    (may(Operation::Read, source) && may(Operation::Write, target)).then_some(()).ok_or_else(|| ShareError {
        message: format!("{name}, who set {DEAD_LETTER_TOPIC_CONFIG}, must be allowed to read {source} and to write {target}.").into(),
        ..BrokerError::TopicDenied.into()
    })
}

fn check_target(name: &str, source: &str, is_compacted: bool) -> Result<(), BrokerError> {
    let rule = if name == source {
        "must not be read by the group, where a copy would fail again"
    } else if is_compacted {
        "must not be compacted, which would delete records with the same key"
    } else {
        return Ok(());
    };
    Err(MetadataError::InvalidConfig(format!("The dead-letter topic {name} {rule}.")).into())
}

/// Writes until no dead letter is left. One that the topic refuses does not hold up the others, and is tried again when the
/// metadata changes.
pub(super) async fn write_all(broker: Rc<BrokerShard>, share: Rc<SharePartition>) {
    let mut refused = BTreeSet::new();
    let mut version = 0;
    let mut count = BATCH_RECORDS_MAX;
    while !share.is_closed() && share.window.borrow().dead_letters().next().is_some() {
        let letters = Vec::from_iter(
            share
                .window
                .borrow()
                .dead_letters()
                .filter(|it| !refused.contains(&it.offset))
                .take(count),
        );
        if let Some(&DeadLetter { offset, .. }) = letters.first() {
            match write(&broker, &share, letters.clone()).await {
                Ok(0) => {
                    sleep(DOWNLOAD_PAUSE).await;
                    continue;
                }
                Ok(written) => {
                    share
                        .dead_letter_error
                        .borrow_mut()
                        .take_if(|_| refused.is_empty());
                    share.change(&broker, |window, _| {
                        letters[..written]
                            .iter()
                            .for_each(|it| window.archive(it.offset))
                    });
                    count = BATCH_RECORDS_MAX.min(2 * count);
                    continue;
                }
                Err(error) if REFUSALS.contains(&error.code) => {
                    if letters.len() == 1 {
                        refused.insert(offset);
                        let message =
                            format!("The dead-letter topic refuses offset {offset}: {error}")
                                .into();
                        report(&share, ShareError { message, ..error });
                    }
                    count = 1;
                    continue;
                }
                Err(error) => report(&share, error),
            }
        }
        // Storing fails if the group has been deleted or reset, which ends this task.
        share.change(&broker, |window, _| window.touch());
        sleep(RETRY_PAUSE).await;
        if std::mem::replace(&mut version, broker.image().version_without_marks()) != version {
            refused.clear();
        }
    }
    share.change(&broker, |_, _| share.is_writing_dead_letters.set(false));
}

fn report(share: &SharePartition, error: ShareError) {
    if share
        .dead_letter_error
        .replace(Some(error.clone()))
        .is_none()
    {
        tracing::warn!(group = &*share.key.0, partition = share.log.name(), %error, "cannot write to the dead-letter topic; retrying");
    }
}

/// Writes the first few of `letters`, and returns how many. That is none while they are being downloaded from tiered storage.
async fn write(
    broker: &Rc<BrokerShard>,
    share: &SharePartition,
    letters: Vec<DeadLetter>,
) -> Result<usize, ShareError> {
    let _permit = broker.shares.dead_letter_batches.acquire(1).await;
    let image = broker.image();
    let (group, tp) = &share.key;
    let source = share.log.topic().name.clone();
    let name: String = group_value(&image, group, DEAD_LETTER_TOPIC_CONFIG);
    if name.is_empty() {
        return Ok(letters.len());
    }
    check_owner(&image, group, &source, &name)?;
    let target = image
        .topic(&name)
        .ok_or_else(|| BrokerError::from(MetadataError::NoSuchTopic(name.clone())))?;
    check_target(&name, &source, target.config.compact)?;
    let mut slices = Vec::new();
    let mut end = share.log.log_start();
    if !group_value::<bool>(&image, group, DEAD_LETTER_COPY_CONFIG) {
        end = i64::MAX;
    } else if letters[0].offset >= end {
        let read = read_as_leader(
            broker,
            *tp,
            letters[0].offset,
            Isolation::ReadUncommitted,
            (BATCH_BYTES_MAX, usize::MAX),
        )
        .await;
        read.error.map_or(Ok(()), Err)?;
        if read.bytes == 0 && !read.starved {
            return Ok(0);
        }
        slices = read.records.into_vec();
        end = read.next_offset;
    }
    let batch = LetterBatch {
        group: group.clone(),
        topic: source,
        partition: tp.partition,
        timestamp: wall_clock_ms(),
        builder: BatchBuilder::new(),
    };
    let built = offload(move || {
        batch.build(
            &slices.concat(),
            &letters[..letters.partition_point(|it| it.offset < end)],
        )
    })
    .await;
    let Some((count, batch)) =
        built.map_err(|error| BrokerError::CorruptMessage(error.to_string()))?
    else {
        return Ok(0);
    };
    let destination = (
        group.clone(),
        TopicPartition::new(target.id, tp.partition % target.partitions),
    );
    peer::call(
        broker,
        PeerCall {
            batch: RecordSlices(vec![batch]),
            ..PeerCall::new(peer::APPEND, &destination)
        },
    )
    .await?;
    Ok(count)
}

struct LetterBatch {
    group: Arc<str>,
    topic: Arc<str>,
    partition: i32,
    timestamp: i64,
    builder: BatchBuilder,
}

impl LetterBatch {
    /// Returns how many of `letters` the batch has. Those whose records are not in `log` have only their origin.
    fn build(
        mut self,
        log: &[u8],
        letters: &[DeadLetter],
    ) -> Result<Option<(usize, Bytes)>, RecordError> {
        let mut letters = letters.iter().peekable();
        let mut workspace = Workspace::new();
        for batch in batches(log) {
            let batch = batch?;
            if self.builder.record_count() == 0 {
                // A record that fitted its topic only when compressed needs the same here.
                self.builder =
                    BatchBuilder::new().compression(Compression::of(batch.header.codec()));
            }
            let mut records = RecordStream::new(
                &log[batch.range],
                &batch.header,
                &Limits::default(),
                &mut workspace,
            )?;
            while !self.is_full()
                && letters
                    .peek()
                    .is_some_and(|it| it.offset < batch.header.next_offset())
                && let Some(record) = records.next()?
            {
                let offset = batch.header.base_offset + i64::from(record.offset_delta);
                while let Some(letter) = letters.next_if(|it| it.offset <= offset) {
                    self.push(letter, (letter.offset == offset).then_some(&record));
                }
            }
        }
        while !self.is_full()
            && let Some(letter) = letters.next()
        {
            self.push(letter, None);
        }
        let count = self.builder.record_count() as usize;
        Ok((count > 0).then(|| (count, self.builder.build_with(&mut workspace))))
    }

    fn is_full(&self) -> bool {
        self.builder.uncompressed_bytes() >= BATCH_BYTES_MAX
    }

    fn push(&mut self, letter: &DeadLetter, record: Option<&Record<'_>>) {
        let numbers = [
            self.partition.into(),
            letter.offset,
            letter.deliveries.into(),
        ]
        .map(|it: i64| it.to_string());
        let origin = [
            ("__dlq.errors.topic", &*self.topic),
            ("__dlq.errors.partition", &numbers[0]),
            ("__dlq.errors.offset", &numbers[1]),
            ("__dlq.errors.group", &self.group),
            ("__dlq.errors.delivery.count", &numbers[2]),
            (
                "__dlq.errors.message",
                if letter.is_rejected {
                    "rejected by a consumer"
                } else {
                    "delivery limit reached"
                },
            ),
        ];
        let added = origin
            .into_iter()
            .chain(record.is_none().then_some(("__dlq.errors.omitted", "true")));
        let own = record
            .into_iter()
            .flat_map(|it| it.headers)
            .filter(|it| !it.key.starts_with(b"__dlq.errors."));
        let headers = Vec::from_iter(own.chain(added.map(|(key, value)| Header {
            key: key.as_bytes(),
            value: Some(value.as_bytes()),
        })));
        self.builder.push(NewRecord {
            timestamp: self.timestamp,
            key: record.and_then(|it| it.key),
            value: record.and_then(|it| it.value),
            headers: &headers,
        });
    }
}
