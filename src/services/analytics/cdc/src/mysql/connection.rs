//! A blocking connection with the text protocol.
//!
//! mysql_async would change the features of a dependency of glommio, and add a second set of root
//! certificates.

use std::io::{self, ErrorKind};
use std::time::Instant;

use bytes::BytesMut;
use mysql_common::auth::plugins::caching_sha2_password::scramble_sha256;
use mysql_common::auth::plugins::mysql_native_password::scramble_native;
use mysql_common::collations::CollationId;
use mysql_common::constants::{CapabilityFlags, Command};
use mysql_common::io::ParseBuf;
use mysql_common::packets::{
    AuthPlugin, AuthSwitchRequest, HandshakePacket, HandshakeResponse, SslRequest,
};
use mysql_common::proto::MySerialize;
use mysql_common::proto::codec::PacketCodec;
use tailwater_jobs::JobError;

use super::types::Cell;
use crate::Result;
use crate::endpoint::Endpoint;
use crate::transport::{
    CONNECT_TIMEOUT, MESSAGE_BYTES_MAX, QUERY_TIMEOUT, RESULT_BYTES_MAX, Transport,
};

/// The first bytes of packets, and of a value that is NULL.
const OK: u8 = 0;
const AUTH_MORE_DATA: u8 = 1;
const NULL: u8 = 0xfb;
const EOF_OR_AUTH_SWITCH: u8 = 0xfe;
const ERROR: u8 = 0xff;
/// The messages of `caching_sha2_password`.
const REQUEST_PUBLIC_KEY: u8 = 2;
const FAST_AUTH_SUCCESS: u8 = 3;
const PERFORM_FULL_AUTH: u8 = 4;
/// What the server's default key can encrypt.
const RSA_MESSAGE_BYTES_MAX: usize = 214;
/// The PEM of an RSA key of 8,192 bits is smaller.
const PUBLIC_KEY_BYTES_MAX: usize = 2048;

/// The settings that must not depend on the server's defaults. The stream waits while a query waits
/// for a lock, so that wait is brief.
const SETTINGS: &str = "SET NAMES utf8mb4, time_zone = '+00:00', autocommit = 1, \
                        sql_mode = 'ALLOW_INVALID_DATES', \
                        sql_select_limit = 18446744073709551615, sql_big_selects = 1, \
                        sql_quote_show_create = 1, lock_wait_timeout = 1, net_write_timeout = \
                        600, wait_timeout = 28800";

/// An error packet. Only after this kind of error can the connection be used again.
#[derive(Debug, thiserror::Error)]
#[error("{message} (error {code})")]
struct ServerError {
    code: u16,
    message: String,
}

/// Returns the number of an error that the server has sent.
pub(super) fn error_code(error: &io::Error) -> Option<u16> {
    Some(error.get_ref()?.downcast_ref::<ServerError>()?.code)
}

pub(super) fn failed(error: impl std::fmt::Display) -> JobError {
    JobError::Unavailable(format!("MySQL: {error}"))
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("a message is malformed")
}

pub(super) fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

/// Returns whether a packet ends a list. A row can start with the same byte, but is then longer.
pub(super) fn is_eof(packet: &[u8]) -> bool {
    packet.first() == Some(&EOF_OR_AUTH_SWITCH) && packet.len() < 9
}

/// Splits a row of a result.
pub(super) fn cells(packet: &[u8]) -> io::Result<Vec<Cell<'_>>> {
    let mut rest = ParseBuf(packet);
    let mut cells = Vec::new();
    while let Some(&first) = rest.0.first() {
        let value = rest.checked_eat_lenenc_str().ok_or_else(malformed)?;
        cells.push((first != NULL).then(|| value.into()));
    }
    Ok(cells)
}

pub(super) fn serialized(message: &impl MySerialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.serialize(&mut bytes);
    bytes
}

fn password_of(endpoint: &Endpoint) -> &str {
    endpoint.password.as_ref().map_or("", |secret| &secret.0)
}

/// Masks a password with the nonce, and encrypts the result with the server's RSA key.
fn encrypt_password(password: &[u8], nonce: &[u8], public_key: &[u8]) -> io::Result<Vec<u8>> {
    let pairs = password.iter().zip(nonce.iter().cycle());
    let masked = Vec::from_iter(pairs.map(|(byte, mask)| byte ^ mask));

    // The library may also panic if the key is invalid.
    match std::panic::catch_unwind(|| mysql_common::crypto::encrypt(&masked, public_key)) {
        Ok(Ok(encrypted)) => Ok(encrypted),
        _ => Err(malformed()),
    }
}

