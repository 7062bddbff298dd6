use std::collections::BTreeSet;
use std::num::NonZeroU16;

use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{self, Connect, DisconnectReasonCode, Packet};

use super::aliases::TopicAliases;
use super::handshake::{check_authentication_method, client_id_of, window_size};
use super::inbound::{Inbound, Request};
use super::outbox::{Outbox, SendTime};
use super::packets::{apply_disconnect, parse_subscribe};
use super::subscriptions::reconcile_progress;
use crate::codec::Version::{self, V3, V5};
use crate::codec::release_ack;
use crate::error::{MqttError, Result};
use crate::message::Message;
use crate::session::{Offsets, Session, TopicProgress, Will};
use crate::testing::*;

/// Parses `QOS0 NAME`, `QOS1 ID NAME`, `QOS2 ID NAME`, `PUBREL ID` or `PINGREQ`. The gateway does
/// not admit the name `denied`.
fn request(text: &str) -> Request {
    let packet_id = |number: &str| id(number.parse().unwrap());
    let publish = |qos, id, name: &str| {
        let message = match name {
            "denied" => Err(MqttError::NotAuthorized("")),
            _ => Ok(Box::new(Message {
                name: name.to_owned(),
                ..Message::default()
            })),
        };
        Request::Publish {
            qos,
            id,
            message,
            reservation: None,
        }
    };
    match Vec::from_iter(text.split(' '))[..] {
        ["QOS0", name] => publish(0, None, name),
        ["QOS1", number, name] => publish(1, Some(packet_id(number)), name),
        ["QOS2", number, name] => publish(2, Some(packet_id(number)), name),
        ["PUBREL", number] => Request::Release(packet_id(number)),
        ["PINGREQ"] => Request::Ping,
        _ => panic!("unknown request {text}"),
    }
}

/// Describes short encoded packets by their type, their packet ID and any negative reason code.
fn describe(mut bytes: &[u8]) -> String {
    let mut packets = Vec::new();
    while let [first_byte, length, rest @ ..] = bytes {
        let (body, following) = rest.split_at(usize::from(*length));
        let kind = match first_byte >> 4 {
            4 => "PUBACK",
            5 => "PUBREC",
            6 => "PUBREL",
            7 => "PUBCOMP",
            13 => "PINGRESP",
            other => panic!("unexpected packet type {other}"),
        };
        let number = |high: &u8, low: &u8| u16::from_be_bytes([*high, *low]);
        packets.push(match body {
            [high, low, code @ 0x80..=0xff, ..] => {
                format!("{kind} {} {code:#x}", number(high, low))
            }
            [high, low, ..] => format!("{kind} {}", number(high, low)),
            _ => kind.to_owned(),
        });
        bytes = following;
    }
    packets.join(", ")
}

/// The inbound side of a connection, with a broker that rejects the name `invalid`.
#[derive(Default)]
struct Publisher {
    inbound: Inbound,
    outbox: Outbox,
    received: BTreeSet<NonZeroU16>,
    /// Whether batches are transactions, which a rejection fails as a whole.
    is_atomic: bool,
    written: Vec<String>,
}

impl Publisher {
    fn new(version: Version, is_atomic: bool) -> Self {
        let mut publisher = Self {
            is_atomic,
            ..Self::default()
        };
        publisher.outbox.codec.version = Some(version);
        publisher
    }

    /// Queues all requests, and then writes batches until the queue is empty.
    fn send(&mut self, requests: &str) -> Result<()> {
        for text in requests.split(", ") {
            self.inbound.push(request(text));
        }

        while !self.inbound.is_empty() {
            let batch = self
                .inbound
                .begin(&mut self.received, self.outbox.codec.version);
            let names = Vec::from_iter(batch.messages.iter().map(|message| message.name.clone()));
            let is_rejected = names.iter().any(|name| name == "invalid");
            if self.is_atomic && is_rejected && self.inbound.isolate(&mut self.received) {
                continue;
            }

            let mut outcomes = Vec::new();
            for name in names {
                if name == "invalid" {
                    outcomes.push(Err(MqttError::Rejected("".into())));
                } else {
                    outcomes.push(Ok(()));
                    self.written.push(name);
                }
            }
            self.inbound
                .finish(outcomes, &mut self.received, &mut self.outbox)?;
        }
        Ok(())
    }
}

