use proptest::prelude::*;

use super::*;

fn decode_subscription(bytes: &[u8]) -> Result<Subscription, DecodeError> {
    Subscription::decode(bytes, &mut ElementBudget::for_member())
}

fn decode_assignment(bytes: &[u8]) -> Result<Assignment, DecodeError> {
    Assignment::decode(bytes, &mut ElementBudget::for_member())
}

fn subscription() -> Subscription {
    Subscription {
        topics: vec!["a".into(), "b".into()],
        owned: vec![("a".into(), vec![3])],
        rack: Some("r".into()),
    }
}

fn with_empty_names(count: usize) -> Bytes {
    let topics = vec![Arc::from(""); count];
    Subscription {
        topics,
        ..Subscription::default()
    }
    .encode(0)
}

#[test]
fn subscription_matches_the_protocol_in_every_version() {
    let added_by_version: [&[u8]; 4] = [
        b"\0\0\0\x02\0\x01a\0\x01b\xff\xff\xff\xff",
        b"\0\0\0\x01\0\x01a\0\0\0\x01\0\0\0\x03",
        b"\xff\xff\xff\xff",
        b"\0\x01r",
    ];
    for version in 0..=VERSION_MAX {
        let bytes = subscription().encode(version);
        assert_eq!(bytes[..2], version.to_be_bytes());
        assert_eq!(bytes[2..], added_by_version[..=version as usize].concat());
        let decoded = decode_subscription(&bytes).unwrap();
        assert_eq!(decoded.topics, subscription().topics);
        assert_eq!(decoded.owned == subscription().owned, version >= 1);
        assert_eq!(decoded.rack.is_some(), version >= 3);
        for len in 0..bytes.len() {
            assert!(decode_subscription(&bytes[..len]).is_err());
        }
    }
}

#[test]
fn accepts_future_versions_and_rejects_negative_ones() {
    let mut bytes = [&subscription().encode(3)[..], b"new fields"].concat();
    bytes[1] = 9;
    assert_eq!(version(&bytes), Ok(3));
    assert_eq!(decode_subscription(&bytes), Ok(subscription()));
    bytes[0] = 0x80;
    assert!(decode_subscription(&bytes).is_err());
}

#[test]
fn assignment_matches_the_protocol_in_every_version() {
    let partitions: NamedPartitions = vec![("a".into(), vec![0, 7]), ("b".into(), vec![])];
    let body = b"\0\0\0\x02\0\x01a\0\0\0\x02\0\0\0\0\0\0\0\x07\0\x01b\0\0\0\0\xff\xff\xff\xff";
    for version in 0..=VERSION_MAX {
        let bytes = Assignment::encode(version, &partitions);
        assert_eq!(bytes, [&version.to_be_bytes()[..], body].concat());
        let decoded = decode_assignment(&bytes).unwrap();
        assert_eq!(decoded.partitions, partitions);
        assert!(!decoded.has_user_data);
        for len in 1..bytes.len() {
            assert!(decode_assignment(&bytes[..len]).is_err());
        }
    }
    let with_user_data = b"\0\0\0\0\0\0\0\0\0\x01x";
    assert!(decode_assignment(with_user_data).unwrap().has_user_data);
    assert_eq!(decode_assignment(&[]), Ok(Assignment::default()));
}

#[test]
fn rejects_more_elements_than_the_budget_allows() {
    assert!(decode_subscription(&with_empty_names(100_000)).is_ok());
    assert!(decode_subscription(&with_empty_names(100_001)).is_err());
    let topics = vec![(Arc::from(""), Vec::new()); 100_001];
    let partitions = vec![(Arc::from("t"), vec![0; 100_001]); 2];
    for owned in [topics, partitions] {
        assert!(decode_assignment(&Assignment::encode(0, &owned)).is_err());
        let subscription = Subscription {
            owned,
            ..Subscription::default()
        };
        assert!(decode_subscription(&subscription.encode(1)).is_err());
    }
    let member = with_empty_names(100_000);
    let mut shared = ElementBudget::for_group();
    let fits = [(); 3].map(|()| Subscription::decode(&member, &mut shared).is_ok());
    assert_eq!(fits, [true, true, false]);
}

#[test]
fn topic_list_ignores_the_fields_that_follow_it() {
    let [old, new] = [0, 3].map(|version| subscription().encode(version));
    let list = TopicList::find(&old).unwrap();
    assert_eq!(TopicList::find(&new), Ok(list));
    assert_eq!(list.names().collect::<Vec<_>>(), [Ok("a"), Ok("b")]);
}

#[test]
fn subscribed_topics_end_at_the_first_malformed_name() {
    let forged = b"\0\0\x7f\xff\xff\xff\0\x01a\0\x01\xff\0\x01b";
    assert_eq!(subscribed_topics(forged).collect::<Vec<_>>(), ["a"]);
    assert_eq!(declared_topic_count(forged), forged.len() / 2);
    assert!(TopicList::find(forged).is_err());
    assert!(decode_subscription(forged).is_err());
}

/// Asserts that decoding allocates at most 16 times the input, the ratio for a list of empty names.
fn assert_memory_is_proportional(bytes: &[u8]) {
    let allocated = allocation_counter::measure(|| {
        drop(decode_subscription(bytes));
        drop(decode_assignment(bytes));
    });
    assert!(
        allocated.bytes_max <= 16 * bytes.len() as u64,
        "{allocated:?}"
    );
}

#[test]
fn densest_subscription_is_decoded_within_the_limit() {
    assert_memory_is_proportional(&with_empty_names(5_000));
}

proptest! {
    #[test]
    fn mutated_messages_are_decoded_within_the_limit(
        mutations in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
    ) {
        for message in [subscription().encode(3), Assignment::encode(3, &subscription().owned)] {
            let mut bytes = message.to_vec();
            for (index, byte) in &mutations {
                *index.get_mut(&mut bytes) = *byte;
            }
            assert_memory_is_proportional(&bytes);
        }
    }
}
