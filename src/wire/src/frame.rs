//! Protocol framing: a four-byte length prefix followed by that many bytes. The server crate does
//! the reading and buffering.

use crate::error::WireError;

/// The size of a frame's length prefix, in bytes.
pub const LENGTH_BYTES: usize = 4;

/// Parses a frame's length prefix. The length must be positive and at most `request_bytes_max`.
pub fn parse_length(
    prefix: [u8; LENGTH_BYTES],
    request_bytes_max: usize,
) -> Result<usize, WireError> {
    let got = i32::from_be_bytes(prefix);
    match usize::try_from(got) {
        Err(_) | Ok(0) => Err(WireError::FrameLengthNotPositive { got }),
        Ok(bytes) if bytes > request_bytes_max => Err(WireError::FrameTooLarge {
            got: bytes,
            limit: request_bytes_max,
        }),
        Ok(bytes) => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_non_positive_or_oversized_length() {
        for got in [0, -1, i32::MIN] {
            let error = WireError::FrameLengthNotPositive { got };
            assert_eq!(parse_length(got.to_be_bytes(), 100), Err(error));
        }
        assert_eq!(parse_length(100_i32.to_be_bytes(), 100), Ok(100));
        let error = WireError::FrameTooLarge {
            got: 101,
            limit: 100,
        };
        assert_eq!(parse_length(101_i32.to_be_bytes(), 100), Err(error));
        // The first bytes of a TLS ClientHello.
        assert!(parse_length([0x16, 3, 1, 2], 100 << 20).is_err());
    }
}
