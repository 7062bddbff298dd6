//! RESP2 and RESP3: <https://redis.io/docs/latest/develop/reference/protocol-spec/>.

mod connection;
mod decoder;
mod reply;

use std::str::FromStr;

pub(crate) use connection::Connection;
pub(crate) use decoder::{Decoder, REQUEST_BYTES_MAX, request_bytes};
pub(crate) use reply::{Protocol, Reply, put_bulk, put_header};

/// Parses a decimal number without a plus sign.
pub(crate) fn number<T: FromStr>(bytes: &[u8]) -> Option<T> {
    let text = str::from_utf8(bytes).ok()?;
    if text.starts_with('+') {
        return None;
    }
    text.parse().ok()
}
