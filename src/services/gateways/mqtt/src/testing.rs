//! Helpers for the unit tests.

use std::num::NonZeroU16;

use crate::error::Result;
use crate::session::{Delivery, Filter, InFlight, Location, SendOptions, Subscription};

// Reason codes (MQTT 5, section 2.4).
pub(crate) const SUCCESS: u8 = 0x00;
pub(crate) const MALFORMED: u8 = 0x81;
pub(crate) const PROTOCOL_ERROR: u8 = 0x82;
pub(crate) const IMPLEMENTATION_ERROR: u8 = 0x83;
pub(crate) const UNSUPPORTED_VERSION: u8 = 0x84;
pub(crate) const INVALID_CLIENT_ID: u8 = 0x85;
pub(crate) const NOT_AUTHORIZED: u8 = 0x87;
pub(crate) const BAD_AUTHENTICATION_METHOD: u8 = 0x8c;
pub(crate) const TAKEN_OVER: u8 = 0x8e;
pub(crate) const INVALID_FILTER: u8 = 0x8f;
pub(crate) const INVALID_NAME: u8 = 0x90;
pub(crate) const RECEIVE_MAXIMUM_EXCEEDED: u8 = 0x93;
pub(crate) const INVALID_ALIAS: u8 = 0x94;
pub(crate) const QUOTA_EXCEEDED: u8 = 0x97;
pub(crate) const ADMINISTRATIVE_ACTION: u8 = 0x98;

/// Returns the reason code that a client gets for a result.
pub(crate) fn reason_of<T>(result: &Result<T>) -> u8 {
    match result {
        Ok(_) => SUCCESS,
        Err(error) => error.reason(u8::MAX),
    }
}

pub(crate) fn id(number: u16) -> NonZeroU16 {
    NonZeroU16::new(number).unwrap()
}

pub(crate) fn filter(text: &str) -> Filter {
    Filter::parse(text).unwrap()
}

/// Returns a subscription with the default options.
pub(crate) fn subscription(text: &str, qos: u8) -> Subscription {
    Subscription {
        filter: filter(text),
        qos,
        no_local: false,
        retain_as_published: false,
        id: None,
    }
}

/// Returns the exchange of a PUBLISH, whose record is in partition 0 of the topic with ID 1.
pub(crate) fn published(packet_id: u16, qos: u8, offset: i64) -> InFlight {
    let delivery = Delivery {
        topic: 0,
        topic_id: 1,
        location: Location {
            partition: 0,
            offset,
        },
        retained_name: None,
        options: SendOptions {
            qos,
            retain: false,
            subscription_ids: Vec::new(),
        },
    };
    InFlight {
        id: id(packet_id),
        delivery: Some(delivery),
        is_sent: true,
    }
}
