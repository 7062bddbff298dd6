//! Masks the configured fields of records before anything else in the console sees them.
//!
//! A rule such as `orders:card.number` names a topic and a field. In that topic, the value
//! `{"id":7,"card":{"number":"4111"}}` becomes `{"id":7,"card":{"number":"[masked]"}}`.
//!
//! Masking fails closed. The fields of a value that is not a JSON object cannot be found, so the
//! whole value is replaced. Keys and headers are often plain text, which is kept.

use std::str::FromStr;

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::dead_letter;
use tailwater_metadata::check_topic_name;
use tailwater_security::is_reserved_topic;

use super::decoder::{DecodedRecord, Decoding};
use super::json::token_length;

/// The replacement for a masked field, key, value or header.
const MASKED: &str = "[masked]";
/// The replacement for data in which the masked fields cannot be found.
const UNPARSED: &str = "[masked: cannot be parsed]";

/// The fields that stand for a whole part of the record. SQL has the same names for them.
const WHOLE_KEY: &str = "._key";
const WHOLE_VALUE: &str = "._value";
const ALL_HEADERS: &str = "._headers";

/// The deepest nesting of JSON that is parsed.
const DEPTH_MAX: usize = 128;

/// The rules for the fields that the console never shows.
///
/// ```
/// let masks: tailwater_console::Masks = "orders:card.number,users.*:email".parse()?;
/// # Ok::<(), tailwater_console::MaskError>(())
/// ```
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Masks(Vec<MaskRule>);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct MaskRule {
    /// A topic's name, or a prefix followed by `*`.
    topic: String,
    /// The end of the field's path in lower case, with a dot before each name: `.card.number`.
    field: String,
}

/// A rule that does not have the form `TOPIC:FIELD`.
#[derive(Debug, thiserror::Error)]
#[error(
    "`{0}` is not a rule: write TOPIC:FIELD, such as orders:card.number, where only TOPIC may end \
     with *"
)]
pub struct MaskError(String);

impl FromStr for Masks {
    type Err = MaskError;

    /// Parses rules that are separated by commas.
    fn from_str(text: &str) -> Result<Self, MaskError> {
        let parse = |rule: &str| MaskRule::parse(rule).ok_or_else(|| MaskError(rule.to_owned()));
        let rules: Result<_, _> = text.split(',').map(str::trim).map(parse).collect();
        rules.map(Self)
    }
}

impl MaskRule {
    fn parse(text: &str) -> Option<Self> {
        let (topic, field) = text.split_once(':')?;
        let name = topic.strip_suffix('*').unwrap_or(topic);
        let is_topic = topic == "*" || check_topic_name(name).is_ok();

        // Reject the syntax of JSONPath and of patterns, which would silently match nothing.
        let is_name = |name: &str| {
            !name.is_empty()
                && name != "$"
                && name.trim() == name
                && !name.contains(['*', '[', ']'])
        };
        if !is_topic || !field.split('.').all(is_name) {
            return None;
        }

        Some(Self {
            topic: topic.to_owned(),
            field: format!(".{}", field.to_lowercase()),
        })
    }

    fn applies_to(&self, topic: &str) -> bool {
        match self.topic.strip_suffix('*') {
            Some(prefix) => topic.starts_with(prefix),
            None => topic == self.topic,
        }
    }
}

impl Masks {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a topic's mask, or `None` if its records are shown in full.
    pub(crate) fn of_topic(&self, topic: &str) -> Option<TopicMask> {
        let rules = self.0.iter().filter(|rule| rule.applies_to(topic));
        let mut fields = Vec::from_iter(rules.map(|rule| rule.field.clone()));

        // The services' own topics can hold copies of any topic's records.
        if !self.is_empty() && is_reserved_topic(topic) {
            fields.extend([WHOLE_KEY, WHOLE_VALUE, ALL_HEADERS].map(str::to_owned));
        }
        (!fields.is_empty()).then_some(TopicMask { fields })
    }
}

/// The masked fields of one topic.
pub(crate) struct TopicMask {
    /// The fields, in the form of [`MaskRule::field`].
    fields: Vec<String>,
}

impl TopicMask {
    /// Masks a record's key, value and headers. Null stays null.
    pub(super) fn apply(&self, decoded: &mut DecodedRecord) {
        let record = &mut decoded.record;
        if let Some(key) = &mut record.key {
            *key = self.mask_part(WHOLE_KEY, &mut decoded.key, || self.mask_text(key));
        }
        if let Some(value) = &mut record.value {
            *value = self.mask_part(WHOLE_VALUE, &mut decoded.value, || self.mask_object(value));
        }

        for header in &mut record.headers {
            let Some(value) = &mut header.value else {
                continue;
            };
            *value = if self.masks_header(&String::from_utf8_lossy(&header.key)) {
                MASKED.into()
            } else {
                self.mask_text(value).map_or(UNPARSED.into(), Bytes::from)
            };
        }
    }

