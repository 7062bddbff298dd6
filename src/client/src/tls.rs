//! TLS over any stream.
//!
//! rustls does no I/O itself. [`Tls::fill`] feeds it the bytes from the stream, and [`Tls::flush`]
//! sends the records that it has produced. [`Transport`] hides from the connection whether a stream
//! is encrypted.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::Stream;

/// The receive buffer size, which fits the largest TLS record with its header.
const RECEIVE_BUFFER_BYTES: usize = 17 << 10;
/// The unread plaintext above which rustls refuses more input.
const PLAINTEXT_BYTES_MAX: usize = 16 << 10;

/// The plaintext or TLS stream of a connection.
#[derive(Debug)]
pub(crate) enum Transport<S> {
    /// A plaintext stream.
    Plain(S),
    /// A TLS stream.
    Tls(Box<Tls<S>>),
}

/// An encrypted stream.
#[derive(Debug)]
pub(crate) struct Tls<S> {
    stream: S,
    connection: ClientConnection,
    /// The buffer for encrypted bytes from the stream.
    received: Vec<u8>,
    /// The part of `received` that waits until the plaintext before it has been read.
    unread: std::ops::Range<usize>,
}

fn broken(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("TLS: {error}"))
}

impl<S: Stream> Tls<S> {
    /// Performs the TLS handshake with the server `host`.
    pub(crate) async fn open(
        stream: S,
        config: Arc<ClientConfig>,
        host: &str,
        timeout: Duration,
    ) -> io::Result<Self> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))?;
        let mut tls = Self {
            stream,
            connection: ClientConnection::new(config, name).map_err(broken)?,
            received: vec![0; RECEIVE_BUFFER_BYTES],
            unread: 0..0,
        };

        while tls.connection.is_handshaking() {
            tls.flush(timeout).await?;
            if tls.connection.is_handshaking() && tls.fill(timeout).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        tls.flush(timeout).await?;
        Ok(tls)
    }

    /// Returns the stream and the TLS state. The caller must have read all responses first, because
    /// received bytes that rustls has not consumed yet are dropped.
    pub(crate) fn into_parts(self) -> (S, ClientConnection) {
        (self.stream, self.connection)
    }

    /// Sends the TLS records that rustls has produced.
    async fn flush(&mut self, timeout: Duration) -> io::Result<()> {
        let mut records = Vec::new();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut records)?;
        }
        if records.is_empty() {
            Ok(())
        } else {
            self.stream.send(&records, timeout).await
        }
    }

    /// Reads from the stream into the TLS state. Returns the number of bytes read, or 0 at end of
    /// stream.
    async fn fill(&mut self, timeout: Duration) -> io::Result<usize> {
        // Read from the stream only when rustls has consumed all earlier bytes.
        if self.unread.is_empty() {
            self.unread = 0..self.stream.receive(&mut self.received, timeout).await?;
        }
        let count = self.unread.len();

        // Decrypt until the bytes are used up, or rustls holds as much plaintext as it accepts.
        while !self.unread.is_empty() {
            let mut rest = self.received.get(self.unread.clone()).unwrap_or_default();
            match self.connection.read_tls(&mut rest)? {
                // rustls takes nothing after `close_notify`, so discard the rest.
                0 => self.unread = 0..0,
                taken => self.unread.start += taken,
            }
            match self.connection.process_new_packets() {
                Ok(state) if state.plaintext_bytes_to_read() >= PLAINTEXT_BYTES_MAX => break,
                Ok(_) => {}
                Err(error) => {
                    // Send the TLS alert on a best-effort basis.
                    let _alert = self.flush(timeout).await;
                    return Err(broken(error));
                }
            }
        }
        Ok(count)
    }
}

impl<S: Stream> Stream for Transport<S> {
    async fn send(&mut self, mut bytes: &[u8], timeout: Duration) -> io::Result<()> {
        let tls = match self {
            Self::Plain(stream) => return stream.send(bytes, timeout).await,
            Self::Tls(tls) => tls,
        };

        // rustls buffers only a limited amount, so alternate between encrypting and sending.
        while !bytes.is_empty() {
            let taken = tls.connection.writer().write(bytes)?;
            bytes = bytes.get(taken..).unwrap_or_default();
            tls.flush(timeout).await?;
        }
        Ok(())
    }

    async fn receive(&mut self, into: &mut [u8], timeout: Duration) -> io::Result<usize> {
        let tls = match self {
            Self::Plain(stream) => return stream.receive(into, timeout).await,
            Self::Tls(tls) => tls,
        };
        loop {
            match tls.connection.reader().read(into) {
                // No plaintext is buffered, so read more below.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // Treat a missing `close_notify` as end of stream. Length-prefixed frames reveal
                // truncation anyway.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                read => return read,
            }

            if tls.fill(timeout).await? == 0 {
                return Ok(0);
            }
            // A TLS key update requires a reply.
            tls.flush(timeout).await?;
        }
    }
}
