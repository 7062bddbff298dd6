//! Creation and deletion of a processor's topics.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_analytics_api::{
    CdcSpec, JobKind, JobOutput, JobSpec, PipelineOutput, STATE_TOPIC_PREFIX,
};
use tailwater_client::{
    Client, Config, ErrorCode, NewTopic, Producer, ProducerConfig, Record, Tokio,
    TransactionConfig, TransactionalProducer,
};
use tailwater_security::Operation::{Delete, Describe, DescribeConfigs, Read, Write};
use tailwater_service::{ServiceError, create_state_topic};
use tailwater_source::{SourceError, TopicSnapshot};
use uuid::Uuid;

use super::{ProcessorLimits, buffer};
use crate::dead_letters::TRANSACTION_TIMEOUT;
use crate::job_type::connect;
use crate::login::OwnerLogin;
use crate::validation::{create_dead_letter_topic, create_topic_for, require};
use crate::{JobError, is_encrypted, topics};

/// Tombstones must outlive a worker's cache of the state.
const STATE_CONFIGS: [(&str, &str); 3] = [
    ("segment.bytes", "33554432"),
    ("max.message.bytes", "8388608"),
    ("delete.retention.ms", "86400000"),
];
/// A new topic takes a moment to reach all brokers.
const PROPAGATION_DELAY: Duration = Duration::from_millis(100);
const PROPAGATION_POLLS_MAX: usize = 100;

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
                "topic {topic} is encrypted at rest, but a view's local state would not be; the operator can allow that with --analytics-index-encrypted"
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
    let forbidden = |what| {
        JobError::Forbidden(format!(
            "the job's user needs {what} with the prefix {STATE_TOPIC_PREFIX}{}..",
            spec.name
        ))
    };
    check_encryption(&mut login.client, spec, limits).await?;
    for topic in &spec.written_topics() {
        require(&mut login.client, topic, &[Write, DescribeConfigs]).await?;
    }
    if spec.kind() == JobKind::View {
        require(&mut login.client, &spec.name, &[Delete]).await?;
    }
    match require(
        &mut login.client,
        &state,
        &[Read, Write, Delete, DescribeConfigs],
    )
    .await
    {
        Err(JobError::Forbidden(_)) => {
            return Err(forbidden(
                "Create, Read, Write, Delete and DescribeConfigs on the topics",
            ));
        }
        other => other?,
    }
    // The job's own ID would fence it if it is running.
    let client = connect(&Config {
        timeout: TRANSACTION_TIMEOUT,
        ..login.kafka.clone()
    })
    .await?;
    match TransactionalProducer::init(client, TransactionConfig::new(state + "-check")).await {
        Err(error) if error.is_unauthorized() => Err(forbidden("Write on the transactional IDs")),
        other => Ok(other.map(drop)?),
    }
}

