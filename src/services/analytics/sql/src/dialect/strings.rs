//! The string functions and pattern matching in which DataFusion differs from PostgreSQL.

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
    /// Each pattern and its flags, compiled.
    static PATTERNS: RefCell<Vec<(String, String, Rc<Pattern>)>> = RefCell::default();
}

/// Compiles one of PostgreSQL's regular expressions. The flags are `i` to ignore case, and `g`, which is the caller's.
fn regex(pattern: &str, flags: &str) -> Result<Rc<Pattern>> {
    PATTERNS.with_borrow_mut(|cached| {
        if let Some((.., regex)) = cached.iter().find(|it| it.0 == pattern && it.1 == flags) {
            return Ok(Rc::clone(regex));
        }
        if let Some(flag) = flags.chars().find(|flag| !"gi".contains(*flag)) {
            return exec_err!("the regular expression flag {flag} is not supported");
        }
        let regex = Pattern::new(&translate(pattern)?, flags.contains('i'));
        let regex = Rc::new(
            regex.map_err(|error| exec_datafusion_err!("invalid regular expression: {error}"))?,
        );
        cached.truncate(CACHED_PATTERNS_MAX - 1);
        cached.insert(0, (pattern.to_owned(), flags.to_owned(), Rc::clone(&regex)));
        Ok(regex)
    })
}

/// Replaces the escapes and classes that mean something else to the `regex` crate.
fn translate(pattern: &str) -> Result<String> {
    let mut translated = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match (
            character,
            character.eq(&'\\').then(|| characters.next()).flatten(),
        ) {
            (_, Some('y')) => translated += r"\b",
            (_, Some('Y')) => translated += r"\B",
            (_, Some('m')) => translated += r"\b{start}",
            (_, Some('M')) => translated += r"\b{end}",
            (_, Some('Z')) => translated += r"\z",
            (_, Some('d')) => translated += "[0-9]",
            (_, Some('D')) => translated += "[^0-9]",
            (_, Some('b' | 'B')) => {
                return exec_err!(
                    r"\b is not a word boundary in PostgreSQL's regular expressions; use \y"
                );
            }
            (_, Some(literal @ ('<' | '>'))) | (literal, None) => translated.push(literal),
            (_, Some(escaped)) => translated.extend(['\\', escaped]),
        }
    }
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

/// Returns the regular expression for a pattern of `SIMILAR TO`.
fn similar_to(pattern: &str, escape: &str) -> String {
    let mut regex = "^(?:".to_owned();
    let mut characters = pattern.chars();
    let mut is_in_class = false;
    while let Some(character) = characters.next() {
        match character {
            _ if escape.starts_with(character) => {
                regex.extend(['\\'].into_iter().chain(characters.next()))
            }
            '\\' => regex += r"\\",
            '%' if !is_in_class => regex += ".*",
            '_' if !is_in_class => regex.push('.'),
            '.' | '^' | '$' if !is_in_class => regex.extend(['\\', character]),
            _ => {
                is_in_class = character == '[' || is_in_class && character != ']';
                regex.push(character);
            }
        }
    }
    regex + ")$"
}

