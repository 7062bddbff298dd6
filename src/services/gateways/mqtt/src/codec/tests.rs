use proptest::prelude::*;

use super::*;
use crate::testing::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn survives_mutated_packets(
        packet in prop::sample::select(FUZZ_SEEDS),
        changes in prop::collection::vec((any::<prop::sample::Index>(), prop_oneof![0..16_u8, any::<u8>()]), 0..4),
    ) {
        let mut bytes = packet.to_vec();
        for (index, byte) in changes {
            *index.get_mut(&mut bytes) = byte;
        }
        fuzz_decoder(&bytes);
    }
}

/// Returns a packet with its fixed header.
fn framed(first_byte: u8, body: &[u8]) -> BytesMut {
    let mut packet = vec![first_byte];
    let mut length = body.len();
    while length >= 0x80 {
        packet.push(length as u8 | 0x80);
        length >>= 7;
    }
    packet.push(length as u8);
    packet.extend_from_slice(body);
    BytesMut::from(&packet[..])
}

/// Returns a CONNECT. `rest` is what follows the Keep Alive.
fn connect(level: u8, flags: u8, rest: &[u8]) -> BytesMut {
    framed(
        CONNECT,
        &[b"\0\x04MQTT", &[level, flags, 0, 0][..], rest].concat(),
    )
}

/// Decodes a complete packet. Without a version, it is the first of its connection.
fn decode(version: Option<Version>, mut input: BytesMut) -> Result<Packet> {
    let mut codec = Codec {
        version,
        ..Codec::default()
    };
    let decoded = codec.decode(&mut input)?;
    Ok(decoded.expect("the packet is complete").packet)
}

/// Section 3.1 of both MQTT 3.1.1 (level 4) and MQTT 5.
#[test]
fn validates_connect() {
    #[rustfmt::skip]
    let rows: &[(&str, u8, u8, &[u8], u8)] = &[
        // The case, the level, the flags, the properties and payload, and the result.
        ("minimal",                     4, 0x02, b"\0\x01c",                        SUCCESS),
        ("minimal",                     5, 0x02, b"\0\0\x01c",                      SUCCESS),
        ("level of MQIsdp",             3, 0x02, b"\0\x01c",                        UNSUPPORTED_VERSION),
        ("future level",                6, 0x02, b"\0\0\x01c",                      UNSUPPORTED_VERSION),
        ("bridge extension",         0x84, 0x02, b"\0\x01c",                        SUCCESS),
        ("bridge bit in MQTT 5",     0x85, 0x02, b"\0\0\x01c",                      UNSUPPORTED_VERSION),
        ("reserved flag",               4, 0x03, b"\0\x01c",                        MALFORMED),
        ("reserved flag",               5, 0x03, b"\0\0\x01c",                      MALFORMED),
        ("no client ID",                4, 0x02, b"",                               MALFORMED),
        ("no properties",               5, 0x02, b"",                               MALFORMED),
        ("truncated client ID",         4, 0x02, b"\0\x02c",                        MALFORMED),
        ("trailing byte",               4, 0x02, b"\0\x01cx",                       MALFORMED),
        ("trailing byte",               5, 0x02, b"\0\0\x01cx",                     MALFORMED),
        ("empty client ID",             4, 0x02, b"\0\0",                           SUCCESS),
        ("empty client ID, not clean",  4, 0x00, b"\0\0",                           INVALID_CLIENT_ID),
        ("empty client ID, not clean",  5, 0x00, b"\0\0\0",                         SUCCESS),
        ("NUL in client ID",            4, 0x02, b"\0\x02c\0",                      MALFORMED),
        ("client ID not UTF-8",         5, 0x02, b"\0\0\x01\xff",                   MALFORMED),
        ("will",                        4, 0x06, b"\0\x01c\0\x01t\0\x01w",          SUCCESS),
        ("will",                        5, 0x06, b"\0\0\x01c\0\0\x01t\0\x01w",      SUCCESS),
        ("retained will with QoS 2",    4, 0x36, b"\0\x01c\0\x01t\0\0",             SUCCESS),
        ("will with QoS 3",             4, 0x1e, b"\0\x01c\0\x01t\0\x01w",          MALFORMED),
        ("will QoS without will",       4, 0x0a, b"\0\x01c",                        MALFORMED),
        ("will retain without will",    5, 0x22, b"\0\0\x01c",                      MALFORMED),
        ("will without payload",        4, 0x06, b"\0\x01c\0\x01t",                 MALFORMED),
        ("will without its flag",       4, 0x02, b"\0\x01c\0\x01t\0\x01w",          MALFORMED),
        ("wildcard in will",            5, 0x06, b"\0\0\x01c\0\0\x01#\0\x01w",      INVALID_NAME),
        ("will without name",           5, 0x06, b"\0\0\x01c\0\0\0\0\x01w",         PROTOCOL_ERROR),
        ("will with expiry 0",          5, 0x06, b"\0\0\x01c\x05\x02\0\0\0\0\0\x01t\0\0", SUCCESS),
        ("user",                        4, 0x82, b"\0\x01c\0\x01u",                 SUCCESS),
        ("user and binary password",    4, 0xc2, b"\0\x01c\0\x01u\0\x01\xff",       SUCCESS),
        ("password without user",       4, 0x42, b"\0\x01c\0\x01p",                 MALFORMED),
        ("password without user",       5, 0x42, b"\0\0\x01c\0\x01p",               SUCCESS),
        ("missing user",                4, 0x82, b"\0\x01c",                        MALFORMED),
        ("missing password",            5, 0xc2, b"\0\0\x01c\0\x01u",               MALFORMED),
        ("control character in user",   4, 0x82, b"\0\x01c\0\x01\n",                MALFORMED),
        ("Receive Maximum",             5, 0x02, b"\x03\x21\0\x01\0\x01c",          SUCCESS),
        ("unknown property",            5, 0x02, b"\x02\x7f\0\0\x01c",              MALFORMED),
        ("properties beyond the end",   5, 0x02, b"\x09\0\x01c",                    MALFORMED),
    ];
    for &(case, level, flags, rest, expected) in rows {
        let decoded = decode(None, connect(level, flags, rest));
        assert_eq!(reason_of(&decoded), expected, "{case}, level {level}");
    }
}

