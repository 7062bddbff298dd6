//! The GraphQL mutations, which write records and change topics and groups.
//!
//! Each operation has a *budget* of Kafka calls and memory, and `context.spend(1, 0)` charges it
//! one call and no bytes. A mutation charges the budget before it changes anything, so that an
//! exceeded budget never hides a change.

use std::collections::HashSet;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use juniper::{
    DefaultScalarValue, Executor, GraphQLInputObject, GraphQLObject, IntoFieldError as _,
    graphql_object,
};
use tailwater_client::{Header, Record, RecordMetadata};
use tailwater_feed::Outgoing;
use tailwater_feed::api::audit::Audit;
use tailwater_feed::api::check::check_range;
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::groups::{self, NewOffset};
use tailwater_feed::api::topics::{self, TopicChange, TopicCreation};
use tailwater_feed::api::write::{self, BATCH_RECORDS_MAX, RECORD_HEADERS_MAX};

use super::Long;
use crate::context::Context;
use crate::error::{Resolved, ResolverError};
use crate::gateway::Session;

/// The number of values that are charged for a record's result or its error.
const RESULT_VALUES: usize = 8;

pub(crate) struct Mutation;

/// The changes. They run in order, and one that fails is null and does not stop the next.
#[graphql_object(context = Context, scalar = DefaultScalarValue)]
impl Mutation {
    /// Writes 1 to 1,000 records in order, and returns their places when all in-sync replicas have
    /// them. A record that fails is null, with an error that names its index. After UNAVAILABLE, it
    /// may have been written.
    async fn produce(
        context: &Context,
        executor: &Executor<'_, '_, Context>,
        topic: String,
        records: Vec<RecordInput>,
    ) -> Resolved<Option<Vec<Option<Written>>>> {
        check_range(
            "the number of records",
            records.len(),
            1..=BATCH_RECORDS_MAX,
        )?;
        context.spend(1, 0)?;
        context.spend_on_output(RESULT_VALUES * records.len(), 0)?;

        let records = records
            .into_iter()
            .map(RecordInput::into_outgoing)
            .collect::<Result<Vec<_>, _>>()?;

        // Write the records. A denial also goes to the audit log.
        let topic: Arc<str> = topic.into();
        let sent = Box::pin(send(&context.session, &topic, &records)).await;
        let results = Audit::topic(context.caller(), "Write", &topic).access(sent)?;

        // A failed record becomes null in the list, and adds an error to the response.
        let places = results.into_iter().enumerate().map(|(index, result)| {
            let report = |error: ApiError| {
                let error = ApiError::new(error.error_code, format!("record {index}: {error}"));
                executor.push_error(ResolverError(error).into_field_error());
            };
            let place = result.map_err(report).ok()?;
            Some(Written {
                partition: place.partition,
                offset: place.offset.map(Long),
            })
        });
        Ok(Some(places.collect()))
    }

    /// Creates a topic. The broker's defaults apply to what is left out.
    async fn create_topic(
        context: &Context,
        name: String,
        partitions: Option<i32>,
        replication_factor: Option<i32>,
        configs: Option<Vec<ConfigInput>>,
    ) -> Resolved<Option<bool>> {
        check_range(
            "replicationFactor",
            replication_factor,
            1..=i32::from(i16::MAX),
        )?;
        context.spend(1, 0)?;

        let configs = configs
            .into_iter()
            .flatten()
            .filter_map(|config| Some((config.name, config.value?)))
            .collect();
        let creation = TopicCreation {
            name,
            partitions,
            replication_factor: replication_factor.map(|factor| factor as i16),
            configs,
        };
        topics::create(context.caller(), creation).await?;
        Ok(Some(true))
    }

    /// Changes a topic's configuration, and then raises its partition count.
    async fn alter_topic(
        context: &Context,
        name: String,
        partitions: Option<i32>,
        configs: Option<Vec<ConfigInput>>,
    ) -> Resolved<Option<bool>> {
        context.spend(1, 0)?;
        let configs = configs
            .into_iter()
            .flatten()
            .map(|config| (config.name, config.value))
            .collect();
        topics::alter(
            context.caller(),
            &name,
            TopicChange {
                partitions,
                configs,
            },
        )
        .await?;
        Ok(Some(true))
    }

