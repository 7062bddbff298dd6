//! A socket that fails when its peer stalls. The server wraps every accepted connection in a
//! [`TimedStream`], below TLS and HTTP, so the timeouts also cover upgraded connections.
//!
//! A write fails after it has been blocked for the write timeout. A pending read fails when no byte
//! has passed in either direction for the idle timeout. Both fail once the connection has been
//! evicted.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::{ConnectionLimits, ConnectionPermit};

pub(crate) struct TimedStream {
    stream: TcpStream,
    write_timeout: Duration,
    idle_timeout: Duration,
    last_active: Instant,
    /// The idle timer. It is moved forward only when it fires, so that traffic costs no timer
    /// updates.
    idle: Pin<Box<Sleep>>,
    /// The write timer, which runs while a write is blocked.
    blocked: Option<Pin<Box<Sleep>>>,
    /// The connection's handle, through which the service can postpone the idle timeout.
    permit: ConnectionPermit,
}

impl TimedStream {
    pub(crate) fn new(
        stream: TcpStream,
        limits: &ConnectionLimits,
        permit: ConnectionPermit,
    ) -> Self {
        Self {
            stream,
            write_timeout: limits.write_timeout,
            idle_timeout: limits.idle_timeout,
            last_active: Instant::now(),
            idle: Box::pin(sleep(limits.idle_timeout)),
            blocked: None,
            permit,
        }
    }

    /// Passes on the result of a write, or fails once writes have been blocked for the write
    /// timeout.
    fn limit_write(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.last_active = Instant::now();
            self.blocked = None;
            return written;
        }

        let limit = self.write_timeout;
        let blocked = self.blocked.get_or_insert_with(|| Box::pin(sleep(limit)));
        ready!(blocked.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the peer does not read",
        )))
    }
}

impl AsyncRead for TimedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.permit.eviction().check_socket(cx)?;
        let filled_before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if read.is_ready() {
            self.permit
                .add_received(buffer.filled().len() - filled_before);
            self.last_active = Instant::now();
            return read;
        }

        // Nothing can be read. When the timer fires, fail if the connection has been idle
        // throughout, and otherwise move the timer forward.
        loop {
            ready!(self.idle.as_mut().poll(cx));

            // The service may have asked to keep a silent connection open.
            if self.permit.take_active() {
                self.last_active = Instant::now();
            }
            let deadline = self.last_active + self.idle_timeout;
            if deadline <= Instant::now() {
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the connection is idle",
                )));
            }
            self.idle.as_mut().reset(deadline);
        }
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.permit.eviction().check_socket(cx)?;
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.limit_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.permit.eviction().check_socket(cx)?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.limit_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
