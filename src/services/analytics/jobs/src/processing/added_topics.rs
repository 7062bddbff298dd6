//! The output topics that a processor adds while it runs, such as those of a capture's tables.
//!
//! A job *claims* a topic before it writes there: it stores the topic's ID in its state topic, in a
//! transaction of its own. A later worker can therefore tell the job's own records, even aborted
//! ones, from those of another writer.
//!
//! A job can have thousands of these topics. A commit costs only the claims that have changed, and
//! a refresh asks about a fixed number of topics.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::JobSpec;
use tailwater_client::{Client, Config, ErrorCode, NewTopic, Record, Tokio};
use tailwater_security::Operation::{DescribeConfigs, Write};
use uuid::Uuid;

use super::output_topic::{DEFAULT_BATCH_BYTES, OutputTopic};
use super::provision::{capture_topic, created_id, find, is_unused};
use crate::JobError;
use crate::job_type::connect;
use crate::validation::{is_internal, is_valid_topic_name, require};

/// The limit on the topics that one worker adds.
const TOPICS_MAX: usize = 10_000;
/// The number of topics whose settings one refresh requests.
const REFRESHED_TOPICS_MAX: usize = 64;
const CLAIM_KEY_PREFIX: &str = "output/";

/// The reason why a job cannot write to a topic that it has asked for.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AddTopicError {
    /// The name is too long, or is that of an internal topic.
    #[error("{0} is not a valid name for an output topic")]
    InvalidName(String),
    /// The job has too many topics.
    #[error("a job can write to {TOPICS_MAX} topics")]
    TooMany,
    /// Another job or client has written to the topic.
    #[error("topic {0} has been written to, so it may have rows that the table no longer has")]
    Used(String),
    /// The topic would reject the job's batches.
    #[error("topic {0} needs a max.message.bytes of at least {DEFAULT_BATCH_BYTES}")]
    SmallBatches(String),
    /// The broker denies the topic, for example because of an ACL or a quota.
    #[error("{0}")]
    Denied(String),
    /// The broker does not respond. The next commit fails, and the job starts again.
    #[error("{0}")]
    Unavailable(JobError),
}

impl From<JobError> for AddTopicError {
    fn from(error: JobError) -> Self {
        match error {
            JobError::Forbidden(reason) => Self::Denied(reason),
            other => Self::Unavailable(other),
        }
    }
}

/// What a job stores about a topic that it has added.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TopicClaim {
    id: Uuid,
    /// What the topic was first added for, such as the name of a table.
    pub purpose: String,
    /// Whether the topic had records when it was claimed, or has had any since. That includes those
    /// that wait for the next commit, and excludes aborted ones.
    pub has_records: bool,
    /// Whether the topic replaces a deleted one that had the job's records.
    is_replacement: bool,
}

impl TopicClaim {
    /// Returns whether the job's earlier records are gone, and it has written none since.
    #[must_use]
    pub fn has_lost_records(&self) -> bool {
        self.is_replacement && !self.has_records
    }

    pub(super) fn is_of(&self, topic: &OutputTopic) -> bool {
        self.id == topic.id
    }

    fn record(&self, topic: &str) -> Record {
        let json = serde_json::to_vec(self).expect("a claim is valid JSON");
        Record::new(json).with_key(format!("{CLAIM_KEY_PREFIX}{topic}"))
    }
}

/// The claims of a job, and the connection by which it adds topics.
pub(super) struct AddedTopics {
    spec: JobSpec,
    kafka: Config,
    client: Option<Box<Client<Tokio>>>,
    claims: BTreeMap<Arc<str>, TopicClaim>,
    /// The records to commit before the next results.
    pub(super) new_claims: Vec<Record>,
    /// The topics that this worker has added. The first ones are refreshed next.
    in_use: VecDeque<Arc<str>>,
    /// The error that the next commit returns.
    pub(super) failure: Option<JobError>,
}

impl AddedTopics {
    pub(super) fn new(spec: &JobSpec, kafka: &Config) -> Self {
        Self {
            spec: spec.clone(),
            kafka: Config {
                reads_uncommitted: true,
                ..kafka.clone()
            },
            client: None,
            claims: BTreeMap::new(),
            new_claims: Vec::new(),
            in_use: VecDeque::new(),
            failure: None,
        }
    }

    /// Applies a record of the state topic, if it is a claim.
    pub(super) fn restore(&mut self, record: &Record) {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        let Some(topic) = key.strip_prefix(CLAIM_KEY_PREFIX) else {
            return;
        };
        match serde_json::from_slice(record.value.as_deref().unwrap_or_default()) {
            Ok(claim) => self.claims.insert(topic.into(), claim),
            Err(_) => self.claims.remove(topic),
        };
    }

