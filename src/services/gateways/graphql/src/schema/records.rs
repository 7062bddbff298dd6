//! The GraphQL resolvers for records, in queries and in subscriptions.
//!
//! [`read()`] and [`subscribe`] get records *rendered*: as the JSON that the HTTP API returns,
//! which includes decoding them with their schemas. [`Record::new`] parses that JSON again, and the
//! resolvers return its parts. The `spend` calls charge the returned data to the operation's memory
//! budget, in which a *value* is one node of the result.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use juniper::{DefaultScalarValue, GraphQLObject, graphql_object};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tailwater_feed::api::error::{ApiError, TOO_LARGE, UNAVAILABLE};
use tailwater_feed::api::read::{self, ReadRange};
use tailwater_feed::api::render::{Encoding, RenderedRecord};
use tailwater_feed::{Event, Start};

use super::{Long, RecordEvents};
use crate::context::Context;
use crate::error::{Resolved, ResolverError};
use crate::gateway::Session;

/// The most values that a record without headers has in a result.
const RECORD_VALUES: usize = 16;
/// The most values that one header adds.
const HEADER_VALUES: usize = 7;
/// The number of times that a record's size is charged, for its parsed, text and Base64 forms.
const COPIES: usize = 4;

/// The result of one read.
#[derive(Serialize)]
struct RenderedPage {
    records: Vec<Box<RawValue>>,
    next_offset: i64,
    end_offset: i64,
}

fn parse<'a, T: Deserialize<'a>>(rendered: &'a [u8]) -> T {
    serde_json::from_slice(rendered).expect("the renderer has written this type")
}

/// Reads a page of records, and renders each as JSON.
async fn render(
    session: &Session,
    topic: Arc<str>,
    range: ReadRange,
    decodes: bool,
) -> Result<RenderedPage, ApiError> {
    let permit = session
        .gateway
        .own_clients
        .try_acquire(session.principal.clone());
    let _permit = permit.ok_or_else(|| ApiError::limit("reads in progress"))?;

    let fetched = read::read(&session.caller, &topic, &range).await?;
    let end_offset = fetched.end_offset;
    let page = session.renderer(decodes).render(fetched).await?;
    session.client.count_out(page.records.len() as u64);

    let records = page
        .records
        .into_iter()
        .map(|(_, place)| parse(&page.bytes[place]));
    Ok(RenderedPage {
        records: records.collect(),
        next_offset: page.next_offset,
        end_offset,
    })
}

/// Resolves the query `records`.
pub(super) async fn read(
    context: &Context,
    topic: Arc<str>,
    range: ReadRange,
    decodes: bool,
) -> Resolved<RecordPage> {
    let key = format!("records {range:?} {decodes} {topic}");
    let page = context
        .load(key, || {
            Box::pin(render(&context.session, topic, range, decodes))
        })
        .await?;

    let records = page
        .records
        .iter()
        .map(|json| Record::new(context, json.get().as_bytes()));
    Ok(RecordPage {
        records: records.collect::<Resolved<_>>()?,
        next_offset: Long(page.next_offset),
        end_offset: Long(page.end_offset),
    })
}

/// Resolves the subscription `records`.
pub(super) async fn subscribe(
    session: &Arc<Session>,
    topic: Arc<str>,
    start: Start,
    decodes: bool,
) -> Resolved<RecordEvents> {
    let session = Arc::clone(session);
    let renderer = Arc::new(session.renderer(decodes));
    let admitted = session
        .gateway
        .streams
        .admit(session.caller.clone(), topic, renderer, start)?;
    let batches = admitted.open().await?.map_ok(move |events| {
        let records = events.iter().filter(|event| event.record.is_some());
        session.client.count_out(records.count() as u64);
        stream::iter(events).map(RecordEvent).map(Ok::<_, ApiError>)
    });

    // The events end only at shutdown. End with an error, because the message `complete` would tell
    // the client that the topic has no more records.
    let end = stream::iter([Err(ApiError::new(
        UNAVAILABLE,
        "the gateway is shutting down",
    ))]);
    Ok(batches
        .try_flatten()
        .chain(end)
        .map_err(ResolverError)
        .boxed())
}

/// Consecutive records of one partition.
#[derive(GraphQLObject)]
#[graphql(context = Context, scalar = DefaultScalarValue)]
pub(super) struct RecordPage {
    records: Vec<Record>,
    /// The offset at which to continue.
    next_offset: Long,
    /// The end of the partition's committed records.
    end_offset: Long,
}

pub(super) struct RecordEvent(Event);

