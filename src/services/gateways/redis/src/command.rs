//! The Redis commands that the gateway supports, and their syntax.
//!
//! A connection calls [`Command::parse`] for each request. It matches the request's name and number
//! of arguments, and converts the arguments. It checks everything that needs no broker, so that a
//! malformed command is rejected before it can enter a transaction.

use std::time::Duration;

use bytes::Bytes;

use crate::error::{RedisError, Result, printable};
use crate::pubsub::SubscriptionKind;
use crate::resp::{Protocol, number};
use crate::stream::{
    Query, RangeQuery, ReadRequest, ReadStart, StreamName, offset_range, to_record,
};
use crate::write::{Destination, Write};

#[cfg(test)]
pub(crate) mod tests;

/// The longest name of a channel or a client.
const NAME_BYTES_MAX: usize = 1024;
const READ_STREAMS_MAX: usize = 64;

/// A parsed request.
pub(crate) enum Command {
    /// `PUBLISH` or `XADD`.
    Write(Write),
    /// `XLEN`, `XRANGE` or `XREVRANGE`.
    Query(StreamName, Query),
    Read(ReadRequest),
    Subscribe(SubscriptionKind, Vec<String>),
    Unsubscribe(SubscriptionKind, Vec<String>),
    Multi,
    Exec,
    Discard,
    Auth(Credentials),
    Hello(Hello),
    Ping(Option<Bytes>),
    Echo(Bytes),
    Info,
    ClientId,
    GetName,
    SetName(String),
    SetLibraryName(String),
    SetLibraryVersion(String),
    /// `SELECT 0`.
    Select,
    Reset,
    Quit,
}

/// A user name, and a password or a token.
#[derive(Default)]
pub(crate) struct Credentials {
    pub(crate) user: String,
    pub(crate) password: String,
}

/// The arguments of `HELLO`.
#[derive(Default)]
pub(crate) struct Hello {
    pub(crate) protocol: Option<Protocol>,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) name: Option<String>,
}

impl Command {
    /// Parses a request, whose first argument is the command's name in any case.
    pub(crate) fn parse(request: &[Bytes]) -> Result<Self> {
        use SubscriptionKind::{Channel, Pattern};
        let (given_name, arguments) = request.split_first().ok_or(RedisError::Syntax)?;
        let name = keyword(given_name);

        Ok(match (name.as_str(), arguments) {
            ("publish", [channel, message]) => {
                Self::Write(Write::message(bounded_name(channel)?, message.clone()))
            }
            ("xadd", [stream, rest @ ..]) if rest.len() >= 3 => {
                Self::Write(parse_add(stream, rest)?)
            }
            ("xlen", [stream]) => Self::Query(StreamName::parse(stream)?, Query::Length),
            ("xrange", [stream, first, last, options @ ..])
            | ("xrevrange", [stream, last, first, options @ ..]) => {
                let range = RangeQuery {
                    offsets: offset_range(first, last)?,
                    count: parse_count(options)?,
                    is_reversed: name == "xrevrange",
                };
                Self::Query(StreamName::parse(stream)?, Query::Range(range))
            }
            ("xread", [_, _, _, ..]) => Self::Read(parse_read(arguments)?),
            ("subscribe", [_, ..]) => Self::Subscribe(Channel, channel_names(arguments)?),
            ("psubscribe", [_, ..]) => Self::Subscribe(Pattern, channel_names(arguments)?),
            ("unsubscribe", _) => Self::Unsubscribe(Channel, channel_names(arguments)?),
            ("punsubscribe", _) => Self::Unsubscribe(Pattern, channel_names(arguments)?),
            ("multi", []) => Self::Multi,
            ("exec", []) => Self::Exec,
            ("discard", []) => Self::Discard,
            ("auth", [password]) => Self::Auth(credentials(b"default", password)?),
            ("auth", [user, password]) => Self::Auth(credentials(user, password)?),
            ("hello", []) => Self::Hello(Hello::default()),
            ("hello", [version, options @ ..]) => Self::Hello(parse_hello(version, options)?),
            ("ping", [] | [_]) => Self::Ping(arguments.first().cloned()),
            ("echo", [text]) => Self::Echo(text.clone()),
            ("info", _) => Self::Info,
            ("client", [subcommand, rest @ ..]) => parse_client(subcommand, rest)?,
            ("select", [index]) if integer(index)? == 0 => Self::Select,
            ("select", [_]) => return Err(RedisError::Invalid("DB index is out of range")),
            ("reset", []) => Self::Reset,
            ("quit", _) => Self::Quit,
            // A supported command that no arm above has matched has the wrong number of arguments.
            (
                "publish" | "xadd" | "xlen" | "xrange" | "xrevrange" | "xread" | "subscribe"
                | "psubscribe" | "multi" | "exec" | "discard" | "auth" | "ping" | "echo" | "client"
                | "select" | "reset",
                _,
            ) => return Err(RedisError::Arity(name)),
            _ => return Err(RedisError::UnknownCommand(printable(given_name))),
        })
    }

