//! Java properties files, such as Kafka's `server.properties` and `client.properties`, parsed as by
//! `java.util.Properties`.
//!
//! The `java-properties` crate does the parsing. This module chooses the encoding, and corrects the
//! crate where it rejects or drops input that Java accepts.

use std::borrow::Cow;
use std::fmt::Write as _;

use java_properties::{LineContent, PropertiesIter};
use regex::{Captures, Regex};

/// One key and its value.
pub struct Entry {
    /// The line on which it begins, counted from 1.
    pub line: usize,
    /// The key, unescaped.
    pub key: String,
    /// The value, unescaped.
    pub value: String,
}

/// An invalid `\u` escape in a properties file. The message quotes no input.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: `\\u` must be followed by the four hexadecimal digits of a character")]
pub struct PropertiesError {
    /// The line of the escape, counted from 1.
    pub line: usize,
}

/// Returns the entries in file order. If a key occurs twice, the last value counts.
///
/// # Errors
/// A `\u` without four hexadecimal digits, which Java rejects too, or an unpaired surrogate.
pub fn parse(text: &str) -> Result<Vec<Entry>, PropertiesError> {
    // Without a final line break, the crate drops a last entry that ends in a backslash.
    let text = format!("{}\n", decode_surrogate_pairs(text));
    let mut entries = Vec::new();
    for parsed in PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8) {
        match parsed {
            Ok(parsed) => {
                let line = parsed.line_number();
                if let LineContent::KVPair(key, value) = parsed.consume_content() {
                    entries.push(Entry { line, key, value });
                }
            }
            // Reading from memory cannot fail, so the error is about an escape and has a line
            // number.
            Err(error) => {
                let line = error.line_number().unwrap_or(1);
                // Unlike Java, the crate also decodes the escapes in comments, such as
                // `# C:\users`.
                if !is_comment(&text, line) {
                    return Err(PropertiesError { line });
                }
            }
        }
    }
    Ok(entries)
}

/// Returns whether a line, counted from 1, starts with a comment marker.
fn is_comment(text: &str, line: usize) -> bool {
    let mut lines = text.lines().flat_map(|line| line.split('\r'));
    let line = lines.nth(line - 1).unwrap_or_default();
    line.trim_ascii_start().starts_with(['#', '!'])
}

/// Replaces each escaped surrogate pair, such as `\uD83D\uDE00`, with its character. Java writes
/// characters outside the Basic Multilingual Plane in this form, but the crate rejects it.
fn decode_surrogate_pairs(text: &str) -> Cow<'_, str> {
    // The first alternative consumes escaped backslashes, so that they do not start an escape.
    let pair = r"\\\\|\\u([dD][89abAB][[:xdigit:]]{2})\\u([dD][c-fC-F][[:xdigit:]]{2})";
    let pair = Regex::new(pair).expect("the pattern is valid");
    pair.replace_all(text, |found: &Captures<'_>| {
        let unit = |group| u16::from_str_radix(found.get(group)?.as_str(), 16).ok();
        match (unit(1), unit(2)) {
            (Some(high), Some(low)) => String::from_utf16_lossy(&[high, low]),
            _ => found[0].to_owned(),
        }
    })
}

/// Decodes a file as UTF-8 without its byte order mark, or as Latin-1 if it is not valid UTF-8.
pub fn decode(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.trim_start_matches('\u{feff}').to_owned(),
        Err(_) => decode_latin1(bytes),
    }
}

/// Decodes a file as Kafka does.
pub fn decode_latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Escapes a value so that it is read back unchanged in either encoding.
///
/// The crate's writer is not used, because it does not pad `\u` escapes to four digits.
pub fn escape(value: &str) -> String {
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
        let error = parse("#\n\na=\\u00g0").err().unwrap().to_string();
        assert!(
            error.starts_with("line 3") && !error.contains("00"),
            "{error}"
        );
    }

    #[test]
    fn an_escaped_backslash_does_not_start_a_surrogate_pair() {
        assert_eq!(one(r"a=\\uD83D\\uDE00").1, r"\uD83D\uDE00");
        assert_eq!(one(r"a=\\\ud83d\ude00").1, "\\😀");
        assert!(parse(r"a=\\uD83D\uDE00").is_err());
    }

    #[test]
    fn escapes_in_comments_are_ignored() {
        let entries = parse("# C:\\users\r\n\r ! \\u\na=1\\\n2\nb=3").unwrap();
        let lines: Vec<usize> = entries.iter().map(|entry| entry.line).collect();
        assert_eq!(lines, [4, 6]);
        assert!(parse("a=1\\\n# \\u").is_err(), "not a comment");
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
