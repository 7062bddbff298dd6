//! Java properties files, such as Kafka's `server.properties` and `client.properties`, parsed as by
//! `java.util.Properties`.

use std::fmt::Write as _;
use std::iter::Peekable;
use std::str::Chars;

/// One key and its value.
pub(crate) struct Entry {
    /// The line on which it begins, counted from 1.
    pub(crate) line: usize,
    pub(crate) key: String,
    pub(crate) value: String,
}

/// Returns the entries in file order. If a key occurs twice, the last value counts.
///
/// # Errors
/// A `\u` without four hexadecimal digits, which Java rejects too. The message quotes no input.
pub(crate) fn parse(text: &str) -> Result<Vec<Entry>, String> {
    let entry = |(line, text): (usize, String)| match pair(&text) {
        Some((key, value)) => Ok(Entry { line, key, value }),
        None => Err(format!(
            "line {line}: `\\u` must be followed by four hexadecimal digits"
        )),
    };
    logical_lines(text).into_iter().map(entry).collect()
}

/// Decodes a file as UTF-8 without its byte order mark, or as Latin-1 if it is not valid UTF-8.
pub(crate) fn decode(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.trim_start_matches('\u{feff}').to_owned(),
        Err(_) => decode_latin1(bytes),
    }
}

/// Decodes a file as Kafka does.
pub(crate) fn decode_latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Escapes a value so that it is read back unchanged in either encoding.
pub(crate) fn escape(value: &str) -> String {
    let mut escaped = String::new();
    for unit in value.encode_utf16() {
        match u8::try_from(unit) {
            Ok(b'\\') => escaped.push_str("\\\\"),
            Ok(b' ') if escaped.is_empty() => escaped.push_str("\\ "),
            Ok(byte @ b' '..=b'~') => escaped.push(char::from(byte)),
            _ => {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        }
    }
    escaped
}

const BLANKS: [char; 3] = [' ', '\t', '\u{c}'];

/// Joins continuation lines and drops comments and blank lines. Each result has the number of its first line.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines = Vec::new();
    let (mut first, mut pending) = (0, String::new());
    for (index, line) in text.replace("\r\n", "\n").split(['\n', '\r']).enumerate() {
        let line = line.trim_start_matches(BLANKS);
        if pending.is_empty() {
            if line.is_empty() || line.starts_with(['#', '!']) {
                continue;
            }
            first = index + 1;
        }
        pending.push_str(line);
        let backslashes = line.bytes().rev().take_while(|byte| *byte == b'\\').count();
        if backslashes % 2 == 1 {
            pending.pop();
        } else {
            lines.push((first, std::mem::take(&mut pending)));
        }
    }
    lines.extend((!pending.is_empty()).then_some((first, pending)));
    lines
}

/// Splits a line into key and value. The key ends at the first unescaped `=`, `:` or whitespace.
fn pair(line: &str) -> Option<(String, String)> {
    let mut escaped = false;
    let end = line.find(|letter: char| {
        let ends = !escaped && (letter == '=' || letter == ':' || BLANKS.contains(&letter));
        escaped = letter == '\\' && !escaped;
        ends
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANKS);
    let value = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    Some((unescape(key)?, unescape(value.trim_start_matches(BLANKS))?))
}

fn unescape(text: &str) -> Option<String> {
    let mut letters = text.chars().peekable();
    let mut units = Vec::new();
    while let Some(letter) = letters.next() {
        let letter = match letter {
            '\\' => match letters.next() {
                Some('u') => {
                    units.push(unit(&mut letters)?);
                    continue;
                }
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('f') => '\u{c}',
                Some(other) => other,
                None => break,
            },
            other => other,
        };
        units.extend_from_slice(letter.encode_utf16(&mut [0; 2]));
    }
    // Characters outside the Basic Multilingual Plane are escaped as surrogate pairs.
    Some(String::from_utf16_lossy(&units))
}

/// Parses the four hexadecimal digits after `\u`.
fn unit(letters: &mut Peekable<Chars<'_>>) -> Option<u16> {
    let digits: String = (0..4)
        .map_while(|_| letters.next_if(char::is_ascii_hexdigit))
        .collect();
    let unit = u16::from_str_radix(&digits, 16).ok();
    unit.filter(|_| digits.len() == 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<(String, String)> {
        let entries = parse(text).unwrap().into_iter();
        entries.map(|entry| (entry.key, entry.value)).collect()
    }

    fn one(text: &str) -> (String, String) {
        let mut pairs = read(text);
        assert_eq!(pairs.len(), 1, "{pairs:?}");
        pairs.remove(0)
    }

    #[test]
    fn keys_end_at_an_equals_sign_a_colon_or_a_blank() {
        for text in [
            "a=b c",
            "a = b c",
            "a:b c",
            "a : b c",
            "a b c",
            "  a\tb c",
            "\u{c}a=\tb c",
        ] {
            assert_eq!(one(text), ("a".to_owned(), "b c".to_owned()), "{text:?}");
        }
        assert_eq!(one("a==b"), ("a".to_owned(), "=b".to_owned()));
        assert_eq!(one("a\\=\\:\\ b=c"), ("a=: b".to_owned(), "c".to_owned()));
        assert_eq!(one("a"), ("a".to_owned(), String::new()));
        assert_eq!(one("=b"), (String::new(), "b".to_owned()));
    }

    #[test]
    fn skips_comments_and_joins_continuation_lines() {
        let text = "# one\n  ! two \\\n\na=1\\\n   ,2\\\n#3\r\nb=\\\\\r c=4";
        let expected = [("a", "1,2#3"), ("b", "\\"), ("c", "4")];
        assert_eq!(
            read(text),
            expected.map(|(k, v)| (k.to_owned(), v.to_owned()))
        );
        assert_eq!(one("a=1\\"), ("a".to_owned(), "1".to_owned()));
        assert!(read("").is_empty() && read("\\\n# comment\n\\\n\n").is_empty());
    }

    #[test]
    fn escapes_match_java() {
        let text = r"a=C:\\data\t\u00e4\uD83D\uDE00\q";
        assert_eq!(one(text).1, "C:\\data\tä😀q");
        let error = parse("#\n\na=\\u00g0").err().unwrap();
        assert!(
            error.starts_with("line 3") && !error.contains("00"),
            "{error}"
        );
    }

    #[test]
    fn decodes_utf_8_or_latin_1() {
        assert_eq!(decode("\u{feff}ä".as_bytes()), "ä");
        assert_eq!(decode(&[0xe4]), "ä");
    }

    #[test]
    fn escaped_values_round_trip() {
        let value = " a\\u\n😀ä=#\\";
        assert!(escape(value).is_ascii());
        assert_eq!(one(&format!("k={}", escape(value))).1, value);
    }
}
