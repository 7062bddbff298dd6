//! HTTPS for ureq with a rustls configuration of our own.
//!
//! ureq's TLS settings accept only a list of roots, and treat every root as a CA. A truststore may
//! also hold a server's own certificate, which must not be able to issue certificates.
//! [`TlsConnector`] therefore replaces ureq's TLS: ureq opens the TCP connection, and the connector
//! wraps it in a rustls stream that uses this crate's certificate verifier.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use ureq::Error;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport, TransportAdapter,
};

/// The connector that adds TLS to the TCP connection of an `https://` URL.
#[derive(Debug)]
pub(super) struct TlsConnector(pub(super) Arc<ClientConfig>);

impl<Tcp: Transport> Connector<Tcp> for TlsConnector {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        tcp: Option<Tcp>,
    ) -> Result<Option<Self::Out>, Error> {
        let tcp = match tcp {
            Some(tcp) if details.needs_tls() => tcp,
            other => return Ok(other.map(|tcp| Box::new(tcp) as Self::Out)),
        };

        // Remove the brackets that a URL has around an IPv6 address, because a certificate has
        // none.
        let host = details
            .uri
            .host()
            .unwrap_or_default()
            .trim_matches(['[', ']']);
        let host = ServerName::try_from(host.to_owned()).map_err(|_| Error::HostNotFound)?;

        let session =
            ClientConnection::new(Arc::clone(&self.0), host).map_err(std::io::Error::other)?;
        let socket = TransportAdapter::new(tcp, Arc::clone(&details.current_time));
        let config = details.config;
        // The handshake happens during the first write, under that write's timeout.
        Ok(Some(Box::new(TlsTransport {
            stream: StreamOwned::new(session, socket),
            plaintext: LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size()),
        })))
    }
}

struct TlsTransport<Tcp: Transport> {
    stream: StreamOwned<ClientConnection, TransportAdapter<Tcp>>,
    plaintext: LazyBuffers,
}

impl<Tcp: Transport> Transport for TlsTransport<Tcp> {
    fn is_tls(&self) -> bool {
        true
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.plaintext
    }

    fn transmit_output(&mut self, bytes: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.sock.set_timeout(timeout);
        let (filled, _) = self.plaintext.output().split_at(bytes);
        self.stream.write_all(filled)?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.sock.set_timeout(timeout);
        let bytes = self.stream.read(self.plaintext.input_append_buf())?;
        self.plaintext.input_appended(bytes);
        Ok(bytes != 0)
    }
}

impl<Tcp: Transport> fmt::Debug for TlsTransport<Tcp> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsTransport").finish_non_exhaustive()
    }
}
