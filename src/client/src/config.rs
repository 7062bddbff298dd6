//! Client configuration.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::{Address, SaslCredentials};

/// The connection, security and timeout settings of a client.
#[derive(Debug, Clone)]
pub struct Config {
    /// The bootstrap servers, from which the other brokers are discovered.
    pub bootstrap: Vec<Address>,
    /// The client ID sent in request headers.
    pub client_id: String,
    /// The timeout for establishing one connection.
    pub connect_timeout: Duration,
    /// The timeout for one response, in addition to any wait that the request specifies.
    pub request_timeout: Duration,
    /// The total time for which a call is retried.
    pub timeout: Duration,
    /// Whether to use the `read_uncommitted` isolation level.
    pub reads_uncommitted: bool,
    /// The maximum accepted response size in bytes.
    pub response_bytes_max: usize,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The SASL credentials, if authentication is required.
    pub sasl: Option<SaslCredentials>,
    /// The address of the client on whose behalf a proxy makes the requests. A Tailwater broker
    /// then allows a request only if the ACLs also allow it from this address. See
    /// [`Client::acl_hosts`](crate::Client::acl_hosts).
    pub forwarded_for: Option<IpAddr>,
}

impl Config {
    /// Creates a configuration with these bootstrap servers and default settings.
    #[must_use]
    pub fn new(bootstrap: Vec<Address>) -> Self {
        Self {
            bootstrap,
            client_id: "tailwater".to_owned(),
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(30),
            timeout: Duration::from_secs(60),
            reads_uncommitted: false,
            response_bytes_max: 256 << 20,
            tls: None,
            sasl: None,
            forwarded_for: None,
        }
    }
}
