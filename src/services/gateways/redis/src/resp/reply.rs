//! The replies to Redis commands, and their encoding in the two protocol versions, RESP2 and RESP3.
//!
//! Commands build a [`Reply`] without regard to the protocol version. [`Output::put`] encodes it,
//! and falls back to arrays for the types that RESP2 lacks.

use std::fmt::Display;
use std::io::Write as _;

use bytes::Bytes;

use crate::error::{RedisError, Result};

/// A value of at least this size is sent from its own buffer, which subscribers share, instead of
/// being copied.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// The version of RESP that `HELLO` has chosen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Protocol {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

/// A reply in either protocol.
#[derive(Debug)]
pub(crate) enum Reply {
    Status(&'static str),
    Error(RedisError),
    Integer(i64),
    Bulk(Bytes),
    NullBulk,
    NullArray,
    Array(Vec<Reply>),
    /// Out-of-band data. An array in RESP2.
    Push(Vec<Reply>),
    /// A map that is a flat array in RESP2.
    Map(Vec<[Reply; 2]>),
    /// A map that is an array of pairs in RESP2.
    Pairs(Vec<[Reply; 2]>),
    /// A value that is encoded already, in the same way for both protocols. Its buffer holds a
    /// reservation of its own in the user's memory.
    Encoded(Bytes),
}

impl Reply {
    pub(crate) const OK: Self = Self::Status("OK");

    pub(crate) fn bulk(bytes: impl Into<Bytes>) -> Self {
        Self::Bulk(bytes.into())
    }

    /// Returns the approximate memory for the reply that no reservation of its own covers.
    pub(crate) fn unreserved_bytes(&self) -> usize {
        let sum = |items: &[Self]| items.iter().map(Self::unreserved_bytes).sum();
        let content_bytes = match self {
            Self::Bulk(bytes) => bytes.len(),
            Self::Array(items) | Self::Push(items) => sum(items),
            Self::Map(pairs) | Self::Pairs(pairs) => sum(pairs.as_flattened()),
            _ => 0,
        };
        size_of::<Self>() + content_bytes
    }

    /// Creates a map with these names.
    pub(crate) fn fields(fields: impl IntoIterator<Item = (&'static str, Self)>) -> Self {
        let pairs = fields.into_iter();
        Self::Map(Vec::from_iter(
            pairs.map(|(name, value)| [Self::bulk(name), value]),
        ))
    }
}

impl From<Result<Reply>> for Reply {
    fn from(result: Result<Reply>) -> Self {
        result.unwrap_or_else(Self::Error)
    }
}

/// Appends the first line of a value.
pub(crate) fn put_header(out: &mut Vec<u8>, kind: char, value: impl Display) {
    write!(out, "{kind}{value}\r\n").expect("writing to memory succeeds");
}

pub(crate) fn put_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    put_header(out, '$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Encoded replies that have not been sent.
#[derive(Default)]
pub(super) struct Output {
    /// The finished chunks: large values, and the small data before each of them.
    chunks: Vec<Bytes>,
    /// The small data after the last chunk.
    tail: Vec<u8>,
    /// The size of the chunks that hold a memory reservation of their own.
    reserved_bytes: usize,
}

impl Output {
    /// Returns whether the output must be sent before more is added. A single large value fills it.
    pub(super) fn is_full(&self) -> bool {
        !self.chunks.is_empty() || self.tail.len() >= SHARED_BYTES_MIN
    }

    /// Returns the size of the output that no memory reservation covers.
    pub(super) fn unreserved_bytes(&self) -> usize {
        let chunk_bytes: usize = self.chunks.iter().map(Bytes::len).sum();
        chunk_bytes + self.tail.len() - self.reserved_bytes
    }

    pub(super) fn take(&mut self) -> Vec<Bytes> {
        self.end_chunk();
        self.reserved_bytes = 0;
        std::mem::take(&mut self.chunks)
    }

    /// Appends a reply in the encoding of `protocol`.
    pub(super) fn put(&mut self, reply: Reply, protocol: Protocol) {
        let out = &mut self.tail;
        let is_resp3 = protocol == Protocol::Resp3;
        match reply {
            Reply::Status(text) => put_header(out, '+', text),
            Reply::Error(error) => {
                // A line break in the text would end the error, and the rest would be read as a
                // reply.
                put_header(out, '-', error.to_string().replace(['\r', '\n'], " "))
            }
            Reply::Integer(value) => put_header(out, ':', value),
            Reply::NullBulk | Reply::NullArray if is_resp3 => put_header(out, '_', ""),
            Reply::NullBulk => put_header(out, '$', -1),
            Reply::NullArray => put_header(out, '*', -1),
            Reply::Bulk(bytes) => {
                put_header(out, '$', bytes.len());
                self.put_bytes(bytes);
                self.tail.extend_from_slice(b"\r\n");
            }
            Reply::Encoded(bytes) => {
                // A small value is copied, which ends its reservation.
                if bytes.len() >= SHARED_BYTES_MIN {
                    self.reserved_bytes += bytes.len();
                }
                self.put_bytes(bytes);
            }
            Reply::Push(items) if is_resp3 => self.put_all('>', items.len(), items, protocol),
            Reply::Push(items) | Reply::Array(items) => {
                self.put_all('*', items.len(), items, protocol)
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) if is_resp3 => {
                self.put_all('%', pairs.len(), pairs.into_flattened(), protocol)
            }
            Reply::Map(pairs) => self.put(Reply::Array(pairs.into_flattened()), protocol),
            Reply::Pairs(pairs) => {
                let pairs = pairs.into_iter().map(|pair| Reply::Array(pair.into()));
                self.put(Reply::Array(pairs.collect()), protocol);
            }
        }
    }

    /// Appends an aggregate: its header with `count`, and then its items.
    fn put_all(&mut self, kind: char, count: usize, items: Vec<Reply>, protocol: Protocol) {
        put_header(&mut self.tail, kind, count);
        for item in items {
            self.put(item, protocol);
        }
    }

    fn put_bytes(&mut self, bytes: Bytes) {
        if bytes.len() < SHARED_BYTES_MIN {
            return self.tail.extend_from_slice(&bytes);
        }
        self.end_chunk();
        self.chunks.push(bytes);
    }

    fn end_chunk(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push(std::mem::take(&mut self.tail).into());
        }
    }
}
