//! The server side of TLS for one connection, between the reader of requests and the socket.
//!
//! [`Tls::accept`] performs the handshake, and [`Tls::poll_read`] and [`Tls::poll_write`] then
//! carry the data. They use rustls's unbuffered API through `Records`, so that this module owns all
//! buffers. Records are decrypted in place. Handshake cryptography runs on worker threads, limited
//! by [`TlsShared`].
//!
//! A response is a list of byte slices (*pieces*). It is encrypted a limited number of bytes (a
//! *step*) at a time, into one buffer that all connections of the *shard* (server thread) share.
//!
//! Between calls, a connection buffers at most:
//!
//! - an incomplete record (16 KiB),
//! - as much unread plaintext,
//! - the ciphertext of one step that the socket did not accept: [`SMALL_STEP_BYTES`], or
//!   [`LARGE_STEP_BYTES`] for up to [`LARGE_STEPS_MAX`] connections.
//!
//! Kernel TLS is not used, because most kernels cannot handle the key updates that Java sends.

use std::cell::{Cell, RefCell};
use std::io;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use rustls::pki_types::CertificateDer;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, InsufficientSizeError, UnbufferedStatus,
};
use tailwater_shards::Stream;

use crate::constants::AUTH_TIMEOUT;
use crate::fair_queue::AuthQueue;

/// The maximum plaintext size of a TLS record.
const RECORD_BYTES: usize = 16 * 1024;
/// The maximum overhead of a record, including anything that may precede it.
const RECORD_OVERHEAD: usize = 128;
/// The bytes encrypted per write, which may stay buffered when the socket is full.
const SMALL_STEP_BYTES: usize = RECORD_BYTES;
/// The most bytes that encryption adds to a small step, which may be split into several records.
const SMALL_STEP_OVERHEAD: usize = (SMALL_STEP_BYTES / PIECE_BYTES_MIN + 1) * RECORD_OVERHEAD;
/// The bytes encrypted per write while fewer than [`LARGE_STEPS_MAX`] of the shard's connections
/// have a write of this size buffered.
const LARGE_STEP_BYTES: usize = 16 * RECORD_BYTES;
/// The maximum connections per shard that may buffer the ciphertext of a large write
/// (`LARGE_STEP_BYTES`): 16 MiB in total.
const LARGE_STEPS_MAX: usize = 64;
/// Response pieces shorter than this are combined into one record.
const PIECE_BYTES_MIN: usize = 4 * 1024;
/// The maximum bytes that a client may send during the handshake, including certificates.
const HANDSHAKE_BYTES_MAX: usize = 64 * 1024;
/// The maximum bytes per socket read during the handshake.
const HANDSHAKE_READ_BYTES: usize = 4096;
/// The first guess for the encoded size of a TLS protocol message.
const CONTROL_MESSAGE_BYTES: usize = 512;

/// The valid first bytes of a TLS connection: a handshake record or an alert.
const FIRST_BYTES: [u8; 2] = [0x16, 0x15];

/// A failed TLS handshake.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(
        "plaintext client on a TLS listener; set the client's security.protocol to SSL or SASL_SSL"
    )]
    NotTls,
    #[error("the client disconnected during the TLS handshake")]
    Disconnected,
    #[error("{0}")]
    Rejected(String),
    #[error("the TLS handshake exceeded {HANDSHAKE_BYTES_MAX} bytes")]
    TooLong,
    #[error("the TLS handshake timed out after {AUTH_TIMEOUT:?}")]
    TooSlow,
    #[error("ssl.principal.mapping.rules gives no principal for the client certificate")]
    NoPrincipal,
}

/// State shared by a shard's TLS connections: the handshake queue, buffers, and the number of
/// connections that have a large encrypted write buffered.
#[derive(Debug)]
pub(crate) struct TlsShared {
    handshake_queue: AuthQueue,
    /// The buffer for receiving records. Like the next two buffers, it is borrowed for one poll at
    /// a time.
    scratch: RefCell<Vec<u8>>,
    /// The buffer in which short response pieces are combined into one record.
    gathered: RefCell<Vec<u8>>,
    /// The buffer for the ciphertext of one step.
    ciphertext: RefCell<Vec<u8>>,
    /// The number of connections that have the ciphertext of a large step buffered.
    large_steps: Cell<usize>,
}

