//! The translation of MQTT 3 to and from the packets of MQTT 5, so that the rest of the gateway
//! handles only one version.
//!
//! The codec calls [`upgrade`] for each packet from an MQTT 3 client, and [`downgrade`] for each
//! packet to such a client. MQTT 3 has no reason codes in acknowledgements, so they are upgraded as
//! successes: no error (`None`), and a known packet ID (`true`).

use rmqtt_codec::types::QoS;
use rmqtt_codec::v3;
use rmqtt_codec::v5::{self, Packet};

use super::{publish_ack, release_ack};
use crate::session::SHARE_PREFIX;

/// Converts a client's packet. Returns `None` for those that only servers send.
///
/// A bridge's subscriptions get the options that a bridge would choose in MQTT 5: it must not get
/// its own messages back, and it must learn which messages to retain.
pub(super) fn upgrade(packet: v3::Packet, is_bridge: bool) -> Option<Packet> {
    let options = |filter: &str, qos| v5::SubscriptionOptions {
        qos,
        // A shared subscription cannot have No Local (MQTT 5, section 3.8.3.1).
        no_local: is_bridge && !filter.starts_with(SHARE_PREFIX),
        retain_as_published: is_bridge,
        ..Default::default()
    };
    Some(match packet {
        v3::Packet::Connect(connect) => Packet::Connect(Box::new(upgrade_connect(*connect))),
        v3::Packet::Publish(publish) => Packet::Publish(publish),
        v3::Packet::PublishAck { packet_id } => Packet::PublishAck(publish_ack(packet_id, None)),
        v3::Packet::PublishReceived { packet_id } => {
            Packet::PublishReceived(publish_ack(packet_id, None))
        }
        v3::Packet::PublishRelease { packet_id } => Packet::PublishRelease(release_ack(packet_id)),
        v3::Packet::PublishComplete { packet_id } => {
            Packet::PublishComplete(release_ack(packet_id))
        }
        v3::Packet::Subscribe {
            packet_id,
            topic_filters,
        } => Packet::Subscribe(v5::Subscribe {
            packet_id,
            id: None,
            user_properties: Vec::new(),
            topic_filters: topic_filters
                .into_iter()
                .map(|(filter, qos)| (filter.clone(), options(&filter, qos)))
                .collect(),
        }),
        v3::Packet::Unsubscribe {
            packet_id,
            topic_filters,
        } => Packet::Unsubscribe(v5::Unsubscribe {
            packet_id,
            user_properties: Vec::new(),
            topic_filters,
        }),
        v3::Packet::PingRequest => Packet::PingRequest,
        v3::Packet::Disconnect => Packet::Disconnect(v5::Disconnect::default()),
        _ => return None,
    })
}

fn upgrade_connect(connect: v3::Connect) -> v5::Connect {
    v5::Connect {
        clean_start: connect.clean_session,
        keep_alive: connect.keep_alive,
        // An MQTT 3 session ends with its connection, or never.
        session_expiry_interval_secs: if connect.clean_session { 0 } else { u32::MAX },
        last_will: connect.last_will.map(|will| v5::LastWill {
            qos: will.qos,
            retain: will.retain,
            topic: will.topic,
            message: will.message,
            will_delay_interval_sec: None,
            correlation_data: None,
            message_expiry_interval: None,
            content_type: None,
            user_properties: Vec::new(),
            is_utf8_payload: None,
            response_topic: None,
        }),
        client_id: connect.client_id,
        username: connect.username,
        password: connect.password,
        ..Default::default()
    }
}

/// Converts a server's packet. Returns `None` if MQTT 3 cannot express it.
pub(super) fn downgrade(packet: Packet) -> Option<v3::Packet> {
    use v3::SubscribeReturnCode::{Failure, Success};
    let is_positive = |ack: &v5::PublishAck| ack.reason_code == v5::PublishAckReason::Success;
    Some(match packet {
        Packet::ConnectAck(ack) => v3::Packet::ConnectAck(v3::ConnectAck {
            return_code: downgrade_reason(ack.reason_code)?,
            session_present: ack.session_present,
        }),
        Packet::Publish(publish) => v3::Packet::Publish(publish),
        Packet::PublishAck(ack) if is_positive(&ack) => v3::Packet::PublishAck {
            packet_id: ack.packet_id,
        },
        Packet::PublishReceived(ack) if is_positive(&ack) => v3::Packet::PublishReceived {
            packet_id: ack.packet_id,
        },
        Packet::PublishRelease(ack) => v3::Packet::PublishRelease {
            packet_id: ack.packet_id,
        },
        Packet::PublishComplete(ack) => v3::Packet::PublishComplete {
            packet_id: ack.packet_id,
        },
        Packet::SubscribeAck(ack) => v3::Packet::SubscribeAck {
            packet_id: ack.packet_id,
            status: ack
                .status
                .iter()
                .map(|reason| QoS::try_from(*reason as u8).map_or(Failure, Success))
                .collect(),
        },
        Packet::UnsubscribeAck(ack) => v3::Packet::UnsubscribeAck {
            packet_id: ack.packet_id,
        },
        Packet::PingResponse => v3::Packet::PingResponse,
        _ => return None,
    })
}

fn downgrade_reason(reason: v5::ConnectAckReason) -> Option<v3::ConnectAckReason> {
    use v3::ConnectAckReason as Old;
    use v5::ConnectAckReason as New;
    Some(match reason {
        New::Success => Old::ConnectionAccepted,
        New::UnsupportedProtocolVersion => Old::UnacceptableProtocolVersion,
        New::ClientIdentifierNotValid => Old::IdentifierRejected,
        New::BadUserNameOrPassword => Old::BadUserNameOrPassword,
        New::NotAuthorized => Old::NotAuthorized,
        // MQTT 3 closes the connection without a CONNACK after a protocol violation.
        New::MalformedPacket | New::ProtocolError | New::TopicNameInvalid => return None,
        _ => Old::ServiceUnavailable,
    })
}