    pub(crate) fn is_allowed_before_authentication(&self) -> bool {
        match self {
            Self::Hello(hello) => hello.credentials.is_some(),
            other => matches!(other, Self::Auth(_) | Self::Reset | Self::Quit),
        }
    }

    /// Returns whether a client that has subscriptions may send the command with RESP2. That
    /// protocol allows only a few commands, because the client cannot tell replies from messages.
    pub(crate) fn is_allowed_while_subscribed(&self) -> bool {
        matches!(
            self,
            Self::Subscribe(..) | Self::Unsubscribe(..) | Self::Ping(_) | Self::Reset | Self::Quit
        )
    }

    /// Returns whether the command is executed at once after `MULTI`, instead of being queued.
    pub(crate) fn controls_transaction(&self) -> bool {
        matches!(
            self,
            Self::Multi | Self::Exec | Self::Discard | Self::Reset | Self::Quit
        )
    }
}

/// Returns the name of a command or an option in lowercase, for matching.
fn keyword(bytes: &[u8]) -> String {
    let mut text = printable(bytes);
    text.make_ascii_lowercase();
    text
}

fn integer(bytes: &[u8]) -> Result<i64> {
    number(bytes).ok_or(RedisError::Invalid(
        "value is not an integer or out of range",
    ))
}

fn text(bytes: &[u8]) -> Result<String> {
    String::from_utf8(bytes.to_vec())
        .map_err(|_| RedisError::Invalid("names and passwords must be UTF-8"))
}

/// Parses the name of a channel or a client, which has at most [`NAME_BYTES_MAX`] bytes.
fn bounded_name(bytes: &[u8]) -> Result<String> {
    if bytes.len() > NAME_BYTES_MAX {
        return Err(RedisError::Limit(
            NAME_BYTES_MAX,
            "bytes are allowed in a name",
        ));
    }
    text(bytes)
}

fn channel_names(arguments: &[Bytes]) -> Result<Vec<String>> {
    arguments.iter().map(|name| bounded_name(name)).collect()
}

fn client_name(bytes: &[u8]) -> Result<String> {
    if !bytes.iter().all(u8::is_ascii_graphic) {
        return Err(RedisError::Invalid(
            "Client names cannot contain spaces, newlines or special characters.",
        ));
    }
    bounded_name(bytes)
}

fn credentials(user: &[u8], password: &[u8]) -> Result<Credentials> {
    Ok(Credentials {
        user: text(user)?,
        password: text(password)?,
    })
}

/// Consumes an argument that must be present.
fn take<'a>(arguments: &mut &'a [Bytes]) -> Result<&'a [u8]> {
    let first = arguments.split_off_first().ok_or(RedisError::Syntax)?;
    Ok(&first[..])
}

/// Parses `HELLO version [AUTH user password] [SETNAME name]`.
fn parse_hello(version: &[u8], mut options: &[Bytes]) -> Result<Hello> {
    let protocol = match integer(version)? {
        2 => Protocol::Resp2,
        3 => Protocol::Resp3,
        _ => return Err(RedisError::NoProto),
    };

    let mut hello = Hello {
        protocol: Some(protocol),
        ..Hello::default()
    };
    while let Some(option) = options.split_off_first() {
        match keyword(option).as_str() {
            "auth" => {
                let user = take(&mut options)?;
                let password = take(&mut options)?;
                hello.credentials = Some(credentials(user, password)?);
            }
            "setname" => hello.name = Some(client_name(take(&mut options)?)?),
            _ => return Err(RedisError::Syntax),
        }
    }
    Ok(hello)
}

