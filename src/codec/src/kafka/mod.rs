//! Kafka's encoding: big-endian integers, unsigned varints, length-prefixed strings, bytes and
//! arrays, and tagged fields (KIP-482).
//!
//! The zigzag varints inside record batches follow stricter rules, and are in `tailwater-record`.

pub mod flexible;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use reader::Reader;
pub use writer::{Write, truncate_str};

/// The longest string that the protocol allows, compact or not.
pub const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// The encoding of lengths and array counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LengthEncoding {
    /// 16 bits for a string, 32 for bytes and counts; -1 is null.
    Fixed,
    /// An unsigned varint of the length plus one; 0 is null.
    Compact,
}

impl LengthEncoding {
    /// Returns the compact encoding for a flexible version and the fixed-width encoding otherwise.
    #[inline]
    pub const fn of(flexible: bool) -> LengthEncoding {
        if flexible {
            LengthEncoding::Compact
        } else {
            LengthEncoding::Fixed
        }
    }

    /// Returns the minimum encoded size of a string, in bytes.
    #[inline]
    pub const fn string_bytes_min(self) -> usize {
        match self {
            LengthEncoding::Fixed => 2,
            LengthEncoding::Compact => 1,
        }
    }

    /// Returns the minimum encoded size of an array or a bytes field, in bytes.
    #[inline]
    pub const fn array_bytes_min(self) -> usize {
        match self {
            LengthEncoding::Fixed => 4,
            LengthEncoding::Compact => 1,
        }
    }
}
