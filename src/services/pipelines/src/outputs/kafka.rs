//! A topic of another cluster. Transactions fence an instance that was suspended, whose old records would replace newer ones.

use std::sync::Arc;
use std::time::Duration;

use tailwater_analytics_api::KafkaOutput;
use tailwater_client::{
    Client, Config, Error, ErrorCode, Record, Tokio, TransactionConfig, TransactionalProducer,
};
use tailwater_jobs::{JobError, Secrets};
use tailwater_settings::client::Target;
use tailwater_source::TopicSnapshot;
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
    pub(super) fn new(spec: &KafkaOutput, secrets: &Secrets) -> Result<Self> {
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
        })
    }
}

impl Output for RemoteTopic {
    fn start(&mut self, id: Uuid) -> Result<Option<i64>> {
        let (client, config) = (
            self.client.take().expect("an output starts once"),
            TransactionConfig::new(format!("tailwater-pipeline-{id}")),
        );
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
        let producer = self.producer.as_mut().expect("the output has started");
        let Err(error) = block_on(send(producer, &self.topic, records)) else {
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
