//! The expectations follow the Redis command reference, and `docs/redis.md` where the gateway
//! differs.

use std::time::Duration;

use super::*;
use crate::reader::Sources;
use crate::stream::{Cursor, ReadStart};
use crate::write::Destination;

/// Parses a command whose arguments are separated by spaces.
pub(crate) fn parse(line: &str) -> Result<Command> {
    let arguments = line
        .split(' ')
        .map(|argument| Bytes::from(argument.to_owned()));
    Command::parse(&Vec::from_iter(arguments))
}

/// Describes what the parser has understood.
fn describe(command: Command) -> String {
    let count = |count| match count {
        usize::MAX => "all".to_owned(),
        count => count.to_string(),
    };
    match command {
        Command::Write(Write {
            destination: Destination::Channel(channel),
            entry,
            ..
        }) => format!("publish {channel} {:?}", entry.record.value.unwrap()),
        Command::Write(Write {
            destination: Destination::Stream(stream),
            may_create,
            ..
        }) => format!("add {stream} create={may_create}"),
        Command::Query(stream, Query::Length) => format!("length {stream}"),
        Command::Query(stream, Query::Range(range)) => {
            let order = if range.is_reversed { "last" } else { "first" };
            format!(
                "{order} {} of {stream} {}..={}",
                count(range.count),
                range.ids.start(),
                range.ids.end()
            )
        }
        Command::Read(read) => {
            let Sources::Streams(readers) = &read.sources else {
                panic!("the comparison with Redis covers XREADGROUP");
            };
            let streams = readers.iter().map(|reader| match reader.start {
                ReadStart::Cursor(Cursor::After(id)) => format!(" {}@{id}", reader.name),
                start => format!(" {}@{start:?}", reader.name),
            });
            let block = match read.block {
                None => String::new(),
                Some(Duration::MAX) => " forever".to_owned(),
                Some(time) => format!(" for {time:?}"),
            };
            format!(
                "read {}{}{block}",
                count(read.count),
                String::from_iter(streams)
            )
        }
        Command::Subscribe(kind, names) => format!("subscribe {kind:?} {}", names.join(",")),
        Command::Unsubscribe(kind, names) => format!("unsubscribe {kind:?} {}", names.join(",")),
        Command::Auth(Credentials { user, password }) => format!("auth {user}:{password}"),
        Command::Hello(hello) => {
            let login = hello
                .credentials
                .map(|given| format!("{}:{}", given.user, given.password));
            format!(
                "hello {:?} login={} name={}",
                hello.protocol,
                login.unwrap_or_default(),
                hello.name.unwrap_or_default()
            )
        }
        Command::SetName(name) => format!("name {name}"),
        Command::SetLibraryName(name) => format!("library {name}"),
        Command::SetLibraryVersion(version) => format!("version {version}"),
        _ => panic!("this command has no arguments to describe"),
    }
}

