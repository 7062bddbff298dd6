//! The gRPC methods `Produce` and `ProduceStream`, which write records to topics.
//!
//! [`Batch::prepare`] decodes and checks a request, and [`send`] writes its records. [`once`] does
//! this for a single request. [`stream()`] works in *rounds*: each round takes all requests that
//! have arrived and writes them together, so that small requests share record batches.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use prost::Message;
use tailwater_client::{Header, Record, RecordMetadata};
use tailwater_feed::Outgoing;
use tailwater_feed::api::audit::Audit;
use tailwater_feed::api::check::{check_range, check_topic_name};
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::write::{self, BATCH_RECORDS_MAX, RECORD_HEADERS_MAX};
use tailwater_service::{MemoryReservation, WorkerPool};
use tokio::task::JoinSet;
use tonic::Status;

use crate::connection::Call;
use crate::framing::{MessageReader, SMALL_MESSAGE_BYTES_MAX, decode, frame_for};
use crate::messages::{self, ProduceRequest, ProduceResponse, ProduceResult};
use crate::status::{reserve, shutting_down, to_status};

const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// A round takes no more requests once its requests use this much memory.
const ROUND_BYTES: usize = 1 << 20;
/// The approximate memory of a decoded record and its result, without its bytes.
const RECORD_BYTES: usize = 512;

/// A view of a [`ProduceRequest`] that counts its records without allocating. A record that takes
/// two bytes on the wire takes over a hundred when it is decoded.
#[derive(Message)]
struct RecordCount {
    #[prost(message, repeated, tag = "2")]
    records: Vec<()>,
}

/// A view of a [`ProduceRequest`] that counts the headers of all its records. It declares `records`
/// as a singular field, so Protobuf merges all records into one.
#[derive(Message)]
struct HeaderCount {
    #[prost(message, required, tag = "2")]
    records: MergedRecords,
}

#[derive(Message)]
struct MergedRecords {
    #[prost(message, repeated, tag = "3")]
    headers: Vec<()>,
}

/// A valid request.
pub(crate) struct Batch {
    topic: Arc<str>,
    pub(crate) records: Vec<Outgoing>,
    memory: MemoryReservation,
}

impl Batch {
    /// Decodes and checks a request, and charges its memory to `principal`.
    pub(crate) fn decode(principal: &str, message: Bytes) -> Result<Self, Status> {
        // Count the records and headers first, so that their memory is reserved before it is
        // allocated.
        let records = decode::<RecordCount>(message.clone())?.records.len();
        check_range("the number of records", records, 1..=BATCH_RECORDS_MAX).map_err(to_status)?;
        let headers = decode::<HeaderCount>(message.clone())?
            .records
            .headers
            .len();
        check_range(
            "the number of headers",
            headers,
            0..=records * RECORD_HEADERS_MAX,
        )
        .map_err(to_status)?;

        // Reserve the message's size a second time, because decoding copies its strings.
        let memory = reserve(
            principal,
            message.len() + records * RECORD_BYTES + headers * size_of::<messages::Header>(),
        )?;

        let request: ProduceRequest = decode(message)?;
        check_topic_name(&request.topic).map_err(to_status)?;
        let records: Result<_, _> = request.records.into_iter().map(to_outgoing).collect();
        Ok(Self {
            topic: request.topic.into(),
            records: records.map_err(to_status)?,
            memory,
        })
    }

    /// Decodes a request, on a worker thread if it is large, and prepares its topic for writing.
    async fn prepare(call: &Call, message: Result<Bytes, Status>) -> Result<Self, Status> {
        let message = message?;
        let batch = if message.len() <= SMALL_MESSAGE_BYTES_MAX {
            Self::decode(&call.principal, message)?
        } else {
            let principal = call.principal.clone();
            let decoded = WorkerPool::Compute
                .run(&call.principal, move |_| Self::decode(&principal, message));
            decoded.await.map_err(to_status)??
        };

        let prepared = write::prepare(&call.caller, &batch.topic, &batch.records).await;

        // Write a denial to the audit log.
        Audit::topic(&call.caller, "Write", &batch.topic)
            .access(prepared)
            .map_err(to_status)?;
        Ok(batch)
    }
}

/// Checks a record, and converts it for the producer.
fn to_outgoing(input: messages::Record) -> Result<Outgoing, ApiError> {
    check_range(
        "the number of headers",
        input.headers.len(),
        0..=RECORD_HEADERS_MAX,
    )?;
    let mut raw_keys = input
        .headers
        .iter()
        .filter_map(|header| header.raw_key.as_deref());
    if raw_keys.any(|key| str::from_utf8(key).is_err()) {
        return Err(ApiError::bad_request("a header's key must be UTF-8"));
    }

    let headers = input.headers.into_iter().map(|header| Header {
        key: header.raw_key.unwrap_or_else(|| header.key.into()),
        value: header.value,
    });
    let record = Record {
        key: input.key,
        value: input.value,
        headers: headers.collect(),
        ..Record::default()
    };
    write::outgoing(input.partition, input.timestamp, record)
}

fn to_result(result: Result<RecordMetadata, ApiError>) -> ProduceResult {
    match result.map_err(to_status) {
        Ok(written) => ProduceResult {
            partition: Some(written.partition),
            offset: written.offset,
            error: None,
        },
        Err(status) => ProduceResult {
            error: Some(messages::Error {
                code: status.code().into(),
                message: status.message().to_owned(),
            }),
            ..ProduceResult::default()
        },
    }
}

