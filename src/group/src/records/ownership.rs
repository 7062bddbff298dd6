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
    /// The principal that pays for whatever the contributors do not.
    pub(crate) owner: Arc<str>,
    /// The other principals that have made the group larger, each with the bytes that it has added.
    pub(crate) contributors: Vec<Holding>,
}

impl OwnershipValue {
    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        buffer.put_str(Compact, &self.owner);
        buffer.put_count(Compact, self.contributors.len());
        for contributor in &self.contributors {
            buffer.put_str(Compact, &contributor.principal);
            buffer.put_i64(contributor.bytes.cast_signed());
        }
        buffer.put_no_tags(Compact);
        buffer.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<OwnershipValue, RecordError> {
        /// The encoded size of a contributor with an empty name.
        const CONTRIBUTOR_BYTES_MIN: usize = 9;

        let mut reader = Reader::new(bytes);
        super::version(&mut reader, OWNERSHIP_VERSION, 0)?;
        let owner = reader.str(Compact)?.into();
        let contributors = reader.array(Compact, CONTRIBUTOR_BYTES_MIN, |reader| {
            Ok(Holding {
                principal: reader.str(Compact)?.into(),
                bytes: u64::try_from(reader.i64()?).unwrap_or(0),
            })
        })?;
        reader.skip_tagged(Compact)?;
        Ok(OwnershipValue {
            owner,
            contributors,
        })
    }
}
