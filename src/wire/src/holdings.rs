//! The principals to which a group or a transactional ID is charged. Tailwater adds them to each
//! entry of a ListGroups or ListTransactions response if an administrator asks for them.
//!
//! The request and the response use a private tagged field, which other brokers ignore (KIP-482).

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use tailwater_codec::kafka::LengthEncoding::Compact;
use tailwater_codec::kafka::{Reader, Write};

/// The tag of the field. It is empty in a request. In a response, it has each [`Holding`] as a
/// compact string and a big-endian 64-bit integer.
pub(crate) const HOLDINGS_TAG: u16 = 10_060;

/// The unknown tagged fields of a request, or of an entry in a response.
pub type TaggedFields = BTreeMap<i32, Bytes>;

/// The part of a group or a transactional ID that is charged to one principal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holding {
    /// The principal, such as `User:alice`.
    pub principal: String,
    /// The estimated memory in the coordinator.
    pub bytes: u64,
}

/// Returns the tagged fields of a request that asks for the holdings.
pub fn request() -> TaggedFields {
    TaggedFields::from([(HOLDINGS_TAG.into(), Bytes::new())])
}

/// Returns whether a request with these tagged fields asks for the holdings.
pub fn is_requested(fields: &TaggedFields) -> bool {
    fields.contains_key(&HOLDINGS_TAG.into())
}

/// Returns the tagged fields of an entry with these principals and their bytes.
pub fn encode<'a>(holdings: impl IntoIterator<Item = (&'a str, u64)>) -> TaggedFields {
    let mut value = Vec::new();
    for (principal, bytes) in holdings {
        value.put_str(Compact, principal);
        value.put_u64(bytes);
    }
    TaggedFields::from([(HOLDINGS_TAG.into(), value.into())])
}

/// Returns an entry's holdings, or nothing if the broker does not report them.
pub fn decode(fields: &TaggedFields) -> Vec<Holding> {
    let Some(value) = fields.get(&HOLDINGS_TAG.into()) else {
        return Vec::new();
    };

    let mut reader = Reader::new(value);
    let mut holdings = Vec::new();
    while let Ok(principal) = reader.str(Compact)
        && let Ok(bytes) = reader.i64()
    {
        holdings.push(Holding {
            principal: principal.to_owned(),
            bytes: bytes.cast_unsigned(),
        });
    }
    holdings
}