/// A record, or only a new position.
#[graphql_object(context = Context, scalar = DefaultScalarValue)]
impl RecordEvent {
    /// The position that resumes after this event.
    fn position(&self, context: &Context) -> Resolved<&str> {
        context.spend(0, self.0.position.len())?;
        Ok(&self.0.position)
    }

    /// Null in the first event, and when the position only passes transaction markers or aborted
    /// records.
    fn record(&self, context: &Context) -> Resolved<Option<Record>> {
        self.0
            .record
            .as_deref()
            .map(|json| Record::new(context, json))
            .transpose()
    }
}

struct Record(RenderedRecord);

impl Record {
    fn new(context: &Context, rendered: &[u8]) -> Resolved<Self> {
        context.spend_on_output(RECORD_VALUES, COPIES * rendered.len())?;
        Ok(Self(parse(rendered)))
    }

    /// Returns the record for reading its contents. Fails if the contents are left out and the
    /// client has not selected `omitted`, because it would take them for nulls.
    fn contents(&self, context: &Context) -> Resolved<&RenderedRecord> {
        if self.omitted() && !context.cost.selects_omitted {
            let RenderedRecord {
                partition, offset, ..
            } = &self.0;
            return Err(ResolverError(ApiError::new(
                TOO_LARGE,
                format!(
                    "the record at offset {offset} of partition {partition} is too large: select \
                     `omitted` to get it without its contents"
                ),
            )));
        }
        Ok(&self.0)
    }
}

/// A record.
#[graphql_object(context = Context, scalar = DefaultScalarValue)]
impl Record {
    fn partition(&self) -> i32 {
        self.0.partition
    }

    fn offset(&self) -> Long {
        Long(self.0.offset)
    }

    /// Unix milliseconds, or -1.
    fn timestamp(&self) -> Long {
        Long(self.0.timestamp)
    }

    fn key(&self, context: &Context) -> Resolved<Option<Payload>> {
        let record = self.contents(context)?;
        Ok(Payload::new(
            &record.key,
            record.key_encoding,
            record.key_schema_id,
        ))
    }

    /// Null for a tombstone.
    fn value(&self, context: &Context) -> Resolved<Option<Payload>> {
        let record = self.contents(context)?;
        Ok(Payload::new(
            &record.value,
            record.value_encoding,
            record.value_schema_id,
        ))
    }

    /// Null if the record is omitted.
    fn headers(&self, context: &Context) -> Resolved<Option<Vec<Header>>> {
        context.spend_on_output(HEADER_VALUES * self.0.headers.len(), 0)?;
        let headers = self.contents(context)?.headers.iter().map(|header| Header {
            key: header.key.clone(),
            value: Payload::new(&header.value, header.encoding, None),
        });
        Ok((!self.omitted()).then(|| headers.collect()))
    }

    /// Whether the contents are left out because the record exceeds 4 MiB. Unless this is selected,
    /// they are an error.
    fn omitted(&self) -> bool {
        matches!(self.0.value_encoding, Encoding::Omitted)
    }
}

/// A record header. Keys may repeat.
#[derive(GraphQLObject)]
struct Header {
    /// Bytes that are not UTF-8 are replaced with U+FFFD.
    key: String,
    value: Option<Payload>,
}

struct Payload {
    /// `None` if the record is omitted.
    bytes: Option<Vec<u8>>,
    schema_id: Option<i32>,
}

impl Payload {
    /// Recovers the bytes of a rendered key or value. Returns `None` if it is null.
    fn new(json: &RawValue, encoding: Encoding, schema_id: Option<i32>) -> Option<Self> {
        let json = json.get().as_bytes();
        let bytes = match encoding {
            Encoding::None => return None,
            Encoding::Omitted => None,
            Encoding::Schema | Encoding::Json => Some(json.to_vec()),
            Encoding::Text => Some(parse::<String>(json).into_bytes()),
            Encoding::Base64 => Some(
                BASE64_STANDARD
                    .decode(parse::<&str>(json))
                    .expect("the renderer has encoded it"),
            ),
        };
        Some(Self { bytes, schema_id })
    }
}

/// The bytes of a key or value. All fields are null if the record is omitted.
#[graphql_object]
impl Payload {
    /// Null unless the bytes are UTF-8.
    fn text(&self) -> Option<&str> {
        str::from_utf8(self.bytes.as_ref()?).ok()
    }

    fn base64(&self) -> Option<String> {
        Some(BASE64_STANDARD.encode(self.bytes.as_ref()?))
    }

    /// The schema with which `decode` has converted the bytes to JSON.
    fn schema_id(&self) -> Option<i32> {
        self.schema_id
    }
}
