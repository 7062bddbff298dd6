//! The choices of a sink's owner about its columns.

use std::borrow::Cow;
use std::collections::BTreeMap;

use jiter::{Jiter, JiterError, Peek};
use tailwater_schema::ValueType;
use tailwater_source::{DecodedValue, Record, RegistryClient, SourceError, ValueDecoder};

/// The nesting depth up to which excluded fields are searched, which is the parser's own limit.
const FILTER_DEPTH_MAX: usize = 200;

/// The rules by which a sink's table gets its columns. A path is the dotted name of a field, without list indexes.
#[derive(Debug, Clone, Default)]
pub struct SinkRules {
    /// The types of new columns, by path. [`ValueType::Any`] is JSON text.
    pub hints: BTreeMap<String, ValueType>,
    /// The paths that are removed from every record, ignoring case.
    pub excluded: Vec<String>,
    /// The paths whose time the table is partitioned by. Strings and numbers there become timestamps.
    pub event_times: Vec<String>,
    /// The paths whose value the table is partitioned by. Integers there always get 64 bits.
    pub partition_values: Vec<String>,
    /// Whether the table's format can widen a column. If not, new columns get the widest type of their kind.
    pub promotes_types: bool,
    /// Whether the table has `_overflow`, or gets it when it is first needed.
    pub has_overflow: bool,
    /// Whether a new table has the key as text in `_key`, and its bytes in `_raw_key`.
    pub decodes_keys: bool,
    /// Whether the table has `_topic`.
    pub has_topic: bool,
}

impl SinkRules {
    /// Adds a hint of the form `PATH=TYPE`.
    ///
    /// # Errors
    /// The hint is malformed. The error is a message for the user.
    pub fn add_hint(&mut self, text: &str) -> Result<(), String> {
        let hint = text.rsplit_once('=');
        let hint = hint.and_then(|(path, name)| Some((path.trim(), parse_type(name.trim())?)));
        let (path, hint) = hint.filter(|(path, _)| !path.is_empty()).ok_or_else(|| {
            format!(
                "invalid type hint {text:?}: expected FIELD=TYPE with boolean, int, long, float, double, decimal(P,S), \
                 string, json, binary, date or timestamp"
            )
        })?;
        self.hints.insert(path.to_owned(), hint);
        Ok(())
    }

    pub(crate) fn excludes(&self, path: &str) -> bool {
        self.excluded.iter().any(|it| it.eq_ignore_ascii_case(path))
    }

    /// Returns whether a path below `prefix`, which is empty or ends with a dot, is excluded.
    fn excludes_below(&self, prefix: &str) -> bool {
        let mut starts = self.excluded.iter().filter_map(|it| it.get(..prefix.len()));
        starts.any(|start| start.eq_ignore_ascii_case(prefix))
    }

    /// Copies the next JSON value to `out`, without the excluded fields below `prefix`.
    fn copy_included(
        &self,
        json: &mut Jiter<'_>,
        prefix: &str,
        depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), FilterError> {
        let (peek, start) = (json.peek()?, json.current_index());
        let separate = |out: &mut Vec<u8>| {
            if !matches!(out.last(), Some(b'{' | b'[')) {
                out.push(b',');
            }
        };
        match (peek, self.excludes_below(prefix)) {
            _ if depth > FILTER_DEPTH_MAX => return Err(FilterError),
            (Peek::Object, true) => {
                out.push(b'{');
                let mut next = json.known_object()?;
                while let Some(name) = next {
                    let path = format!("{prefix}{name}");
                    if self.excludes(&path) {
                        json.next_skip()?;
                    } else {
                        separate(out);
                        serde_json::to_writer(&mut *out, name).map_err(|_| FilterError)?;
                        out.push(b':');
                        self.copy_included(json, &(path + "."), depth + 1, out)?;
                    }
                    next = json.next_key()?;
                }
                out.push(b'}');
            }
            (Peek::Array, true) => {
                out.push(b'[');
                let mut next = json.known_array()?;
                while next.is_some() {
                    separate(out);
                    self.copy_included(json, prefix, depth + 1, out)?;
                    next = json.array_step()?;
                }
                out.push(b']');
            }
            _ => {
                json.known_skip(peek)?;
                out.extend_from_slice(json.slice_to_current(start));
            }
        }
        Ok(())
    }
}

fn parse_type(name: &str) -> Option<ValueType> {
    Some(match name.to_lowercase().as_str() {
        "boolean" => ValueType::Boolean,
        "int" | "integer" => ValueType::Int32,
        "long" | "bigint" => ValueType::Int64,
        "float" => ValueType::Float32,
        "double" => ValueType::Float64,
        "string" | "text" => ValueType::String,
        "json" => ValueType::Any,
        "binary" => ValueType::Bytes,
        "date" => ValueType::Date,
        "timestamp" => ValueType::Timestamp,
        other => {
            let arguments = other.strip_prefix("decimal(")?.strip_suffix(')')?;
            let (precision, scale) = arguments.split_once(',')?;
            let (precision, scale) = (precision.trim().parse().ok()?, scale.trim().parse().ok()?);
            let is_valid =
                (1..=ValueType::PRECISION_MAX).contains(&precision) && scale <= precision;
            is_valid.then_some(ValueType::Decimal { precision, scale })?
        }
    })
}

/// A value that cannot be searched for excluded fields.
struct FilterError;

impl From<JiterError> for FilterError {
    fn from(_: JiterError) -> Self {
        Self
    }
}

/// A decoder of values that removes the excluded fields, so that they cannot reach any column.
#[derive(Debug)]
pub(crate) struct FilteringDecoder {
    decoder: ValueDecoder,
    /// `None` if nothing is excluded.
    rules: Option<SinkRules>,
}

impl FilteringDecoder {
    pub(crate) fn new(registry: Option<RegistryClient>, rules: Option<&SinkRules>) -> Self {
        Self {
            decoder: ValueDecoder::new(registry),
            rules: rules.filter(|it| !it.excluded.is_empty()).cloned(),
        }
    }

    pub(crate) fn is_filtering(&self) -> bool {
        self.rules.is_some()
    }

    #[inline]
    pub(crate) fn value<'a>(
        &mut self,
        record: &'a Record,
    ) -> Result<Option<DecodedValue<'a>>, SourceError> {
        let mut value = self.decoder.value(record)?;
        if let (Some(rules), Some(value)) = (&self.rules, &mut value) {
            let (mut json, mut included) = (Jiter::new(&value.bytes), Vec::new());
            let copied = rules.copy_included(&mut json, "", 0, &mut included);
            copied.and_then(|()| Ok(json.finish()?)).map_err(|_| {
                let reason = "the value is not JSON with valid Unicode, so no fields can be excluded from it";
                SourceError::Undecodable(reason.to_owned())
            })?;
            value.bytes = Cow::Owned(included);
        }
        Ok(value)
    }
}