/// MQTT 5, sections 3.1.2.1 and 4.13.1.
#[test]
fn connection_begins_with_exactly_one_connect() {
    #[rustfmt::skip]
    let rows: &[(Option<Version>, u8, &[u8], u8)] = &[
        (None,              CONNECT, b"\0\x06MQIsdp\x03\x02\0\0\0\x01c", SUCCESS),
        (None,              CONNECT, b"\0\x06MQIsdp\x83\x02\0\0\0\x01c", SUCCESS),
        (None,              CONNECT, b"\0\x06MQIsdp\x04\x02\0\0\0\x01c", UNSUPPORTED_VERSION),
        (None,              CONNECT, b"\0\x04mqtt\x04\x02\0\0\0\x01c",   MALFORMED),
        (None,              CONNECT, b"\0\x04MQTT\x04\x02\0",            MALFORMED),
        (None,              PINGREQ, b"",                                PROTOCOL_ERROR),
        (None,              PUBLISH, b"\0\x01t",                         PROTOCOL_ERROR),
        (Some(Version::V3), CONNECT, b"\0\x04MQTT\x04\x02\0\0\0\x01c",   PROTOCOL_ERROR),
        (Some(Version::V5), CONNECT, b"\0\x04MQTT\x05\x02\0\0\0\0\x01c", PROTOCOL_ERROR),
    ];
    for &(version, kind, body, expected) in rows {
        assert_eq!(
            reason_of(&decode(version, framed(kind, body))),
            expected,
            "{body:?}"
        );
    }
}

