//! Reading and writing the protocol's primitive types.
//!
//! The reader is as lenient as Kafka's: any negative length means null, invalid UTF-8 is replaced by U+FFFD, varint
//! bits beyond 32 are dropped, and trailing bytes are ignored. This crate reads untrusted bytes only through
//! [`Reader`], which bounds-checks every read and charges the decoded size against a limit before anything is
//! allocated.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

use crate::error::{MalformedReason, WireError};

/// The longest string that the protocol allows, compact or not.
pub(crate) const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// The bytes charged against the decoded-size limit for each tagged field. This bounds the number of tagged fields,
/// since even skipping one takes time.
const TAGGED_FIELD_BYTES: usize = 16;

/// A topic name or ID from a request. The response must identify the topic in the same way.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TopicRef {
    /// A topic name.
    Name(StrBytes),
    /// A topic ID. Not validated, so it may be the nil UUID.
    Id(Uuid),
}

impl TopicRef {
    /// Returns the topic name, or `None` if this is an ID.
    pub fn name(&self) -> Option<&StrBytes> {
        match self {
            TopicRef::Name(name) => Some(name),
            TopicRef::Id(_) => None,
        }
    }

    /// Returns the topic ID, or `None` if this is a name.
    pub fn id(&self) -> Option<Uuid> {
        match self {
            TopicRef::Name(_) => None,
            TopicRef::Id(id) => Some(*id),
        }
    }
}

/// A borrowed topic name or a topic ID, for encoding a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BorrowedTopicRef<'a> {
    /// A topic name.
    Name(&'a str),
    /// A topic ID.
    Id(Uuid),
}

impl<'a> From<&'a TopicRef> for BorrowedTopicRef<'a> {
    fn from(topic: &'a TopicRef) -> Self {
        match topic {
            TopicRef::Name(name) => BorrowedTopicRef::Name(name),
            TopicRef::Id(id) => BorrowedTopicRef::Id(*id),
        }
    }
}

/// The endpoint of a broker referenced by a CurrentLeader field (KIP-951).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The broker ID.
    pub node_id: i32,
    /// The broker's host name.
    pub host: StrBytes,
    /// The broker's port.
    pub port: i32,
    /// The broker's rack, if any.
    pub rack: Option<StrBytes>,
}

/// The wire encoding of lengths and array counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LengthEncoding {
    /// 16 bits for a string, 32 for bytes and counts; -1 is null.
    Fixed,
    /// An unsigned varint of the length plus one; 0 is null.
    Compact,
}

impl LengthEncoding {
    /// Returns the compact encoding for a flexible version and the fixed-width encoding otherwise.
    pub(crate) const fn of(flexible: bool) -> LengthEncoding {
        if flexible {
            LengthEncoding::Compact
        } else {
            LengthEncoding::Fixed
        }
    }

    /// Returns the minimum encoded size of a string, in bytes.
    pub(crate) const fn string_bytes_min(self) -> usize {
        match self {
            LengthEncoding::Fixed => 2,
            LengthEncoding::Compact => 1,
        }
    }

    /// Returns the minimum encoded size of an array or a bytes field, in bytes.
    pub(crate) const fn array_bytes_min(self) -> usize {
        match self {
            LengthEncoding::Fixed => 4,
            LengthEncoding::Compact => 1,
        }
    }
}

