//! The format of the *state topic*, the compacted Kafka topic that all MQTT gateways follow. A key
//! or value is a version byte followed by CBOR.
//!
//! An *instance* is one run of a gateway. A *claim* requests the lock on a session or a shared
//! subscription, and its tombstone releases the lock. A *fence* declares an instance dead.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_client::Record;
use tailwater_client::stored_format::StoredFormat;

use super::STATE_TOPIC;
use crate::error::{MqttError, Result};
use crate::message::Message;
use crate::session::{Location, Offsets, Session};

const VERSION: u8 = 2;
const FORMAT: StoredFormat = StoredFormat::new("the MQTT state", VERSION as u32);
/// The header of a claim by which an administrator deletes a session.
pub(super) const DELETION_HEADER: &str = "deletion";

/// The random ID of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct InstanceId(pub(super) u64);

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The key of a record. Each variant names the type of its value.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StateKey {
    /// No value. The writer waits until it has read the barrier, and has then read all earlier
    /// records.
    Barrier,
    /// The [`InstanceId`] of the writer.
    Heartbeat,
    /// The [`InstanceId`] of an instance that must stop.
    Fence,
    /// A `bool`: whether the claim ends the connections with earlier claims. The key has the
    /// claimed name, the instance, and the instance's serial number for the claim.
    Claim(Arc<str>, InstanceId, u64),
    /// The [`Session`] of a [`session_name`].
    Session(Arc<str>),
    /// The [`Retained`] message of a name.
    Retained(Arc<str>),
    /// The [`Share`] of a [`share_name`].
    Share(Arc<str>),
    /// A part of the snapshot of a Kafka topic's queue index. The key has the topic, and the part's
    /// number.
    Index(Arc<str>, usize),
}

impl StateKey {
    /// Returns the record with this key and a value.
    pub(crate) fn with(&self, value: &impl Serialize) -> Record {
        Record::new(encode(value)).with_key(encode(self))
    }

    pub(crate) fn tombstone(&self) -> Record {
        Record::default().with_key(encode(self))
    }
}

/// A retained message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Retained {
    pub(crate) message: Message,
    pub(crate) topic_id: u128,
    pub(crate) location: Location,
    pub(crate) principal: Arc<str>,
}

/// A shared subscription.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Share {
    pub(crate) group: Arc<str>,
    /// The offsets at which the subscription begins, by topic ID.
    pub(crate) starts: BTreeMap<u128, Offsets>,
    pub(crate) principal: Arc<str>,
}

impl Share {
    /// Returns the memory that the subscription counts as.
    ///
    /// The brokers charge its group to the gateway's user, so only this charge keeps one device
    /// from using up that user's share. A partition counts as much more than a broker needs for it,
    /// because the brokers' budget is usually the smaller one.
    pub(crate) fn charge_bytes(&self) -> usize {
        const CONSUMER_BYTES: usize = 256 << 10;
        const PARTITION_BYTES: usize = 32 << 10;

        let partitions: usize = self.starts.values().map(|offsets| offsets.0.len()).sum();
        CONSUMER_BYTES + partitions * PARTITION_BYTES
    }
}

/// Returns the name under which a session is stored and claimed. Each user has its own client IDs,
/// which have no NUL.
pub(crate) fn session_name(client_id: &str, user: &str) -> Arc<str> {
    format!("{client_id}\0{user}").into()
}

/// The parts of a [`session_name`].
pub(crate) struct SessionOwner<'a> {
    pub(crate) client_id: &'a str,
    pub(crate) user: &'a str,
}

/// Returns the client ID and the user of a [`session_name`].
pub(crate) fn split_session_name(name: &str) -> SessionOwner<'_> {
    let (client_id, user) = name.split_once('\0').unwrap_or((name, ""));
    SessionOwner { client_id, user }
}

/// Returns the name under which a share group is stored and claimed. It never equals a
/// [`session_name`], whose client ID is not empty.
pub(crate) fn share_name(group: &str) -> Arc<str> {
    format!("\0{group}").into()
}

/// Returns the record that stores or deletes a session.
pub(crate) fn session_record(name: &Arc<str>, session: Option<&Session>) -> Record {
    let key = StateKey::Session(Arc::clone(name));
    session.map_or_else(|| key.tombstone(), |session| key.with(session))
}

fn encode(value: &impl Serialize) -> Bytes {
    let mut bytes = vec![VERSION];
    ciborium::into_writer(value, &mut bytes).expect("the stored types can be serialized");
    bytes.into()
}

/// Fails if a key or value has a newer format.
pub(super) fn check_format(bytes: &[u8]) -> Result<()> {
    let version = bytes.first().copied().unwrap_or(VERSION);
    FORMAT.check(version.into()).map_err(MqttError::unavailable)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    check_format(bytes)?;

    let decoded = bytes
        .strip_prefix(&[VERSION])
        .and_then(|cbor| ciborium::from_reader(cbor).ok());
    decoded.ok_or_else(|| MqttError::unavailable(format!("{STATE_TOPIC} has a malformed record")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_a_newer_format_is_rejected() {
        let mut bytes = encode(&7_u32).to_vec();
        assert_eq!(decode::<u32>(&bytes), Ok(7));

        bytes[0] = VERSION + 1;
        let error = decode::<u32>(&bytes).unwrap_err();
        assert!(error.to_string().contains("format version 3"), "{error}");
    }
}
