//! A client's socket, with its buffers.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use tailwater_service::{Caller, ClientStream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::timeout;

use super::reply::Output;
use super::{Decoder, Protocol, REQUEST_BYTES_MAX, Reply};
use crate::error::{RedisError, Result};
use crate::memory::PeakReservation;

/// The most input before authentication, which is enough for a token.
const UNAUTHENTICATED_BYTES_MAX: usize = 20 << 10;
/// The most input that waits to be executed. At this limit the connection is closed.
const INPUT_BYTES_MAX: usize = 64 << 20;
/// The size of a read, and of one that follows a read of at least that size.
const READ_BYTES: usize = 4 << 10;
const LARGE_READ_BYTES: usize = 256 << 10;
/// The longest pause within a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The receiving side of a connection.
pub(crate) struct Input {
    /// The user whose memory the buffer counts as, once there is one.
    pub(crate) caller: Option<Caller>,
    socket: ReadHalf<ClientStream>,
    buffer: Vec<u8>,
    decoded_bytes: usize,
    decoder: Decoder,
    /// Whether the decoder needs more than the buffer has.
    is_exhausted: bool,
    last_read_bytes: usize,
    memory: PeakReservation,
}

impl Input {
    /// Returns the next request if it has arrived.
    pub(crate) fn next_request(&mut self) -> Result<Option<Vec<Bytes>>> {
        let mut rest = &self.buffer[self.decoded_bytes..];
        let bytes_max = self.limit(REQUEST_BYTES_MAX);
        let request = self.decoder.decode(&mut rest, bytes_max)?;
        self.decoded_bytes = self.buffer.len() - rest.len();
        self.is_exhausted = request.is_none();
        Ok(request)
    }

    /// Waits until there may be another request. With `is_blocked`, waits for new input, in order to notice its end.
    /// Cancelling loses no input.
    pub(crate) async fn wait(&mut self, is_blocked: bool) -> Result<()> {
        if is_blocked || self.is_empty() {
            self.read().await
        } else if self.is_exhausted {
            let read = timeout(REQUEST_TIMEOUT, self.read()).await;
            read.unwrap_or(Err(RedisError::Protocol(
                "the rest of the request did not arrive in time",
            )))
        } else {
            Ok(())
        }
    }

    fn is_empty(&self) -> bool {
        self.decoded_bytes == self.buffer.len() && self.decoder.pending_bytes() == 0
    }

    fn limit(&self, bytes_max: usize) -> usize {
        self.caller
            .as_ref()
            .map_or(UNAUTHENTICATED_BYTES_MAX, |_| bytes_max)
    }

    async fn read(&mut self) -> Result<()> {
        self.make_room()?;
        let read = self.socket.read_buf(&mut self.buffer).await;
        self.last_read_bytes = read
            .ok()
            .filter(|count| *count > 0)
            .ok_or(RedisError::Disconnected)?;
        self.is_exhausted = false;
        Ok(())
    }

    fn make_room(&mut self) -> Result<()> {
        let waiting_bytes = self.buffer.len() - self.decoded_bytes;
        let bytes_max = self.limit(INPUT_BYTES_MAX);
        if waiting_bytes >= bytes_max {
            return Err(RedisError::Limit(
                bytes_max,
                "bytes of commands can wait to be executed",
            ));
        }
        if self.decoded_bytes >= waiting_bytes {
            self.buffer.drain(..std::mem::take(&mut self.decoded_bytes));
        }
        if self.is_empty() {
            self.buffer.shrink_to(READ_BYTES);
            self.memory = PeakReservation::default();
        } else if self.last_read_bytes >= READ_BYTES {
            self.buffer.reserve(self.limit(LARGE_READ_BYTES));
        }
        self.buffer.reserve(READ_BYTES);
        let bytes = self.buffer.capacity() + self.decoder.pending_bytes();
        self.caller
            .as_ref()
            .map_or(Ok(()), |caller| self.memory.cover(caller, bytes))
    }
}

/// A connection that receives requests and sends replies.
pub(crate) struct Connection {
    pub(crate) input: Input,
    pub(crate) protocol: Protocol,
    socket: WriteHalf<ClientStream>,
    output: Output,
    errors: Counter,
}

impl Connection {
    pub(crate) fn new(stream: ClientStream, errors: Counter) -> Self {
        let (reader, socket) = tokio::io::split(stream);
        let input = Input {
            caller: None,
            socket: reader,
            buffer: Vec::new(),
            decoded_bytes: 0,
            decoder: Decoder::default(),
            is_exhausted: true,
            last_read_bytes: 0,
            memory: PeakReservation::default(),
        };
        Self {
            input,
            protocol: Protocol::default(),
            socket,
            output: Output::default(),
            errors,
        }
    }

    /// Buffers a reply, and waits for the client if the buffer is then full.
    pub(crate) async fn send(&mut self, reply: Reply) -> Result<()> {
        if matches!(reply, Reply::Error(_)) {
            self.errors.inc();
        }
        self.output.put(reply, self.protocol);
        if self.output.is_full() {
            self.flush().await?;
        }
        Ok(())
    }

    /// Sends the buffered replies. Keeps reading meanwhile, because many clients send a whole pipeline before they read.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        let chunks = self.output.take();
        let bytes = chunks.iter().map(Bytes::len).sum();
        let mut written = pin!(write_all(&mut self.socket, chunks));
        let input = &mut self.input;
        let mut memory = PeakReservation::default();
        let read_ahead = async {
            if let Some(caller) = &input.caller {
                memory.cover(caller, bytes)?;
            }
            loop {
                input.read().await?;
            }
        };
        let ended: Result<()> = tokio::select! {
            biased;
            written = &mut written => return written.map_err(|_| RedisError::Disconnected),
            ended = read_ahead => ended,
        };
        match ended {
            // The client may have closed only its sending side.
            Err(RedisError::Disconnected) => written.await.map_err(|_| RedisError::Disconnected),
            // No error can be sent in the middle of a reply.
            _ => Err(RedisError::Disconnected),
        }
    }

    /// Sends the last replies. Discards input for a moment, because closing with unread input resets the connection.
    pub(crate) async fn close(&mut self, reason: RedisError) -> Result<()> {
        if !matches!(reason, RedisError::Disconnected) {
            tracing::debug!(%reason, "closing a Redis connection");
            self.send(Reply::Error(reason)).await?;
        }
        self.flush().await?;
        let linger = async {
            self.socket.shutdown().await?;
            tokio::io::copy(&mut self.input.socket, &mut tokio::io::sink()).await
        };
        _ = timeout(LINGER_TIMEOUT, linger).await;
        Ok(())
    }
}

async fn write_all(socket: &mut WriteHalf<ClientStream>, chunks: Vec<Bytes>) -> io::Result<()> {
    for chunk in chunks {
        socket.write_all(&chunk).await?;
    }
    socket.flush().await
}
