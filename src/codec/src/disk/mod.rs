//! Tailwater's own encoding: little-endian integers, and a `u32` length or count before each
//! string, byte sequence and list. There is no null and no self-description; each format has its
//! own versions or feature bits.
//!
//! ```
//! use tailwater_codec::disk::{Reader, Writer};
//!
//! let mut writer = Writer::default();
//! writer.u16(1);
//! writer.str("wal");
//! assert_eq!(writer.as_slice(), b"\x01\0\x03\0\0\0wal");
//!
//! let mut reader = Reader::new(writer.as_slice());
//! assert_eq!((reader.u16()?, reader.str()?), (1, "wal"));
//! reader.finish()?;
//! # Ok::<(), tailwater_codec::DecodeError>(())
//! ```

mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use reader::Reader;
pub use writer::Writer;

/// The exclusive upper bound of the values that [`Reader::u62`] accepts.
pub const U62_END: u64 = 1 << 62;