/// MQTT 5, sections 4.3 and 4.6. The results are the same with and without transactions.
#[test]
fn writes_each_incoming_message_as_its_qos_requires() {
    #[rustfmt::skip]
    let rows: &[(&str, &str, &str, &[u16])] = &[
        // The requests, the written messages, the responses, and the unreleased IDs.
        ("QOS0 a",                                "a",   "",                                 &[]),
        ("QOS1 1 a",                              "a",   "PUBACK 1",                         &[]),
        ("QOS1 1 a, QOS1 1 a",                    "a a", "PUBACK 1, PUBACK 1",               &[]),
        ("QOS1 2 a, PINGREQ, QOS1 1 b",           "a b", "PUBACK 2, PINGRESP, PUBACK 1",     &[]),
        ("QOS2 7 a",                              "a",   "PUBREC 7",                         &[7]),
        ("QOS2 7 a, PUBREL 7",                    "a",   "PUBREC 7, PUBCOMP 7",              &[]),
        ("QOS2 7 a, QOS2 7 a",                    "a",   "PUBREC 7, PUBREC 7",               &[7]),
        ("QOS2 7 a, QOS2 7 a, QOS2 8 b",          "a b", "PUBREC 7, PUBREC 7, PUBREC 8",     &[7, 8]),
        ("QOS2 7 a, QOS2 7 denied",               "a",   "PUBREC 7, PUBREC 7",               &[7]),
        ("QOS2 7 a, PUBREL 7, QOS2 7 b",          "a b", "PUBREC 7, PUBCOMP 7, PUBREC 7",    &[7]),
        ("QOS2 7 a, QOS2 8 b, PUBREL 8",          "a b", "PUBREC 7, PUBREC 8, PUBCOMP 8",    &[7]),
        ("PUBREL 7",                              "",    "PUBCOMP 7 0x92",                   &[]),
        ("QOS2 7 a, PUBREL 7, PUBREL 7",          "a",   "PUBREC 7, PUBCOMP 7, PUBCOMP 7 0x92", &[]),
        ("QOS1 1 denied, QOS1 2 a",               "a",   "PUBACK 1 0x87, PUBACK 2",          &[]),
        ("QOS2 7 denied",                         "",    "PUBREC 7 0x87",                    &[]),
        ("QOS2 7 invalid",                        "",    "PUBREC 7 0x83",                    &[]),
        ("QOS2 7 invalid, QOS2 7 a",              "a",   "PUBREC 7 0x83, PUBREC 7",          &[7]),
        ("QOS2 1 a, QOS2 2 invalid, QOS2 3 b",    "a b", "PUBREC 1, PUBREC 2 0x83, PUBREC 3", &[1, 3]),
        ("QOS2 1 a, PUBREL 1, QOS1 2 invalid",    "a",   "PUBREC 1, PUBCOMP 1, PUBACK 2 0x83", &[]),
        ("QOS2 1 a, QOS2 1 a, QOS1 2 invalid",    "a",   "PUBREC 1, PUBREC 1, PUBACK 2 0x83", &[1]),
    ];
    for &(requests, written, responses, unreleased) in rows {
        for is_atomic in [false, true] {
            let mut publisher = Publisher::new(V5, is_atomic);
            assert_eq!(publisher.send(requests), Ok(()), "{requests}");
            assert_eq!(publisher.written.join(" "), written, "{requests}");
            assert_eq!(describe(&publisher.outbox.ready), responses, "{requests}");
            let received = Vec::from_iter(publisher.received.iter().map(|id| id.get()));
            assert_eq!(received, unreleased, "{requests}");
        }
    }
}

