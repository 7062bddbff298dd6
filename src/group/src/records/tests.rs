use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::MalformedReason;

use super::*;

#[test]
fn rejects_truncated_key_and_skips_unknown_type() {
    let key = Key::CurrentMember {
        group: Arc::from("group"),
        member: Arc::from("member"),
    };
    let bytes = key.encode();
    assert_eq!(Key::decode(&bytes), Ok(Some(key)));
    for len in 0..bytes.len() {
        assert!(Key::decode(&bytes[..len]).is_err(), "{len} bytes");
    }
    assert_eq!(Key::decode(&[0, 9, 0, 1, b'g']), Ok(None));
}

#[test]
fn decodes_all_offset_value_versions() {
    let offset = OffsetValue {
        offset: 7,
        leader_epoch: -1,
        metadata: Arc::from("m"),
        commit_ms: 8,
        expire_ms: None,
        topic: uuid::Uuid::nil(),
    };
    let tail = [&7i64.to_be_bytes()[..], b"\0\x01m", &8i64.to_be_bytes()].concat();
    for version in [0i16, 2] {
        let bytes = [&version.to_be_bytes()[..], &tail].concat();
        assert_eq!(OffsetValue::decode(&bytes), Ok(offset.clone()));
    }
    let first = [&[0, 1][..], &tail, &9i64.to_be_bytes()].concat();
    let expiring = OffsetValue {
        expire_ms: Some(9),
        ..offset.clone()
    };
    assert_eq!(OffsetValue::decode(&first), Ok(expiring.clone()));
    let with_id = OffsetValue {
        topic: uuid::Uuid::from_u128(3),
        ..expiring
    };
    assert_eq!(OffsetValue::decode(&with_id.encode()), Ok(with_id));
    let third = [
        &[0, 3][..],
        &7i64.to_be_bytes(),
        &5i32.to_be_bytes(),
        b"\0\x01m",
        &8i64.to_be_bytes(),
    ]
    .concat();
    let with_epoch = OffsetValue {
        leader_epoch: 5,
        ..offset
    };
    assert_eq!(OffsetValue::decode(&third), Ok(with_epoch));
    assert_eq!(
        OffsetValue::decode(&[0, 5, 0]),
        Err(RecordError::Version { key: 1, version: 5 })
    );
}

#[test]
fn decodes_all_group_value_versions() {
    let head = [
        &b"\0\x08consumer"[..],
        &3i32.to_be_bytes(),
        b"\0\x01p\0\x01l",
    ]
    .concat();
    let member = |version: i16| {
        let mut bytes = b"\0\x01l".to_vec();
        if version >= 3 {
            bytes.extend_from_slice(b"\xff\xff");
        }
        bytes.extend_from_slice(b"\0\x01c\0\x01h");
        if version >= 1 {
            bytes.extend_from_slice(&9i32.to_be_bytes());
        }
        bytes.extend_from_slice(&6i32.to_be_bytes());
        bytes.extend_from_slice(b"\0\0\0\x01s\0\0\0\x01a");
        bytes
    };
    for version in 0..=3i16 {
        let mut bytes = [&version.to_be_bytes()[..], &head].concat();
        if version >= 2 {
            bytes.extend_from_slice(&5i64.to_be_bytes());
        }
        bytes.extend_from_slice(&1i32.to_be_bytes());
        bytes.extend_from_slice(&member(version));
        let group = GroupValue::decode(&bytes).unwrap();
        assert_eq!(group.state_since_ms, if version >= 2 { 5 } else { -1 });
        let read = &group.members[0];
        assert_eq!(read.rebalance_timeout_ms, if version >= 1 { 9 } else { -1 });
        assert_eq!(
            (&read.subscription[..], &read.assignment[..]),
            (&b"s"[..], &b"a"[..])
        );
        for len in 0..bytes.len() {
            assert!(
                GroupValue::decode(&bytes[..len]).is_err(),
                "{len} of {version}"
            );
        }
        if version == 3 {
            assert_eq!(group.encode(), Bytes::from(bytes));
        }
    }
}

#[test]
fn forged_member_count_does_not_allocate() {
    let bytes = [
        &[0, 3][..],
        b"\0\0",
        &0i32.to_be_bytes(),
        b"\xff\xff\xff\xff",
        &0i64.to_be_bytes(),
        &i32::MAX.to_be_bytes(),
    ]
    .concat();
    assert!(matches!(
        GroupValue::decode(&bytes),
        Err(RecordError::Malformed(DecodeError {
            reason: MalformedReason::CountTooLarge { .. },
            ..
        }))
    ));
}