/// Parses a subcommand of `CLIENT`.
fn parse_client(subcommand: &[u8], arguments: &[Bytes]) -> Result<Command> {
    Ok(match (keyword(subcommand).as_str(), arguments) {
        ("id", []) => Command::ClientId,
        ("getname", []) => Command::GetName,
        ("setname", [name]) => Command::SetName(client_name(name)?),
        ("setinfo", [attribute, value]) => match keyword(attribute).as_str() {
            "lib-name" => Command::SetLibraryName(client_name(value)?),
            "lib-ver" => Command::SetLibraryVersion(client_name(value)?),
            _ => return Err(RedisError::Syntax),
        },
        (name @ ("id" | "getname" | "setname" | "setinfo"), _) => {
            return Err(RedisError::Arity(format!("client|{name}")));
        }
        _ => return Err(RedisError::UnknownSubcommand(printable(subcommand))),
    })
}

/// Parses the arguments of `XADD stream [NOMKSTREAM] * field value [field value ...]`.
fn parse_add(stream: &[u8], mut arguments: &[Bytes]) -> Result<Write> {
    // The options end at the ID, which must be `*`.
    let mut may_create = true;
    loop {
        match keyword(take(&mut arguments)?).as_str() {
            "*" => break,
            "nomkstream" => may_create = false,
            "maxlen" | "minid" => {
                return Err(RedisError::Invalid(
                    "MAXLEN and MINID are not supported: set the topic's retention.bytes or \
                     retention.ms",
                ));
            }
            _ => {
                return Err(RedisError::Invalid(
                    "explicit IDs are not supported, because an ID is an offset: use *",
                ));
            }
        }
    }

    let (fields, unpaired) = arguments.as_chunks::<2>();
    if fields.is_empty() || !unpaired.is_empty() {
        return Err(RedisError::Arity("xadd".to_owned()));
    }
    if fields.iter().any(|[name, _]| str::from_utf8(name).is_err()) {
        return Err(RedisError::Invalid(
            "field names must be UTF-8, because they become Kafka headers",
        ));
    }

    Ok(Write {
        destination: Destination::Stream(StreamName::parse(stream)?),
        record: to_record(fields),
        may_create,
    })
}

/// Parses the optional `COUNT n` of a range. A negative count means 0.
fn parse_count(options: &[Bytes]) -> Result<usize> {
    match options {
        [] => Ok(usize::MAX),
        [option, count] if keyword(option) == "count" => Ok(integer(count)?.max(0) as usize),
        _ => Err(RedisError::Syntax),
    }
}

/// Parses the arguments of `XREAD [COUNT n] [BLOCK ms] STREAMS stream... id...`. A count of 0 means
/// no limit, and `BLOCK 0` waits forever.
fn parse_read(mut arguments: &[Bytes]) -> Result<ReadRequest> {
    let mut request = ReadRequest {
        streams: Vec::new(),
        count: usize::MAX,
        block: None,
    };

    loop {
        match keyword(take(&mut arguments)?).as_str() {
            "streams" => break,
            "count" => match integer(take(&mut arguments)?)? {
                ..=0 => request.count = usize::MAX,
                count => request.count = count as usize,
            },
            "block" => match integer(take(&mut arguments)?)? {
                ..0 => return Err(RedisError::Invalid("timeout is negative")),
                0 => request.block = Some(Duration::MAX),
                ms => request.block = Some(Duration::from_millis(ms as u64)),
            },
            _ => return Err(RedisError::Syntax),
        }
    }

    // The first half of the remaining arguments names the streams, and the second half has their
    // IDs.
    let (names, ids) = arguments.split_at(arguments.len() / 2);
    if names.is_empty() || names.len() != ids.len() {
        return Err(RedisError::Invalid(
            "Unbalanced XREAD list of streams: each needs an ID or '$'",
        ));
    }
    if names.len() > READ_STREAMS_MAX {
        return Err(RedisError::Limit(
            READ_STREAMS_MAX,
            "streams can be read at once",
        ));
    }

    for (name, id) in names.iter().zip(ids) {
        request
            .streams
            .push((StreamName::parse(name)?, ReadStart::parse(id)?));
    }
    Ok(request)
}
