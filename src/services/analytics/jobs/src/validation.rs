//! The checks of a new or changed job, so that its creator sees mistakes at once.

use tailwater_analytics_api::{ErrorPolicy, JOBS_TOPIC, JobKind, JobSpec, STATE_TOPIC_PREFIX};
use tailwater_client::{Client, ErrorCode, NewTopic, Tokio};
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError};
use tailwater_source::TopicSnapshot;
use uuid::Uuid;

use crate::dead_letters::start_producer;
use crate::login::{OwnerLogin, needs_alter};
use crate::processing::provision;
use crate::{JobError, JobRuntime, topics};

const NAME_BYTES_MAX: usize = 100;
/// Maximum inputs of a processor, and maximum topics that it writes to.
const TOPICS_MAX: usize = 32;
const CAPTURED_TABLES_MAX: usize = 256;
/// The room for the headers that a dead letter has in addition to the original's.
const HEADER_BYTES: i32 = 16 << 10;

fn is_legal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"._-".contains(&byte)
}

/// Checks the name of a job or a secret, which is used in URLs and file names.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), JobError> {
    if (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(is_legal)
    {
        Ok(())
    } else {
        Err(JobError::Invalid(format!(
            "invalid {what} name {name:?}: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-', without a leading '.'"
        )))
    }
}

/// Checks the settings that need no request.
pub(crate) fn check_spec(runtime: &JobRuntime, spec: &JobSpec) -> Result<(), JobError> {
    check_name(&spec.kind().to_string(), &spec.name)?;
    let written = spec.written_topics();
    let is_internal = |topic: &String| {
        [JOBS_TOPIC, "_schemas", "_tailwater_mqtt"].contains(&topic.as_str())
            || topic.starts_with("__")
            || topic.starts_with(STATE_TOPIC_PREFIX)
    };
    let topics_max = if spec.kind() == JobKind::Cdc {
        CAPTURED_TABLES_MAX
    } else {
        TOPICS_MAX
    };
    if spec.kind().is_processor() && written.len().max(topics::selectors(spec).count()) > topics_max
    {
        return Err(JobError::Invalid(format!(
            "a {} can read {topics_max} topics or tables, and write to as many topics",
            spec.kind()
        )));
    }
    let reason = match (
        spec.on_error == ErrorPolicy::DeadLetter,
        &spec.dead_letter_topic,
    ) {
        (true, None) => "the error policy dead-letter needs a dead-letter topic",
        (false, Some(_)) => "a dead-letter topic needs the error policy dead-letter",
        (_, Some(topic)) if topics::selectors(spec).any(|it| it == topic) => {
            "the dead-letter topic must differ from the job's topic"
        }
        _ if spec.kind().is_processor()
            && (spec.name.contains("..") || spec.name.ends_with('.')) =>
        {
            "the name must neither contain '..' nor end with '.'"
        }
        _ if !written
            .iter()
            .all(|it| (1..250).contains(&it.len()) && it.bytes().all(is_legal)) =>
        {
            "the name of an output or a dead-letter topic must have 1 to 249 letters, digits, '.', '_' and '-'"
        }
        _ if written.iter().any(is_internal) => {
            "an output or a dead-letter topic must not be an internal topic"
        }
        _ if (0..written.len()).any(|it| written[..it].contains(&written[it])) => {
            "the topics for results, late records and dead letters must all differ"
        }
        _ if spec.has_several_topics() && spec.kind() == JobKind::Index => {
            "only a sink can have several topics or a pattern"
        }
        _ if spec.topic.contains('*') && spec.kind().is_processor() => {
            "only a sink can have a pattern"
        }
        _ if topics::selectors(spec).any(str::is_empty) => "the name of a topic is empty",
        _ if spec.credentials_secret.is_some() && !runtime.authenticates() => {
            "the job cannot use credentials, because the service's Kafka listener has no SASL"
        }
        _ => return Ok(()),
    };
    Err(JobError::Invalid(reason.to_owned()))
}