/// Writes records to one topic, and returns a result for each.
async fn send(call: &Call, topic: &Arc<str>, records: &[Outgoing]) -> Vec<ProduceResult> {
    let sent = write::send(&call.gateway().own_clients, &call.caller, topic, records).await;
    match Audit::topic(&call.caller, "Write", topic).access(sent) {
        Ok(results) => {
            call.client
                .count_in(results.iter().flatten().count() as u64);
            results.into_iter().map(to_result).collect()
        }
        Err(error) => vec![to_result(Err(error)); records.len()],
    }
}

/// Executes `Produce`. The call itself fails only if every record fails.
pub(crate) async fn once(call: &Call, reader: MessageReader) -> Result<ProduceResponse, Status> {
    let batch = Batch::prepare(call, reader.only(MESSAGE_BYTES_MAX).await).await?;
    let results = send(call, &batch.topic, &batch.records).await;
    if results.iter().any(|result| result.error.is_none()) {
        return Ok(ProduceResponse { results });
    }

    // Report the first error, but prefer UNAVAILABLE, which says that a record may have been
    // written.
    let unavailable = i32::from(tonic::Code::Unavailable);
    let errors = || results.iter().filter_map(|result| result.error.as_ref());
    let error = errors()
        .find(|error| error.code == unavailable)
        .or_else(|| errors().next());
    match error {
        Some(error) => Err(Status::new(error.code.into(), error.message.clone())),
        None => Ok(ProduceResponse { results }),
    }
}

/// Executes `ProduceStream`, and returns the framed responses of each round.
pub(crate) fn stream(
    call: Arc<Call>,
    reader: MessageReader,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let messages = stream::try_unfold(reader, |mut reader| async move {
        Ok(reader
            .next(MESSAGE_BYTES_MAX)
            .await?
            .map(|message| (message, reader)))
    });
    let state = ProduceStream {
        interrupted: JoinSet::from_iter([interrupted(Arc::clone(&call))]),
        call,
        messages: messages.fuse().boxed(),
        failure: None,
    };

    stream::try_unfold(state, |mut state| async move {
        let batches = state.next_round().await;
        if batches.is_empty() {
            return state.failure.map_or(Ok(None), Err);
        }
        let responses = write_round(&state.call, batches).await;
        Ok(Some((frame_for(&state.call.principal, &responses)?, state)))
    })
}

struct ProduceStream {
    call: Arc<Call>,
    messages: BoxStream<'static, Result<Bytes, Status>>,
    /// The task that waits for the shutdown, or for the caller's credentials to be revoked.
    /// Verifying the credentials holds a lock that other calls with the same credentials need. A
    /// separate task keeps running while this stream is stalled.
    interrupted: JoinSet<Status>,
    /// The error that ends the call, once the requests before it have their responses.
    failure: Option<Status>,
}

impl ProduceStream {
    /// Waits for one request, and adds the requests that have already arrived. The result is empty
    /// at the end of the stream.
    async fn next_round(&mut self) -> Vec<Batch> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        while self.failure.is_none() && bytes < ROUND_BYTES {
            let next = if batches.is_empty() {
                self.wait().await
            } else {
                self.messages.next().now_or_never().flatten()
            };
            let Some(message) = next else { break };
            match Batch::prepare(&self.call, message).await {
                Ok(batch) => {
                    bytes += batch.memory.units();
                    batches.push(batch);
                }
                Err(status) => self.failure = Some(status),
            }
        }
        batches
    }

    /// Waits for the next message, or for a reason to end the call.
    async fn wait(&mut self) -> Option<Result<Bytes, Status>> {
        tokio::select! {
            biased;
            Some(Ok(status)) = self.interrupted.join_next() => Some(Err(status)),
            message = self.messages.next() => message,
        }
    }
}

async fn interrupted(call: Arc<Call>) -> Status {
    tokio::select! {
        () = call.caller.revoked() => to_status(ApiError::revoked()),
        () = call.gateway().streams.stopped() => shutting_down(),
    }
}

/// Writes a round, and returns a response for each request. Topics are written concurrently, and
/// each topic's records in order.
async fn write_round(call: &Call, mut batches: Vec<Batch>) -> Vec<ProduceResponse> {
    // Concatenate the records of each topic, and remember how many came from each request.
    let mut by_topic = BTreeMap::<_, Vec<_>>::new();
    let mut counts = Vec::new();
    for batch in &mut batches {
        counts.push(batch.records.len());
        by_topic
            .entry(Arc::clone(&batch.topic))
            .or_default()
            .append(&mut batch.records);
    }

    let sends = Vec::from_iter(
        by_topic
            .iter()
            .map(|(topic, records)| send(call, topic, records)),
    );
    let results = join_all(sends).await.into_iter().map(Vec::into_iter);
    let mut results: BTreeMap<_, _> = by_topic.keys().zip(results).collect();

    // Split each topic's results among its requests, in the same order.
    let responses = batches.iter().zip(counts).map(|(batch, count)| {
        let of_topic = results
            .get_mut(&batch.topic)
            .expect("each topic has been written");
        ProduceResponse {
            results: of_topic.take(count).collect(),
        }
    });
    responses.collect()
}

#[cfg(test)]
mod tests;
