//! The task of an AMQP connection, which moves bytes between the socket and the protocol state.
//!
//! [`serve`] does the handshake and sends the final close frame. In between, [`run`] loops: it
//! passes the received frames and the workers' events to the [`Connection`], collects the frames
//! that are due, and waits for the socket, a worker or the heartbeat timer. A *worker* is the task
//! that makes the Kafka requests of one link.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use fe2o3_amqp_types::definitions::{AmqpError, ConnectionError};
use fe2o3_amqp_types::performatives::Close;
use tailwater_service::{Caller, Socket};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use crate::codec::frame::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, Frame, FrameType, Output};
use crate::codec::performative::{Open, Performative};
use crate::error::{Failure, Result};
use crate::gateway::{Gateway, Peer, resize};
use crate::handshake::Transport;
use crate::protocol::Connection;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a client gets to read the last frames.
const LINGER: Duration = Duration::from_secs(5);
/// The shortest idle timeout that a client may ask for, which limits the rate of heartbeats.
const CLIENT_IDLE_TIMEOUT_MIN_MS: u32 = 100;
const READ_BYTES: usize = 16 << 10;
/// The gateway stops processing frames while this much output is unwritten.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Serves a client until the connection ends.
pub(crate) async fn serve(gateway: Arc<Gateway>, socket: Socket) {
    let Socket {
        stream,
        address,
        permit,
    } = socket;
    let mut transport = Transport {
        stream,
        input: BytesMut::new(),
        output: Output::new(),
    };

    let handshake = Box::pin(transport.handshake(&gateway, address));
    let handshake = timeout(HANDSHAKE_TIMEOUT.min(gateway.idle_timeout), handshake).await;
    match handshake.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok((caller, first_frame)) => {
            // Exempt the connection from the listener's idle timeout, because AMQP has its own
            // heartbeats. Then count it as its user's.
            permit.keep_open();
            let served = async {
                permit.assign(&caller)?;
                run(gateway, caller, &mut transport, parse_open(&first_frame?)?).await
            };
            let error = Box::pin(served).await.err();
            if let Some(error) = &error {
                tracing::debug!(%address, %error, "AMQP connection failed");
            }
            let close = Close {
                error: error.map(Into::into),
            };
            transport.output.send(0, &close);
        }
        Err(error) => tracing::debug!(%address, %error, "AMQP handshake failed"),
    }
    permit.set_idle();

    // Read until the client closes its side. Closing with unread input would reset the connection,
    // and the client could miss the error.
    let linger = async {
        transport.flush().await?;
        transport.stream.shutdown().await?;
        tokio::io::copy(&mut transport.stream, &mut tokio::io::sink()).await
    };
    _ = timeout(LINGER, linger).await;
}

/// Decodes the client's first frame, and checks the limits that it asks for.
fn parse_open(frame: &Frame) -> Result<Open<'_>> {
    let Performative::Open(open) = Performative::read(&mut &frame.body[..])? else {
        return Err(Failure::new(
            AmqpError::IllegalState,
            "the first frame must be open",
        ));
    };

    if open.frame_bytes_max < FRAME_BYTES_MIN
        || (1..CLIENT_IDLE_TIMEOUT_MIN_MS).contains(&open.idle_timeout_ms)
    {
        return Err(Failure::invalid(format!(
            "max-frame-size must be at least {FRAME_BYTES_MIN}, and idle-time-out at least \
             {CLIENT_IDLE_TIMEOUT_MIN_MS} ms"
        )));
    }
    Ok(open)
}

