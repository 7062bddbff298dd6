//! The error of all readers.

/// Malformed input, and the position at which it was detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed data at byte {at}: {reason}")]
pub struct DecodeError {
    /// The byte position, relative to the start of the reader's input.
    pub at: usize,
    /// The kind of malformation.
    pub reason: MalformedReason,
}

/// The reason that input is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MalformedReason {
    /// The input ends in the middle of a field.
    #[error("truncated field: {needed} bytes needed, {remaining} remaining")]
    Truncated {
        /// The size of the field, in bytes.
        needed: usize,
        /// The number of bytes left in the input.
        remaining: usize,
    },
    /// A non-nullable field is null.
    #[error("null in a non-nullable field")]
    UnexpectedNull,
    /// An array declares more elements than can fit in the rest of the input.
    #[error(
        "{count} elements of at least {min_bytes_each} bytes each exceed the remaining \
         {remaining} bytes"
    )]
    CountTooLarge {
        /// The declared number of elements.
        count: usize,
        /// The minimum encoded size of one element, in bytes.
        min_bytes_each: usize,
        /// The number of bytes left in the input.
        remaining: usize,
    },
    /// A string longer than the 32,767 bytes that the protocol allows.
    #[error("a string of {0} bytes exceeds the limit of 32767 bytes")]
    StringTooLong(usize),
    /// A variable-length integer of more than five bytes.
    #[error("a variable-length integer exceeds five bytes")]
    VarintTooLong,
    /// The decoded message would use far more memory than its encoded size.
    #[error("decoding would allocate more than {limit} bytes")]
    DecodedTooLarge {
        /// The decoded-size limit for a message of this length, in bytes.
        limit: usize,
    },
    /// A string is not valid UTF-8.
    #[error("a string is not valid UTF-8")]
    InvalidUtf8,
    /// This many bytes follow the last field.
    #[error("{0} unexpected trailing bytes")]
    TrailingBytes(usize),
    /// The named field or structure has a value that its format does not allow.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

impl MalformedReason {
    /// Returns an error with this reason at byte position `at`.
    #[inline]
    pub fn at(self, at: usize) -> DecodeError {
        DecodeError { at, reason: self }
    }
}