/// Returns a pattern of `LIKE` with the backslash in place of another escape character.
fn like_escape(pattern: &str, escape: &str) -> String {
    let mut converted = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            _ if escape.starts_with(character) => {
                converted.extend(['\\'].into_iter().chain(characters.next()))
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
    let wanted = groups.iter().skip(usize::from(groups.len() > 1)).cloned();
    Ok(Some(
        wanted
            .map(|it| it.map_or(Value::Null, |range| Value::Text(text[range].into())))
            .collect(),
    ))
}

fn replace(text: &str, pattern: &str, replacement: &str, flags: &str) -> Result<String> {
    let expand = |groups: &[Option<Range<usize>>]| {
        let group = |index: usize| {
            groups
                .get(index)
                .cloned()
                .flatten()
                .map_or("", |range| &text[range])
        };
        let mut expanded = String::new();
        let mut characters = replacement.chars();
        while let Some(character) = characters.next() {
            match (
                character,
                character.eq(&'\\').then(|| characters.next()).flatten(),
            ) {
                (_, Some('&')) => expanded += group(0),
                (_, Some(digit @ '1'..='9')) => expanded += group(digit as usize - '0' as usize),
                (literal, None | Some('\\')) => expanded.push(literal),
                (_, Some(other)) => expanded.extend(['\\', other]),
            }
        }
        expanded
    };
    let regex = regex(pattern, flags)?;
    let mut replaced = String::new();
    let mut copied = 0;
    for found in regex
        .matches(text)
        .take(if flags.contains('g') { usize::MAX } else { 1 })
    {
        replaced += &text[copied..found.start];
        if replacement.contains('\\') {
            replaced += &expand(&regex.groups(text, found.clone())?);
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
    Ok(parts.into_iter().map(|it| Value::Text(it.into())).collect())
}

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

/// Changes the case of a character, unless that would take several.
fn change_case(character: char, is_upper: bool) -> char {
    match is_upper {
        true if character.to_uppercase().len() > 1 => Some(character),
        true => character.to_uppercase().next(),
        false => character.to_lowercase().next(),
    }
    .unwrap_or(character)
}

fn join(values: &[Value], separator: &str) -> String {
    let present = values.iter().filter(|it| **it != Value::Null);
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
        match (character, character.eq(&'%').then(|| characters.next())) {
            (literal, None | Some(Some('%'))) => text.push(literal),
            (_, Some(Some(specifier @ ('s' | 'I')))) => {
                let value = values
                    .next()
                    .ok_or_else(|| exec_datafusion_err!("too few arguments for format()"))?;
                let value = join(value, "");
                let is_plain = value.starts_with(|c: char| !c.is_ascii_digit())
                    && value
                        .chars()
                        .all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'));
                if specifier == 's' || is_plain {
                    text += &value;
                } else {
                    text += &format!("\"{}\"", value.replace('"', "\"\""));
                }
            }
            _ => return exec_err!("format() supports only %s, %I and %%"),
        }
    }
    Ok(Some(text))
}

pub(super) fn define(functions: &mut Functions) {
    let as_text = |value| convert(value, Type::Text).map(|it| it.to_string());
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
            let replace = |it: &Value| {
                if *it == Value::Null {
                    Value::Text(Rc::clone(&null))
                } else {
                    it.clone()
                }
            };
            join(&Vec::from_iter(items.iter().map(replace)), &separator)
        },
    );
    functions.add("upper", |a: Text| {
        String::from_iter(a.chars().map(|it| change_case(it, true)))
    });
    functions.add("lower", |a: Text| {
        String::from_iter(a.chars().map(|it| change_case(it, false)))
    });
    functions.add("initcap", |a: Text| {
        let pairs = [' '].into_iter().chain(a.chars()).zip(a.chars());
        String::from_iter(pairs.map(|(before, it)| change_case(it, !before.is_alphanumeric())))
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
    for (name, flags, is_match) in [
        ("~", "", true),
        ("~*", "i", true),
        ("!~", "", false),
        ("!~*", "i", false),
        ("regexp_like", "", true),
    ] {
        functions.add(name, move |a: Text, pattern: Text| {
            regex(&pattern, flags).map(|it| it.is_match(&a) == is_match)
        });
    }
    functions.add("regexp_like", |a: Text, pattern: Text, flags: Text| {
        regex(&pattern, &flags).map(|it| it.is_match(&a))
    });
    functions.add("regexp_split_to_array", split);
    functions.add("regexp_count", |a: Text, pattern: Text| {
        regex(&pattern, "").map(|it| it.matches(&a).count() as i64)
    });
    functions.add("regexp_instr", |a: Text, pattern: Text| {
        let position = |found: Range<usize>| a[..found.start].chars().count() as i64 + 1;
        regex(&pattern, "").map(|it| it.matches(&a).next().map_or(0, position))
    });
    functions.add("#similar_to", |a: Text, pattern: Text, escape: Text| {
        regex(&similar_to(&pattern, &escape), "").map(|it| it.is_match(&a))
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