    /// Returns the replacement for a key or value. `whole` is the field that masks all of that
    /// part, and `mask_fields` masks single fields in it.
    fn mask_part(
        &self,
        whole: &str,
        decoding: &mut Decoding,
        mask_fields: impl FnOnce() -> Option<String>,
    ) -> Bytes {
        // Drop the reason for a failure too, because it can quote the data.
        let is_undecoded = matches!(decoding, Decoding::Undecoded(_));
        if is_undecoded {
            *decoding = Decoding::Raw;
        }

        if self.has_field(whole) {
            MASKED.into()
        } else if is_undecoded {
            UNPARSED.into()
        } else {
            mask_fields().map_or(UNPARSED.into(), Bytes::from)
        }
    }

    fn has_field(&self, field: &str) -> bool {
        self.fields.iter().any(|masked| masked == field)
    }

    /// Returns whether all of a header's value is masked.
    fn masks_header(&self, name: &str) -> bool {
        // Kafka Connect, Debezium, share groups and jobs add headers that can quote the record.
        let can_quote_record = name.starts_with("__") || name == dead_letter::ERROR;
        can_quote_record || self.has_field(ALL_HEADERS) || self.push_name(&mut String::new(), name)
    }

    /// Masks a key or a header's value. Returns `None` unless it is a JSON object or plain text.
    fn mask_text(&self, bytes: &[u8]) -> Option<String> {
        if let Some(masked) = self.mask_object(bytes) {
            return Some(masked);
        }

        let text = str::from_utf8(bytes).ok()?;
        let is_plain = !text.contains(char::is_control)
            && !text.trim_start().starts_with(['{', '['])
            && !self.may_embed_field(text);
        is_plain.then(|| text.to_owned())
    }

    /// Masks the fields of a JSON object. Returns `None` if the bytes are anything else.
    ///
    /// This copies tokens instead of building a tree, which keeps the order of the fields and the
    /// precision of numbers, and masks every occurrence of a duplicate field.
    fn mask_object(&self, bytes: &[u8]) -> Option<String> {
        let mut rest = str::from_utf8(bytes).ok()?.trim_start();
        if !rest.starts_with('{') {
            return None;
        }
        // Validate the text first. The loop relies on closed strings and balanced brackets.
        serde_json::from_str::<IgnoredAny>(rest).ok()?;

        let mut masked = String::new();
        // The path of the current field, and the length of the path at each open bracket.
        let mut path = String::new();
        let mut open_lengths = Vec::new();
        while !rest.is_empty() {
            let token = take_token(&mut rest);
            match token {
                "{" | "[" if open_lengths.len() == DEPTH_MAX => return None,
                "{" | "[" => open_lengths.push(path.len()),
                "}" | "]" => path.truncate(open_lengths.pop()?),
                _ if token.starts_with('"') => {
                    let text: String = serde_json::from_str(token).ok()?;
                    if rest.starts_with(':') {
                        path.truncate(*open_lengths.last()?);
                        if self.push_name(&mut path, &text) {
                            take_token(&mut rest);
                            skip_value(&mut rest);
                            masked += &format!("{token}:\"{MASKED}\"");
                            continue;
                        }
                    } else if self.may_embed_field(&text) {
                        masked += &format!("\"{MASKED}\"");
                        continue;
                    }
                }
                _ => {}
            }
            masked += token;
        }
        Some(masked)
    }

    /// Appends a field's name to `path`, and returns whether the field is masked. A name with dots,
    /// as in flattened JSON, counts as several nested names.
    fn push_name(&self, path: &mut String, name: &str) -> bool {
        for step in name.to_lowercase().split('.') {
            path.push('.');
            path.push_str(step);
            if self.fields.iter().any(|field| path.ends_with(field)) {
                return true;
            }
        }
        false
    }

    /// Returns whether text may hold a serialized object with a masked field, as JSON inside a JSON
    /// string does.
    fn may_embed_field(&self, text: &str) -> bool {
        if !text.contains('{') {
            return false;
        }
        let text = text.to_lowercase();
        let mut names = self
            .fields
            .iter()
            .filter_map(|field| field.rsplit('.').next());
        names.any(|name| text.contains(name))
    }
}

/// Removes the first token and the whitespace after it from valid JSON, and returns the token.
fn take_token<'a>(rest: &mut &'a str) -> &'a str {
    let (token, after) = rest.split_at(token_length(rest));
    *rest = after.trim_start();
    token
}

