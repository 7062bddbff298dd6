//! The load generator's non-blocking connection, with optional TLS.
//!
//! The owner calls [`Connection::fill`] to read from the socket, and then [`Connection::take`]
//! until no complete length-prefixed frame is left.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, ensure};
use rustls::ClientConnection;
use tailwater_client::{Address, Config, Thread, block_on};

use super::frames::Api;

/// Initial size of the receive buffer. It grows for larger responses.
const INBOX_BYTES: usize = 64 << 10;
/// Maximum response size. A larger length prefix is treated as a protocol error.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// A socket with optional TLS and a buffer of received bytes.
pub struct Connection {
    /// The socket, for a poller.
    pub stream: TcpStream,
    tls: Option<Box<ClientConnection>>,
    /// The receive buffer. The bytes in `begin..end` have been received but not yet taken.
    inbox: Vec<u8>,
    begin: usize,
    end: usize,
}

impl Connection {
    /// Connects and switches the socket to non-blocking mode.
    pub fn open(addr: SocketAddr) -> anyhow::Result<Self> {
        let stream =
            TcpStream::connect(addr).with_context(|| format!("cannot connect to {addr}"))?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Self::of(stream))
    }

    /// Connects, performs the TLS handshake and SASL authentication if configured, and switches to
    /// non-blocking mode. Fails unless the broker supports `api`.
    pub(super) fn open_for(api: Api, broker: &Address, config: &Config) -> anyhow::Result<Self> {
        let thread = Thread::default();
        let opened = block_on(tailwater_client::Connection::open(&thread, broker, config))?;
        let Api { key, version } = api;
        ensure!(
            opened.supports_api(key, version),
            "{broker} does not support version {version} of API {key}"
        );

        let (stream, tls) = opened.into_parts();
        stream.set_nonblocking(true)?;
        Ok(Self {
            tls: tls.map(Box::new),
            ..Self::of(stream)
        })
    }

    /// Wraps a non-blocking socket.
    pub fn of(stream: TcpStream) -> Self {
        Self {
            stream,
            tls: None,
            inbox: vec![0; INBOX_BYTES],
            begin: 0,
            end: 0,
        }
    }

    /// Writes as much of `bytes` as fits and returns the count, which may be 0. With TLS, the
    /// ciphertext stays buffered until the next write or [`Connection::flush`].
    pub fn write(&mut self, bytes: &[u8]) -> anyhow::Result<usize> {
        if !self.flush()? {
            return Ok(0);
        }
        let written = match &mut self.tls {
            None => self.stream.write(bytes),
            Some(tls) => tls.writer().write(bytes),
        };
        match written {
            Ok(count) => Ok(count),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
            Err(error) => Err(error).context("writing to the broker"),
        }
    }

    /// Writes buffered TLS data and returns whether the socket accepted all of it.
    pub fn flush(&mut self) -> anyhow::Result<bool> {
        let Some(tls) = &mut self.tls else {
            return Ok(true);
        };
        while tls.wants_write() {
            match tls.write_tls(&mut self.stream) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error).context("writing to the broker"),
            }
        }
        Ok(true)
    }

    /// Reads once from the socket. Returns false if no data was available.
    pub fn fill(&mut self) -> anyhow::Result<bool> {
        self.reserve_buffer()?;
        let into = &mut self.inbox[self.end..];
        let read = match &mut self.tls {
            None => self.stream.read(into),
            Some(tls) => decrypted(&mut self.stream, tls, into),
        };
        match read {
            Ok(0) => Err(io::Error::other("the peer closed the connection").into()),
            Ok(count) => {
                self.end += count;
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error).context("reading from the broker"),
        }
    }

    /// Returns the next complete frame without its length prefix, if one is buffered.
    pub fn take(&mut self) -> Option<&[u8]> {
        let length = self.length()?;
        let begin = self.begin + 4;
        if self.end < begin + length {
            return None;
        }
        self.begin = begin + length;
        Some(&self.inbox[begin..begin + length])
    }

    /// Returns the length prefix of the next frame, if it has been received.
    fn length(&self) -> Option<usize> {
        let prefix = self.inbox[self.begin..self.end].first_chunk::<4>()?;
        Some(u32::from_be_bytes(*prefix) as usize)
    }

    /// Makes room for the rest of the next frame, and for at least one byte.
    fn reserve_buffer(&mut self) -> anyhow::Result<()> {
        if self.begin == self.end {
            self.begin = 0;
            self.end = 0;
        }

        let wanted = self.length().map_or(4096, |length| 4 + length);
        ensure!(
            wanted <= RESPONSE_BYTES_MAX,
            "frame of {wanted} bytes exceeds the size limit"
        );

        // Callers take complete frames before reading more, so free space can always be found:
        // after `end`, by compacting the buffer, or by growing it.
        if self.begin + wanted > self.inbox.len() || self.end == self.inbox.len() {
            self.inbox.copy_within(self.begin..self.end, 0);
            self.end -= self.begin;
            self.begin = 0;
            let least = wanted.max(self.end + 1).next_power_of_two();
            if least > self.inbox.len() {
                self.inbox.resize(least, 0);
            }
        }
        Ok(())
    }
}