#[test]
fn arguments_are_parsed() {
    let rows = [
        ("PUBLISH c hi", r#"publish c b"hi""#),
        ("pUbLiSh C ", r#"publish C b"""#),
        ("XADD s * a 1", "add s create=true"),
        ("XADD s/1 NoMkStream * a 1 b 2", "add s/1 create=false"),
        ("XADD s * MAXLEN 5", "add s create=true"),
        ("XLEN s", "length s"),
        ("XRANGE s 2 4-0", "first all of s 2-0..=4-0"),
        ("XRANGE s 2 4-0 count 2", "first 2 of s 2-0..=4-0"),
        ("XRANGE s 2 4-0 COUNT 0", "first 0 of s 2-0..=4-0"),
        ("XRANGE s 2 4-0 COUNT -1", "first 0 of s 2-0..=4-0"),
        ("XREVRANGE s 4-0 2", "last all of s 2-0..=4-0"),
        ("XREVRANGE s (4-1 (2-0 COUNT 1", "last 1 of s 2-1..=4-0"),
        ("XREAD STREAMS s 0", "read all s@0-0"),
        ("XREAD STREAMS a b/1 $ +", "read all a@End b/1@LastEntry"),
        ("XREAD STREAMS count 5", "read all count@5-0"),
        ("XREAD COUNT 2 STREAMS s $", "read 2 s@End"),
        ("XREAD COUNT 0 STREAMS s $", "read all s@End"),
        ("XREAD COUNT -1 STREAMS s $", "read all s@End"),
        ("XREAD BLOCK 0 STREAMS s $", "read all s@End forever"),
        (
            "xread block 250 count 1 streams s $",
            "read 1 s@End for 250ms",
        ),
        ("SUBSCRIBE a b", "subscribe Channel a,b"),
        ("PSUBSCRIBE a*", "subscribe Pattern a*"),
        ("UNSUBSCRIBE", "unsubscribe Channel "),
        ("PUNSUBSCRIBE a*", "unsubscribe Pattern a*"),
        ("AUTH secret", "auth default:secret"),
        ("AUTH Ann secret", "auth Ann:secret"),
        ("HELLO", "hello None login= name="),
        ("HELLO 2", "hello Some(Resp2) login= name="),
        (
            "HELLO 3 SETNAME n AUTH u p",
            "hello Some(Resp3) login=u:p name=n",
        ),
        ("CLIENT SETNAME n", "name n"),
        ("CLIENT SETINFO LIB-NAME py", "library py"),
        ("client setinfo lib-ver 5.0", "version 5.0"),
    ];
    for (line, expected) in rows {
        assert_eq!(describe(parse(line).unwrap()), expected, "{line}");
    }
}

#[test]
fn wrong_number_of_arguments_names_the_command() {
    let rows = [
        "PUBLISH c",
        "PUBLISH c m x",
        "XADD s * a",
        "XADD s * a 1 b",
        "XADD s NOMKSTREAM * a",
        "XLEN",
        "XLEN a b",
        "XRANGE s -",
        "XREVRANGE s +",
        "XREAD STREAMS s",
        "SUBSCRIBE",
        "PSUBSCRIBE",
        "MULTI x",
        "EXEC x",
        "DISCARD x",
        "AUTH",
        "PING a b",
        "ECHO",
        "CLIENT",
        "SELECT",
        "RESET x",
    ];
    for line in rows {
        let name = line.split(' ').next().unwrap().to_lowercase();
        let error = parse(line).err().expect(line).to_string();
        assert_eq!(
            error,
            format!("ERR wrong number of arguments for '{name}' command")
        );
    }
}

#[test]
fn invalid_commands_are_explained() {
    let rows = [
        ("GET k", "ERR unknown command 'GET'"),
        ("WATCH k", "ERR unknown command 'WATCH'"),
        ("A\r\n+OK", r"ERR unknown command 'A\r\n+OK'"),
        ("XADD s 0-0 a 1", "ERR The ID specified in XADD must be"),
        ("XADD s MAXLEN -1 * a 1", "ERR The MAXLEN argument"),
        ("XADD s MAXLEN 1 MINID 1 * a 1", "ERR syntax error, MAXLEN"),
        ("XTRIM s MAXLEN 1 LIMIT 1", "ERR syntax error, LIMIT"),
        ("XDEL s 1-1", "ERR single entries cannot be deleted"),
        ("XGROUP CREATE s g", "ERR wrong number of arguments"),
        ("XREADGROUP GROUP g c STREAMS s $", "ERR XREADGROUP takes >"),
        ("XAUTOCLAIM s g c 0 0 COUNT 0", "ERR COUNT must be > 0"),
        ("XPENDING s g - +", "ERR syntax error"),
        ("XRANGE s x +", "ERR Invalid stream ID"),
        ("XRANGE s - + COUNT", "ERR syntax error"),
        ("XRANGE s - + LIMIT 1", "ERR syntax error"),
        ("XRANGE s - + COUNT +1", "ERR value is not an integer"),
        (
            "XRANGE s - + COUNT 9223372036854775808",
            "ERR value is not an integer",
        ),
        ("XREAD COUNT 1 s 0", "ERR syntax error"),
        ("XREAD COUNT x STREAMS s 0", "ERR value is not an integer"),
        ("XREAD BLOCK -1 STREAMS s 0", "ERR timeout is negative"),
        ("XREAD STREAMS a b 0", "ERR Unbalanced"),
        ("XREAD STREAMS s >", "ERR The > ID"),
        ("HELLO 1", "NOPROTO"),
        ("HELLO 4", "NOPROTO"),
        ("HELLO 3 AUTH u", "ERR syntax error"),
        ("HELLO 3 x", "ERR syntax error"),
        ("CLIENT KILL x", "ERR unknown subcommand 'KILL'"),
        (
            "CLIENT ID x",
            "ERR wrong number of arguments for 'client|id'",
        ),
        ("CLIENT SETNAME a\nb", "ERR Client names cannot contain"),
        ("CLIENT SETINFO x y", "ERR syntax error"),
        ("SELECT 1", "ERR DB index is out of range"),
        ("SELECT x", "ERR value is not an integer"),
    ];
    for (line, expected) in rows {
        let error = parse(line).err().expect(line).to_string();
        assert!(error.starts_with(expected), "{line}: {error}");
    }
}

#[test]
fn limits_are_inclusive() {
    let read = |streams| {
        format!(
            "XREAD STREAMS{}{}",
            " s".repeat(streams),
            " 0".repeat(streams)
        )
    };
    let publish = |bytes| format!("PUBLISH {} m", "c".repeat(bytes));
    for (line, is_valid) in [
        (read(64), true),
        (read(65), false),
        (publish(1024), true),
        (publish(1025), false),
    ] {
        assert_eq!(parse(&line).is_ok(), is_valid, "{line}");
    }
}

#[test]
fn state_of_the_connection_decides_which_commands_run() {
    // A command runs before authentication (a), for a RESP2 subscriber (s), or at once after MULTI
    // (m).
    let rows = [
        ("QUIT", "asm"),
        ("RESET", "asm"),
        ("AUTH p", "a"),
        ("HELLO 3 AUTH u p", "a"),
        ("HELLO 3", ""),
        ("PING", "s"),
        ("SUBSCRIBE c", "s"),
        ("PUNSUBSCRIBE", "s"),
        ("MULTI", "m"),
        ("EXEC", "m"),
        ("DISCARD", "m"),
        ("PUBLISH c m", ""),
        ("XADD s * a 1", ""),
        ("XLEN s", ""),
        ("XREAD STREAMS s 0", ""),
        ("ECHO x", ""),
        ("INFO", ""),
        ("SELECT 0", ""),
        ("CLIENT ID", ""),
    ];
    for (line, states) in rows {
        let command = parse(line).unwrap();
        assert_eq!(
            command.is_allowed_before_authentication(),
            states.contains('a'),
            "{line}"
        );
        assert_eq!(
            command.is_allowed_while_subscribed(),
            states.contains('s'),
            "{line}"
        );
        assert_eq!(
            command.controls_transaction(),
            states.contains('m'),
            "{line}"
        );
    }
}
