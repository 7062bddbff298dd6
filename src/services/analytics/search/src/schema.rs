//! The Tantivy fields of every search index, and the encoding of their *terms*, the byte strings
//! that can be looked up. The indexer and the query compiler must agree on both.
//!
//! All indexes have the same few Tantivy fields, whatever their records look like. The *path* of a
//! record's own field, such as `user.name`, becomes a prefix of its terms:
//! `{"user":{"name":"Ann"}}` is indexed as `user.name\0ann`.
//!
//! Tantivy's JSON field would need a column for each path to support ranges, and stores a mix of
//! integers and floats as `f64`, which merges distinct 64-bit IDs. Words are also indexed without
//! their path, so that a bare word is one lookup, and as stems for questions.

use std::sync::LazyLock;

use ring::digest::{SHA256, digest};
use tantivy::schema::{
    BytesOptions, FAST, Field, IndexRecordOption, STORED, Schema, TextFieldIndexing, TextOptions,
};

use crate::plain_text::signed_tokens;
use crate::tokenizer::{PATH_END, tokenize};

/// The version of the schema, the tokenizer and the term encoding. An index of an older version is
/// rebuilt.
pub(crate) const FORMAT_VERSION: u32 = 4;
pub(crate) const TOKENIZER: &str = "path";
pub(crate) const STEM_TOKENIZER: &str = "stem";

pub(crate) const PARTITION: &str = "_partition";
pub(crate) const OFFSET: &str = "_offset";
pub(crate) const TIMESTAMP: &str = "_timestamp";
pub(crate) const KEY: &str = "_key";
pub(crate) const HEADERS: &str = "_headers";

/// The part of a key beyond this length is indexed as a hash.
const KEY_PREFIX_BYTES: usize = 256;
/// Longer text is not tried as a date.
const DATE_BYTES_MAX: usize = 40;

pub(crate) struct Fields {
    pub(crate) schema: Schema,
    pub(crate) partition: Field,
    pub(crate) offset: Field,
    pub(crate) timestamp: Field,
    /// All words, with an empty path.
    pub(crate) text: Field,
    /// All words, with their paths.
    pub(crate) words: Field,
    /// The stems of all words, without paths or positions.
    pub(crate) stems: Field,
    /// Terms from [`value_term`].
    pub(crate) values: Field,
    /// The term from [`compaction_term`], in a compacted topic.
    pub(crate) compaction_key: Field,
    /// The embedding, normalized to length 1, as little-endian `f32`s.
    pub(crate) vector: Field,
}

pub(crate) static FIELDS: LazyLock<Fields> = LazyLock::new(|| {
    let mut schema = Schema::builder();
    let indexing = TextFieldIndexing::default()
        .set_tokenizer(TOKENIZER)
        .set_index_option(IndexRecordOption::WithFreqsAndPositions);
    let text = TextOptions::default().set_indexing_options(indexing);
    let stems = TextFieldIndexing::default()
        .set_tokenizer(STEM_TOKENIZER)
        .set_index_option(IndexRecordOption::WithFreqs);
    let bytes = BytesOptions::default().set_indexed();
    Fields {
        partition: schema.add_i64_field(PARTITION, FAST),
        offset: schema.add_i64_field(OFFSET, FAST),
        timestamp: schema.add_i64_field(TIMESTAMP, FAST),
        text: schema.add_text_field("text", text.clone()),
        words: schema.add_text_field("words", text),
        stems: schema.add_text_field("stems", TextOptions::default().set_indexing_options(stems)),
        values: schema.add_bytes_field("values", bytes.clone()),
        compaction_key: schema.add_bytes_field("compaction_key", bytes),
        vector: schema.add_bytes_field("vector", STORED),
        schema: schema.build(),
    }
});

