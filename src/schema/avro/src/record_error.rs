//! The error for a record that cannot be encoded or decoded, with the path to the offending value.
//!
//! The encoder and the decoder are recursive. As an error returns through each level, that level
//! adds its field name, key or index with [`RecordError::at`]. The conversion to [`SchemaError`]
//! then prints a path such as `$.items[2].price`.

use tailwater_schema_format::{DEPTH_MAX, SchemaError, check_limit};

use crate::types::quote;

/// A failure to convert a value. A union tries its next branch after `Invalid`, but not after
/// `Limit`.
pub(crate) enum RecordError<'a> {
    /// The value is not of its type. The innermost segment of `path` is first.
    Invalid {
        reason: String,
        path: Vec<Segment<'a>>,
    },
    Limit(SchemaError),
}

/// One step of the path to a value.
pub(crate) enum Segment<'a> {
    Field(&'a str),
    /// The default of the field that the previous segment names.
    Default,
    Key(&'a str),
    Index(usize),
}

impl<'a> RecordError<'a> {
    pub(crate) fn invalid(reason: impl Into<String>) -> Self {
        Self::Invalid {
            reason: reason.into(),
            path: Vec::new(),
        }
    }

    /// Prepends a segment to the path.
    pub(crate) fn at(mut self, segment: Segment<'a>) -> Self {
        if let Self::Invalid { path, .. } = &mut self {
            path.push(segment);
        }
        self
    }
}

impl From<SchemaError> for RecordError<'_> {
    fn from(error: SchemaError) -> Self {
        Self::Limit(error)
    }
}

impl From<RecordError<'_>> for SchemaError {
    fn from(error: RecordError<'_>) -> Self {
        match error {
            RecordError::Limit(error) => error,
            RecordError::Invalid { reason, path } => {
                let segments = path.iter().rev().map(|segment| match segment {
                    Segment::Field(name) => format!(".{name}"),
                    Segment::Default => "(default)".to_owned(),
                    Segment::Key(key) => format!("[{}]", quote(key)),
                    Segment::Index(index) => format!("[{index}]"),
                });
                Self::InvalidRecord(format!("at ${}: {reason}", segments.collect::<String>()))
            }
        }
    }
}

/// Checks the number of JSON objects and arrays around a value.
pub(crate) fn check_depth(depth: usize) -> Result<(), SchemaError> {
    check_limit("the record's nesting depth", depth, DEPTH_MAX)
}
