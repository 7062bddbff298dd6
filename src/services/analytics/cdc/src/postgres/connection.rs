//! A blocking connection with the simple query protocol, which is the only one that replication
//! allows.
//!
//! tokio-postgres cannot replicate, and pg_walstream would change the features of `bytes` for every
//! build.

use std::io::{self, ErrorKind};
use std::time::Instant;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{DataRowBody, ErrorResponseBody, Header, Message};
use postgres_protocol::message::frontend;
use serde::de::DeserializeOwned;
use tailwater_jobs::JobError;

use crate::Result;
use crate::endpoint::Endpoint;
use crate::transport::{
    CONNECT_TIMEOUT, MESSAGE_BYTES_MAX, QUERY_TIMEOUT, RESULT_BYTES_MAX, Transport,
};

/// The tag of `CopyBothResponse`, which the library does not know.
const COPY_BOTH: u8 = b'W';

/// The settings that must not depend on the database's defaults.
const SETTINGS: [(&str, &str); 12] = [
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
    ("jit", "off"),
    ("idle_in_transaction_session_timeout", "0"),
];

/// A blocking connection to PostgreSQL. After an error, also one of a statement, it must not be
/// used again.
pub struct Connection {
    transport: Transport,
}

pub(super) fn failed(error: impl std::fmt::Display) -> JobError {
    JobError::Unavailable(format!("PostgreSQL: {error}"))
}

/// Returns the values of a row as text.
pub(super) fn texts(row: &DataRowBody) -> Result<Vec<Option<&str>>> {
    let text = |range| str::from_utf8(&row.buffer()[range]).map_err(io::Error::other);
    row.ranges()
        .map(|range| range.map(text).transpose())
        .collect()
        .map_err(failed)
}

fn password_of(endpoint: &Endpoint) -> io::Result<&[u8]> {
    match &endpoint.password {
        Some(secret) => Ok(secret.0.as_bytes()),
        None => Err(io::Error::other(
            "it needs a password; name one with --password-secret",
        )),
    }
}

fn server_error(body: &ErrorResponseBody) -> io::Error {
    // The message, its detail and its hint.
    let parts = body
        .fields()
        .filter(|field| Ok(b"MDH".contains(&field.type_())));
    let parts = parts.map(|field| Ok(String::from_utf8_lossy(field.value_bytes()).into_owned()));
    io::Error::other(parts.collect::<Vec<_>>().unwrap_or_default().join(". "))
}

impl Connection {
    pub(super) fn open(endpoint: &Endpoint, settings: &[(&str, &str)]) -> Result<Self> {
        Self::try_open(endpoint, settings).map_err(|error| {
            JobError::Unavailable(format!(
                "cannot connect to PostgreSQL at {}:{}: {error}",
                endpoint.host, endpoint.port
            ))
        })
    }

    fn try_open(endpoint: &Endpoint, settings: &[(&str, &str)]) -> io::Result<Self> {
        let mut connection = Self::connect(endpoint)?;

        let identity = [("user", &*endpoint.user), ("database", &endpoint.database)];
        let parameters = [&identity[..], &SETTINGS, settings].concat();
        connection.send(|out| frontend::startup_message(parameters, out))?;
        connection.authenticate(endpoint)?;
        Ok(connection)
    }

    fn connect(endpoint: &Endpoint) -> io::Result<Self> {
        let mut transport = Transport::connect(&endpoint.host, endpoint.port)?;
        if endpoint.tls.is_some() {
            let mut request = BytesMut::new();
            let deadline = Instant::now() + CONNECT_TIMEOUT;
            frontend::ssl_request(&mut request);
            transport.send(&request)?;
            while transport.received.is_empty() && transport.fill(deadline)? {}
            let is_offered = transport.received.split() == b"S"[..];
            transport.start_tls(endpoint, is_offered)?;
        }
        Ok(Self { transport })
    }

    fn authenticate(&mut self, endpoint: &Endpoint) -> io::Result<()> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut scram = None::<ScramSha256>;

