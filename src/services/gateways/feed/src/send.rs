//! Writing a gateway request's records without a transaction.
//!
//! All requests with the same credentials share one producer, so one request's invalid record can
//! make the broker reject a batch with another request's records. [`send_records`] tries the shared
//! producer first, and then resends such records through a temporary producer.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    BackgroundProducer, Delivery, Error, ErrorCode, PipelineConfig, ProducerConfig, Record,
    RecordMetadata,
};
use tailwater_service::{Caller, Quota, ServiceError};

/// The most records that are resent in a separate batch each. Each batch takes a round trip.
const SEPARATE_RECORDS_MAX: usize = 16;

/// A record to write.
#[derive(Debug, Clone)]
pub struct Outgoing {
    /// The partition, if the caller has chosen one.
    pub partition: Option<i32>,
    /// The record. A timestamp of 0 is replaced with the current time.
    pub record: Record,
}

/// The place of a record that all in-sync replicas have, or the reason why it has failed.
pub type Outcome = Result<RecordMetadata, Error>;

/// Writes records in order, and returns the outcome of each.
///
/// The shared producer can fail a valid record: another request's record may be in its batch, or
/// its partition may be new. Such a record has not been written, so it is resent through a
/// temporary producer. `own_clients` limits the number of these producers by principal, and without
/// a permit the record stays failed.
///
/// # Errors
/// Fails like [`Caller::producer`], and has then written nothing.
pub async fn send_records(
    own_clients: &Quota,
    caller: &Caller,
    topic: &Arc<str>,
    records: &[Outgoing],
) -> Result<Vec<Outcome>, ServiceError> {
    let shared = caller.producer().await?;
    let mut outcomes = send_all(&shared, topic, records.iter().collect()).await;
    if outcomes
        .iter()
        .any(|outcome| outcome.as_ref().is_err_and(Error::is_fatal))
    {
        caller.discard_producer(&shared).await;
    }

    // Resend the records that may have failed only because the producer is shared.
    let indexes = indexes_to_resend(records, &outcomes);
    if !indexes.is_empty()
        && let Some(_permit) = own_clients.try_acquire(caller.principal())
        && let Some(own) = Box::pin(start_producer(caller, indexes.len())).await
    {
        let resent = indexes.iter().map(|index| &records[*index]).collect();
        let resent = Box::pin(send_all(&own, topic, resent)).await;
        for (index, outcome) in indexes.into_iter().zip(resent) {
            outcomes[index] = outcome;
        }
    }
    Ok(outcomes)
}

/// Queues all records, and then waits for their outcomes.
async fn send_all(
    producer: &BackgroundProducer,
    topic: &Arc<str>,
    records: Vec<&Outgoing>,
) -> Vec<Outcome> {
    let mut deliveries: Vec<Result<Delivery, Error>> = Vec::with_capacity(records.len());
    for Outgoing { partition, record } in records {
        let delivery = match deliveries.last() {
            // Fail the remaining records without sending them. Only a usage error is about one
            // record, and any other error would repeat, each time after a timeout.
            Some(Err(error)) if !matches!(error, Error::Usage(_)) => Err(error.clone()),
            _ => producer.send(topic, *partition, record.clone()).await,
        };
        deliveries.push(delivery);
    }

    let mut outcomes = Vec::with_capacity(deliveries.len());
    for delivery in deliveries {
        let outcome = match delivery {
            Ok(delivery) => delivery.await,
            Err(error) => Err(error),
        };
        outcomes.push(outcome);
    }
    outcomes
}

/// Returns whether a record is certainly unwritten, and a producer of its own might write it.
fn may_succeed_alone(error: &Error) -> bool {
    use ErrorCode::{InvalidRecord, InvalidTimestamp, MessageTooLarge, RecordListTooLarge};
    match error {
        Error::Usage(_) => true,
        Error::DeliveryTimedOut { .. } => false,
        _ => matches!(
            error.error_code(),
            Some(InvalidRecord | InvalidTimestamp | MessageTooLarge | RecordListTooLarge)
        ),
    }
}

/// Selects the failed records to resend. Leaves out a record if a later record of the same key or
/// partition may have been written, because resending would reverse their order.
fn indexes_to_resend(records: &[Outgoing], outcomes: &[Result<impl Sized, Error>]) -> Vec<usize> {
    // Go backwards, and collect the keys and partitions of the records that may have been written.
    let mut later_keys = HashSet::new();
    let mut later_partitions = HashSet::new();
    let mut indexes = Vec::new();
    let first_failed = outcomes
        .iter()
        .take_while(|outcome| outcome.is_ok())
        .count();
    for index in (first_failed..records.len()).rev() {
        let key = records[index].record.key.as_deref();
        let partition = records[index].partition;
        if !outcomes[index].as_ref().is_err_and(may_succeed_alone) {
            later_keys.extend(key);
            later_partitions.extend(partition);
            continue;
        }

        let is_overtaken = key.is_some_and(|key| later_keys.contains(key))
            || partition.is_some_and(|partition| later_partitions.contains(&partition));
        if !is_overtaken {
            indexes.push(index);
        }
    }

    indexes.reverse();
    indexes
}

/// Starts a producer for resending this number of records.
async fn start_producer(caller: &Caller, records: usize) -> Option<BackgroundProducer> {
    let mut config = ProducerConfig::default();
    if records <= SEPARATE_RECORDS_MAX {
        // With a batch for each record, an invalid record fails alone.
        config.batch_bytes_max = 1;
    }
    let pipeline = PipelineConfig {
        linger: Duration::ZERO,
        in_flight_max: 1,
        ..PipelineConfig::default()
    };
    BackgroundProducer::start(caller.connect().await.ok()?, config, pipeline).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resends_only_unwritten_records_that_stay_in_order() {
        let rejected = || Error::check(ErrorCode::InvalidRecord.code(), None, String::new);
        let cases = [
            ("a", None, rejected()),
            ("b", None, rejected()),
            ("c", Some(1), rejected()),
            ("d", None, Err(Error::Closed)),
            ("a", Some(1), Ok(())),
            ("a", Some(2), Err(Error::Usage(String::new()))),
        ];
        let split = |(key, partition, outcome): (&'static str, _, _)| {
            let record = Record::new("").with_key(key);
            (Outgoing { partition, record }, outcome)
        };
        let (records, outcomes): (Vec<_>, Vec<_>) = cases.into_iter().map(split).unzip();
        assert_eq!(indexes_to_resend(&records, &outcomes), [1, 5]);
    }
}
