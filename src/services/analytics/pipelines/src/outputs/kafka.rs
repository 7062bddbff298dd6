//! The pipeline output that writes to a topic of another Kafka cluster.
//!
//! Each batch is one transaction. The transactions do not store offsets, so delivery is at least
//! once. Their purpose is to fence an earlier process that ran the pipeline and was suspended. When
//! it wakes up, its old records would otherwise follow and replace newer ones.
//!
//! A consumer group in the other cluster could hold the offset, but a group's offsets expire, which
//! would silently weaken a promise of exactly-once delivery.

use std::sync::Arc;
use std::time::Duration;

use tailwater_analytics_api::KafkaOutput;
use tailwater_client::{
    Client, Config, Error, ErrorCode, Record, SaslCredentials, Tokio, TransactionConfig,
    TransactionalProducer,
};
use tailwater_jobs::secret_patterns::is_url_with_credential;
use tailwater_jobs::{JobError, Secrets};
use tailwater_security::tls::{Keystore, Secret};
use tailwater_settings::client::Target;
use tailwater_source::{
    RegistryClient, SchemaTranslator, SourceError, TopicSnapshot, registered_schema_id,
};
use tokio::runtime::Handle;
use uuid::Uuid;

use super::BATCH_RECORDS_MAX;
use crate::{Output, Result, Written, invalid};

const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct RemoteTopic {
    spec: KafkaOutput,
    topic: Arc<str>,
    /// The connection, until it becomes the producer's.
    client: Option<Client<Tokio>>,
    producer: Option<TransactionalProducer>,
    schema_ids: SchemaIds,
}

/// The treatment of records with schema IDs.
enum SchemaIds {
    /// The IDs are copied unchanged.
    Keep,
    /// A record with an ID that this local registry knows is rejected.
    Reject(RegistryClient),
    /// The IDs are replaced with those of the other cluster's registry.
    Translate(Box<SchemaTranslator>),
}

impl SchemaIds {
    fn apply(&mut self, topic: &str, record: Record) -> Result<Record, SourceError> {
        match self {
            Self::Keep => Ok(record),
            Self::Translate(translator) => translator.translate(topic, record),
            Self::Reject(registry) => {
                // The last argument selects the key.
                let value_id = registered_schema_id(registry, &record, false)?;
                let key_id = registered_schema_id(registry, &record, true)?;
                match value_id.or(key_id) {
                    None => Ok(record),
                    Some(id) => Err(SourceError::Undecodable(format!(
                        "schema ID {id} can mean another schema in that cluster: set the output's \
                         `registry`, or `keep_schema_ids` if both clusters have the same IDs"
                    ))),
                }
            }
        }
    }
}

/// Checks the settings of the other cluster's registry, and returns its client if there is one.
fn remote_registry(spec: &KafkaOutput, secrets: &Secrets) -> Result<Option<RegistryClient>> {
    let read = |name: &Option<String>| name.as_ref().map(|name| secrets.read(name)).transpose();
    let login = read(&spec.registry_secret)?;
    let ca = read(&spec.registry_ca_secret)?;

    let url = match &spec.registry {
        None if login.is_none() && ca.is_none() => return Ok(None),
        None => return invalid("`registry_secret` and `registry_ca_secret` need `registry`"),
        Some(_) if spec.keep_schema_ids => {
            return invalid("set either `registry` or `keep_schema_ids`");
        }
        Some(url) if is_url_with_credential(url) => {
            return invalid("`registry` contains a credential: use `registry_secret`");
        }
        Some(url) if login.is_some() && !tailwater_schema::is_confidential(url) => {
            return invalid("`registry_secret` goes to another host only over HTTPS");
        }
        Some(url) => url,
    };

    let credentials = match login.as_ref().map(|Secret(login)| login.split_once(':')) {
        None => None,
        Some(None) => return invalid("`registry_secret` must contain USER:PASSWORD"),
        Some(Some((user, password))) => Some(SaslCredentials::Plain {
            user: user.to_owned(),
            password: Secret(password.to_owned()),
        }),
    };

    match RegistryClient::new(url, ca.map(Keystore::Text).as_ref()) {
        Ok(client) => Ok(Some(client.with_credentials(credentials.as_ref()))),
        Err(error) => invalid(error.to_string()),
    }
}

