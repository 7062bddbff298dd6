//! Writing a batch of records to one topic, for the HTTP, gRPC and GraphQL gateways.
//!
//! A gateway builds each record with [`outgoing`], checks the topic with [`prepare`], and then
//! calls [`send`]. The gateway itself must write denials to the audit log.

use std::sync::Arc;

use axum::http::StatusCode;
use tailwater_client::{Error, Record, RecordMetadata};
use tailwater_service::{Caller, Quota};

use super::check::{check_range, check_topic_name};
use super::error::{ApiError, UNAVAILABLE};
use super::metadata::prepare_write;
use crate::{Outcome, Outgoing, send_records};

/// The most records of a request.
pub const BATCH_RECORDS_MAX: usize = 1000;
/// The most headers of a record in a batch.
pub const RECORD_HEADERS_MAX: usize = 100;

/// Checks the partition and timestamp that a request gives for a record.
pub fn outgoing(
    partition: Option<i32>,
    timestamp: Option<i64>,
    record: Record,
) -> Result<Outgoing, ApiError> {
    check_range("partition", partition, 0..=i32::MAX)?;
    check_range("timestamp", timestamp, 1..=i64::MAX)?;
    // The producer replaces 0 with the current time.
    let timestamp = timestamp.unwrap_or(0);
    let record = Record {
        timestamp,
        ..record
    };
    Ok(Outgoing { partition, record })
}

/// Checks that a request's topic and partitions exist, and lets the broker create the topic.
pub async fn prepare(
    caller: &Caller,
    topic: &Arc<str>,
    records: &[Outgoing],
) -> Result<(), ApiError> {
    check_topic_name(topic)?;
    let highest = records.iter().filter_map(|record| record.partition).max();
    prepare_write(caller, topic, highest.unwrap_or(0)).await
}

/// Writes [prepared](prepare) records like [`send_records`], and returns the result of each.
///
/// # Errors
/// Fails if there is no producer, or the broker denies the write.
pub async fn send(
    own_clients: &Quota,
    caller: &Caller,
    topic: &Arc<str>,
    records: &[Outgoing],
) -> Result<Vec<Result<RecordMetadata, ApiError>>, ApiError> {
    let outcomes = send_records(own_clients, caller, topic, records).await?;
    let results: Vec<_> = outcomes.into_iter().map(to_result).collect();

    // A denial concerns the whole request, and not single records.
    if let Some(Err(error)) = results.first()
        && error.status() == StatusCode::FORBIDDEN
        && results.iter().all(Result::is_err)
    {
        return Err(error.clone());
    }
    Ok(results)
}

fn to_result(outcome: Outcome) -> Result<RecordMetadata, ApiError> {
    outcome.map_err(|error| match error {
        // The partition exists, but the producer does not know of it yet.
        Error::Usage(message) => ApiError::new(UNAVAILABLE, message),
        error => error.into(),
    })
}