pub(crate) async fn find(
    client: &mut Client<Tokio>,
    name: &str,
) -> Result<Option<TopicSnapshot>, JobError> {
    match TopicSnapshot::load(client, name).await {
        Err(SourceError::UnknownTopic(_)) => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Creates those of a job's outputs, and of a view's topic for late records, that do not exist.
pub(crate) async fn create_outputs(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
    inputs: &[TopicSnapshot],
) -> Result<(), JobError> {
    if let JobOutput::View(view) = &spec.output
        && let Some(name) = &view.late_topic
    {
        Box::pin(create_dead_letter_topic(client, name, inputs)).await?;
    } else if let JobOutput::Transform(transform) = &spec.output {
        for name in &transform.outputs {
            if find(client, name).await?.is_none() {
                Box::pin(create_topic_for(
                    client,
                    name,
                    inputs[0].partitions.len(),
                    inputs,
                ))
                .await?;
            }
        }
    } else if let Some(PipelineOutput::Topic(name)) = spec.pipeline().map(|it| &it.output) {
        if find(client, name).await?.is_none() {
            Box::pin(create_topic_for(
                client,
                name,
                inputs.first().map_or(1, |it| it.partitions.len()),
                inputs,
            ))
            .await?;
        }
    } else if spec.kind() == JobKind::Cdc {
        for name in &spec.written_topics() {
            if find(client, name).await?.is_none() {
                Box::pin(create_topic_for(client, name, 1, inputs)).await?;
            }
        }
    }
    Ok(())
}

/// Checks that the topics which a capture gains have no records. Only a requested snapshot deletes earlier rows, if
/// their topic can hold a TRUNCATE.
pub(crate) async fn check_unused(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
    old: Option<&JobSpec>,
) -> Result<(), JobError> {
    let mut known = old.map(JobSpec::written_topics).unwrap_or_default();
    if let (JobOutput::Cdc(new), Some(JobOutput::Cdc(old))) =
        (&spec.output, old.map(|it| &it.output))
    {
        let is_requested = |table: &&String| new.snapshots.get(*table) > old.snapshots.get(*table);
        for table in Vec::from_iter(new.tables.iter().filter(is_requested)) {
            let name = CdcSpec::topic(&spec.name, table);
            require(client, &name, &[DescribeConfigs]).await?;
            if let Some(topic) = find(client, &name).await?
                && topic.partitions.values().any(|it| it.end > 0)
            {
                let policy = client
                    .topic_config_values(&[&name], "cleanup.policy")
                    .await?
                    .remove(name.as_str())
                    .unwrap_or_default();
                super::outputs::check_truncate(&name, topic.partitions.len() > 1, &policy)
                    .map_err(|reason| {
                        JobError::Invalid(format!(
                            "a new snapshot of {table} cannot replace its rows: {reason}"
                        ))
                    })?;
            }
            known.push(name);
        }
    }
    let remedy = if old.is_some() {
        "add the table with `tailwater cdc snapshot`, which replaces them"
    } else {
        "delete it, or give the job another name"
    };
    for name in spec
        .written_topics()
        .iter()
        .filter(|it| !known.contains(it))
    {
        require(client, name, &[Describe]).await?;
        if find(client, name)
            .await?
            .is_some_and(|topic| topic.partitions.values().any(|it| it.end > 0))
        {
            return Err(JobError::Invalid(format!(
                "topic {name} has been written to, so it may have rows that the table no longer has: {remedy}"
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
        let is_compacted = client
            .topic_config_values(&[name], "cleanup.policy")
            .await?
            .get(name)
            .is_some_and(|it| it.contains("compact"));
        return if is_compacted && topic.partitions.values().all(|it| it.end == 0) {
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

/// Creates a pipeline's buffer with as many replicas as its state topic. Returns its ID.
async fn create_buffer(
    client: &mut Client<Tokio>,
    name: &str,
    state: &str,
) -> Result<Uuid, JobError> {
    let state = Box::pin(client.describe(Some(&[state])))
        .await?
        .topics
        .remove(state);
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(1),
        replicas: state.and_then(|it| it.partitions.first()?.replicas.len().try_into().ok()),
        configs: buffer::RETENTION
            .iter()
            .chain(&STATE_CONFIGS[..2])
            .map(|it| (it.0.to_owned(), it.1.to_owned()))
            .collect(),
    };
    Box::pin(client.create_topic(&topic, false))
        .await
        .map_err(ServiceError::from)?;
    created_id(client, name).await
}

async fn created_id(client: &mut Client<Tokio>, name: &str) -> Result<Uuid, JobError> {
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
    if spec.kind() == JobKind::View {
        topics.insert(
            spec.name.clone(),
            create_own_topic(client, &spec.name, &STATE_CONFIGS[..1]).await?,
        );
    }
    topics.insert(
        spec.state_topic(id),
        create_own_topic(client, &spec.state_topic(id), &STATE_CONFIGS).await?,
    );
    if let Some(name) = spec.buffer_topic(id) {
        let topic_id = create_buffer(client, &name, &spec.state_topic(id)).await?;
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
    Ok(producer.flush().await.map(drop)?)
}

/// Deletes those of `topics` that still have their IDs.
pub(crate) async fn delete_own_topics(
    client: &mut Client<Tokio>,
    topics: &BTreeMap<String, Uuid>,
) -> Result<(), JobError> {
    for (name, id) in topics {
        if find(client, name).await?.is_some_and(|it| it.id == *id)
            && let Err(error) = client.delete_topic(name).await
            && error.error_code() != Some(ErrorCode::UnknownTopicOrPartition)
        {
            return Err(ServiceError::from(error).into());
        }
    }
    Ok(())
}
