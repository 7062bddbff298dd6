//! Checks, creates and deletes the topics of a *processor*, a job that writes to topics. The
//! requests that create, change or delete a job call these functions.
//!
//! A processor's *own* topics are created with the job and deleted with it. They are the compacted
//! *state topic* with its state and offsets, the *buffer* in which a pipeline's results wait for an
//! external output, and the topic with a view's rows. Its other outputs are created if they are
//! missing, and outlive the job.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tailwater_analytics_api::{JobKind, JobOutput, JobSpec, PipelineOutput, STATE_TOPIC_PREFIX};
use tailwater_client::{
    Client, Config, ErrorCode, NewTopic, Producer, ProducerConfig, Record, Tokio,
    TransactionConfig, TransactionalProducer,
};
use tailwater_security::Operation::{Delete, Describe, DescribeConfigs, Read, Write};
use tailwater_service::{ServiceError, create_state_topic, delete_state_topic};
use tailwater_source::{SourceError, TopicSnapshot};
use uuid::Uuid;

use super::output_topic::RECORD_BYTES_MAX;
use super::{ProcessorLimits, buffer};
use crate::dead_letters::TRANSACTION_TIMEOUT;
use crate::job_type::connect;
use crate::login::OwnerLogin;
use crate::validation::{create_dead_letter_topic, create_topic_for, require};
use crate::{JobError, is_encrypted, topics};

const SEGMENT_BYTES: (&str, &str) = ("segment.bytes", "33554432");
const MESSAGE_BYTES: (&str, &str) = ("max.message.bytes", "8388608");
/// The settings of a state topic. Its tombstones must outlive a worker's cache of the state.
const STATE_CONFIGS: [(&str, &str); 3] = [
    SEGMENT_BYTES,
    MESSAGE_BYTES,
    ("delete.retention.ms", "86400000"),
];
const SEGMENTS_PER_RETENTION: u64 = 4;
const SEGMENT_MS_MIN: u64 = 1000;
/// The time between looks for a new topic, which takes a moment to reach all brokers.
const PROPAGATION_DELAY: Duration = Duration::from_millis(100);
const PROPAGATION_POLLS_MAX: usize = 100;

/// Fails if a view would keep records of an encrypted topic in its local state, unless the operator
/// allows that.
pub(super) async fn check_encryption(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
    limits: ProcessorLimits,
) -> Result<(), JobError> {
    if spec.kind() != JobKind::View || limits.stores_encrypted_topics {
        return Ok(());
    }

    for topic in topics::selectors(spec) {
        require(client, topic, &[DescribeConfigs]).await?;
        if is_encrypted(client, topic).await? {
            return Err(JobError::Invalid(format!(
                "topic {topic} is encrypted at rest, but a view's local state would not be; the \
                 operator can allow that with --analytics-index-encrypted"
            )));
        }
    }
    Ok(())
}

/// Checks that the job's user may do all that it needs to.
pub(crate) async fn check(
    login: &mut OwnerLogin,
    id: Uuid,
    spec: &JobSpec,
    limits: ProcessorLimits,
) -> Result<(), JobError> {
    let state = spec.state_topic(id);

    // A user who takes over another's state, through a new secret, needs an ACL with its owner.
    let prefix = if login.user == spec.state_owner {
        format!("{STATE_TOPIC_PREFIX}{}..", spec.name)
    } else {
        state.clone()
    };
    let forbidden = |what| {
        JobError::Forbidden(format!(
            "the job's user needs {what} with the prefix {prefix}"
        ))
    };

    check_encryption(&mut login.client, spec, limits).await?;
    for topic in &spec.written_topics() {
        require(&mut login.client, topic, &[Write, DescribeConfigs]).await?;
    }
    if spec.kind() == JobKind::View {
        require(&mut login.client, &spec.name, &[Delete]).await?;
    }
    let needed = [Read, Write, Delete, DescribeConfigs];
    match require(&mut login.client, &state, &needed).await {
        Err(JobError::Forbidden(_)) => {
            return Err(forbidden(
                "Create, Read, Write, Delete and DescribeConfigs on the topics",
            ));
        }
        other => other?,
    }

    // Try a transactional ID with the same prefix. Using the job's own ID would fence the job if it
    // is running.
    let kafka = Config {
        timeout: TRANSACTION_TIMEOUT,
        ..login.kafka.clone()
    };
    let client = connect(&kafka).await?;
    match TransactionalProducer::init(client, TransactionConfig::new(state + ".check")).await {
        Ok(_) => Ok(()),
        Err(error) if error.is_unauthorized() => Err(forbidden("Write on the transactional IDs")),
        Err(error) => Err(error.into()),
    }
}