/// "Guarantees" in `docs/mqtt.md`.
#[test]
fn rejection_without_a_response_ends_the_connection() {
    #[rustfmt::skip]
    let rows = [
        // The version, whether batches are atomic, the requests, and the three results.
        (V5, false, "QOS0 denied, QOS1 1 a",             "",  "",         NOT_AUTHORIZED),
        (V5, false, "QOS0 invalid, QOS1 1 a",            "a", "PUBACK 1", IMPLEMENTATION_ERROR),
        (V5, true,  "QOS0 invalid, QOS1 1 a",            "",  "",         IMPLEMENTATION_ERROR),
        (V3, false, "QOS1 1 a, QOS1 2 denied, QOS1 3 b", "a", "PUBACK 1", NOT_AUTHORIZED),
        (V3, false, "QOS1 1 invalid, QOS1 2 a",          "a", "PUBACK 2", IMPLEMENTATION_ERROR),
        (V3, false, "QOS1 1 invalid, QOS1 2 denied",     "",  "",         IMPLEMENTATION_ERROR),
        (V3, true,  "QOS2 1 a, QOS2 2 invalid, QOS2 3 b", "a", "PUBREC 1", IMPLEMENTATION_ERROR),
    ];
    for (version, is_atomic, requests, written, responses, reason) in rows {
        let mut publisher = Publisher::new(version, is_atomic);
        assert_eq!(reason_of(&publisher.send(requests)), reason, "{requests}");
        assert_eq!(publisher.written.join(" "), written, "{requests}");
        assert_eq!(describe(&publisher.outbox.ready), responses, "{requests}");
        assert!(publisher.inbound.is_empty(), "{requests}");
    }
}

/// MQTT 5, section 3.3.4, with the gateway's Receive Maximum of 1,024.
#[test]
fn limits_the_unreleased_messages_of_a_client() {
    #[rustfmt::skip]
    let rows = [
        // The version, the unreleased IDs from 1 on, the requests, and the two results.
        (V5, 1023, "QOS2 2000 a",              "a", SUCCESS),
        (V5, 1023, "QOS2 2000 a, QOS2 2001 b", "a", RECEIVE_MAXIMUM_EXCEEDED),
        (V5, 1024, "QOS2 2000 a",              "",  RECEIVE_MAXIMUM_EXCEEDED),
        (V5, 1024, "QOS2 1 a",                 "",  SUCCESS),
        (V5, 1024, "PUBREL 1, QOS2 2000 a",    "a", SUCCESS),
        (V5, 1024, "QOS0 a",                   "a", SUCCESS),
        (V3, 1024, "QOS2 2000 a",              "a", SUCCESS),
    ];
    for (version, unreleased, requests, written, reason) in rows {
        let mut publisher = Publisher::new(version, true);
        publisher.received = (1..=unreleased).map(id).collect();
        assert_eq!(reason_of(&publisher.send(requests)), reason, "{requests}");
        assert_eq!(publisher.written.join(" "), written, "{requests}");
    }
}

/// The stored session must change exactly when the set of unreleased IDs does.
#[test]
fn only_new_and_released_ids_change_the_session() {
    let rows = [
        ("QOS0 a", false),
        ("QOS1 2 a", false),
        ("PINGREQ", false),
        ("QOS2 1 a", false),
        ("QOS2 2 a", true),
        ("QOS2 2 denied", false),
        ("PUBREL 1", true),
        ("PUBREL 2", false),
    ];
    for (text, expected) in rows {
        let mut inbound = Inbound::default();
        inbound.push(request(text));
        let batch = inbound.begin(&mut BTreeSet::from([id(1)]), Some(V5));
        assert_eq!(batch.changes_session, expected, "{text}");
    }
}

/// `hold` adds a PUBREL that needs the session to be stored, and `send` one that does not.
#[test]
fn holds_packets_until_their_session_is_stored() {
    #[rustfmt::skip]
    let rows = [
        ("send",                                "PUBREL 1"),
        ("hold",                                ""),
        ("hold begin",                          ""),
        ("hold begin finish",                   "PUBREL 1"),
        ("send hold",                           "PUBREL 1"),
        ("hold send",                           ""),
        ("hold respond",                        "PINGRESP"),
        ("hold send begin finish",              "PUBREL 1, PUBREL 2"),
        ("begin hold finish",                   ""),
        ("hold begin hold finish",              "PUBREL 1"),
        ("hold begin hold finish begin finish", "PUBREL 1, PUBREL 3"),
    ];
    for (steps, ready) in rows {
        let mut outbox = Publisher::new(V5, false).outbox;
        for (number, step) in (1..).zip(steps.split(' ')) {
            let release = Packet::PublishRelease(release_ack(id(number)));
            match step {
                "begin" => outbox.begin_store(),
                "finish" => outbox.finish_store(),
                "respond" => outbox.respond(Packet::PingResponse).unwrap(),
                "hold" => assert!(outbox.push(release, SendTime::AfterStore)),
                _ => assert!(outbox.push(release, SendTime::InOrder)),
            }
        }
        assert_eq!(describe(&outbox.ready), ready, "{steps}");
    }
}

