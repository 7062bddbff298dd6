//! The string functions and pattern matching in which DataFusion differs from PostgreSQL.
//!
//! [`define`] registers each function and operator as a Rust closure that is called for every row.
//! A name that is added several times has an overload for each list of argument types. Regular
//! expressions are translated to the syntax of the `regex` crate, and each thread caches the
//! compiled patterns.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use datafusion::common::{Result, exec_datafusion_err, exec_err};

use super::cast::convert;
use super::function::Functions;
use super::pattern::Pattern;
use super::value::{Text, Type, Value};

/// The number of compiled patterns that a thread keeps.
const CACHED_PATTERNS_MAX: usize = 16;

thread_local! {
    /// The patterns that this thread has compiled, newest first.
    static PATTERNS: RefCell<Vec<CachedPattern>> = RefCell::default();
}

struct CachedPattern {
    pattern: String,
    flags: String,
    compiled: Rc<Pattern>,
}

/// Compiles one of PostgreSQL's regular expressions. The flag `i` ignores case. The flag `g` is
/// accepted, and left to the caller.
fn regex(pattern: &str, flags: &str) -> Result<Rc<Pattern>> {
    PATTERNS.with_borrow_mut(|cached| {
        if let Some(entry) = cached
            .iter()
            .find(|entry| entry.pattern == pattern && entry.flags == flags)
        {
            return Ok(Rc::clone(&entry.compiled));
        }

        if let Some(flag) = flags.chars().find(|flag| !"gi".contains(*flag)) {
            return exec_err!("the regular expression flag {flag} is not supported");
        }
        let regex = Pattern::new(&translate(pattern)?, flags.contains('i'));
        let regex = Rc::new(
            regex.map_err(|error| exec_datafusion_err!("invalid regular expression: {error}"))?,
        );

        cached.truncate(CACHED_PATTERNS_MAX - 1);
        cached.insert(
            0,
            CachedPattern {
                pattern: pattern.to_owned(),
                flags: flags.to_owned(),
                compiled: Rc::clone(&regex),
            },
        );
        Ok(regex)
    })
}

/// Replaces the escapes and classes that mean something else to the `regex` crate.
fn translate(pattern: &str) -> Result<String> {
    let mut translated = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            translated.push(character);
            continue;
        }
        match characters.next() {
            Some('y') => translated += r"\b",
            Some('Y') => translated += r"\B",
            Some('m') => translated += r"\b{start}",
            Some('M') => translated += r"\b{end}",
            Some('Z') => translated += r"\z",
            Some('d') => translated += "[0-9]",
            Some('D') => translated += "[^0-9]",
            Some('b' | 'B') => {
                return exec_err!(
                    r"\b is not a word boundary in PostgreSQL's regular expressions; use \y"
                );
            }
            Some(literal @ ('<' | '>')) => translated.push(literal),
            Some(escaped) => translated.extend(['\\', escaped]),
            None => translated.push('\\'),
        }
    }

    // The crate's POSIX classes cover only ASCII.
    let classes = [
        ("[:alpha:]", r"\p{Alphabetic}"),
        ("[:alnum:]", r"\p{Alphabetic}0-9"),
        ("[:upper:]", r"\p{Lu}"),
        ("[:lower:]", r"\p{Ll}"),
    ];
    Ok(classes.iter().fold(translated, |text, (posix, unicode)| {
        text.replace(posix, unicode)
    }))
}

/// Converts a pattern of `SIMILAR TO` to a regular expression. For example, `a%.b` becomes
/// `^(?:a.*\.b)$`.
fn similar_to(pattern: &str, escape: &str) -> String {
    let mut regex = "^(?:".to_owned();
    let mut characters = pattern.chars();
    let mut is_in_class = false;
    while let Some(character) = characters.next() {
        match character {
            _ if escape.starts_with(character) => {
                regex.push('\\');
                regex.extend(characters.next());
            }
            '\\' => regex += r"\\",
            '%' if !is_in_class => regex += ".*",
            '_' if !is_in_class => regex.push('.'),
            '.' | '^' | '$' if !is_in_class => regex.extend(['\\', character]),
            _ => {
                is_in_class = character == '[' || (is_in_class && character != ']');
                regex.push(character);
            }
        }
    }
    regex + ")$"
}

/// Converts the pattern of `LIKE pattern ESCAPE escape` to a pattern whose escape character is the
/// backslash.
fn like_escape(pattern: &str, escape: &str) -> String {
    let mut converted = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            _ if escape.starts_with(character) => {
                converted.push('\\');
                converted.extend(characters.next());
            }
            '\\' => converted += r"\\",
            _ => converted.push(character),
        }
    }
    converted
}

fn encode(bytes: Vec<u8>, format: &str) -> Result<String> {
    /// The bytes that make a line of 76 characters, after which PostgreSQL puts a line break.
    const LINE_BYTES: usize = 57;
    let line = |part: &[u8]| {
        BASE64_STANDARD.encode(part) + if part.len() == LINE_BYTES { "\n" } else { "" }
    };
    match format.to_lowercase().as_str() {
        // The text form of bytes is hexadecimal after the prefix `\x`.
        "hex" => Ok(Value::Bytes(bytes).to_string().split_off(2)),
        "base64" => Ok(bytes.chunks(LINE_BYTES).map(line).collect()),
        _ => exec_err!("encode supports only hex and base64"),
    }
}

