//! The replacement of valid MQTT 5 values that `rmqtt_codec` rejects with equivalent ones.

use super::{CONNECT, PUBLISH, WILL, read_length, skip_field, skip_properties};

const CLEAN_START: u8 = 0x02;
const QOS: u8 = 0x06;
/// The offsets of the flags and of the properties in a CONNECT's body.
const FLAGS_AT: usize = 7;
const PROPERTIES_AT: usize = 10;

/// Rewrites a packet's body. Returns `None` as soon as nothing more applies, and leaves errors to the decoder.
pub(super) fn rewrite(first_byte: u8, body: &mut [u8]) -> Option<()> {
    let bytes_left = match first_byte & 0xf0 {
        PUBLISH => skip_field(body)?
            .len()
            .checked_sub(if first_byte & QOS == 0 { 0 } else { 2 })?,
        CONNECT => {
            let client_id = skip_properties(body.get(PROPERTIES_AT..)?, 5)?;
            let bytes_left = skip_field(client_id)?.len();
            // An assigned client ID has no session to resume.
            if client_id.starts_with(&[0, 0]) {
                body[FLAGS_AT] |= CLEAN_START;
            }
            (body[FLAGS_AT] & WILL != 0).then_some(bytes_left)?
        }
        _ => return None,
    };
    let start = body.len() - bytes_left;
    let at = start + find_zero_expiry(&body[start..])?;
    // Clients send 0 to mean no expiry.
    body[at..at + 4].fill(u8::MAX);
    Some(())
}

/// Returns the offset of a Message Expiry Interval of 0 in a message's properties (section 2.2.2.2).
fn find_zero_expiry(input: &[u8]) -> Option<usize> {
    let (start, end) = read_length(input).ok()??;
    let mut rest = input.get(start..end)?;
    loop {
        rest = match rest {
            [0x02, 0, 0, 0, 0, ..] => return Some(end - rest.len() + 1),
            [0x01, _, tail @ ..] | [0x23, _, _, tail @ ..] | [0x18, _, _, _, _, tail @ ..] => tail,
            [0x03 | 0x08 | 0x09, tail @ ..] => skip_field(tail)?,
            [0x26, tail @ ..] => skip_field(skip_field(tail)?)?,
            _ => return None,
        };
    }
}
