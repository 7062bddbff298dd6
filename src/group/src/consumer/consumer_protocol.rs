//! The subscription and assignment messages that classic consumers exchange through the coordinator: Java's
//! `ConsumerProtocol`, versions 0 to 3.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tailwater_coordinator::{Reader, RecordError};

/// The newest known version. Later versions only append fields.
const VERSION_MAX: i16 = 3;

/// Partitions by topic name.
pub(super) type NamedPartitions = Vec<(Arc<str>, Vec<i32>)>;

/// A classic consumer's subscribed topics and owned partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subscription {
    pub(super) topics: Vec<Arc<str>>,
    pub(super) owned: NamedPartitions,
    pub(super) rack: Option<Arc<str>>,
}

/// The number of topic names and partitions that may still be decoded. Decoding fails once either is exceeded.
#[derive(Debug)]
pub(super) struct ElementBudget {
    names: usize,
    partitions: usize,
}

impl ElementBudget {
    /// Returns the budget for decoding one member's subscription or assignment.
    pub(super) fn for_member() -> Self {
        Self {
            names: 100_000,
            partitions: 200_000,
        }
    }

    /// Returns a budget to be shared by all members of a group.
    pub(super) fn for_group() -> Self {
        Self {
            names: 250_000,
            partitions: 400_000,
        }
    }
}

/// Reads an array length and subtracts it from the budget `left`. Fails if the length exceeds the budget.
fn charged_count(reader: &mut Reader<'_>, left: &mut usize) -> Result<usize, RecordError> {
    let count = reader.count()?;
    *left = left.checked_sub(count).ok_or(RecordError::Malformed {
        what: "too many topics or partitions",
    })?;
    Ok(count)
}

fn named_partitions(
    reader: &mut Reader<'_>,
    budget: &mut ElementBudget,
) -> Result<NamedPartitions, RecordError> {
    let count = charged_count(reader, &mut budget.names)?;
    reader.elements(count, |reader| {
        let topic = reader.string()?;
        let count = charged_count(reader, &mut budget.partitions)?;
        Ok((topic, reader.elements(count, Reader::i32)?))
    })
}

/// Reads a message's version, capped at `VERSION_MAX`. A negative version is malformed.
pub(super) fn version(reader: &mut Reader<'_>) -> Result<i16, RecordError> {
    match reader.i16()? {
        negative if negative < 0 => Err(RecordError::Malformed {
            what: "consumer protocol version",
        }),
        version => Ok(version.min(VERSION_MAX)),
    }
}

/// Skips a nullable byte field and returns its length, or 0 if it is null.
fn nullable_bytes(reader: &mut Reader<'_>) -> Result<usize, RecordError> {
    match usize::try_from(reader.i32()?) {
        Err(_) => Ok(0),
        Ok(len) => reader.take(len).map(<[u8]>::len),
    }
}

impl Subscription {
    pub(super) fn decode(
        bytes: &[u8],
        budget: &mut ElementBudget,
    ) -> Result<Subscription, RecordError> {
        let mut reader = Reader::new(bytes);
        let version = version(&mut reader)?;
        let count = charged_count(&mut reader, &mut budget.names)?;
        let topics = reader.elements(count, Reader::string)?;
        nullable_bytes(&mut reader)?;
        let mut owned = Vec::new();
        let mut rack = None;
        if version >= 1 {
            owned = named_partitions(&mut reader, budget)?;
        }
        if version >= 2 {
            reader.i32()?;
        }
        if version >= 3 {
            rack = reader.nullable_string()?;
        }
        Ok(Subscription {
            topics,
            owned,
            rack,
        })
    }
}

/// A classic consumer's assignment (`ConsumerProtocolAssignment`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EmbeddedAssignment {
    pub(super) partitions: NamedPartitions,
    /// Whether the assignor attached user data.
    pub(super) has_user_data: bool,
}

impl EmbeddedAssignment {
    /// Decodes an assignment. Empty input is an empty assignment.
    pub(super) fn decode(
        bytes: &[u8],
        budget: &mut ElementBudget,
    ) -> Result<EmbeddedAssignment, RecordError> {
        if bytes.is_empty() {
            return Ok(EmbeddedAssignment {
                partitions: Vec::new(),
                has_user_data: false,
            });
        }
        let mut reader = Reader::new(bytes);
        version(&mut reader)?;
        let partitions = named_partitions(&mut reader, budget)?;
        let has_user_data = nullable_bytes(&mut reader)? > 0;
        Ok(EmbeddedAssignment {
            partitions,
            has_user_data,
        })
    }