/// A bounds-checked cursor over untrusted bytes.
#[derive(Debug, Clone)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    bytes_total: usize,
    decoded_bytes: usize,
    decoded_bytes_max: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader whose decoded result may use at most `decoded_bytes_max` bytes of memory.
    pub(crate) fn new(bytes: &'a [u8], decoded_bytes_max: usize) -> Self {
        Reader {
            rest: bytes,
            bytes_total: bytes.len(),
            decoded_bytes: 0,
            decoded_bytes_max,
        }
    }

    /// Returns the number of bytes read so far.
    pub(crate) fn at(&self) -> usize {
        self.bytes_total - self.rest.len()
    }

    /// Returns the unread bytes.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Returns a malformed-message error at the current position.
    pub(crate) fn error(&self, problem: MalformedReason) -> WireError {
        problem.at(self.at())
    }

    /// Returns the bytes charged so far.
    pub(crate) fn decoded_bytes(&self) -> usize {
        self.decoded_bytes
    }

    /// Charges `decoded_bytes` against the decoded-size limit, and fails if the limit is exceeded.
    pub(crate) fn charge(&mut self, decoded_bytes: usize) -> Result<(), WireError> {
        self.decoded_bytes = self.decoded_bytes.saturating_add(decoded_bytes);
        if self.decoded_bytes > self.decoded_bytes_max {
            return Err(self.error(MalformedReason::DecodedTooLarge {
                limit: self.decoded_bytes_max,
            }));
        }
        Ok(())
    }

    /// Consumes and returns the next `count` bytes.
    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], WireError> {
        match self.rest.split_at_checked(count) {
            Some((taken, rest)) => {
                self.rest = rest;
                Ok(taken)
            }
            None => Err(self.error(MalformedReason::Truncated {
                needed: count,
                remaining: self.rest.len(),
            })),
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        match self.rest.split_first_chunk::<N>() {
            Some((taken, rest)) => {
                self.rest = rest;
                Ok(*taken)
            }
            None => Err(self.error(MalformedReason::Truncated {
                needed: N,
                remaining: self.rest.len(),
            })),
        }
    }

    pub(crate) fn i8(&mut self) -> Result<i8, WireError> {
        Ok(i8::from_be_bytes(self.array()?))
    }

    pub(crate) fn i16(&mut self) -> Result<i16, WireError> {
        Ok(i16::from_be_bytes(self.array()?))
    }

    pub(crate) fn i32(&mut self) -> Result<i32, WireError> {
        Ok(i32::from_be_bytes(self.array()?))
    }

    pub(crate) fn i64(&mut self) -> Result<i64, WireError> {
        Ok(i64::from_be_bytes(self.array()?))
    }

    pub(crate) fn uuid(&mut self) -> Result<Uuid, WireError> {
        Ok(Uuid::from_bytes(self.array()?))
    }

    /// Reads an unsigned varint of at most five bytes.
    pub(crate) fn varint(&mut self) -> Result<u32, WireError> {
        let start = self.at();
        let mut value: u32 = 0;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.array()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(MalformedReason::VarintTooLong.at(start))
    }

    /// Reads a length or count. Returns `None` for null, which is any negative value.
    fn length(
        &mut self,
        fixed: impl FnOnce(&mut Self) -> Result<i32, WireError>,
        lengths: LengthEncoding,
    ) -> Result<Option<usize>, WireError> {
        Ok(match lengths {
            LengthEncoding::Fixed => usize::try_from(fixed(self)?).ok(),
            LengthEncoding::Compact => (self.varint()? as usize).checked_sub(1),
        })
    }

    /// Reads a nullable string without validating its UTF-8.
    pub(crate) fn nullable_str_bytes(
        &mut self,
        lengths: LengthEncoding,
    ) -> Result<Option<&'a [u8]>, WireError> {
        match self.length(|r| Ok(i32::from(r.i16()?)), lengths)? {
            Some(length) if length > STRING_BYTES_MAX => {
                Err(self.error(MalformedReason::StringTooLong(length)))
            }
            Some(length) => self.take(length).map(Some),
            None => Ok(None),
        }
    }

    /// Reads a nullable string as a slice of `frame`, which must be the buffer being read.
    pub(crate) fn nullable_str(
        &mut self,
        lengths: LengthEncoding,
        frame: &Bytes,
    ) -> Result<Option<StrBytes>, WireError> {
        let Some(bytes) = self.nullable_str_bytes(lengths)? else {
            return Ok(None);
        };
        if let Ok(text) = StrBytes::from_utf8(frame.slice_ref(bytes)) {
            return Ok(Some(text));
        }
        let text = String::from_utf8_lossy(bytes).into_owned();
        self.charge(text.len())?;
        Ok(Some(StrBytes::from_string(text)))
    }

    /// Reads a non-nullable string as a slice of `frame`.
    pub(crate) fn str(
        &mut self,
        lengths: LengthEncoding,
        frame: &Bytes,
    ) -> Result<StrBytes, WireError> {
        let start = self.at();
        self.nullable_str(lengths, frame)?
            .ok_or_else(|| MalformedReason::UnexpectedNull.at(start))
    }

    /// Reads a nullable bytes field.
    pub(crate) fn nullable_bytes(
        &mut self,
        lengths: LengthEncoding,
    ) -> Result<Option<&'a [u8]>, WireError> {
        match self.length(Self::i32, lengths)? {
            Some(length) => self.take(length).map(Some),
            None => Ok(None),
        }
    }

    /// Reads the element count of a nullable array. Each element takes at least `min_bytes_each` (non-zero) on the wire,
    /// and is charged `element_bytes` of memory.
    pub(crate) fn nullable_count(
        &mut self,
        lengths: LengthEncoding,
        min_bytes_each: usize,
        element_bytes: usize,
    ) -> Result<Option<usize>, WireError> {
        let Some(count) = self.length(Self::i32, lengths)? else {
            return Ok(None);
        };
        if count.saturating_mul(min_bytes_each) > self.rest.len() {
            return Err(self.error(MalformedReason::CountTooLarge {
                count,
                min_bytes_each,
                remaining: self.rest.len(),
            }));
        }
        self.charge(count.saturating_mul(element_bytes))?;
        Ok(Some(count))
    }

    /// Reads the element count of a non-nullable array.
    pub(crate) fn count(
        &mut self,
        lengths: LengthEncoding,
        min_bytes_each: usize,
        element_bytes: usize,
    ) -> Result<usize, WireError> {
        let start = self.at();
        self.nullable_count(lengths, min_bytes_each, element_bytes)?
            .ok_or_else(|| MalformedReason::UnexpectedNull.at(start))
    }

    /// Reads a tagged-field section. `known` reads the value of a tag that it recognizes and returns true; other tags
    /// are skipped. As in Kafka, the declared size of a recognized field is ignored.
    pub(crate) fn tagged(
        &mut self,
        mut known: impl FnMut(&mut Self, u32) -> Result<bool, WireError>,
    ) -> Result<(), WireError> {
        let count = self.varint()?;
        if count == 0 {
            return Ok(());
        }
        self.check_tagged_count(count)?;
        self.charge(count as usize * TAGGED_FIELD_BYTES)?;
        for _ in 0..count {
            let tag = self.varint()?;
            let size = self.varint()? as usize;
            if !known(self, tag)? {
                self.take(size)?;
            }
        }
        Ok(())
    }

    /// Rejects a tagged-field count that exceeds the remaining bytes. Each field needs at least a tag and a size.
    pub(crate) fn check_tagged_count(&self, count: u32) -> Result<(), WireError> {
        if count as usize > self.rest.len() / 2 {
            return Err(self.error(MalformedReason::CountTooLarge {
                count: count as usize,
                min_bytes_each: 2,
                remaining: self.rest.len(),
            }));
        }
        Ok(())
    }

    /// Skips the tagged-field section, if the message version has one.
    pub(crate) fn skip_tagged(&mut self, lengths: LengthEncoding) -> Result<(), WireError> {
        match lengths {
            LengthEncoding::Fixed => Ok(()),
            LengthEncoding::Compact => self.tagged(|_, _| Ok(false)),
        }
    }
}

