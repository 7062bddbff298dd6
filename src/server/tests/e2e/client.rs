//! A minimal Kafka protocol client with a single connection.

use std::cell::Cell;
use std::net::SocketAddr;

use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::messages::ResponseHeader;
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request, StrBytes};
use tailwater_client::frame_of;
use tailwater_shards::Stream;

use crate::cluster::addr;

/// One connection to the server.
pub(crate) struct Client {
    stream: Stream,
    correlation_id: Cell<i32>,
}

impl Client {
    /// Connects to the bootstrap port.
    pub(crate) async fn connect() -> Self {
        Self::try_connect().await.expect("the server listens")
    }

    /// Connects to the bootstrap port. Returns `None` if the server is down.
    pub(crate) async fn try_connect() -> Option<Self> {
        Self::try_connect_to(addr().port()).await
    }

    /// Connects to the given port.
    pub(crate) async fn connect_to(port: u16) -> Self {
        let client = Self::try_connect_to(port).await;
        client.expect("the server listens there")
    }

    async fn try_connect_to(port: u16) -> Option<Self> {
        let to = SocketAddr::new(addr().ip(), port);
        let stream = Stream::connect(to).await.ok()?;
        Some(Self {
            stream,
            correlation_id: Cell::new(0),
        })
    }

    /// Sends a request and returns its correlation id.
    pub(crate) async fn send<R: Request>(&self, version: i16, request: &R) -> i32 {
        let id = self.correlation_id.get() + 1;
        self.correlation_id.set(id);
        self.send_raw(&encode(version, id, request)).await;
        id
    }

    /// Sends raw bytes.
    pub(crate) async fn send_raw(&self, bytes: &[u8]) {
        let bytes = Bytes::copy_from_slice(bytes);
        self.stream
            .write_vectored_all(&[bytes])
            .await
            .expect("the write succeeds");
    }

    /// Sends bytes to a server that may have closed the connection.
    pub(crate) async fn try_send_raw(&self, bytes: &[u8]) -> bool {
        self.stream
            .write_vectored_all(&[Bytes::copy_from_slice(bytes)])
            .await
            .is_ok()
    }

    /// Reads the next response, which must have correlation ID `id`.
    pub(crate) async fn receive<R: Request>(&self, version: i16, id: i32) -> R::Response {
        let mut frame = self
            .frame()
            .await
            .expect("a response arrives before the connection closes");
        let header =
            ResponseHeader::decode(&mut frame, R::Response::header_version(version)).unwrap();
        assert_eq!(
            header.correlation_id, id,
            "responses arrive in request order"
        );
        let response = R::Response::decode(&mut frame, version).unwrap();
        assert!(!frame.has_remaining(), "the frame has no trailing bytes");
        response
    }

    /// Sends a request and waits for its response.
    pub(crate) async fn call<R: Request>(&self, version: i16, request: &R) -> R::Response {
        let id = self.send(version, request).await;
        self.receive::<R>(version, id).await
    }

    /// Reads the next frame. Returns `None` if the connection has closed.
    pub(crate) async fn frame(&self) -> Option<Bytes> {
        let length = self.exactly(4).await?.get_i32();
        self.exactly(usize::try_from(length).unwrap()).await
    }

    /// Sends a frame and reads the response without keeping it. Returns false if the connection
    /// ended instead.
    pub(crate) async fn exchange_discarding(&self, frame: Bytes) -> bool {
        if self.stream.write_vectored_all(&[frame]).await.is_err() {
            return false;
        }
        let Some(mut length) = self.exactly(4).await else {
            return false;
        };
        let mut left = usize::try_from(length.get_i32()).unwrap();
        while left > 0 {
            let Some(chunk) = self.exactly(left.min(64 << 10)).await else {
                return false;
            };
            left -= chunk.len();
        }
        true
    }

    /// Shuts down both directions of the connection.
    pub(crate) fn close(&self) {
        self.stream.shutdown().unwrap();
    }

    /// Reads `count` bytes. Returns `None` if the connection has closed.
    pub(crate) async fn exactly(&self, count: usize) -> Option<Bytes> {
        let mut bytes = BytesMut::zeroed(count);
        let mut filled = 0;
        while filled < count {
            match self.stream.read(&mut bytes[filled..]).await {
                Ok(0) | Err(_) => return None,
                Ok(more) => filled += more,
            }
        }
        Some(bytes.freeze())
    }
}

/// Encodes a request frame.
pub(crate) fn encode<R: Request>(version: i16, id: i32, request: &R) -> Bytes {
    let client_id = StrBytes::from_static_str("test");
    frame_of(version, id, &client_id, request).expect("the request is valid in this version")
}
