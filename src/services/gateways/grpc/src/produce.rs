//! `Produce` and `ProduceStream`.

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
/// The memory after which a round of a stream takes no more requests.
const ROUND_BYTES: usize = 1 << 20;
/// The approximate memory of a decoded record and its result, without its bytes.
const RECORD_BYTES: usize = 512;

/// A [`ProduceRequest`] that decodes without allocating. A record of two bytes would otherwise take over a hundred.
#[derive(Message)]
struct RecordCount {
    #[prost(message, repeated, tag = "2")]
    records: Vec<()>,
}

/// The same for headers. Protobuf merges the repetitions of a singular field.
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
    pub(crate) fn decode(principal: &str, message: Bytes) -> Result<Self, Status> {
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
        // The message counts again, because strings are copied.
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
        Audit::topic(&call.caller, "Write", &batch.topic)
            .access(prepared)
            .map_err(to_status)?;
        Ok(batch)
    }
}

fn to_outgoing(input: messages::Record) -> Result<Outgoing, ApiError> {
    check_range(
        "the number of headers",
        input.headers.len(),
        0..=RECORD_HEADERS_MAX,
    )?;
    let mut raw_keys = input.headers.iter().filter_map(|it| it.raw_key.as_deref());
    if raw_keys.any(|key| str::from_utf8(key).is_err()) {
        return Err(ApiError::bad_request("a header's key must be UTF-8"));
    }
    let headers = input.headers.into_iter().map(|it| Header {
        key: it.raw_key.unwrap_or_else(|| it.key.into()),
        value: it.value,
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

pub(crate) async fn once(call: &Call, reader: MessageReader) -> Result<ProduceResponse, Status> {
    let batch = Batch::prepare(call, reader.only(MESSAGE_BYTES_MAX).await).await?;
    let results = send(call, &batch.topic, &batch.records).await;
    let errors: Option<Vec<_>> = results.iter().map(|it| it.error.as_ref()).collect();
    // UNAVAILABLE takes precedence, because it says that a record may have been written.
    let unavailable = i32::from(tonic::Code::Unavailable);
    match errors.and_then(|all| all.into_iter().min_by_key(|it| it.code != unavailable)) {
        Some(error) => Err(Status::new(error.code.into(), error.message.clone())),
        None => Ok(ProduceResponse { results }),
    }
}

/// Writes a stream in rounds. Each takes the requests that arrived during the previous one, so they share batches.
pub(crate) fn stream(
    call: Arc<Call>,
    reader: MessageReader,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let messages = stream::try_unfold(reader, |mut reader| async move {
        Ok(reader.next(MESSAGE_BYTES_MAX).await?.map(|it| (it, reader)))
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
    /// A task, because it holds a lock of the login while it verifies the credentials, and the stream may stall.
    interrupted: JoinSet<Status>,
    /// The status that follows the responses to the requests before it.
    failure: Option<Status>,
}

impl ProduceStream {
    /// Waits for a request, and adds those that are ready. Returns none at the stream's end.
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

/// Writes all topics concurrently, and each topic's records in order.
async fn write_round(call: &Call, mut batches: Vec<Batch>) -> Vec<ProduceResponse> {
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
