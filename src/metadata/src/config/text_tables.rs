//! Parses the text key tables: `without_effect.txt` (Kafka keys that have no effect),
//! `security.txt` (authentication and authorization keys) and `groups.txt` (further group keys).
//!
//! A row is `NAME TYPE DEFAULT ALLOWED`, optionally followed by the flags `dynamic` and `unlisted`.
//! A line that starts with `= ` gives the description of the rows below it, and a line that starts
//! with `#` is a comment.

use super::broker_keys::{BrokerKey, read_only};
use super::key::*;

/// Returns the keys of all tables. The tables are compiled in, so a malformed line panics and fails
/// every test.
pub(super) fn text_tables() -> impl Iterator<Item = BrokerKey> {
    let working = rows(include_str!("security.txt"))
        .chain(rows(include_str!("groups.txt")))
        .map(|mut key| {
            key.key.effect = Effect::Works;
            key
        });
    rows(include_str!("without_effect.txt")).chain(working)
}

fn rows(table: &'static str) -> impl Iterator<Item = BrokerKey> {
    let mut description = "";
    table.lines().filter_map(move |line| {
        if let Some(reason) = line.strip_prefix("= ") {
            description = reason;
        }
        let is_row = !line.is_empty() && !line.starts_with(['#', '=']);
        is_row.then(|| row(line, description))
    })
}

fn row(line: &'static str, description: &'static str) -> BrokerKey {
    let mut columns = line.split(' ');
    let mut column = || columns.next().expect("row has at least four columns");
    let name = column();
    let kind = kind(column());
    let default = column();
    let allowed = column();

    let mut key = Key::no_effect(name, kind, default, check(kind, allowed), description);
    key.default = match default {
        "null" => None,
        "empty" => Some(""),
        default => Some(default),
    };

    let mut key = read_only(key);
    for word in columns {
        match word {
            "dynamic" => key.dynamic = true,
            "unlisted" => key.listed = false,
            word => panic!("unknown flag `{word}` for key {name}"),
        }
    }
    key
}

fn kind(word: &str) -> ConfigType {
    match word {
        "boolean" => BOOLEAN,
        "string" => STRING,
        "int" => INT,
        "short" => SHORT,
        "long" => LONG,
        "double" => DOUBLE,
        "list" => LIST,
        "class" => CLASS,
        "password" => PASSWORD,
        word => panic!("unknown config type `{word}`"),
    }
}

/// Parses the ALLOWED column: a keyword, a range `MIN..MAX` or `MIN..`, or alternatives `a|b|c`.
fn check(kind: ConfigType, allowed: &'static str) -> Check {
    match allowed {
        "any" => return ANY,
        "principals" => return Check::Principals,
        "roles" => return Check::Roles,
        _ => {}
    }

    let Some((min, max)) = allowed.split_once("..") else {
        let words: &'static [&'static str] = allowed.split('|').collect::<Vec<_>>().leak();
        return match kind {
            LIST => Check::ListOf(words),
            _ => Check::OneOf(words),
        };
    };

    let number = |text: &str| text.parse().expect("range limit is a number");
    match max {
        "" => at_least(number(min)),
        max => between(number(min), number(max)),
    }
}