    /// Deletes a topic with its records.
    async fn delete_topic(context: &Context, name: String) -> Resolved<Option<bool>> {
        context.spend(1, 0)?;
        topics::delete(context.caller(), &name).await?;
        Ok(Some(true))
    }

    /// Commits offsets for a group without members. Those of other partitions stay unchanged.
    async fn set_group_offsets(
        context: &Context,
        id: String,
        offsets: Vec<OffsetInput>,
    ) -> Resolved<Option<bool>> {
        // The change makes one call, and one more to look up each topic.
        let lookups = offsets
            .iter()
            .map(|input| &input.topic)
            .collect::<HashSet<_>>()
            .len();
        context.spend(1 + lookups, 0)?;

        let offsets = offsets
            .into_iter()
            .map(|input| NewOffset {
                topic: input.topic,
                partition: input.partition,
                offset: input.offset.into_inner(),
            })
            .collect();
        groups::set_offsets(context.caller(), &id, offsets).await?;
        Ok(Some(true))
    }

    /// Deletes a group without members, and its offsets.
    async fn delete_group(context: &Context, id: String) -> Resolved<Option<bool>> {
        context.spend(1, 0)?;
        groups::delete(context.caller(), &id).await?;
        Ok(Some(true))
    }
}

/// Prepares the topic and writes the records. Returns a result for each record.
async fn send(
    session: &Session,
    topic: &Arc<str>,
    records: &[Outgoing],
) -> Result<Vec<Result<RecordMetadata, ApiError>>, ApiError> {
    write::prepare(&session.caller, topic, records).await?;
    let results = write::send(
        &session.gateway.own_clients,
        &session.caller,
        topic,
        records,
    )
    .await?;
    session
        .client
        .count_in(results.iter().flatten().count() as u64);
    Ok(results)
}

/// The place of a durable record.
#[derive(GraphQLObject)]
struct Written {
    partition: i32,
    /// Null if the broker acknowledged a retry without it.
    offset: Option<Long>,
}

/// A record to write. A key or value that is left out is null.
#[derive(GraphQLInputObject)]
struct RecordInput {
    key: Option<PayloadInput>,
    value: Option<PayloadInput>,
    /// At most 100.
    headers: Option<Vec<HeaderInput>>,
    /// By default, the key selects the partition as in Kafka's Java client.
    partition: Option<i32>,
    /// Unix milliseconds. By default, the time of writing.
    timestamp: Option<Long>,
}

impl RecordInput {
    fn into_outgoing(self) -> Result<Outgoing, ApiError> {
        let headers = self.headers.unwrap_or_default();
        check_range(
            "the number of headers",
            headers.len(),
            0..=RECORD_HEADERS_MAX,
        )?;

        let headers = headers.into_iter().map(|header| {
            Ok(Header {
                key: header.key.into(),
                value: to_bytes(header.value)?,
            })
        });
        let record = Record {
            key: to_bytes(self.key)?,
            value: to_bytes(self.value)?,
            headers: headers.collect::<Result<_, ApiError>>()?,
            ..Record::default()
        };
        write::outgoing(self.partition, self.timestamp.map(Long::into_inner), record)
    }
}

/// A record header. Keys may repeat.
#[derive(GraphQLInputObject)]
struct HeaderInput {
    key: String,
    value: Option<PayloadInput>,
}

/// Bytes, in exactly one of the two forms.
#[derive(GraphQLInputObject)]
struct PayloadInput {
    text: Option<String>,
    base64: Option<String>,
}

fn to_bytes(payload: Option<PayloadInput>) -> Result<Option<Bytes>, ApiError> {
    let Some(payload) = payload else {
        return Ok(None);
    };
    match (payload.text, payload.base64) {
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(encoded)) => match BASE64_STANDARD.decode(encoded) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(ApiError::bad_request(format!("invalid Base64: {error}"))),
        },
        _ => Err(ApiError::bad_request(
            "a payload needs either text or base64",
        )),
    }
}

/// A setting of a topic.
#[derive(GraphQLInputObject)]
struct ConfigInput {
    name: String,
    /// Null selects the default.
    value: Option<String>,
}

/// An offset to commit.
#[derive(GraphQLInputObject)]
struct OffsetInput {
    topic: String,
    partition: i32,
    /// The next offset to consume.
    offset: Long,
}
