//! The filters that a console user can apply to a topic's records: a substring, a regex, or the
//! value of a JSON field.
//!
//! [`Filter::of`] builds a filter from the page's URL, and [`Filter::matches`] tests each record
//! that is read. Users choose the filter, so each kind takes time linear in the size of the record.

use regex::bytes::{Regex, RegexBuilder};
use serde_json::Value;
use tailwater_client::Record;

use crate::error::{ConsoleError, Result};
use crate::location::Location;

pub(crate) const MODES: [(&str, &str); 3] = [
    ("text", "Contains"),
    ("regex", "Regex"),
    ("json", "JSON field"),
];

const FILTER_BYTES_MAX: usize = 500;
const COMPILED_BYTES_MAX: usize = 256 << 10;
/// The bytes of a record that a regex sees. A match cannot be interrupted, and may take thousands
/// of steps per byte.
pub(crate) const REGEX_BYTES_MAX: usize = 64 << 10;
/// Larger values never match a JSON filter, because parsed JSON takes many times its size in
/// memory.
const JSON_BYTES_MAX: usize = 1 << 20;

/// A condition on a record.
pub(crate) enum Filter {
    All,
    /// Matches the key, a header or the value. Only the first `bytes_max` bytes are examined,
    /// counted over all those fields.
    Pattern {
        regex: Regex,
        bytes_max: usize,
    },
    /// Compares the field at a JSON pointer with a string, or with the JSON text of any other
    /// value.
    Field {
        pointer: String,
        expected: String,
    },
}

impl Filter {
    /// Parses the URL's parameters `filter` and `match`.
    pub(crate) fn of(location: &Location) -> Result<Self> {
        let Some(text) = location.get("filter") else {
            return Ok(Self::All);
        };
        if text.len() > FILTER_BYTES_MAX {
            return Err(ConsoleError::Invalid(format!(
                "The filter is longer than {FILTER_BYTES_MAX} bytes."
            )));
        }

        let compile = |pattern: &str, ignores_case, bytes_max| {
            let built = RegexBuilder::new(pattern)
                .case_insensitive(ignores_case)
                .size_limit(COMPILED_BYTES_MAX)
                .build();
            built
                .map(|regex| Self::Pattern { regex, bytes_max })
                .map_err(|error| ConsoleError::Invalid(error.to_string()))
        };

        match location.get("match") {
            Some("regex") => compile(text, false, REGEX_BYTES_MAX),
            Some("json") => {
                let invalid = || {
                    ConsoleError::Invalid(
                        "Write a JSON filter as `path=value`, for example `customer.id=42`."
                            .to_owned(),
                    )
                };
                let (path, expected) = text.split_once('=').ok_or_else(invalid)?;

                // Convert `a.b` into the JSON pointer `/a/b`, with the escapes of RFC 6901.
                let steps = path.trim().trim_start_matches('.').split('.');
                let pointer = steps
                    .flat_map(|step| ["/".to_owned(), step.replace('~', "~0").replace('/', "~1")])
                    .collect();
                Ok(Self::Field {
                    pointer,
                    expected: expected.trim().trim_matches('"').to_owned(),
                })
            }
            // A plain text filter ignores case, and searches the whole record.
            _ => compile(&regex::escape(text), true, usize::MAX),
        }
    }

    pub(crate) fn matches(&self, record: &Record) -> bool {
        match self {
            Self::All => true,
            Self::Pattern { regex, bytes_max } => {
                let headers = record
                    .headers
                    .iter()
                    .flat_map(|header| std::iter::once(&header.key).chain(&header.value));
                let fields = record.key.iter().chain(headers).chain(&record.value);

                let mut bytes_left = *bytes_max;
                for field in fields {
                    if bytes_left == 0 {
                        break;
                    }
                    let prefix = &field[..field.len().min(bytes_left)];
                    if regex.is_match(prefix) {
                        return true;
                    }
                    // An empty field counts as one byte, because it takes time too.
                    bytes_left -= prefix.len().max(1);
                }
                false
            }
            Self::Field { pointer, expected } => {
                let value = record
                    .value
                    .as_ref()
                    .filter(|value| value.len() <= JSON_BYTES_MAX);
                let json = value.and_then(|value| serde_json::from_slice::<Value>(value).ok());
                match json.as_ref().and_then(|json| json.pointer(pointer)) {
                    Some(Value::String(text)) => text == expected,
                    Some(other) => serde_json::to_string(other).is_ok_and(|text| text == *expected),
                    None => false,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(mode: &str, filter: &str) -> Option<bool> {
        let record = Record {
            key: Some("K.1".into()),
            value: Some(r#"{"a":[{"b":42,"c":"x"}]}"#.into()),
            ..Record::default()
        };
        let location = Location::new("/")
            .with("match", mode)
            .with("filter", filter);
        Filter::of(&location)
            .ok()
            .map(|filter| filter.matches(&record))
    }

    #[test]
    fn matches_text_patterns_and_fields() {
        for (mode, hit, miss) in [
            ("text", "k.1", "k.."),
            ("regex", "^K..$", "^k"),
            ("json", "a.0.b=42", "a.0.b=4"),
            ("json", ".a.0.c = \"x\"", "c=x"),
        ] {
            assert_eq!(
                [matches(mode, hit), matches(mode, miss)],
                [Some(true), Some(false)],
                "{hit}"
            );
        }
    }

    #[test]
    fn rejects_invalid_and_oversized_filters() {
        for (mode, filter) in [
            ("regex", "("),
            ("regex", "(a{999}){999}"),
            ("json", "a"),
            ("text", &"a".repeat(501)),
        ] {
            assert_eq!(matches(mode, filter), None, "{filter}");
        }
    }

    #[test]
    fn regex_sees_only_the_start_of_a_record() {
        let finds = |mode: &str, key_bytes: usize| {
            let record = Record {
                key: Some(vec![b'a'; key_bytes].into()),
                value: Some("ax".into()),
                ..Record::default()
            };
            let location = Location::new("/").with("match", mode).with("filter", "x");
            Filter::of(&location).unwrap().matches(&record)
        };
        assert!(finds("regex", REGEX_BYTES_MAX - 2));
        assert!(!finds("regex", REGEX_BYTES_MAX - 1));
        assert!(finds("text", REGEX_BYTES_MAX));
    }
}