/// MQTT 5, section 3.3.2.3.4. The rows are the messages of one connection.
#[test]
fn resolves_topic_aliases() {
    let rows = [
        (1, "", Err(PROTOCOL_ERROR)),
        (1, "a", Ok("a")),
        (1, "", Ok("a")),
        (2, "", Err(PROTOCOL_ERROR)),
        (2, "a", Ok("a")),
        (1, "bb", Ok("bb")),
        (1, "", Ok("bb")),
        (2, "", Ok("a")),
        (64, "c", Ok("c")),
        (64, "", Ok("c")),
        (65, "d", Err(INVALID_ALIAS)),
        (65, "", Err(INVALID_ALIAS)),
        (u16::MAX, "d", Err(INVALID_ALIAS)),
    ];
    let mut aliases = TopicAliases::default();
    for (alias, sent, expected) in rows {
        let mut name = sent.to_owned();
        let resolved = aliases.resolve(id(alias), &mut name);
        let resolved = resolved
            .map(|()| name.as_str())
            .map_err(|error| error.reason(0));
        assert_eq!(resolved, expected, "alias {alias} with name {sent:?}");
    }
    assert_eq!(aliases.bytes(), "bb".len() + "a".len() + "c".len());
}

/// MQTT 5, sections 3.1.2.11.10 and 4.12.
#[test]
fn rejects_enhanced_authentication() {
    let rows = [
        (None, None, SUCCESS),
        (Some("SCRAM-SHA-1"), None, BAD_AUTHENTICATION_METHOD),
        (Some("SCRAM-SHA-1"), Some("data"), BAD_AUTHENTICATION_METHOD),
        (None, Some("data"), PROTOCOL_ERROR),
    ];
    for (method, data, expected) in rows {
        let connect = Connect {
            auth_method: method.map(Into::into),
            auth_data: data.map(Into::into),
            ..Connect::default()
        };
        assert_eq!(reason_of(&check_authentication_method(&connect)), expected);
    }
}

/// MQTT 5, section 3.1.3.1, and "Limits" in `docs/mqtt.md`.
#[test]
fn accepts_or_assigns_a_client_id() {
    let accept = |text: &str| {
        client_id_of(&Connect {
            client_id: text.into(),
            ..Connect::default()
        })
    };
    for length in [1, 23, 1024] {
        let text = "c".repeat(length);
        assert_eq!(accept(&text), Ok(text.into()));
    }
    assert_eq!(reason_of(&accept(&"c".repeat(1025))), INVALID_CLIENT_ID);
    assert_ne!(accept("").unwrap(), accept("").unwrap());
}

/// MQTT 5, section 4.9, with the gateway's own limit of 256.
#[test]
fn window_follows_the_receive_maximum() {
    for (receive_max, size) in [
        (None, 256),
        (Some(1), 1),
        (Some(256), 256),
        (Some(257), 256),
    ] {
        let connect = Connect {
            receive_max: receive_max.map(id),
            ..Connect::default()
        };
        assert_eq!(window_size(&connect, 256), size, "{receive_max:?}");

        let window = super::Window {
            size: size.into(),
            leases: Vec::new(),
            next_source: 0,
            waits: super::PredecessorWaits::default(),
        };
        assert!(!window.is_full(usize::from(size) - 1));
        assert!(window.is_full(size.into()));
    }
}

/// MQTT 5, sections 3.8.3.1 and 3.8.4, and "Shared subscriptions" in `docs/mqtt.md`.
#[test]
fn grants_a_qos_for_each_filter() {
    #[rustfmt::skip]
    let rows = [
        // The filter, the requested QoS, No Local, and the granted QoS.
        ("a",          0, false, Ok(0)),
        ("a",          2, false, Ok(2)),
        ("a",          1, true,  Ok(1)),
        ("$share/g/a", 0, false, Ok(0)),
        ("$share/g/a", 1, false, Ok(1)),
        ("$share/g/a", 2, false, Ok(1)),
        ("$share/g/a", 1, true,  Err(PROTOCOL_ERROR)),
        ("a#",         0, false, Err(INVALID_FILTER)),
    ];
    for (filter, qos, no_local, expected) in rows {
        let options = v5::SubscriptionOptions {
            qos: QoS::try_from(qos).unwrap(),
            no_local,
            ..Default::default()
        };
        let packet = v5::Subscribe {
            packet_id: id(1),
            id: None,
            user_properties: Vec::new(),
            topic_filters: vec![(filter.into(), options)],
        };
        let granted = parse_subscribe(&packet).map(|requested| requested[0].subscription.qos);
        assert_eq!(
            granted.map_err(|error| error.reason(0)),
            expected,
            "{filter}"
        );
    }
}

