//! Checks a new or changed job before it is stored, so that the user sees mistakes in the response.
//!
//! [`check_spec`] applies the rules that need only the settings. [`authorize`] then logs in as the
//! job would and checks its ACLs, and [`create_topics`] creates the missing output and dead-letter
//! topics.
//!
//! The checks depend on how the job runs:
//!
//! - A *processor* is a job that writes to topics, and runs in a child process.
//! - A *worker* is that child process.
//! - A *session* copies one topic for any other job, and runs in the service itself.
//! - A *buffer* is the topic between a worker and a session. A pipeline with an external output has
//!   all three.

use std::collections::BTreeSet;

use tailwater_analytics_api::{ErrorPolicy, JobKind, JobSpec};
use tailwater_client::{Client, ErrorCode, NewTopic, Tokio};
use tailwater_security::{Operation, is_reserved_topic};
use tailwater_service::{Caller, ServiceError};
use tailwater_source::TopicSnapshot;
use uuid::Uuid;

use crate::dead_letters::start_producer;
use crate::login::{OwnerLogin, needs_alter};
use crate::processing::provision;
use crate::{JobError, JobRuntime, topics};

const NAME_BYTES_MAX: usize = 100;
/// Kafka's limit on the length of a topic's name.
const TOPIC_NAME_BYTES_MAX: usize = 249;
/// Maximum inputs of a processor, and maximum topics that it writes to.
const TOPICS_MAX: usize = 32;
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
            "invalid {what} name {name:?}: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' \
             and '-', without a leading '.'"
        )))
    }
}

/// Checks the settings that need no request.
pub(crate) fn check_spec(runtime: &JobRuntime, spec: &JobSpec) -> Result<(), JobError> {
    check_name(&spec.kind().to_string(), &spec.name)?;

    let topic_count = spec
        .written_topics()
        .len()
        .max(topics::selectors(spec).count());
    if spec.kind().is_processor() && spec.kind() != JobKind::Cdc && topic_count > TOPICS_MAX {
        return Err(JobError::Invalid(format!(
            "a {} can read {TOPICS_MAX} topics, and write to as many",
            spec.kind()
        )));
    }

    match find_mistake(runtime, spec) {
        Some(reason) => Err(JobError::Invalid(reason.to_owned())),
        None => Ok(()),
    }
}

/// Returns the first rule that a job's settings break.
fn find_mistake(runtime: &JobRuntime, spec: &JobSpec) -> Option<&'static str> {
    let is_processor = spec.kind().is_processor();
    let sends_dead_letters = spec.on_error == ErrorPolicy::DeadLetter;
    match &spec.dead_letter_topic {
        None if sends_dead_letters => {
            return Some("the error policy dead-letter needs a dead-letter topic");
        }
        Some(_) if !sends_dead_letters => {
            return Some("a dead-letter topic needs the error policy dead-letter");
        }
        Some(topic) if topics::is_named(spec, topic) => {
            return Some("the dead-letter topic must differ from the job's topic");
        }
        _ => {}
    }

    // In the name of a processor's state topic, `..` follows the job's name.
    if is_processor && (spec.name.contains("..") || spec.name.ends_with('.')) {
        return Some("the name must neither contain '..' nor end with '.'");
    }

    // Check the topics that the job writes to.
    let written = spec.written_topics();
    if !written.iter().all(|topic| is_valid_topic_name(topic)) {
        return Some(
            "the name of an output or a dead-letter topic must have 1 to 249 letters, digits, \
             '.', '_' and '-'",
        );
    }
    if written.iter().any(|topic| is_internal(topic)) {
        return Some("an output or a dead-letter topic must not be an internal topic");
    }
    if BTreeSet::from_iter(&written).len() < written.len() {
        return Some("the topics for results, late records and dead letters must all differ");
    }

    // Check the topics that the job reads.
    if spec.has_several_topics() && spec.kind() == JobKind::Index {
        return Some("only a sink can have several topics or a pattern");
    }
    if spec.topic.contains('*') && is_processor {
        return Some("only a sink can have a pattern");
    }
    if topics::selectors(spec).any(str::is_empty) {
        return Some("the name of a topic is empty");
    }

    if spec.credentials_secret.is_some() && !runtime.authenticates() {
        return Some(
            "the job cannot use credentials, because the service's Kafka listener has no SASL",
        );
    }
    None
}

pub(crate) fn is_valid_topic_name(topic: &str) -> bool {
    (1..=TOPIC_NAME_BYTES_MAX).contains(&topic.len()) && topic.bytes().all(is_legal)
}

pub(crate) fn is_internal(topic: &str) -> bool {
    is_reserved_topic(topic) || topic.starts_with("__")
}

/// Checks that a job can run as its user. Returns the source topics, and a client of that user.
pub(crate) async fn authorize(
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

    // Check the permissions with the job's own login.
    let mut login = Box::pin(OwnerLogin::open(runtime, owner, spec)).await?;
    if needs_alter(runtime, spec) {
        login.require_alter().await?;
    }
    for topic in topics::selectors(spec).filter(|selector| !selector.contains('*')) {
        require(&mut login.client, topic, &[Operation::Read]).await?;
    }
    if is_processor {
        let limits = runtime.config.limits;
        Box::pin(provision::check(&mut login, id, spec, limits)).await?;
    }

    if let Some(dead_letter_topic) = &spec.dead_letter_topic {
        // A session reads its dead letters back, and sends them under a transactional ID of their
        // own. A worker does neither.
        let has_session = !is_processor || spec.buffer_topic(id).is_some();
        if has_session {
            let needed = [Operation::Read, Operation::Write];
            require(&mut login.client, dead_letter_topic, &needed).await?;
            start_producer(&login.kafka, spec, dead_letter_topic, id).await?;
        }
    }
    Ok((topics, login.client))
}

/// Creates a job's missing outputs and its dead-letter topic, with the caller's login.
pub(crate) async fn create_topics(
    caller: &Caller,
    spec: &JobSpec,
    sources: &[TopicSnapshot],
) -> Result<(), JobError> {
    let mut client = caller.client().await?;
    Box::pin(provision::create_outputs(&mut client, spec, sources)).await?;
    if let Some(name) = &spec.dead_letter_topic {
        Box::pin(create_dead_letter_topic(&mut client, name, sources)).await?;
    }
    Ok(())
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

    if let Some(name) = id.and_then(|id| spec.buffer_topic(id)) {
        // Ignore a failure, because not everybody who may see a pipeline may describe its buffer.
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

/// Fails unless the client's user may do all `needed` operations on a topic.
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
            "dead-letter topic {name} is compacted, so it would lose records: set \
             cleanup.policy=delete, or name another"
        ))),
        _ => Ok(()),
    }
}

/// Creates a dead-letter topic, or checks the one that exists.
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

    // With `false`, the topic is really created, and the request is not a dry run.
    match client.create_topic(&topic, false).await {
        Err(error) if error.error_code() != Some(ErrorCode::TopicAlreadyExists) => {
            Err(ServiceError::from(error).into())
        }
        _ => Ok(()),
    }
}