/// Encoding of the protocol's primitive types. Panics on lengths that no valid response can have.
pub(crate) trait Write {
    fn put_varint(&mut self, value: u32);
    fn put_count(&mut self, lengths: LengthEncoding, count: usize);
    fn put_null_array(&mut self, lengths: LengthEncoding);
    fn put_str(&mut self, lengths: LengthEncoding, text: &str);
    fn put_nullable_str(&mut self, lengths: LengthEncoding, text: Option<&str>);
    fn put_topic(&mut self, lengths: LengthEncoding, by_id: bool, topic: BorrowedTopicRef<'_>);
    fn put_no_tags(&mut self, lengths: LengthEncoding);
}

impl Write for BytesMut {
    fn put_varint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.put_u8((value as u8) | 0x80);
            value >>= 7;
        }
        self.put_u8(value as u8);
    }

    fn put_count(&mut self, lengths: LengthEncoding, count: usize) {
        let count = i32::try_from(count).expect("response counts and lengths fit in 31 bits");
        match lengths {
            LengthEncoding::Fixed => self.put_i32(count),
            LengthEncoding::Compact => self.put_varint(count as u32 + 1),
        }
    }

    fn put_null_array(&mut self, lengths: LengthEncoding) {
        match lengths {
            LengthEncoding::Fixed => self.put_i32(-1),
            LengthEncoding::Compact => self.put_u8(0),
        }
    }

    fn put_str(&mut self, lengths: LengthEncoding, text: &str) {
        // Truncate an overlong string (such as an error message that quotes its input) at a character boundary.
        let text = &text[..text.floor_char_boundary(STRING_BYTES_MAX)];
        match lengths {
            LengthEncoding::Fixed => self.put_i16(text.len() as i16),
            LengthEncoding::Compact => self.put_varint(text.len() as u32 + 1),
        }
        self.put_slice(text.as_bytes());
    }

    fn put_nullable_str(&mut self, lengths: LengthEncoding, text: Option<&str>) {
        match (text, lengths) {
            (Some(text), _) => self.put_str(lengths, text),
            (None, LengthEncoding::Fixed) => self.put_i16(-1),
            (None, LengthEncoding::Compact) => self.put_u8(0),
        }
    }

    fn put_topic(&mut self, lengths: LengthEncoding, by_id: bool, topic: BorrowedTopicRef<'_>) {
        let is_id = matches!(topic, BorrowedTopicRef::Id(_));
        assert_eq!(
            is_id, by_id,
            "topic must be identified by name or ID as the API version requires"
        );
        match topic {
            BorrowedTopicRef::Name(name) => self.put_str(lengths, name),
            BorrowedTopicRef::Id(id) => self.put_slice(id.as_bytes()),
        }
    }

    fn put_no_tags(&mut self, lengths: LengthEncoding) {
        if lengths == LengthEncoding::Compact {
            self.put_u8(0);
        }
    }
}

