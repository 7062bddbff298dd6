//! A PostgreSQL client's connection as a sequence of messages, with limits on their size and on
//! time.
//!
//! A message is a tag byte, a 32-bit length that includes itself, and a body. The startup message
//! and the packets before it have no tag. [`MessageSocket`] reads and checks each message before
//! pgwire decodes it. Responses are queued in a buffer until they are flushed.

use std::io;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use futures_util::FutureExt as _;
use pgwire::error::ErrorInfo;
use pgwire::messages::response::ErrorResponse;
use pgwire::messages::{DecodeContext, Message, PgWireFrontendMessage, ProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::error::{ErrorKind, QueryError, QueryResult};

/// Maximum size of a message before and after authentication.
const STARTUP_BYTES_MAX: usize = 10_000;
const MESSAGE_BYTES_MAX: usize = 1 << 20;
const BUFFER_BYTES: usize = 64 << 10;
/// The room that the input buffer has at least before each read.
const READ_BYTES_MIN: usize = 4096;
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_TIMEOUT: Duration = Duration::from_hours(1);

pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> Transport for T {}

/// A buffered connection. Its errors have the kind [`ErrorKind::Protocol`], and end the session.
pub(super) struct MessageSocket {
    stream: Box<dyn Transport>,
    input: BytesMut,
    output: BytesMut,
    pub(super) is_encrypted: bool,
    /// Notified by a cancel request.
    pub(super) cancel: Arc<Notify>,
}

fn protocol_error(error: impl ToString) -> QueryError {
    ErrorKind::Protocol.error(error)
}

pub(super) fn decode<M: Message>(mut frame: BytesMut) -> QueryResult<M> {
    let message = M::decode(
        &mut frame,
        &DecodeContext::new(ProtocolVersion::PROTOCOL3_0),
    );
    message
        .map_err(protocol_error)?
        .ok_or_else(|| protocol_error("malformed message"))
}

impl MessageSocket {
    pub(super) fn new(stream: impl Transport) -> Self {
        Self {
            stream: Box::new(stream),
            input: BytesMut::new(),
            output: BytesMut::new(),
            is_encrypted: false,
            cancel: Arc::default(),
        }
    }

    /// Responds to a request for encryption: with `S` and a TLS handshake, or without `tls` with
    /// `N`, which declines it.
    pub(super) async fn negotiate_encryption(
        mut self,
        tls: Option<&TlsAcceptor>,
    ) -> io::Result<Self> {
        self.stream
            .write_all(if tls.is_some() { b"S" } else { b"N" })
            .await?;
        let Some(tls) = tls else { return Ok(self) };
        // Input that arrived before the handshake is discarded, because anyone could have injected
        // it (CVE-2021-23214).
        Ok(Self {
            is_encrypted: true,
            ..Self::new(Box::pin(tls.accept(self.stream)).await?)
        })
    }

    pub(super) async fn read_startup_packet(&mut self) -> QueryResult<BytesMut> {
        self.read_frame(0, 8..=STARTUP_BYTES_MAX).await
    }

    pub(super) async fn read_password_frame(&mut self) -> QueryResult<BytesMut> {
        let frame = self.read_frame(1, 4..=STARTUP_BYTES_MAX).await?;
        if frame[0] != b'p' {
            return Err(protocol_error("expected a password"));
        }
        Ok(frame)
    }

    /// Reads the next message of an authenticated session.
    pub(super) async fn read_message(&mut self) -> QueryResult<PgWireFrontendMessage> {
        let was_idle = self.input.is_empty();
        let frame = timeout(IDLE_TIMEOUT, self.read_frame(1, 4..=MESSAGE_BYTES_MAX)).await;
        let mut frame =
            frame.map_err(|_| protocol_error("the connection was idle for an hour"))??;

        if was_idle {
            // The session was waiting for the client, so a pending cancel request was meant for a
            // query that has already ended. Discard it, so that it does not cancel the next query.
            self.cancel.notified().now_or_never();
        }

        let malformed = || protocol_error("malformed or unsupported message");

        // The body follows the tag byte and the four bytes of the length.
        check_body(frame[0], &frame[5..]).ok_or_else(malformed)?;
        let mut context = DecodeContext::new(ProtocolVersion::PROTOCOL3_0);
        context.awaiting_frontend_ssl = false;
        context.awaiting_frontend_startup = false;
        PgWireFrontendMessage::decode(&mut frame, &context)
            .map_err(protocol_error)?
            .ok_or_else(malformed)
    }

    /// Reads a whole frame, which starts with `tag_bytes` bytes and then its length. The length
    /// must be within `lengths`.
    async fn read_frame(
        &mut self,
        tag_bytes: usize,
        lengths: RangeInclusive<usize>,
    ) -> QueryResult<BytesMut> {
        while self.input.len() < tag_bytes + 4 {
            self.fill().await?;
        }
        let length = (&self.input[tag_bytes..]).get_u32() as usize;
        if !lengths.contains(&length) {
            return Err(protocol_error(format!(
                "invalid message length {length}; the limit is {} bytes",
                lengths.end()
            )));
        }

        while self.input.len() < tag_bytes + length {
            self.fill().await?;
        }
        Ok(self.input.split_to(tag_bytes + length))
    }

    /// Reads more bytes into the input buffer. It is cancel safe.
    async fn fill(&mut self) -> QueryResult<()> {
        self.input.reserve(READ_BYTES_MIN);
        let mut room = (&mut self.input).limit(BUFFER_BYTES);
        let read_bytes = self
            .stream
            .read_buf(&mut room)
            .await
            .map_err(protocol_error)?;
        if read_bytes == 0 {
            return Err(protocol_error("the client has closed the connection"));
        }
        Ok(())
    }

    /// Waits for `work`, unless the client cancels it or disconnects. Only a read can detect a
    /// disconnect, so this keeps reading into the input buffer, up to the size of one message.
    pub(super) async fn interruptible<T>(
        &mut self,
        work: impl Future<Output = QueryResult<T>>,
    ) -> QueryResult<T> {
        let mut work = pin!(work);
        let cancel = Arc::clone(&self.cancel);
        loop {
            tokio::select! {
                biased;
                () = cancel.notified() => return Err(ErrorKind::Cancelled.error("canceling statement due to user request")),
                outcome = &mut work => return outcome,
                filled = self.fill(), if self.input.len() < MESSAGE_BYTES_MAX => filled?,
            }
        }
    }

    /// Adds a message to the output buffer. If encoding fails, nothing is added.
    pub(super) fn queue(&mut self, message: impl Message) -> QueryResult<()> {
        let length = self.output.len();
        message
            .encode(&mut self.output)
            .map_err(protocol_error)
            .inspect_err(|_| self.output.truncate(length))
    }

    /// Queues an error. `position` counts characters from 1.
    pub(super) fn queue_error(
        &mut self,
        severity: &str,
        error: &QueryError,
        position: Option<usize>,
    ) -> QueryResult<()> {
        let mut info = ErrorInfo::new(
            severity.to_owned(),
            error.kind.codes().sqlstate.to_owned(),
            error.message.replace('\0', "\\0"),
        );

        // Name `RevalidateCachedQuery` as the source of the error if a prepared statement's columns
        // have changed. PostgreSQL raises its own error in that function, and drivers that see the
        // name prepare the statement again.
        info.routine =
            (error.kind == ErrorKind::ResultChanged).then(|| "RevalidateCachedQuery".to_owned());
        info.position = position.map(|position| position.to_string());
        self.queue(ErrorResponse::from(info))
    }

    pub(super) async fn flush_if_full(&mut self) -> QueryResult<()> {
        if self.output.len() < BUFFER_BYTES {
            Ok(())
        } else {
            self.flush().await
        }
    }

    pub(super) async fn flush(&mut self) -> QueryResult<()> {
        let write = async {
            self.stream.write_all_buf(&mut self.output).await?;
            self.stream.flush().await
        };
        timeout(WRITE_TIMEOUT, write)
            .await
            .map_err(|_| protocol_error("the client does not read"))?
            .map_err(protocol_error)?;

        // An idle connection should not keep the memory of a large row.
        self.output = BytesMut::new();
        Ok(())
    }

    pub(super) async fn close(mut self) -> QueryResult<()> {
        self.flush().await?;
        timeout(WRITE_TIMEOUT, self.stream.shutdown())
            .await
            .map_err(protocol_error)?
            .map_err(protocol_error)
    }
}

/// Checks that a message has exactly its fields, because pgwire's decoders panic on a truncated
/// message. The layouts are in "Message Formats" in PostgreSQL's manual.
pub(super) fn check_body(tag: u8, mut body: &[u8]) -> Option<()> {
    /// Skips a string that ends with a zero byte.
    fn skip_string(body: &[u8]) -> Option<&[u8]> {
        body.get(body.iter().position(|byte| *byte == 0)? + 1..)
    }

    /// Skips a 16-bit count and that many elements.
    fn skip_array(mut body: &[u8], element_bytes: usize) -> Option<&[u8]> {
        let count = usize::from(body.try_get_u16().ok()?);
        body.get(count * element_bytes..)
    }

    let rest = match tag {
        // Sync, Flush and Terminate are empty.
        b'S' | b'H' | b'X' => body,
        // Query: the SQL.
        b'Q' => skip_string(body)?,
        // Parse: the statement's name, the SQL and the parameter types.
        b'P' => skip_array(skip_string(skip_string(body)?)?, 4)?,
        // Describe and Close: the kind of target, and its name.
        b'D' | b'C' => skip_string(body.get(1..)?)?,
        // Execute: the portal's name and the row limit.
        b'E' => skip_string(body)?.get(4..)?,
        // Bind: two names, the parameter formats, the parameters and the result formats.
        b'B' => {
            body = skip_array(skip_string(skip_string(body)?)?, 2)?;
            for _ in 0..body.try_get_u16().ok()? {
                // A null has the length -1.
                let length = body.try_get_i32().ok()?;
                body = body.get(length.max(0) as usize..)?;
            }
            skip_array(body, 2)?
        }
        _ => return None,
    };
    rest.is_empty().then_some(())
}