/// Records captured from Kafka 4.3.0. A static classic member joined, committed and was removed; a
/// consumer-protocol member subscribed by regular expression; a classic member joined and left that
/// group; and offsets and groups were deleted. Each line has a key and a value in hexadecimal, with
/// a dash for a tombstone.
const WRITTEN_BY_KAFKA: &str = include_str!("kafka-4.3.0.txt");

fn unhex(text: &str) -> Bytes {
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
        .collect()
}

fn reencode(key: &Key, value: &[u8]) -> Bytes {
    match key {
        Key::Offset { .. } => OffsetValue::decode(value).unwrap().encode(),
        Key::Group { .. } => GroupValue::decode(value).unwrap().encode(),
        Key::ConsumerGroup { .. } => ConsumerGroupValue::decode(value).unwrap().encode(),
        Key::ConsumerPartitions { .. } => panic!("Kafka 4.3 writes only tombstones for this key"),
        Key::ConsumerMember { .. } => ConsumerMemberValue::decode(value).unwrap().encode(),
        Key::TargetEpoch { .. } => TargetEpochValue::decode(value).unwrap().encode(),
        Key::TargetMember { .. } => TargetMemberValue::decode(value).unwrap().encode(),
        Key::CurrentMember { .. } => CurrentValue::decode(value).unwrap().encode(),
        Key::Regex { .. } => RegexValue::decode(value).unwrap().encode(),
        Key::Ownership { .. } => OwnershipValue::decode(value).unwrap().encode(),
    }
}

#[test]
fn kafka_records_round_trip_byte_for_byte() {
    let mut kinds = std::collections::BTreeSet::new();
    for line in WRITTEN_BY_KAFKA.lines() {
        let (key, value) = line.split_once(' ').unwrap();
        let bytes = unhex(key);
        kinds.insert(bytes[1]);
        let key = Key::decode(&bytes).unwrap().unwrap();
        assert_eq!(key.encode(), bytes);
        if value != "-" {
            let value = unhex(value);
            assert_eq!(reencode(&key, &value), value, "{key:?}");
        }
    }
    assert_eq!(kinds, [1, 2, 3, 4, 5, 6, 7, 8, 16].into());
}

#[test]
fn kafka_records_decode_to_expected_values() {
    let find = |expected_key: &Key| {
        let (_, value) = WRITTEN_BY_KAFKA
            .lines()
            .filter_map(|line| line.split_once(' '))
            .find(|(key, value)| unhex(key) == expected_key.encode() && *value != "-")
            .unwrap();
        unhex(value)
    };
    let group: Arc<str> = Arc::from("classic");
    let topic: Arc<str> = Arc::from("alpha");
    let offset = find(&Key::Offset {
        group: group.clone(),
        topic,
        partition: 0,
    });
    let offset = OffsetValue::decode(&offset).unwrap();
    assert_eq!((offset.offset, offset.leader_epoch), (3, 0));
    assert_eq!(&*offset.metadata, "some metadata é");
    assert!(!offset.topic.is_nil());
    let group = GroupValue::decode(&find(&Key::Group { group })).unwrap();
    assert_eq!((group.generation, group.members.len()), (0, 0));
}

#[test]
fn tailwater_tagged_fields_are_stable() {
    let offset = OffsetValue {
        offset: 1,
        leader_epoch: 2,
        metadata: Arc::from("m"),
        commit_ms: 3,
        expire_ms: Some(4),
        topic: uuid::Uuid::from_u128(5),
    };
    let member = ConsumerMemberValue {
        instance: None,
        rack: None,
        client_id: Arc::from("c"),
        client_host: Arc::from("h"),
        topic_names: Arc::default(),
        topic_regex: Some(Arc::from("r")),
        scoped_regex: Some(Arc::from("(?#s)r")),
        rebalance_timeout_ms: 1,
        assignor: None,
        classic: None,
    };
    let expected = ["0004000000000000000100000002026d000000000000000302001000000000000000000000000000000005904e080000000000000004", "0000000002630268010272000000010002000100904e0707283f23732972"].map(unhex);
    assert_eq!([offset.encode(), member.encode()], expected);
    assert_eq!(OffsetValue::decode(&expected[0]), Ok(offset));
    assert_eq!(ConsumerMemberValue::decode(&expected[1]), Ok(member));
}