/// Returns the proof of the password that an authentication plugin expects.
fn scramble(plugin: &AuthPlugin<'_>, password: &str, nonce: &[u8]) -> io::Result<Vec<u8>> {
    let nonce = nonce.first_chunk().ok_or_else(malformed)?;
    let password = password.as_bytes();

    // The proof of an empty password is empty.
    match plugin {
        AuthPlugin::MysqlNativePassword => {
            Ok(scramble_native(nonce, password).map_or_default(Vec::from))
        }
        AuthPlugin::CachingSha2Password => {
            Ok(scramble_sha256(nonce, password).map_or_default(Vec::from))
        }
        _ => Err(io::Error::other(
            "the user must exist, and authenticate with caching_sha2_password or \
             mysql_native_password",
        )),
    }
}

pub(super) struct Connection {
    transport: Transport,
    codec: PacketCodec,
    /// The part of the next packet that has arrived.
    packet: Vec<u8>,
    pub(super) is_mariadb: bool,
    pub(super) version: (u16, u16, u16),
}

impl Connection {
    pub(super) fn open(endpoint: &Endpoint) -> Result<Self> {
        Self::try_open(endpoint).map_err(|error| {
            JobError::Unavailable(format!(
                "cannot connect to MySQL at {}:{}: {error}",
                endpoint.host, endpoint.port
            ))
        })
    }

    fn try_open(endpoint: &Endpoint) -> io::Result<Self> {
        let mut connection = Self {
            transport: Transport::connect(&endpoint.host, endpoint.port)?,
            codec: PacketCodec::default(),
            packet: Vec::new(),
            is_mariadb: false,
            version: (0, 0, 0),
        };

        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let nonce = connection.handshake(endpoint, deadline)?;
        connection.authenticate(endpoint, nonce, deadline)?;

        let time_limit = if connection.is_mariadb {
            "max_statement_time"
        } else {
            "max_execution_time"
        };
        connection.try_query::<0>(&format!("{SETTINGS}, {time_limit} = 0"))?;
        Ok(connection)
    }

    /// Responds to the server's greeting, and returns its nonce.
    fn handshake(&mut self, endpoint: &Endpoint, deadline: Instant) -> io::Result<Vec<u8>> {
        let packet = self.response(deadline)?;
        let greeting: HandshakePacket<'_> = ParseBuf(&packet).parse(())?;
        self.is_mariadb = greeting.server_version_str().contains("MariaDB");
        self.version = greeting
            .maria_db_server_version_parsed()
            .or(greeting.server_version_parsed())
            .unwrap_or_default();

        let mut flags = CapabilityFlags::CLIENT_LONG_PASSWORD
            | CapabilityFlags::CLIENT_PROTOCOL_41
            | CapabilityFlags::CLIENT_SECURE_CONNECTION
            | CapabilityFlags::CLIENT_TRANSACTIONS
            | CapabilityFlags::CLIENT_PLUGIN_AUTH;
        if endpoint.tls.is_some() {
            flags |= CapabilityFlags::CLIENT_SSL;
            let collation = CollationId::UTF8MB4_GENERAL_CI as u8;
            let request = SslRequest::new(flags, MESSAGE_BYTES_MAX as u32, collation);
            self.send(&serialized(&request))?;

            let is_offered = greeting
                .capabilities()
                .contains(CapabilityFlags::CLIENT_SSL);
            self.transport.start_tls(endpoint, is_offered)?;
        }

        // If the user has another plugin, the server requests a switch afterwards.
        let plugin = greeting
            .auth_plugin()
            .filter(|plugin| *plugin == AuthPlugin::CachingSha2Password)
            .unwrap_or(AuthPlugin::MysqlNativePassword);
        let proof = scramble(&plugin, password_of(endpoint), &greeting.nonce())?;
        let response = HandshakeResponse::new(
            Some(proof),
            self.version,
            Some(endpoint.user.as_bytes()),
            None::<&[u8]>,
            Some(plugin),
            flags,
            None,
            MESSAGE_BYTES_MAX as u32,
        );
        self.send(&serialized(&response))?;
        Ok(greeting.nonce())
    }