    /// Returns the claimed topics that still exist, and that the job may still use.
    pub(super) async fn load(
        &self,
        client: &mut Client<Tokio>,
    ) -> Result<BTreeMap<Arc<str>, OutputTopic>, JobError> {
        let names = Vec::from_iter(self.claims.keys().cloned());
        let mut topics = BTreeMap::new();
        for (name, found) in OutputTopic::load_all(client, &names).await? {
            let claim = &self.claims[&name];
            if let Ok(Some(mut topic)) = found
                && claim.is_of(&topic)
            {
                topic.is_unused = !claim.has_records;
                topics.insert(name, topic);
            }
        }
        Ok(topics)
    }

    /// Counts a topic as one of this worker's, which are refreshed in turn.
    pub(super) fn start_using(&mut self, name: Arc<str>) -> Result<(), AddTopicError> {
        if self.in_use.len() >= TOPICS_MAX {
            return Err(AddTopicError::TooMany);
        }
        self.in_use.push_back(name);
        Ok(())
    }

    /// Creates a topic if it is missing, and claims it.
    pub(super) async fn claim(
        &mut self,
        name: &str,
        purpose: &str,
        may_have_records: bool,
    ) -> Result<OutputTopic, AddTopicError> {
        if let Some(error) = &self.failure {
            return Err(AddTopicError::Unavailable(error.clone()));
        } else if !is_valid_topic_name(name) || is_internal(name) {
            return Err(AddTopicError::InvalidName(name.to_owned()));
        } else if self.in_use.len() >= TOPICS_MAX {
            return Err(AddTopicError::TooMany);
        }

        let client = match &mut self.client {
            Some(client) => client,
            missing => missing.insert(Box::new(connect(&self.kafka).await?)),
        };
        require(client, name, &[Write, DescribeConfigs]).await?;
        let is_used = if let Some(existing) = find(client, name).await? {
            !is_unused(&existing)
        } else {
            create(client, &capture_topic(&self.spec, name)).await?;
            false
        };

        let mut topic = OutputTopic::load(client, name).await?;
        let claim = match self.claims.get(name) {
            Some(claim) if claim.is_of(&topic) => claim.clone(),
            _ if is_used && !may_have_records => return Err(AddTopicError::Used(name.to_owned())),
            previous => TopicClaim {
                id: topic.id,
                purpose: purpose.to_owned(),
                has_records: is_used,
                is_replacement: previous.is_some(),
            },
        };
        topic.is_unused = !claim.has_records;
        self.new_claims.push(claim.record(name));
        self.claims.insert(name.into(), claim);
        Ok(topic)
    }

    pub(super) fn get(&self, name: &str) -> Option<&TopicClaim> {
        self.claims.get(name)
    }

    /// Notes a topic's first record. Returns the record to commit with it, if the topic is claimed.
    pub(super) fn note_first_record(&mut self, name: &str) -> Option<Record> {
        let claim = self.claims.get_mut(name)?;
        claim.has_records = true;
        Some(claim.record(name))
    }

    /// Requests the current settings of the next few topics.
    ///
    /// # Errors
    /// One of them has been deleted, or the job has lost a permission. The next worker finds out
    /// what that means for the processor when it adds the topic again.
    pub(super) async fn refresh(
        &mut self,
        client: &mut Client<Tokio>,
        topics: &mut BTreeMap<Arc<str>, OutputTopic>,
    ) -> Result<(), JobError> {
        let count = self.in_use.len().min(REFRESHED_TOPICS_MAX);
        let names = Vec::from_iter(self.in_use.iter().take(count).cloned());
        self.in_use.rotate_left(count);

        for (name, found) in OutputTopic::load_all(client, &names).await? {
            let claim = &self.claims[&name];
            let Some(mut topic) = found?.filter(|topic| claim.is_of(topic)) else {
                return Err(JobError::Unavailable(format!("topic {name} was deleted")));
            };
            topic.is_unused = !claim.has_records;
            topic.is_added = true;
            topics.insert(name, topic);
        }
        Ok(())
    }
}

/// Creates a topic, and waits until it is visible.
async fn create(client: &mut Client<Tokio>, topic: &NewTopic) -> Result<(), AddTopicError> {
    match client.create_topic(topic, false).await {
        Ok(()) => {}
        Err(error) if error.error_code() == Some(ErrorCode::TopicAlreadyExists) => {}
        Err(error) if error.error_code().is_some() && !error.is_retriable() => {
            return Err(AddTopicError::Denied(error.to_string()));
        }
        Err(error) => return Err(JobError::from(error).into()),
    }
    created_id(client, &topic.name).await?;
    Ok(())
}
