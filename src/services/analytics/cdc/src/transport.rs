//! A blocking TCP connection that can switch to TLS, and the limits on a database's responses.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use socket2::{SockRef, TcpKeepalive};

use crate::endpoint::Endpoint;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Limits on a row or a change, and on the result of a query of the catalog.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 << 20;
pub(crate) const RESULT_BYTES_MAX: usize = 4 << 20;
const READ_BYTES: usize = 64 << 10;

trait ByteStream: Read + Write + Send {}
impl<T: Read + Write + Send> ByteStream for T {}

/// A blocking connection with time limits.
pub struct Transport {
    /// The socket below `stream`, for its timeout.
    socket: TcpStream,
    stream: Box<dyn ByteStream>,
    /// The bytes that have arrived, and that the caller has not removed yet.
    pub received: BytesMut,
    chunk: Vec<u8>,
}

impl Transport {
    /// Connects without TLS.
    ///
    /// # Errors
    /// No address of the host accepts the connection in time.
    pub fn connect(host: &str, port: u16) -> io::Result<Self> {
        let mut connected = Err(ErrorKind::AddrNotAvailable.into());
        for address in (host, port).to_socket_addrs()? {
            connected = connected
                .or_else(|_: io::Error| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
        }
        let socket = connected?;
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(QUERY_TIMEOUT))?;
        SockRef::from(&socket).set_tcp_keepalive(
            &TcpKeepalive::new()
                .with_time(KEEPALIVE_INTERVAL)
                .with_interval(KEEPALIVE_INTERVAL),
        )?;
        Ok(Self {
            stream: Box::new(socket.try_clone()?),
            socket,
            received: BytesMut::new(),
            chunk: vec![0; READ_BYTES],
        })
    }

    pub(crate) fn start_tls(&mut self, endpoint: &Endpoint, is_offered: bool) -> io::Result<()> {
        // Bytes from before the handshake would pass for the verified server's.
        let Some(config) = endpoint
            .tls
            .clone()
            .filter(|_| is_offered && self.received.is_empty())
        else {
            return Err(io::Error::other(
                "it does not offer TLS; to connect without, add ?sslmode=disable to the URL",
            ));
        };
        self.handshake(&endpoint.host, config).map_err(|error| {
            io::Error::other(format!(
                "TLS failed: {error}; check the host name and --ca-secret"
            ))
        })
    }

    /// Switches to TLS.
    ///
    /// # Errors
    /// The handshake fails or times out.
    pub fn handshake(&mut self, host: &str, config: Arc<ClientConfig>) -> io::Result<()> {
        let name = host.to_owned().try_into().map_err(io::Error::other)?;
        let mut tls = ClientConnection::new(config, name).map_err(io::Error::other)?;
        self.socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        tls.complete_io(&mut self.socket)?;
        self.stream = Box::new(StreamOwned::new(tls, self.socket.try_clone()?));
        Ok(())
    }

    /// Sends all of `bytes`.
    ///
    /// # Errors
    /// The connection has failed, or the server has stopped reading.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()
    }

    /// Waits for more bytes. Returns false if the deadline has passed.
    ///
    /// # Errors
    /// The connection has failed or is closed.
    pub fn fill(&mut self, deadline: Instant) -> io::Result<bool> {
        let wait = deadline.saturating_duration_since(Instant::now());
        if wait.is_zero() {
            return Ok(false);
        }
        self.socket.set_read_timeout(Some(wait))?;
        match self.stream.read(&mut self.chunk) {
            Ok(count @ 1..) => self.received.extend_from_slice(&self.chunk[..count]),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
            _ => return Err(io::Error::other("the server has closed the connection")),
        }
        Ok(true)
    }
}
