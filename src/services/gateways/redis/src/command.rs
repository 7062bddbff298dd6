//! The Redis commands that the gateway supports, and their syntax.
//!
//! A connection calls [`Command::parse`] for each request. It matches the request's name and number
//! of arguments, and converts the arguments. It checks everything that needs no broker, so that a
//! malformed command is rejected before it can enter a transaction.

use bytes::Bytes;

use self::group::{parse_acknowledge, parse_claim, parse_group, parse_info, parse_pending};
use self::stream::{parse_add, parse_count, parse_read, parse_trim};
use crate::error::{RedisError, Result, printable};
use crate::group::{Acknowledgements, GroupCommand};
use crate::pubsub::{Inquiry, SubscriptionKind};
use crate::reader::Reader;
use crate::resp::{Protocol, number};
use crate::stream::{Query, RangeQuery, StreamName, id_range};
use crate::write::Write;

mod group;
mod stream;
#[cfg(test)]
pub(crate) mod tests;

/// The longest name of a channel or a client.
const NAME_BYTES_MAX: usize = 1024;
/// The most keys of `EXISTS` or `DEL`, each of which takes requests to a broker.
const KEYS_MAX: usize = 1024;
/// The supported commands that can have a wrong number of arguments.
const NAMES_WITH_ARITY: &[&str] = &[
    "auth",
    "client",
    "del",
    "discard",
    "echo",
    "exec",
    "exists",
    "multi",
    "ping",
    "psubscribe",
    "pttl",
    "publish",
    "pubsub",
    "reset",
    "select",
    "subscribe",
    "ttl",
    "type",
    "unlink",
    "xack",
    "xadd",
    "xautoclaim",
    "xclaim",
    "xgroup",
    "xinfo",
    "xlen",
    "xpending",
    "xrange",
    "xread",
    "xreadgroup",
    "xrevrange",
    "xtrim",
];

/// A parsed request.
pub(crate) enum Command {
    /// `PUBLISH` or `XADD`.
    Write(Write),
    Query(StreamName, Query),
    /// `XREAD` or `XREADGROUP`.
    Read(Reader),
    Group(GroupCommand),
    Acknowledge(Acknowledgements),
    Exists(Vec<StreamName>),
    Delete(Vec<StreamName>),
    /// `PUBSUB`.
    Inquire(Inquiry),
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
            ("subscribe", [_, ..]) => Self::Subscribe(Channel, channel_names(arguments)?),
            ("psubscribe", [_, ..]) => Self::Subscribe(Pattern, channel_names(arguments)?),
            ("unsubscribe", _) => Self::Unsubscribe(Channel, channel_names(arguments)?),
            ("punsubscribe", _) => Self::Unsubscribe(Pattern, channel_names(arguments)?),
            ("pubsub", [subcommand, rest @ ..]) => Self::Inquire(parse_inquiry(subcommand, rest)?),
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
            _ => match parse_stream_command(&name, arguments)? {
                Some(command) => command,
                None if NAMES_WITH_ARITY.contains(&name.as_str()) => {
                    return Err(RedisError::Arity(name));
                }
                None => return Err(RedisError::UnknownCommand(printable(given_name))),
            },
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

/// Parses a subcommand of `PUBSUB`.
fn parse_inquiry(subcommand: &[u8], arguments: &[Bytes]) -> Result<Inquiry> {
    Ok(match (keyword(subcommand).as_str(), arguments) {
        ("channels", [] | [_]) => Inquiry::Channels(channel_names(arguments)?.pop()),
        ("numsub", _) => Inquiry::Subscribers(channel_names(arguments)?),
        ("numpat", []) => Inquiry::Patterns,
        (name @ ("channels" | "numpat"), _) => {
            return Err(RedisError::Arity(format!("pubsub|{name}")));
        }
        _ => return Err(RedisError::UnknownSubcommand(printable(subcommand))),
    })
}

fn stream_names(keys: &[Bytes]) -> Result<Vec<StreamName>> {
    if keys.len() > KEYS_MAX {
        return Err(RedisError::Limit(KEYS_MAX, "keys fit in a command"));
    }
    keys.iter().map(|key| StreamName::parse(key)).collect()
}

/// Parses a command on streams. Returns `None` if no command has that name and number of arguments.
fn parse_stream_command(name: &str, arguments: &[Bytes]) -> Result<Option<Command>> {
    let query = |key: &[u8], query| StreamName::parse(key).map(|name| Command::Query(name, query));
    Ok(Some(match (name, arguments) {
        ("xadd", [key, rest @ ..]) if rest.len() >= 3 => Command::Write(parse_add(key, rest)?),
        ("xlen", [key]) => query(key, Query::Length)?,
        ("xrange", [key, first, last, options @ ..])
        | ("xrevrange", [key, last, first, options @ ..]) => {
            let range = RangeQuery {
                ids: id_range(first, last)?,
                count: parse_count(options)?,
                is_reversed: name == "xrevrange",
            };
            query(key, Query::Range(range))?
        }
        ("xtrim", [key, options @ ..]) if options.len() >= 2 => {
            query(key, Query::Trim(parse_trim(options)?))?
        }
        ("xread", [_, _, _, ..]) => Command::Read(parse_read(arguments, false)?),
        ("xreadgroup", _) if arguments.len() >= 6 => Command::Read(parse_read(arguments, true)?),
        ("xgroup", [subcommand, rest @ ..]) => parse_group(subcommand, rest)?,
        ("xack", [key, group, ids @ ..]) if !ids.is_empty() => parse_acknowledge(key, group, ids)?,
        ("xclaim", _) if arguments.len() >= 5 => parse_claim(arguments, false)?,
        ("xautoclaim", _) if arguments.len() >= 5 => parse_claim(arguments, true)?,
        ("xpending", [key, group, rest @ ..]) => parse_pending(key, group, rest)?,
        ("xinfo", [subcommand, rest @ ..]) => parse_info(subcommand, rest)?,
        ("exists", [_, ..]) => Command::Exists(stream_names(arguments)?),
        ("del" | "unlink", [_, ..]) => Command::Delete(stream_names(arguments)?),
        ("type", [key]) => query(key, Query::Type)?,
        ("ttl" | "pttl", [key]) => query(key, Query::TimeToLive)?,
        ("xdel" | "xdelex" | "xackdel", _) => {
            return Err(RedisError::Invalid(
                "single entries cannot be deleted from a log: use XACK, and XTRIM or MAXLEN",
            ));
        }
        ("xsetid", _) => {
            return Err(RedisError::Invalid(
                "XSETID is not supported, because the last ID is that of the last entry",
            ));
        }
        _ => return Ok(None),
    }))
}