    /// Responds to the server's authentication requests until it accepts the user.
    fn authenticate(
        &mut self,
        endpoint: &Endpoint,
        mut nonce: Vec<u8>,
        deadline: Instant,
    ) -> io::Result<()> {
        let password = password_of(endpoint);
        let terminated = [password.as_bytes(), &[0]].concat();

        while Instant::now() < deadline {
            match &self.response(deadline)?[..] {
                [OK, ..] => return Ok(()),
                packet @ [EOF_OR_AUTH_SWITCH, ..] => {
                    let request: AuthSwitchRequest<'_> = ParseBuf(packet).parse(())?;
                    nonce = request.plugin_data().to_vec();
                    self.send(&scramble(&request.auth_plugin(), password, &nonce)?)?;
                }
                [AUTH_MORE_DATA, FAST_AUTH_SUCCESS] => {}
                [AUTH_MORE_DATA, PERFORM_FULL_AUTH] if endpoint.tls.is_some() => {
                    self.send(&terminated)?;
                }
                [AUTH_MORE_DATA, PERFORM_FULL_AUTH] if terminated.len() > RSA_MESSAGE_BYTES_MAX => {
                    return Err(io::Error::other("a password of this length needs TLS"));
                }
                [AUTH_MORE_DATA, PERFORM_FULL_AUTH] => self.send(&[REQUEST_PUBLIC_KEY])?,
                [AUTH_MORE_DATA, key @ ..] if key.len() <= PUBLIC_KEY_BYTES_MAX => {
                    self.send(&encrypt_password(&terminated, &nonce, key)?)?;
                }
                _ => return Err(malformed()),
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    fn send(&mut self, mut packet: &[u8]) -> io::Result<()> {
        let mut framed = BytesMut::new();
        self.codec
            .encode(&mut packet, &mut framed)
            .map_err(io::Error::other)?;
        self.transport.send(&framed)
    }

    pub(super) fn command(&mut self, packet: &[u8]) -> io::Result<()> {
        self.codec.reset_seq_id();
        self.send(packet)
    }

    /// Returns the next row or event, or `None` if it has not arrived by the deadline.
    pub(super) fn receive(&mut self, deadline: Instant) -> io::Result<Option<Vec<u8>>> {
        self.read(deadline, MESSAGE_BYTES_MAX)
    }

    fn response(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        self.read(deadline, RESULT_BYTES_MAX)?
            .ok_or_else(|| ErrorKind::TimedOut.into())
    }

    fn read(&mut self, deadline: Instant, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
        self.codec.max_allowed_packet = bytes_max;
        while !self
            .codec
            .decode(&mut self.transport.received, &mut self.packet)
            .map_err(io::Error::other)?
        {
            if !self.transport.fill(deadline)? {
                return Ok(None);
            }
        }

        let packet = std::mem::take(&mut self.packet);
        let [ERROR, low, high, rest @ ..] = &packet[..] else {
            return Ok(Some(packet));
        };

        // An SQLSTATE may precede the message.
        let message = rest
            .strip_prefix(b"#")
            .and_then(|state_and_message| state_and_message.get(5..))
            .unwrap_or(rest);
        Err(io::Error::other(ServerError {
            code: u16::from_le_bytes([*low, *high]),
            message: format!("{:.500}", String::from_utf8_lossy(message)),
        }))
    }

    /// Sends a statement, and returns whether rows follow.
    pub(super) fn start(&mut self, sql: &str) -> io::Result<bool> {
        self.command(&[&[Command::COM_QUERY as u8], sql.as_bytes()].concat())?;
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let has_rows = self.response(deadline)?.first() != Some(&OK);

        // The definitions of the columns come first.
        while has_rows && !is_eof(&self.response(deadline)?) {}
        Ok(has_rows)
    }

    /// Returns the next row of the result that [`Self::start`] has begun, or `None` at its end.
    pub(super) fn next_row(&mut self) -> io::Result<Option<Vec<u8>>> {
        let packet = self.receive(Instant::now() + QUERY_TIMEOUT)?;
        let packet = packet.ok_or(ErrorKind::TimedOut)?;
        Ok(Some(packet).filter(|packet| !is_eof(packet)))
    }

    /// Returns whether the connection can still be used after an error.
    pub(super) fn is_alive(&mut self) -> bool {
        let echo = self.try_query("SELECT 'alive'");
        echo.is_ok_and(|rows| rows == [["alive"]])
    }

    /// Returns the first `N` columns of a result. A NULL or missing value is empty.
    pub(super) fn try_query<const N: usize>(&mut self, sql: &str) -> io::Result<Vec<[String; N]>> {
        let has_rows = self.start(sql)?;
        let deadline = Instant::now() + QUERY_TIMEOUT;

        let mut rows = Vec::new();
        let mut bytes = 0;
        while has_rows
            && let packet = self.response(deadline)?
            && !is_eof(&packet)
        {
            bytes += packet.len() + size_of::<[String; N]>();
            if bytes > RESULT_BYTES_MAX {
                return Err(io::Error::other("the result of a query is too large"));
            }

            let mut rest = ParseBuf(&packet);
            rows.push(std::array::from_fn(|_| {
                let value = rest.checked_eat_lenenc_str().unwrap_or_default();
                String::from_utf8_lossy(value).into_owned()
            }));
        }
        Ok(rows)
    }

    pub(super) fn query<const N: usize>(&mut self, sql: &str) -> Result<Vec<[String; N]>> {
        self.try_query(sql).map_err(failed)
    }

    pub(super) fn query_one<const N: usize>(&mut self, sql: &str) -> Result<[String; N]> {
        self.query(sql)?
            .pop()
            .ok_or_else(|| failed(format!("{sql:.60} has no result")))
    }

    pub(super) fn execute(&mut self, sql: &str) -> Result<()> {
        self.query::<0>(sql).map(drop)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // This message only keeps a complaint out of the server's log.
        let _ = self.command(&[Command::COM_QUIT as u8]);
    }
}
