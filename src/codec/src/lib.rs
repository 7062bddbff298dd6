//! Readers and writers for the primitive types of Tailwater's two binary encodings.
//!
//! | module | encoding | used for |
//! |---|---|---|
//! | [`kafka`] | big-endian, with varints, compact lengths and tagged fields | requests, responses and coordinator records |
//! | [`disk`] | little-endian, with fixed-width lengths | storage files, cluster metadata and producer snapshots |
//!
//! [`consumer_protocol`] has the only messages that this crate defines, because the group
//! coordinator and the client both need them and neither depends on the other.
//! [`TopicPartition`] is here for the same reason: the client and the replica planner share it.
//! [`StoredFormat`] checks the version of anything that is stored, in whichever encoding.
//!
//! Readers treat their input as untrusted. They never panic, they return slices of the input
//! instead of copies, and they check every length and count against the remaining input before the
//! caller can allocate for it. Writers panic on a length that the encoding cannot represent.
//!
//! ```
//! use bytes::BufMut;
//! use tailwater_codec::MalformedReason;
//! use tailwater_codec::kafka::{LengthEncoding::Compact, Reader, Write};
//!
//! let mut buffer = Vec::new();
//! buffer.put_str(Compact, "orders");
//! buffer.put_array(Compact, &[0, 7], |buffer, partition| buffer.put_i32(*partition));
//!
//! let mut reader = Reader::new(&buffer);
//! assert_eq!(reader.str(Compact)?, "orders");
//! assert_eq!(reader.array(Compact, 4, Reader::i32)?, [0, 7]);
//!
//! // This array claims to have 126 elements.
//! let error = Reader::new(&[0x7f, 0, 0, 0, 0]).array(Compact, 4, Reader::i32).unwrap_err();
//! assert!(matches!(error.reason, MalformedReason::CountTooLarge { count: 126, .. }));
//! # Ok::<(), tailwater_codec::DecodeError>(())
//! ```

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing))]

pub mod consumer_protocol;
mod cursor;
pub mod disk;
mod error;
pub mod kafka;
pub mod messages;
mod stored_format;
mod topic_partition;

pub use error::{DecodeError, MalformedReason};
pub use stored_format::{NewerFormat, StoredFormat};
pub use topic_partition::TopicPartition;
