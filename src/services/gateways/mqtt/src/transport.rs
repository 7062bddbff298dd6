//! The network connection of an MQTT client, which is either a byte stream (TCP or TLS) or a
//! WebSocket.
//!
//! The connection's loop calls [`Transport::transfer`], which sends and receives at the same time.
//! A gateway can have very many idle clients, so the buffers exist only while they have data.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket};
use bytes::{Buf as _, BytesMut};
use futures_util::{SinkExt as _, StreamExt as _};
use tailwater_service::ClientStream;
use tokio::io::{AsyncRead as _, AsyncWrite as _, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

use crate::error::{MqttError, Result};

/// The size of a read, and of a WebSocket message that is sent.
const CHUNK_BYTES: usize = 16 << 10;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

enum Socket {
    Stream(ClientStream),
    WebSocket(Box<WebSocket>),
}

/// A client's network connection.
pub(crate) struct Transport {
    socket: Socket,
    /// The received bytes that are not decoded yet.
    pub(crate) input: BytesMut,
    /// Whether bytes have been written to the socket and not flushed yet.
    needs_flush: bool,
    /// The size of the largest WebSocket message so far. The WebSocket never frees its buffer.
    websocket_buffer_bytes: usize,
}

impl Transport {
    pub(crate) fn stream(stream: ClientStream) -> Self {
        Self::new(Socket::Stream(stream))
    }

    pub(crate) fn websocket(socket: WebSocket) -> Self {
        Self::new(Socket::WebSocket(Box::new(socket)))
    }

    fn new(socket: Socket) -> Self {
        Self {
            socket,
            input: BytesMut::new(),
            needs_flush: false,
            websocket_buffer_bytes: 0,
        }
    }

    /// Returns the approximate memory of the buffers.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.input.capacity() + self.websocket_buffer_bytes
    }

    /// Waits until all of `output` is sent, or something is received. Nothing is lost if it is
    /// cancelled.
    pub(crate) async fn transfer(&mut self, output: &mut BytesMut, may_read: bool) -> Result<()> {
        poll_fn(|cx| {
            let has_output = self.needs_flush || !output.is_empty();
            let written = if has_output {
                self.poll_write(cx, output)
            } else {
                Poll::Pending
            };

            // Fail after a write error, unless the client has reset the connection. Its last
            // packets can then still be read, and after them reading fails too.
            if let Poll::Ready(Err(error)) = &written
                && !matches!(
                    error.kind(),
                    io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
                )
            {
                return Poll::Ready(Err(MqttError::ConnectionLost));
            }

            // Free the buffer once it is sent, or can no longer be sent.
            if written.is_ready() {
                *output = BytesMut::new();
                self.needs_flush = false;
            }

            if may_read && let read @ Poll::Ready(_) = self.poll_read(cx) {
                return read;
            }

            // A write error that gets here is a reset. Ignore it, so that the caller goes on to
            // read the last packets.
            written.map(|_| Ok(()))
        })
        .await
    }

    /// Appends received bytes to [`Self::input`]. Fails at the end of the stream.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        // Free an empty buffer, to keep an idle connection small.
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }

        match &mut self.socket {
            Socket::Stream(stream) => {
                let mut space = [MaybeUninit::uninit(); CHUNK_BYTES];
                let mut buffer = ReadBuf::uninit(&mut space);
                if ready!(Pin::new(stream).poll_read(cx, &mut buffer)).is_err()
                    || buffer.filled().is_empty()
                {
                    return Poll::Ready(Err(MqttError::ConnectionLost));
                }
                self.input.extend_from_slice(buffer.filled());
            }
            Socket::WebSocket(socket) => match ready!(socket.poll_next_unpin(cx)) {
                Some(Ok(Message::Binary(bytes))) => {
                    self.websocket_buffer_bytes = self.websocket_buffer_bytes.max(bytes.len());
                    self.input.extend_from_slice(&bytes);
                }
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                _ => return Poll::Ready(Err(MqttError::ConnectionLost)),
            },
        }
        Poll::Ready(Ok(()))
    }

    /// Writes and flushes all of `output`.
    fn poll_write(&mut self, cx: &mut Context<'_>, output: &mut BytesMut) -> Poll<io::Result<()>> {
        self.needs_flush = true;
        match &mut self.socket {
            Socket::Stream(stream) => {
                while !output.is_empty() {
                    match ready!(Pin::new(&mut *stream).poll_write(cx, output))? {
                        0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                        count => output.advance(count),
                    }
                }
                Pin::new(stream).poll_flush(cx)
            }
            Socket::WebSocket(socket) => {
                while !output.is_empty() {
                    ready!(socket.poll_ready_unpin(cx)).map_err(io::Error::other)?;
                    let chunk = output.split_to(output.len().min(CHUNK_BYTES)).freeze();
                    socket
                        .start_send_unpin(Message::Binary(chunk))
                        .map_err(io::Error::other)?;
                }
                socket.poll_flush_unpin(cx).map_err(io::Error::other)
            }
        }
    }

    /// Sends the last bytes and closes. Keeps reading until the client closes too, because unread
    /// input would cause a reset, which could discard the last bytes.
    pub(crate) async fn close(mut self, mut output: BytesMut) {
        let close = async {
            _ = poll_fn(|cx| self.poll_write(cx, &mut output)).await;
            match &mut self.socket {
                Socket::Stream(stream) => _ = stream.shutdown().await,
                Socket::WebSocket(socket) => _ = socket.close().await,
            }
            while poll_fn(|cx| self.poll_read(cx)).await.is_ok() {
                self.input.clear();
            }
        };
        _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}