/// Reads plaintext into `into`, reading and decrypting more of the socket as needed.
fn decrypted(
    stream: &mut TcpStream,
    tls: &mut ClientConnection,
    into: &mut [u8],
) -> io::Result<usize> {
    loop {
        match tls.reader().read(into) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            read => return read,
        }
        if tls.read_tls(stream)? == 0 {
            return Ok(0);
        }
        tls.process_new_packets().map_err(io::Error::other)?;
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rustls::{ServerConnection, StreamOwned};
    use tailwater_client::security::tls::{ClientAuth, ClientTls, Keystore, Secret, ServerTls};

    use super::*;
    use crate::generator::frames::PRODUCE;

    /// Echoes one frame, after a pause that lets the sender fill its socket buffer.
    fn echo(mut peer: impl Read + Write) -> io::Result<()> {
        let mut length = [0; 4];
        peer.read_exact(&mut length)?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        std::thread::sleep(std::time::Duration::from_millis(50));
        peer.read_exact(&mut frame)?;
        peer.write_all(&length)?;
        peer.write_all(&frame)?;
        peer.flush()
    }

    /// Responds to ApiVersions with Produce as the only API.
    fn greet(mut peer: impl Read + Write) -> io::Result<()> {
        let mut length = [0; 4];
        peer.read_exact(&mut length)?;
        let mut request = vec![0; u32::from_be_bytes(length) as usize];
        peer.read_exact(&mut request)?;
        peer.write_all(&[0, 0, 0, 16])?;
        peer.write_all(&request[4..8])?;
        peer.write_all(&[0, 0, 0, 0, 0, 1, 0, 0, 0, 7, 0, 7])?;
        peer.flush()
    }

    #[test]
    fn frame_larger_than_socket_buffers_round_trips_over_tls() {
        let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        let text = |text: String| Keystore::Text(Secret(text));
        let server = ServerTls {
            chain: text(made.cert.pem()),
            key: text(made.signing_key.serialize_pem()),
            key_password: None,
            trust: None,
            client_auth: ClientAuth::None,
            versions: Vec::new(),
            ciphers: Vec::new(),
        };
        let server = ServerConnection::new(server.load().unwrap()).unwrap();
        let client = ClientTls {
            trust: Some(text(made.cert.pem())),
            ..ClientTls::default()
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let peer = std::thread::spawn(move || {
            let mut peer = StreamOwned::new(server, listener.accept()?.0);
            greet(&mut peer)?;
            echo(&mut peer)
        });
        let broker: Address = addr.to_string().parse().unwrap();
        let mut config = Config::new(Vec::new());
        config.tls = Some(client.load().unwrap());
        let mut connection = Connection::open_for(PRODUCE, &broker, &config).unwrap();
        let body: Vec<u8> = (0..16 << 20).map(|at: u32| (at % 251) as u8).collect();
        let mut frame = u32::try_from(body.len()).unwrap().to_be_bytes().to_vec();
        frame.extend_from_slice(&body);
        let mut written = 0;
        let mut was_full = false;
        while written < frame.len() || !connection.flush().unwrap() {
            let count = connection.write(&frame[written..]).unwrap();
            was_full |= count == 0;
            written += count;
        }
        assert!(was_full, "expected 16 MiB to fill the socket buffer");
        let response = loop {
            connection.fill().unwrap();
            if let Some(response) = connection.take() {
                break response;
            }
        };
        assert!(response == body);
        peer.join().unwrap().unwrap();
    }
}
