//! A blocking connection with the simple query protocol, which is the only one that replication allows.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{DataRowBody, ErrorResponseBody, Header, Message};
use postgres_protocol::message::frontend;
use rustls::{ClientConnection, StreamOwned};
use serde::de::DeserializeOwned;
use socket2::{SockRef, TcpKeepalive};
use tailwater_jobs::JobError;

use super::Database;
use crate::Result;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Limits on a row or a change, and on the result of a query of the catalog.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
const RESULT_BYTES_MAX: usize = 4 << 20;
const READ_BYTES: usize = 64 << 10;
/// The tag of `CopyBothResponse`, which the library does not know.
const COPY_BOTH: u8 = b'W';

/// The settings that must not depend on the database's defaults.
const SETTINGS: [(&str, &str); 11] = [
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "iso_8601"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    ("extra_float_digits", "3"),
    ("search_path", "pg_catalog"),
    // A policy then fails a snapshot instead of hiding rows.
    ("row_security", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
];

trait Transport: Read + Write {}
impl<T: Read + Write> Transport for T {}

/// After an error it must not be used again.
pub(crate) struct Connection {
    /// The socket below `transport`, for its timeout.
    socket: TcpStream,
    transport: Box<dyn Transport>,
    received: BytesMut,
    chunk: Vec<u8>,
}

pub(super) fn failed(error: impl std::fmt::Display) -> JobError {
    JobError::Unavailable(format!("PostgreSQL: {error}"))
}

/// Returns the values of a row as text.
pub(super) fn texts(row: &DataRowBody) -> Result<Vec<Option<&str>>> {
    let text = |range| str::from_utf8(&row.buffer()[range]).map_err(io::Error::other);
    row.ranges()
        .map(|it| it.map(text).transpose())
        .collect()
        .map_err(failed)
}

fn server_error(body: &ErrorResponseBody) -> io::Error {
    // The message, its detail and its hint.
    let parts = body.fields().filter(|it| Ok(b"MDH".contains(&it.type_())));
    let parts = parts.map(|it| Ok(String::from_utf8_lossy(it.value_bytes()).into_owned()));
    io::Error::other(parts.collect::<Vec<_>>().unwrap_or_default().join(". "))
}

impl Connection {
    pub(super) fn open(database: &Database, settings: &[(&str, &str)]) -> Result<Self> {
        let opened = Self::connect(database).and_then(|mut connection| {
            let login = [("user", &*database.user), ("database", &database.name)];
            connection.send(|out| {
                frontend::startup_message([&login[..], &SETTINGS, settings].concat(), out)
            })?;
            connection.authenticate(database).map(|()| connection)
        });
        opened.map_err(|error| {
            JobError::Unavailable(format!(
                "cannot connect to PostgreSQL at {}:{}: {error}",
                database.host, database.port
            ))
        })
    }

    fn connect(database: &Database) -> io::Result<Self> {
        let addresses = (&*database.host, database.port).to_socket_addrs()?;
        let mut connected = Err(ErrorKind::AddrNotAvailable.into());
        for address in addresses {
            connected = connected
                .or_else(|_: io::Error| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
        }
        let mut socket = connected?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        socket.set_write_timeout(Some(QUERY_TIMEOUT))?;
        SockRef::from(&socket).set_tcp_keepalive(
            &TcpKeepalive::new()
                .with_time(KEEPALIVE_INTERVAL)
                .with_interval(KEEPALIVE_INTERVAL),
        )?;
        let mut transport: Box<dyn Transport> = Box::new(socket.try_clone()?);
        if let Some(config) = &database.tls {
            let (mut request, mut response) = (BytesMut::new(), [0]);
            frontend::ssl_request(&mut request);
            socket.write_all(&request)?;
            socket.read_exact(&mut response)?;
            if response != *b"S" {
                return Err(io::Error::other(
                    "it does not offer TLS; to connect without, add ?sslmode=disable to the URL",
                ));
            }
            let name = database.host.clone().try_into().map_err(io::Error::other)?;
            let mut tls =
                ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
            tls.complete_io(&mut socket).map_err(|error| {
                io::Error::other(format!(
                    "TLS failed: {error}; check the host name and --ca-secret"
                ))
            })?;
            transport = Box::new(StreamOwned::new(tls, transport));
        }
        Ok(Self {
            socket,
            transport,
            received: BytesMut::new(),
            chunk: vec![0; READ_BYTES],
        })
    }

    fn authenticate(&mut self, database: &Database) -> io::Result<()> {
        let password = || {
            database
                .password
                .as_ref()
                .map(|it| it.0.as_bytes())
                .ok_or_else(|| {
                    io::Error::other("it needs a password; name one with --password-secret")
                })
        };
        let (deadline, mut scram) = (Instant::now() + CONNECT_TIMEOUT, None::<ScramSha256>);
        loop {
            match (self.response(deadline)?, &mut scram) {
                (Message::AuthenticationSasl(_), None) => {
                    let first = scram
                        .insert(ScramSha256::new(password()?, ChannelBinding::unsupported()))
                        .message();
                    self.send(|out| frontend::sasl_initial_response(SCRAM_SHA_256, first, out))?;
                }
                (Message::AuthenticationSaslContinue(body), Some(exchange)) => {
                    exchange.update(body.data())?;
                    self.send(|out| frontend::sasl_response(exchange.message(), out))?;
                }
                (Message::AuthenticationSaslFinal(body), Some(exchange)) => {
                    exchange.finish(body.data())?;
                    scram = None;
                }
                (Message::AuthenticationMd5Password(body), None) => {
                    let hash = md5_hash(database.user.as_bytes(), password()?, body.salt());
                    self.send(|out| frontend::password_message(hash.as_bytes(), out))?;
                }
                (Message::AuthenticationCleartextPassword, None) if database.is_trusted => {
                    self.send(|out| frontend::password_message(password()?, out))?
                }
                (Message::AuthenticationOk | Message::BackendKeyData(_), None) => {}
                (Message::ReadyForQuery(_), None) => return Ok(()),
                _ => {
                    return Err(io::Error::other(
                        "the authentication method must be scram-sha-256 or md5, or password with a verified certificate",
                    ));
                }
            }
        }
    }

    pub(super) fn send(
        &mut self,
        write: impl FnOnce(&mut BytesMut) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut message = BytesMut::new();
        write(&mut message)?;
        self.transport.write_all(&message)?;
        self.transport.flush()
    }

    /// Sends statements without waiting for their results.
    pub(super) fn start(&mut self, sql: &str) -> Result<()> {
        self.send(|out| frontend::query(sql, out)).map_err(failed)
    }

    /// Returns the next message other than a notice, or `None` if it has not arrived by the deadline.
    pub(super) fn receive(&mut self, deadline: Instant) -> Result<Option<Message>> {
        self.read(deadline, MESSAGE_BYTES_MAX).map_err(failed)
    }

    fn response(&mut self, deadline: Instant) -> io::Result<Message> {
        self.read(deadline, RESULT_BYTES_MAX)?
            .ok_or_else(|| ErrorKind::TimedOut.into())
    }

    fn read(&mut self, deadline: Instant, bytes_max: usize) -> io::Result<Option<Message>> {
        loop {
            match Header::parse(&self.received)?.map(|it| (it.tag(), 1 + it.len() as usize)) {
                Some((_, bytes)) if bytes > bytes_max => {
                    return Err(io::Error::other(format!(
                        "a message has {bytes} bytes, and the limit is {bytes_max}"
                    )));
                }
                Some((COPY_BOTH, bytes)) if bytes <= self.received.len() => {
                    drop(self.received.split_to(bytes))
                }
                _ => match Message::parse(&mut self.received)? {
                    Some(Message::ErrorResponse(body)) => return Err(server_error(&body)),
                    Some(Message::NoticeResponse(_) | Message::ParameterStatus(_)) => {}
                    None if self.fill(deadline)? => {}
                    other => return Ok(other),
                },
            }
        }
    }

    /// Waits for more bytes. Returns false if the deadline has passed.
    fn fill(&mut self, deadline: Instant) -> io::Result<bool> {
        let wait = deadline.saturating_duration_since(Instant::now());
        if wait.is_zero() {
            return Ok(false);
        }
        self.socket.set_read_timeout(Some(wait))?;
        match self.transport.read(&mut self.chunk) {
            Ok(count @ 1..) => self.received.extend_from_slice(&self.chunk[..count]),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
            _ => return Err(io::Error::other("the server has closed the connection")),
        }
        Ok(true)
    }

    /// Returns the remaining rows of the statements that were started.
    pub(super) fn finish(&mut self) -> Result<Vec<DataRowBody>> {
        let (deadline, mut rows, mut bytes) = (Instant::now() + QUERY_TIMEOUT, Vec::new(), 0);
        while bytes <= RESULT_BYTES_MAX {
            match self.response(deadline).map_err(failed)? {
                Message::DataRow(row) => {
                    bytes += size_of_val(&row) + row.buffer().len();
                    rows.push(row);
                }
                Message::ReadyForQuery(_) => return Ok(rows),
                _ => {}
            }
        }
        Err(failed("the result of a query is too large"))
    }

    pub(super) fn execute(&mut self, sql: &str) -> Result<Vec<DataRowBody>> {
        self.start(sql)?;
        self.finish()
    }

    /// Returns the rows of a query, whose columns are the fields of `T`.
    pub(super) fn query<T: DeserializeOwned>(&mut self, sql: &str) -> Result<Vec<T>> {
        self.value(&format!(
            "(SELECT coalesce(json_agg(r), '[]') FROM ({sql}) r)"
        ))
    }

    pub(super) fn query_one<T: DeserializeOwned>(&mut self, sql: &str) -> Result<T> {
        self.value(&format!("(SELECT r FROM ({sql}) r)"))
    }

    /// Evaluates an expression.
    pub(super) fn value<T: DeserializeOwned>(&mut self, sql: &str) -> Result<T> {
        let rows = self.execute(&format!("SELECT to_json({sql})"))?;
        let text = rows
            .first()
            .map(texts)
            .transpose()?
            .and_then(|mut it| it.pop()?);
        serde_json::from_str(text.unwrap_or("null")).map_err(failed)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // This only keeps a complaint out of the server's log.
        let _ = self.send(|out| {
            frontend::terminate(out);
            Ok(())
        });
    }
}