/// Serves an open connection until the client closes it.
async fn run(
    gateway: Arc<Gateway>,
    caller: Caller,
    transport: &mut Transport,
    open: Open<'_>,
) -> Result<()> {
    let idle_timeout = gateway.idle_timeout;
    let mut is_stopping = gateway.is_stopping.subscribe();
    let (sender, mut events) = mpsc::unbounded_channel();
    let client =
        gateway
            .context
            .register_client(caller.name(), caller.address(), open.container_id);
    let peer = Arc::new(Peer {
        principal: caller.principal(),
        container_id: open.container_id.to_owned(),
        gateway,
        caller,
        client,
        events: sender,
    });

    let mut connection = Connection::new(Arc::clone(&peer), open.channel_max);
    transport.output.frame_bytes_max = open.frame_bytes_max.min(FRAME_BYTES_MAX);

    // The timer sends heartbeats twice as often as the client requires, and checks the gateway's
    // own idle timeout.
    let period = match open.idle_timeout_ms {
        0 => idle_timeout / 4,
        ms => (idle_timeout / 4).min(Duration::from_millis(ms.into()) / 2),
    };

    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut forced_close = pin!(async {
        tokio::select! {
            () = peer.caller.revoked() => Failure::new(AmqpError::UnauthorizedAccess, "the credentials are no longer valid"),
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => Failure::new(ConnectionError::ConnectionForced, "the gateway is shutting down"),
        }
    });

    let mut last_frame = Instant::now();
    let mut memory = None;
    let mut output_bytes_peak = 0;
    loop {
        // Handle all frames and events that have arrived, and collect the frames to send.
        let Transport { input, output, .. } = &mut *transport;
        while output.bytes.len() < OUTPUT_BYTES_MAX
            && let Some(frame) = Frame::take(input, FrameType::Amqp)?
        {
            connection.handle_frame(&frame, output)?;
            last_frame = Instant::now();
            tokio::task::coop::consume_budget().await;
        }
        while let Ok(event) = events.try_recv() {
            connection.handle_event(event, output);
        }

        // End without an error once the client has closed and all workers have finished.
        if connection.poll_frames(output)? {
            return Ok(());
        }

        // Charge the buffers and the sessions to the user. The output's capacity shrinks as it is
        // written, while its allocation does not, so the peak is what counts.
        output_bytes_peak = output.bytes.capacity().max(output_bytes_peak);
        let bytes =
            FRAME_BYTES_MAX + output_bytes_peak + peer.container_id.len() + connection.bytes();
        resize(&peer.principal, &mut memory, bytes)?;

        let is_reading = connection.wants_input() && output.bytes.len() < OUTPUT_BYTES_MAX;
        tokio::select! {
            moved = poll_fn(|context| poll_socket(transport, is_reading, context)) => {
                if let Err(error) = moved {
                    connection.handle_loss();
                    return Err(Failure::new(ConnectionError::ConnectionForced, error.to_string()));
                }
            }
            Some(event) = events.recv() => connection.handle_event(event, &mut transport.output),
            failure = &mut forced_close => return Err(failure),
            _ = ticks.tick() => {
                if is_reading && last_frame.elapsed() > idle_timeout {
                    connection.handle_loss();
                    return Err(Failure::limit("idle time (--amqp-idle-timeout)"));
                }
                if transport.output.bytes.is_empty() {
                    // Free the output buffer, which may have grown during a burst.
                    transport.output.bytes = BytesMut::new();
                    output_bytes_peak = 0;
                    transport.output.send_heartbeat();
                }
            }
        }

        // The client is not idle while the gateway declines to read.
        if !is_reading {
            last_frame = Instant::now();
        }
    }
}

/// Writes and reads as much as the socket allows. Returns `Ready` if any bytes have moved.
fn poll_socket(
    transport: &mut Transport,
    is_reading: bool,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let Transport {
        stream,
        input,
        output,
    } = transport;

    let mut written = Poll::Pending;
    if !output.bytes.is_empty() {
        written = Pin::new(&mut *stream).poll_write(context, &output.bytes)?;
    }
    if let Poll::Ready(bytes) = written {
        output.bytes.advance(bytes);
    }
    if output.bytes.is_empty() {
        _ = Pin::new(&mut *stream).poll_flush(context)?;
    }

    let mut read = Poll::Pending;
    if is_reading {
        input.reserve(READ_BYTES);
        read = pin!(stream.read_buf(input)).poll(context)?;
    }

    match (written, read) {
        (Poll::Ready(0), _) | (_, Poll::Ready(0)) => {
            Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()))
        }
        (Poll::Pending, Poll::Pending) => Poll::Pending,
        _ => Poll::Ready(Ok(())),
    }
}
