//! Walks a JSON value, and reports each scalar with its *path*, the dotted name of its field.
//!
//! For example, `{"user":{"tags":["a","b"]}}` has two strings at `user.tags`. The indexer
//! implements [`JsonVisitor`] for records, and [`JsonQuery`] implements it for a search whose query
//! is JSON. Both therefore get the same paths.

use jiter::{Jiter, Peek};
use tailwater_analytics_api::IndexSpec;

/// JSON that is nested deeper is indexed as plain text.
const DEPTH_MAX: usize = 64;

pub(crate) fn is_vector_field(spec: &IndexSpec, path: &str) -> bool {
    spec.vectors
        .as_ref()
        .and_then(|vectors| vectors.field.as_deref())
        == Some(path)
}

/// A receiver of the values in JSON, except nulls.
pub(crate) trait JsonVisitor {
    /// Returns the current field's names, joined with dots. Array elements have the path of their
    /// array.
    fn path(&mut self) -> &mut String;

    /// Returns whether the current field is the one that holds a record's own embedding vector.
    fn is_at_vector(&self) -> bool;

    fn add_vector(&mut self, _json: &[u8]) {}

    fn add_scalar(&mut self, text: &str, is_number: bool);

    fn add_string(&mut self, text: &str) {
        self.add_scalar(text, false);
    }

    /// Returns `None` if `json` is invalid, possibly after adding a part of it.
    fn add_json(&mut self, json: &[u8]) -> Option<()> {
        let mut parser = Jiter::new(json);
        let first = parser.peek().ok()?;
        self.add_json_value(&mut parser, first, DEPTH_MAX)?;
        parser.finish().ok()
    }

    /// Visits the next value and everything in it. Returns `None` if it is invalid or nested too
    /// deeply.
    fn add_json_value(&mut self, parser: &mut Jiter, peek: Peek, depth_left: usize) -> Option<()> {
        let depth_left = depth_left.checked_sub(1)?;
        match peek {
            Peek::Null => parser.known_null().ok()?,
            _ if self.is_at_vector() => {
                let start = parser.current_index();
                parser.known_skip(peek).ok()?;
                self.add_vector(parser.slice_to_current(start));
            }
            Peek::String => self.add_string(parser.known_str().ok()?),
            Peek::True | Peek::False => {
                self.add_scalar(&parser.known_bool(peek).ok()?.to_string(), false)
            }
            Peek::Array => {
                let mut next = parser.known_array().ok()?;
                while let Some(element) = next {
                    self.add_json_value(parser, element, depth_left)?;
                    next = parser.array_step().ok()?;
                }
            }
            Peek::Object => {
                let parent_bytes = self.path().len();
                let mut next = parser.known_object().ok()?;
                while let Some(name) = next {
                    // Extend the path for the member's value, and restore it afterwards.
                    let path = self.path();
                    if parent_bytes > 0 {
                        path.push('.');
                    }
                    path.push_str(name);
                    let value = parser.peek().ok()?;
                    self.add_json_value(parser, value, depth_left)?;
                    self.path().truncate(parent_bytes);
                    next = parser.next_key().ok()?;
                }
            }
            _ => self.add_scalar(
                str::from_utf8(parser.known_number_bytes(peek).ok()?).ok()?,
                true,
            ),
        }
        Some(())
    }
}

/// A query that is a JSON object, or an array of them.
pub(crate) struct JsonQuery<'a> {
    spec: &'a IndexSpec,
    path: String,
    /// The path and text of each value.
    pub(crate) values: Vec<(String, String)>,
}

impl<'a> JsonQuery<'a> {
    pub(crate) fn parse(text: &str, spec: &'a IndexSpec) -> Option<Self> {
        let content = text.trim_start_matches(|c: char| c == '[' || c.is_whitespace());
        if !content.starts_with('{') {
            return None;
        }

        let mut query = Self {
            spec,
            path: String::new(),
            values: Vec::new(),
        };
        query.add_json(text.as_bytes())?;
        Some(query)
    }
}

impl JsonVisitor for JsonQuery<'_> {
    fn path(&mut self) -> &mut String {
        &mut self.path
    }

    fn is_at_vector(&self) -> bool {
        is_vector_field(self.spec, &self.path)
    }

    fn add_scalar(&mut self, text: &str, _is_number: bool) {
        self.values.push((self.path.clone(), text.to_owned()));
    }
}
