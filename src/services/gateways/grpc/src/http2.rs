//! An HTTP/2 server in which a stalled call delays no other call, because a proxy can put many
//! users on one connection.
//!
//! [`serve`] accepts the streams, and [`spawn_call`] starts a task for each. Only the streams'
//! windows apply backpressure (RFC 9113, section 5.2). The task moves input out of h2 at once, into
//! the call's own buffer, and the window is released when the call reads that buffer. hyper cannot
//! separate these two steps, so a window full of one-byte frames would take 256 times its size in
//! memory.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream;
use h2::server::{Builder, SendResponse};
use h2::{FlowControl, Ping, PingPong, Reason, RecvStream};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};

/// The limit on a connection's concurrent calls. Clients queue any further calls.
pub(crate) const STREAMS_MAX: usize = 1024;
/// The number of streams that a client may reset before they are accepted, or make the server reset
/// (CVE-2023-44487 and CVE-2025-8671). One more closes the connection.
const RESETS_MAX: usize = STREAMS_MAX;
/// The limit on a call's unread input. A call that stops reading must reserve this much memory.
pub(crate) const STREAM_WINDOW_BYTES: usize = 256 << 10;
/// The connection's window, which is larger than all stream windows together, with a margin for
/// delayed window updates.
const CONNECTION_WINDOW_BYTES: usize = 2 * STREAMS_MAX * STREAM_WINDOW_BYTES;
/// The limit on h2's overhead for small frames that wait for their calls' tasks. Exceeding it
/// closes the connection.
const FRAME_OVERHEAD_BYTES_MAX: usize = 16 << 20;
/// The most input that a call takes from its buffer at once.
const READ_BYTES: usize = 16 << 10;
/// The unsent bytes at which a call produces no more messages.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// The limit on a call's headers, which is enough for the largest bearer token.
const METADATA_BYTES_MAX: u32 = 24 << 10;
const PING_INTERVAL: Duration = Duration::from_secs(60);

/// Serves a connection until it ends, with a task for each call. At `shutdown` it sends GOAWAY.
pub(crate) async fn serve(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    handle: impl Fn(Request) -> BoxFuture<'static, Response>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), h2::Error> {
    let handshake = Builder::new()
        .max_concurrent_streams(STREAMS_MAX as u32)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(Some(RESETS_MAX))
        .initial_window_size(STREAM_WINDOW_BYTES as u32)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES as u32)
        .data_frame_budget(FRAME_OVERHEAD_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(METADATA_BYTES_MAX)
        .handshake(socket);
    let mut connection = handshake.await?;

    let pings = connection.ping_pong().expect("this is the first use");
    let mut unresponsive = pin!(until_unresponsive(pings));
    let mut shutdown = pin!(shutdown.fuse());
    loop {
        tokio::select! {
            accepted = connection.accept() => match accepted.transpose()? {
                Some((request, sender)) => spawn_call(request, sender, &handle),
                None => return Ok(()),
            },
            () = &mut shutdown => connection.graceful_shutdown(),
            () = &mut unresponsive => return Ok(()),
        }
    }
}

/// Completes when the client fails to answer a ping in time.
async fn until_unresponsive(mut pings: PingPong) {
    loop {
        sleep(PING_INTERVAL).await;
        let pong = timeout(PING_INTERVAL, pings.ping(Ping::opaque())).await;
        if !matches!(pong, Ok(Ok(_))) {
            return;
        }
    }
}

/// Starts the task of a call, which buffers its input and sends its response.
fn spawn_call(
    request: Request<RecvStream>,
    sender: SendResponse<Bytes>,
    handle: impl Fn(Request) -> BoxFuture<'static, Response>,
) {
    let (head, mut input) = request.into_parts();
    let (writer, reader) = tokio::io::duplex(STREAM_WINDOW_BYTES);
    let body = request_body(reader, input.flow_control().clone());
    let response = handle(Request::from_parts(head, body));

    tokio::spawn(async move {
        tokio::select! {
            biased;
            // The copy is exempt from Tokio's time slices, so that no input waits in h2.
            Err(_) = unconstrained(buffer_input(input, writer)) => {}
            _ = send_response(response, sender) => {}
        }
    });
}

/// Copies a call's input to its buffer, until the input ends or the call drops its body. Writing
/// never waits, because the buffer has room for the whole window.
async fn buffer_input(mut input: RecvStream, mut buffer: DuplexStream) -> Result<(), h2::Error> {
    while let Some(bytes) = input.data().await.transpose()? {
        if buffer.write_all(&bytes).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Returns a body that reads from `buffer`, and gives the bytes that it has read back to the
/// client's window.
fn request_body(buffer: DuplexStream, window: FlowControl) -> Body {
    let chunks = stream::unfold((buffer, window), |(mut buffer, mut window)| async move {
        let mut bytes = Vec::with_capacity(window.used_capacity().clamp(1, READ_BYTES));
        let chunk: io::Result<_> = match buffer.read_buf(&mut bytes).await {
            Ok(0) => return None,
            read => read.map(|count| {
                // This fails only if the stream no longer receives.
                _ = window.release_capacity(count);
                bytes
            }),
        };
        Some((chunk, (buffer, window)))
    });
    Body::from_stream(stream::StreamExt::fuse(chunks))
}

/// Sends a response as the client's window allows. A reset cancels the call.
async fn send_response(
    response: BoxFuture<'static, Response>,
    mut sender: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let (head, mut body) = tokio::select! {
        reset = poll_fn(|cx| sender.poll_reset(cx)) => return reset.map(drop),
        response = response => response.into_parts(),
    };

    let is_empty = body.is_end_stream();
    let mut output = sender.send_response(Response::from_parts(head, ()), is_empty)?;
    if is_empty {
        return Ok(());
    }

    loop {
        let frame = tokio::select! {
            reset = poll_fn(|cx| output.poll_reset(cx)) => return reset.map(drop),
            frame = body.frame() => frame,
        };
        let Some(frame) = frame else {
            return output.send_data(Bytes::new(), true);
        };

        // A frame that is not data is the trailers, which end the response.
        let bytes = match frame.map_err(|_| Reason::INTERNAL_ERROR)?.into_data() {
            Ok(bytes) => bytes,
            Err(frame) => return output.send_trailers(frame.into_trailers().unwrap_or_default()),
        };

        // Wait until the client can take more. h2 queues the rest of the message, so at most one
        // message is queued beyond the send buffer.
        output.reserve_capacity(1);
        while output.capacity() == 0 {
            poll_fn(|cx| output.poll_capacity(cx))
                .await
                .ok_or(Reason::CANCEL)??;
        }
        output.send_data(bytes, false)?;
    }
}