/// Removes the first value from valid JSON, with everything that is nested in the value.
fn skip_value(rest: &mut &str) {
    let mut depth = 0_usize;
    loop {
        match take_token(rest) {
            "{" | "[" => depth += 1,
            "}" | "]" => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::{Header, Record};

    use super::*;

    fn mask(rules: &str, topic: &str) -> Option<TopicMask> {
        rules.parse::<Masks>().unwrap().of_topic(topic)
    }

    /// Masks a record that has `bytes` as its key, its value and its header `name`, and returns
    /// those three.
    fn masked_parts(rules: &str, name: &'static str, bytes: &[u8]) -> [String; 3] {
        let bytes = Some(Bytes::copy_from_slice(bytes));
        let header = Header {
            key: name.into(),
            value: bytes.clone(),
        };
        let mut decoded = DecodedRecord {
            record: Record {
                key: bytes.clone(),
                value: bytes,
                headers: vec![header],
                ..Record::default()
            },
            ..DecodedRecord::default()
        };
        mask(rules, "t").unwrap().apply(&mut decoded);

        let record = &decoded.record;
        [&record.key, &record.value, &record.headers[0].value]
            .map(|part| String::from_utf8(part.clone().unwrap().into()).unwrap())
    }

    #[test]
    fn masks_a_field_wherever_its_path_ends() {
        // In the expected text, `#` stands for the mask.
        for (json, expected) in [
            (
                r#" {"n": 1.10, "card": {"number": 4}} "#,
                r#"{"n":1.10,"card":{"number":#}}"#,
            ),
            (
                r#"{"a":[{"Card":[{"x":1},{"NUMBER":[{}]}]}]}"#,
                r#"{"a":[{"Card":[{"x":1},{"NUMBER":#}]}]}"#,
            ),
            (
                r#"{"card.number":4,"pin.first":1}"#,
                r#"{"card.number":#,"pin.first":#}"#,
            ),
            (
                r#"{"p\u0069n":1,"pin":{"a":"}"},"n":2}"#,
                r#"{"p\u0069n":#,"pin":#,"n":2}"#,
            ),
            (r#"{"after":"{\"pin\":1}"}"#, r#"{"after":#}"#),
            (
                r#"{"card":{},"number":1,"spin":"pin"}"#,
                r#"{"card":{},"number":1,"spin":"pin"}"#,
            ),
        ] {
            let expected = expected.replace('#', "\"[masked]\"");
            let parts = masked_parts("t:card.number,t:PIN", "h", json.as_bytes());
            assert_eq!(parts, [expected.as_str(); 3]);
        }
    }

    #[test]
    fn replaces_what_it_cannot_parse() {
        let deep = format!("{}1{}", r#"{"a":"#.repeat(200), "}".repeat(200));
        let unparsed: [&[u8]; 8] = [
            br#"{"pin":1"#,
            br#"{"n":1} {"pin":1}"#,
            br#"{"\ud800":1}"#,
            b"[1234]",
            b"Struct{pin=1}",
            b"\n\x041234",
            b"\xff",
            deep.as_bytes(),
        ];
        for bytes in unparsed {
            assert_eq!(masked_parts("t:pin", "h", bytes), [UNPARSED; 3]);
        }
        assert_eq!(masked_parts("t:pin", "h", b"12"), ["12", UNPARSED, "12"]);
    }

    #[test]
    fn masks_whole_parts_and_headers() {
        assert_eq!(masked_parts("t:_key", "h", b"{}"), [MASKED, "{}", "{}"]);
        assert_eq!(masked_parts("t:_value", "h", b"{}"), ["{}", MASKED, "{}"]);
        assert_eq!(masked_parts("t:_headers", "h", b"{}"), ["{}", "{}", MASKED]);
        for name in ["Pin", "user.pin", "__debezium.oldkey", dead_letter::ERROR] {
            assert_eq!(masked_parts("t:pin", name, b"{}"), ["{}", "{}", MASKED]);
        }
    }

    #[test]
    fn selects_topics_by_name_or_prefix_and_always_the_reserved_ones() {
        let is_masked = |topic| mask("orders:a, users.*:b", topic).is_some();
        assert!(
            ["orders", "users.eu", "_tailwater_jobs"]
                .into_iter()
                .all(is_masked)
        );
        assert!(!["orders2", "users"].into_iter().any(is_masked));
        assert!(mask("*:a", "any").is_some());
        assert!(Masks::default().of_topic("_tailwater_jobs").is_none());
    }

    #[test]
    fn rejects_rules_that_would_match_nothing() {
        for rules in [
            "", "pin", "t:", ":a", "*t:a", "t:a,", "t:a..b", "t:$.a", "t:a[0]", "t:*", "t: a",
        ] {
            assert!(rules.parse::<Masks>().is_err(), "{rules}");
        }
    }
}
