//! Discovery of a Tailwater broker's admin HTTP API.
//!
//! Kafka's metadata has no field for this address, so the broker publishes it as a read-only
//! configuration value of the form `http://127.0.0.1:PORT#UUID`. [`Client::admin_listener`] reads
//! and parses the value, and [`AdminListener::address`] works out where to connect.

use std::fmt;
use std::net::SocketAddr;

use uuid::Uuid;

use crate::{Address, Client, Error, Runtime};

/// The listener of a broker's admin API. It is displayed as the value of [`AdminListener::CONFIG`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdminListener {
    /// The bound address.
    pub bound: SocketAddr,
    /// Whether it serves HTTPS.
    pub uses_tls: bool,
    /// A random ID that the API also reports at `/v1/node`. Compare the two, because a loopback or
    /// translated address may lead to a different broker.
    pub instance: Uuid,
}

impl AdminListener {
    /// The read-only broker config that describes the listener. It is returned only if it is the
    /// only key requested.
    pub const CONFIG: &str = "admin.listener";

    /// Returns the address to connect to, given the one that the broker advertises for the Kafka
    /// protocol.
    #[must_use]
    pub fn address(&self, advertised: &Address) -> Address {
        let ip = self.bound.ip();
        // Use the advertised name if the listener is bound to all addresses. Also use it with TLS,
        // because the broker's certificate is issued for that name.
        let host = if ip.is_unspecified() || (self.uses_tls && !ip.is_loopback()) {
            advertised.host.clone()
        } else {
            ip.to_string()
        };
        Address {
            host,
            port: self.bound.port(),
        }
    }

    /// Parses the `SCHEME://ADDRESS#INSTANCE` form that `Display` writes.
    fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let (bound, instance) = rest.split_once('#')?;
        Some(Self {
            bound: bound.parse().ok()?,
            uses_tls: scheme == "https",
            instance: instance.parse().ok()?,
        })
    }
}

impl fmt::Display for AdminListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}#{}", self.bound, self.instance)
    }
}

impl<R: Runtime> Client<R> {
    /// Returns a running broker's admin listener, or `None` if it reports none.
    ///
    /// # Errors
    /// Fails if the broker does not respond, or the user lacks DescribeConfigs on the cluster.
    pub async fn admin_listener(&mut self, broker: i32) -> Result<Option<AdminListener>, Error> {
        let values = self
            .broker_configs(broker, &[AdminListener::CONFIG])
            .await?;
        Ok(values
            .get(AdminListener::CONFIG)
            .and_then(|text| AdminListener::parse(text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_host_replaces_a_wildcard_address() {
        for (url, expected) in [
            ("http://[::]:1", "broker:1"),
            ("http://10.0.0.1:1", "10.0.0.1:1"),
            ("https://10.0.0.1:1", "broker:1"),
            ("https://[::1]:1", "[::1]:1"),
        ] {
            let text = format!("{url}#{}", Uuid::max());
            let listener = AdminListener::parse(&text).unwrap();
            assert_eq!(listener.to_string(), text);
            assert_eq!(
                listener.address(&"broker".parse().unwrap()).to_string(),
                expected
            );
        }
    }
}