    /// Encodes an assignment in `version`, the version of the recipient's subscription.
    pub(super) fn encode(version: i16, partitions: &NamedPartitions) -> Bytes {
        let mut bytes = BytesMut::with_capacity(64);
        bytes.put_i16(version.clamp(0, VERSION_MAX));
        bytes.put_i32(partitions.len() as i32);
        for (topic, list) in partitions {
            bytes.put_i16(topic.len() as i16);
            bytes.put_slice(topic.as_bytes());
            bytes.put_i32(list.len() as i32);
            for partition in list {
                bytes.put_i32(*partition);
            }
        }
        bytes.put_i32(-1);
        bytes.freeze()
    }
}

#[cfg(test)]
impl Subscription {
    /// Encodes a version 1 subscription.
    pub(super) fn encode(topics: &[Arc<str>], owned: &NamedPartitions) -> Bytes {
        let mut bytes = BytesMut::new();
        bytes.put_i16(1);
        bytes.put_i32(topics.len() as i32);
        for topic in topics {
            bytes.put_i16(topic.len() as i16);
            bytes.put_slice(topic.as_bytes());
        }
        bytes.put_i32(-1);
        let rest = EmbeddedAssignment::encode(1, owned);
        bytes.put_slice(&rest[2..rest.len() - 4]);
        bytes.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_subscription(bytes: &[u8]) -> Result<Subscription, RecordError> {
        Subscription::decode(bytes, &mut ElementBudget::for_member())
    }

    fn decode_assignment(bytes: &[u8]) -> Result<EmbeddedAssignment, RecordError> {
        EmbeddedAssignment::decode(bytes, &mut ElementBudget::for_member())
    }

    #[test]
    fn rejects_more_elements_than_the_budget_allows() {
        let names = |count| Subscription::encode(&vec![Arc::from(""); count], &Vec::new());
        assert!(decode_subscription(&names(100_000)).is_ok());
        assert!(decode_subscription(&names(100_001)).is_err());
        let topics = vec![(Arc::from(""), Vec::new()); 100_001];
        let partitions = vec![(Arc::from("t"), vec![0; 100_001]); 2];
        for owned in [topics, partitions] {
            assert!(decode_subscription(&Subscription::encode(&[], &owned)).is_err());
            assert!(decode_assignment(&EmbeddedAssignment::encode(0, &owned)).is_err());
        }
        let (member, mut shared) = (names(100_000), ElementBudget::for_group());
        let fits = [(); 3].map(|()| Subscription::decode(&member, &mut shared).is_ok());
        assert_eq!(fits, [true, true, false]);
    }

    #[test]
    fn assignment_round_trips() {
        let partitions: NamedPartitions =
            vec![(Arc::from("a"), vec![0, 7]), (Arc::from("b"), vec![])];
        for version in 0..=3 {
            let bytes = EmbeddedAssignment::encode(version, &partitions);
            let read = decode_assignment(&bytes).unwrap();
            assert_eq!(read.partitions, partitions);
            assert!(!read.has_user_data);
            for end in 1..bytes.len() {
                assert!(decode_assignment(&bytes[..end]).is_err());
            }
        }
        let with_data = b"\0\0\0\0\0\0\0\0\0\x01x";
        assert!(decode_assignment(with_data).unwrap().has_user_data);
    }

    #[test]
    fn decodes_all_subscription_versions() {
        let topics: Vec<Arc<str>> = vec![Arc::from("a")];
        let owned: NamedPartitions = vec![(Arc::from("a"), vec![3])];
        let one = Subscription::encode(&topics, &owned);
        let read = decode_subscription(&one).unwrap();
        assert_eq!((&read.topics, &read.owned), (&topics, &owned));
        let mut three = one.to_vec();
        three[1] = 9;
        three.extend_from_slice(&[0, 0, 0, 4, 0, 1, b'r']);
        let read = decode_subscription(&three).unwrap();
        assert_eq!(read.rack.as_deref(), Some("r"));
        assert_eq!(version(&mut Reader::new(&three)).unwrap(), 3);
        let mut zero = one.to_vec();
        zero[1] = 0;
        assert!(decode_subscription(&zero).unwrap().owned.is_empty());
        assert!(decode_subscription(&[0x80, 0, 0]).is_err());
        assert!(decode_subscription(&[0, 0, 0x7f, 0xff, 0xff, 0xff]).is_err());
    }
}
