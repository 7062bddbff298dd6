//! Writing, with one request or one transaction for all clients that are waiting.
//!
//! The queues have no limit of their own: each connection has at most one batch in them, which counts as its memory. The broker
//! rejects a batch as a whole, so a rejected one is halved until the responsible write is alone.

mod appender;
mod cleaner;
mod producer;
mod topics;
mod transactions;

use tailwater_client::{Record, RecordMetadata};
use tokio::sync::oneshot;

pub(crate) use appender::Appender;
pub(crate) use cleaner::RetainedCleaner;
pub(crate) use topics::Topics;
pub(crate) use transactions::{AtomicWrite, Transactions};

use crate::error::{MqttError, Result};
use crate::session::Location;

/// Returns a channel for the outcome of a write.
fn outcome_channel<T>() -> (oneshot::Sender<Result<T>>, impl Future<Output = Result<T>>) {
    let (sender, receiver) = oneshot::channel();
    (sender, async {
        receiver
            .await
            .unwrap_or_else(|_| Err(MqttError::unavailable("the writer has stopped")))
    })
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
    let headers = record
        .headers
        .iter()
        .flat_map(|it| [Some(&it.key), it.value.as_ref()]);
    let fields = headers.chain([record.key.as_ref(), record.value.as_ref()]);
    fields
        .map(|it| 16 + it.map_or(0, |bytes| bytes.len()))
        .sum()
}