impl Default for TlsShared {
    fn default() -> Self {
        Self {
            handshake_queue: AuthQueue::new(),
            scratch: RefCell::default(),
            gathered: RefCell::default(),
            ciphertext: RefCell::default(),
            large_steps: Cell::new(0),
        }
    }
}

/// An established TLS session.
pub(crate) struct Tls {
    shared: Rc<TlsShared>,
    inner: RefCell<Inner>,
    large_step: LargeStep,
}

/// An established TLS session that is between two shards.
pub(crate) struct DetachedTls(Inner);

/// A guard that counts a connection's unsent ciphertext towards its shard's [`LARGE_STEPS_MAX`],
/// from [`Self::set`] until it is cleared or dropped.
struct LargeStep {
    shared: Rc<TlsShared>,
    is_counted: Cell<bool>,
}

impl LargeStep {
    fn set(&self, is_counted: bool) {
        let was_counted = self.is_counted.replace(is_counted);
        let steps = &self.shared.large_steps;
        steps.set(steps.get() + usize::from(is_counted) - usize::from(was_counted));
    }
}

impl Drop for LargeStep {
    fn drop(&mut self) {
        self.set(false);
    }
}

/// The mutable state of a [`Tls`] session.
struct Inner {
    records: Records,
    /// Plaintext that has not been read yet.
    unread_plaintext: Bytes,
    /// Ciphertext that the socket has not accepted yet.
    unsent: Bytes,
    /// The plaintext bytes that are encrypted but not yet reported as written. The caller of
    /// `poll_write` passes these bytes again, and they must not be encrypted a second time.
    unreported_bytes: usize,
}

/// The rustls connection and any incomplete record.
struct Records {
    connection: UnbufferedServerConnection,
    /// The received bytes of an incomplete record.
    partial: Vec<u8>,
    /// TLS protocol messages that must be sent next.
    control: Vec<u8>,
    /// Whether the peer has closed the TLS session.
    has_ended: bool,
}

/// The result of processing received TLS records.
struct Processed {
    /// The number of input bytes that were consumed, even if an error followed.
    used: usize,
    /// The resulting state of the session.
    outcome: Result<TlsProgress, rustls::Error>,
}

/// The state of a connection after processing the available records.
#[derive(Debug, PartialEq, Eq)]
enum TlsProgress {
    /// More input is needed.
    NeedsInput,
    /// Application data can be sent.
    Open,
}

/// The sizes of one encrypted step.
struct Encrypted {
    /// The bytes of the response that were encrypted.
    plaintext_bytes: usize,
    /// The bytes to send, including any TLS protocol messages.
    ciphertext_bytes: usize,
}

/// Appends the encoding of a TLS protocol message to `control`.
fn append_control_message<Data>(message: &mut EncodeTlsData<'_, Data>, control: &mut Vec<u8>) {
    let start = control.len();
    let mut capacity = CONTROL_MESSAGE_BYTES;
    loop {
        control.resize(start + capacity, 0);
        let (_, into) = control.split_at_mut(start);
        match message.encode(into) {
            Ok(bytes) => return control.truncate(start + bytes),
            Err(EncodeError::InsufficientSize(InsufficientSizeError { required_size })) => {
                capacity = required_size
            }
            Err(EncodeError::AlreadyEncoded) => unreachable!("a message is encoded once"),
        }
    }
}

