//! Converts a record to a document of the search library Tantivy, for the indexer.
//!
//! [`RecordDocument::new`] visits each scalar of the value, the key and the headers together with
//! its *path*, the dotted name of its field. A scalar is indexed as words with and without the
//! path, and also as a sortable term if it is a number or a date. `schema` describes the fields.

use tailwater_analytics_api::IndexSpec;
use tailwater_embeddings::{TEXT_BYTES_MAX, normalize};
use tailwater_source::Record;
use tantivy::TantivyDocument;

use crate::decoder::display;
use crate::error::RecordError;
use crate::json::{JsonVisitor, is_vector_field};
use crate::schema::{
    FIELDS, HEADERS, KEY, ValueKind, encode_date, encode_number, is_selected, key_term,
    signed_word_terms, value_term,
};
use crate::tokenizer::PATH_END;

/// A field with a longer path is found only by words without a field name.
const PATH_BYTES_MAX: usize = 200;
/// The limit of [`RecordDocument::size_bytes`].
const DOCUMENT_BYTES_MAX: usize = 32 << 20;
pub(crate) const DIMENSIONS_MAX: usize = 4096;

/// Returns whether a field's values can be found by its path.
pub(crate) fn is_indexed_path(path: &str) -> bool {
    (1..=PATH_BYTES_MAX).contains(&path.len()) && !path.contains(PATH_END)
}

/// The indexable content of a record.
#[derive(Default)]
pub(crate) struct RecordDocument {
    pub(crate) document: TantivyDocument,
    /// An estimate of the memory that indexing takes. Each word repeats its path, so this can far
    /// exceed the record.
    pub(crate) size_bytes: usize,
    /// The input of the embedding model, if any.
    pub(crate) text: String,
    /// The normalized vector, or empty.
    pub(crate) vector: Vec<f32>,
}

impl RecordDocument {
    /// Converts a record with its decoded key and value. The error is the reason to reject the
    /// record.
    pub(crate) fn new(
        spec: &IndexSpec,
        partition: i32,
        record: &Record,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
    ) -> Result<Self, RecordError> {
        let mut builder = Builder {
            spec: Some(spec),
            path: String::new(),
            buffer: String::new(),
            output: Self::default(),
        };

        // Index the value as JSON. If it is not JSON, discard the partial result and index it as
        // text.
        if let Some(value) = value
            && builder.add_json(value).is_none()
        {
            builder.output = Self::default();
            builder.path.clear();
            builder.add_string(&String::from_utf8_lossy(value));
        }

        // The index's choice of fields applies only to the value.
        builder.spec = None;
        if let Some(key) = key {
            builder.add_key(key);
        }
        for header in &record.headers {
            builder.path = format!("{HEADERS}.{}", String::from_utf8_lossy(&header.key));
            builder.add_string(&display(header.value.as_deref().unwrap_or_default()));
        }

        // Check the limits, and add the record's position.
        let mut output = builder.output;
        if output.size_bytes > DOCUMENT_BYTES_MAX {
            return Err(RecordError::TooLarge);
        }
        if !output.vector.is_empty() {
            output.vector = normalize(&output.vector)
                .filter(|vector| vector.len() <= DIMENSIONS_MAX)
                .ok_or(RecordError::InvalidVector)?;
        }

        output.document.add_i64(FIELDS.partition, partition.into());
        output.document.add_i64(FIELDS.offset, record.offset);
        output.document.add_i64(FIELDS.timestamp, record.timestamp);
        Ok(output)
    }
}

/// The visitor that fills a [`RecordDocument`].
struct Builder<'a> {
    /// `None` for the key and the headers, which are always indexed and never embedded.
    spec: Option<&'a IndexSpec>,
    path: String,
    /// Scratch space for the tokenizer's input.
    buffer: String,
    output: RecordDocument,
}

impl Builder<'_> {
    /// Indexes the key as one exact term, and also by its fields or words.
    fn add_key(&mut self, key: &[u8]) {
        KEY.clone_into(&mut self.path);
        // A key with a string schema is decoded to a JSON string.
        let unquoted = if key.starts_with(b"\"") {
            serde_json::from_slice::<String>(key).ok()
        } else {
            None
        };
        let text = unquoted.map_or_else(|| display(key), Into::into);
        self.output
            .document
            .add_bytes(FIELDS.values, &key_term(text.as_bytes()));

        if !key.starts_with(b"{") || self.add_json(key).is_none() {
            self.path.clear();
            self.add_string(&text);
        }
    }
}

impl JsonVisitor for Builder<'_> {
    fn path(&mut self) -> &mut String {
        &mut self.path
    }

    fn is_at_vector(&self) -> bool {
        self.spec
            .is_some_and(|spec| is_vector_field(spec, &self.path))
    }

    fn add_vector(&mut self, json: &[u8]) {
        // If the field is not an array of numbers, store NaN. The record is then rejected for its
        // vector, and not indexed as plain text.
        self.output.vector = serde_json::from_slice(json).unwrap_or_else(|_| vec![f32::NAN]);
    }

    fn add_string(&mut self, text: &str) {
        self.add_scalar(text, false);

        // Also collect the string for the embedding model, if the index embeds this field.
        let Some(IndexSpec {
            fields,
            vectors: Some(vectors),
        }) = self.spec
        else {
            return;
        };
        let fields = if vectors.text_fields.is_empty() {
            fields
        } else {
            &vectors.text_fields
        };
        let text = text.trim();
        let embedded = &mut self.output.text;
        if vectors.field.is_none()
            && !text.is_empty()
            && embedded.len() < TEXT_BYTES_MAX
            && is_selected(&self.path, fields)
        {
            let separator = if embedded.is_empty() { "" } else { "\n" };
            embedded.extend([separator, &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]]);
        }
    }

    fn add_scalar(&mut self, text: &str, is_number: bool) {
        if self
            .spec
            .is_some_and(|spec| !is_selected(&self.path, &spec.fields))
        {
            return;
        }

        // Estimate the memory first, and stop adding to a document that will be rejected.
        let has_path = is_indexed_path(&self.path);
        let path = if has_path { self.path.as_str() } else { "" };
        self.output.size_bytes += 3 * text.len() + (path.len() + 16) * (1 + text.len() / 8);
        if self.output.size_bytes > DOCUMENT_BYTES_MAX {
            return;
        }

        // The tokenizer's input is `PATH\0text`. Without the path, it serves searches in all
        // fields.
        let document = &mut self.output.document;
        path.clone_into(&mut self.buffer);
        self.buffer.push(PATH_END);
        self.buffer.push_str(text);
        document.add_text(FIELDS.text, &self.buffer[path.len()..]);
        document.add_text(FIELDS.stems, &self.buffer[path.len()..]);
        for term in signed_word_terms(text) {
            document.add_bytes(FIELDS.values, &term);
        }
        if !has_path {
            return;
        }

        // Add the terms for searches in this field: words, and a sortable number or date.
        let number = encode_number(text);
        if !is_number || number.is_none() {
            document.add_text(FIELDS.words, &self.buffer);
        }
        if let Some(number) = number {
            let kind = if is_number {
                ValueKind::Number
            } else {
                ValueKind::QuotedNumber
            };
            document.add_bytes(FIELDS.values, &value_term(path, kind, &number));
        } else if let Some(date) = encode_date(text) {
            document.add_bytes(FIELDS.values, &value_term(path, ValueKind::Date, &date));
        }
    }
}