/// MQTT 3.1.1, section 3.1.2.4.
#[test]
fn clean_session_becomes_a_session_expiry() {
    for (flags, clean_start, expiry_s) in [(0x02, true, 0), (0x00, false, u32::MAX)] {
        let Ok(Packet::Connect(connect)) = decode(None, connect(4, flags, b"\0\x01c")) else {
            panic!("the CONNECT is valid");
        };
        assert_eq!(connect.clean_start, clean_start);
        assert_eq!(connect.session_expiry_interval_secs, expiry_s);
    }
}

/// Sections 3.3 to 3.14 of both versions.
#[test]
fn validates_the_packets_after_connect() {
    use Version::{V3, V5};
    #[rustfmt::skip]
    let rows: &[(&str, Version, u8, &[u8], u8)] = &[
        ("QoS 0",                     V3, 0x30, b"\0\x01tp",                    SUCCESS),
        ("QoS 2 with DUP",            V5, 0x3c, b"\0\x01t\0\x01\0p",            SUCCESS),
        ("QoS 0 with DUP",            V3, 0x38, b"\0\x01tp",                    MALFORMED),
        ("QoS 3",                     V5, 0x36, b"\0\x01t\0\x01\0",             MALFORMED),
        ("packet ID 0",               V3, 0x32, b"\0\x01t\0\0",                 MALFORMED),
        ("no packet ID",              V5, 0x32, b"\0\x01t",                     MALFORMED),
        ("+ in name",                 V3, 0x30, b"\0\x03a/+",                   INVALID_NAME),
        ("# in name",                 V5, 0x30, b"\0\x01#\0",                   INVALID_NAME),
        ("NUL in name",               V5, 0x30, b"\0\x01\0\0",                  MALFORMED),
        ("surrogate in name",         V3, 0x30, b"\0\x03\xed\xa0\x80",          MALFORMED),
        ("empty name",                V3, 0x30, b"\0\0p",                       MALFORMED),
        ("neither name nor alias",    V5, 0x30, b"\0\0\0",                      PROTOCOL_ERROR),
        ("only an alias",             V5, 0x30, b"\0\0\x03\x23\0\x01",          SUCCESS),
        ("expiry 0",                  V5, 0x30, b"\0\x01t\x05\x02\0\0\0\0",     SUCCESS),
        ("expiry 0 after an alias",   V5, 0x32, b"\0\x01t\0\x01\x08\x23\0\x01\x02\0\0\0\0", SUCCESS),
        ("response topic",            V5, 0x30, b"\0\x01t\x04\x08\0\x01r",      SUCCESS),
        ("wildcard response topic",   V5, 0x30, b"\0\x01t\x04\x08\0\x01+",      PROTOCOL_ERROR),
        ("subscription identifier",   V5, 0x30, b"\0\x01t\x02\x0b\x01",         PROTOCOL_ERROR),
        ("NUL in content type",       V5, 0x30, b"\0\x01t\x04\x03\0\x01\0",     MALFORMED),
        ("NUL in user property",      V5, 0x30, b"\0\x01t\x06\x26\0\0\0\x01\0", MALFORMED),
        ("PUBREL",                    V3, 0x62, b"\0\x01",                      SUCCESS),
        ("PUBREL without its flag",   V5, 0x60, b"\0\x01",                      MALFORMED),
        ("SUBSCRIBE",                 V3, 0x82, b"\0\x01\0\x01#\x02",           SUCCESS),
        ("SUBSCRIBE with QoS 3",      V3, 0x82, b"\0\x01\0\x01#\x03",           MALFORMED),
        ("reserved option",           V3, 0x82, b"\0\x01\0\x01#\x04",           MALFORMED),
        ("reserved option",           V5, 0x82, b"\0\x01\0\0\x01#\xc0",         MALFORMED),
        ("No Local",                  V5, 0x82, b"\0\x01\0\0\x01#\x04",         SUCCESS),
        ("SUBSCRIBE without options", V3, 0x82, b"\0\x01\0\x01#",               MALFORMED),
        ("SUBSCRIBE without filter",  V5, 0x82, b"\0\x01\0",                    PROTOCOL_ERROR),
        ("NUL in filter",             V3, 0x82, b"\0\x01\0\x01\0\0",            MALFORMED),
        ("UNSUBSCRIBE",               V5, 0xa2, b"\0\x01\0\0\x01#",             SUCCESS),
        ("empty UNSUBSCRIBE",         V5, 0xa2, b"\0\x01\0",                    PROTOCOL_ERROR),
        ("NUL in UNSUBSCRIBE",        V3, 0xa2, b"\0\x01\0\x01\0",              MALFORMED),
        ("PINGREQ",                   V5, 0xc0, b"",                            SUCCESS),
        ("PINGREQ with a body",       V5, 0xc0, b"\0",                          MALFORMED),
        ("DISCONNECT with a reason",  V5, 0xe0, b"\x04",                        SUCCESS),
        ("DISCONNECT with a reason",  V3, 0xe0, b"\x04",                        MALFORMED),
        ("reserved packet type",      V5, 0x00, b"",                            MALFORMED),
    ];
    for &(case, version, kind, body, expected) in rows {
        let decoded = decode(Some(version), framed(kind, body));
        assert_eq!(reason_of(&decoded), expected, "{case}, {version:?}");
    }
}

