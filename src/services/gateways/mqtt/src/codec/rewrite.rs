//! A workaround for valid MQTT 5 packets that `rmqtt_codec` rejects. The decoder calls [`rewrite`]
//! on the raw bytes first, which replaces the rejected values with equivalent values.
//!
//! There are two: an empty client ID without Clean Start gets that flag, and a Message Expiry
//! Interval of 0 becomes `u32::MAX`. Neither changes the packet's length.

use super::{CONNECT, PACKET_TYPE, PUBLISH, WILL, read_length, skip_field, skip_properties};

const CLEAN_START: u8 = 0x02;
const QOS: u8 = 0x06;
/// The offsets of the flags and of the properties in a CONNECT's body.
const FLAGS_AT: usize = 7;
const PROPERTIES_AT: usize = 10;

// The identifiers of the properties of a message or a will (section 2.2.2.2).
const PAYLOAD_FORMAT: u8 = 0x01;
const MESSAGE_EXPIRY: u8 = 0x02;
const CONTENT_TYPE: u8 = 0x03;
const RESPONSE_TOPIC: u8 = 0x08;
const CORRELATION_DATA: u8 = 0x09;
const WILL_DELAY: u8 = 0x18;
const TOPIC_ALIAS: u8 = 0x23;
const USER_PROPERTY: u8 = 0x26;

/// Rewrites a packet's body in place. The `Option` only allows early returns, and callers ignore
/// it. A malformed packet is left for the decoder to reject.
pub(super) fn rewrite(first_byte: u8, body: &mut [u8]) -> Option<()> {
    // Find the properties of the message or the will, as the number of bytes from there to the end.
    let bytes_left = match first_byte & PACKET_TYPE {
        PUBLISH => {
            let packet_id_bytes = if first_byte & QOS == 0 { 0 } else { 2 };
            skip_field(body)?.len().checked_sub(packet_id_bytes)?
        }
        CONNECT => {
            let client_id = skip_properties(body.get(PROPERTIES_AT..)?, 5)?;
            let bytes_left = skip_field(client_id)?.len();
            // The client ID is empty, so the gateway will assign one. An assigned ID has no session
            // to resume, so Clean Start changes nothing.
            if client_id.starts_with(&[0, 0]) {
                body[FLAGS_AT] |= CLEAN_START;
            }
            if body[FLAGS_AT] & WILL == 0 {
                return None;
            }
            bytes_left
        }
        _ => return None,
    };

    let start = body.len() - bytes_left;
    let at = start + find_zero_expiry(&body[start..])?;
    // Clients send 0 to mean no expiry.
    body[at..at + 4].fill(u8::MAX);
    Some(())
}

/// Returns the offset of a Message Expiry Interval of 0 in a message's properties (section
/// 2.2.2.2).
fn find_zero_expiry(input: &[u8]) -> Option<usize> {
    let properties = read_length(input).ok()??;
    let end = properties.end;
    let mut rest = input.get(properties)?;
    loop {
        rest = match rest {
            [MESSAGE_EXPIRY, 0, 0, 0, 0, ..] => return Some(end - rest.len() + 1),
            [PAYLOAD_FORMAT, _, tail @ ..]
            | [TOPIC_ALIAS, _, _, tail @ ..]
            | [WILL_DELAY, _, _, _, _, tail @ ..] => tail,
            [CONTENT_TYPE | RESPONSE_TOPIC | CORRELATION_DATA, tail @ ..] => skip_field(tail)?,
            [USER_PROPERTY, tail @ ..] => skip_field(skip_field(tail)?)?,
            _ => return None,
        };
    }
}
