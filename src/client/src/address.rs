//! Parsing and formatting of broker addresses.

use std::fmt;
use std::str::FromStr;

/// Kafka's default port, used if an address has none.
pub const PORT: u16 = 9092;

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// A host name or IP address. IPv6 addresses have no brackets.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl Address {
    /// Creates an address from a broker's advertised host and port.
    pub(crate) fn advertised(host: &str, port: i32) -> Self {
        Self {
            host: host.to_owned(),
            port: u16::try_from(port).unwrap_or(0),
        }
    }
}

/// Text that is not an [`Address`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid address `{text}`: expected HOST:PORT, for example localhost:{PORT}")]
pub struct InvalidAddress {
    /// The text that was parsed.
    pub text: String,
}

impl FromStr for Address {
    type Err = InvalidAddress;

    /// Parses `HOST`, `HOST:PORT`, `[IPV6]:PORT` or a bare `IPV6`.
    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let invalid = || InvalidAddress {
            text: text.to_owned(),
        };

        let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((host, "")) => (host, None),
            Some((host, port)) => (host, Some(port.strip_prefix(':').ok_or_else(invalid)?)),
            // Several colons without brackets are an IPv6 address, which then has no port.
            None if text.matches(':').count() > 1 => (text, None),
            None => match text.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (text, None),
            },
        };

        let is_host = |c: char| c.is_ascii_alphanumeric() || "-._:%".contains(c);
        if host.is_empty() || !host.chars().all(is_host) {
            return Err(invalid());
        }

        let port = port.map_or(Ok(PORT), |port| port.parse().map_err(|_| invalid()))?;
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_port_and_ipv6_addresses() {
        for (text, shown) in [
            ("localhost", "localhost:9092"),
            ("10.0.0.7:1", "10.0.0.7:1"),
            ("::1", "[::1]:9092"),
            ("[::1]", "[::1]:9092"),
            ("[fe80::1%eth0]:19092", "[fe80::1%eth0]:19092"),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), shown);
        }
        for text in [
            "",
            ":9092",
            "host:port",
            "host:99999",
            "http://h:1",
            "a b",
            "[::1]9092",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }
}
