//! Length-prefixed messages and the status trailer
//! (<https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>).
//!
//! [`MessageReader`] splits a request's body into messages, and [`respond`] builds a response from
//! framed messages. Each message is a compression flag (one byte), a length (four bytes) and the
//! encoded Protobuf.
//!
//! tonic's codec is not used, because it keeps a buffer for each stream that no budget can count.
//! Here a message counts against its principal's memory until its last byte is dropped, even while
//! it waits in HTTP/2's send queue.

use std::convert::Infallible;
use std::io::Read as _;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bytes::{Buf as _, BufMut as _, Bytes};
use flate2::bufread::MultiGzDecoder;
use futures_util::stream::{self, Stream, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tailwater_service::{MemoryReservation, WorkerPool, with_permit};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;

use crate::http2::STREAM_WINDOW_BYTES;
use crate::status::{reserve, shutting_down, to_status};

/// The compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// The limit on a request without records. It is also the largest message that is decoded on the
/// calling task instead of a worker thread.
pub(crate) const SMALL_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Time allowed for the next bytes of an incomplete request.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The messages of a request.
pub(crate) struct MessageReader {
    body: Body,
    unread: Bytes,
    is_gzip: bool,
    /// The user to whom the messages are charged. It is `None` for a health check, which must work
    /// even when the memory is used up.
    principal: Option<String>,
}

impl MessageReader {
    pub(crate) fn new(request: Request, principal: Option<String>) -> Result<Self, Status> {
        let is_gzip = match request
            .headers()
            .get("grpc-encoding")
            .map(|encoding| encoding.as_bytes())
        {
            None | Some(b"identity") => false,
            Some(b"gzip") => true,
            Some(_) => {
                return Err(Status::unimplemented(
                    "the only supported compression is gzip",
                ));
            }
        };
        Ok(Self {
            body: request.into_body(),
            unread: Bytes::new(),
            is_gzip,
            principal,
        })
    }

    /// Reads and decodes the only message of a request without records.
    pub(crate) async fn decode<M: Message + Default>(self) -> Result<M, Status> {
        decode(self.only(SMALL_MESSAGE_BYTES_MAX).await?)
    }

    /// Reads a request that has exactly one message.
    pub(crate) async fn only(mut self, bytes_max: usize) -> Result<Bytes, Status> {
        let message = self.message(bytes_max).await?;
        if self.has_more_in_time().await? {
            Err(Status::invalid_argument(
                "this method takes only one message",
            ))
        } else {
            Ok(message)
        }
    }

    /// Waits, without a time limit, for a stream's next message. This is not cancel-safe.
    pub(crate) async fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        if self.has_more().await? {
            self.message(bytes_max).await.map(Some)
        } else {
            Ok(None)
        }
    }

    /// Reads one message, and decompresses it if necessary. The result holds its own reservation.
    async fn message(&mut self, bytes_max: usize) -> Result<Bytes, Status> {
        let prefix = self.take(PREFIX_BYTES).await?;
        let len = (&prefix[1..]).get_u32() as usize;
        let is_compressed = match prefix[0] {
            0 => false,
            1 if self.is_gzip => true,
            _ => {
                return Err(Status::internal(
                    "the compression flag does not match grpc-encoding",
                ));
            }
        };

        // Check the declared length before allocating, and the real length after decompressing.
        let mut memory = self.admit(len, bytes_max)?;
        let mut message = self.take(len).await?;
        if is_compressed {
            message = inflate(self.principal.as_deref(), message, bytes_max).await?;
            memory = self.admit(message.len(), bytes_max)?;
        }
        Ok(with_permit(message, memory))
    }

    /// Checks the size of a message, and reserves its memory if there is a principal.
    fn admit(&self, len: usize, bytes_max: usize) -> Result<Option<MemoryReservation>, Status> {
        if len > bytes_max {
            return Err(Status::resource_exhausted(format!(
                "the message exceeds the limit of {bytes_max} bytes"
            )));
        }
        self.principal
            .as_deref()
            .map(|principal| reserve(principal, len))
            .transpose()
    }

    /// Reads exactly `len` bytes.
    async fn take(&mut self, len: usize) -> Result<Vec<u8>, Status> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            if !self.has_more_in_time().await? {
                return Err(Status::internal(
                    "the request ends before its message is complete",
                ));
            }
            let count = self.unread.len().min(len - bytes.len());
            bytes.extend_from_slice(&self.unread.split_to(count));
        }
        Ok(bytes)
    }

    async fn has_more_in_time(&mut self) -> Result<bool, Status> {
        let has_more = timeout(READ_TIMEOUT, self.has_more()).await;
        has_more.map_err(|_| Status::deadline_exceeded("the request did not arrive in time"))?
    }

    /// Waits until there are unread bytes. Returns false at the end of the body.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await else {
                return Ok(false);
            };
            let frame = frame.map_err(|error| Status::cancelled(error.to_string()))?;
            self.unread = frame.into_data().unwrap_or_default();
        }
        Ok(true)
    }
}

