//! A topic of another cluster. Transactions fence an instance that was suspended, whose old records would replace newer ones.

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
    Keep,
    Reject(RegistryClient),
    Translate(Box<SchemaTranslator>),
}

impl SchemaIds {
    fn apply(&mut self, topic: &str, record: Record) -> Result<Record, SourceError> {
        match self {
            Self::Keep => Ok(record),
            Self::Translate(translator) => translator.translate(topic, record),
            Self::Reject(registry) => {
                let id = |is_key| registered_schema_id(registry, &record, is_key);
                match id(false)?.or(id(true)?) {
                    None => Ok(record),
                    Some(id) => Err(SourceError::Undecodable(format!(
                        "schema ID {id} can mean another schema in that cluster: set the output's `registry`, or `keep_schema_ids` if both clusters have the same IDs"
                    ))),
                }
            }
        }
    }
}

fn remote_registry(spec: &KafkaOutput, secrets: &Secrets) -> Result<Option<RegistryClient>> {
    let read = |name: &Option<String>| name.as_ref().map(|it| secrets.read(it)).transpose();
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
    let credentials = match login.as_ref().map(|it| it.0.split_once(':')) {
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

fn block_on<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(Box::pin(future))
}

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
        let file = spec
            .config_secret
            .as_ref()
            .map(|it| secrets.read(it).and_then(|_| secrets.path(it)))
            .transpose()?;
        // The error may quote the file.
        let Ok(config) = Target::named(&spec.bootstrap, file.as_deref(), &[]).config() else {
            return invalid(
                "`bootstrap` must be HOST:PORT,..., and `config_secret` a valid client properties file",
            );
        };
        let mut client = block_on(Client::connect(
            Tokio,
            Config {
                timeout: TIMEOUT,
                ..config
            },
        ))
        .map_err(|it| failed(spec, it))?;
        let topic = block_on(TopicSnapshot::load(&mut client, &spec.topic))
            .map_err(|it| failed(spec, it))?
            .name;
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
        self.producer = Some(
            block_on(TransactionalProducer::init(client, config))
                .map_err(|it| failed(&self.spec, it))?,
        );
        Ok(None)
    }

    fn records_max(&self) -> usize {
        BATCH_RECORDS_MAX
    }

    fn write(&mut self, records: &[Record]) -> Result<Written> {
        let converted = records
            .iter()
            .map(|it| self.schema_ids.apply(&self.topic, it.clone()));
        let records: Vec<_> = match converted.collect() {
            Ok(records) => records,
            Err(SourceError::Undecodable(reason)) => return Ok(Written::Rejected(reason)),
            Err(error) => return Err(failed(&self.spec, error)),
        };
        let producer = self.producer.as_mut().expect("the output has started");
        let Err(error) = block_on(send(producer, &self.topic, &records)) else {
            return Ok(Written::Records(records.len()));
        };
        match (block_on(producer.abort()), error.error_code()) {
            (
                Ok(()),
                Some(
                    ErrorCode::MessageTooLarge
                    | ErrorCode::RecordListTooLarge
                    | ErrorCode::InvalidRecord
                    | ErrorCode::InvalidTimestamp,
                ),
            ) => Ok(Written::Rejected(error.to_string())),
            _ => Err(failed(&self.spec, error)),
        }
    }
}
