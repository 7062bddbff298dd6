//! The record that says to whom a group is charged. Kafka has no such record, and skips it.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use tailwater_codec::kafka::LengthEncoding::Compact;
use tailwater_codec::kafka::{Reader, Write};
use tailwater_coordinator::{RecordError, record_buffer};

use super::key::OWNERSHIP_VERSION;
use crate::reply::Holding;

/// The principals that pay for a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnershipValue {
    /// The principal that created the group.
    pub(crate) owner: Arc<str>,
    /// What each principal pays for the group, which adds up to the group's size at the time of the
    /// record. Empty if the owner pays for everything.
    pub(crate) holdings: Vec<Holding>,
}

impl OwnershipValue {
    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        buffer.put_str(Compact, &self.owner);
        buffer.put_count(Compact, self.holdings.len());
        for holding in &self.holdings {
            buffer.put_str(Compact, &holding.principal);
            buffer.put_i64(holding.bytes.cast_signed());
        }
        buffer.put_no_tags(Compact);
        buffer.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<OwnershipValue, RecordError> {
        /// The encoded size of a holding with an empty name.
        const HOLDING_BYTES_MIN: usize = 9;

        let mut reader = Reader::new(bytes);
        super::version(&mut reader, OWNERSHIP_VERSION, 0)?;
        let owner = reader.str(Compact)?.into();
        let holdings = reader.array(Compact, HOLDING_BYTES_MIN, |reader| {
            Ok(Holding {
                principal: reader.str(Compact)?.into(),
                bytes: u64::try_from(reader.i64()?).unwrap_or(0),
            })
        })?;
        reader.skip_tagged(Compact)?;
        Ok(OwnershipValue { owner, holdings })
    }
}
