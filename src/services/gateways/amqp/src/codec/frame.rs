//! Framing (AMQP 1.0, 2.3).
//!
//! [`Frame::take`] splits frames off the input, and [`Output`] collects the frames to send.
//!
//! ```text
//! | size: u32 | body offset in 4-byte words: u8 | type: u8 | channel: u16 | extension | body |
//! ```

use bytes::{Buf, BufMut, BytesMut};
use fe2o3_amqp_types::definitions::{AmqpError, ConnectionError};
use serde::Serialize;

use crate::error::{Failure, Result};

/// The largest frame in either direction.
pub(crate) const FRAME_BYTES_MAX: usize = 64 << 10;
/// The frame size that every peer must accept.
pub(crate) const FRAME_BYTES_MIN: usize = 512;
pub(crate) const HEADER_BYTES: usize = 8;

#[derive(Clone, Copy)]
pub(crate) enum FrameType {
    Amqp = 0,
    Sasl = 1,
}

/// A received frame. A frame with an empty body is a heartbeat.
pub(crate) struct Frame {
    pub(crate) channel: u16,
    pub(crate) body: BytesMut,
}

impl Frame {
    /// Takes the first frame from `input`, if it is complete. Fails as soon as an invalid header
    /// has arrived.
    pub(crate) fn take(input: &mut BytesMut, expected: FrameType) -> Result<Option<Self>> {
        let Some(mut header) = input.get(..HEADER_BYTES) else {
            return Ok(None);
        };

        let size = header.get_u32() as usize;
        let body_offset = usize::from(header.get_u8()) * 4;
        let frame_type = header.get_u8();
        let channel = header.get_u16();

        if size > FRAME_BYTES_MAX {
            let text = format!("the frame has {size} bytes and the limit is {FRAME_BYTES_MAX}");
            return Err(Failure::new(ConnectionError::FramingError, text));
        }
        if frame_type != expected as u8 || !(HEADER_BYTES..=size).contains(&body_offset) {
            return Err(Failure::new(
                ConnectionError::FramingError,
                "invalid frame header",
            ));
        }
        if input.len() < size {
            return Ok(None);
        }

        // Skip the header and its extension, which the gateway does not use.
        input.advance(body_offset);
        let body = input.split_to(size - body_offset);
        Ok(Some(Self { channel, body }))
    }
}

/// The frames that have yet to be written to a connection.
pub(crate) struct Output {
    pub(crate) bytes: BytesMut,
    /// The largest frame that the client accepts.
    pub(crate) frame_bytes_max: usize,
    has_omitted_frame: bool,
}

impl Output {
    pub(crate) fn new() -> Self {
        Self {
            bytes: BytesMut::new(),
            frame_bytes_max: FRAME_BYTES_MIN,
            has_omitted_frame: false,
        }
    }

    pub(crate) fn send(&mut self, channel: u16, performative: &impl Serialize) {
        self.send_frame(FrameType::Amqp, channel, performative, &[]);
    }

    /// Appends a frame. A frame that is too large for the client is omitted, and the next call of
    /// [`Self::check`] fails.
    pub(crate) fn send_frame(
        &mut self,
        frame_type: FrameType,
        channel: u16,
        performative: &impl Serialize,
        payload: &[u8],
    ) {
        let encoded = serde_amqp::to_vec(performative).expect("performatives can be encoded");
        let size = HEADER_BYTES + encoded.len() + payload.len();
        if size > self.frame_bytes_max {
            self.has_omitted_frame = true;
            return;
        }

        self.put_header(size, frame_type, channel);
        self.bytes.put_slice(&encoded);
        self.bytes.put_slice(payload);
    }

    pub(crate) fn send_heartbeat(&mut self) {
        self.put_header(HEADER_BYTES, FrameType::Amqp, 0);
    }

    fn put_header(&mut self, size: usize, frame_type: FrameType, channel: u16) {
        self.bytes.put_u32(size as u32);
        self.bytes
            .put_slice(&[HEADER_BYTES as u8 / 4, frame_type as u8]);
        self.bytes.put_u16(channel);
    }

    /// Fails if a frame has been omitted because of its size.
    pub(crate) fn check(&self) -> Result<()> {
        if self.has_omitted_frame {
            Err(Failure::new(
                AmqpError::FrameSizeTooSmall,
                "a response exceeds the client's max-frame-size",
            ))
        } else {
            Ok(())
        }
    }
}
