//! Finds the real address of a client that connects through a trusted proxy.
//!
//! A TCP proxy reports the address once, in a PROXY protocol header at the start of the connection,
//! which [`TrustedProxies::client_of_connection`] reads. An HTTP proxy reports it in each request's
//! `X-Forwarded-For` header, which [`TrustedProxies::client_of_request`] reads. Both believe only
//! the configured proxies.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Once};

use axum::http::HeaderMap;
use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxyHeader};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// The first bytes of versions 1 and 2 of the PROXY protocol.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r"];
const PROXY_HEADER_BYTES_MAX: usize = 1500;
const FORWARDED_FOR: &str = "x-forwarded-for";

/// The proxies that are trusted to report their clients' addresses. Limits by address then apply to
/// each client instead of the proxy.
#[derive(Debug, Clone, Default)]
pub struct TrustedProxies(Arc<[IpNet]>);

impl TrustedProxies {
    /// Parses IP addresses and networks in CIDR notation. Returns `None` if one is invalid.
    #[must_use]
    pub fn parse(networks: &[impl AsRef<str>]) -> Option<Self> {
        let parse = |text: &str| {
            text.parse()
                .ok()
                .or_else(|| Some(IpNet::from(text.parse::<IpAddr>().ok()?)))
        };
        networks
            .iter()
            .map(|network| parse(network.as_ref()))
            .collect::<Option<_>>()
            .map(Self)
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address))
    }

    /// Returns the client of a new connection from `peer`. If `peer` is trusted, this waits for the
    /// first bytes, and consumes a header of HAProxy's PROXY protocol if there is one.
    ///
    /// # Errors
    /// Fails if the connection does, or if the header is invalid or incomplete.
    pub async fn client_of_connection(
        &self,
        stream: &mut TcpStream,
        peer: IpAddr,
    ) -> io::Result<IpAddr> {
        if !self.contains(peer) {
            return Ok(peer);
        }

        // Peek before reading, so that no byte after the header is consumed.
        let mut buffer = vec![0; PROXY_HEADER_BYTES_MAX];
        let mut consumed = 0;
        loop {
            let end = consumed + stream.peek(&mut buffer[consumed..]).await?;
            if !SIGNATURES
                .iter()
                .any(|signature| buffer.starts_with(signature))
            {
                return Ok(peer);
            }

            match ProxyHeader::parse(&buffer[..end], ParseConfig::default()) {
                Ok((header, header_len)) => {
                    let client = header
                        .proxied_address()
                        .map_or(peer, |proxied| proxied.source.ip());
                    stream.read_exact(&mut buffer[consumed..header_len]).await?;
                    return Ok(client.to_canonical());
                }
                // All bytes so far belong to the header. Consume them, so that the next peek waits
                // for more.
                Err(proxy_header::Error::BufferTooShort)
                    if consumed < end && end < buffer.len() =>
                {
                    consumed += stream.read_exact(&mut buffer[consumed..end]).await?;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }

    /// Returns the client of a request from `peer`: the last address in `X-Forwarded-For` that is
    /// not a trusted proxy's. The earlier addresses are ignored, because the client may have forged
    /// them.
    ///
    /// For example, if 10.0.0.1 and 10.0.0.2 are trusted, and 10.0.0.1 sends `192.0.2.9, 192.0.2.5,
    /// 10.0.0.2`, the client is 192.0.2.5.
    ///
    /// The header is removed afterwards. If no proxy is trusted, the header stays, and
    /// [`SignInSource`](crate::SignInSource) uses it as a hint.
    pub fn client_of_request(&self, headers: &mut HeaderMap, peer: IpAddr) -> IpAddr {
        if self.0.is_empty() {
            static WARNING: Once = Once::new();
            if headers.contains_key(FORWARDED_FOR) {
                WARNING.call_once(|| tracing::warn!(
                    %peer,
                    "request came through a proxy, whose clients share the limits of one address; \
                     set --services-trusted-proxies"
                ));
            }
            return peer;
        }

        // Each proxy appends its own peer. Walk back through the list while the reporter is
        // trusted.
        let mut client = peer;
        for previous in forwarded_for(headers) {
            if !self.contains(client) {
                break;
            }
            client = previous;
        }
        headers.remove(FORWARDED_FOR);
        client
    }
}

/// Returns the addresses in `X-Forwarded-For` from the last, until an invalid one.
pub(crate) fn forwarded_for(headers: &HeaderMap) -> impl Iterator<Item = IpAddr> {
    let lines = headers.get_all(FORWARDED_FOR).iter().rev();
    lines
        .flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','))
        .map_while(parse_hop)
}

/// Parses an address, to which some proxies add the port.
fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(hop).ok()?.trim();
    let address = text
        .parse()
        .or_else(|_| text.parse().map(|socket: std::net::SocketAddr| socket.ip()));
    Some(address.ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn believes_only_the_hops_that_trusted_proxies_added() {
        let proxies = TrustedProxies::parse(&["10.0.0.0/8", "::1"]).unwrap();
        for (peer, lines, client) in [
            ("192.0.2.9", &["192.0.2.1"][..], "192.0.2.9"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("::1", &["192.0.2.1, 192.0.2.2:80, 10.0.0.2"], "192.0.2.2"),
            (
                "10.0.0.1",
                &["192.0.2.1", "é, ::ffff:192.0.2.2"],
                "192.0.2.2",
            ),
            ("10.0.0.1", &["192.0.2.1, unknown"], "10.0.0.1"),
        ] {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append("x-forwarded-for", line.as_bytes().try_into().unwrap());
            }
            assert_eq!(
                proxies
                    .client_of_request(&mut headers, peer.parse().unwrap())
                    .to_string(),
                client
            );
        }
    }
}
