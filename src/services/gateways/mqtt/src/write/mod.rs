//! The writing of MQTT messages and sessions to Kafka, with one request or one transaction for all
//! clients that are waiting.
//!
//! `appender` writes plain messages. `transactions` writes the messages that must be atomic with a
//! record in the *state topic*, which stores sessions and retained messages. Both take a *round*,
//! all writes that are waiting up to a size limit, from their queue at a time. The broker rejects a
//! batch as a whole, so a rejected round is halved until the responsible write is alone.
//!
//! The queues have no limit of their own: each connection has at most one batch in them, which
//! counts as its memory.

mod appender;
mod cleaner;
mod predecessors;
mod producer;
mod topics;
mod transactions;

use tailwater_client::{Record, RecordMetadata};
use tokio::sync::oneshot;

pub(crate) use appender::Appender;
pub(crate) use cleaner::{OwnerDeletion, RetainedCleaner};
pub(crate) use topics::Topics;
pub(crate) use transactions::{AtomicWrite, Transactions};

use crate::error::{MqttError, Result};
use crate::session::Location;

/// An upper bound of the bytes that a batch adds to each key, value, header name and header value.
const FIELD_OVERHEAD_BYTES: usize = 16;

/// Returns a channel for the outcome of a write.
fn outcome_channel<T>() -> (oneshot::Sender<Result<T>>, impl Future<Output = Result<T>>) {
    let (sender, receiver) = oneshot::channel();
    let outcome = async {
        receiver
            .await
            .unwrap_or_else(|_| Err(MqttError::unavailable("the writer has stopped")))
    };
    (sender, outcome)
}

fn location_of(written: RecordMetadata) -> Result<Location> {
    let offset = written
        .offset
        .ok_or_else(|| MqttError::unavailable("the broker did not report an offset"))?;
    Ok(Location {
        partition: written.partition as usize,
        offset,
    })
}

/// Returns an upper bound of a record's size in a batch.
fn record_bytes(record: &Record) -> usize {
    let field_bytes = |field: Option<&[u8]>| FIELD_OVERHEAD_BYTES + field.map_or(0, <[u8]>::len);
    let mut bytes = field_bytes(record.key.as_deref()) + field_bytes(record.value.as_deref());
    for header in &record.headers {
        bytes += field_bytes(Some(&header.key)) + field_bytes(header.value.as_deref());
    }
    bytes
}