/// Returns the groups of the first match, or the whole match if there are none.
fn first_match(text: &str, pattern: &str, flags: &str) -> Result<Option<Rc<[Value]>>> {
    let regex = regex(pattern, flags)?;
    let Some(found) = regex.matches(text).next() else {
        return Ok(None);
    };
    let groups = regex.groups(text, found)?;

    // Group 0 is the whole match.
    let wanted = if groups.len() > 1 {
        &groups[1..]
    } else {
        &groups[..]
    };
    let value = |group: &Option<Range<usize>>| match group {
        Some(range) => Value::Text(text[range.clone()].into()),
        None => Value::Null,
    };
    Ok(Some(wanted.iter().map(value).collect()))
}

/// Returns `replacement` with `\&` replaced by the match in `text`, and `\1` to `\9` by its groups.
fn expand_replacement(replacement: &str, text: &str, groups: &[Option<Range<usize>>]) -> String {
    let group = |index: usize| match groups.get(index) {
        Some(Some(range)) => &text[range.clone()],
        _ => "",
    };

    let mut expanded = String::new();
    let mut characters = replacement.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            expanded.push(character);
            continue;
        }
        match characters.next() {
            Some('&') => expanded += group(0),
            Some(digit @ '1'..='9') => expanded += group(digit as usize - '0' as usize),
            None | Some('\\') => expanded.push('\\'),
            Some(other) => expanded.extend(['\\', other]),
        }
    }
    expanded
}

/// Implements `regexp_replace`, which replaces the first match, or all matches with the flag `g`.
fn replace(text: &str, pattern: &str, replacement: &str, flags: &str) -> Result<String> {
    let regex = regex(pattern, flags)?;
    let matches_max = if flags.contains('g') { usize::MAX } else { 1 };

    let mut replaced = String::new();
    let mut copied = 0;
    for found in regex.matches(text).take(matches_max) {
        replaced += &text[copied..found.start];

        // Find the groups only if the replacement can refer to them.
        if replacement.contains('\\') {
            replaced += &expand_replacement(replacement, text, &regex.groups(text, found.clone())?);
        } else {
            replaced += replacement;
        }
        copied = found.end;
    }
    Ok(replaced + &text[copied..])
}

/// Implements `regexp_split_to_array`, which ignores empty matches at either end.
fn split(text: Text, pattern: Text) -> Result<Rc<[Value]>> {
    let mut parts = Vec::new();
    let mut start = 0;
    for found in regex(&pattern, "")?.matches(&text) {
        if found.start < text.len() && found.end > start {
            parts.push(&text[start..found.start]);
            start = found.end;
        }
    }
    parts.push(&text[start..]);
    Ok(parts
        .into_iter()
        .map(|part| Value::Text(part.into()))
        .collect())
}

/// Returns `count` characters from position `start`, which counts from 1. Positions before the text
/// count too, but have no characters: `substring('abc', 0, 2)` is `a`.
fn substring(text: &str, start: i64, count: i64) -> Result<String> {
    if count < 0 {
        return exec_err!("negative substring length not allowed");
    }
    let skipped = start.max(1) - 1;
    let end = start.saturating_add(count).max(1) - 1;
    Ok(text
        .chars()
        .take(end as usize)
        .skip(skipped as usize)
        .collect())
}

/// Converts a character to upper case. A character whose upper case is several characters, such as
/// `ß`, stays as it is.
fn to_upper(character: char) -> char {
    if character.to_uppercase().len() != 1 {
        return character;
    }
    character.to_uppercase().next().unwrap_or(character)
}

fn to_lower(character: char) -> char {
    character.to_lowercase().next().unwrap_or(character)
}

/// Joins the text of the values that are not null.
fn join(values: &[Value], separator: &str) -> String {
    let present = values.iter().filter(|value| **value != Value::Null);
    Vec::from_iter(present.map(Value::to_string)).join(separator)
}

/// Implements `format` for the specifiers `%s`, `%I` and `%%`.
fn format(arguments: &[Value]) -> Result<Option<String>> {
    let Value::Text(pattern) = convert(arguments[0].clone(), Type::Text)? else {
        return Ok(None);
    };

    let mut text = String::new();
    let mut characters = pattern.chars();
    let mut values = arguments[1..].chunks(1);
    while let Some(character) = characters.next() {
        if character != '%' {
            text.push(character);
            continue;
        }

        let specifier = characters.next();
        if specifier == Some('%') {
            text.push('%');
            continue;
        }
        if !matches!(specifier, Some('s' | 'I')) {
            return exec_err!("format() supports only %s, %I and %%");
        }

        // Joining the single value turns a null into empty text.
        let value = values
            .next()
            .ok_or_else(|| exec_datafusion_err!("too few arguments for format()"))?;
        let value = join(value, "");
        if specifier == Some('s') || is_plain_identifier(&value) {
            text += &value;
        } else {
            text += &format!("\"{}\"", value.replace('"', "\"\""));
        }
    }
    Ok(Some(text))
}

