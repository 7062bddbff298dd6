//! Adapts the messages in `tailwater_codec::messages` to the traits of the `kafka-protocol` crate.
//!
//! Tailwater defines the messages of share groups and streams groups itself. The wrapper
//! [`Flexible`] lets the broker and the client encode, decode and send them with the same generic
//! code as any other message. It is so named because all their versions are *flexible*, with
//! compact lengths and tagged fields (KIP-482).

use std::ops::{Deref, DerefMut};

use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
use kafka_protocol::protocol::{
    Decodable, Encodable, HeaderVersion, Message, Request, VersionRange,
};
use tailwater_codec::kafka::Reader;
use tailwater_codec::kafka::flexible::{Field, Output};
use tailwater_codec::messages as own;

use crate::response::set_length;
use crate::{ApiKey, Encoded, RequestHeader, WireError};

/// One of Tailwater's [own messages](crate::messages::own), usable wherever one of `kafka-protocol`
/// is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Flexible<T>(pub T);

impl<T> Deref for Flexible<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Flexible<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Field> Encodable for Flexible<T> {
    fn encode<B: ByteBufMut>(&self, out: &mut B, version: i16) -> anyhow::Result<()> {
        out.put_slice(&self.0.encoded(version));
        Ok(())
    }

    fn compute_size(&self, version: i16) -> anyhow::Result<usize> {
        Ok(self.0.encoded(version).len())
    }
}

impl<T: Field> Decodable for Flexible<T> {
    fn decode<B: ByteBuf>(from: &mut B, version: i16) -> anyhow::Result<Self> {
        let bytes = from.peek_bytes(0..from.remaining());
        let mut reader = Reader::new(&bytes);
        let message = T::read(&mut reader, version)?;
        from.advance(reader.position());
        Ok(Self(message))
    }
}

/// Encodes a response whose records stay in their own buffers.
pub(crate) fn encode_without_copying<T: Field>(
    response: Flexible<T>,
    header: &RequestHeader,
) -> Result<Encoded, WireError> {
    // Keep the header in its own mutable buffer, because the length prefix is known only at the
    // end.
    let mut out = Output::default();
    out.buffer.reserve(256);
    header.begin_response(&mut out.buffer);
    let mut start = out.buffer.split();

    response.0.write(&mut out, header.version);
    out.pieces.push(out.buffer.freeze());

    let total_bytes = start.len() + out.pieces.iter().map(|piece| piece.len()).sum::<usize>();
    set_length(&mut start, total_bytes);
    Ok(Encoded {
        pieces: [start.freeze()].into_iter().chain(out.pieces).collect(),
        total_bytes,
    })
}

/// Implements the traits of `kafka-protocol` for each API's messages. Flexible requests have header
/// version 2, and flexible responses header version 1.
macro_rules! messages {
    ($($api:ident($request:ident, $response:ident);)*) => {$(
        messages!($api, $request, 2);
        messages!($api, $response, 1);

        impl Request for $request {
            const KEY: i16 = ApiKey::$api.key();
            type Response = $response;
        }
    )*};
    ($api:ident, $name:ident, $header_version:literal) => {
        #[doc = concat!("See [`own::", stringify!($name), "`].")]
        pub type $name = Flexible<own::$name>;

        impl Message for $name {
            const VERSIONS: VersionRange = VersionRange {
                min: ApiKey::$api.row().served.min,
                max: ApiKey::$api.row().served.max,
            };
            const DEPRECATED_VERSIONS: Option<VersionRange> = None;
        }

        impl HeaderVersion for $name {
            fn header_version(_: i16) -> i16 {
                $header_version
            }
        }
    };
}

messages! {
    ShareGroupHeartbeat(ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse);
    ShareGroupDescribe(ShareGroupDescribeRequest, ShareGroupDescribeResponse);
    ShareFetch(ShareFetchRequest, ShareFetchResponse);
    ShareAcknowledge(ShareAcknowledgeRequest, ShareAcknowledgeResponse);
    InitializeShareGroupState(InitializeShareGroupStateRequest, InitializeShareGroupStateResponse);
    ReadShareGroupState(ReadShareGroupStateRequest, ReadShareGroupStateResponse);
    WriteShareGroupState(WriteShareGroupStateRequest, WriteShareGroupStateResponse);
    DeleteShareGroupState(DeleteShareGroupStateRequest, DeleteShareGroupStateResponse);
    ReadShareGroupStateSummary(ReadShareGroupStateSummaryRequest, ReadShareGroupStateSummaryResponse);
    StreamsGroupHeartbeat(StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse);
    StreamsGroupDescribe(StreamsGroupDescribeRequest, StreamsGroupDescribeResponse);
    DescribeShareGroupOffsets(DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse);
    AlterShareGroupOffsets(AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse);
    DeleteShareGroupOffsets(DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse);
    StreamsGroupTopologyDescriptionUpdate(StreamsGroupTopologyDescriptionUpdateRequest, StreamsGroupTopologyDescriptionUpdateResponse);
    UnregisterController(UnregisterControllerRequest, UnregisterControllerResponse);
}