/// Decompresses a message. The result has at most `bytes_max + 1` bytes, which is enough for the
/// caller to see that it is too large.
async fn inflate(
    principal: Option<&str>,
    gzip: Vec<u8>,
    bytes_max: usize,
) -> Result<Vec<u8>, Status> {
    let is_small = gzip.len() <= SMALL_MESSAGE_BYTES_MAX;
    let read = move |limit: usize| -> Result<Vec<u8>, Status> {
        let mut inflated = Vec::new();
        let read = MultiGzDecoder::new(&gzip[..])
            .take(limit as u64 + 1)
            .read_to_end(&mut inflated);
        read.map_err(|error| Status::internal(format!("invalid gzip data: {error}")))?;
        inflated.shrink_to_fit();
        Ok(inflated)
    };

    // Try a small input on this task. That result is final if it is small too, or if `bytes_max` is
    // so small that a second attempt would read no further.
    if is_small {
        let inflated = read(bytes_max.min(SMALL_MESSAGE_BYTES_MAX))?;
        if inflated.len() <= SMALL_MESSAGE_BYTES_MAX || bytes_max <= SMALL_MESSAGE_BYTES_MAX {
            return Ok(inflated);
        }
    }

    // Use a worker thread. The stream is not read in the meantime, so its window can fill up.
    let principal = principal.unwrap_or_default().to_owned();
    let _unread_input = reserve(&principal, STREAM_WINDOW_BYTES)?;

    // Wait for the worker pool in a separate task. This future is not polled while its client is
    // stalled, and must not hold a place in the pool meanwhile. The result stays reserved until
    // this function takes it.
    let mut task = JoinSet::from_iter([async move {
        let inflated = WorkerPool::Compute
            .run(&principal, move |_| read(bytes_max))
            .await
            .map_err(to_status)??;
        reserve(&principal, inflated.len()).map(|memory| (inflated, memory))
    }]);
    match task.join_next().await {
        Some(Ok(result)) => result.map(|(inflated, _)| inflated),
        _ => Err(shutting_down()),
    }
}

/// Decodes a message. No type is recursive, and prost limits the nesting of unknown groups to 100.
pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Frames messages without counting their memory.
pub(crate) fn frame(messages: &[impl Message]) -> Vec<u8> {
    let framed_bytes = messages
        .iter()
        .map(|message| PREFIX_BYTES + message.encoded_len());
    let mut bytes = Vec::with_capacity(framed_bytes.sum());
    for message in messages {
        // The compression flag is 0, because responses are never compressed.
        bytes.put_u8(0);
        bytes.put_u32(message.encoded_len() as u32);
        message.encode(&mut bytes).expect("a vector grows");
    }
    bytes
}

/// Frames messages, which count in the principal's memory until they are sent.
pub(crate) fn frame_for(principal: &str, messages: &[impl Message]) -> Result<Bytes, Status> {
    let bytes = frame(messages);
    let memory = reserve(principal, bytes.len())?;
    Ok(with_permit(bytes, memory))
}

/// Responds with one message.
pub(crate) fn unary(principal: &str, message: impl Message) -> Result<Response, Status> {
    let framed = frame_for(principal, &[message])?;
    Ok(respond(stream::iter([Ok(framed)])))
}

/// Responds with one message of a few bytes.
pub(crate) fn unary_small(message: impl Message) -> Response {
    respond(stream::iter([Ok(frame(&[message]).into())]))
}

/// Responds with framed messages. The first error is the call's status.
pub(crate) fn respond(
    messages: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response {
    // The state is the remaining messages, or `None` once the trailers have been sent.
    let frames = stream::unfold(Some(messages.boxed()), |messages| async move {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(bytes)) => return Some((Frame::data(bytes), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        status
            .add_header(&mut trailers)
            .expect("the message is percent-encoded");
        Some((Frame::trailers(trailers), None))
    });

    let body = Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)));
    ([(header::CONTENT_TYPE, "application/grpc")], body).into_response()
}

/// Decodes `input` as the body of a produce stream. Returns the number of valid records.
pub fn fuzz(input: &[u8]) -> usize {
    let mut reader = MessageReader {
        body: Body::empty(),
        unread: Bytes::copy_from_slice(input),
        is_gzip: true,
        principal: None,
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime
        .expect("a runtime without I/O starts")
        .block_on(async {
            let mut records = 0;
            while let Ok(Some(message)) = reader.next(SMALL_MESSAGE_BYTES_MAX).await {
                records += crate::produce::Batch::decode("", message)
                    .map_or(0, |batch| batch.records.len());
            }
            records
        })
}

#[cfg(test)]
mod tests;
