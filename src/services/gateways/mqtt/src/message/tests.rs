use super::*;

fn routes() -> Routes {
    Routes::parse("#=messages").unwrap()
}

/// MQTT 5, section 1.5.4.
#[test]
fn accepts_only_strings_that_every_client_must() {
    for text in [
        "",
        "a b",
        "\u{a0}",
        "\u{feff}",
        "\u{fdcf}",
        "\u{fdf0}",
        "\u{fffd}",
        "\u{2a6d4}",
    ] {
        assert!(is_valid_string(text), "{text:?}");
    }
    for text in [
        "\0",
        "\u{1f}",
        "\u{7f}",
        "\u{9f}",
        "\u{fdd0}",
        "\u{fdef}",
        "\u{fffe}",
        "\u{10ffff}",
    ] {
        assert!(!is_valid_string(text), "{text:?}");
    }
    assert!(is_valid_string(&"a".repeat(65_535)));
    assert!(!is_valid_string(&"a".repeat(65_536)));
}

/// MQTT 5, section 3.3.2.3.3.
#[test]
fn forwards_the_remaining_lifetime() {
    #[rustfmt::skip]
    let rows = [
        // The interval, the message's age in milliseconds, whether it has expired, and the rest.
        (None,     1 << 40, false, None),
        (Some(10), 0,       false, Some(10)),
        (Some(10), 3_000,   false, Some(7)),
        (Some(10), 9_999,   false, Some(1)),
        // A delivery that has begun is repeated with the shortest interval.
        (Some(10), 10_000,  true,  Some(1)),
        (Some(10), 1 << 50, true,  Some(1)),
        // The publisher's clock may be ahead.
        (Some(10), -5_000,  false, Some(10)),
    ];
    for row in rows {
        let (expiry_s, age_ms, has_expired, remaining_s) = row;
        let message = Message {
            timestamp_ms: 10_000,
            expiry_s: expiry_s.and_then(NonZeroU32::new),
            ..Message::default()
        };
        let now_ms = message.timestamp_ms.saturating_add_signed(age_ms);
        assert_eq!(message.has_expired(now_ms), has_expired, "{row:?}");

        let properties = message.to_packet(Vec::new(), now_ms).properties.unwrap();
        assert_eq!(
            properties.message_expiry_interval.map(NonZeroU32::get),
            remaining_s,
            "{row:?}"
        );
    }
}

/// "Messages" in `docs/mqtt.md`.
#[test]
fn user_properties_cannot_forge_the_gateways_headers() {
    let rows = [
        ("colour", "colour"),
        ("mqtt", "mqtt"),
        ("mqtt.qos", "mqtt.user.mqtt.qos"),
        ("mqtt.after", "mqtt.user.mqtt.after"),
        ("mqtt.user.a", "mqtt.user.mqtt.user.a"),
        ("content-type", "mqtt.user.content-type"),
        ("correlation-id", "mqtt.user.correlation-id"),
        ("reply-to", "mqtt.user.reply-to"),
    ];
    for (property, header) in rows {
        let message = Message {
            topic: "messages".into(),
            name: "a/b".to_owned(),
            payload: "payload".into(),
            qos: 1,
            retain: true,
            client_id: "c".into(),
            signature: Some(u64::MAX),
            timestamp_ms: 7,
            expiry_s: NonZeroU32::new(9),
            is_utf8: true,
            content_type: Some("text/plain".to_owned()),
            response_topic: Some("r".to_owned()),
            correlation_data: Some(Bytes::from_static(b"\xff\0")),
            user_properties: vec![(property.to_owned(), "0".to_owned())],
            predecessors: Vec::new(),
        };
        let record = message.to_record();
        assert_eq!(record.headers[0].key, header);
        assert_eq!(
            Message::from_record(&routes(), &message.topic, &record),
            message
        );
    }
}

/// "Messages" in `docs/mqtt.md`.
#[test]
fn record_without_a_valid_name_gets_the_fixed_name() {
    let rows: &[(Option<&[u8]>, &str)] = &[
        (Some(b"a/b"), "a/b"),
        (None, "messages"),
        (Some(b""), "messages"),
        (Some(b"a/+"), "messages"),
        (Some(b"a\n"), "messages"),
        (Some(b"\xff"), "messages"),
    ];
    for &(key, name) in rows {
        let record = Record {
            key: key.map(Bytes::from_static),
            headers: vec![Header {
                key: "binary".into(),
                value: Some(Bytes::from_static(b"\xff")),
            }],
            ..Record::default()
        };
        let message = Message::from_record(&routes(), &"messages".into(), &record);
        assert_eq!(message.name, name);
        assert_eq!(message.qos, 2, "the subscription's QoS applies");
        assert!(message.payload.is_empty() && message.user_properties.is_empty());
    }
}