fn failed(spec: &KafkaOutput, error: impl std::fmt::Display) -> JobError {
    JobError::Unavailable(format!(
        "cannot write to topic {} at {}: {error}",
        spec.topic, spec.bootstrap
    ))
}

/// Runs a future on the output's thread, which has entered the service's runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(Box::pin(future))
}

/// Sends and commits records in one transaction.
async fn send(
    producer: &mut TransactionalProducer,
    topic: &Arc<str>,
    records: &[Record],
) -> Result<(), Error> {
    producer.begin()?;
    for record in records {
        // The commit reports failed deliveries.
        let _delivery = producer.send(topic, None, record.clone()).await?;
    }
    producer.commit().await
}

impl RemoteTopic {
    pub(super) fn new(
        spec: &KafkaOutput,
        secrets: &Secrets,
        registry: Option<RegistryClient>,
    ) -> Result<Self> {
        let schema_ids = match (registry, remote_registry(spec, secrets)?) {
            (Some(own), Some(remote)) => {
                SchemaIds::Translate(Box::new(SchemaTranslator::new(own, remote)))
            }
            (Some(own), None) if !spec.keep_schema_ids => SchemaIds::Reject(own),
            _ => SchemaIds::Keep,
        };

        // Reading the secret first gives a clear error if it is missing.
        let mut file = None;
        if let Some(name) = &spec.config_secret {
            secrets.read(name)?;
            file = Some(secrets.path(name)?);
        }
        // Do not show the parser's error, which may quote the file.
        let Ok(config) = Target::named(&spec.bootstrap, file.as_deref(), &[]).config() else {
            return invalid(
                "`bootstrap` must be HOST:PORT,..., and `config_secret` a valid client properties \
                 file",
            );
        };

        // Check that the topic exists.
        let config = Config {
            timeout: TIMEOUT,
            ..config
        };
        let mut client =
            block_on(Client::connect(Tokio, config)).map_err(|error| failed(spec, error))?;
        let snapshot = block_on(TopicSnapshot::load(&mut client, &spec.topic));
        let topic = snapshot.map_err(|error| failed(spec, error))?.name;
        Ok(Self {
            spec: spec.clone(),
            topic,
            client: Some(client),
            producer: None,
            schema_ids,
        })
    }
}

impl Output for RemoteTopic {
    fn start(&mut self, id: Uuid) -> Result<Option<i64>> {
        if self.spec.registry.is_some() && matches!(self.schema_ids, SchemaIds::Keep) {
            return invalid(
                "`registry` needs an analytics service with a schema registry of its own",
            );
        }

        let client = self.client.take().expect("an output starts once");
        let config = TransactionConfig::new(format!("tailwater-pipeline-{id}"));
        let producer = block_on(TransactionalProducer::init(client, config));
        self.producer = Some(producer.map_err(|error| failed(&self.spec, error))?);
        Ok(None)
    }

    fn records_max(&self) -> usize {
        BATCH_RECORDS_MAX
    }

    fn write(&mut self, records: &[Record]) -> Result<Written> {
        let converted = records
            .iter()
            .map(|record| self.schema_ids.apply(&self.topic, record.clone()));
        let records: Vec<_> = match converted.collect() {
            Ok(records) => records,
            Err(SourceError::Undecodable(reason)) => return Ok(Written::Rejected(reason)),
            Err(error) => return Err(failed(&self.spec, error)),
        };

        let producer = self.producer.as_mut().expect("the output has started");
        let Err(error) = block_on(send(producer, &self.topic, &records)) else {
            return Ok(Written::Records(records.len()));
        };

        // A rejection must have had no effect, so the abort has to succeed too.
        let is_aborted = block_on(producer.abort()).is_ok();
        let blames_record = matches!(
            error.error_code(),
            Some(
                ErrorCode::MessageTooLarge
                    | ErrorCode::RecordListTooLarge
                    | ErrorCode::InvalidRecord
                    | ErrorCode::InvalidTimestamp
            )
        );
        if is_aborted && blames_record {
            Ok(Written::Rejected(error.to_string()))
        } else {
            Err(failed(&self.spec, error))
        }
    }
}