        loop {
            match (self.response(deadline)?, &mut scram) {
                (Message::AuthenticationSasl(_), None) => {
                    let password = password_of(endpoint)?;
                    let exchange = ScramSha256::new(password, ChannelBinding::unsupported());
                    let first = scram.insert(exchange).message();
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
                    let hash = md5_hash(
                        endpoint.user.as_bytes(),
                        password_of(endpoint)?,
                        body.salt(),
                    );
                    self.send(|out| frontend::password_message(hash.as_bytes(), out))?;
                }
                (Message::AuthenticationCleartextPassword, None) if endpoint.is_trusted => {
                    let password = password_of(endpoint)?;
                    self.send(|out| frontend::password_message(password, out))?;
                }
                (Message::AuthenticationOk | Message::BackendKeyData(_), None) => {}
                (Message::ReadyForQuery(_), None) => return Ok(()),
                _ => {
                    return Err(io::Error::other(
                        "the authentication method must be scram-sha-256 or md5, or password with \
                         a verified certificate",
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
        self.transport.send(&message)
    }

    /// Sends statements without waiting for their results.
    pub(super) fn start(&mut self, sql: &str) -> Result<()> {
        self.send(|out| frontend::query(sql, out)).map_err(failed)
    }

    /// Returns the next message other than a notice, or `None` if it has not arrived by the
    /// deadline.
    pub(super) fn receive(&mut self, deadline: Instant) -> Result<Option<Message>> {
        self.read(deadline, MESSAGE_BYTES_MAX).map_err(failed)
    }

    fn response(&mut self, deadline: Instant) -> io::Result<Message> {
        self.read(deadline, RESULT_BYTES_MAX)?
            .ok_or_else(|| ErrorKind::TimedOut.into())
    }

    fn read(&mut self, deadline: Instant, bytes_max: usize) -> io::Result<Option<Message>> {
        loop {
            if let Some(header) = Header::parse(&self.transport.received)? {
                // The length in the header does not include the tag.
                let bytes = 1 + header.len() as usize;
                if bytes > bytes_max {
                    return Err(io::Error::other(format!(
                        "a message has {bytes} bytes, and the limit is {bytes_max}"
                    )));
                }
                if header.tag() == COPY_BOTH && bytes <= self.transport.received.len() {
                    drop(self.transport.received.split_to(bytes));
                    continue;
                }
            }

            match Message::parse(&mut self.transport.received)? {
                Some(Message::ErrorResponse(body)) => return Err(server_error(&body)),
                Some(Message::NoticeResponse(_) | Message::ParameterStatus(_)) => {}
                None if self.transport.fill(deadline)? => {}
                other => return Ok(other),
            }
        }
    }

    /// Returns the remaining rows of the statements that were started.
    pub(super) fn finish(&mut self) -> Result<Vec<DataRowBody>> {
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let mut rows = Vec::new();
        let mut bytes = 0;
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

    /// Runs statements, and returns their rows.
    pub fn execute(&mut self, sql: &str) -> Result<Vec<DataRowBody>> {
        self.start(sql)?;
        self.finish()
    }

    /// Returns the rows of a query, whose columns are the fields of `T`.
    pub fn query<T: DeserializeOwned>(&mut self, sql: &str) -> Result<Vec<T>> {
        self.value(&format!(
            "(SELECT coalesce(json_agg(r), '[]') FROM ({sql}) r)"
        ))
    }

    pub(super) fn query_one<T: DeserializeOwned>(&mut self, sql: &str) -> Result<T> {
        self.value(&format!("(SELECT r FROM ({sql}) r)"))
    }

    /// Evaluates an expression.
    pub fn value<T: DeserializeOwned>(&mut self, sql: &str) -> Result<T> {
        self.value_after("", sql)
    }

    /// Runs `statements`, which return no rows and each end with a semicolon, and evaluates an
    /// expression in the same round trip.
    pub(super) fn value_after<T: DeserializeOwned>(
        &mut self,
        statements: &str,
        sql: &str,
    ) -> Result<T> {
        let rows = self.execute(&format!("{statements} SELECT to_json({sql})"))?;
        let text = rows
            .first()
            .map(texts)
            .transpose()?
            .and_then(|mut row| row.pop()?);
        serde_json::from_str(text.unwrap_or("null")).map_err(failed)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // This message only keeps a complaint out of the server's log.
        let _ = self.send(|out| {
            frontend::terminate(out);
            Ok(())
        });
    }
}