/// Reads a topic ID if `by_id` is set, otherwise a topic name.
pub(crate) fn topic(
    reader: &mut Reader<'_>,
    lengths: LengthEncoding,
    by_id: bool,
    frame: &Bytes,
) -> Result<TopicRef, WireError> {
    if by_id {
        Ok(TopicRef::Id(reader.uuid()?))
    } else {
        Ok(TopicRef::Name(reader.str(lengths, frame)?))
    }
}

/// Writes CurrentLeader as a nine-byte tagged field: leader ID, leader epoch and an empty tagged-field section.
pub(crate) fn put_current_leader(
    buffer: &mut BytesMut,
    tag: u32,
    leader: crate::produce::CurrentLeader,
) {
    buffer.put_varint(tag);
    buffer.put_varint(9);
    buffer.put_i32(leader.leader_id);
    buffer.put_i32(leader.leader_epoch);
    buffer.put_varint(0);
}

/// Writes the broker endpoints as tagged field 0.
pub(crate) fn put_node_endpoints(buffer: &mut BytesMut, endpoints: &[NodeEndpoint]) {
    let mut value = BytesMut::with_capacity(endpoints.len() * 64);
    value.put_count(LengthEncoding::Compact, endpoints.len());
    for endpoint in endpoints {
        value.put_i32(endpoint.node_id);
        value.put_str(LengthEncoding::Compact, &endpoint.host);
        value.put_i32(endpoint.port);
        value.put_nullable_str(LengthEncoding::Compact, endpoint.rack.as_deref());
        value.put_varint(0);
    }
    buffer.put_varint(0);
    buffer.put_varint(u32::try_from(value.len()).expect("response lengths fit in 31 bits"));
    buffer.put_slice(&value);
}