/// The type of a term in [`Fields::values`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum ValueKind {
    Number,
    /// A number in a string, which is how Protobuf's JSON writes 64-bit integers. Only ranges use
    /// it, because a search for the text "1.10" must not find "1.1".
    QuotedNumber,
    Date,
    Key,
    /// A word after `+` or `-`, without a path.
    SignedWord,
}

pub(crate) fn value_term(path: &str, kind: ValueKind, value: &[u8]) -> Vec<u8> {
    [path.as_bytes(), &[PATH_END as u8, kind as u8], value].concat()
}

/// Returns the terms that tell a record with `java -jar` from one with `java jar`.
pub(crate) fn signed_word_terms(text: &str) -> impl Iterator<Item = Vec<u8>> {
    signed_tokens(text).filter_map(|token| {
        // `-"jar"` and `-(jar)` differ from `-jar`.
        let opening = token
            .get(1..2)
            .filter(|opening| ["\"", "("].contains(opening));
        let word = opening.unwrap_or_default().to_owned() + tokenize("", token).first()?;
        Some(value_term("", ValueKind::SignedWord, word.as_bytes()))
    })
}

/// Returns the term for a whole key.
pub(crate) fn key_term(key: &[u8]) -> Vec<u8> {
    let (prefix, rest) = key.split_at(key.len().min(KEY_PREFIX_BYTES));
    let mut term = value_term(KEY, ValueKind::Key, prefix);
    if !rest.is_empty() {
        term.extend(digest(&SHA256, rest).as_ref());
    }
    term
}

/// Returns a term that identifies a key within a partition. In a compacted topic, a new record
/// deletes the document that has the same term.
pub(crate) fn compaction_term(partition: i32, key: &[u8]) -> Vec<u8> {
    [&partition.to_be_bytes()[..], &key_term(key)].concat()
}

/// Encodes a number so that byte order is numeric order.
///
/// The encoding is the nearest `f64`, followed by an integer's distance from that `f64`. So 5
/// equals 5.0, and 64-bit IDs that round to the same `f64` stay distinct.
pub(crate) fn encode_number(text: &str) -> Option<Vec<u8>> {
    /// Added to the signed distance, so that it sorts as an unsigned number.
    const DISTANCE_BIAS: i128 = 0x8000;

    let parsed = text
        .parse::<f64>()
        .ok()
        .filter(|number| number.is_finite())?;
    // Adding zero turns -0.0 into 0.0.
    let nearest = parsed + 0.0;
    let distance = text
        .parse::<i128>()
        .map_or(0, |exact| exact - nearest as i128);
    let biased = (distance + DISTANCE_BIAS).clamp(0, u16::MAX.into()) as u16;
    let mut encoded = [
        &tantivy::f64_to_u64(nearest).to_be_bytes()[..],
        &biased.to_be_bytes(),
    ]
    .concat();

    // If the distance may not have fitted in 16 bits, append all of it.
    if matches!(biased, 0 | u16::MAX) {
        encoded.extend(distance.to_be_bytes());
    }
    Some(encoded)
}

/// Encodes an ISO 8601 date or time so that byte order is chronological order.
pub(crate) fn encode_date(text: &str) -> Option<Vec<u8>> {
    Some(
        tantivy::i64_to_u64(parse_date(text)?.as_microsecond())
            .to_be_bytes()
            .to_vec(),
    )
}

/// Parses an ISO 8601 date or time, which is in UTC unless it has an offset.
pub(crate) fn parse_date(text: &str) -> Option<jiff::Timestamp> {
    if text.len() > DATE_BYTES_MAX || !matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', ..])
    {
        return None;
    }
    text.parse()
        .ok()
        .or_else(|| jiff::tz::Offset::UTC.to_timestamp(text.parse().ok()?).ok())
}

/// Returns whether `path` is `parent` or a field inside it.
pub(crate) fn is_within(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns whether a list of fields includes `path`. An empty list includes all.
pub(crate) fn is_selected(path: &str, fields: &[String]) -> bool {
    fields.is_empty() || fields.iter().any(|field| is_within(path, field))
}