/// MQTT 5, sections 3.14.2.2.2 and 3.14.4, with `--mqtt-session-expiry 100`.
#[test]
fn disconnect_changes_the_expiry_and_discards_the_will() {
    use DisconnectReasonCode::{DisconnectWithWillMessage, NormalDisconnection, UnspecifiedError};
    #[rustfmt::skip]
    let rows = [
        // The expiry of CONNECT, the DISCONNECT, and the result, the expiry and whether the will
        // stays.
        (0,  NormalDisconnection,       None,      SUCCESS,        0,   false),
        (10, NormalDisconnection,       None,      SUCCESS,        10,  false),
        (10, DisconnectWithWillMessage, None,      SUCCESS,        10,  true),
        (10, UnspecifiedError,          None,      SUCCESS,        10,  true),
        (10, NormalDisconnection,       Some(0),   SUCCESS,        0,   false),
        (10, NormalDisconnection,       Some(20),  SUCCESS,        20,  false),
        (10, DisconnectWithWillMessage, Some(101), SUCCESS,        100, true),
        (0,  NormalDisconnection,       Some(0),   SUCCESS,        0,   false),
        (0,  NormalDisconnection,       Some(1),   PROTOCOL_ERROR, 0,   true),
    ];
    for row in rows {
        let (expiry_s, code, new_expiry_s, reason, final_expiry_s, has_will) = row;
        let will = Some(Box::new(Will {
            authorization: crate::access::WillAuthorization::granted(),
            message: Message::default(),
            delay_s: 0,
        }));
        let mut session = Session {
            expiry_s,
            will,
            ..Session::default()
        };
        let disconnect = v5::Disconnect {
            session_expiry_interval_secs: new_expiry_s,
            ..v5::Disconnect::new(code)
        };

        assert_eq!(
            reason_of(&apply_disconnect(&mut session, &disconnect, 100)),
            reason,
            "{row:?}"
        );
        assert_eq!(session.expiry_s, final_expiry_s, "{row:?}");
        assert_eq!(session.will.is_some(), has_will, "{row:?}");
    }
}

/// "Guarantees" in `docs/mqtt.md`. The session is at offsets 10 and 20, with offset 8 in flight.
#[test]
fn resumed_session_notices_a_deleted_or_truncated_topic() {
    #[rustfmt::skip]
    let rows = [
        // The topic's ID and ends, the report, the new cursor, and whether offset 8 is repeated.
        (1, vec![10, 20],       None,              vec![10, 20], true),
        (1, vec![11, 25, 3],    None,              vec![10, 20], true),
        (1, vec![i64::MAX, 20], None,              vec![10, 20], true),
        (1, vec![10],           None,              vec![10, 20], true),
        (1, vec![30, 19],       Some("truncated"), vec![10, 19], true),
        (1, vec![9, 30],        Some("truncated"), vec![9, 20],  true),
        (1, vec![8, 30],        Some("truncated"), vec![8, 20],  false),
        (2, vec![50, 50],       Some("deleted"),   vec![],       false),
    ];
    for (topic_id, ends, report, cursor, is_repeated) in rows {
        let ends = Offsets(ends);
        let mut session = Session::default();
        session.topics.push(TopicProgress {
            topic_id: 1,
            cursor: Offsets(vec![10, 20]),
            ..TopicProgress::default()
        });
        session.in_flight.push_back(published(1, 1, 8));

        let fresh = TopicProgress {
            topic_id,
            ..TopicProgress::default()
        };
        let records = reconcile_progress(&mut session, 0, fresh, &ends);
        assert_eq!(records.is_some(), report.is_some(), "{ends:?}");
        assert!(
            records
                .unwrap_or_default()
                .contains(report.unwrap_or_default()),
            "{ends:?}"
        );
        assert_eq!(session.topics[0].cursor.0, cursor, "{ends:?}");
        let delivery = session.in_flight[0].delivery.as_ref().unwrap();
        assert_eq!(delivery.topic_id == topic_id, is_repeated, "{ends:?}");
    }
}
