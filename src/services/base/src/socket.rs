//! The connections of *gateways*, which are services for a protocol other than HTTP, such as MQTT.
//!
//! A gateway's port also serves HTTP, for example for health checks. The server calls
//! [`ClientStream::is_http`] to tell the two apart by their first bytes. It passes every other
//! connection to the gateway as a [`Socket`], whose stream still begins with those bytes.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tailwater_security::tls::common_name;
use tailwater_security::{Principal, escape};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use crate::ConnectionPermit;
use crate::credentials::USER_BYTES_MAX;

const HTTP_PREFIXES: [&[u8]; 2] = [b"GET /", b"DELETE /"];

pub(crate) type SocketHandler = Arc<dyn Fn(Socket) -> BoxFuture<'static, ()> + Send + Sync>;

/// An accepted connection. See
/// [`ServiceContext::serve_protocol`](crate::ServiceContext::serve_protocol).
pub struct Socket {
    /// The client's bytes.
    pub stream: ClientStream,
    /// The client's address, which a trusted proxy may have named.
    pub address: IpAddr,
    /// The connection's place among those of the listener. Until it is assigned to a user, a new
    /// connection can evict it.
    pub permit: ConnectionPermit,
}

/// The user name in a client certificate that the listener has verified: the subject's common name.
/// An extension of the requests on such a connection.
#[derive(Debug, Clone)]
pub struct CertifiedName(pub(crate) Arc<str>);

impl CertifiedName {
    /// Returns `None` unless the DER certificate has one common name, which could be a user's.
    pub(crate) fn of(certificate: &[u8]) -> Option<Self> {
        let name = common_name(certificate)?;
        let is_valid = name.len() <= USER_BYTES_MAX
            && !name.chars().any(escape::is_unsafe)
            && Principal::user(&name).is_some_and(|principal| !principal.is_anonymous());
        is_valid.then(|| Self(name.into()))
    }
}

trait Duplex: AsyncRead + AsyncWrite + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Send + Sync> Duplex for T {}

/// A byte stream, after any PROXY header and TLS handshake. Writes must be flushed, because TLS
/// buffers them.
pub struct ClientStream {
    inner: Pin<Box<dyn Duplex>>,
    /// The bytes that were read to find the protocol.
    peeked: Vec<u8>,
    /// The user that the client's certificate names, if the listener accepts certificates.
    pub certified_name: Option<CertifiedName>,
}

impl ClientStream {
    pub(crate) fn new(inner: impl AsyncRead + AsyncWrite + Send + Sync + 'static) -> Self {
        Self {
            inner: Box::pin(inner),
            peeked: Vec::new(),
            certified_name: None,
        }
    }

    /// Returns whether the stream begins with an HTTP `GET` or `DELETE`. It reads only as many
    /// bytes as it needs, and later reads return those bytes again.
    pub(crate) async fn is_http(&mut self) -> io::Result<bool> {
        while HTTP_PREFIXES
            .iter()
            .any(|prefix| prefix.starts_with(&self.peeked))
        {
            if HTTP_PREFIXES.contains(&self.peeked.as_slice()) {
                return Ok(true);
            }
            self.peeked.push(self.inner.read_u8().await?);
        }
        Ok(false)
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.peeked.is_empty() {
            return self.inner.as_mut().poll_read(cx, buffer);
        }
        let count = self.peeked.len().min(buffer.remaining());
        buffer.put_slice(self.peeked.drain(..count).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.inner.as_mut().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.inner.as_mut().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.as_mut().poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn finding_the_protocol_consumes_nothing() {
        for (sent, is_http) in [
            ("GET /ready", true),
            ("GET key", false),
            ("DELETE /a", true),
            ("DEL /a", false),
            ("*", false),
        ] {
            let mut stream = ClientStream::new(io::Cursor::new(sent.as_bytes().to_vec()));
            assert_eq!(stream.is_http().await.unwrap(), is_http);
            let mut read = String::new();
            stream.read_to_string(&mut read).await.unwrap();
            assert_eq!(read, sent);
        }
    }
}
