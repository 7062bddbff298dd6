use super::*;

/// "Addresses" in `docs/amqp.md`.
#[test]
fn addresses_name_a_topic_with_a_partition_or_a_group() {
    let rows = [
        ("t", None, Some("amqp.t")),
        ("/queues/t", None, Some("amqp.t")),
        ("/queue/t", None, Some("amqp.t")),
        ("/amq/queue/t", None, Some("amqp.t")),
        ("/topics/t", None, None),
        ("/topics/t/groups/g", None, Some("g")),
        ("/topics/t/partitions/0", Some(0), None),
        ("/topics/t/partitions/2147483647", Some(i32::MAX), None),
    ];
    for (text, partition, group) in rows {
        let address = Address::parse(text).unwrap();
        assert_eq!(&*address.topic, "t", "{text}");
        assert_eq!(address.partition, partition, "{text}");
        assert_eq!(address.group.as_deref(), group, "{text}");
    }
}

#[test]
fn other_addresses_are_refused() {
    let long_group = format!("/topics/t/groups/{}", "g".repeat(GROUP_BYTES_MAX + 1));
    let rows = [
        "",
        "/queues/",
        "/queues/a b",
        "/queues/t/x",
        "/topics/t/groups/",
        &long_group,
        "/topics/t/partitions/-1",
        "/topics/t/partitions/2147483648",
        "/topics/t/partitions/x",
        "/topics/t/temporary/",
        "/topics/a b/temporary/1",
        "/exchanges/t",
        "/management",
    ];
    for text in rows {
        assert!(Address::parse(text).is_err(), "{text}");
    }
}

#[test]
fn advice_fits_into_an_error() {
    for text in [NO_TRANSACTIONS, NO_SELECTORS, NO_NO_LOCAL] {
        assert!(text.len() <= crate::error::DESCRIPTION_BYTES_MAX, "{text}");
    }
}
