//! The gRPC methods `Read`, which returns one page of a partition, and `Subscribe`, which streams a
//! whole topic.
//!
//! A subscription sends *events*. Each has a *position*, the text from which a client can resume
//! after the event, and usually a record.

use std::sync::Arc;

use axum::response::Response;
use futures_util::stream::{self, StreamExt as _};
use tailwater_client::Record;
use tailwater_feed::api::read::{self, ReadRange};
use tailwater_feed::api::render::record_bytes;
use tailwater_feed::api::streams::start_at;
use tailwater_feed::{Event, Position, RawFormat, resume_message};
use tonic::Status;

use crate::connection::Call;
use crate::framing::{frame_for, respond};
use crate::messages::{self, ReadRequest, ReadResponse, SubscribeRequest, SubscribeResponse};
use crate::status::{MESSAGE_BYTES_MAX, shutting_down, to_status, too_many};

/// The limit on a page with several records. Without it, one compressed batch could exceed the 4
/// MiB that clients accept by default.
const PAGE_BYTES_MAX: usize = 1 << 20;

fn to_message(partition: i32, record: Record) -> messages::Record {
    // A Protobuf string must be UTF-8, so any other header name goes into `raw_key`.
    let headers = record.headers.into_iter().map(|header| {
        let key = str::from_utf8(&header.key).map(str::to_owned);
        messages::Header {
            raw_key: if key.is_ok() { None } else { Some(header.key) },
            key: key.unwrap_or_default(),
            value: header.value,
        }
    });
    messages::Record {
        key: record.key,
        value: record.value,
        headers: headers.collect(),
        partition: Some(partition),
        timestamp: Some(record.timestamp),
        offset: Some(record.offset),
    }
}

/// Returns a page of records from one partition.
pub(crate) async fn read(call: &Call, request: ReadRequest) -> Result<ReadResponse, Status> {
    // A read has a Kafka client of its own, and the number of those is limited for each user.
    let permit = call
        .gateway()
        .own_clients
        .try_acquire(call.principal.clone());
    let _permit = permit.ok_or_else(|| too_many("reads in progress"))?;

    let range = ReadRange {
        partition: request.partition,
        offset: request.offset,
        timestamp: request.timestamp,
        limit: request.limit.map(|limit| limit as usize),
        wait_ms: Some(request.wait_ms.into()),
    };
    let fetched = read::read(&call.caller, &request.topic.into(), &range)
        .await
        .map_err(to_status)?;

    // End the page before a record that is undecodable or too large. The first record is exempt, so
    // that the client either makes progress or gets the error.
    let mut page = ReadResponse {
        records: Vec::new(),
        next_offset: fetched.next_offset,
        end_offset: fetched.end_offset,
    };
    let mut bytes = 0;
    for entry in fetched.into_entries() {
        let record = match entry {
            Ok(record) => record,
            Err(record) if page.records.is_empty() => {
                return Err(Status::data_loss(record.to_string()));
            }
            Err(record) => {
                page.next_offset = record.offset;
                break;
            }
        };
        bytes += record_bytes(&record);
        if bytes > PAGE_BYTES_MAX && !page.records.is_empty() {
            page.next_offset = record.offset;
            break;
        }
        page.records.push(to_message(range.partition, record));
    }

    call.client.count_out(page.records.len() as u64);
    Ok(page)
}

/// Streams a topic's records until the call is cancelled or fails.
pub(crate) async fn subscribe(
    call: Arc<Call>,
    request: SubscribeRequest,
) -> Result<Response, Status> {
    let position = match request.position.as_str() {
        "" => None,
        text => Some(text.parse::<Position>().map_err(to_status)?),
    };
    let start = start_at(position, request.timestamp, request.from_earliest).map_err(to_status)?;

    // Count the subscription against the limits on streams, and start following the topic.
    let admitted = call.gateway().streams.admit(
        call.caller.clone(),
        request.topic.into(),
        Arc::new(RawFormat),
        start,
    );
    let events = admitted
        .map_err(to_status)?
        .open()
        .await
        .map_err(to_status)?;

    let frames = events.flat_map(move |events| {
        let mut messages = Vec::new();
        let failure = match events {
            Ok(events) => add_responses(&mut messages, events).err(),
            Err(error) => Some(to_status(error)),
        };

        // Send the records before a failure first.
        let mut framed = None;
        if !messages.is_empty() {
            let bytes = frame_for(&call.principal, &messages);
            if bytes.is_ok() {
                let records = messages.iter().filter(|message| message.record.is_some());
                call.client.count_out(records.count() as u64);
            }
            framed = Some(bytes);
        }
        stream::iter(framed.into_iter().chain(failure.map(Err)))
    });

    // The events end only at shutdown. End the call with an error, because OK would tell the client
    // that the topic has no more records.
    Ok(respond(frames.chain(stream::iter([Err(shutting_down())]))))
}

/// Appends a response for each event, up to the first undecodable record.
fn add_responses(responses: &mut Vec<SubscribeResponse>, events: Vec<Event>) -> Result<(), Status> {
    for event in events {
        responses.push(to_response(event)?);
    }
    Ok(())
}

/// Converts an event. The error for an undecodable record says how to resume after it.
fn to_response(Event { position, record }: Event) -> Result<SubscribeResponse, Status> {
    match record.map(RawFormat::decode).transpose() {
        Ok(record) => Ok(SubscribeResponse {
            position,
            record: record.map(|decoded| to_message(decoded.partition, decoded.record)),
        }),
        Err(record) => Err(Status::data_loss(resume_message(
            &record,
            &position,
            MESSAGE_BYTES_MAX,
        ))),
    }
}
