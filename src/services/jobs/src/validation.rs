//! The checks of a new or changed job, so that its creator sees mistakes at once.

use tailwater_analytics_api::{ErrorPolicy, JobKind, JobSpec};
use tailwater_client::{Client, ErrorCode, NewTopic, Tokio};
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError};
use tailwater_source::{SourceError, TopicSnapshot};
use uuid::Uuid;

use crate::dead_letters::start_producer;
use crate::login::OwnerLogin;
use crate::{JobError, JobRuntime, log, topics};

const NAME_BYTES_MAX: usize = 100;
/// The room for the headers that a dead letter has in addition to the original's.
const HEADER_BYTES: i32 = 16 << 10;

/// Checks the name of a job or a secret, which is used in URLs and file names.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), JobError> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    match (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(is_legal)
    {
        true => Ok(()),
        false => Err(JobError::Invalid(format!(
            "invalid {what} name {name:?}: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-', without a leading '.'"
        ))),
    }
}

/// Checks the settings that need no request.
pub(crate) fn check_spec(runtime: &JobRuntime, spec: &JobSpec) -> Result<(), JobError> {
    check_name(&spec.kind().to_string(), &spec.name)?;
    let reason = match (
        spec.on_error == ErrorPolicy::DeadLetter,
        &spec.dead_letter_topic,
    ) {
        (true, None) => "the error policy dead-letter needs a dead-letter topic",
        (false, Some(_)) => "a dead-letter topic needs the error policy dead-letter",
        (_, Some(topic)) if topics::selectors(spec).any(|it| it == topic) => {
            "the dead-letter topic must differ from the job's topic"
        }
        (_, Some(topic))
            if topic == log::TOPIC || topic == "_schemas" || topic.starts_with("__") =>
        {
            "the dead-letter topic must not be an internal topic"
        }
        _ if spec.has_several_topics() && spec.kind() != JobKind::Sink => {
            "only a sink can have several topics or a pattern"
        }
        _ if topics::selectors(spec).any(str::is_empty) => "the name of a topic is empty",
        _ if spec.credentials_secret.is_some() && !runtime.authenticates() => {
            "the job cannot use credentials, because the service's Kafka listener has no SASL"
        }
        _ => return Ok(()),
    };
    Err(JobError::Invalid(reason.to_owned()))
}

/// Checks that a job can run as its user, and creates its dead-letter topic. Returns the source topics.
pub(crate) async fn prepare(
    runtime: &JobRuntime,
    caller: &Caller,
    id: Uuid,
    owner: &str,
    spec: &JobSpec,
) -> Result<Vec<TopicSnapshot>, JobError> {
    let topics = Box::pin(snapshots(caller, spec)).await?;
    runtime.job_type(spec.kind()).validate(spec, caller).await?;
    let mut login = Box::pin(OwnerLogin::open(runtime, owner, spec)).await?;
    for topic in topics::selectors(spec).filter(|it| !it.contains('*')) {
        require(&mut login.client, topic, &[Operation::Read]).await?;
    }
    if let Some(dead_letter_topic) = &spec.dead_letter_topic {
        require(
            &mut login.client,
            dead_letter_topic,
            &[Operation::Read, Operation::Write],
        )
        .await?;
        start_producer(&login.kafka, dead_letter_topic, id).await?;
        Box::pin(create_dead_letter_topic(
            &mut *caller.client().await?,
            dead_letter_topic,
            &topics,
        ))
        .await?;
    }
    Ok(topics)
}

/// Returns the job's topics, as the caller sees them.
pub(crate) async fn snapshots(
    caller: &Caller,
    spec: &JobSpec,
) -> Result<Vec<TopicSnapshot>, JobError> {
    let (mut client, mut snapshots) = (caller.client().await?, Vec::new());
    let names = topics::resolve(&mut client, spec).await?;
    for name in names {
        snapshots.push(TopicSnapshot::load(&mut client, &name).await?);
    }
    Ok(snapshots)
}

async fn require(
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

/// Creates the topic unless it exists, with room for the largest record of `sources`.
async fn create_dead_letter_topic(
    client: &mut Client<Tokio>,
    name: &str,
    sources: &[TopicSnapshot],
) -> Result<(), JobError> {
    const SIZE: &str = "max.message.bytes";
    match TopicSnapshot::load(client, name).await {
        Err(SourceError::UnknownTopic(_)) => {}
        Err(error) => return Err(error.into()),
        Ok(_) => return check_not_compacted(client, name).await,
    }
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
        partitions: Some(1),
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
