//! A Redis client's socket, with its buffers.
//!
//! [`Input`] reads bytes and decodes them into requests. [`Connection::send`] buffers replies, and
//! [`Connection::flush`] writes them while it keeps reading. The limits on input are small until
//! the client has authenticated, and afterwards the buffers count against the user's share of the
//! memory.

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
/// The buffer space for an ordinary read.
const READ_BYTES: usize = 4 << 10;
/// The buffer space for a read after one that brought at least [`READ_BYTES`].
const LARGE_READ_BYTES: usize = 256 << 10;
/// The longest pause within a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The receiving side of a connection.
pub(crate) struct Input {
    /// The user to whom the buffer is charged, or `None` before authentication.
    pub(crate) caller: Option<Caller>,
    socket: ReadHalf<ClientStream>,
    buffer: Vec<u8>,
    /// The length of the buffer's prefix that the decoder has consumed.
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

    /// Waits until there may be another request. This is cancel-safe.
    ///
    /// `is_blocked` means that an `XREAD` is waiting, so the buffered requests cannot be executed
    /// yet. This function then waits for new input, in order to notice when the client disconnects.
    pub(crate) async fn wait(&mut self, is_blocked: bool) -> Result<()> {
        if is_blocked || self.is_empty() {
            self.read().await
        } else if self.is_exhausted {
            // A client may be idle between requests, but not in the middle of one.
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

    /// Returns `bytes_max` for an authenticated client, and a small limit for any other.
    fn limit(&self, bytes_max: usize) -> usize {
        if self.caller.is_some() {
            bytes_max
        } else {
            UNAUTHENTICATED_BYTES_MAX
        }
    }

    async fn read(&mut self) -> Result<()> {
        self.make_room()?;
        self.last_read_bytes = match self.socket.read_buf(&mut self.buffer).await {
            Ok(0) | Err(_) => return Err(RedisError::Disconnected),
            Ok(bytes) => bytes,
        };
        self.is_exhausted = false;
        Ok(())
    }

    /// Prepares the buffer for a read, and charges its memory to the user.
    fn make_room(&mut self) -> Result<()> {
        let waiting_bytes = self.buffer.len() - self.decoded_bytes;
        let bytes_max = self.limit(INPUT_BYTES_MAX);
        if waiting_bytes >= bytes_max {
            return Err(RedisError::Limit(
                bytes_max,
                "bytes of commands can wait to be executed",
            ));
        }

        // Drop the decoded prefix once it is at least half of the buffer, which keeps the cost of
        // moving the rest linear.
        if self.decoded_bytes >= waiting_bytes {
            self.buffer.drain(..self.decoded_bytes);
            self.decoded_bytes = 0;
        }

        // Keep the buffer small between requests, and grow it while much input is arriving.
        if self.is_empty() {
            self.buffer.shrink_to(READ_BYTES);
            self.memory = PeakReservation::default();
        } else if self.last_read_bytes >= READ_BYTES {
            self.buffer.reserve(self.limit(LARGE_READ_BYTES));
        }
        self.buffer.reserve(READ_BYTES);

        if let Some(caller) = &self.caller {
            let bytes = self.buffer.capacity() + self.decoder.pending_bytes();
            self.memory.cover(caller, bytes)?;
        }
        Ok(())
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

    /// Sends the buffered replies. Keeps reading in the meantime, because many clients send a whole
    /// pipeline before they read, and both sides would otherwise block.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        let unreserved_bytes = self.output.unreserved_bytes();
        let chunks = self.output.take();
        let mut written = pin!(write_all(&mut self.socket, chunks));

        // This future is polled only if the write blocks, so only a slow client is charged for its
        // replies.
        let input = &mut self.input;
        let mut memory = PeakReservation::default();
        let read_ahead = async {
            // Release the request's memory first. The reply may be the same buffer, as for `ECHO`.
            input.make_room()?;
            if let Some(caller) = &input.caller {
                memory.cover(caller, unreserved_bytes)?;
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

        // Reading has failed before the write was complete.
        match ended {
            // The client may have closed only its sending side.
            Err(RedisError::Disconnected) => written.await.map_err(|_| RedisError::Disconnected),
            // A limit is exceeded, but an error cannot be sent in the middle of a reply.
            _ => Err(RedisError::Disconnected),
        }
    }

    /// Sends the last replies and `reason`. Then discards input for a moment, because closing with
    /// unread input would reset the connection.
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