/// Returns a topic's snapshot, or `None` if the topic does not exist.
pub(crate) async fn find(
    client: &mut Client<Tokio>,
    name: &str,
) -> Result<Option<TopicSnapshot>, JobError> {
    match TopicSnapshot::load(client, name).await {
        Err(SourceError::UnknownTopic(_)) => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Returns whether a topic has never had a record.
pub(super) fn is_unused(topic: &TopicSnapshot) -> bool {
    topic
        .partitions
        .values()
        .all(|available| available.end == 0)
}

/// Creates a job's missing outputs, or a view's missing topic for late records.
pub(crate) async fn create_outputs(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
    inputs: &[TopicSnapshot],
) -> Result<(), JobError> {
    let names = match &spec.output {
        JobOutput::View(view) => {
            if let Some(name) = &view.late_topic {
                Box::pin(create_dead_letter_topic(client, name, inputs)).await?;
            }
            return Ok(());
        }
        JobOutput::Transform(transform) => transform.outputs.clone(),
        JobOutput::Pipeline(pipeline) => match &pipeline.output {
            PipelineOutput::Topic(name) => vec![name.clone()],
            _ => Vec::new(),
        },
        JobOutput::Cdc(_) => return create_capture_topics(client, spec).await,
        _ => Vec::new(),
    };

    // An output has as many partitions as the first input, or one if the job reads an external
    // system.
    let partitions = inputs.first().map_or(1, |input| input.partitions.len());
    for name in &names {
        if find(client, name).await?.is_none() {
            Box::pin(create_topic_for(client, name, partitions, inputs)).await?;
        }
    }
    Ok(())
}

/// Returns the settings of a new topic for a table of the capture `spec`.
pub(super) fn capture_topic(spec: &JobSpec, name: &str) -> NewTopic {
    // Compression makes a record slightly larger if its bytes are random.
    let message_bytes_max = RECORD_BYTES_MAX + RECORD_BYTES_MAX / 64;
    let mut configs = BTreeMap::from([
        ("cleanup.policy".to_owned(), "delete".to_owned()),
        (
            "max.message.bytes".to_owned(),
            message_bytes_max.to_string(),
        ),
    ]);

    let capture = spec.capture();
    for entry in capture.iter().flat_map(|capture| &capture.topic_configs) {
        let (key, value) = entry.split_once('=').unwrap_or((entry, ""));
        configs.insert(key.to_owned(), value.to_owned());
    }
    NewTopic {
        name: name.to_owned(),
        partitions: capture
            .and_then(|capture| capture.topic_partitions)
            .or(Some(1)),
        replicas: capture.and_then(|capture| capture.topic_replicas),
        configs: configs.into_iter().collect(),
    }
}

/// Creates the missing topics of the tables that a capture names.
async fn create_capture_topics(client: &mut Client<Tokio>, spec: &JobSpec) -> Result<(), JobError> {
    for name in &spec.written_topics() {
        if find(client, name).await?.is_none()
            && let Err(error) = client.create_topic(&capture_topic(spec, name), false).await
            && error.error_code() != Some(ErrorCode::TopicAlreadyExists)
        {
            return Err(ServiceError::from(error).into());
        }
    }
    Ok(())
}

/// Checks the topics that a new or changed CDC job begins to write. They must have no records,
/// which could be rows that the database no longer has. The exceptions are a job without snapshots,
/// and a table for which a new snapshot is requested, since that replaces the earlier rows.
///
/// The worker checks each topic again when it adds it. This check only tells the user at once.
pub(crate) async fn check_capture_topics(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
    old: Option<&JobSpec>,
) -> Result<(), JobError> {
    let (Some(capture), Some(rules)) = (spec.capture(), spec.table_rules()) else {
        return Ok(());
    };

    // Let the broker check the settings of new topics, which may not be needed until much later.
    let sample = capture_topic(spec, &rules.topic("schema.table"));
    if let Err(error) = client.create_topic(&sample, true).await
        && let Some(
            ErrorCode::InvalidConfig
            | ErrorCode::InvalidPartitions
            | ErrorCode::InvalidReplicationFactor,
        ) = error.error_code()
    {
        return Err(JobError::Invalid(error.to_string()));
    }
    if capture.skip_snapshot {
        return Ok(());
    }

    // Find the topics of the named tables that are new to the job.
    let old_rules = old.and_then(JobSpec::table_rules);
    let old_topics = old.map(JobSpec::written_topics).unwrap_or_default();
    let mut names = BTreeSet::new();
    for table in rules.named_tables() {
        let was_selected = old_rules.as_ref().is_some_and(|old| old.selects(table));
        let is_requested = old
            .and_then(JobSpec::capture)
            .is_some_and(|old| capture.snapshot_requests(table) > old.snapshot_requests(table));
        let topic = rules.topic(table);
        if !was_selected && !is_requested && !old_topics.contains(&topic) {
            names.insert(topic);
        }
    }
    if old.is_none() && capture.has_table_patterns() {
        let cluster = Box::pin(client.describe(None)).await?;
        let existing = cluster.topics.keys().map(ToString::to_string);
        names.extend(existing.filter(|topic| rules.is_topic_of_selected_table(topic)));
    }

    let remedy = if old.is_some() {
        "add the table with `tailwater cdc snapshot`, which replaces them"
    } else {
        "delete it, or give the job another name. To continue it, use --skip-snapshot"
    };
    for name in &names {
        require(client, name, &[Describe]).await?;
        if let Some(topic) = find(client, name).await?
            && !is_unused(&topic)
        {
            return Err(JobError::Invalid(format!(
                "topic {name} has been written to, so it may have rows that the table no longer \
                 has: {remedy}"
            )));
        }
    }
    Ok(())
}

/// Creates a compacted topic, or adopts one that was never written to. Returns its ID.
async fn create_own_topic(
    client: &mut Client<Tokio>,
    name: &str,
    configs: &[(&str, &str)],
) -> Result<Uuid, JobError> {
    if let Some(topic) = find(client, name).await? {
        let policies = client
            .topic_config_values(&[name], "cleanup.policy")
            .await?;
        let is_compacted = policies
            .get(name)
            .is_some_and(|policy| policy.contains("compact"));
        return if is_compacted && is_unused(&topic) {
            Ok(topic.id)
        } else {
            Err(JobError::Invalid(format!(
                "topic {name} already exists: a view needs a new topic, or an empty compacted one"
            )))
        };
    }

    Box::pin(create_state_topic(client, name, configs))
        .await
        .map_err(ServiceError::from)?;
    created_id(client, name).await
}

/// Creates or adopts the topic with a view's rows, and returns its ID.
async fn create_view_topic(
    client: &mut Client<Tokio>,
    name: &str,
    retention_ms: Option<u64>,
) -> Result<Uuid, JobError> {
    let Some(retention_ms) = retention_ms else {
        return create_own_topic(client, name, &[SEGMENT_BYTES]).await;
    };
    if find(client, name).await?.is_some() {
        return Err(JobError::Invalid(format!(
            "topic {name} already exists: delete it, or leave out the view's retention and give \
             the topic cleanup.policy=compact,delete and a retention.ms"
        )));
    }

    // Retention deletes whole segments, so a segment should cover only a part of it.
    let segment_ms = (retention_ms / SEGMENTS_PER_RETENTION).max(SEGMENT_MS_MIN);
    let configs = [
        SEGMENT_BYTES,
        ("cleanup.policy", "compact,delete"),
        ("retention.ms", &retention_ms.to_string()),
        ("retention.bytes", "-1"),
        ("segment.ms", &segment_ms.to_string()),
    ];
    create_own_topic(client, name, &configs).await
}

/// Creates a pipeline's buffer with as many replicas as its state topic. Returns its ID.
async fn create_buffer(
    client: &mut Client<Tokio>,
    name: &str,
    state: &str,
) -> Result<Uuid, JobError> {
    let cluster = Box::pin(client.describe(Some(&[state]))).await?;
    let state_partition = cluster
        .topics
        .get(state)
        .and_then(|topic| topic.partitions.first());
    let replicas = state_partition.and_then(|partition| partition.replicas.len().try_into().ok());

    let configs = buffer::RETENTION
        .into_iter()
        .chain([SEGMENT_BYTES, MESSAGE_BYTES]);
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(1),
        replicas,
        configs: configs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
    };
    Box::pin(client.create_topic(&topic, false))
        .await
        .map_err(ServiceError::from)?;
    created_id(client, name).await
}

/// Waits until a topic that was just created is visible, and returns its ID.
pub(super) async fn created_id(client: &mut Client<Tokio>, name: &str) -> Result<Uuid, JobError> {
    for _ in 0..PROPAGATION_POLLS_MAX {
        match find(client, name).await? {
            Some(topic) => return Ok(topic.id),
            None => tokio::time::sleep(PROPAGATION_DELAY).await,
        }
    }
    Err(JobError::Unavailable(format!(
        "topic {name} was created, but is not available"
    )))
}

/// Creates the topics that are deleted with a new job, and returns their IDs.
pub(crate) async fn create_own_topics(
    client: &mut Client<Tokio>,
    id: Uuid,
    spec: &JobSpec,
) -> Result<BTreeMap<String, Uuid>, JobError> {
    let mut topics = BTreeMap::new();
    if let JobOutput::View(view) = &spec.output {
        let topic_id = Box::pin(create_view_topic(client, &spec.name, view.retention_ms)).await?;
        topics.insert(spec.name.clone(), topic_id);
    }

    let state = spec.state_topic(id);
    let topic_id = create_own_topic(client, &state, &STATE_CONFIGS).await?;
    topics.insert(state.clone(), topic_id);

    if let Some(name) = spec.buffer_topic(id) {
        let topic_id = create_buffer(client, &name, &state).await?;
        topics.insert(name, topic_id);
    }
    Ok(topics)
}

/// Writes records to a state topic.
pub(crate) async fn store(
    client: Client<Tokio>,
    topic: String,
    records: &[Record],
) -> Result<(), JobError> {
    let mut producer = Producer::new(client, ProducerConfig::default());
    let topic = topic.into();
    for record in records {
        producer.send(&topic, Some(0), record).await?;
    }
    producer.flush().await?;
    Ok(())
}

/// Deletes `topics`, except those that have been replaced by another topic with the same name.
pub(crate) async fn delete_own_topics(
    client: &mut Client<Tokio>,
    topics: &BTreeMap<String, Uuid>,
) -> Result<(), JobError> {
    // Begin with a view's topic. If its user has protected it, the job then keeps its state.
    let is_state = |name: &str| name.starts_with(STATE_TOPIC_PREFIX);
    let mut topics = Vec::from_iter(topics);
    topics.sort_by_key(|(name, _)| is_state(name));

    for (name, id) in topics {
        let found = find(client, name).await?;
        if found.is_none_or(|topic| topic.id != *id) {
            continue;
        }

        let deleted = if is_state(name) {
            delete_state_topic(client, name).await
        } else {
            client.delete_topic(name).await
        };
        if let Err(error) = deleted
            && error.error_code() != Some(ErrorCode::UnknownTopicOrPartition)
        {
            return Err(ServiceError::from(error).into());
        }
    }
    Ok(())
}
