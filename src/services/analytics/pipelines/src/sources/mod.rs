//! The pipeline sources that read files, poll a URL, subscribe to MQTT or generate records.
//!
//! Each implements [`Source`]. The pipeline's process creates one with [`open`], and then repeats
//! [`Source::read`] and [`Source::advance`]. It stores the source's *position*, a JSON value, with
//! each commit, and passes it to `open` after a restart.

mod file;
mod generator;
mod mqtt;
mod polling;
mod rotation;

use ring::digest::{SHA256, digest};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tailwater_analytics_api::{MqttSource, PipelineSource};
use tailwater_client::Record;
use tailwater_jobs::{JobError, Secrets};
use uuid::Uuid;

use crate::Result;

/// The limit on a line or a response.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// What a source has at its position.
#[derive(Debug, Clone)]
pub enum Item {
    /// A record. The pipeline sets its offset, and its timestamp if it has none.
    Record(Record),
    /// Data that is unusable or lost, for this reason. The error policy applies.
    Rejected(String),
}

/// An external system from which a pipeline reads. It runs in the job's worker process, and may
/// block for a limited time.
///
/// The source's position is committed atomically with the results of the items before it, and the
/// source is opened again with that position. Delivery is therefore exactly once if a position
/// always leads to the same items.
pub trait Source {
    /// Returns the item at the position without moving past it, or `None` if there is none yet.
    ///
    /// # Errors
    /// With [`JobError::Unavailable`] the source is opened again after a delay, and with
    /// [`JobError::Fatal`] the job fails.
    fn read(&mut self) -> Result<Option<Item>>;

    /// Moves past the item that was just read.
    fn advance(&mut self);

    /// Returns the position, of at most 1 MiB.
    fn position(&mut self) -> Value;

    /// Returns data that helps to notice a loss after a restart, such as the modification time of a
    /// directory. It is stored with the position.
    fn observation(&self) -> Value {
        Value::Null
    }

    /// Acknowledges the items before the position, which has just been committed.
    ///
    /// # Errors
    /// Fails like [`Source::read`].
    fn committed(&mut self) -> Result<()> {
        Ok(())
    }

    /// Returns a warning for the job's status.
    fn warning(&self) -> Option<String> {
        None
    }
}

/// Checks the settings, and creates a source at a stored `position` and `observation`, which are
/// null at first. Returns `None` for topics and databases.
pub(crate) fn open(
    spec: &PipelineSource,
    id: Uuid,
    secrets: &Secrets,
    position: Value,
    observation: Value,
) -> Result<Option<Box<dyn Source>>> {
    Ok(Some(match spec {
        PipelineSource::Topics(_) | PipelineSource::Database(_) => return Ok(None),
        PipelineSource::File(spec) => Box::new(file::FileTail::new(
            spec,
            secrets,
            parse(position)?,
            parse(observation)?,
        )?),
        PipelineSource::Http(spec) => {
            Box::new(polling::HttpPoller::new(spec, secrets, parse(position)?)?)
        }
        PipelineSource::Mqtt(spec) => Box::new(mqtt::MqttSubscriber::new(
            spec,
            id,
            secrets,
            parse(position)?,
        )?),
        PipelineSource::Generator(spec) => {
            Box::new(generator::Generator::new(spec, parse(position)?)?)
        }
    }))
}

pub(crate) fn end_mqtt_session(spec: &MqttSource, id: Uuid, secrets: &Secrets) -> Result<()> {
    mqtt::MqttSubscriber::new(spec, id, secrets, mqtt::Position::default())?.end_session()
}

/// Parses a stored position or observation. Null gives the default.
fn parse<T: DeserializeOwned + Default>(position: Value) -> Result<T> {
    serde_json::from_value(position)
        .map(Option::unwrap_or_default)
        .map_err(damaged)
}

pub(crate) fn damaged(error: impl std::fmt::Display) -> JobError {
    JobError::Fatal(format!(
        "the job's state is damaged: {error}; delete it and create a new one"
    ))
}

/// Returns the first 128 bits of the SHA-256 of `bytes`, in hexadecimal.
fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(&digest(&SHA256, bytes).as_ref()[..16])
}