/// Returns whether a name has only characters that need no quotes.
fn is_plain_identifier(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name
            .chars()
            .all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
}

pub(super) fn define(functions: &mut Functions) {
    let as_text = |value| convert(value, Type::Text).map(|text| text.to_string());
    functions.add("||", |a: Text, b: Text| [&*a, &*b].concat());
    functions.add("||", |a: Vec<u8>, b: Vec<u8>| [a, b].concat());
    functions.add("||", move |a: Text, b: Value| {
        as_text(b).map(|b| [&*a, &b].concat())
    });
    functions.add("||", move |a: Value, b: Text| as_text(a).map(|a| a + &b));

    functions.add_variadic("concat", |values| join(values, ""));
    functions.add_variadic("concat_ws", |values| {
        (values[0] != Value::Null).then(|| join(&values[1..], &values[0].to_string()))
    });
    functions.add_variadic("format", format);

    functions.add("array_to_string", |items: Rc<[Value]>, separator: Text| {
        join(&items, &separator)
    });
    functions.add(
        "array_to_string",
        |items: Rc<[Value]>, separator: Text, null: Text| {
            let replace = |item: &Value| {
                if *item == Value::Null {
                    Value::Text(Rc::clone(&null))
                } else {
                    item.clone()
                }
            };
            join(&Vec::from_iter(items.iter().map(replace)), &separator)
        },
    );

    functions.add("upper", |a: Text| {
        String::from_iter(a.chars().map(to_upper))
    });
    functions.add("lower", |a: Text| {
        String::from_iter(a.chars().map(to_lower))
    });

    // Capitalize each character that does not follow a letter or a digit.
    functions.add("initcap", |a: Text| {
        let pairs = [' '].into_iter().chain(a.chars()).zip(a.chars());
        String::from_iter(pairs.map(|(before, character)| {
            if before.is_alphanumeric() {
                to_lower(character)
            } else {
                to_upper(character)
            }
        }))
    });

    functions.add("replace", |a: Text, from: Text, to: Text| {
        if from.is_empty() {
            a.to_string()
        } else {
            a.replace(&*from, &to)
        }
    });
    for name in ["substr", "substring"] {
        functions.add(name, |a: Text, start: i64| {
            substring(&a, start.max(1), i64::MAX)
        });
        functions.add(name, |a: Text, start: i64, count: i64| {
            substring(&a, start, count)
        });
    }

    functions.add("octet_length", |text: Text| text.len() as i64);
    functions.add("octet_length", |bytes: Vec<u8>| bytes.len() as i64);
    functions.add("encode", |bytes: Vec<u8>, format: Text| {
        encode(bytes, &format)
    });
    functions.add("like_escape", |pattern: Text, escape: Text| {
        like_escape(&pattern, &escape)
    });
    define_patterns(functions);
}

fn define_patterns(functions: &mut Functions) {
    // Each entry has the name, the flags, and whether the result is true for a match.
    for (name, flags, expected) in [
        ("~", "", true),
        ("~*", "i", true),
        ("!~", "", false),
        ("!~*", "i", false),
        ("regexp_like", "", true),
    ] {
        functions.add(name, move |a: Text, pattern: Text| {
            regex(&pattern, flags).map(|regex| regex.is_match(&a) == expected)
        });
    }
    functions.add("regexp_like", |a: Text, pattern: Text, flags: Text| {
        regex(&pattern, &flags).map(|regex| regex.is_match(&a))
    });

    functions.add("regexp_split_to_array", split);
    functions.add("regexp_count", |a: Text, pattern: Text| {
        regex(&pattern, "").map(|regex| regex.matches(&a).count() as i64)
    });
    functions.add("regexp_instr", |a: Text, pattern: Text| {
        let position = |found: Range<usize>| a[..found.start].chars().count() as i64 + 1;
        regex(&pattern, "").map(|regex| regex.matches(&a).next().map_or(0, position))
    });

    // Users do not write `#similar_to`. The planner generates it for `a SIMILAR TO pattern`.
    functions.add("#similar_to", |a: Text, pattern: Text, escape: Text| {
        regex(&similar_to(&pattern, &escape), "").map(|regex| regex.is_match(&a))
    });

    functions.add("regexp_match", |a: Text, pattern: Text| {
        first_match(&a, &pattern, "")
    });
    functions.add("regexp_match", |a: Text, pattern: Text, flags: Text| {
        first_match(&a, &pattern, &flags)
    });
    functions.add("substring", |a: Text, pattern: Text| -> Result<_> {
        Ok(match first_match(&a, &pattern, "")?.as_deref() {
            Some([Value::Text(group), ..]) => Some(Rc::clone(group)),
            _ => None,
        })
    });

    functions.add("regexp_replace", |a: Text, pattern: Text, by: Text| {
        replace(&a, &pattern, &by, "")
    });
    functions.add(
        "regexp_replace",
        |a: Text, pattern: Text, by: Text, flags: Text| replace(&a, &pattern, &by, &flags),
    );
}