/// MQTT 5, section 1.5.5, and "Limits" in `docs/mqtt.md`. `Ok(false)` asks for more bytes.
#[test]
fn checks_the_length_before_the_body_arrives() {
    #[rustfmt::skip]
    let rows: &[(&[u8], Result<bool>)] = &[
        (b"",                         Ok(false)),
        (b"\x30",                     Ok(false)),
        (b"\x30\x80\x80\x80",         Ok(false)),
        (b"\x30\x04\0\x01t",          Ok(false)),
        (b"\x30\x04\0\x01t\0",        Ok(true)),
        (b"\x30\x84\0\0\x01t\0",      Err(MqttError::Malformed)),
        (b"\x30\x80\x80\x80\x80",     Err(MqttError::Malformed)),
        // A PUBLISH of 1 MiB, and of one byte more.
        (b"\x30\xfc\xff\x3f",         Ok(false)),
        (b"\x30\xfd\xff\x3f",         Err(MqttError::TooLarge)),
        // A SUBSCRIBE of 256 KiB, and of one byte more.
        (b"\x82\xfc\xff\x0f",         Ok(false)),
        (b"\x82\xfd\xff\x0f",         Err(MqttError::TooLarge)),
    ];
    for (bytes, expected) in rows {
        let mut codec = Codec {
            version: Some(Version::V5),
            ..Codec::default()
        };
        let decoded = codec.decode(&mut BytesMut::from(*bytes));
        assert_eq!(
            decoded.map(|packet| packet.is_some()),
            *expected,
            "{bytes:?}"
        );
    }
}

/// MQTT 5, sections 3.1.2.11.4 and 3.1.2.11.7.
#[test]
fn omits_the_reason_string_that_a_client_does_not_accept() {
    #[rustfmt::skip]
    let rows: &[(&str, &[u8], bool, bool)] = &[
        // The case, the CONNECT's properties, and whether the PUBACK and its string are sent.
        ("no limits",              b"\0",                true,  true),
        ("no problem information", b"\x02\x17\0",        true,  false),
        ("100 bytes",              b"\x05\x27\0\0\0\x64", true,  true),
        ("10 bytes",               b"\x05\x27\0\0\0\x0a", true,  false),
        ("4 bytes",                b"\x05\x27\0\0\0\x04", false, false),
    ];
    for &(case, properties, is_sent, has_string) in rows {
        let mut codec = Codec::default();
        codec
            .decode(&mut connect(5, 0x02, &[properties, b"\0\x01c"].concat()))
            .unwrap();

        let mut output = BytesMut::new();
        let ack = Packet::PublishAck(publish_ack(id(1), Some(&MqttError::InvalidName)));
        assert_eq!(codec.encode(ack, &mut output), is_sent, "{case}");
        assert_eq!(output.is_empty(), !is_sent, "{case}");
        assert_eq!(output.ends_with(b"has no route"), has_string, "{case}");
    }
}