/// Converts a TLS error on an established connection to an I/O error.
fn to_io_error(error: &rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

impl Records {
    fn new(config: Arc<rustls::ServerConfig>) -> Result<Self, rustls::Error> {
        Ok(Self {
            connection: UnbufferedServerConnection::new(config)?,
            partial: Vec::new(),
            control: Vec::new(),
            has_ended: false,
        })
    }

    /// Processes all complete records at the start of `records`, appending the decrypted data to
    /// `plaintext`. Returns the bytes consumed and the resulting state.
    fn process(&mut self, records: &mut [u8], plaintext: &mut Vec<u8>) -> Processed {
        // Drive rustls's state machine until it has nothing more to do. Each state yields either
        // the outcome, or `None` to continue.
        let mut used = 0;
        loop {
            let (_, rest) = records.split_at_mut(used);
            let UnbufferedStatus {
                mut discard, state, ..
            } = self.connection.process_tls_records(rest);
            let outcome = match state {
                Err(error) => Some(Err(error)),
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    let mut failed = None;
                    while let Some(record) = traffic.next_record() {
                        match record {
                            Ok(record) => {
                                discard += record.discard;
                                plaintext.extend_from_slice(record.payload);
                            }
                            Err(error) => failed = Some(Err(error)),
                        }
                    }
                    failed
                }
                Ok(ConnectionState::EncodeTlsData(mut message)) => {
                    append_control_message(&mut message, &mut self.control);
                    None
                }
                Ok(ConnectionState::TransmitTlsData(data)) => {
                    // Report the messages as sent already. They stay in `control`, which is sent
                    // before any application data.
                    data.done();
                    None
                }
                Ok(ConnectionState::PeerClosed) => {
                    self.has_ended = true;
                    None
                }
                Ok(ConnectionState::WriteTraffic(_)) => Some(Ok(TlsProgress::Open)),
                Ok(ConnectionState::BlockedHandshake) => Some(Ok(TlsProgress::NeedsInput)),
                // Any other state, such as `Closed`, ends the session.
                Ok(_) => {
                    self.has_ended = true;
                    Some(Ok(TlsProgress::NeedsInput))
                }
            };

            used += discard;
            if let Some(outcome) = outcome {
                return Processed { used, outcome };
            }
        }
    }

    /// Processes newly received bytes like [`Records::process`], and buffers a trailing incomplete
    /// record.
    fn receive(
        &mut self,
        received: &mut [u8],
        plaintext: &mut Vec<u8>,
    ) -> Result<TlsProgress, rustls::Error> {
        // Without an incomplete record, the bytes can be decrypted where they are.
        if self.partial.is_empty() {
            let Processed { used, outcome } = self.process(received, plaintext);
            let (_, rest) = received.split_at(used);
            self.partial.extend_from_slice(rest);
            return outcome;
        }

        let mut partial = std::mem::take(&mut self.partial);
        partial.extend_from_slice(received);
        let Processed { used, outcome } = self.process(&mut partial, plaintext);
        partial.drain(..used);
        if !partial.is_empty() {
            self.partial = partial;
        }
        outcome
    }

    /// Encrypts up to `step` bytes of `pieces` to the start of `out`, which grows as needed.
    /// `gathered` is a scratch buffer. Plaintext that is received along the way is appended to
    /// `plaintext`.
    fn encrypt(
        &mut self,
        pieces: &[impl Deref<Target = [u8]>],
        step: usize,
        gathered: &mut Vec<u8>,
        plaintext: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> io::Result<Encrypted> {
        let total: usize = pieces.iter().map(|piece| piece.len()).sum();
        let total = total.min(step);

        // Process the buffered input first, because it may produce TLS protocol messages that must
        // precede the data.
        let mut partial = std::mem::take(&mut self.partial);
        let Processed {
            used,
            outcome: ready,
        } = self.process(&mut partial, plaintext);
        partial.drain(..used);

        // Size `out` for the worst case, and put those messages at its start.
        let control = std::mem::take(&mut self.control);
        let mut sealed = control.len();
        let records = total.div_ceil(PIECE_BYTES_MIN) + 1;
        let capacity = sealed + total + records * RECORD_OVERHEAD;
        out.resize(out.len().max(capacity), 0);
        out.split_at_mut(sealed).0.copy_from_slice(&control);
        ready.map_err(|error| to_io_error(&error))?;

        // `seal` encrypts one record and appends it to `out`.
        let status = self.connection.process_tls_records(&mut partial);
        let Ok(ConnectionState::WriteTraffic(mut traffic)) = status.state else {
            return Err(io::ErrorKind::ConnectionAborted.into());
        };
        let mut seal = |plaintext: &[u8]| {
            let (_, capacity) = out.split_at_mut(sealed);
            let written = traffic.encrypt(plaintext, capacity);
            sealed += written.map_err(|error| io::Error::other(error.to_string()))?;
            io::Result::Ok(())
        };

        // A long piece is encrypted from its own buffer. Short pieces are first gathered into
        // records of `PIECE_BYTES_MIN`, because every record has an overhead.
        gathered.clear();
        let mut left = total;
        for piece in pieces {
            let (mut piece, _) = piece.split_at(piece.len().min(left));
            left -= piece.len();
            while !piece.is_empty() {
                if gathered.is_empty() && piece.len() >= PIECE_BYTES_MIN {
                    let (record, rest) = piece.split_at(piece.len().min(RECORD_BYTES));
                    seal(record)?;
                    piece = rest;
                    continue;
                }
                let (head, rest) =
                    piece.split_at(piece.len().min(PIECE_BYTES_MIN - gathered.len()));
                gathered.extend_from_slice(head);
                piece = rest;
                if gathered.len() == PIECE_BYTES_MIN {
                    seal(gathered)?;
                    gathered.clear();
                }
            }
            if left == 0 {
                break;
            }
        }
        if !gathered.is_empty() {
            seal(gathered)?;
        }

        self.partial = partial;
        Ok(Encrypted {
            plaintext_bytes: total,
            ciphertext_bytes: sealed,
        })
    }
}

/// The server side of a TLS connection, for fuzz targets only.
#[cfg(feature = "fuzzing")]
pub struct TlsRecords(Records);

#[cfg(feature = "fuzzing")]
impl TlsRecords {
    /// Creates the state of a new connection.
    pub fn new(config: Arc<rustls::ServerConfig>) -> Self {
        Self(Records::new(config).expect("the TLS configuration is valid"))
    }

    /// Processes received bytes, appends the decrypted data to `plaintext`, and returns the bytes
    /// to send back.
    ///
    /// # Errors
    /// A TLS error, which ends the connection.
    pub fn receive(
        &mut self,
        received: &mut [u8],
        plaintext: &mut Vec<u8>,
    ) -> Result<Vec<u8>, rustls::Error> {
        self.0.receive(received, plaintext)?;
        Ok(std::mem::take(&mut self.0.control))
    }
}

impl Tls {
    /// Performs the server side of the TLS handshake. `owner` names the client's address in the
    /// queue for the worker threads.
    pub(crate) async fn accept(
        stream: &Stream,
        owner: Arc<str>,
        config: Arc<rustls::ServerConfig>,
        shared: Rc<TlsShared>,
    ) -> Result<Self, HandshakeError> {
        let rejected = |error: rustls::Error| HandshakeError::Rejected(error.to_string());
        let mut records = Records::new(config).map_err(rejected)?;
        let mut plaintext = Vec::new();
        let mut handshake_bytes = 0;
        loop {
            let mut received = vec![0; HANDSHAKE_READ_BYTES];
            let count = stream
                .read(&mut received)
                .await
                .map_err(|_| HandshakeError::Disconnected)?;
            received.truncate(count);
            if count == 0 {
                return Err(HandshakeError::Disconnected);
            }

            // Recognize a plaintext client by its first byte, and bound the size of the handshake.
            if handshake_bytes == 0
                && received
                    .first()
                    .is_some_and(|first| !FIRST_BYTES.contains(first))
            {
                return Err(HandshakeError::NotTls);
            }
            handshake_bytes += count;
            if handshake_bytes > HANDSHAKE_BYTES_MAX {
                return Err(HandshakeError::TooLong);
            }

            // Process the bytes on a worker thread. The state moves there and back.
            let process = move || {
                let outcome = records.receive(&mut received, &mut plaintext);
                if outcome.is_err() {
                    // Queue the alert that reports the error to the client.
                    let _sent = records.process(&mut [], &mut plaintext);
                }
                (records, plaintext, outcome)
            };
            let outcome;
            (records, plaintext, outcome) = shared.handshake_queue.run(&owner, process).await;

            // Send the server's part of the handshake, or the alert, before an error ends the
            // connection.
            if !records.control.is_empty() {
                let control = Bytes::from(std::mem::take(&mut records.control));
                let sent = stream.write_vectored_all(&[control]).await;
                sent.map_err(|_| HandshakeError::Disconnected)?;
            }
            if outcome.map_err(rejected)? == TlsProgress::Open
                && !records.connection.is_handshaking()
            {
                break;
            }
        }

        let inner = Inner {
            records,
            unread_plaintext: Bytes::from(plaintext),
            unsent: Bytes::new(),
            unreported_bytes: 0,
        };
        Ok(Self::attach(DetachedTls(inner), shared))
    }

    /// Returns the session with its buffered bytes, in a form that can be sent to another shard.
    pub(crate) fn detach(self) -> DetachedTls {
        DetachedTls(self.inner.into_inner())
    }

    /// Continues a session on the shard to which `shared` belongs.
    pub(crate) fn attach(DetachedTls(inner): DetachedTls, shared: Rc<TlsShared>) -> Self {
        Self {
            inner: RefCell::new(inner),
            large_step: LargeStep {
                shared: Rc::clone(&shared),
                is_counted: Cell::new(false),
            },
            shared,
        }
    }

    /// Returns the client's certificate, if it presented one.
    pub(crate) fn peer_certificate(&self) -> Option<CertificateDer<'static>> {
        let inner = self.inner.borrow();
        let chain = inner.records.connection.peer_certificates()?;
        chain.first().cloned()
    }

    /// Passes up to `bytes_max` decrypted bytes to `deliver`, and returns their number; zero means
    /// end of stream.
    pub(crate) fn poll_read(
        &self,
        stream: &Stream,
        cx: &mut Context<'_>,
        bytes_max: usize,
        deliver: impl FnOnce(&[u8]),
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.inner.borrow_mut();
        let inner = &mut *inner;
        let mut scratch = self.shared.scratch.borrow_mut();

        // Flush leftover TLS protocol messages. If `unreported_bytes` is nonzero, `unsent` holds
        // application data, which only `poll_write` may send because it reports the progress.
        if inner.unreported_bytes == 0
            && let Poll::Ready(Err(error)) = self.poll_flush(inner, stream, cx)
        {
            return Poll::Ready(Err(error));
        }

        loop {
            if !inner.unread_plaintext.is_empty() {
                let count = inner.unread_plaintext.len().min(bytes_max);
                deliver(inner.unread_plaintext.split_at(count).0);
                inner.unread_plaintext.advance(count);
                return Poll::Ready(Ok(count));
            }

            if inner.records.has_ended {
                return Poll::Ready(Ok(0));
            }

            // Receive and decrypt more records.
            scratch.resize(RECORD_BYTES + RECORD_OVERHEAD, 0);
            let count = match stream.poll_read(cx, &mut scratch) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Ok(0)),
                Poll::Ready(Ok(count)) => count,
                other => return other,
            };

            let (received, _) = scratch.split_at_mut(count);
            let mut plaintext = Vec::new();
            let outcome = inner.records.receive(received, &mut plaintext);
            inner.unread_plaintext = Bytes::from(plaintext);
            if let Err(error) = outcome {
                return Poll::Ready(Err(to_io_error(&error)));
            }

            // Respond to a key update even if there is no application data to send.
            if !inner.records.control.is_empty() && inner.unsent.is_empty() {
                inner.unsent = Bytes::from(std::mem::take(&mut inner.records.control));
                let _sent = self.poll_flush(inner, stream, cx);
            }
        }
    }

    /// Writes some of `pieces` and returns the number of their bytes that the socket accepted.
    /// Further bytes may already be encrypted, so the next call must pass the rest.
    pub(crate) fn poll_write(
        &self,
        stream: &Stream,
        cx: &mut Context<'_>,
        pieces: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.inner.borrow_mut();
        let inner = &mut *inner;

        // Encrypt a new step only when all of the previous step has been reported as written.
        if inner.unreported_bytes == 0 {
            ready!(self.poll_flush(inner, stream, cx))?;
            self.write_step(inner, stream, cx, pieces)?;
        }

        let flushed = self.poll_flush(inner, stream, cx)?;
        // Report the progress in plaintext bytes. For example, if 1,000 bytes were encrypted and
        // 300 bytes of ciphertext are still unsent, report 700 now and the rest in later calls.
        // Ciphertext is longer than its plaintext, so this never reports more than the socket has
        // accepted.
        let written = inner.unreported_bytes.saturating_sub(inner.unsent.len());
        inner.unreported_bytes -= written;
        if written > 0 || flushed.is_ready() {
            Poll::Ready(Ok(written))
        } else {
            Poll::Pending
        }
    }

    /// Encrypts the start of `pieces` and writes it. Only the bytes that the socket does not accept
    /// are copied, to `unsent`.
    fn write_step(
        &self,
        inner: &mut Inner,
        stream: &Stream,
        cx: &mut Context<'_>,
        pieces: &[impl Deref<Target = [u8]>],
    ) -> io::Result<()> {
        let is_large = self.shared.large_steps.get() < LARGE_STEPS_MAX;
        let step = if is_large {
            LARGE_STEP_BYTES
        } else {
            SMALL_STEP_BYTES
        };

        let mut gathered = self.shared.gathered.borrow_mut();
        let mut ciphertext = self.shared.ciphertext.borrow_mut();
        let mut plaintext = Vec::new();
        let encrypted =
            inner
                .records
                .encrypt(pieces, step, &mut gathered, &mut plaintext, &mut ciphertext)?;

        // Keep any plaintext that was received meanwhile for the next read.
        if !plaintext.is_empty() {
            let before = std::mem::take(&mut inner.unread_plaintext);
            inner.unread_plaintext = Bytes::from([&before[..], &plaintext].concat());
        }

        let (sealed, _) = ciphertext.split_at(encrypted.ciphertext_bytes);
        let sent = match stream.poll_write_vectored(cx, &[sealed]) {
            Poll::Ready(Ok(count)) => count,
            // An error is not lost: the flush of `unsent` hits it again and reports it.
            Poll::Ready(Err(_)) | Poll::Pending => 0,
        };
        inner.unsent = Bytes::copy_from_slice(sealed.split_at(sent).1);
        inner.unreported_bytes = encrypted.plaintext_bytes;
        Ok(())
    }

    /// Writes `unsent` to the socket, and keeps the shard's count of buffered large steps current.
    fn poll_flush(
        &self,
        inner: &mut Inner,
        stream: &Stream,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let was_large = self.large_step.is_counted.get()
            || inner.unsent.len() > SMALL_STEP_BYTES + SMALL_STEP_OVERHEAD;
        let polled = loop {
            if inner.unsent.is_empty() {
                break Poll::Ready(Ok(()));
            }
            match stream.poll_write_vectored(cx, std::slice::from_ref(&inner.unsent)) {
                Poll::Ready(Ok(count)) => inner.unsent.advance(count),
                Poll::Ready(Err(error)) => break Poll::Ready(Err(error)),
                Poll::Pending => break Poll::Pending,
            }
        };

        // A large buffer stays allocated until its last byte is sent.
        self.large_step.set(!inner.unsent.is_empty() && was_large);

        if inner.unsent.is_empty() {
            // Free the buffer.
            inner.unsent = Bytes::new();
        }
        polled
    }

    /// Returns the ciphertext bytes that the socket has not accepted yet.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.inner.borrow().unsent.len()
    }
}