/// Checks that a job can run as its user, and creates its dead-letter topic and its outputs. Returns the source topics, and a
/// client of that user.
pub(crate) async fn prepare(
    runtime: &JobRuntime,
    caller: &Caller,
    id: Uuid,
    owner: &str,
    spec: &JobSpec,
) -> Result<(Vec<TopicSnapshot>, Client<Tokio>), JobError> {
    let topics = Box::pin(snapshots(caller, spec, None)).await?;
    let is_processor = spec.kind().is_processor();
    if !is_processor {
        runtime.job_type(spec.kind()).validate(spec, caller).await?;
    }
    let mut login = Box::pin(OwnerLogin::open(runtime, owner, spec)).await?;
    if needs_alter(runtime, spec) {
        login.require_alter().await?;
    }
    for topic in topics::selectors(spec).filter(|it| !it.contains('*')) {
        require(&mut login.client, topic, &[Operation::Read]).await?;
    }
    if is_processor {
        Box::pin(provision::check(
            &mut login,
            id,
            spec,
            runtime.config.limits,
        ))
        .await?;
        Box::pin(provision::create_outputs(
            &mut *caller.client().await?,
            spec,
            &topics,
        ))
        .await?;
    }
    if let Some(dead_letter_topic) = &spec.dead_letter_topic {
        if !is_processor || spec.buffer_topic(id).is_some() {
            require(
                &mut login.client,
                dead_letter_topic,
                &[Operation::Read, Operation::Write],
            )
            .await?;
            start_producer(&login.kafka, dead_letter_topic, id).await?;
        }
        Box::pin(create_dead_letter_topic(
            &mut *caller.client().await?,
            dead_letter_topic,
            &topics,
        ))
        .await?;
    }
    Ok((topics, login.client))
}

/// Returns the job's topics, as the caller sees them. With the job's ID, they include its buffer.
pub(crate) async fn snapshots(
    caller: &Caller,
    spec: &JobSpec,
    id: Option<Uuid>,
) -> Result<Vec<TopicSnapshot>, JobError> {
    let mut client = caller.client().await?;
    let mut snapshots = Vec::new();
    let names = topics::resolve(&mut client, spec).await?;
    for name in names {
        snapshots.push(TopicSnapshot::load(&mut client, &name).await?);
    }
    if let Some(name) = id.and_then(|it| spec.buffer_topic(it)) {
        // Not everybody who may see a pipeline may describe its buffer.
        snapshots.extend(TopicSnapshot::load(&mut client, &name).await);
    }
    Ok(snapshots)
}

/// Returns whether a topic is encrypted at rest. The client needs `DescribeConfigs` on it.
///
/// # Errors
/// The request fails.
pub async fn is_encrypted(client: &mut Client<Tokio>, topic: &str) -> Result<bool, JobError> {
    // Other brokers do not have this configuration.
    let values = Box::pin(client.topic_config_values(&[topic], "encrypted.at.rest")).await?;
    Ok(values.get(topic).is_some_and(|value| value == "true"))
}

pub(crate) async fn require(
    client: &mut Client<Tokio>,
    topic: &str,
    needed: &[Operation],
) -> Result<(), JobError> {
    let allowed = Box::pin(client.topic_operations(&[topic]))
        .await?
        .remove(topic)
        .unwrap_or_default();
    match needed.iter().find(|operation| !allowed.contains(operation)) {
        Some(missing) => Err(JobError::Forbidden(format!(
            "the job's user needs {missing:?} on topic {topic}"
        ))),
        None => Ok(()),
    }
}

/// Rejects a compacted dead-letter topic. Without `DescribeConfigs` on it, the check passes.
async fn check_not_compacted(client: &mut Client<Tokio>, name: &str) -> Result<(), JobError> {
    let policies = client.topic_config_values(&[name], "cleanup.policy").await;
    match policies.unwrap_or_default().get(name) {
        Some(policy) if policy.contains("compact") => Err(JobError::Invalid(format!(
            "dead-letter topic {name} is compacted, so it would lose records: set cleanup.policy=delete, or name another"
        ))),
        _ => Ok(()),
    }
}

/// Creates the topic unless it exists.
pub(crate) async fn create_dead_letter_topic(
    client: &mut Client<Tokio>,
    name: &str,
    sources: &[TopicSnapshot],
) -> Result<(), JobError> {
    match provision::find(client, name).await? {
        Some(_) => check_not_compacted(client, name).await,
        None => create_topic_for(client, name, 1, sources).await,
    }
}

/// Creates a topic with room for the largest record of `sources`.
pub(crate) async fn create_topic_for(
    client: &mut Client<Tokio>,
    name: &str,
    partitions: usize,
    sources: &[TopicSnapshot],
) -> Result<(), JobError> {
    const SIZE: &str = "max.message.bytes";
    let mut configs = vec![("cleanup.policy".to_owned(), "delete".to_owned())];
    // Without DescribeConfigs on the source, the broker's default applies.
    let sources: Vec<&str> = sources.iter().map(|topic| &*topic.name).collect();
    let sizes = client
        .topic_config_values(&sources, SIZE)
        .await
        .unwrap_or_default();
    if let Some(bytes) = sizes.values().flat_map(|bytes| bytes.parse::<i32>()).max() {
        configs.push((
            SIZE.to_owned(),
            bytes.saturating_add(HEADER_BYTES).to_string(),
        ));
    }
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: partitions.try_into().ok(),
        replicas: None,
        configs,
    };
    match client.create_topic(&topic, false).await {
        Err(error) if error.error_code() != Some(ErrorCode::TopicAlreadyExists) => {
            Err(ServiceError::from(error).into())
        }
        _ => Ok(()),
    }
}
